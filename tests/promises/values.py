"""Options that a program may have pickled, for example into a checkpoint."""

import gradientmail as gm


def values():
    """Each release's pickle holds a beginning of this list: add to its end."""
    yield gm.DiLoCo(sync_every=4, fragments=2)
    yield gm.DiLoCo()
    yield gm.DiLoCo(50, 5, 3, merge=gm.WeightedMean(), partition=gm.Strided(), delta_dtype="F4")
    yield gm.DiLoCo(sync_warmup=3, momentum_warmup=0, merge=gm.Rda("head"), flush_on_close=True)
    yield gm.DiLoCo(commit_dtype="F4", full_every=16, keep_every=32, weights="samples")
    yield gm.DiLoCo.auto()
    yield gm.DiLoCo.auto(total_samples=1000, merge=gm.Spectral(), full_every=8, guard=False)
    yield gm.DiLoCo.auto(cut_tensors=False)
    yield gm.DiLoCo.auto(total_samples=1000, rate_factor="sqrt")
    yield gm.DiLoCo.auto(total_samples=1000, merge=gm.Sum(), fine_tuning=True)
    yield gm.DiLoCo.auto(best_metric="eval_accuracy", best_mode="max")
    yield gm.DiLoCo.auto(total_samples=1000, raises_rate=False)  # 0.10.0 had recipes=False here
    yield gm.DiLoCo.auto(total_samples=1000, raises_rate=False)

"""Values that a program may have pickled, for example into a checkpoint."""

import gradientmail as gm
from gradientmail.verification import Report


def values():
    """Each release's pickle holds a beginning of this list: add to its end."""
    yield gm.DiLoCo(sync_every=4, fragments=2)
    yield gm.events.LearnerMissing(learner="a", rounds=(3, 4), missed=2, rejected=(), why="late")
    yield gm.events.RoundSeen(
        round=1, fragment=1, version=1, learners=("a",), rejected=(), cosine=0.5
    )
    yield Report(
        rounds=1, objects=2, payloads=3, recomputed=4, consistent=5, strays=(), violations=()
    )
    yield gm.DiLoCo()
    yield gm.DiLoCo(50, 5, 3, merge=gm.WeightedMean(), partition=gm.Strided(), delta_dtype="F4")
    yield gm.DiLoCo(sync_warmup=3, momentum_warmup=0, merge=gm.Rda("head"), flush_on_close=True)
    yield gm.events.LearnerLeft(learner="a", among=("a", "b"))
    yield gm.events.StepsDropped(learner="a", steps=3, of=9, cause="missed")
    yield gm.events.Downloading(received_bytes=1, total_bytes=2, seconds=0.5)
    yield gm.DiLoCo(commit_dtype="F4", full_every=16, keep_every=32, weights="samples")
    yield gm.DiLoCo.auto()
    yield gm.DiLoCo.auto(total_samples=1000, merge=gm.Spectral(), full_every=8, guard=False)
    yield gm.DiLoCo.auto(cut_tensors=False)
    yield gm.events.DataDiffers(learner="a", other="b", kind="fields", fields=("label",))
    yield gm.DiLoCo.auto(total_samples=1000, rate_factor="sqrt")
    yield gm.events.RateScaled(factor=1.5)
    yield gm.events.RunCreated(fragments=2, parameters=48)
    yield gm.DiLoCo.auto(total_samples=1000, merge=gm.Sum(), fine_tuning=True)
    yield gm.DiLoCo.auto(best_metric="eval_accuracy", best_mode="max")
    yield gm.events.Closed(learner="a", rounds_seen=3, clean=True, reason="early")
    yield gm.DiLoCo.auto(total_samples=1000, recipes=False)
    yield gm.DiLoCo.auto(total_samples=1000, raises_rate=False)
    yield gm.events.Outage(error="refused", seconds=90.0, steps=12, share=0.25)
    yield gm.events.RecipeOff(options=("outer_lr",))

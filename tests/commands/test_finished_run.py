"""A node that trains nothing changes nothing in a finished run."""

from pathlib import Path

import numpy as np
import pytest

import gradientmail as gm

OPTIONS = {"sync_every": 2, "fragments": 2, "overlap_steps": 0, "flush_on_close": True}


def run_script(evaluate, *, name="a", **options):
    """Evaluate before the first step, after each one, and after leaving."""
    model = {"a": np.zeros(9, np.float32), "b": np.zeros(5, np.float32)}
    options |= {"algorithm": gm.DiLoCo(total_samples=20, **OPTIONS), "poll_interval": 0.005}
    with gm.Session(model, "run", learner_id=name, **options) as session:
        session.log_evaluation(evaluate(0))
        for step in range(1, 100):
            model["a"] += 1
            model["b"] += 1
            session.step(samples=1, loss=1 / step)
            session.log_evaluation(evaluate(step))
            if session.stopping:
                break
    session.log_evaluation(evaluate(step))


def stored(folder="run"):
    """Return all that ``status``, ``list`` and ``report`` can read."""
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.parametrize("options", [{}, {"name": "b", "changes": ["code"]}], ids=["flag", "edit"])
def test_another_evaluation_leaves_the_best_model_and_the_final_loss(options, cli, caplog):
    run_script(lambda step: {"val_loss": 1.0 + abs(step - 6)})
    before = stored()
    best = cli("status run --json").json["status"]["best"]
    assert best["value"] == 1.0

    with caplog.at_level("INFO", "gradientmail"):
        run_script(lambda _: {"val_loss": 0.1, "accuracy": 1.0}, restart=True, **options)
    assert cli("status run --json").json["status"]["best"] == best
    assert stored() == before
    assert caplog.text.count("evaluations are not stored") == 1

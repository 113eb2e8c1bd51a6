"""Numbers that a user passes to ``step``: their means are in the records, for people."""

import asyncio
import json
import math
from typing import Any

import numpy as np
import pytest
import torch
from tests.session.models import QUICK, net

import gradientmail as gm
from gradientmail.node.records import ExtendedRound, ExtendedSnapshot

pytestmark = pytest.mark.usefixtures("patient_sessions")


def run(numbers: Any, steps: int = 24) -> list[dict[str, Any]]:
    """The round records of one learner that passes ``numbers(step)``."""
    box = gm.MemoryMailbox()
    algorithm = gm.DiLoCo(sync_every=4, fragments=1, overlap_steps=0)
    with gm.Session(net(), algorithm=algorithm, mailbox=box, callbacks=(), **QUICK) as session:
        for step in range(steps):
            session.step(samples=2, **numbers(step))
    keys = asyncio.run(box.list("rounds/"))
    return [json.loads(bytes(asyncio.run(box.get(key)) or b"")) for key in keys]


def test_the_mean_since_the_last_snapshot_is_in_the_round() -> None:
    found = run(lambda step: {"loss": float(step), "metrics": {"accuracy": 0.5}})
    parts = [record["participants"][0] for record in found]
    assert len(parts) == 6
    for index, part in enumerate(parts):
        assert part["metrics"] == [["accuracy", 0.5], ["loss", 4 * index + 1.5]]
    assert all(record["closed_at"] > 1.7e9 for record in found)


@pytest.mark.parametrize(
    "as_number",
    [
        lambda x: torch.tensor(x, requires_grad=True),
        lambda x: torch.tensor([x], dtype=torch.bfloat16),
        np.float64,
        lambda x: np.full(1, x),
        int,
    ],
)
def test_a_metric_may_be_any_kind_of_number(as_number: Any) -> None:
    found = run(lambda step: {"loss": as_number(float(step))}, steps=8)
    assert [r["participants"][0]["metrics"] for r in found] == [[["loss", 1.5]], [["loss", 5.5]]]


def test_a_tensor_may_be_reused() -> None:
    loss = torch.zeros(())
    (record,) = run(lambda step: {"loss": loss.fill_(0 if step else 10)}, steps=4)
    assert record["participants"][0]["metrics"] == [["loss", 2.5]]


def test_names_that_vary_by_step_are_refused_before_a_snapshot_has_too_many() -> None:
    with pytest.raises(ValueError, match="80 different metric names"):
        run(lambda step: {"metrics": {f"{step} {i}": 1 for i in range(40)}}, steps=4)


def test_a_loss_of_nan_is_recorded_as_none() -> None:
    (record,) = run(lambda _: {"loss": math.nan}, steps=4)
    assert record["participants"][0]["metrics"] == [["loss", None]]


def test_records_have_no_metrics_if_step_gets_none() -> None:
    (record,) = run(lambda _: {}, steps=4)
    assert "metrics" not in record["participants"][0]


def test_a_loss_keeps_no_graph() -> None:
    with gm.Session(
        net(), algorithm=gm.DiLoCo(100, 1), mailbox=gm.MemoryMailbox(), callbacks=()
    ) as session:
        session.step(samples=1, loss=torch.ones(1, requires_grad=True).sum())
        total, count = session._worker.learner.metrics._sums["loss"]
        assert count == 1
        assert isinstance(total, torch.Tensor)
        assert not total.requires_grad


@pytest.mark.parametrize(
    ("numbers", "message"),
    [
        ({"loss": torch.ones(2)}, "one number"),
        ({"loss": "3.x"}, "3.x"),
        ({"loss": object()}, "number"),
        ({"metrics": {"a": None}}, "metric 'a'"),
        ({"metrics": {"phase": "warm"}}, "metric 'phase'"),
        ({"metrics": 3}, "metrics must be"),
        ({"metrics": {"": 1}}, "a metric's name must be .*, not ''"),
        ({"metrics": {"a\nb": 1}}, "a metric's name must be"),
        ({"metrics": {str(i): 1 for i in range(64)}}, "fewer than 64"),
    ],
)
def test_a_metric_that_is_no_number_is_refused_at_once(
    numbers: dict[str, Any], message: str
) -> None:
    with (
        gm.Session(
            net(), algorithm=gm.DiLoCo(100, 1), mailbox=gm.MemoryMailbox(), callbacks=()
        ) as session,
        pytest.raises((TypeError, ValueError), match=message),
    ):
        session.step(samples=1, **numbers)


def test_metrics_that_cannot_be_read_are_left_out() -> None:
    """They are for people: nothing of the protocol depends on them."""
    (record,) = run(lambda _: {"loss": 1.0}, steps=4)
    for wrong in (3, [["loss", "x"]], [["loss"]], [["a\n", 1]], {"loss": 1}):
        record["participants"][0]["metrics"] = wrong
        record["closed_at"] = "yesterday"
        read = ExtendedRound.from_bytes(json.dumps(record).encode())
        assert read.participants[0].metrics == ()
        assert read.closed_at is None
    assert ExtendedSnapshot.__dataclass_fields__["metrics"].default == ()

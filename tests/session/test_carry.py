"""Steps that a learner makes while a commit is on its way: a share of them stays in the model."""

import asyncio
import time
from collections.abc import Buffer
from dataclasses import replace
from typing import override

import numpy as np
import pytest
from tests.core.syncer.history import payload, records
from tests.core.syncer.worlds import World, train_until
from tests.session.models import QUICK
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail import events

PACE = {"sync_every": 40, "fragments": 1, "sync_warmup": 0, "quorum_size": 2}


class Slow(gm.MemoryMailbox):
    """Round records come late, so that steps are made meanwhile."""

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        if key.startswith("rounds/"):
            await asyncio.sleep(0.02)
        return await super().put_if_absent(key, data)


def train(carry: float, fragments: int) -> tuple[np.ndarray, list[events.Aligned], int]:
    """Count up in every element, a step each, until some commits have come; before closing."""
    model = {name: np.zeros(3, np.float32) for name in "ab"}
    seen: list[events.Aligned] = []
    algorithm = gm.DiLoCo(
        sync_every=4,
        fragments=fragments,
        outer_lr=1.0,
        outer_momentum=0.0,
        sync_warmup=0,
    )
    steps = 0
    with gm.Session(
        model,
        algorithm=algorithm,
        mailbox=Slow(),
        carry=carry,
        callbacks=[lambda e: seen.append(e) if isinstance(e, events.Aligned) else None],
        **QUICK,
    ) as session:
        while session.rounds_seen < 12:
            for array in model.values():
                np.add(array, 1, out=array)
            steps += 1
            session.step(samples=1)
            time.sleep(0.002)
        return np.concatenate(list(model.values())), seen, steps


@pytest.mark.parametrize("fragments", [1, 2])
def test_a_lone_node_that_carries_all_steps_over_matches_plain_training(fragments: int) -> None:
    """With plain averages no step is lost, and none counts twice."""
    found, aligned, steps = train(1.0, fragments)
    assert found.tolist() == [steps] * 6
    assert sum(event.steps_replaced for event in aligned) > 0


@pytest.mark.parametrize("fragments", [1, 2])
def test_without_carry_a_commit_replaces_the_late_steps(fragments: int) -> None:
    found, aligned, steps = train(0.0, fragments)
    assert max(found) < steps
    assert sum(event.steps_replaced for event in aligned) > 0


@pytest.mark.parametrize("bad", [-0.1, 1.1, "0.5", True, float("nan")])
def test_the_carried_share_must_be_from_0_to_1(bad: object) -> None:
    with pytest.raises((TypeError, ValueError), match="carry must be"):
        gm.Session(
            {"w": np.zeros(3, np.float32)},
            algorithm=gm.DiLoCo(sync_every=4, fragments=1),
            mailbox=gm.MemoryMailbox(),
            carry=bad,  # type: ignore[arg-type]
        )


def counting(box: gm.Mailbox, carry: float, **options: object) -> tuple[dict, gm.Session]:
    model = {name: np.zeros(1, np.float32) for name in "ab"}
    algorithm = gm.DiLoCo(10, outer_lr=1.0, outer_momentum=0.0, sync_warmup=0, **options)
    return model, gm.Session(model, box, algorithm=algorithm, carry=carry, **QUICK)


def count(model: dict, session: gm.Session, steps: int) -> None:
    for _ in range(steps):
        for array in model.values():
            np.add(array, 1, out=array)
        session.step(samples=1)


class Gated(gm.MemoryMailbox):
    """No round is committed until ``is_open``."""

    is_open = False

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        while key.startswith("rounds/") and not self.is_open:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        return await super().put_if_absent(key, data)


@pytest.mark.parametrize("fragments", [1, 2])
def test_a_flush_has_all_steps_made_while_the_last_commits_were_under_way(fragments: int) -> None:
    box = Gated()
    model, session = counting(box, 0.5, fragments=fragments, flush_on_close=True)
    with session:
        count(model, session, 25)
        box.is_open = True
    assert [array.item() for array in model.values()] == [25, 25]


def test_a_state_saved_in_the_step_of_a_commit_has_the_carried_steps() -> None:
    box = Gated()
    model, session = counting(box, 0.5, fragments=1, momentum_warmup=0)
    with session:
        count(model, session, 15)
        box.is_open = True
        while not (session._worker.shared_state.arrivals and session._worker.shared_state.news):
            time.sleep(0.005)
        count(model, session, 1)
        state = session.state_dict()
    model, session = counting(box, 0.5, fragments=1)
    with session:
        session.load_state_dict(state)
        assert model["a"].item() == 13


@pytest.mark.parametrize(
    ("options", "usual"),
    [
        (gm.DiLoCo.auto(**PACE), 0.7),
        (gm.DiLoCo.auto(fine_tuning=True, total_samples=10**6, **PACE), 1.0),
        (gm.DiLoCo(**PACE), 1.0),
    ],
    ids=["pretraining", "fine-tuning", "classic"],
)
@pytest.mark.parametrize("carry", [None, 0.5])
def test_a_given_carry_holds_in_every_recipe(options, usual, carry):
    """Each step adds 1, so a node holds the first commit and its share of the later steps."""

    async def main():
        world = World(options)
        models = [{"w": np.zeros(8, np.float32)} for _ in "ab"]
        for name, model in zip("ab", models, strict=True):
            node = world.node(name, model=model, change=lambda own, _: own["w"].__iadd__(1))
            node.settings = replace(node.settings, carry=carry)
        await asyncio.gather(*(each.join() for each in world.nodes))
        await asyncio.gather(
            *(train_until(each, lambda x=each: x.learner.rounds_seen >= 0) for each in world.nodes)
        )
        (record,) = records(world.archive)
        late = node.learner.counts.step - record["participants"][1]["local_step"]
        share = (model["w"][0] - payload(world.archive, record["theta"])["w"][0]) / late
        await asyncio.gather(*(each.kill() for each in world.nodes))
        return share

    assert run_virtual(main) == pytest.approx(carry or usual, abs=1e-4)

"""Nodes that merge by ``Sum`` move as far as one machine, and stay stable."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.session.models import QUICK
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.algorithm.merging.summing import gain_of, momentum_for
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.errors import ProtocolError
from gradientmail.node.records import ExtendedRound
from gradientmail.verification import verify

SUM = gm.DiLoCo.auto(merge=gm.Sum(), rate_factor="sqrt", sync_every=6, sync_warmup=0, fragments=2)


def train(step_seconds, move, *, seconds=90, scaling=None, algorithm=SUM, batches=None):
    """Train nodes whose steps call ``move(values, factor, progress)``. Return the world.

    Only the first ``scaling`` nodes apply the factor; by default, all do.
    """
    world = World(algorithm)

    def add_node(index, step_time):
        scales = scaling is None or index < scaling

        def change(model, step):
            factor = node.learner.run_state().rate_factor if scales else 1.0
            for values in model.values():
                values[:] += move(values, factor, step * step_time / seconds)

        model = {"vector": np.zeros(4, np.float32), "scalar": np.zeros(1, np.float32)}
        node = world.node(f"n{index}", model=model, change=change, step_seconds=step_time)
        samples = batches[index] if batches else 8
        node.training = replace(node.training, scales_rate=scales, samples=samples)
        return train_together([node], round(seconds / step_time))

    async def run():
        await asyncio.gather(*(add_node(*node) for node in enumerate(step_seconds)))

    run_virtual(run)
    return world


def result(world):
    newest = max(world.nodes, key=lambda node: node.learner.rounds_seen)
    return np.concatenate(list(newest.training.model.values()))


def down_a_slope(_, factor, progress):
    """The learning rate falls from 1 to 0, so a step moves by a half on average."""
    return factor * (1 - progress)


@pytest.mark.parametrize(
    ("step_seconds", "scaling"),
    [([1, 1, 2, 3], None), ([1] * 4, 2), ([1] * 2, None), ([1] * 8, None)],
)
@pytest.mark.one_case
def test_the_nodes_go_as_far_as_one_machine_that_makes_all_their_steps(step_seconds, scaling):
    """A few percent are missing: the first steps have no factor, and some momentum is left."""
    warm = replace(SUM, momentum_warmup=1)
    world = train(step_seconds, down_a_slope, seconds=180, scaling=scaling, algorithm=warm)
    one_machine = sum((180 / step_time + 1) / 2 for step_time in step_seconds)
    assert result(world) == pytest.approx(one_machine, rel=0.08)


def test_a_lone_node_ends_where_its_script_does():
    def pull(values, factor, _):
        return 0.02 * factor * (1 - values)

    assert result(train([1], pull)) == pytest.approx(1 - 0.98**90, rel=1e-5)


@pytest.mark.parametrize("scaling", [None, 0])
@pytest.mark.one_case
def test_many_nodes_that_reach_a_minimum_between_commits_do_not_diverge(scaling):
    def pull(values, factor, _):
        return 0.25 * factor * (1 - values)

    assert result(train([1] * 12, pull, scaling=scaling)) == pytest.approx(1, abs=0.02)


def momentum_of(world, round_number):
    return json.loads(world.archive.ever[f"rounds/{round_number:010d}.json"][0])["momentum"]


def test_the_momentum_supplies_what_the_factor_does_not():
    assert momentum_of(train([1] * 4, down_a_slope, seconds=40), 9) == pytest.approx(0.5)


def test_the_momentum_that_makes_up_for_an_ignored_factor_warms_up():
    world = train([1] * 4, down_a_slope, seconds=150, scaling=0)
    assert [momentum_of(world, 9), momentum_of(world, 45)] == pytest.approx([0.5, 0.75])


def test_a_step_counts_by_its_batch_size():
    """Steps of 16 and of 4 samples weigh 20 samples, in batches of 13.6 on average."""
    world = train([1, 1], down_a_slope, batches=[16, 4])
    assert result(world) == pytest.approx(45.5 * 20 / 13.6, rel=0.03)


def test_the_factor_is_complete_from_the_first_commit_on():
    seen = set()

    def note(_, factor, __):
        seen.add(factor)
        return 1

    train([1] * 9, note, seconds=12)
    assert seen == {1, 3}


def test_verify_recomputes_the_commits_from_the_recorded_factors():
    world = train([1, 1, 2], down_a_slope, seconds=30, scaling=2)
    kept = ("rounds/", "snapshots/", "blobs/", "manifest")
    objects = {key: found[0] for key, found in world.archive.ever.items() if key.startswith(kept)}
    report = asyncio.run(verify(objects, backend=TorchBackend(), swept=False))
    assert report.violations == ()
    assert report.recomputed == report.rounds >= 8

    record = ExtendedRound.from_bytes(objects["rounds/0000000006.json"])
    swapped = zip(record.participants, reversed(record.participants), strict=True)
    parts = tuple(replace(part, rate_factor=other.rate_factor) for part, other in swapped)
    objects[record.key] = replace(record, participants=parts).to_bytes()
    assert asyncio.run(verify(objects, backend=TorchBackend(), swept=False)).violations

    with pytest.raises(ProtocolError, match="rate_factor"):
        ExtendedRound.from_bytes(record.to_bytes().replace(b'"rate_factor":', b'"rate_factor":-'))


def test_other_runs_store_no_factor():
    world = train([1, 1], down_a_slope, seconds=30, algorithm=replace(SUM, merge=gm.Rda()))
    records = [found[0] for key, found in world.archive.ever.items() if key.startswith("rounds/")]
    assert records
    assert not any(b"rate_factor" in record for record in records)


@pytest.mark.parametrize("reads_factor", [True, False])
def test_a_session_reports_the_factor_only_if_its_loop_reads_it(reads_factor):
    model = {"weight": np.zeros(4, np.float32)}
    algorithm = replace(SUM, rate_factor=2.0, overlap_steps=0)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, **QUICK) as session:
        for _ in range(12):
            model["weight"] += session.rate_factor if reads_factor else 1
            session.step(samples=1)
    assert model["weight"] == pytest.approx(12)


def test_the_momentum_stops_at_a_gain_of_four():
    """Of 36 nodes' gain, their factor of 3 leaves 12."""
    merged = [SimpleNamespace(steps=4, tokens=32, rate_factor=3.0)] * 36
    assert gain_of(merged) == pytest.approx(12)
    assert momentum_for(merged, warmed_up=0.9) == 0.75

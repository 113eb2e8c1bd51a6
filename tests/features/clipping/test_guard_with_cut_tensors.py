"""A cut run beside the same run uncut: the guard and the momentum's cap decide alike."""

from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import numpy as np
import pytest
from tests.core.algorithm.tensors import take, value_of
from tests.core.syncer.worlds import World
from tests.session.models import Keeping
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together
from tests.sizes import full_size

import gradientmail as gm
from gradientmail.algorithm.merging.scaled import ScaledDelta, ScaledMerge
from gradientmail.arithmetic.operations import squares_of_each
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend import NumpyBackend
from gradientmail.node.records import ExtendedRound
from gradientmail.utils.clock import at_once
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import slice_of
from gradientmail.verification import verify

ROWS = 480
WIDTH = 16
FRAGMENTS = 4
STEPS = 72
SICK = 100


class Outcome(NamedTuple):
    records: list
    loss: float
    world: World

    def scales(self, learner):
        parts = filter(None, (record.part_of(learner) for record in self.records))
        return [part.scale for part in parts]

    def momentum(self):
        return fmean(record.momentum for record in self.records)


def train(seed, *, cut, nodes, own_rows, dense, sick_from=STEPS, steps=STEPS, store=None):
    """Each node pulls some rows of a table towards their targets. The last may become sick."""
    options = gm.DiLoCo.auto(sync_every=8, sync_warmup=0, fragments=FRAGMENTS, cut_tensors=cut)
    world = World(options, seed)
    world.store.mailbox = store or world.archive
    shapes = {"table": (ROWS, WIDTH)} | {f"layer{number}": (6, 6) for number in range(dense)}
    start = np.random.default_rng(seed)
    first = {name: start.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    targets = {name: start.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    for number in range(nodes):
        draw = np.random.default_rng([seed, number])
        rows = np.array_split(np.arange(ROWS), nodes)[number] if own_rows else np.arange(ROWS)

        def change(model, step, draw=draw, rows=rows, is_last=number == nodes - 1):
            is_sick = is_last and step >= sick_from
            for name, values in model.items():
                touched = draw.choice(rows, 40, replace=False) if name == "table" else slice(None)
                error = targets[name][touched] - values[touched]
                noise = draw.standard_normal(error.shape, np.float32)
                rate = 0.02 if name == "table" else 0.002
                values[touched] += rate * (SICK * noise if is_sick else error + noise)
                values[:] *= 1 - 1e-5 * (SICK if is_sick else 1)

        model = {name: values.copy() for name, values in first.items()}
        world.node(f"n{number}", model=model, change=change)
    run_virtual(lambda: train_together(world.nodes, steps))
    box = world.store.mailbox
    keys = at_once(box.list("rounds/"))
    records = [ExtendedRound.from_bytes(at_once(box.get(key))) for key in keys]
    error = world.nodes[0].training.model["table"] - targets["table"]
    return Outcome(records, float(np.square(error).mean()), world)


fleets = pytest.mark.parametrize("nodes", [2, 3, *full_size(6)])
data = pytest.mark.parametrize("own_rows", [True, False], ids=["own rows", "same rows"])
models = pytest.mark.parametrize("dense", [1, 4], ids=["nearly all table", "with layers"])


@fleets
@data
@models
@pytest.mark.full_size
def test_healthy_nodes_count_in_full_and_move_as_far_as_in_an_uncut_run(nodes, own_rows, dense):
    case = {"seed": nodes, "nodes": nodes, "own_rows": own_rows, "dense": dense}
    cut = train(cut=True, **case)
    uncut = train(cut=False, **case)
    for outcome in (cut, uncut):
        assert {scale for number in range(nodes) for scale in outcome.scales(f"n{number}")} == {1}
    assert cut.momentum() == pytest.approx(uncut.momentum(), rel=0.1)
    assert cut.loss == pytest.approx(uncut.loss, rel=0.05)


@fleets
@data
@models
@pytest.mark.parametrize("sick_from", [0, 20])
@pytest.mark.full_size
def test_a_sick_node_is_left_out_and_no_other(nodes, own_rows, dense, sick_from):
    """In its first period, nothing shows how far a node should move rows that it has alone."""
    if own_rows and dense == 1:
        sick_from = max(sick_from, 10)
    case = {"nodes": nodes, "own_rows": own_rows, "dense": dense, "sick_from": sick_from}
    cut = train(nodes, cut=True, **case)
    uncut = train(nodes, cut=False, **case)
    for outcome in (cut, uncut):
        *healthy, sick = (outcome.scales(f"n{number}") for number in range(nodes))
        assert {scale for scales in healthy for scale in scales} == {1}
        assert 0 in sick[-FRAGMENTS:]
        assert not [scale for scale in sick[-FRAGMENTS:] if 0 < scale < 1]
    assert cut.loss == pytest.approx(uncut.loss, rel=0.1)


def test_a_clipped_slice_counts_like_a_delta_of_the_clipped_length():
    backend = NumpyBackend()
    spec = slice_of(TensorSpec("table", "F32", (8, 4)), 0, 2)

    def merged(size, scale):
        deltas = []
        for row, (length, factor) in enumerate([(1.0, 1.0), (size, scale)]):
            values = np.zeros(spec.shape, np.float32)
            values[row] = length
            tensors = {spec.name: Stored("F32", spec.count, memoryview(values.tobytes()))}
            squares = squares_of_each(backend.device, tensors, [spec])
            deltas.append(ScaledDelta(tensors, squares, 1.0, factor))
        found = []
        merge = ScaledMerge(gm.Rda(), deltas, backend.device, take, (), theta={})
        merge.run([spec], lambda _, terms: found.extend(terms))
        return value_of(backend, found, spec.shape).tensor().numpy()

    assert merged(100.0, scale=0.01) == pytest.approx(np.full(spec.shape, 0.5**0.5))


@pytest.mark.parametrize("tampered", [False, True])
@pytest.mark.one_case
def test_verify_recomputes_cut_commits_with_the_guards_verdicts(tampered):
    store = Keeping()
    records = train(
        0, cut=True, nodes=3, own_rows=True, dense=4, sick_from=10, steps=24, store=store
    ).records
    clipped = next(
        record for record in records if any(0 < part.scale < 1 for part in record.participants)
    )
    if tampered:
        parts = tuple(replace(part, scale=1.0) for part in clipped.participants)
        at_once(gm.MemoryMailbox.delete(store, [clipped.key]))
        at_once(store.put_if_absent(clipped.key, replace(clipped, participants=parts).to_bytes()))
    report = run_virtual(lambda: verify(store, backend=NumpyBackend(), swept=False))
    assert report.recomputed == len(records)
    assert bool(report.violations) == tampered

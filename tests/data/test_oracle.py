"""The plain script is the oracle: nodes read what the same loader gives without the library."""

import itertools
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from tests.data.parts import BATCHERS, DATA_SETS, FIELDS, SAMPLERS, STREAMS, Recipe
from tests.session.models import QUICK, net

import gradientmail as gm

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
PASSES = 3
TARGETS = 1000
"""The first row of the second loader."""

unshrunk = settings(phases=[Phase.generate])  # a recipe is small already, and each takes sessions
recipes = st.builds(
    Recipe,
    data_set=st.sampled_from(DATA_SETS),
    field=st.sampled_from(list(FIELDS)),
    order=st.sampled_from([*SAMPLERS, *STREAMS]),
    batcher=st.sampled_from(["plain", *BATCHERS]),
    length=st.integers(20, 41),
    size=st.integers(1, 6),
    drop_last=st.booleans(),
    workers=st.sampled_from([0] * 8 + [1, 2]),
)


@contextmanager
def node(store, recipe, is_zipped, name, flushes=True):
    """Gives a function that trains so many steps, and returns their batches."""
    run = gm.DiLoCo(1000, 1, sync_warmup=0, flush_on_close=flushes)
    with gm.Session(net(), store, algorithm=run, learner_id=name, **QUICK) as session:
        loops = [session.batches(recipe.build(name)[0])]
        if is_zipped and recipe.order != "stream by global seed":
            loops.append(session.batches(replace(recipe, field="none").build(name, TARGETS)[0]))

        def train(steps):
            read = []
            for inputs, *targets in itertools.islice(zip(*loops, strict=True), steps):
                assert targets in ([], [[row + TARGETS for row in inputs]])
                read.append(inputs)
                session.step(samples=1)
            return read

        try:
            yield train
        finally:
            for loop in loops:
                loop.close()


def flat(lists):
    return list(itertools.chain.from_iterable(lists))


@unshrunk
@given(recipes, st.booleans())
def test_one_node_reads_what_the_loader_gives_alone(recipe, is_zipped):
    with node(gm.MemoryMailbox(), recipe, is_zipped, "a") as train:
        for alone in recipe.alone(PASSES):
            read = train(len(alone))
            assert list(map(len, read)) == list(map(len, alone))
            if not recipe.is_plain_shuffle:
                assert read == alone
            elif recipe.drop_last:  # any examples may be the last
                assert len(set(flat(read))) == len(flat(alone))
            else:
                assert sorted(flat(read)) == sorted(flat(alone))


@unshrunk
@given(recipes, st.booleans(), st.integers(1, 7), st.integers(1, 7))
def test_three_nodes_read_it_between_them_across_a_restart(recipe, is_zipped, first, second):
    store = gm.MemoryMailbox()
    alone = flat(recipe.alone(PASSES))
    first = min(first, len(alone) // 3)
    second = min(second, len(alone) // 3)
    read = []
    for name, steps in (("a", first), ("b", second), ("c", 1)):
        with node(store, recipe, is_zipped, name) as train:
            read += train(steps)
    with node(store, recipe, is_zipped, "a") as train:
        read += train(len(alone) - len(read))
    if not recipe.is_plain_shuffle:
        assert read == alone
        return
    per_pass = len(flat(alone)) // PASSES
    examples = set(flat(replace(recipe, drop_last=False).alone(1)[0]))
    for rows in itertools.batched(flat(read), per_pass):
        assert len(set(rows) & examples) == len(rows)


@pytest.mark.parametrize("order", [*SAMPLERS, *STREAMS])
def test_three_nodes_at_once_read_no_example_twice(order):
    recipe = Recipe(order=order, field="path", length=4000, size=3)
    store = gm.MemoryMailbox()
    with ExitStack() as nodes:
        trains = [
            nodes.enter_context(node(store, recipe, True, name, flushes=False)) for name in "abc"
        ]
        read = flat(train(3) for _ in range(4) for train in trains)
    [alone] = recipe.alone(1)
    assert Counter(flat(read)) <= Counter(flat(alone))
    assert recipe.is_plain_shuffle or all(batch in alone for batch in read)

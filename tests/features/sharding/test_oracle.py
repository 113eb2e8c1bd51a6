"""The plain script is the oracle: nodes read what the same loader gives without the library."""

import itertools
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
import torch
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from tests.features.sharding.parts import (
    BATCHERS,
    DATA_SETS,
    FIELDS,
    OWN_STREAMS,
    SAMPLERS,
    STREAMS,
    Recipe,
)
from tests.session.models import QUICK, net, together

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
    persistent=st.booleans(),
)


@contextmanager
def node(store, recipe, is_zipped, name, flushes=True):
    """Gives a function that trains so many steps, and returns their batches."""
    run = gm.DiLoCo(1000, 1, sync_warmup=0, flush_on_close=flushes)
    with gm.Session(net(), store, algorithm=run, learner_id=name, **QUICK) as session:
        loops = [session.batches(recipe.build(name)[0], deal=recipe.deal)]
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


@pytest.mark.timeout(900)
def test_one_node_reads_what_the_loader_gives_alone(sized):
    @settings(unshrunk, max_examples=sized(10, 50))
    @given(recipes, st.booleans())
    def check(recipe, is_zipped):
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

    check()


@pytest.mark.timeout(900)
def test_three_nodes_share_the_loaders_examples_across_a_restart(sized):
    @settings(unshrunk, max_examples=sized(10, 50))
    @given(recipes, st.booleans(), st.integers(1, 40), st.integers(1, 7))
    def check(recipe, is_zipped, first, second):
        store = gm.MemoryMailbox()
        alone = flat(recipe.alone(PASSES))
        first = min(first, 3 * len(alone) // 4)
        second = min(second, len(alone) // 8)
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

    check()


@pytest.mark.parametrize("order", [*SAMPLERS, *STREAMS])
@pytest.mark.one_case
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


# Dealing is never worse than not dealing

MIXED = ["stream", "stream by epoch", "stream by its own count", "sequential", "by epoch"]
LOOKAHEAD = 32
"""The examples by which a stream is known. Workers load two more batches each."""


class Life:
    """One process of a node, which draws ``ratio[i]`` batches of its i-th loader in each step."""

    def __init__(self, stack, store, recipes, ratio, name):
        self.model = net()
        run = gm.DiLoCo(1000, 1, sync_warmup=0, flush_on_close=True)
        self.session = gm.Session(self.model, store, algorithm=run, learner_id=name, **QUICK)
        stack.enter_context(self.session)
        torch.manual_seed(0)  # as a script does on every node
        random.seed(0)
        self.ratio = ratio
        self.sources = []
        self.loops = []
        self.read = [[] for _ in recipes]
        for number, recipe in enumerate(recipes):
            loader, source = recipe.build(name, 10_000 * number, self.model)
            self.sources.append(source)
            self.loops.append(self.session.batches(loader, deal=recipe.deal))
            stack.callback(self.loops[-1].close)

    def step(self):
        for loop, count, read in zip(self.loops, self.ratio, self.read, strict=True):
            read.extend(flat(itertools.islice(loop, count)))
        self.model[0].bias.data += 1e-3 * (1 + self.read[0][-1] % 97) + 1e-4 * random.random()
        self.session.step(samples=1)

    def close(self):
        for loop in self.loops:
            loop.close()
        self.session.close()


def live(recipes, ratio, shifts, steps, sizes=(0,)):
    """In each shift, so many nodes train side by side. Their batch sizes differ by ``sizes``."""
    store = gm.MemoryMailbox()
    larger = itertools.cycle(sizes)
    lives = []
    for count in shifts:
        with ExitStack() as stack:
            nodes = []
            for name, more in zip("abc"[:count], larger, strict=False):
                own = [replace(recipe, size=recipe.size + more) for recipe in recipes]
                nodes.append(Life(stack, store, own, ratio, name))
            for _ in range(steps):
                for life in nodes:
                    life.step()
            together(*(life.close for life in nodes))  # or each would wait for the others' deltas
        lives += nodes
    return lives


def collisions(reads):
    """The pairs of reads that got the same example."""
    return sum(count * (count - 1) // 2 for count in Counter(flat(reads)).values())


def with_independent_seeds(recipe, counts, seed):
    """What lives that read so many examples get without the library, each with its own seeds."""
    reads = []
    for life, count in enumerate(counts):
        torch.manual_seed(100 * seed + life)
        random.seed(100 * seed + life)
        plain = replace(recipe, field="none", workers=0, drop_last=False)
        loader, part = plain.build(model=net(100 * seed + life))
        read = []
        for epoch in range(count):
            if getattr(part, "set_epoch", None):
                part.set_epoch(epoch)
            if recipe.order == "stream of the model":
                part.model[0].bias.data += 1
            read += flat(loader)
            if len(read) >= count:
                break
        reads.append(read[:count])
    return reads


@pytest.fixture
def _seeded_nodes(monkeypatch):
    monkeypatch.setattr("secrets.randbits", random.Random(0).getrandbits)


@pytest.mark.usefixtures("_seeded_nodes")
@settings(unshrunk, max_examples=20, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    recipes,
    st.sampled_from([None, *STREAMS, *OWN_STREAMS]),
    st.lists(st.integers(1, 3), min_size=2, max_size=3),
    st.sampled_from([(0,), (0, 1)]),
)
@pytest.mark.full_size
def test_nodes_and_restarts_repeat_no_more_than_with_independent_seeds(
    recipe, order, shifts, sizes
):
    recipe = replace(recipe, order=order or recipe.order)
    if recipe.workers if recipe.order.startswith("stream") else recipe.batcher == "buckets":
        sizes = (0,)  # the order depends on the batch size, so a node with another is refused
    reads = [life.read[0] for life in live([recipe], [1], shifts, 14, sizes)]
    counts = list(map(len, reads))
    references = [collisions(with_independent_seeds(recipe, counts, seed)) for seed in range(8)]
    # A stream that the model makes is the same on all nodes before their first steps.
    assert collisions(reads) <= 1.2 * max(references) + (order == "stream of the model") * 200


def test_random_streams_that_nodes_cannot_recognize_as_one_draw_different_examples():
    recipe = Recipe(order="stream at random", field="unseeded", length=60)
    lives = live([recipe], [1], shifts=[2, 1], steps=14)
    assert collisions(life.read[0] for life in lives) == 0


@pytest.mark.parametrize("order", OWN_STREAMS)
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.one_case
def test_a_stream_that_is_not_dealt_makes_only_what_its_node_trains_on(order, workers):
    recipe = Recipe(order=order, length=60, size=2, workers=workers, persistent=True, deal=False)
    lives = live([recipe], [1], shifts=[3, 1], steps=90)
    assert max(life.sources[0].made.value - len(life.read[0]) for life in lives) <= LOOKAHEAD
    if order == "stream at random":
        assert collisions(life.read[0] for life in lives) == 0


@settings(unshrunk, max_examples=20)
@given(
    st.lists(st.tuples(st.sampled_from(MIXED), st.integers(1, 4)), min_size=2, max_size=3),
    st.integers(4, 9),
)
@pytest.mark.full_size
def test_each_part_of_a_mixture_goes_on_where_its_own_commits_are(parts, steps):
    recipes = [Recipe(order=order, length=24, size=2) for order, _ in parts]
    lives = live(recipes, [count for _, count in parts], shifts=[1, 1, 1], steps=steps)
    for number, recipe in enumerate(recipes):
        read = [row % 10_000 for life in lives for row in life.read[number]]
        assert read == flat(flat(recipe.alone(passes=10)))[: len(read)]


def test_a_stream_that_draws_at_random_is_not_replayed_for_its_mixture():
    recipes = [Recipe(order="stream", length=900, size=2)]
    recipes.append(replace(recipes[0], order="stream at random", deal=False))
    *_, last = live(recipes, ratio=[4, 1], shifts=[1, 1], steps=40)
    assert last.sources[1].made.value <= len(last.read[1]) + LOOKAHEAD

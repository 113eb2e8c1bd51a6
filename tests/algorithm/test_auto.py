"""What ``DiLoCo.auto`` chooses, and which runs it joins."""

import json
import pickle
from dataclasses import replace

import numpy as np
import pytest
from tests.lasting_runs import leave_lasting_run

import gradientmail as gm
from gradientmail.algorithm.auto import for_size
from gradientmail.algorithm.diloco import shortest_period
from gradientmail.algorithm.resolved import read_options


def chosen(parameters, width=4, **options):
    size = {"nbytes": width * parameters, "tensors": 200}
    return for_size(gm.DiLoCo.auto(**options), **size)


@pytest.mark.parametrize(
    ("parameters", "width", "expected"),
    [
        (1000, 4, (16, 3, None, None, None)),
        (2**21 - 1, 4, (16, 3, None, None, None)),
        (2**22 - 1, 4, (16, 7, None, None, None)),
        (2**22, 4, (16, 8, "F4", "F4", 32)),
        (1e8, 2, (16, 8, "F4", "F4", 32)),
        (7e9, 4, (24, 24, "F4", "F4", 32)),
    ],
)
def test_the_size_of_the_model_decides_the_period_fragments_and_formats(
    parameters, width, expected
):
    x = chosen(parameters, width)
    assert (x.sync_every, x.fragments, x.delta_dtype, x.commit_dtype, x.full_every) == expected


@pytest.mark.parametrize(
    ("mib", "options", "expected"),
    [(1, {}, (3, 1)), (8, {}, (4, 1)), (10, {}, (5, 2)), (1, {"in_flight": 5}, (5, 5))],
)
def test_few_fragments_have_one_round_in_flight_unless_more_are_given(mib, options, expected):
    options = chosen(mib * 2**18, **options)
    assert (options.fragments, options.in_flight) == expected


@pytest.mark.parametrize(
    "options",
    [{"quorum_size": 3}, {"momentum_warmup": 0}, {"delta_dtype": None}, {"fragments": 40}],
)
def test_giving_one_option_changes_no_other(options):
    assert chosen(1e8, **options) == replace(chosen(1e8), **options)


def test_automatic_choices_adapt_to_the_given_options():
    fixed = chosen(7e9, sync_every=12)
    assert (fixed.adaptive, fixed.sync_every, fixed.fragments) == (False, 12, 12)
    assert shortest_period(chosen(7e9, sync_every=12, adaptive=True)) == 12
    assert shortest_period(chosen(7e9)) is None
    changed = replace(chosen(7e9), sync_every=200)
    assert shortest_period(for_size(changed, nbytes=28e9, tensors=200)) == 200
    assert chosen(1e8, commit_dtype=None).full_every is None


@pytest.mark.parametrize("options", [gm.DiLoCo.auto(guard=False), chosen(1e9)])
def test_the_choice_is_stored_whole(options):
    row = json.loads(json.dumps(options.to_json()))
    assert gm.DiLoCo.from_json(row) == pickle.loads(pickle.dumps(options)) == options


@pytest.mark.parametrize("first", [None, gm.DiLoCo(30)])
def test_joining_compares_only_the_given_options(first):
    box = gm.MemoryMailbox()

    def join(algorithm):
        session = gm.Session({"w": np.zeros(4, np.float32)}, box, algorithm=algorithm)
        leave_lasting_run(session)
        return session.algorithm

    run = join(first)
    assert join(gm.DiLoCo.auto(quorum_size=1)) == join(run) == run
    with pytest.raises(gm.RunConfigMismatch, match="quorum_size"):
        join(gm.DiLoCo.auto(quorum_size=2))


@pytest.mark.parametrize(("rank", "dtype"), [(8, np.float32), (256, np.float16)])
def test_adapters_and_16_bit_models_get_the_usual_merge(rank, dtype):
    model = {"a": np.zeros((rank, 256), dtype), "b": np.zeros((256, rank), dtype)}
    with gm.Session(model, gm.MemoryMailbox()) as session:
        assert session.algorithm.merge == gm.Spectral()


@pytest.mark.parametrize(
    ("name", "of_run", "default"),
    [
        ("outer_lr", 0.5, 0.7),
        ("merge", gm.Rda(), gm.Spectral()),
        ("keep_every", 5, 0),
        ("guard", False, True),
        ("delta_dtype", "F4", None),
        ("rate_factor", "sqrt", 1),
    ],
)
def test_a_given_value_is_compared_even_if_it_is_the_default(name, of_run, default):
    box = gm.MemoryMailbox()

    def join(**options):
        algorithm = gm.DiLoCo.auto(**options)
        session = gm.Session({"w": np.zeros(4, np.float32)}, box, algorithm=algorithm)
        leave_lasting_run(session)
        return getattr(session.algorithm, name)

    assert join(**{name: of_run}) == join() == of_run
    with pytest.raises(gm.RunConfigMismatch, match=name):
        join(**{name: default})


@pytest.mark.parametrize("tensors", [1, 3, 9])
@pytest.mark.parametrize("options", [{}, {"in_flight": 12}, {"fragments": 12}])
def test_options_that_a_small_model_caps_agree_with_their_own_run(options, tensors):
    wanted = gm.DiLoCo.auto(**options)
    run = read_options(for_size(wanted, nbytes=100, tensors=tensors).to_json())
    assert run.conflicts(wanted, tensors) == []

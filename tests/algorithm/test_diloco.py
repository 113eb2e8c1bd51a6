"""The options: defaults, every bad value, JSON."""

import json
import math
import pickle
from dataclasses import FrozenInstanceError, asdict, fields, replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.algorithm.merge_rules import Rda, WeightedMean
from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.algorithm.partition import ByBytes, Strided

PLAIN: dict[str, Any] = {"sync_every": 100, "fragments": 8}
DEFAULTS: dict[str, Any] = {
    "in_flight": 2,
    "overlap_steps": None,
    "mixing": 0.0,
    "quorum_size": 1,
    "outer_lr": 0.7,
    "outer_momentum": 0.9,
    "merge": Rda(direct_pattern="embed"),
    "partition": ByBytes(),
    "global_batch_size": None,
    "delta_dtype": None,
    "commit_dtype": None,
    "flush_on_close": False,
    "momentum_warmup": None,
    "sync_warmup": None,
    "weights": "samples**2/steps",
    "keep_every": None,
    "full_every": None,
    "guard": True,
    "total_samples": None,
    "adaptive": False,
    "automatic": None,
    "cut_tensors": None,
    "rate_factor": None,
    "fine_tuning": None,
    "best_metric": None,
    "best_mode": "min",
    "raises_rate": None,
}

NO_COUNTS: list[Any] = [0, -1, True, False, 1.0, 2.5, "3", math.nan, math.inf, [], 2**53 + 1]
NO_FRACTIONS: list[Any] = [
    -0.1,
    True,
    False,
    "0.5",
    None,
    math.nan,
    math.inf,
    -math.inf,
    [],
    10**400,
    1j,
]
BAD: dict[str, list[Any]] = {
    "fine_tuning": [0, 1, "yes", True],  # a plain DiLoCo chooses nothing
    "rate_factor": [0, "auto", *(x for x in NO_FRACTIONS if x is not None)],
    "best_metric": ["", 1, True],
    "best_mode": ["highest", None, "max"],
    "raises_rate": [0, 1, "yes"],
    "sync_every": NO_COUNTS,
    "fragments": [*NO_COUNTS, 101],
    "in_flight": [*NO_COUNTS, 9],
    "overlap_steps": [x for x in NO_COUNTS if x is False or x != 0],
    "mixing": [*NO_FRACTIONS, 1.0, 1, 2.0],
    "quorum_size": [*NO_COUNTS, None],
    "outer_lr": [*NO_FRACTIONS, 0, 0.0, -1],
    "outer_momentum": [*NO_FRACTIONS, 1, 1.0, 1.5],
    "merge": [None, "rda", Rda, ByBytes(), {}],
    "partition": [None, "by_bytes", ByBytes, Rda(), 3],
    "global_batch_size": NO_COUNTS,
    "delta_dtype": ["f32", "F64", "", 32, True, 0, b"F4", [], math.nan],
    "commit_dtype": ["bf16", "F8_E8M0", "F8", 16, False, {}, math.inf],
    "guard": [0, None],
    "adaptive": [1, "yes"],
    "automatic": [True, "fragments"],
    "cut_tensors": ["yes"],
    "total_samples": [0, 1.5],
    "flush_on_close": [None, 0, 1, "yes", math.nan],
    "momentum_warmup": [x for x in NO_COUNTS if x is False or x != 0],
    "keep_every": [-1, 1.5, "1"],
    "full_every": [0, 1.5, 16],
    "weights": [None, "tokens", 1],
    "sync_warmup": [x for x in NO_COUNTS if x is False or x != 0],
}
every_bad_value = pytest.mark.parametrize(
    ("name", "value"), [(name, value) for name, values in BAD.items() for value in values]
)


def build(**options: Any) -> DiLoCo:
    """A plain run's options with these changes, which may have wrong types."""
    return DiLoCo(**{**PLAIN, **options})


def test_the_options_keep_their_defaults_and_their_order() -> None:
    algorithm = DiLoCo(100, 8)
    assert algorithm == DiLoCo(sync_every=100, fragments=8, **DEFAULTS)
    assert [option.name for option in fields(DiLoCo)] == ["sync_every", "fragments", *DEFAULTS]
    assert (Strided().block_pattern, Rda().direct_pattern) == (r"\.(\d+)\.", "embed")


def test_one_option_can_be_given_alone() -> None:
    assert DiLoCo(sync_every=50) == DiLoCo(50, 8)
    assert DiLoCo(flush_on_close=True) == DiLoCo(100, 8, flush_on_close=True)


def test_numpy_numbers_become_python_numbers() -> None:
    counts: dict[str, Any] = {"sync_every": 100, "fragments": 8, "in_flight": 3, "quorum_size": 2}
    counts |= {"overlap_steps": 0, "global_batch_size": 64, "momentum_warmup": 5}
    counts |= {"sync_warmup": 7}
    fractions: dict[str, Any] = {"mixing": 0.25, "outer_lr": 0.5, "outer_momentum": 0.75}
    for kind in (np.int64, np.uint16, np.int32):
        options: dict[str, Any] = {name: kind(value) for name, value in counts.items()}
        options |= {name: np.float32(value) for name, value in fractions.items()}
        algorithm = DiLoCo(**options)
        assert algorithm == DiLoCo(**counts, **fractions)
        assert {type(getattr(algorithm, name)) for name in counts} == {int}
        assert {type(getattr(algorithm, name)) for name in fractions} == {float}
        assert DiLoCo.from_json(json.loads(json.dumps(algorithm.to_json()))) == algorithm
    for value in (np.True_, np.float64(4.0), np.int64(-1), np.array([4])):
        with pytest.raises(ValueError, match="in_flight"):
            build(in_flight=value)
    for value in (np.True_, np.float32("nan"), np.array([0.5])):
        with pytest.raises(ValueError, match="mixing"):
            build(mixing=value)


def test_every_option_has_bad_values_here() -> None:
    assert BAD.keys() == {option.name for option in fields(DiLoCo)}


@every_bad_value
def test_bad_value_is_named(name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=name) as caught:
        build(**{name: value})
    assert repr(value) in str(caught.value)


@pytest.mark.parametrize(
    "good",
    [
        {"sync_every": 1, "fragments": 1, "in_flight": 1},
        {"sync_every": 8, "fragments": 8, "in_flight": 8},
        {"sync_every": 2**53},
        {"overlap_steps": 0},
        {"mixing": 0.999},
        {"outer_lr": 1e-9},
        {"outer_lr": 30},
        {"outer_momentum": 0},
        {"global_batch_size": 1},
        {"merge": WeightedMean()},
        {"merge": Rda("")},
        {"partition": Strided(r"layer(\d+)")},
        *({"delta_dtype": dtype} for dtype in (None, "F32", "F16", "BF16", "F8_E4M3", "F4")),
    ],
    ids=str,
)
def test_good_values_are_accepted(good: dict[str, Any]) -> None:
    algorithm = build(**good)
    assert {name: getattr(algorithm, name) for name in good} == good


def test_no_default_conflicts_with_a_given_option() -> None:
    """With one fragment only one round can be in flight."""
    found = [DiLoCo(sync_every=8, fragments=fragments).in_flight for fragments in (1, 2, 3, 8)]
    assert found == [1, 2, 2, 2]
    assert DiLoCo(sync_every=8, fragments=4, in_flight=None) == DiLoCo(sync_every=8, fragments=4)
    with pytest.raises(ValueError, match="in_flight=2 must be at most fragments=1"):
        DiLoCo(sync_every=8, fragments=1, in_flight=2)


def test_more_fragments_than_steps_is_an_error_that_shows_both() -> None:
    with pytest.raises(ValueError, match=r"fragments=9 .* sync_every=8"):
        DiLoCo(8, 9)


def test_whole_numbers_become_floats() -> None:
    algorithm = DiLoCo(100, 8, mixing=0, outer_lr=1, outer_momentum=0)
    values = (algorithm.mixing, algorithm.outer_lr, algorithm.outer_momentum)
    assert values == (0.0, 1.0, 0.0)
    assert all(type(value) is float for value in values)
    assert math.copysign(1.0, DiLoCo(100, 8, mixing=-0.0).mixing) == 1.0


@pytest.mark.parametrize("pattern", ["(", r"\.\d+\.", "", None, 3, b"(a)"])
def test_block_pattern_must_be_an_expression_with_a_group(pattern: Any) -> None:
    with pytest.raises(ValueError, match="block_pattern") as caught:
        Strided(pattern)
    assert repr(pattern) in str(caught.value)


@pytest.mark.parametrize("pattern", [None, 3, b"embed", True])
def test_direct_pattern_must_be_text(pattern: Any) -> None:
    with pytest.raises(ValueError, match="direct_pattern"):
        Rda(pattern)


def test_options_are_frozen() -> None:
    with pytest.raises(FrozenInstanceError):
        DiLoCo(100, 8).__setattr__("sync_every", 5)


def test_json_is_the_wire_format() -> None:
    assert DiLoCo(100, 8).to_json() == {
        "sync_every": 100,
        "fragments": 8,
        "in_flight": 2,
        "overlap_steps": None,
        "mixing": 0.0,
        "quorum_size": 1,
        "outer_lr": 0.7,
        "outer_momentum": 0.9,
        "momentum_warmup": 60,
        "format": 1,
        "merge": {"kind": "rda", "direct_pattern": "embed"},
        "partition": {"kind": "by_bytes"},
        "global_batch_size": None,
        "delta_dtype": None,
        "commit_dtype": None,
        "flush_on_close": False,
    }
    other = DiLoCo(100, 8, merge=WeightedMean(), partition=Strided(r"(\d)"))
    assert other.to_json()["merge"] == {"kind": "weighted_mean"}
    assert other.to_json()["partition"] == {"kind": "strided", "block_pattern": r"(\d)"}


def options() -> st.SearchStrategy[DiLoCo]:
    def cut_into(sync_every: int, cut: tuple[float, float], rest: dict[str, Any]) -> DiLoCo:
        fragments = 1 + int(cut[0] * (sync_every - 1))
        in_flight = 1 + int(cut[1] * (fragments - 1))
        return DiLoCo(sync_every, fragments, in_flight, **rest)

    share = st.floats(0.0, 1.0, exclude_max=True)
    count = st.integers(1, 2**53)
    dtype = st.sampled_from([None, "F32", "F16", "BF16", "F8_E4M3", "F4"])
    rest = st.fixed_dictionaries(
        {
            "overlap_steps": st.none() | st.integers(0, 2**53),
            "mixing": share,
            "quorum_size": count,
            "outer_lr": st.floats(1e-300, 1e300),
            "outer_momentum": share,
            "merge": st.builds(Rda, st.text()) | st.just(WeightedMean()),
            "partition": st.just(ByBytes()) | st.just(Strided(r"h\.(\d+)")),
            "global_batch_size": st.none() | count,
            "delta_dtype": dtype,
            "commit_dtype": dtype,
            "flush_on_close": st.booleans(),
            "momentum_warmup": st.none() | st.integers(0, 2**53),
            "sync_warmup": st.none() | st.integers(0, 1000),
        }
    )
    return st.builds(cut_into, st.integers(1, 2**40), st.tuples(share, share), rest)


@given(options())
@pytest.mark.full_size
def test_json_round_trip(algorithm: DiLoCo) -> None:
    row = json.loads(json.dumps(algorithm.to_json()))
    run = DiLoCo.from_json(row)
    warmups = {name: getattr(algorithm, name) for name in ("momentum_warmup", "sync_warmup")}
    assert replace(run, **warmups) == algorithm
    assert run.to_json() == row
    assert algorithm.differences(run) == []
    for commits in (0, 1, 59, 60, 10**9):
        assert run.momentum_after(commits) == algorithm.momentum_after(commits)


def test_absent_options_are_the_published_defaults() -> None:
    expected = DiLoCo(7, 3, momentum_warmup=0, sync_warmup=0)
    assert DiLoCo.from_json({"sync_every": 7, "fragments": 3}) == expected
    assert DiLoCo.from_json({"sync_every": 7, "fragments": 3, "merge": {"kind": "rda"}}) == expected


def test_the_momentum_grows_with_the_commits_of_a_fragment() -> None:
    algorithm = DiLoCo(100, 8)
    found = [algorithm.momentum_after(commits) for commits in (0, 1, 30, 60, 61, 10**6)]
    assert found == [0.0, 0.9 * (1 / 60), 0.45, 0.9, 0.9, 0.9]
    assert replace(algorithm, momentum_warmup=2).momentum_after(1) == 0.45
    assert replace(algorithm, momentum_warmup=0).momentum_after(0) == 0.9


def test_a_run_whose_momentum_is_constant_is_joined_by_default_options() -> None:
    """It was created by the published implementation, or for its nodes."""
    old = DiLoCo(100, 8, momentum_warmup=0).to_json()
    run = DiLoCo.from_json(old)
    assert run.momentum_after(0) == 0.9
    assert run.to_json() == old
    assert DiLoCo(100, 8).differences(run) == []
    assert DiLoCo(100, 8, momentum_warmup=0).differences(run) == []
    assert DiLoCo(100, 8, momentum_warmup=60, sync_warmup=10).differences(run) == [
        "momentum_warmup: 60 here, 0 in the run",
        "sync_warmup: 10 here, 0 in the run",
    ]


def test_a_momentum_of_zero_fits_any_warmup() -> None:
    row = DiLoCo(100, 8, outer_momentum=0.0, momentum_warmup=30).to_json()
    assert (
        DiLoCo(100, 8, outer_momentum=0.0, momentum_warmup=9).differences(DiLoCo.from_json(row))
        == []
    )


def test_a_sync_warmup_whose_schedule_would_fill_the_memory_is_refused() -> None:
    with pytest.raises(ValueError, match="sync_warmup=1001 must be at most 1000"):
        DiLoCo(100, 8, sync_warmup=1001)
    with pytest.raises(ValueError, match="must be at most 1000"):
        DiLoCo.from_json({"sync_every": {"limit": 100, "warmup": 2**53}, "fragments": 8})


def test_rounds_are_evenly_spaced_unless_a_warmup_is_asked_for() -> None:
    """Programs take ``rounds_seen * sync_every / fragments`` for the run's step."""
    assert "sync_warmup" not in DiLoCo(100, 8).to_json()
    warm = DiLoCo(100, 8, sync_warmup=5)
    assert warm.to_json()["sync_warmup"] == 5


@pytest.mark.parametrize(
    "row",
    [
        {"added_later": 1},
        {"merge": {"kind": "rda", "added_later": 1}},
        {"partition": {"kind": "by_bytes", "added_later": 1}},
    ],
)
def test_options_of_a_newer_version_are_refused(row: dict[str, Any]) -> None:
    """A node that ignored one would train or merge otherwise than the rest."""
    with pytest.raises(ValueError, match="added_later, which needs a newer version"):
        DiLoCo.from_json(DiLoCo(100, 8).to_json() | row)


@pytest.mark.parametrize("name", ["sync_every", "fragments"])
def test_absent_sizes_are_an_error(name: str) -> None:
    row = DiLoCo(7, 3).to_json()
    del row[name]
    with pytest.raises(ValueError, match=name):
        DiLoCo.from_json(row)


@every_bad_value
def test_bad_json_value_is_a_value_error(name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=name):
        DiLoCo.from_json(DiLoCo(100, 8).to_json() | {name: value})


@pytest.mark.parametrize("row", [None, [], "x", 3, {}])
def test_json_that_is_not_an_object_of_options_is_refused(row: Any) -> None:
    with pytest.raises(ValueError, match="algorithm"):
        DiLoCo.from_json(row)


@pytest.mark.parametrize("kind", [None, "median", 3, [], {}])
def test_unknown_kinds_are_errors_that_list_the_known_ones(kind: Any) -> None:
    with pytest.raises(ValueError, match=r"merge.*rda, spectral, sum, weighted_mean"):
        DiLoCo.from_json(DiLoCo(100, 8).to_json() | {"merge": {"kind": kind}})
    with pytest.raises(ValueError, match=r"partition.*by_bytes, strided"):
        DiLoCo.from_json(DiLoCo(100, 8).to_json() | {"partition": {"kind": kind}})


def test_differences_name_each_option_with_both_values() -> None:
    ours = DiLoCo(100, 8, outer_lr=0.5, merge=WeightedMean())
    theirs = DiLoCo(50, 8, outer_lr=0.7)
    assert ours.differences(theirs) == [
        "sync_every: 100 here, 50 in the run",
        "outer_lr: 0.5 here, 0.7 in the run",
        "merge: WeightedMean() here, Rda(direct_pattern='embed') in the run",
    ]


@pytest.mark.parametrize("of_run", [0, 60])
def test_options_that_went_through_json_adopt_the_runs_warmup_like_the_defaults(of_run):
    run = DiLoCo(4, 2, momentum_warmup=of_run, sync_warmup=0)
    assert DiLoCo.from_json(DiLoCo(4, 2).to_json()).differences(run) == []
    chosen = DiLoCo.from_json(DiLoCo(4, 2, momentum_warmup=7).to_json())
    assert chosen.differences(run) == [f"momentum_warmup: 7 here, {of_run} in the run"]


@pytest.mark.parametrize("options", [{}, {"outer_momentum": 0}, {"momentum_warmup": 0}])
def test_options_that_would_create_the_same_run_are_equal(options):
    given = DiLoCo(4, 2, **options)
    assert {DiLoCo.from_json(given.to_json())} == {given}
    assert given != DiLoCo(4, 2, momentum_warmup=7)


def test_options_from_json_hold_plain_values_that_fit_any_checkpoint():
    options = DiLoCo.from_json(DiLoCo().to_json())
    assert b"gradientmail" not in pickle.dumps((options.to_json(), asdict(options)))
    assert pickle.loads(pickle.dumps(options)).differences(options) == []


def test_every_listed_attribute_can_be_read():
    for options in (DiLoCo(), pickle.loads(pickle.dumps(DiLoCo()))):
        assert [name for name in dir(options) if not hasattr(options, name)] == []


def test_defaults_adapt_to_the_given_options():
    assert DiLoCo(in_flight=10) == DiLoCo(100, 10, 10)
    assert DiLoCo(fragments=128) == DiLoCo(128, 128, 2)
    with pytest.raises(ValueError, match="in_flight=5 must be at most sync_every=3"):
        DiLoCo(3, in_flight=5)
    assert type(DiLoCo().sync_every) is int
    with pytest.raises(ValueError, match="in_flight=None"):
        replace(DiLoCo(), fragments=1)
    assert replace(DiLoCo(), fragments=1, in_flight=None) == DiLoCo(fragments=1)


@pytest.mark.parametrize("options", [{}, {"mixing": 0.5, "merge": WeightedMean()}])
def test_the_published_design_has_a_name(options: dict[str, Any]) -> None:
    published = DiLoCo.published(12, 3, **options)
    stored = published.to_json()
    assert stored == DiLoCo(12, 3, momentum_warmup=0, **options).to_json()
    assert stored == PublishedOptions(12, 3, **options).to_json()
    assert published.differences(DiLoCo(12, 3, **options)) == [
        "momentum_warmup: 0 here, 60 in the run"
    ]

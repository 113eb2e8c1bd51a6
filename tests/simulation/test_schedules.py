"""Random and exhaustive schedules of faults: every invariant holds, and a seed repeats itself."""

import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from tests.simulator.scenarios import (
    ALGORITHMS,
    BASIC_FAULTS,
    CALL_STRIKES,
    FURTHER_FAULTS,
    PLAIN,
    WORK_STRIKES,
    Fault,
    Formats,
    NodeScenario,
    Scenario,
    Strike,
    StrikeKind,
    faulty_scenario,
    random_scenario,
    with_random_formats,
    with_several_rounds_a_step,
)
from tests.simulator.schedules import main
from tests.simulator.simulator import Simulation, simulate
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.features.metrics.keys import is_evaluations_key
from gradientmail.features.sharding.keys import parse_cursor_key
from gradientmail.verification import Violation

SHORT = Scenario(
    DiLoCo(sync_every=2, fragments=2),
    (NodeScenario("n0", step_seconds=0.5), NodeScenario("n1", joins_at=0.2, step_seconds=0.5)),
    seconds=4.0,
    lease_every=1.0,
    lease_timeout=4.0,
)
"""Creates a run, closes some rounds, sweeps them."""
PACKED = replace(
    SHORT,
    algorithm=replace(SHORT.algorithm, delta_dtype="F4", commit_dtype="F8_E4M3"),
    formats=Formats(("BF16", "F32"), compressed=(True, False), buffers=True),
)
"""The same, and more that can go wrong with a payload."""
CALLS = 60
"""The calls of each node that single faults strike: creation, join, and several rounds."""

WORK = 50
"""The same of work beside the loop, once it has joined."""


@pytest.fixture
def wanted(request: pytest.FixtureRequest, sized) -> int:
    """How many random schedules to run."""
    return request.config.getoption("--schedules") or sized(6, 12)


@pytest.fixture
def struck(wanted, sized):
    """Picks the numbers up to ``last`` that a case strikes. Each ``first`` gives other ones."""

    def pick(first, last, stride):
        if wanted >= 1000:
            return range(1, last + 1)
        numbers = range(1 + first % stride, last + 1, stride)
        return sized(numbers[first % 3 :: 3], numbers)

    return pick


def test_random_schedules(wanted: int, count: Callable[[str, int], None]) -> None:
    """A share of the 10,000; the whole of it: ``--schedules 10000``."""
    said: list[str] = []
    failed = main(["--count", str(wanted)], said.append)
    print(*said)
    assert failed == 0, "\n".join(said)
    count("random schedules", wanted)


short_scenarios = pytest.mark.parametrize("scenario", [SHORT, PACKED], ids=["plain", "packed"])


def violations_of_strikes(
    scenario: Scenario, node: int, how: StrikeKind, numbers: Iterable[int]
) -> dict[int, tuple[Violation, ...]]:
    """What a short run violates when one call of a node goes wrong, by that call's number."""
    found = {
        number: simulate(replace(scenario, strikes=(Strike(node, number, how),))).violations
        for number in numbers
    }
    return {number: violations for number, violations in found.items() if violations}


@pytest.mark.parametrize("how", CALL_STRIKES)
@pytest.mark.parametrize("node", [0, 1])
@short_scenarios
@pytest.mark.each_value
def test_invariants_hold_under_every_single_fault_of_a_short_run(
    struck, scenario: Scenario, node: int, how: StrikeKind, count: Callable[[str, int], None]
) -> None:
    """Each call of each node: lost before or after it acts, a crash, a node that wakes up late.

    ``--full-size`` strikes a twentieth of them, and all with ``--schedules 10000``.
    """
    first = 2 * CALL_STRIKES.index(how) + node + 10 * (scenario is PACKED)
    numbers = struck(first, CALLS, 20)
    assert violations_of_strikes(scenario, node, how, numbers) == {}
    count("single faults", len(numbers))


@pytest.mark.parametrize("how", WORK_STRIKES)
@pytest.mark.parametrize("node", [0, 1])
@short_scenarios
@pytest.mark.each_value
def test_work_that_fails_once_makes_no_wrong_delta_and_no_wrong_commit(
    struck, scenario: Scenario, node: int, how: StrikeKind, count: Callable[[str, int], None]
) -> None:
    """What a node gives to other threads, before or after it is done: memory runs out, say."""
    first = 2 * WORK_STRIKES.index(how) + node + 4 * (scenario is PACKED)
    numbers = struck(first, WORK, 8)
    assert violations_of_strikes(scenario, node, how, numbers) == {}
    count("single faults of work", len(numbers))


@short_scenarios
@pytest.mark.one_case
def test_the_short_run_has_the_calls_that_single_faults_strike(scenario: Scenario) -> None:
    outcome = simulate(scenario)
    assert outcome.violations == ()
    assert min(outcome.calls[:2]) > CALLS
    assert min(outcome.work[:2]) > WORK


faults = st.builds(
    Fault,
    at_seconds=st.floats(0.0, 40.0),
    kind=st.sampled_from(BASIC_FAULTS + FURTHER_FAULTS),
    node=st.integers(0, 1),
    seconds=st.sampled_from([0.1, 3.0, 12.0, 30.0]),
    again=st.booleans(),
)
strikes = st.builds(
    Strike, node=st.integers(0, 1), number=st.integers(1, 150), how=st.sampled_from(CALL_STRIKES)
)


@settings(max_examples=10, suppress_health_check=[HealthCheck.too_slow])
@given(
    algorithm=st.sampled_from((*ALGORITHMS, DiLoCo.auto())),
    link=st.builds(Connection, st.sampled_from([0.0, 0.2]), st.sampled_from([0.0, 0.5])),
    rates=st.tuples(st.sampled_from([0.8, 1.0, 1.25]), st.sampled_from([0.8, 1.0, 1.25])),
    faults=st.lists(faults, max_size=5),
    strikes=st.lists(strikes, max_size=4),
    seed=st.integers(0, 1000),
    formats=st.one_of(st.none(), st.integers(0, 1000)),
)
@example(  # a closer wakes up after its commit, and has fetched a newer one when it reports its own
    algorithm=DiLoCo(sync_every=3, fragments=1, in_flight=1, flush_on_close=True),
    link=Connection(0.0, 0.5),
    rates=(0.8, 0.8),
    faults=[],
    strikes=[Strike(node=1, number=108, how="pause after")],
    seed=0,
    formats=None,
)
@pytest.mark.full_size
def test_invariants_hold_under_schedules_that_hypothesis_draws(
    algorithm: DiLoCo,
    link: Connection,
    rates: tuple[float, float],
    faults: list[Fault],
    strikes: list[Strike],
    seed: int,
    formats: int | None,
) -> None:
    nodes = tuple(
        NodeScenario(f"n{number}", clock_rate=rate, connection=link)
        for number, rate in enumerate(rates)
    )
    scenario = Scenario(algorithm, nodes, tuple(faults), tuple(strikes), seconds=40.0, seed=seed)
    scenario = scenario if formats is None else with_random_formats(scenario, formats)
    assert simulate(scenario).violations == ()


def test_half_of_the_plans_have_other_formats_and_the_same_faults() -> None:
    scenarios = [
        (scenario, with_random_formats(scenario, scenario.seed))
        for scenario in map(faulty_scenario, range(300))
    ]
    assert 120 < sum(plain == other for plain, other in scenarios) < 180
    for plain, other in scenarios:
        kept = replace(
            other.algorithm,
            delta_dtype=plain.algorithm.delta_dtype,
            commit_dtype=plain.algorithm.commit_dtype,
            full_every=None,
        )
        assert replace(other, formats=PLAIN, algorithm=kept) == plain
    changed = [other for _, other in scenarios]
    for dtypes in (
        Counter(scenario.algorithm.delta_dtype for scenario in changed),
        Counter(scenario.algorithm.commit_dtype for scenario in changed),
    ):
        assert dtypes.keys() == {None, "F32", "F16", "BF16", "F8_E4M3", "F4"}
        assert min(dtypes.values()) > 5
    assert {name for scenario in changed for name in scenario.formats.parameters} == {
        "F32",
        "F16",
        "BF16",
    }
    assert sum(any(scenario.formats.compressed) for scenario in changed) > 60
    assert sum(scenario.formats.buffers for scenario in changed) > 40


def test_a_run_without_options_has_a_merger_and_a_node_that_leaves_after_a_signal(monkeypatch):
    heard = []
    monkeypatch.setattr(
        "tests.simulator.lives.Life._check_event",
        lambda *args: heard.append(args[-1]),
    )
    faults = (Fault(2, "merger", 0, 15), Fault(10, "signal", 1))
    assert simulate(replace(SHORT, algorithm=DiLoCo.auto(), faults=faults)).violations == ()
    assert "HandedOver" in {type(event).__name__ for event in heard}


def test_the_first_random_plans_have_every_feature():
    scenarios = list(map(random_scenario, range(12)))
    assert DiLoCo.auto() in [scenario.algorithm for scenario in scenarios]
    assert {fault.kind for scenario in scenarios for fault in scenario.faults} >= set(
        FURTHER_FAULTS
    )
    assert any(scenario.deals_data for scenario in scenarios)
    assert any(scenario.evaluate_every for scenario in scenarios)


@pytest.mark.full_size
def test_the_features_of_a_plan_reach_the_store_and_repeat():
    scenario = replace(
        with_several_rounds_a_step(SHORT),
        faults=(Fault(30.0, "taken_out", node=1, seconds=25.0, again=False),),
        deals_data=True,
        evaluate_every=1,
    )
    simulation = Simulation(scenario)
    outcome = run_virtual(simulation.run)
    assert outcome.violations == ()
    assert outcome.history == simulate(scenario).history
    assert any(map(parse_cursor_key, simulation.recording.objects))
    assert any(map(is_evaluations_key, simulation.recording.objects))
    parts = filter(None, (record.part_of("n1") for record in simulation.recording.records))
    rounds_by_step = Counter(part.local_step for part in parts)
    last_step = max(rounds_by_step)
    assert last_step <= 6  # it takes ten, and is out from the sixth on
    assert max(rounds_by_step[step] for step in range(last_step)) > 1


@pytest.mark.full_size
def test_the_same_seed_gives_the_same_history() -> None:
    """In this process again, and in another one, whose strings hash otherwise."""
    seed = 3
    code = (
        "from tests.simulator.scenarios import random_scenario\n"
        "from tests.simulator.simulator import simulate\n"
        f"print(simulate(random_scenario({seed})).history)"
    )
    command = [sys.executable, "-c", code]
    other = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    first = simulate(random_scenario(seed))
    second = simulate(random_scenario(seed))
    assert first == second
    assert first.history == other
    assert simulate(random_scenario(seed + 1)).history != first.history


def test_a_failing_seed_is_one_line_to_run_again(monkeypatch: pytest.MonkeyPatch) -> None:
    from gradientmail.core.exchange.lease import Lease

    async def remove(self: Lease, numbers: object) -> None:
        del self, numbers

    monkeypatch.setattr(Lease, "_remove", remove)
    said: list[str] = []
    assert main(["--first", "5", "--count", "1"], said.append) == 1
    assert said[0].startswith("python -m tests.simulator.schedules --first 5 --count 1  # ")
    assert "1 schedules failed" in said[-1]


@pytest.mark.parametrize(
    "seed", [2099, 20060, 30036, 30506, 51024, 51234, 52345, 103117, 109055, 304753, 308786, 408719]
)
@pytest.mark.one_case
def test_seeds_that_once_failed_now_pass(seed: int) -> None:
    """30036: two closers made the same bytes of different snapshots, and one told of its own.

    408719: a process that was cut off outlived one that left cleanly, and ended the one after it.

    Of the checker itself: 51024 and 51234, a node alone whose parameters stop being finite trains
    for its round again; 52345, a process that leaves has no parameters to spoil; 103117 and 109055,
    where calls fail three beats in a row may be late, and a role be lost, though nobody died;
    304753 and 308786, objects take their time over a slow link, a vandal's ten kilobytes above all.
    """
    assert simulate(faulty_scenario(seed)).violations == ()

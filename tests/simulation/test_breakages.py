"""Every deliberate breakage of the protocol is told by the invariant that it breaks."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.simulation import breakages
from tests.simulation.breakages import Breakage
from tests.simulation.breakages_of_formats import FORMAT_BREAKAGES
from tests.simulation.breakages_that_nodes_survive import SILENT_BREAKAGES
from tests.simulator.recording_mailbox import SIMULATED_INVARIANTS
from tests.simulator.scenarios import Scenario
from tests.simulator.simulator import Simulation, simulate

BREAKAGES = [*breakages.BREAKAGES, *FORMAT_BREAKAGES, *SILENT_BREAKAGES]
SEEDS = 12
"""Some breakages matter only where calls interleave in one way."""


def end_once_told(monkeypatch, invariant):
    """Leave out the closing phases of a simulation that has already reported ``invariant``."""
    next_commits = Simulation._next_commits

    async def unless_told(self, goal):
        is_told = any(violation.invariant == invariant for violation in self.recording.violations)
        return not is_told and await next_commits(self, goal)

    monkeypatch.setattr(Simulation, "_next_commits", unless_told)


@pytest.mark.parametrize(
    "breakage", BREAKAGES, ids=lambda breakage: breakage.name.replace(" ", "-")
)
@pytest.mark.one_case
def test_a_breakage_is_told(
    breakage: Breakage, monkeypatch: pytest.MonkeyPatch, count: Callable[[str, int], None]
) -> None:
    assert breakage.told_by in SIMULATED_INVARIANTS
    breakage.patch(monkeypatch)
    end_once_told(monkeypatch, breakage.told_by)
    told: set[str] = set()
    for seed in range(SEEDS):
        outcome = simulate(replace(breakage.scenario, seed=seed))
        told |= {violation.invariant for violation in outcome.violations}
        if breakage.told_by in told:
            count("breakages told", 1)
            return
    pytest.fail(f"{breakage.told_by} does not tell in {SEEDS} seeds; told: {sorted(told)}")


SCENARIOS = list(dict.fromkeys(breakage.scenario for breakage in BREAKAGES))


@pytest.mark.parametrize(
    "scenario", SCENARIOS, ids=[str(number) for number in range(len(SCENARIOS))]
)
@pytest.mark.one_case
def test_the_unbroken_protocol_holds_under_the_same_plans(scenario: Scenario) -> None:
    assert simulate(scenario).violations == ()


def test_every_invariant_tells_of_a_breakage() -> None:
    assert SIMULATED_INVARIANTS.keys() == {breakage.told_by for breakage in BREAKAGES}

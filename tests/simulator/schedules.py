"""Simulates runs with random faults, and checks every invariant of the protocol.

``python -m tests.simulator.schedules --count 10000`` runs the scenarios of 10,000 seeds. For
each failure it prints the command that repeats it.
"""

import argparse
import sys
from collections.abc import Callable, Sequence

from tests.simulator.scenarios import (
    ending_scenario,
    long_scenario,
    random_scenario,
)
from tests.simulator.simulator import simulate


def main(
    arguments: Sequence[str] | None = None, say: Callable[[str], object] = sys.stdout.write
) -> int:
    """Run the scenarios of many seeds. Return 1 if any of them fails, else 0."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator.schedules", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="how many seeds")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument(
        "--endings",
        action="store_true",
        help="simulate runs that reach their length, or that a node ends",
    )
    kind.add_argument(
        "--long",
        action="store_true",
        help="simulate runs of hours, in which learners die or pause for a long time",
    )
    chosen = parser.parse_args(arguments)
    if chosen.long:
        scenario_of = long_scenario
        command = f"{parser.prog} --long"
    else:
        scenario_of = ending_scenario if chosen.endings else random_scenario
        command = f"{parser.prog} --endings" if chosen.endings else parser.prog
    failed = 0
    rounds = 0
    operations = 0
    for seed in range(chosen.first, chosen.first + chosen.count):
        try:
            outcome = simulate(scenario_of(seed))
        except Exception as error:  # the remaining seeds still run
            problems = [repr(error)]
        else:
            problems = [str(violation) for violation in outcome.violations]
            rounds += outcome.rounds
            operations += outcome.operations
        if problems:
            failed += 1
            say(f"{command} --first {seed} --count 1  # {problems[0]}\n")
    say(
        f"{chosen.count} schedules, {rounds} rounds, {operations} writes and deletes, "
        f"{failed} schedules failed\n"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

"""Finds the cases that run only with ``--full-size``. ``tests/README.md`` explains the marks."""

from collections import defaultdict
from itertools import combinations
from random import Random

import pytest

STRENGTHS = {"one_case": 0, "each_value": 1, "pairwise": 2}
"""By mark, the number of parameters whose values must meet in every combination."""


def full_size(*values):
    """Values for ``parametrize`` that run only with ``--full-size``."""
    return [pytest.param(value, marks=pytest.mark.full_size) for value in values]


def covering(rows, strength):
    """The indices of a few rows that hold all combinations of values in any ``strength`` columns.

    The choice is the same in every process.
    """
    order = Random(0).sample(range(len(rows)), len(rows))  # or the first values would dominate
    missing = {
        index: set(combinations(enumerate(rows[index]), min(strength, len(rows[index]))))
        for index in order
    }
    chosen = set()
    while missing:
        best = max(missing, key=lambda index: len(missing[index]))
        chosen.add(best)
        missing = {index: rest for index, own in missing.items() if (rest := own - missing[best])}
    return chosen


def left_out(items):
    """The items that a run without ``--full-size`` leaves out."""
    found = set()
    products = defaultdict(list)
    for item in items:
        marks = [mark.name for mark in item.iter_markers()]  # the closest comes first
        strength = next((STRENGTHS[mark] for mark in marks if mark in STRENGTHS), None)
        if "full_size" in marks:
            found.add(item)
        elif strength is not None and hasattr(item, "callspec"):
            products[item.parent, item.originalname, strength].append(item)
    for (*_, strength), cases in products.items():
        # A case has one id for each `parametrize` and for each fixture with parameters.
        kept = covering([case.callspec._idlist for case in cases], strength)
        found.update(case for index, case in enumerate(cases) if index not in kept)
    return found


def select(config, items):
    """Mark the cases that ``--full-size`` adds or enlarges. Without it, deselect the added ones."""
    added = left_out(items)
    for item in items:
        if item in added or "sized" in item.fixturenames:
            item.add_marker("reduced")
    if added and not config.getoption("--full-size"):
        config.hook.pytest_deselected(items=list(added))
        items[:] = [item for item in items if item not in added]

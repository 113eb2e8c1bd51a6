"""Computes the cost of a session in its steady state, from the records of ``recorder.py``."""

import math
from itertools import pairwise
from statistics import fmean, stdev
from typing import NamedTuple

import numpy as np

from gpu.task import Result

WARM_SHARE = 0.25
"""This share of the plain loop is left out, while the GPU's clock settles."""
BLOCKS = 8
"""The standard error of the plain step is that of this many consecutive blocks of steps."""


class Plain(NamedTuple):
    """The cost of one step of the plain loop."""

    seconds: float
    error: float
    """The standard error, as a share of ``seconds``."""
    other_threads: float
    """The CPU seconds of all threads but the loop's."""
    steps: int
    """How many steps were timed."""


class Window(NamedTuple):
    """The time between two commits."""

    start: float
    end: float
    intervals: float
    """How many sync intervals it holds."""
    rounds: range
    """The rounds that were committed in it."""


def plain_step(plain: Result) -> Plain:
    """Return the mean step of a plain loop after it has warmed up."""
    first = int(WARM_SHARE * len(plain["done"]))
    steps = len(plain["done"]) - 1 - first
    edges = [first + steps * block // BLOCKS for block in range(BLOCKS + 1)]
    blocks = [(plain["done"][b] - plain["done"][a]) / (b - a) for a, b in pairwise(edges)]
    return Plain(
        seconds=(plain["done"][-1] - plain["done"][first]) / steps,
        error=stdev(blocks) / math.sqrt(BLOCKS) / fmean(blocks),
        other_threads=(plain["other_threads"][-1] - plain["other_threads"][first]) / steps,
        steps=steps,
    )


def events_of(node: Result, kind: str) -> list[Result]:
    """Return a node's events of one class."""
    return [event for event in node["events"] if event["kind"] == kind]


def steady_window(node: Result, until_round: float) -> Window | None:
    """Return the steady state of an aggregator's training; None if it has too few commits.

    It ends before ``until_round``, and before the node's last steps. It leaves out the first sync
    interval, or a third of the rounds if that is less. If possible it holds whole sync intervals,
    since the fragments differ in size.
    """
    fragments = events_of(node, "RunCreated")[0]["fragments"]
    trained_until = node["issued"][-2]
    commits = [
        event
        for event in events_of(node, "RoundCommitted")
        if event["at"] < trained_until and event["round"] < until_round
    ]
    commits = commits[min(fragments, len(commits) // 3) :]
    rounds = len(commits) - 1
    if rounds < 1:
        return None
    if rounds > fragments:
        rounds -= rounds % fragments
    first = commits[0]
    last = commits[rounds]
    numbers = range(first["round"] + 1, last["round"] + 1)
    return Window(first["at"], last["at"], rounds / fragments, numbers)


def steps_in(node: Result, window: Window) -> float:
    """Return the steps that a node's device has done in the window."""
    start, end = np.interp([window.start, window.end], node["done"], range(len(node["done"])))
    return float(end - start)


def other_threads_in(node: Result, window: Window) -> float:
    """Return the CPU seconds that all threads but the loop's have used in the window."""
    start, end = np.interp([window.start, window.end], node["issued"], node["other_threads"])
    return float(end - start)


def limit_in(node: Result, window: Window) -> str:
    """Return what the last progress line up to the window's end says limits the sync interval."""
    lines = [
        line for line in events_of(node, "TrainingProgress") if line["round"] < window.rounds.stop
    ]
    return lines[-1]["limit"] or "nothing" if lines else "not logged"

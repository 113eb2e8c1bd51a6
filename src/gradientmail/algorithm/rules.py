"""The additions to published DiLoCo that are no part of a run's recipe."""

from dataclasses import dataclass

from gradientmail.algorithm.diloco import DiLoCo, is_published
from gradientmail.algorithm.merging.rate_factor import MEASURED

STEPS_TO_FOLLOW = 48
"""A run of unknown length is expected to go on for this many steps."""


@dataclass(frozen=True, slots=True)
class Rules:
    """A run's switches that are no part of its recipe. The defaults are the published method."""

    keep_every: int | None
    records_norms: bool = False
    """Whether records hold the norms of their deltas."""
    guard: bool = False
    """Whether the aggregator scales down or leaves out harmful deltas."""
    awaits_slow_links: bool = False
    """Whether rounds stay open longer for learners whose uploads are slow."""


def rules_of(options: DiLoCo) -> Rules:
    """Return the switches of a run with these options."""
    if is_published(options):
        is_measured = options.rate_factor == MEASURED  # its recipe caps the momentum by the norms
        return Rules(keep_every=options.keep_every or 0, records_norms=is_measured)
    return Rules(
        keep_every=options.keep_every,
        records_norms=True,
        guard=options.guard,
        awaits_slow_links=options.overlap_steps is None,  # else all learners would wait too
    )


def is_ending(samples: int, steps: int, *, done: int, total: int | None) -> bool:
    """Whether less training follows a round than its deltas span.

    A merge that goes beyond the mean raises the loss at first, and needs training to pay off. The
    deltas hold ``samples`` from ``steps`` steps each, which brings the run to ``done`` samples.
    Without a ``total``, as much is expected to follow as came before them, and at least
    ``STEPS_TO_FOLLOW``.
    """
    expected = max(done - samples, STEPS_TO_FOLLOW * samples / steps)
    left = expected if total is None else total - done
    return left < samples

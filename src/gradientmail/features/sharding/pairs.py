"""Decides which loaders are *pairs*, such as zipped loaders of inputs and targets.

Loaders that would have the same order on one machine, and that start in the same step, are assigned
the same batches, so those still match after sharding. That holds only while they are read
in lockstep: a loader that falls behind the first, or runs ahead of it, permanently gets its own
cursor.

The parts of a data mixture begin just like a pair, so only a lead tells them apart. It must be a
long one, or a loader that is prefetched or read in bursts would be misaligned.
"""

from dataclasses import dataclass

from gradientmail.events.spelling import as_user_writes

BY_NUMBER = "by number"
"""The order of loaders that build their own batches, and are only assigned batch numbers."""
READ_AHEAD = 256
"""A prefetching thread or a bursty loop may be this many batches ahead of its pair."""

_CAUSES = {
    "shuffled": "the first is a list of batches, which is shuffled, but the other can only be "
    "read sequentially. Draw from the other loader first, so that the list is read in "
    "order",
    "recut": "the first is re-batched, because the run started reading it with a different batch "
    "size. Use the same batch size on every node, or draw from the other loader first",
    "restores": "only one of them saves and restores its own position. Make both or neither "
    "stateful, or pass deal=False",
}


@dataclass(frozen=True, slots=True)
class Pairing:
    """The properties of a loader that decide whether it can be paired with another.

    Paired loaders, such as zipped inputs and targets, are assigned the same batches, so that they
    still match after sharding.
    """

    order: object
    """None if no other loader can have this order."""
    batches: int | None
    """The length of a pass, if it is known."""
    generator: object = None
    """Two loaders that shuffle with the same generator object get different orders from it."""
    is_dealt: bool = True
    """False for a loader with ``deal=False``, which is never paired with a sharded one."""
    restores_itself: bool = False
    is_forward_only: bool = False
    is_shuffled: bool = False
    """Whether the batch numbers are shuffled when this loader is the first of its pair."""
    shape: object = None
    """An unshuffled loader's examples and batch size."""
    is_recut: bool = False
    """Whether the loader is re-batched, so that only a loader of this ``shape`` can follow it."""
    name: str = ""
    """The user's name for a list or a stream."""


def have_one_order(first: Pairing, later: Pairing) -> bool:
    """Whether the two loaders would give matching batches on one machine."""
    if first.order is None or (first.order, first.is_dealt) != (later.order, later.is_dealt):
        return False
    # on one machine, they would lose sync at each restart
    if first.restores_itself != later.restores_itself:
        return have_one_length(first, later)
    if first.generator is not None and first.generator is later.generator:
        return False
    return first.batches == later.batches or None in (first.batches, later.batches)


def have_one_length(first: Pairing, later: Pairing) -> bool:
    """Whether both lengths are known and equal, which is rare for unrelated loaders."""
    return first.batches is not None and first.batches == later.batches


def seem_unrelated(first: Pairing, later: Pairing) -> bool:
    """Whether ``deal=`` marks the loaders as separate, and their lengths are not equal."""
    has_two_names = bool(first.name and later.name) and first.name != later.name
    return (has_two_names or not first.is_dealt) and not have_one_length(first, later)


def obstacle(first: Pairing, later: Pairing) -> str:
    """Return why two loaders with the same order cannot be paired; empty if they can."""
    if first.restores_itself != later.restores_itself:
        cause = "restores"
    elif first.is_shuffled and (later.is_forward_only or later.batches is None):
        cause = "shuffled"
    elif first.is_recut and first.shape != later.shape:
        cause = "recut"
    else:
        cause = ""
    error = "two loaders are read in lockstep, but their batches would not match"
    return as_user_writes(f"{error}: {_CAUSES[cause]}") if cause else ""


def is_mixture(before: tuple[int, int], now: tuple[int, int]) -> bool:
    """Whether two steps have split the same number of draws differently between two loaders.

    A step in which one is not drawn says nothing, since pairs may be drawn in alternating bursts.
    """
    return before != now and sum(before) == sum(now) and all((*before, *now))


def has_drifted(lead: int, first_lead: int, *, is_exact: bool) -> bool:
    """Whether a loader that is ``lead`` batches away from the first is no longer its pair.

    Pairs may keep the lead that they had after their first step, because one may be prefetched. The
    limit is tight only if the lead ``is_exact``: the training thread drew from both loaders in the
    last step, or it drew from one while the other has yielded too few batches to supply each step.
    Otherwise one of them may be between two bursts, or filling a queue.
    """
    return lead > first_lead + (1 if is_exact else READ_AHEAD)

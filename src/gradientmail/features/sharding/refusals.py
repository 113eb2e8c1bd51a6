"""Decides whether data that can share no cursor of the run is a mistake. Pure functions.

The job's description has only a map-style data set that lasts for all epochs. These rules cover
streams, the order of a sampler, and loaders that the script passes later, as in each epoch.
"""

from collections.abc import Callable, Sequence

from gradientmail.events.spelling import as_user_writes, changes_as_user_writes
from gradientmail.features.sharding.catalog import CatalogEntry, DataDescription
from gradientmail.features.sharding.catalog_match import is_cut_otherwise, is_same_data

DATA_ADVICE = (
    "If the data should be the same, seed its split, sort its lists of files and labels, and use "
    "the same dataset_num_proc wherever examples are packed. If this node adds data of its own, "
    'while other nodes go on with the run\'s, give that a name: deal="name".'
)
"""The likely causes of a difference in data. Pass it through ``as_user_writes``."""


OTHER_SAMPLER = (
    "this node's sampler cuts or orders the examples differently from that of {other}, so the "
    "nodes would skip some and repeat others. If its order depends on the batch size, as with "
    "group_by_length or a token budget, use the same batch size, accumulation, budget and number "
    "of GPUs on all nodes. If it has a generator of its own, seed that alike."
)
OTHER_TURNS = (
    "this node's stream forms its batches differently from that of {other}, so the nodes would "
    "skip some examples and repeat others. Use the same batch size, number of workers and number "
    "of GPUs on all nodes. If this node adds data of its own, while other nodes go on with the "
    'run\'s, give that a name: deal="name".'
)
OTHER_EXAMPLES = "this node's examples are not those that {other} has read in the same places. "
GO_ON = (
    "To continue the run with this node's data instead, stop the other nodes and pass {changes}. "
    "If its examples are random, so that there is nothing to split, pass deal=False."
)


def refusal(
    data: DataDescription,
    epoch: int | None,
    rivals: Sequence[CatalogEntry],
    trained: Callable[[str], int],
    *,
    must_agree: bool,
) -> str:
    """Return why ``data`` must not be read beside the ``rivals``; empty if it may.

    The ``rivals`` are the run's entries of the same name. ``epoch`` is the one that the loader was
    made for, if any, and ``trained`` counts the positions of a cursor that the run holds. Other
    examples are a reason only if they ``must_agree``.
    """
    if data.is_stream:
        alike = [entry for entry in rivals if entry.data.is_stream]
    else:
        alike = [entry for entry in rivals if entry.data.draws and is_same_data(data, entry.data)]
    has_cut = data.is_stream or data.draws
    if has_cut and alike and all(is_cut_otherwise(data, entry.data) for entry in alike):
        reason = OTHER_TURNS if data.is_stream else OTHER_SAMPLER
    elif must_agree and _is_other_data(data, epoch, rivals, trained):
        reason = OTHER_EXAMPLES + DATA_ADVICE
    else:
        return ""
    go_on = GO_ON.format(changes=changes_as_user_writes(["data"]))
    return as_user_writes(f"{reason.format(other=(alike or rivals)[0].learner)}\n{go_on}")


def _is_other_data(
    data: DataDescription,
    epoch: int | None,
    rivals: Sequence[CatalogEntry],
    trained: Callable[[str], int],
) -> bool:
    """Whether the run has read one data set in the place of ``data``, and that is another one."""
    if len({entry.cursor for entry in rivals}) != 1:  # the job moves from one data set to the next
        return False
    first = rivals[0]
    theirs = first.data
    is_same = any(is_same_data(data, entry.data) for entry in rivals)
    if is_same or theirs.is_stream != data.is_stream:
        return False
    if epoch is not None and epoch == first.epoch:
        return True
    has_one_size = theirs.length == data.length
    if epoch is not None:  # a later epoch may have new data, unless the earlier ones had not
        return has_one_size and trained(first.cursor) > theirs.pass_positions > 0
    if data.is_stream:  # without a length it promises no epoch, and may be this node's own shard
        return bool(data.batches)
    return has_one_size and data.order != "batches"  # each node may have shuffled into batches

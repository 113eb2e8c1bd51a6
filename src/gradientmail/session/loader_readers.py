"""Connects a loader to a session's member, for ``Session.batches`` and the trainers' callbacks."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from weakref import WeakKeyDictionary

from gradientmail.events.reporting import logger
from gradientmail.session.data.assignments import Assignments, StepCounter
from gradientmail.session.data.contents import example_hashes
from gradientmail.session.data.generators import shift_global_seeds
from gradientmail.session.data.loader_shard import Feed, FeedOptions, undealt_pairing
from gradientmail.session.data.loaders import feed_for, until_stopping
from gradientmail.session.data.pairs import Pairing
from gradientmail.session.data.reader import Reader
from gradientmail.session.worker import Member

_neighbors = WeakKeyDictionary[Member, list[Assignments]]()


def open_feed(
    member: Member, loader: object, options: FeedOptions, accumulation: int | None = None
) -> Feed:
    """Begin to read ``loader``, on all ranks. Only a trainer passes its ``accumulation``."""
    outlook = member.outlook
    shift_global_seeds(outlook.seed + outlook.samples_seen)  # a node that resumes has its old seed
    reader = Reader(
        dealer=member.companions.dealer,
        board=member.board,
        seed=outlook.seed,
        samples_seen=outlook.samples_seen,
        steps=StepCounter(member.count_steps, member.thread_id),
        has_run_ended=lambda: _has_run_ended(member),
        neighbors=_neighbors.setdefault(member, []),
        is_trainer=accumulation is not None,
        accumulation=accumulation or 1,
        is_too_late=outlook.is_finished,
    )
    return feed_for(loader, reader, options)


def _has_run_ended(member: Member) -> bool:
    """Whether the run has ended. Several ranks can agree on that only during a step."""
    peers = member.companions.peers
    if member.board is None and peers is not None and peers.is_ending():
        return True
    return member.outlook.stopping


def note_batch(member: Member, batch: object, feed: Feed | None) -> None:
    """Record a batch, so that the node's first examples are compared with other nodes'."""
    first = member.companions.first_batches
    if first.wants_examples and member.companions.dealer is not None:
        if feed is not None:
            first.cursor = feed.name
            first.advice = feed.advice
        first.add_examples(example_hashes(batch))


class Readings:
    """Implements ``Session.batches``, and tracks what its calls on one session share."""

    def __init__(self) -> None:
        self._waiting: dict[object, Pairing] = {}
        """The sequential loaders with ``deal=False`` that have not started yet."""
        self._has_read_to_end = False
        self._has_warned = False

    def batches[T](
        self,
        member: Callable[[], Member],
        loader: Iterable[T],
        options: FeedOptions,
        is_stopping: Callable[[], bool],
    ) -> Iterator[T]:
        """Yield the node's batches, epoch after epoch, until ``is_stopping``."""
        key = object()
        if not options.deal and not isinstance(loader, Sequence):
            self._waiting[key] = undealt_pairing(loader, options)

        def read() -> Iterator[T]:
            self._waiting.pop(key, None)
            if is_stopping():
                self._warn_of_empty_epoch()
                return
            beside = replace(options, waiting=tuple(self._waiting.values()))
            with closing(open_feed(member(), loader, beside)) as feed:
                for batch in until_stopping(feed, is_stopping):
                    note_batch(member(), batch, feed)
                    yield batch
            self._has_read_to_end = True

        return read()

    def _warn_of_empty_epoch(self) -> None:
        if self._has_read_to_end and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "session.batches yields nothing, because an earlier call already read to the end "
                "of the run. In a loop over epochs, that means the first epoch consumed the whole "
                "run. To keep your epochs, pass optimizer= to the session, and use "
                "session.shard(loader) in a loop over session.epochs(N)"
            )

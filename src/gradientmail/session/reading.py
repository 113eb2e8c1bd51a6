"""Connects a loader to a session's member, for ``Session.batches`` and the trainers' callbacks."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing

from gradientmail.data.contents import example_hashes
from gradientmail.data.feed import Feed
from gradientmail.data.loaders import feed_for, until_stopping
from gradientmail.data.positions import Reader
from gradientmail.data.reseeding import shift_global_seeds
from gradientmail.session.member import Member


def open_feed(
    member: Member, loader: object, deal: bool | str, done: int | None = None, accumulation: int = 1
) -> Feed:
    """All ranks call it. A trainer passes the batches that its checkpoint has ``done``."""
    seed, samples = member.outlook.seed, member.outlook.samples_seen
    shift_global_seeds(seed + samples)  # a node that resumes has its old seed again
    reader = Reader(
        dealer=member.dealer,
        board=member.board,
        seed=seed,
        samples_seen=samples,
        is_stopping=lambda: member.outlook.stopping,
        is_trainer=done is not None,
        accumulation=accumulation,
    )
    return feed_for(loader, reader, deal, done or 0)


def note_batch(member: Member, batch: object, feed: Feed | None) -> None:
    """Have the node's first examples compared with those of other nodes."""
    if (first := member.first_batches).wants_examples and member.dealer is not None:
        if feed is not None:
            first.cursor, first.advice = feed.name, feed.advice
        first.add_examples(example_hashes(batch))


def batches[T](
    member: Member, loader: Iterable[T], deal: bool | str, is_stopping: Callable[[], bool]
) -> Iterator[T]:
    """The node's batches, epoch after epoch, until ``is_stopping``."""
    if is_stopping():
        return
    with closing(open_feed(member, loader, deal)) as feed:
        for batch in until_stopping(feed, is_stopping):
            note_batch(member, batch, feed)
            yield batch

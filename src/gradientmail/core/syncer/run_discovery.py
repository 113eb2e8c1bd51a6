"""How a node finds the run in a mailbox, and gets its newest parameters."""

import asyncio
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager

from gradientmail.backend.base import Backend
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import REPAIR, Exchange
from gradientmail.core.exchange.records import Manifest, Ref
from gradientmail.core.learner.shared_state import Version
from gradientmail.core.run import Fragment, Run, payload_arrays
from gradientmail.core.syncer.commit_reader import CommitReader, Missing
from gradientmail.core.syncer.memory import DOWNLOADS, Memory
from gradientmail.core.syncer.polling.commit_log import BEYOND, CommitLog
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events import Downloading, Event, MailboxCaution
from gradientmail.mailbox.download import Download
from gradientmail.utils.clock import Clock
from gradientmail.utils.daemon_calls import all_ended

FIRST_REPORT_SECONDS = 2.0
"""A long wait is first reported after this many seconds."""
REPORT_SECONDS = 30.0
"""The reports of a long wait are at most this many seconds apart."""


async def find_manifest(exchange: Exchange) -> Manifest | None:
    """Return the manifest, or None without a run. Raises ``ProtocolError`` if it is lost."""
    manifest = await exchange.manifest()
    if manifest is None and await _has_rounds(exchange):
        manifest = await exchange.manifest()  # it may have been created since the first read
        if manifest is None:
            raise ProtocolError(
                f"{layout.MANIFEST} is gone, although the run has rounds. Restore it from a copy. "
                "If you have deleted the run, one of its nodes still writes there: stop it, and "
                "delete again"
            )
    return manifest


async def _has_rounds(exchange: Exchange) -> bool:
    """Whether any round is committed.

    A key for round 0 is enough. A later round counts only if its record is readable.
    """
    rounds = await exchange.rounds_from(0)
    if 0 in rounds:
        return True
    for round_number in rounds[-BEYOND:]:
        if await exchange.readable_round(round_number):
            return True
    return False


async def download_versions(
    commit_reader: CommitReader,
    commit_log: CommitLog,
    backend: Backend,
    memory: Memory,
    *,
    clock: Clock,
    emit: Callable[[Event], None],
) -> list[Version]:
    """Fetch the newest version of every fragment that ``commit_log`` knows, or a newer one.

    It reports the progress of a long download, and warns if damage may hide newer commits. If a
    payload is lost or damaged, it raises ``PayloadCorrupt`` with its key. The returned arrays
    belong to ``backend``.
    """
    run = commit_reader.run
    exchange = commit_reader.exchange
    downloads = dict[int, Download]()

    def report(seconds: float) -> None:
        total = sum(newest_ref(run, commit_log, fragment.index).size for fragment in run.fragments)
        received = sum(sum(download.parts.values()) for download in downloads.values())
        received = min(received, total)
        emit(Downloading(received_bytes=received, total_bytes=total, seconds=seconds))

    with reporting(clock, report):
        versions = await _newest_versions(commit_reader, commit_log, backend, memory, downloads)
    if damage := await exchange.damage_of(commit_log.next_round):
        detail = f"round {commit_log.next_round - 1} is loaded, which may not be the newest"
        emit(MailboxCaution(subject="damage", detail=detail, advice=damage))
    return versions


def report_pauses() -> Iterator[float]:
    """Yield the pauses, in seconds, between the progress reports of a long wait."""
    pause = FIRST_REPORT_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, REPORT_SECONDS)


@contextmanager
def reporting(clock: Clock, report: Callable[[float], None]) -> Generator[None]:
    """Call ``report`` with the seconds so far, at growing intervals, until the block ends."""

    async def repeat() -> None:
        began = clock.now()
        for pause in report_pauses():
            await clock.sleep(pause)
            report(clock.now() - began)

    task = asyncio.ensure_future(repeat())
    try:
        yield
    finally:
        task.cancel()


def newest_ref(run: Run, commit_log: CommitLog, fragment: int) -> Ref:
    """Return the reference to a fragment's newest global weights that ``commit_log`` knows."""
    record = commit_log.newest(fragment)
    return run.manifest.init[fragment] if record is None else record.theta


async def _newest_versions(
    commit_reader: CommitReader,
    commit_log: CommitLog,
    backend: Backend,
    memory: Memory,
    downloads: dict[int, Download],
) -> list[Version]:
    """Fetch the versions. If one is garbage-collected first, read the new records and retry.

    The versions that are already fetched are kept, even if newer ones exist: see ``rounds_held``.
    """
    run = commit_reader.run
    exchange = commit_reader.exchange
    versions = dict[int, Version]()
    missing = dict[int, str]()
    limit = asyncio.Semaphore(DOWNLOADS)

    async def fetch(fragment: Fragment) -> None:
        async with limit:
            record = commit_log.newest(fragment.index)
            ref = newest_ref(run, commit_log, fragment.index)
            download = Download()
            downloads[fragment.index] = download
            try:
                payload = commit_reader.payloads.held(ref) or await commit_reader.read(
                    fragment, record, download
                )
            except Missing as error:
                missing[fragment.index] = str(error)
                return
            download.parts = {0: ref.size}
            await memory.set_aside(payload)
            number = 0 if record is None else record.version
            versions[fragment.index] = Version(number, payload, payload_arrays(backend, payload))

    while True:
        before = commit_log.next_round
        wanted = [fragment for fragment in run.fragments if fragment.index not in versions]
        try:
            await all_ended(map(fetch, wanted))
        except PayloadCorrupt as error:
            raise PayloadCorrupt(f"{error}. {REPAIR}") from None
        if len(versions) == len(run.fragments):
            return [versions[fragment.index] for fragment in run.fragments]
        # A missing payload was garbage-collected if newer commits exist. Otherwise it is lost.
        await commit_log.catch_up()
        if commit_log.next_round == before:
            lost = next(
                missing[fragment.index] for fragment in wanted if fragment.index not in versions
            )
            damage = await exchange.damage_of(before)  # a damaged record would hide newer commits
            raise PayloadCorrupt(f"{lost}. {damage or REPAIR}")

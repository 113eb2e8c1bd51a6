"""Injects single failures into a node's calls and background work, and makes invalid objects."""

import asyncio
import hashlib
import json
import math
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from random import Random
from typing import override

from tests.simulator.faults import INJECTED
from tests.simulator.scenarios import CALL_STRIKES, WORK_STRIKES, Counted, Strike

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.records import Ref
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.node.records import ExtendedSnapshot
from gradientmail.node.run import ExtendedRun
from gradientmail.utils.clock import Inline


class StrikingMailbox(WrappedMailbox):
    """Counts a node's store calls, and injects each planned failure (``Strike``) once.

    A ``get`` is not counted if an earlier call used the same key, since all polls are alike.
    """

    def __init__(
        self,
        inner: Mailbox,
        strikes: Iterable[Strike],
        *,
        crash: Callable[[], None],
        pause: Callable[[], None],
        is_ending: Callable[[], bool],
    ) -> None:
        """A "crash" strike calls ``crash``, and a "pause" strike calls ``pause``."""
        super().__init__(inner)
        self.counts = Counter[Counted]()
        self._strikes = {
            (strike.among, strike.number): strike.how
            for strike in strikes
            if strike.how in CALL_STRIKES
        }
        self._is_ending = is_ending
        self._crash = crash
        self._pause = pause
        self._used_keys: set[str] = set()

    def _kinds_of(self, call: Call) -> Iterator[Counted]:
        yield "all"
        if not self._is_ending():
            return
        yield "ending"
        if call.operation == "put_if_absent" and call.key.startswith(layout.ROUNDS):
            yield "seals"

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        if call.operation == "get" and call.key in self._used_keys:
            return await act()
        self._used_keys.add(call.key)
        how = None
        for among in self._kinds_of(call):
            self.counts[among] += 1
            how = self._strikes.pop((among, self.counts[among]), how)
        if how is None:
            return await act()
        what, _, when = how.partition(" ")
        result = await act() if when == "after" else None
        if what == "crash":
            self._crash()
            await asyncio.Event().wait()
        if what == "pause":
            self._pause()
            await asyncio.sleep(0)
            assert result is not None or call.operation != "list"
            return result  # type: ignore[return-value]
        raise MailboxUnavailable(f"{INJECTED}: {call.operation} {call.key!r} {when} acting")


class StrikingWork(Inline):
    """Counts a node's background jobs, and injects each planned failure once."""

    def __init__(self, strikes: Iterable[Strike]) -> None:
        """Keep only the strikes on background jobs. ``StrikingMailbox`` injects the others."""
        self.count = 0
        self.is_counting = False
        """Whether jobs are counted yet. It is False while the node joins, because a failure there
        would only make ``join`` raise."""
        self._strikes = {
            strike.number: strike.how for strike in strikes if strike.how in WORK_STRIKES
        }

    @override
    async def __call__[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        if not self.is_counting:
            return work(*args, **kwargs)
        self.count += 1
        how = self._strikes.pop(self.count, None)
        if how != "work before":
            result = work(*args, **kwargs)
            if how is None:
                return result
        raise MemoryError(f"{INJECTED}: {how}")


def vandalism(run: ExtendedRun, number: int, random: Random) -> dict[str, bytes]:
    """Make objects that every node must ignore or reject, and return them by key.

    They are foreign files, and invalid snapshots for round ``number`` and the round after it.
    """
    objects = {
        f"{prefix}{name}": b"\x00garbage"
        for prefix in ("rounds/", "snapshots/", "claims/", "leases/", "blobs/", "blobs/rounds/")
        for name in ("notes.txt", ".DS_Store", "UPPER/0000000001.json")
    }
    for ahead in range(2):
        for kind in random.sample(sorted(_SNAPSHOTS), 3):
            objects |= _SNAPSHOTS[kind](run, number + ahead, f"vandal-{kind}")
    return objects


def _payload(payload_layout: PayloadLayout, value: float) -> bytes:
    """A payload filled with ``value``.

    If any tensor is not F32, a finite ``value`` is replaced by an arbitrary finite constant.
    """
    nbytes = payload_layout.nbytes - len(payload_layout.header)
    if any(slot.dtype != "F32" for slot in payload_layout.slots.values()):
        filler = b"\xff" if math.isnan(value) else b"\x3c"
        return payload_layout.header + filler * nbytes
    return payload_layout.header + array("f", [value] * (nbytes // 4)).tobytes()


def _snapshot(
    run: ExtendedRun, number: int, learner: str, value: float = 0.5, /, **changes: object
) -> tuple[ExtendedSnapshot, bytes]:
    fragment = run.fragments[run.schedule.fragment(number)]
    data = _payload(fragment.delta, value)
    sha256 = hashlib.sha256(data).hexdigest()
    key = layout.snapshot_blob_key(number, learner, sha256, layout.RAW_EXT)
    fields: dict[str, object] = {
        "learner": learner,
        "round": number,
        "local_step": 3,
        "steps": 3,
        "tokens": 24,
        "base_version": run.schedule.version(number) - 1,
        "rounds_seen": number - 1,
        "step_seconds": 1.0,
        "schema_digest": run.digest,
        "final": False,
        "payload": Ref(key, sha256, len(data)),
    }
    return ExtendedSnapshot(**(fields | changes)), data  # type: ignore[arg-type]


def _with_fields(**changes: object) -> Callable[[ExtendedRun, int, str], dict[str, bytes]]:
    def build(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
        record, data = _snapshot(run, number, learner, **changes)
        return {record.payload.key: data, record.key: record.to_bytes()}

    return build


def _old_base(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    version = run.schedule.version(number) - 1
    return _with_fields(base_version=version - 1 if version else 1)(run, number, learner)


def _without_payload(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    record, _ = _snapshot(run, number, learner)
    return {record.key: record.to_bytes()}


def _with_other_bytes(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    record, data = _snapshot(run, number, learner)
    changed = data[:-4] + array("f", [1.0]).tobytes()
    return {record.payload.key: changed, record.key: record.to_bytes()}


def _not_finite(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    record, data = _snapshot(run, number, learner, math.nan)
    return {record.payload.key: data, record.key: record.to_bytes()}


def _nested_too_deeply(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    del run
    return {layout.snapshot_key(number, learner): b"[" * 10_000}


def _of_another_learner(run: ExtendedRun, number: int, learner: str) -> dict[str, bytes]:
    record, data = _snapshot(run, number, f"{learner}-2")
    body = json.dumps(json.loads(record.to_bytes()) | {"learner": f"{learner}-2"}).encode()
    return {record.payload.key: data, layout.snapshot_key(number, learner): body}


_SNAPSHOTS: dict[str, Callable[[ExtendedRun, int, str], dict[str, bytes]]] = {
    "base": _old_base,
    "steps": _with_fields(steps=0),
    "tokens": _with_fields(tokens=0),
    "schema": _with_fields(schema_digest="0" * 64),
    "missing": _without_payload,
    "bytes": _with_other_bytes,
    "nan": _not_finite,
    "deep": _nested_too_deeply,
    "other": _of_another_learner,
}

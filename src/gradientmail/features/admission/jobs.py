"""The description of a run's *job*: what its nodes train, for how long, and with which settings.

It is stored in numbered revisions, each created once, and the newest is the description. The run's
creator stores the first, before the manifest. Of two nodes that add to it at the same time, one
wins, and the other is compared with the result.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Annotated

from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    canonical,
    integer,
    mapping,
    number,
    optional,
    or_default,
    parse,
    sequence,
    wall_time,
)
from gradientmail.core.exchange.records import ROUND_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.features.admission.keys import job_key, job_mark_key, job_prefix, parse_job_key
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.mailbox.base import Mailbox, get_at_most

type Settings = dict[str, str]
"""Values by dotted name, such as ``{"optimizer.0.lr": "0.001"}``."""

OTHER = "other."
"""The prefix of the settings that may differ between nodes. A difference is only logged."""

NONE = "None"
UNKNOWN_CODE = "overwritten"
"""Stands for the hash of a file that was edited after a node had imported it."""

_Texts = Annotated[tuple[str, ...], sequence(any_text)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """What a script trains, and how. A part that is empty or 0 is unknown, and is not compared."""

    epochs: Annotated[float, number] = 0
    """The length, if the script states it in epochs."""
    steps: Annotated[int, integer()] = 0
    """The length in the node's steps."""
    batching: Annotated[tuple[int, ...], sequence(integer(1), 3)] = ()
    """The batch size, the accumulation steps and the ranks that ``steps`` and ``settings`` suit."""
    settings: Annotated[Settings, mapping(any_text)] = field(default_factory=dict)
    config: Annotated[Settings, mapping(any_text)] = field(default_factory=dict)
    """The values of the argument ``config``, as JSON."""
    defaults: _Texts = ()
    """The settings that the script leaves to a library, whose versions may choose differently."""
    data: Annotated[dict[str, DataDescription], mapping(annotated(DataDescription))] = field(
        default_factory=dict
    )
    """The fingerprint of each data set, by its name."""
    frozen: Annotated[dict[str, tuple[str, ...]], mapping(sequence(any_text))] = field(
        default_factory=dict
    )
    """For each tensor that is not trained, its shape and a sample of its values."""
    code: Annotated[dict[str, tuple[str, ...]], mapping(sequence(any_text))] = field(
        default_factory=dict
    )
    """For each module of the script's project, the hashes of the versions that the run knows."""
    variations: Annotated[Settings, mapping(any_text)] = field(default_factory=dict)
    """For each thing in which a node has differed without being refused, how the first one did."""

    @property
    def edited(self) -> list[str]:
        """The modules of which the run knows several versions."""
        return [module for module, versions in self.code.items() if len(versions) > 1]

    def lines(self) -> Iterator[str]:
        """Describe the job to its user, without the settings that it leaves to a library."""
        lengths = [f"{self.epochs:g} epoch{'s' * (self.epochs != 1)}"] if self.epochs else []
        lengths += [f"{self.steps} steps"] if self.steps else []
        if lengths:
            yield f"length: {', '.join(lengths)}"
        for data in self.data.values():
            name = f" {data.name!r}" if data.name else ""
            yield f"data{name}: {data.length} {data.order}"
        if self.frozen:
            yield f"frozen tensors: {len(self.frozen)}"
        for name, value in sorted(self.config.items()):
            yield f"{name}: {value}"
        for name, value in sorted(self.settings.items()):
            if not (name in self.defaults or name.endswith(".keys") or name.startswith(OTHER)):
                yield f"{name}: {value}"
        for name, variation in sorted(self.variations.items()):
            yield f"differs between nodes: {name} {variation}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """One version of a job's description, and the node that has stored it."""

    job: Annotated[Job, annotated(Job)]
    learner: Annotated[str, any_text] = ""
    round: Annotated[int, integer()] = 0
    """The round that was open."""
    at: Annotated[float | None, or_default(optional(wall_time), None)] = None
    """Seconds since 1970 by the node's clock."""
    changes: _Texts = ()
    """What the node has changed on purpose, in words."""
    early_stops: _Texts = ()
    """An ``early_stop`` for each time that a trainer has stopped the job as it is now."""


_read = annotated(Revision)


def early_stop(last_round: int, stopping: Settings, data: str) -> str:
    """Name a trainer's early stop by its round, its criterion and the name of its data."""
    return canonical([last_round, stopping, data]).decode()


class JobLog:
    """Reads and extends the revisions of a run's description. It ignores damaged ones."""

    def __init__(self, mailbox: Mailbox, run_id: str) -> None:
        self._mailbox = mailbox
        self._run_id = run_id
        self._next = 0
        self._taken = set[str]()
        """The keys that ``append`` has found or made, which a listing may not show yet."""

    async def keys(self) -> list[str]:
        """Return the keys of the revisions, the oldest first."""
        stored = await self._mailbox.list(job_prefix(self._run_id))
        keys = sorted(key for key in {*stored, *self._taken} if parse_job_key(key) is not None)
        self._next = (parse_job_key(keys[-1]) or 0) + 1 if keys else 0
        return keys

    async def read(self, key: str) -> Revision | None:
        """Return a revision; None if it is damaged."""
        with suppress(ProtocolError):
            data = await get_at_most(self._mailbox, key, ROUND_LIMIT)
            return _read(parse(data or b"", key, ROUND_LIMIT), key)
        return None

    async def newest(self) -> Revision | None:
        """Return the description; None if no node has stored one."""
        for key in reversed(await self.keys()):
            if revision := await self.read(key):
                return revision
        return None

    async def append(self, revision: Revision) -> bool:
        """Store the revision that follows ``newest``. Return False if another node was quicker."""
        key = job_key(self._run_id, self._next)
        is_first = await self._mailbox.put_if_absent(key, canonical(revision))
        self._taken.add(key)
        return is_first

    async def add_mark(self, mark: str) -> None:
        """Record a fact about the job that is too small or too frequent for a revision."""
        await self._mailbox.put_if_absent(job_mark_key(self._run_id, mark), b"")

    async def has_mark(self, mark: str) -> bool:
        """Whether a node has recorded this fact."""
        return await self._mailbox.get(job_mark_key(self._run_id, mark)) is not None

    async def add_early_stop(self, stop: str) -> None:
        """Record that a trainer has stopped early, so that a restart trains no further."""
        while (stored := await self.newest()) and stop not in stored.early_stops:
            await self.append(replace(stored, changes=(), early_stops=(*stored.early_stops, stop)))

"""Reads the global weights of a run that may be committing and collecting garbage meanwhile."""

import math
from collections.abc import AsyncGenerator, Callable

from gradientmail import backend as backends
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import REPAIR
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.commit_reader import CommitReader, Missing
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events.advice import option
from gradientmail.features.metrics.best import best_of
from gradientmail.features.model_state.stored_state import StoredState, state_at
from gradientmail.features.model_state.transfers import download_state
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun
from gradientmail.utils.buffers import BufferPool
from gradientmail.utils.clock import inline
from gradientmail.utils.schema import OUTSIDE, TensorSpec, is_spectral
from gradientmail.utils.slices import byte_offset, whole_of


class CommittedModel:
    """Downloads a run's global weights as of the round ``wanted``, or as of the newest round.

    Call ``find``, then ``read``.
    """

    def __init__(self, exchange: ExtendedExchange, run: ExtendedRun, wanted: int | None) -> None:
        self._exchange = exchange
        self._run = run
        self._wanted = wanted
        self._commit_log = CommitLog(exchange, len(run.fragments))
        payloads = PayloadCache(exchange.mailbox, offload=inline, take=BufferPool().take)
        self._commit_reader = CommitReader(
            run, exchange, payloads, backends.NumpyBackend.device, inline
        )
        self.round = -1
        """The last round that the model includes; −1 for the initial parameters."""
        self.warnings: set[str] = set()

    async def find(self) -> None:
        """Choose the round; ``ValueError`` if the wanted one is not committed."""
        try:
            await self._commit_log.find_end()
        except ProtocolError as error:
            if self._wanted is None:
                raise
            self.round = self._wanted  # which may not need the damaged record
            self.warnings.add(str(error))
            return
        newest = self._commit_log.next_round - 1
        self.round = newest if self._wanted is None else self._wanted
        if self.round > newest:
            raise ValueError(f"round {self.round} is not committed; the newest is {newest}")
        if damage := await self._exchange.damage_of(newest + 1):
            self.warnings.add(damage)

    def go_back(self) -> None:
        """After ``find``: choose the newest round up to the wanted one whose model is kept."""
        newest = self._commit_log.next_round - 1
        if self.round < newest - len(self._run.fragments):
            kept = (-1, *self._kept_rounds())
            self.round = max(number for number in kept if number <= self.round)

    def _kept_rounds(self) -> list[int]:
        """The older rounds whose whole model the run keeps, the best one included."""
        last = self._commit_log.next_round - 1
        latest = self._commit_log.latest
        kept = set(self._run.kept_rounds(last))
        best = best_of(latest)
        if best and best.round < last - len(self._run.fragments):
            kept.add(best.round)
        return sorted(kept)

    async def fragments(self) -> AsyncGenerator[tuple[Fragment, Payload]]:
        """Yield each fragment with its parameters, in the order in which they will be deleted.

        Raises ``ProtocolError`` if a record or a payload is damaged, missing or garbage-collected.
        """
        count = len(self._run.fragments)
        for number in range(self.round + 1 - count, self.round + 1):
            yield self._run.fragments[number % count], await self._theta(number)

    async def state(self) -> StoredState | None:
        """Download the model's state. Call it before the fragments, since it is deleted first."""
        manifest = self._run.manifest
        payloads = self._commit_reader.payloads
        if self._wanted is None:
            return await download_state(manifest, self._commit_log, payloads)
        try:
            return await state_at(self._exchange, manifest, payloads, self.round)
        except PayloadCorrupt:
            await self._theta(self.round)  # says so if the round is no longer stored
            raise

    async def read(self, write: Callable[[str, memoryview, int], None]) -> None:
        """Call ``write(name, data, start)`` for the model's tensors, a fragment at a time."""
        names = {spec.name for spec in self._run.schema}
        unit_vectors = {name for name in self._run.averaged if is_spectral(name, names)}
        async for fragment, payload in self.fragments():
            for spec in fragment.specs:
                if spec.name.startswith(OUTSIDE):
                    continue
                data = payload.data(spec.name)
                if spec.name in unit_vectors:
                    data = _normalized(data, spec)
                write(whole_of(spec).name, data, byte_offset(spec))
                del data
            del payload  # before the next one is fetched

    async def _theta(self, number: int) -> Payload:
        """The parameters that round ``number`` committed, or the initial ones if it is negative."""
        count = len(self._run.fragments)
        fragment = self._run.fragments[number % count]
        record = await self._exchange.round(number) if number >= 0 else None
        if number >= 0 and record is None:
            raise ProtocolError(f"{layout.round_key(number)} is missing. {REPAIR}")
        while True:
            try:
                return await self._commit_reader.read(fragment, record)
            except Missing as error:
                missing = str(error)
            except PayloadCorrupt as error:
                before = option("round", number - 1)
                earlier = f". {before} reads the model before it" if number > 0 else ""
                raise PayloadCorrupt(f"{error}. {REPAIR}{earlier}") from None
            await self._commit_log.catch_up()
            newer = self._commit_log.newest(fragment.index)
            last = self._commit_log.next_round - 1
            kept = self._kept_rounds()
            is_newest = newer is None or newer == record
            is_kept = self._wanted is not None and self.round in (-1, *kept)
            if is_newest or is_kept:  # so garbage collection does not explain its absence
                damage = await self._exchange.damage_of(last + 1)
                raise PayloadCorrupt(f"{missing}. {damage or REPAIR}")
            if self._wanted is not None:
                older = "".join(f"{kept_round}, " for kept_round in kept[-10:])
                rounds = f"{older}{last - count} to {last}"
                raise PayloadCorrupt(
                    f"round {self.round} is no longer stored; the kept rounds are {rounds}"
                )
            record = newer
            self.warnings.add(
                "the run advanced while it was read, so some fragments are from later rounds"
            )


def _normalized(data: memoryview, spec: TensorSpec) -> memoryview:
    """A mean of unit vectors, scaled to length 1 as ``align`` does."""
    import numpy as np

    from gradientmail.arithmetic.numpy.arrays import DTYPES

    values = np.frombuffer(data, DTYPES[spec.dtype]).astype(np.float64)
    scaled = values / max(math.hypot(*values), 1e-12)
    return memoryview(scaled.astype(DTYPES[spec.dtype]).tobytes())

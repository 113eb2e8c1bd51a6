"""Reads the committed parameters of a run that may be committing and sweeping meanwhile."""

import math
import struct
from collections.abc import Callable

from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import REPAIR, Exchange
from gradientmail.exchange.sealing import Payload
from gradientmail.run import Run
from gradientmail.schema import TensorSpec, is_spectral
from gradientmail.syncer.watch.progress import Progress


class Commits:
    """The model after the round ``wanted``, or after the newest. Call ``find``, then ``read``."""

    def __init__(self, exchange: Exchange, run: Run, wanted: int | None) -> None:
        self._exchange, self._run, self._wanted = exchange, run, wanted
        self._progress = Progress(exchange, len(run.fragments))
        self.round = -1
        """The last round that the model includes; −1 for the initial parameters."""
        self.warnings: set[str] = set()

    async def find(self) -> None:
        """Choose the round; ``ValueError`` if the wanted one is not committed."""
        try:
            await self._progress.find_end()
        except ProtocolError as error:
            if self._wanted is None:
                raise
            self.round = self._wanted  # which may not need the damaged record
            self.warnings.add(str(error))
            return
        newest = self._progress.next_round - 1
        self.round = newest if self._wanted is None else self._wanted
        if self.round > newest:
            raise ValueError(f"round {self.round} is not committed; the newest is {newest}")
        if damage := await self._exchange.damage_of(newest + 1):
            self.warnings.add(damage)

    async def read(self, write: Callable[[str, memoryview], None]) -> None:
        """Pass each tensor's name and bytes to ``write``, holding one fragment at a time.

        Raises ``ProtocolError`` if a record or a payload is damaged, missing or swept.
        """
        fragments, names = self._run.fragments, {spec.name for spec in self._run.schema}
        units = {name for name in self._run.averaged if is_spectral(name, names)}
        for number in range(self.round + 1 - len(fragments), self.round + 1):  # in order of sweeps
            payload = await self._theta(number)
            for spec in fragments[number % len(fragments)].specs:
                data = payload.data(spec.name)
                write(spec.name, _normalized(data, spec) if spec.name in units else data)
                del data
            del payload  # before the next one is fetched

    async def _theta(self, number: int) -> Payload:
        """The parameters that round ``number`` committed, or the initial ones if it is negative."""
        count = len(self._run.fragments)
        fragment, ref = self._run.fragments[number % count], self._run.manifest.init[number % count]
        if number >= 0:
            if (record := await self._exchange.round(number)) is None:
                raise ProtocolError(f"{layout.round_key(number)} is missing. {REPAIR}")
            ref = record.theta
        while True:
            try:
                if payload := await self._exchange.fetch_surely(ref, fragment.theta):
                    return payload
            except PayloadCorrupt as error:
                earlier = f". --round {number - 1} exports the model before it" * (number > 0)
                raise PayloadCorrupt(f"{error}. {REPAIR}{earlier}") from None
            await self._progress.catch_up()
            newer = self._progress.newest(fragment.index)
            if newer is None or newer.theta == ref:
                damage = await self._exchange.damage_of(self._progress.next_round)
                raise PayloadCorrupt(f"{ref.key} is missing from the mailbox. {damage or REPAIR}")
            if self._wanted is not None:
                raise PayloadCorrupt(
                    f"round {self.round} is gone: parameters are kept for two rounds of each "
                    f"fragment, here from round {self._progress.next_round - 1 - count} on"
                )
            ref = newer.theta
            self.warnings.add("the run went on: some fragments are of later rounds")


def _normalized(data: memoryview, spec: TensorSpec) -> memoryview:
    """A mean of unit vectors, scaled to length 1 as ``align`` does. BF16 is the top half of F32."""
    count, code = spec.count, "e" if spec.dtype == "F16" else "f"
    if spec.dtype == "BF16":
        widened = (bits << 16 for bits in struct.unpack(f"<{count}H", data))
        data = memoryview(struct.pack(f"<{count}I", *widened))
    values = struct.unpack(f"<{count}{code}", data)
    length = max(math.hypot(*values), 1e-12)
    scaled = struct.pack(f"<{count}{code}", *(value / length for value in values))
    if spec.dtype == "BF16":
        rounded = ((bits + 0x8000) >> 16 for bits in struct.unpack(f"<{count}I", scaled))
        scaled = struct.pack(f"<{count}H", *rounded)
    return memoryview(scaled)

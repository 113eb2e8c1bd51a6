"""What a round holds in memory, and what a session releases."""

import asyncio
import gc
import time
import weakref
from collections.abc import Awaitable, Buffer, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, override

import numpy as np
import pytest
import torch
from tests.patterns.waiting import until
from tests.session.models import QUICK, net

import gradientmail as gm
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.arithmetic.operations import combined, fill
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Ref
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.round_record import participants_of
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.memory import Memory
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.features.recipes import base as recipes
from gradientmail.features.scratch.folder import Scratch
from gradientmail.features.scratch.mapped_files import MappedFiles
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.node.records import ExtendedExchange, ExtendedManifest, ExtendedSnapshot
from gradientmail.node.run import read_run
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.buffers import HOST, BufferPool
from gradientmail.utils.clock import MonotonicClock, inline

pytestmark = pytest.mark.usefixtures("patient_sessions")

BACKEND = NumpyBackend()
SHAPE = (400, 400)
"""Of F4, too, memory is lent by the pool."""


class Viewing(gm.MemoryMailbox):
    """Keeps the views that it was given, as a slow upload does."""

    def __init__(self) -> None:
        super().__init__()
        self.views: list[Buffer] = []

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        self.views.append(data)
        return await super().put_if_absent(key, bytes(data))


class Round:
    """Round 0 of a run of one tensor ``w``, whose closer is the learner ``me``."""

    def __init__(
        self,
        delta_dtype: str | None = None,
        *,
        merge: gm.Rda | gm.WeightedMean | None = None,
        mailbox: gm.Mailbox | None = None,
        take: Callable[[int], memoryview] = HOST.take,
        overflow: Scratch | None = None,
    ) -> None:
        self.exchange = ExtendedExchange(mailbox or Viewing())
        self.payloads = PayloadCache(self.exchange.mailbox, offload=inline, take=take)
        algorithm = gm.DiLoCo(
            sync_every=2,
            fragments=1,
            in_flight=1,
            delta_dtype=delta_dtype,
            merge=merge or gm.WeightedMean(),
        )
        schema = BACKEND.bind({"w": np.zeros(SHAPE, np.float32)}).schema
        self.fragment = cut_into_fragments(schema, algorithm)[0]
        key = layout.init_blob_key(0, "0" * 64, layout.RAW_EXT)
        self.run = read_run(
            ExtendedManifest(
                schema=schema,
                plan=(("w",),),
                algorithm=algorithm.to_json(),
                init=(Ref(key, "0" * 64, 1),),
                created_by="me",
                averaged=(),
            )
        )
        self.node = Context(
            settings=ExtendedSettings("me"),
            run=self.run,
            exchange=self.exchange,
            # A collector looks at what it is given.
            poller=SimpleNamespace(
                commit_log=CommitLog(self.exchange, 1),
                lifespan=SimpleNamespace(ledger=self.run.ledger(())),
            ),
            **dict.fromkeys(("measurements", "versions", "observe", "failures")),
            payloads=self.payloads,
            memory=Memory(take),
            overflow=overflow or Memory(take),
            backend=BACKEND,
            device=BACKEND.device,
            clock=MonotonicClock(),
            offload=inline,
            emit=lambda event: None,
        )
        self.collector = Collector(self.node, 0)

    async def stored(self, learner: str, value: float) -> Payload:
        """A delta of equal values, in the store."""
        layout_of = self.fragment.delta
        buffer = self.fragment.delta.blank(HOST.take)
        out = self.fragment.delta_in(PayloadBuffer(buffer, layout_of))["w"]
        fill(BACKEND.device, out, lambda chunk: np.full(chunk.stop - chunk.start, value, "f4"))
        key_of = partial(layout.snapshot_blob_key, 0, learner)
        sealed = await self.payloads.seal(PayloadBuffer(buffer, layout_of), key_of)
        return await self.payloads.store(sealed)

    async def take(self, learner: str, payload: Payload, *, accepted: bool = True) -> None:
        """Have the collector take it in."""
        record = ExtendedSnapshot(
            learner=learner,
            round=0,
            local_step=2,
            steps=2,
            tokens=2,
            base_version=0,
            rounds_seen=-1,
            step_seconds=0.1,
            schema_digest=self.run.digest,
            final=False,
            payload=payload.ref,
        )
        await self.collector.take(learner, record.to_bytes())
        assert (learner in self.collector.accepted) == accepted

    def merged(self) -> float:
        """The value that all elements of the merge have."""
        out = np.zeros(SHAPE, np.float32)
        parts = (
            (x, self.collector.payloads[x.learner])
            for x in participants_of(self.collector, Plugins())
        )
        first = recipes.Round(0, (), recipes.Choice())
        merge = self.run.merge(BACKEND.device, self.fragment, parts, HOST.take, first, theta={})
        stored = Stored("F32", out.size, out.data.cast("B"))
        merge.run(
            self.fragment.specs,
            lambda _, delta: fill(BACKEND.device, stored, lambda chunk: combined(chunk, delta)),
        )
        assert (out == out[0, 0]).all()
        return float(out[0, 0])


@pytest.mark.parametrize("committed", [True, False])
def test_a_delta_swept_with_its_round_is_not_reported_as_missing(
    monkeypatch: pytest.MonkeyPatch, *, committed: bool
) -> None:
    """Another node has committed the round meanwhile: nothing is damaged or lost."""

    async def main() -> None:
        round_ = Round()
        payload = await round_.stored("b", 1.0)

        async def round_of(number: int) -> object:
            return object() if committed and number == 0 else None

        monkeypatch.setattr(round_.exchange, "round", round_of)
        await round_.exchange.delete((payload.ref.key,))
        round_.payloads.forget(payload)
        await round_.take("b", payload, accepted=False)
        assert round_.collector.rejected == ({} if committed else {"b": "missing"})
        assert round_.collector.accepted == {}

    asyncio.run(main())


@pytest.mark.parametrize(
    ("delta_dtype", "reason"), [(None, "missing"), (None, "corrupt"), ("F4", "missing")]
)
def test_a_rejected_third_contribution_does_not_change_the_merge(
    delta_dtype: str | None, reason: str
) -> None:
    """Two contributions give the same whether another one was rejected or not."""

    async def main() -> None:
        round_ = Round(delta_dtype)
        await round_.take("me", await round_.stored("me", 3.0))
        await round_.take("b", await round_.stored("b", -1.5))
        payload = await round_.stored("c", 2.0 if reason == "missing" else np.nan)
        if reason == "missing":
            await round_.exchange.delete((payload.ref.key,))
            round_.payloads.forget(payload)
        await round_.take("c", payload, accepted=False)
        assert round_.collector.rejected == {"c": reason}
        assert round_.merged() == 0.75

    asyncio.run(main())


@pytest.mark.parametrize("how", ["with", "exception", "close"])
@pytest.mark.usefixtures("threads_joined")
@pytest.mark.one_case
def test_a_closed_session_holds_no_buffer_though_it_is_still_referenced(
    how: str, tmp_path: Path
) -> None:
    """The name of a session outlives its ``with`` block, in a script for as long as that runs."""
    pool = BufferPool()
    model = torch.nn.Sequential(torch.nn.Linear(4, 90_000), torch.nn.Linear(90_000, 1))

    class Pooled(TorchBackend):
        def pool(self) -> BufferPool:
            return pool

    def backend(_: object) -> TorchBackend:
        return Pooled()

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("gradientmail.session.main_worker.backend_for", backend)
        session = gm.Session(
            model,
            algorithm=gm.DiLoCo(sync_every=4, fragments=2),
            mailbox=gm.FilesystemMailbox(tmp_path),
            callbacks=(),
            **QUICK,
        )
    while session.rounds_seen < 4:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(0.001)
        session.step(samples=1)
        time.sleep(0.002)
    assert pool._lent > 2 * 5 * 4 * 90_000  # the parameters and the outer state
    if how == "exception":
        session.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
        # Calls that are cancelled end in cycles with their errors.
        until(lambda: (gc.collect(), pool.trim()) and not pool._lent)
    elif how == "with":
        session.__exit__(None, None, None)
    else:
        session.close()
    seen = session.rounds_seen
    pool.trim()
    assert (pool._lent, pool._idle()) == (0, 0)
    assert session.rounds_seen == seen >= 4


class Lending(WrappedMailbox):
    """Gives each object in memory of a pool, as a store does that reads from a disk or a socket."""

    def __init__(self, pool: BufferPool) -> None:
        super().__init__(gm.MemoryMailbox())
        self.pool = pool

    @override
    async def around(self, call: Call, act: Callable[[], Awaitable[Any]]) -> Any:
        data = await act()
        if call.operation != "get" or data is None:
            return data
        buffer = self.pool.take(len(data))
        buffer[:] = data
        return buffer.toreadonly()


@pytest.mark.parametrize("merge", [gm.Rda(), gm.WeightedMean()], ids=["rda", "mean"])
@pytest.mark.parametrize("delta_dtype", [None, "F4", "BF16"])
@pytest.mark.one_case
def test_the_memory_of_a_round_does_not_grow_with_its_contributions(
    delta_dtype: str | None, merge: gm.Rda | gm.WeightedMean, tmp_path, monkeypatch
) -> None:
    """The garbage collector is off, so reference cycles would count too."""
    monkeypatch.setattr("gradientmail.core.syncer.memory.HELD_BYTES", 0)

    async def peak(contributions: int) -> int:
        pool = BufferPool()
        values = [2.0 + number % 3 for number in range(contributions)]
        how = {"memory": pool.take, "clock": MonotonicClock(), "offload": inline}
        files = Scratch(MappedFiles(tmp_path), **how, emit=pytest.fail)
        round_ = Round(
            delta_dtype, merge=merge, mailbox=Lending(pool), take=pool.take, overflow=files
        )
        for number, value in enumerate(values):
            payload = await round_.stored(f"n{number}", value)
            round_.payloads.forget(payload)  # another node has stored it
            await round_.take(f"n{number}", payload)
        assert round_.merged() == pytest.approx(sum(values) / contributions)
        return pool._most

    gc.disable()
    try:
        peaks = [asyncio.run(peak(contributions)) for contributions in (9, 16, 32)]
    finally:
        gc.enable()
    print(f"bytes lent at most: {peaks}")
    assert peaks[0] >= 2 * 400 * 400 // 2
    assert len(set(peaks)) == 1


@pytest.mark.usefixtures("threads_joined")
def test_a_cancelled_publisher_releases_its_payload(monkeypatch) -> None:
    class Held:
        """Stands for the payload in the frame of the cancelled call."""

    async def run(_):
        held = Held()
        alive.append(weakref.ref(held))
        await asyncio.Event().wait()

    alive = []
    monkeypatch.setattr("gradientmail.core.syncer.publisher.Publisher.run", run)
    session = gm.Session(net(), gm.MemoryMailbox(), algorithm=gm.DiLoCo(2, 2), **QUICK)
    while not alive:
        time.sleep(0.002)
    session.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
    until(lambda: gc.collect() >= 0 and alive[0]() is None)

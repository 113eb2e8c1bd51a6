"""Payloads are checked before they are cached, and released after a failure."""

import asyncio
import gc
import hashlib
import itertools
import weakref
from functools import partial
from typing import Any

import numpy as np
import pytest
from tests.core.exchange.wire import take
from tests.session.models import QUICK, Keeping, net, train_until

import gradientmail as gm
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.core.algorithm.outer import OuterStep
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Ref
from gradientmail.core.exchange.sealing import Payload
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import Event, TaskFailed
from gradientmail.utils.clock import inline
from gradientmail.utils.daemon_calls import PendingCall, all_ended
from gradientmail.utils.schema import TensorSpec
from gradientmail.verification import verify

LAYOUT = PayloadLayout([TensorSpec("w", "F32", (8,)), TensorSpec("a", "BF16", (4,))])


def blob(data: memoryview, claimed: bytes | None = None) -> Ref:
    """A ref to ``data``, or to something else of its size."""
    sha = hashlib.sha256(data if claimed is None else claimed).hexdigest()
    return Ref(layout.round_blob_key(1, sha, ".safetensors"), sha, data.nbytes)


def test_a_fetched_payload_is_cached_only_if_it_is_sound() -> None:
    async def run() -> None:
        mailbox = gm.MemoryMailbox()
        payloads = PayloadCache(mailbox, offload=inline, take=take)
        data = LAYOUT.blank(take)
        sound = blob(data)
        corrupt = blob(data, b"another")
        assert await payloads.fetch(sound, LAYOUT) is None
        for ref in (sound, corrupt):
            await mailbox.put_if_absent(ref.key, data)
        with pytest.raises(PayloadCorrupt, match="do not hash"):
            await payloads.fetch(corrupt, LAYOUT)
        assert payloads.held(corrupt) is None
        found = await payloads.fetch(sound, LAYOUT)
        assert bytes(found.data("w")) == b"\xa5" * 32
        assert await payloads.fetch(sound, LAYOUT) is found

    asyncio.run(run())


def test_a_payload_with_another_header_is_read_by_that_header() -> None:
    async def run() -> None:
        mailbox = gm.MemoryMailbox()
        payloads = PayloadCache(mailbox, offload=inline, take=take)
        plain = LAYOUT.blank(take)
        spaced = bytearray(plain[: len(LAYOUT.header)]) + b" " * 8 + bytearray(b"\x11" * 40)
        spaced[:8] = (len(LAYOUT.header)).to_bytes(8, "little")
        ref = blob(memoryview(spaced))
        await mailbox.put_if_absent(ref.key, spaced)
        found = await payloads.fetch(ref, LAYOUT)
        assert bytes(found.data("w")) == b"\x11" * 32

    asyncio.run(run())


def test_a_failed_outer_step_is_repeated_correctly(monkeypatch: pytest.MonkeyPatch) -> None:
    """The result is right whatever the failed attempt had overwritten."""
    whole = OuterStep.__call__
    calls = itertools.count()

    def fails_now_and_then(self: OuterStep, *args: Any, **named: Any) -> tuple[str, ...]:
        beyond: tuple[str, ...] = whole(self, *args, **named)
        if next(calls) % 7 == 4:
            raise ZeroDivisionError("planted")
        return beyond

    model = net()
    mailbox = Keeping()
    seen = list[Event]()
    algorithm = gm.DiLoCo(sync_every=4, fragments=2, delta_dtype="F4", commit_dtype="F16")
    with monkeypatch.context() as patched:
        patched.setattr(OuterStep, "__call__", fails_now_and_then)
        with gm.Session(
            model, algorithm=algorithm, mailbox=mailbox, callbacks=(seen.append,), **QUICK
        ) as session:
            train_until(session, model, 4)
    failures = [event for event in seen if isinstance(event, TaskFailed)]
    assert failures
    assert all("planted" in event.error for event in failures)
    report = asyncio.run(verify(mailbox, backend=TorchBackend(), swept=False))
    assert report.holds, report
    assert report.recomputed >= 4


def test_commits_are_right_whatever_the_parameters_are_called() -> None:
    """A parameter may have the name of another one's scales or state; without scales, any."""
    names = ("x", "x.scale", "momentum.x", "master.x", "x.scale.scale", "é", "")
    model: dict[str, Any] = {name: np.ones(9, np.float32) for name in names}
    mailbox = Keeping()
    algorithm = gm.DiLoCo(
        sync_every=2, fragments=1, in_flight=1, overlap_steps=0, commit_dtype="F16"
    )
    with gm.Session(model, algorithm=algorithm, mailbox=mailbox, callbacks=(), **QUICK) as session:
        while session.rounds_seen < 3:
            for array in model.values():
                np.subtract(array, 0.01 * (session.rounds_seen + 2), out=array, casting="same_kind")
            session.step(samples=1)
    report = asyncio.run(verify(mailbox, backend=NumpyBackend(), swept=False))
    assert report.holds, report
    assert report.recomputed >= 3


def test_the_key_of_a_payload_names_its_encoding() -> None:
    """Plain bytes under a key for compressed ones count as damage, even for their writer."""

    async def run() -> None:
        mailbox = gm.MemoryMailbox()
        payloads = PayloadCache(mailbox, offload=inline, take=take)
        data = LAYOUT.blank(take)
        sha = hashlib.sha256(data).hexdigest()
        ref = Ref(layout.round_blob_key(1, sha, ".safetensors.zst"), sha, data.nbytes)
        await mailbox.put_if_absent(ref.key, data)
        with pytest.raises(PayloadCorrupt):
            await payloads.fetch(ref, LAYOUT)

    asyncio.run(run())


def test_a_failed_call_releases_its_arguments() -> None:
    class Large:
        pass

    def fail(large: Large) -> None:
        del large
        raise ZeroDivisionError

    large = Large()
    seen = weakref.ref(large)
    call = PendingCall(partial(fail, large))
    gc.disable()
    try:
        call.run()
        del large
        assert isinstance(call.future.exception(), ZeroDivisionError)
        assert seen() is None
    finally:
        gc.enable()


def test_a_failed_upload_releases_the_other_payloads() -> None:
    seen: list[weakref.ref[Payload]] = []

    async def stored() -> Payload:
        data = LAYOUT.blank(take)
        payload = Payload(blob(data), data, LAYOUT.slots)
        seen.append(weakref.ref(payload))
        return payload

    async def failed() -> Payload:
        await asyncio.sleep(0)
        raise ZeroDivisionError

    async def run() -> None:
        with pytest.raises(ZeroDivisionError):
            await all_ended((failed(), stored()))
        assert await all_ended(()) == []
        payloads = await all_ended((stored(), stored()))
        assert [payload.data("w").nbytes for payload in payloads] == [32, 32]

    gc.disable()
    try:
        asyncio.run(run())
        assert [reference() for reference in seen] == [None] * 3
    finally:
        gc.enable()

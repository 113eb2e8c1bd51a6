"""The store that checks, with deltas of every format."""

import asyncio
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
from tests.simulator.recording_mailbox import RecordingMailbox
from tests.simulator.vector_formats import write_numbers

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.backend.numpy.backend import NumpyBackend
from gradientmail.core.algorithm.precision import scale_name
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.node.records import ExtendedExchange, ExtendedManifest, ExtendedSnapshot
from gradientmail.utils.clock import inline
from gradientmail.utils.schema import TensorSpec, schema_digest
from gradientmail.verification.reading import memory

BACKEND = NumpyBackend()
SCHEMA = (TensorSpec("w", "F32", (64,)),)
VALUES = np.linspace(-1, 1, 64, dtype=np.float32)
NAN = {"F32": b"\0\0\xc0\x7f", "F16": b"\0\x7e", "BF16": b"\xc0\x7f", "F8_E4M3": b"\x7f"}


async def _store(
    payloads: PayloadCache,
    key_of: Callable[[str, str], str],
    payload_layout: PayloadLayout,
    buffer: memoryview,
) -> Payload:
    return await payloads.store(await payloads.seal(PayloadBuffer(buffer, payload_layout), key_of))


async def _publish(dtype: str | None, damage: bytes | None, *, compressed: bool) -> list[str]:
    """What the store tells of a run's first snapshot."""
    store = RecordingMailbox(backend=BACKEND, now=lambda: 0.0)
    exchange = ExtendedExchange(store)
    payloads = PayloadCache(store, offload=inline, take=memory, compressed=compressed)
    algorithm = DiLoCo(sync_every=1, fragments=1, in_flight=1, delta_dtype=dtype)
    fragment = cut_into_fragments(SCHEMA, algorithm)[0]
    theta = fragment.theta.blank(memory)
    first = await _store(payloads, partial(layout.init_blob_key, 0), fragment.theta, theta)
    manifest = ExtendedManifest(
        schema=SCHEMA,
        plan=(("w",),),
        algorithm=algorithm.to_json(),
        init=(first.ref,),
        created_by="a",
    )
    await exchange.create_manifest(manifest)
    delta = fragment.delta.blank(memory)
    write_numbers(fragment.delta_in(PayloadBuffer(delta, fragment.delta))["w"], VALUES)
    if damage is not None:
        name = scale_name("w") if dtype == "F4" else "w"
        start = fragment.delta.slots[name].start
        delta[start : start + len(damage)] = damage
    key_of = partial(layout.snapshot_blob_key, 0, "a")
    payload = await _store(payloads, key_of, fragment.delta, delta)
    record = ExtendedSnapshot(
        learner="a",
        round=0,
        local_step=1,
        steps=1,
        tokens=8,
        base_version=0,
        rounds_seen=-1,
        step_seconds=1.0,
        schema_digest=schema_digest(SCHEMA),
        final=False,
        payload=payload.ref,
    )
    await exchange.put_snapshot(record)
    return [f"{violation.invariant}: {violation.detail}" for violation in store.violations]


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("dtype", [None, "F32", "F16", "BF16", "F8_E4M3", "F4"])
def test_a_delta_that_is_not_finite_is_reported_whatever_its_format(
    dtype: str | None, compressed: bool
) -> None:
    nan = b"\xff" if dtype == "F4" else NAN[dtype or "F32"]
    assert asyncio.run(_publish(dtype, None, compressed=compressed)) == []
    assert asyncio.run(_publish(dtype, nan, compressed=compressed)) == [
        "snapshots: its delta is not finite (at 0.000 s)"
    ]

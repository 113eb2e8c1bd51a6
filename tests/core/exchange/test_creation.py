"""Objects that are created once, when the store already has the key or claims to have it."""

import asyncio
from collections.abc import Buffer
from dataclasses import replace
from typing import override

import pytest

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import CREATE_ATTEMPTS
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.records import Estimates, Ref
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.errors import ProtocolError
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.node.records import ExtendedExchange, ExtendedManifest, ExtendedRound
from gradientmail.utils.schema import TensorSpec
from gradientmail.verification.reading import payloads_in

SHA256 = "a" * 64
REF = Ref(layout.round_blob_key(0, SHA256, layout.RAW_EXT), SHA256, 1)
NONE = Estimates(None, None, None)
RECORD = ExtendedRound(0, 1, 0, 1, (), (), None, REF, REF, None, 0.0, 0.0, NONE)


class Denying(MemoryMailbox):
    """For a given number of puts, claims that the object exists although no read finds it."""

    def __init__(self, times: int) -> None:
        super().__init__()
        self.left = times

    @override
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        self.left -= 1
        return self.left < 0 and await super().put_if_absent(key, data)


@pytest.mark.parametrize("there", ["whole", "flipped", "cut", "longer", "nothing"])
def test_an_existing_damaged_payload_is_replaced(there: str) -> None:
    """This happens when a run goes back and commits the same steps again."""
    payload_layout = PayloadLayout([TensorSpec("w", "F32", (4,))])
    buffer = payload_layout.blank(lambda nbytes: memoryview(bytearray(nbytes)))
    found = {
        "whole": bytes(buffer),
        "flipped": bytes(buffer)[:-1] + b"\x01",
        "cut": bytes(buffer)[:-1],
        "longer": bytes(buffer) + b"\0",
        "nothing": b"",
    }[there]

    async def main() -> tuple[bytes, bool]:
        mailbox = MemoryMailbox()
        writer = payloads_in(mailbox)

        def key_of(digest: str, extension: str) -> str:
            return layout.round_blob_key(0, digest, extension)

        sealed = await writer.seal(PayloadBuffer(buffer, payload_layout), key_of)
        await mailbox.put_if_absent(sealed.ref.key, found)
        payload = await writer.store(sealed)
        data = await mailbox.get(sealed.ref.key)
        return bytes(data or b""), payload.buffer is buffer

    assert asyncio.run(main()) == (bytes(buffer), True)


@pytest.mark.parametrize("keeps", [True, False])
def test_a_buffer_that_a_failed_put_still_holds_is_not_exclusive(*, keeps: bool) -> None:
    """Otherwise a commit would overwrite the delta's buffer while the store still reads it."""
    kept: list[Buffer] = []

    class Losing(MemoryMailbox):
        @override
        async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
            if await super().put_if_absent(key, bytes(memoryview(data))):
                if keeps:
                    kept.append(data)
                raise OSError(5, "the answer was lost")
            return False

    async def main() -> tuple[bool, bool]:
        writer = payloads_in(Losing())
        payload_layout = PayloadLayout([TensorSpec("w", "F32", (4,))])
        buffer = payload_layout.blank(lambda nbytes: memoryview(bytearray(nbytes)))
        sealed = await writer.seal(
            PayloadBuffer(buffer, payload_layout), lambda d, e: layout.round_blob_key(0, d, e)
        )
        with pytest.raises(OSError, match="lost"):
            await writer.store(sealed)
        payload = await writer.store(sealed)
        return payload.is_exclusive, bool(kept)

    assert asyncio.run(main()) == (not keeps, keeps)


def test_a_put_is_repeated_if_it_lost_to_a_record_that_does_not_exist() -> None:
    mailbox = Denying(CREATE_ATTEMPTS - 1)
    assert asyncio.run(ExtendedExchange(mailbox).commit(RECORD)) is RECORD
    assert asyncio.run(mailbox.list("")) == (RECORD.key,)


def test_a_record_that_can_neither_be_created_nor_read_is_reported() -> None:
    with pytest.raises(ProtocolError, match=f"{RECORD.key} can neither be created nor read"):
        asyncio.run(ExtendedExchange(Denying(10**6)).commit(RECORD))


def test_a_record_that_nobody_could_read_is_not_written() -> None:
    mailbox = MemoryMailbox()
    with pytest.raises(ProtocolError, match=r"round\.step is -1"):
        asyncio.run(ExtendedExchange(mailbox).commit(replace(RECORD, step=-1)))
    assert asyncio.run(mailbox.list("")) == ()


@pytest.mark.full_size
def test_a_manifest_that_nobody_could_read_is_not_written() -> None:
    many = tuple(TensorSpec(f"{number:0500d}", "F32", (1,)) for number in range(70_000))
    mailbox = MemoryMailbox()
    init = layout.init_blob_key(0, SHA256, layout.RAW_EXT)
    plan = (tuple(spec.name for spec in many),)
    manifest = ExtendedManifest(many, plan, {}, (Ref(init, SHA256, 1),), "a")
    with pytest.raises(ValueError, match="70000 parameters are too many for a manifest"):
        asyncio.run(ExtendedExchange(mailbox).create_manifest(manifest))
    assert asyncio.run(mailbox.list("")) == ()

"""The tests that every mailbox passes. Needs pytest and hypothesis.

Subclass ``MailboxContract`` under a name that pytest collects, and give it the store::

    class TestMyMailbox(MailboxContract):
        @pytest.fixture
        def open_mailbox(self, tmp_path):
            return lambda: MyMailbox(tmp_path)

Each test runs its own event loops, so no asyncio plugin is needed. To see the values in a failed
assertion, call ``pytest.register_assert_rewrite("gradientmail.testing")`` in ``conftest.py``.
"""

import asyncio
import itertools
from collections.abc import Buffer

import pytest

from gradientmail.mailbox.base import MAX_KEY_BYTES, Mailbox
from gradientmail.testing.mailbox_histories import check_histories
from gradientmail.testing.mailbox_races import MailboxRaces, OpenMailbox, content, fill, holds

ORDERED_KEYS = (
    "a b",
    "a-b",
    "a.b",
    "a/b",
    "a/b-c",
    "a/b.c",
    "a/c/d",
    "a0",
    "aa/b",
    "b",
    "rounds/0000000009.json",
    "rounds/0000000010.json",
    "z/é",
    "é-x",
    "é/x",
    "\uff5e",
    "\U00010000",
)
"""Keys in UTF-8 byte order. Sorting them folder by folder, or as UTF-16, gives other orders."""

REFUSED_KEYS = (
    "",
    "/",
    "/a",
    "a/",
    "a//b",
    ".",
    "..",
    "../a",
    "a/../b",
    "a/./b",
    "a/..",
    "a\0b",
    "\udcff",
    "k" * (MAX_KEY_BYTES + 1),
    "é" * (MAX_KEY_BYTES // 2 + 1),
)


class MailboxContract(MailboxRaces):
    """Tests of the guarantees that ``gradientmail.mailbox.base`` states."""

    many_keys = 120
    """The number of objects in ``test_many_keys``."""
    examples = 25
    """The number of random call sequences in ``test_agrees_with_a_dictionary``."""

    def test_is_a_mailbox(self, open_mailbox: OpenMailbox) -> None:
        """The object has the four operations of a ``Mailbox``."""
        assert isinstance(open_mailbox(), Mailbox)

    def test_first_put_wins(self, open_mailbox: OpenMailbox) -> None:
        """A second put, from any handle, changes nothing and returns False."""

        async def main() -> None:
            mailbox = open_mailbox()
            other_handle = open_mailbox()
            assert await mailbox.put_if_absent("a/key", b"first") is True
            assert await mailbox.put_if_absent("a/key", b"second") is False
            assert await other_handle.put_if_absent("a/key", b"first") is False
            assert content(await mailbox.get("a/key")) == b"first"

        asyncio.run(main())

    def test_any_contiguous_buffer_of_bytes(self, open_mailbox: OpenMailbox) -> None:
        """A put accepts bytes, bytearrays, read-only and writable views, slices and empty data."""
        values: list[Buffer] = [
            b"bytes",
            bytearray(b"bytearray"),
            memoryview(b"read-only"),
            memoryview(bytearray(b"0123456789"))[3:7],
            b"",
            bytearray(),
            memoryview(b"ab")[1:1],
            bytes(range(256)),
        ]

        async def main() -> None:
            mailbox = open_mailbox()
            for number, value in enumerate(values):
                assert await mailbox.put_if_absent(f"values/{number}", value)
                assert holds(await mailbox.get(f"values/{number}"), bytes(value))

        asyncio.run(main())

    def test_large_object(self, open_mailbox: OpenMailbox) -> None:
        """Large objects are read back unchanged, even while an earlier result is still held."""
        forward = bytes(range(251)) * (self.large_bytes // 251)
        backward = bytes(reversed(forward))

        async def main() -> None:
            mailbox = open_mailbox()
            assert await mailbox.put_if_absent("large/forward", memoryview(forward))
            assert await mailbox.put_if_absent("large/backward", backward)
            held = await mailbox.get("large/forward")
            assert holds(await mailbox.get("large/backward"), backward)
            assert holds(held, forward)
            del held
            assert holds(await mailbox.get("large/forward"), forward)

        asyncio.run(main())

    def test_buffer_is_the_callers_again(self, open_mailbox: OpenMailbox) -> None:
        """Overwriting the buffer after the put does not change the object."""
        large = bytearray(self.large_bytes)
        small = bytearray(b"before")

        async def main() -> None:
            mailbox = open_mailbox()
            for key, data in (("reuse/large", large), ("reuse/small", small)):
                before = bytes(data)
                assert await mailbox.put_if_absent(key, data)
                data[:] = b"\xff" * len(data)
                assert holds(await mailbox.get(key), before)

        asyncio.run(main())

    def test_reads_see_writes(self, open_mailbox: OpenMailbox) -> None:
        """Every handle sees a put and a delete as soon as they have returned."""

        async def main() -> None:
            mailbox = open_mailbox()
            other_handle = open_mailbox()
            for number in range(5):
                key = f"seen/{number % 2}/key"
                assert await other_handle.get(key) is None
                assert await mailbox.put_if_absent(key, b"%d" % number)
                assert content(await other_handle.get(key)) == b"%d" % number
                assert list(await other_handle.list("seen/")) == [key]
                await other_handle.delete([key])
                assert await mailbox.get(key) is None
                assert list(await mailbox.list("seen/")) == []

        asyncio.run(main())

    def test_missing_objects(self, open_mailbox: OpenMailbox) -> None:
        """``get`` returns None for a prefix of a key, and for a key below an object."""

        async def main() -> None:
            mailbox = open_mailbox()
            assert await mailbox.get("nothing") is None
            assert list(await mailbox.list("")) == []
            await fill(mailbox, ["folder/object"])
            for key in ("folder", "folder/obj", "folder/object/below", "folder/object2"):
                assert await mailbox.get(key) is None
            assert list(await mailbox.list("folder/object/")) == []

        asyncio.run(main())

    def test_list_is_in_the_order_of_utf8(self, open_mailbox: OpenMailbox) -> None:
        """Listings are ordered, and ``after`` may be any key or any text between keys."""

        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, reversed(ORDERED_KEYS))
            assert sorted(ORDERED_KEYS, key=str.encode) == list(ORDERED_KEYS)
            assert list(await mailbox.list("")) == list(ORDERED_KEYS)
            between = ["a", "a/", "a/b/", "a/b0", "rounds/", "rounds/00", "\U0010ffff"]
            for after in (*ORDERED_KEYS, *between):
                beyond = [key for key in ORDERED_KEYS if key.encode() > after.encode()]
                assert list(await mailbox.list("", after=after)) == beyond, after

        asyncio.run(main())

    def test_list_cuts_at_any_prefix(self, open_mailbox: OpenMailbox) -> None:
        """A prefix may end inside a name, equal a key, or match nothing.

        ``after`` need not begin with the prefix.
        """

        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, ORDERED_KEYS)
            prefixes = ["a", "a/", "a/b", "a/b.", "rounds/00", "rounds/0000000009.json", "z"]
            for prefix in [*prefixes, "é", "é/", "n", "a/b/", "b/", "rounds/1"]:
                below = [key for key in ORDERED_KEYS if key.startswith(prefix)]
                for after in ("", "A", prefix, *below, "a/b.c", "é", "\U0010ffff"):
                    expected = [key for key in below if key.encode() > after.encode()]
                    assert list(await mailbox.list(prefix, after=after)) == expected

        asyncio.run(main())

    def test_list_of_impossible_prefixes_is_empty(self, open_mailbox: OpenMailbox) -> None:
        """A malformed prefix matches nothing, and never lists anything outside the store."""

        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, ["a/b"])
            for prefix in ("/", "../", "a/../", "./", "a//", "a\0/", "k" * 300 + "/", "/etc/"):
                assert list(await mailbox.list(prefix)) == [], prefix

        asyncio.run(main())

    def test_many_keys(self, open_mailbox: OpenMailbox) -> None:
        """Listing and deleting work for more keys than a store may handle in one request."""
        keys = [f"many/{number:05d}" for number in range(self.many_keys)]

        async def main() -> None:
            mailbox = open_mailbox()
            for batch in itertools.batched(keys, 50):
                await fill(mailbox, batch)
            assert list(await mailbox.list("many/")) == keys
            assert list(await mailbox.list("many/", after=keys[70])) == keys[71:]
            await mailbox.delete(iter(keys[1:]))
            assert list(await mailbox.list("many/")) == keys[:1]

        asyncio.run(main())

    def test_delete(self, open_mailbox: OpenMailbox) -> None:
        """``delete`` removes only the given keys, and ignores missing ones.

        A deleted key can be created again.
        """

        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, ["d/a", "d/a-b", "d/ab", "d/b/c", "e/f"])
            await mailbox.delete([])
            await mailbox.delete(["d/b", "d", "d/a/x", "missing", "missing/key"])
            assert list(await mailbox.list("")) == ["d/a", "d/a-b", "d/ab", "d/b/c", "e/f"]
            await mailbox.delete(key for key in ("d/a", "d/a", "missing", "d/b/c"))
            assert list(await mailbox.list("")) == ["d/a-b", "d/ab", "e/f"]
            assert await mailbox.get("d/a") is None
            assert await mailbox.put_if_absent("d/a", b"again") is True
            assert content(await mailbox.get("d/a")) == b"again"
            await mailbox.delete(await mailbox.list(""))
            assert list(await mailbox.list("")) == []

        asyncio.run(main())

    @pytest.mark.parametrize("key", REFUSED_KEYS, ids=lambda key: ascii(key)[:20])
    def test_refused_keys(self, open_mailbox: OpenMailbox, key: str) -> None:
        """An invalid key raises ``ValueError`` before anything changes."""

        async def main() -> None:
            mailbox = open_mailbox()
            await fill(mailbox, ["kept"])
            with pytest.raises(ValueError, match="key"):
                await mailbox.put_if_absent(key, b"x")
            with pytest.raises(ValueError, match="key"):
                await mailbox.get(key)
            with pytest.raises(ValueError, match="key"):
                await mailbox.delete(["kept", key])
            assert list(await mailbox.list("")) == ["kept"]

        asyncio.run(main())

    def test_agrees_with_a_dictionary(self, open_mailbox: OpenMailbox) -> None:
        """Random sequences of calls give the same results on the store as on a ``dict``."""
        check_histories(open_mailbox(), self.examples)

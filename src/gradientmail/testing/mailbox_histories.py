"""Checks that random call sequences (*histories*) give equal results on a mailbox and a dict."""

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail.mailbox.base import Mailbox
from gradientmail.testing.mailbox_races import content

_FOLDERS = st.sampled_from(["", "a/", "b/", "a/b/", "é/", "a/é/"])
# These names sort right beside the folders' names. None equals a folder's name, because some stores
# forbid that.
_NAMES = st.sampled_from(["a b", "a-b", "a.b", "ab", "b0", "é.", "\uff5e", "\U00010000"])
_KEYS = st.builds(str.__add__, _FOLDERS, _NAMES)
_TEXTS = st.one_of(_KEYS, _FOLDERS, st.sampled_from(["a", "a/a", "é", "\U0010ffff"]))
_OPERATIONS = st.one_of(
    st.tuples(st.just("put"), _KEYS, st.binary(max_size=8)),
    st.tuples(st.just("put"), _KEYS, st.binary(max_size=8)),
    st.tuples(st.just("get"), _KEYS),
    st.tuples(st.just("list"), _TEXTS, _TEXTS),
    st.tuples(st.just("delete"), st.lists(_KEYS, max_size=3)),
)


async def replay(
    mailbox: Mailbox, root: str, model: dict[str, bytes], history: Sequence[tuple[Any, ...]]
) -> None:
    """Apply ``history`` to the mailbox and to the dict ``model``, and compare every result.

    In the mailbox, every key gets the prefix ``root``.
    """
    for operation, *arguments in history:
        if operation == "put":
            key, data = arguments
            expected = key not in model
            model.setdefault(key, data)
            assert await mailbox.put_if_absent(root + key, data) is expected
        elif operation == "get":
            (key,) = arguments
            found = await mailbox.get(root + key)
            stored = None if found is None else content(found)
            assert stored == model.get(key)
        elif operation == "list":
            prefix, after = arguments
            keys = sorted((key for key in model if key.startswith(prefix)), key=str.encode)
            expected = [root + key for key in keys if key.encode() > after.encode()]
            assert list(await mailbox.list(root + prefix, after=root + after)) == expected
        else:
            (keys,) = arguments
            for key in keys:
                model.pop(key, None)
            await mailbox.delete([root + key for key in keys])
    assert list(await mailbox.list(root)) == sorted((root + key for key in model), key=str.encode)


def check_histories(mailbox: Mailbox, examples: int) -> None:
    """Replay ``examples`` random histories, each below a prefix of its own."""
    roots = (f"history{number}/" for number in itertools.count())

    @settings(max_examples=examples, deadline=None, database=None)
    @given(st.lists(_OPERATIONS, min_size=3, max_size=20))
    def check(history: list[tuple[Any, ...]]) -> None:
        asyncio.run(replay(mailbox, next(roots), {}, history))

    check()

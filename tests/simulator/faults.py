"""Wrappers that make any mailbox fail, hang or count its calls.

The wrappers can be stacked. Only one event loop at a time may use each of them.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Buffer, Callable
from random import Random
from typing import Literal, override

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, Operation, WrappedMailbox

INJECTED = "injected"
"""The message of every injected error begins with this word."""

type FailurePoint = Literal["before", "after"]
"""Whether a call fails before or after the store has acted."""

type Decide = Callable[[Operation, str], FailurePoint | None]
"""Decides how a call fails, given its operation and its key or prefix. None means success.

If the call has several keys, the function gets the first one.
"""


class FaultyMailbox(WrappedMailbox):
    """Raises ``MailboxUnavailable`` for the calls that ``decide`` selects.

    With ``"before"``, the call never reaches the store. With ``"after"``, the store acts and its
    response is lost, so the caller of a put cannot know whether it succeeded.
    """

    def __init__(self, inner: Mailbox, decide: Decide) -> None:
        """``decide`` runs once per call, before the store acts."""
        super().__init__(inner)
        self.decide = decide

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, or fail it before or after the store acts."""
        strike = self.decide(call.operation, call.key)
        if strike != "before":
            result = await act()
            if strike is None:
                return result
        raise MailboxUnavailable(
            f"{INJECTED}: {call.operation} {call.key!r} failed {strike} acting"
        )


def fail_nth(number: int, strike: FailurePoint, *operations: Operation) -> Decide:
    """Fail only the ``number``-th call, counting from 1.

    If ``operations`` are given, only calls of these operations are counted.
    """
    seen = 0

    def decide(operation: Operation, key: str) -> FailurePoint | None:
        nonlocal seen
        del key
        if operations and operation not in operations:
            return None
        seen += 1
        return strike if seen == number else None

    return decide


def fail_randomly(random: Random, probability: float) -> Decide:
    """Fail each call with ``probability``, half of these before and half after the store acts."""

    def decide(operation: Operation, key: str) -> FailurePoint | None:
        del operation, key
        draw = random.random()
        if draw >= probability:
            return None
        return "before" if 2 * draw < probability else "after"

    return decide


class HangingMailbox(WrappedMailbox):
    """After ``hang()``, new calls block until ``release()``. Only then do they reach the store."""

    def __init__(self, inner: Mailbox) -> None:
        """Wrap ``inner``. Calls pass until the first ``hang()``."""
        super().__init__(inner)
        self._released = asyncio.Event()
        self._released.set()

    def hang(self) -> None:
        """Hold every call that begins from now on."""
        self._released.clear()

    def release(self) -> None:
        """Let all calls go on."""
        self._released.set()

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call once the mailbox is released."""
        await self._released.wait()
        return await act()


class CountingMailbox(WrappedMailbox):
    """Counts the calls of each operation, and the bytes of the objects received."""

    def __init__(self, inner: Mailbox) -> None:
        """Wrap ``inner``, with all counts at zero."""
        super().__init__(inner)
        self.calls: Counter[Operation] = Counter()
        """Calls begun, by operation."""
        self.received_bytes = 0
        """Bytes that ``get`` returned."""

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, and count it."""
        self.calls[call.operation] += 1
        result = await act()
        self.received_bytes += received_bytes(call, result)
        return result


def received_bytes(call: Call, result: object) -> int:
    """The size in bytes of the object that a ``get`` returned; 0 for any other call or result."""
    if call.operation != "get" or not isinstance(result, Buffer):
        return 0
    with memoryview(result) as view:
        return view.nbytes

"""The base class for wrappers of a mailbox. It routes all four operations through one method."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Buffer, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from gradientmail.mailbox.base import Mailbox

type Operation = Literal["put_if_absent", "get", "list", "delete"]


@dataclass(frozen=True, slots=True)
class Call:
    """Describes one call of a mailbox to a wrapper: its operation, its keys and the bytes sent."""

    operation: Operation
    keys: tuple[str, ...]
    """The key of a put or a ``get``, the prefix of a ``list``, or all keys of a ``delete``."""
    sent: int = 0
    """Bytes of the object, for ``put_if_absent``."""

    @property
    def key(self) -> str:
        """The first of ``keys``, empty when there is none."""
        return self.keys[0] if self.keys else ""


class WrappedMailbox(ABC):
    """The base class of mailbox wrappers. Every call reaches ``inner`` through ``around``."""

    def __init__(self, inner: Mailbox) -> None:
        """Wrap ``inner``."""
        self.inner = inner

    @abstractmethod
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Answer ``call``. Each ``await act()`` performs it once on ``inner``."""

    # These return the coroutine of ``around`` instead of awaiting it. Wrappers are stacked, and
    # that saves a frame per wrapper in every call.

    def put_if_absent(self, key: str, data: Buffer, /) -> Coroutine[Any, Any, bool]:
        """Pass ``put_if_absent`` through ``around``."""
        with memoryview(data) as view:
            call = Call("put_if_absent", (key,), view.nbytes)
        return self.around(call, partial(self.inner.put_if_absent, key, data))

    def get(self, key: str, /) -> Coroutine[Any, Any, Buffer | None]:
        """Pass ``get`` through ``around``."""
        return self.around(Call("get", (key,)), partial(self.inner.get, key))

    def list(self, prefix: str, /, *, after: str = "") -> Coroutine[Any, Any, Sequence[str]]:
        """Pass ``list`` through ``around``."""
        return self.around(Call("list", (prefix,)), partial(self.inner.list, prefix, after=after))

    def delete(self, keys: Iterable[str], /) -> Coroutine[Any, Any, None]:
        """Pass ``delete`` through ``around``. An iterator is read once, even if that retries."""
        wanted = tuple(keys)
        return self.around(Call("delete", wanted), partial(self.inner.delete, wanted))

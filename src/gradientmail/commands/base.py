"""The code that the subcommands share: argument types, exit statuses and tables."""

import argparse
import asyncio
import errno
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self, TextIO, override

from gradientmail.errors import ProtocolError
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.urls import open_to_read
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.node.joining import find_manifest
from gradientmail.run import Run, read_run
from gradientmail.runtime.lanes import Lanes
from gradientmail.runtime.loop_thread import WAKE_SECONDS
from gradientmail.verification.reading import AT_ONCE, reading_exchange

type Subcommands = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001 - no other

FINE = 0
"""Exit status: all is well."""
FAULTY = 1
"""Exit status: the store or the run has a fault."""
MISUSED = 2
"""Exit status for an invalid command line, the same as argparse's."""
INTERRUPTED = 130
"""Exit status after Ctrl-C, by shell convention."""
UNREAD = 141
"""Exit status when the output pipe is closed (``| head``), by shell convention."""

UNREACHED = "check the address, that the store is up, and what its own log says"
"""Advice for a store that does not answer, or answers that it is unavailable."""


NOTICE_SECONDS = 10.0
"""A command prints ``WAITING`` if a step that should be quick has taken this many seconds."""
WAITING = "gradientmail: still waiting for the store; Ctrl-C ends the command"

IN_A_LOOP = (
    "a command cannot run inside another event loop, such as a notebook's. Start it as a process "
    "of its own: !gradientmail …"
)

PROGRESS_SECONDS = 0.5


class Progress:
    """A progress line on a terminal that counts what has been read, and is erased at the end."""

    def __init__(self, stream: TextIO) -> None:
        """If ``stream`` is not a terminal, nothing is written."""
        self._stream = stream
        self._is_seen = stream.isatty()
        self._told_at = time.monotonic()
        self._what = "records"

    def begin(self, text: str) -> None:
        """Print ``text``, which stays until the first counts replace it."""
        if self._is_seen:
            self._what = text
            print(text, end="", file=self._stream, flush=True)

    def show(self, read: int, of: int, what: str = "records") -> None:
        """Print the counts if ``PROGRESS_SECONDS`` have passed, or if ``what`` has changed."""
        now, erase = time.monotonic(), "\r\x1b[K" * (what != self._what)
        if self._is_seen and (erase or now - self._told_at > PROGRESS_SECONDS):
            self._told_at, self._what = now, what
            line = f"{erase}\r{what} read: {read:,} of {of:,}"
            print(line, end="", file=self._stream, flush=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_seen:
            print("\r\x1b[K", end="", file=self._stream, flush=True)


def complete[T](work: Coroutine[Any, Any, T], *, quick: bool = False) -> T:
    """Like ``asyncio.run``, but a call that hangs in a mount does not keep the process alive.

    If ``work`` should be ``quick`` and is not, a notice is printed.
    """
    with suppress(RuntimeError):  # no loop is running
        asyncio.get_running_loop()
        work.close()
        raise ValueError(IN_A_LOOP)
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        loop.set_default_executor(Lanes(16, "gradientmail-command"))

        def wake() -> None:
            loop.call_later(WAKE_SECONDS, wake)

        wake()
        if quick:
            loop.call_later(NOTICE_SECONDS, partial(print, WAITING, file=sys.stderr, flush=True))
        return runner.run(work)


def interruptibly[T](work: Callable[[], T], limit: float | None = None) -> T:
    """Call ``work`` on a daemon thread; ``TimeoutError`` after ``limit`` seconds.

    On the main thread, a system call that hangs in a mount would block Ctrl-C.
    """

    async def call() -> T:
        return await asyncio.wait_for(asyncio.to_thread(work), limit)

    return complete(call(), quick=True)


@contextmanager
def terminal_restored() -> Generator[None]:
    """Restore the terminal's modes if Ctrl-C ends the block.

    boto3 asks for an MFA code on a daemon thread, with the echo off. That thread does not get to
    turn the echo on again.
    """
    with ExitStack() as undo:
        with suppress(Exception):  # stdin may be closed or no terminal; Windows has no termios
            import termios

            modes = termios.tcgetattr(sys.stdin)

            @undo.push
            def restore(kind: type[BaseException] | None, *_: object) -> None:
                with suppress(termios.error):
                    if kind is KeyboardInterrupt and termios.tcgetattr(sys.stdin)[3] != modes[3]:
                        termios.tcsetattr(sys.stdin, termios.TCSANOW, modes)

        yield


def customer_key() -> str:
    """The ``SSECustomerKey`` from the environment, or an empty string.

    The key is not a command-line argument, because ``ps`` would show it to other users.
    """
    return os.environ.get("GRADIENTMAIL_SSE_CUSTOMER_KEY", "")


class _Noticing(WrappedMailbox):
    """Prints ``WAITING`` once, if a call takes ``NOTICE_SECONDS``, or a payload thrice that."""

    _has_told = False

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, with a timer beside it."""
        seconds = NOTICE_SECONDS * (3 if call.key.startswith(layout.BLOBS) else 1)
        timer = asyncio.get_running_loop().call_later(seconds, self._tell)
        try:
            return await act()
        finally:
            timer.cancel()

    def _tell(self) -> None:
        if not self._has_told:
            self._has_told = True
            erase = "\r\x1b[K" * sys.stderr.isatty()  # a progress line
            print(erase + WAITING, file=sys.stderr, flush=True)


def open_store(url: str) -> Mailbox:
    """Open the existing store at ``url`` for reading."""
    opening = partial(open_to_read, url, at_once=AT_ONCE, customer_key=customer_key())
    return _Noticing(interruptibly(opening))


def open_run(url: str) -> tuple[Exchange, Run]:
    """The run at ``url``; ``ProtocolError`` if there is none."""
    exchange = reading_exchange(open_store(url))
    manifest = complete(find_manifest(exchange))
    if manifest is None:
        raise ProtocolError(no_run(url, exchange))
    exchange.run_id = manifest.run_id
    return exchange, read_run(manifest)


def no_run(url: str, exchange: Exchange) -> str:
    """The message for a ``url`` without a run. It names a node that is creating one."""
    _, creator = complete(exchange.last_claim(None)) or (0, None)
    if creator:
        return (
            f"there is no run in {url} yet: {creator} has begun to create it, and is uploading the "
            "model. Try again later. If nothing changes, check that its process still runs"
        )
    return f"there is no run in {url}"


def amount(text: str) -> int:
    """Parse a positive integer for argparse. It may be written like 350M, 7B or 1e9."""
    scale = {"k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}.get(text[-1:].lower(), 1)
    try:
        value = round(float(text[:-1] if scale > 1 else text) * scale)
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(f"{text} is not a number like 350M") from None
    if value < 1:
        raise argparse.ArgumentTypeError(f"{text} is not 1 or more")
    return value


def local_path(text: str) -> Path:
    """A path on this machine, for argparse."""
    if "://" in text:
        raise argparse.ArgumentTypeError("pass a local path, not a URL")
    return Path(os.path.expanduser(text))  # noqa: PTH111 - pathlib raises for an unknown user


def check_writable(folder: Path) -> None:
    """Raise ``OSError`` unless files can be created and renamed in ``folder``.

    If ``folder`` does not exist yet, its nearest existing parent is checked.
    """
    nearest = next(one for one in (folder.absolute(), *folder.absolute().parents) if one.exists())
    if not nearest.is_dir():
        raise OSError(errno.ENOTDIR, "not a folder", str(nearest))
    if not os.access(nearest, os.W_OK, effective_ids=os.access in os.supports_effective_ids):
        raise OSError(errno.EACCES, "this user cannot write there: choose another", str(nearest))
    probe = Path(tempfile.mkdtemp(prefix=".gradientmail-", dir=nearest.resolve()))
    try:
        (probe / "old").touch()
        try:
            (probe / "old").replace(probe / "new")
        except OSError as error:
            reason = (
                f"files cannot be renamed there ({error.strerror}), as in some mounted buckets: "
                "write to a local disk, and copy the result"
            )
            raise OSError(error.errno, reason, str(nearest)) from error
    finally:
        shutil.rmtree(probe, ignore_errors=True)  # such a mount may also forbid deletion


def whole_number(text: str) -> int:
    """The number of a round, for argparse."""
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not the number of a round")
    return int(text)


def table(rows: Sequence[Sequence[str]]) -> str:
    """Format ``rows`` as text with aligned columns, without trailing spaces."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = (
        "  ".join([*(cell.ljust(width) for cell, width in zip(row, widths, strict=True))]).rstrip()
        for row in rows
    )
    return "\n".join(lines)

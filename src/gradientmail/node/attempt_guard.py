"""Keeps a node from writing into an *attempt*, a run without a commit, once that is given up.

One object decides an attempt's fate: its *verdict*, which is created once and never deleted. A node
stores ``KEPT`` before the first commit, and a node that wants to replace the attempt stores
``FAILED``. So a run that has a commit is never removed, and a removed one never gets a commit,
however long either node is paused.
"""

from collections.abc import Awaitable, Callable

from gradientmail.core.exchange import layout
from gradientmail.core.syncer.polling.identity import REPLACED
from gradientmail.errors import ProtocolError
from gradientmail.features.admission.keys import job_mark_key
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

CHECKPOINTED = "checkpointed"
"""The name of the verdict's mark. A node also stores it for a checkpoint, which needs the run."""
KEPT = b""
FAILED = b"failed"


async def verdict_on(mailbox: Mailbox, run_id: str) -> bytes | None:
    """Return ``KEPT`` or ``FAILED``; None while the attempt's fate is open."""
    verdict = await mailbox.get(job_mark_key(run_id, CHECKPOINTED))
    return None if verdict is None else bytes(verdict)


async def has_failed(mailbox: Mailbox, run_id: str) -> bool:
    """Whether a node has given the run up as a failed attempt."""
    return await verdict_on(mailbox, run_id) == FAILED


async def decide(mailbox: Mailbox, run_id: str, verdict: bytes) -> bytes | None:
    """Store ``verdict`` unless the attempt has one. Return the one that holds."""
    if await mailbox.put_if_absent(job_mark_key(run_id, CHECKPOINTED), verdict):
        return verdict
    return await verdict_on(mailbox, run_id)


class AttemptGuard(WrappedMailbox):
    """Reads the verdict before each write, until the run is kept. It lies below the retries.

    A write into a failed attempt raises ``ProtocolError``. The node's own lease is exempt.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        super().__init__(mailbox)
        self.run_id = ""
        """The run to guard; empty while there is none."""
        self.has_commit: Callable[[], bool] = lambda: False
        self.on_failed: Callable[[], None] = lambda: None

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, unless it would change the run that follows a failed attempt."""
        is_write = call.operation in ("put_if_absent", "delete")
        if not (is_write and self.run_id) or self.has_commit():
            return await act()
        if call.key == layout.round_key(0):
            verdict = await decide(self.inner, self.run_id, KEPT)
        else:
            verdict = await verdict_on(self.inner, self.run_id)
        if verdict == KEPT:
            self.run_id = ""
        elif verdict == FAILED:
            self.on_failed()
            if not layout.parse_beat_key(call.key):
                raise ProtocolError(REPLACED)
        return await act()

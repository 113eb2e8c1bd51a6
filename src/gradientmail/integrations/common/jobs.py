"""Tells a job that is started again after its run's end from another job at that address.

The first saves the run's result. The second would train nothing and save the old model as its own,
so it must fail. Each trainer of a run leaves an empty object, named by its optimizer's settings.
"""

from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox


async def enter_job(mailbox: Mailbox, optimizer: str) -> None:
    """Record that a trainer whose optimizers have this digest takes part in the run."""
    await mailbox.put_if_absent(layout.JOBS + optimizer, b"")


async def is_known_job(mailbox: Mailbox, optimizer: str) -> bool:
    """Whether such a trainer has taken part. True if none is recorded, as before version 0.7.0."""
    keys = await mailbox.list(layout.JOBS)
    return not keys or layout.JOBS + optimizer in keys

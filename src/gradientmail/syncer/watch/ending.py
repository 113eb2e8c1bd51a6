"""Gives a run one last round.

A run's end is *due* once its commits hold ``total_samples``, or a node has asked for it. From then
on each round has a *gate*: an object that is created once, either open or shut. The closer opens
the gate before it commits. A node that leaves shuts the first gate that is not open yet. Only one
of the two can create it, so all nodes agree on the last round, whatever their timing is.
"""

from gradientmail.clock import Signal
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.run import Run
from gradientmail.syncer.watch.progress import Progress


class Ending:
    """What one node knows of its run's end. Used on the loop's thread."""

    def __init__(self, exchange: Exchange, run: Run, progress: Progress, changed: Signal) -> None:
        self._exchange = exchange
        self._run = run
        self._progress = progress
        self._changed = changed
        self.is_requested = False
        """Whether a node has ended the run before its length."""
        self.shut_round: int | None = None
        """The round whose gate is known to be shut."""

    @property
    def is_due(self) -> bool:
        """Whether the next round needs an open gate."""
        latest = self._progress.latest
        samples = self._run.manifest.samples if latest is None else latest.samples_so_far
        total = self._run.algorithm.total_samples
        return self.is_requested or (total is not None and samples >= total)

    @property
    def is_over(self) -> bool:
        """Whether the run's last round is committed."""
        return self.shut_round == self._progress.next_round

    def note_request(self) -> None:
        """A node has asked for the end."""
        if not self.is_requested:
            self.is_requested = True
            self._changed.set()

    async def request(self) -> None:
        """End the run for all nodes. They find the request when they list the leases."""
        self.note_request()
        await self._exchange.mailbox.put_if_absent(layout.END, b"{}")

    async def poll(self) -> None:
        """Look at the next round's gate, if it may be shut."""
        round_number = self._progress.next_round
        if self.is_due and not self.is_over and await self._exchange.is_shut(round_number):
            self._note_shut(round_number)

    async def admits(self, round_number: int) -> bool:
        """Whether the next round may be committed. If the end is due, this opens its gate."""
        if self.is_due and await self._exchange.create_gate(round_number, shut=False):
            self._note_shut(round_number)
            return False
        return True

    async def shut(self) -> None:
        """Admit no more rounds. Those whose gates are open may still be committed."""
        round_number = self._progress.next_round
        while not await self._exchange.create_gate(round_number, shut=True):
            round_number += 1
        self._note_shut(round_number)

    def _note_shut(self, round_number: int) -> None:
        self.shut_round = round_number
        self._changed.set()

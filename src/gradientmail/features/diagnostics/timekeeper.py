"""Accounts for a node's time in each snapshot's ``Timesheet``, to estimate the run's speedup."""

from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.shared_state import Outgoing, SharedState
from gradientmail.core.syncer.context import Context
from gradientmail.features.diagnostics.tally import Timesheet, stored_amount
from gradientmail.features.timing.loop_load import LoopCosts


class Timekeeper:
    """Divides a node's time into training steps, waits for the run, and the script's own pauses.

    Each snapshot reports the result as its ``Timesheet``. Used on the background thread.
    """

    def __init__(
        self, context: Context, shared_state: SharedState, costs: LoopCosts, began_at: float
    ) -> None:
        """Call it when the node has joined. It began to join at ``began_at`` on its clock."""
        clock = context.clock
        self._context = context
        self._shared_state = shared_state
        self._costs = costs
        self._joined_at = clock.now()
        self._joining_seconds = self._joined_at - began_at
        self._since = max((clock.wall() or 0.0) - self._joining_seconds, 0.0)
        self._step = 0
        """The last step that ``_samples`` and ``_usual_seconds`` cover."""
        self._samples = 0.0
        self._usual_seconds = 0.0
        """The time that those steps would take without the run, and without pauses."""
        self._round = context.poller.next_round - 1
        """The round of the last snapshot that had new steps."""
        self._stalled_seconds = 0.0
        """The time that the background's work has taken from those steps."""
        self._merged_wait = 0.0
        self._sent_waits: dict[int, float] = {}
        """By open round, the wait that this node's snapshot has reported."""
        self.timesheet = Timesheet(self._since, speed=0.0, pauses=0.0, waited=0.0)
        """The timesheet for the latest snapshot."""

    def snapshot_fields(self, _upload_seconds: float | None) -> Fields:
        """Return the timesheet, for the snapshot's record."""
        return {"timesheet": self.timesheet}

    def note_snapshot(self, outgoing: Outgoing) -> None:
        """Add the steps up to this snapshot. Without new steps, no time counts as a pause."""
        speed = self.timesheet.speed
        pauses = self.timesheet.pauses
        in_step = self._shared_state.exchange_seconds
        steps = outgoing.local_step - max(self._step, self._shared_state.counts.resumed_at)
        if steps > 0 and outgoing.steps and outgoing.step_seconds:
            self._step = outgoing.local_step
            self._samples += steps * outgoing.tokens / outgoing.steps
            rounds = min(max(outgoing.round - self._round, 1), len(self._context.run.fragments))
            self._round = outgoing.round
            load = self._costs.load
            stalled = rounds * load.stall(self._costs.background_seconds)
            self._stalled_seconds += stalled
            self._usual_seconds += steps * outgoing.step_seconds - stalled
            in_session = self._context.clock.now() - self._joined_at
            in_script = in_session - in_step - self._stalled_seconds
            stepping = min(self._usual_seconds, in_script)  # the step time includes the copies
            speed = self._samples / stepping if stepping > 0 else 0.0
            pauses = in_script - stepping
        waited = 0.0
        if speed:  # the aggregator needs it to convert a wait to samples
            lost = self._joining_seconds + in_step + self._stalled_seconds
            waited = self._report_wait(outgoing.round, lost)
        self.timesheet = Timesheet(self._since, *map(stored_amount, (speed, pauses, waited)))

    def _report_wait(self, round_number: int, waited_so_far: float) -> float:
        """Return the seconds that are in no commit, and in no snapshot for an open round."""
        commit_log = self._context.poller.commit_log
        for closed in [number for number in self._sent_waits if number < commit_log.next_round]:
            seconds = self._sent_waits.pop(closed)
            record = commit_log.history.get(closed)
            if record is None or record.part_of(self._context.learner):
                self._merged_wait += seconds
        self._sent_waits.pop(round_number, None)
        waited = waited_so_far - self._merged_wait - sum(self._sent_waits.values())
        self._sent_waits[round_number] = waited
        return waited

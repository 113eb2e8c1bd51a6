"""``RunPosition``: where the run is, in the steps and samples that a trainer logs."""

from gradientmail.events.metrics import PREFIX
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.session.job.progress import JobProgress

RUN_STEP = f"{PREFIX}run_step"
RUN_SAMPLES = f"{PREFIX}run_samples"


class RunPosition:
    """The samples of all nodes, and the steps in which this trainer alone would have read them.

    Neither ever decreases. They stay readable after the session has closed.
    """

    def __init__(self, job: JobProgress) -> None:
        """Call it right after joining."""
        self._job = job
        self._samples_at_join = job.worker.run_state.samples_seen
        self._own_samples = 0.0
        self._step_samples: float = job.plan.step_samples if job.count == "trainer" else 0
        self._samples = 0.0
        self._step = 0
        self.update()

    def count(self, own_steps: int, own_samples: float) -> None:
        """Record the steps and samples of this node, with all its ranks, since it joined."""
        self._own_samples = own_samples
        self._step_samples = own_samples / own_steps
        self.update()

    def update(self) -> None:
        """Follow the run."""
        job = self._job
        run_state = job.worker.run_state
        if not job.length:
            samples = max(run_state.samples_seen, self._samples_at_join + self._own_samples)
        elif run_state.stop_reason is StopReason.ENDED:  # its progress is 1, whatever it holds
            samples = job.committed_share(run_state) * job.length
        else:
            samples = job.share_at(run_state) * job.length
        self._samples = max(self._samples, samples)
        if self._step_samples:
            self._step = max(self._step, round(self._samples / self._step_samples))

    def step(self, own_step: int) -> int:
        """Return the run's step for a trainer that has itself counted ``own_step`` steps."""
        return max(self._step, own_step)

    def metrics(self, own_step: int) -> dict[str, int]:
        """Return the entries that every logged row gets."""
        return {RUN_STEP: self.step(own_step), RUN_SAMPLES: round(self._samples)}

"""Writes a node's evaluations to the mailbox, separately from its snapshots.

Snapshots cannot carry them reliably: one may miss its round, as the snapshot after a long
evaluation often does, and the last evaluation comes after the node has left.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import joined
from gradientmail.core.syncer.tasks import Tasks
from gradientmail.errors import GradientMailError
from gradientmail.events import BestMetricChosen, TaskFailed
from gradientmail.events.reporting import in_words
from gradientmail.features.metrics.best import best_of, better, offers_in, recent_offers
from gradientmail.features.metrics.evaluations import MOST_IN_BATCH, Evaluation, EvaluationLog
from gradientmail.features.metrics.fields import LOSS, Best, Metrics
from gradientmail.utils.clock import Flag, wait_any, wait_or_sleep

PAUSE_POLLS = 60
"""A node waits this many polls after each batch, so that frequent evaluations add few requests."""
PAUSE_SHARE = 0.1
PAUSE_SECONDS = 60.0
"""The longest pause that applies with a short poll interval, since each batch leaves a file.

The pause is ``PAUSE_SHARE`` of the node's time in the run, up to this many seconds.
"""


class EvaluationWriter:
    """Queues a node's evaluation results, and writes them to the mailbox in batches.

    It also remembers the node's best result, as a candidate for the run's best model. Used on the
    background thread.
    """

    def __init__(self, context: Context, leaving: Flag) -> None:
        """Once ``leaving`` is set, the task stores the rest at once, and returns."""
        self._context = context
        self._run = ConfiguredRun.of(context.run)
        self._log = EvaluationLog(context.exchange.mailbox, context.exchange.run_id)
        self._waiting = deque[Evaluation](maxlen=MOST_IN_BATCH)
        self._added = Flag()
        self._leaving = leaving
        self._step: int | None = None
        """The learner's step at its last snapshot."""
        self._regular: dict[str, Evaluation] = {}
        """The metrics that were in every snapshot so far. The newest rounds record these."""
        self._best: Best | None = None
        self._emitted_metric = ""
        self._metrics: Metrics = ()
        """Those of the snapshot that is being published, in the order of the script."""

    def start(self, tasks: Tasks) -> None:
        """Start the task that writes the batches."""
        tasks.start_finite(self._write())

    def snapshot_fields(self, _upload_seconds: float | None) -> Fields:
        """Offer this node's best evaluation, if it beats the run's."""
        latest = self._context.poller.commit_log.latest
        known = best_of(latest)
        best = better(self._run, known, filter(None, [self._best]))
        return {"metrics": tuple(sorted(self._metrics)), "best": None if best is known else best}

    async def recall(self) -> None:
        """Offer stored evaluations that may have been in no snapshot. May raise store errors."""
        run = self._run
        latest = self._context.poller.commit_log.latest
        if latest is not None and run.rules.keep_every != 0:
            with suppress(GradientMailError, OSError):
                self._note_best(recent_offers(run, latest, await self._log.summary()))

    def _is_out(self) -> bool:
        learner = self._context.learner
        poller = self._context.poller
        parts = (record.part_of(learner) for record in poller.commit_log.history.values())
        return learner in poller.lifespan.excluded or any(
            not part.merged_share for part in parts if part
        )

    def _note_best(self, offers: Iterable[Best]) -> None:
        latest = self._context.poller.commit_log.latest
        earlier = [best_of(latest), self._best]
        candidates = [best for best in earlier if best is not None] + list(offers)
        self._best = better(self._run, None, candidates)
        has_choice = len({candidate.name for candidate in candidates}) > 1
        if self._best and has_choice and self._best.name != self._emitted_metric:
            self._emitted_metric = self._best.name
            self._context.emit(BestMetricChosen(metric=self._best.name))

    def add(self, evaluations: Iterable[Evaluation], *, is_ahead: bool = True) -> None:
        """Queue evaluations. Those of the node's own model count only if its steps are merged.

        ``is_ahead`` says whether that model had steps that no commit held yet.
        """
        is_out = self._is_out()
        counted = [found for found in evaluations if found.is_of_commit or not is_out]
        offers = offers_in(self._run, counted)
        self._note_best(each if is_ahead else replace(each, merged=each.round) for each in offers)
        self._waiting.extend(counted)
        if self._waiting:
            self._added.set()

    async def before_upload(self, outgoing: Outgoing) -> None:
        """Queue a metric that was passed to ``step``, unless every snapshot so far has had it."""
        self._metrics = joined(outgoing.fields).get("metrics", ())
        # no step, and so no new metric, since the last snapshot
        if outgoing.local_step == self._step:
            return
        learner = self._context.learner
        now = self._context.clock.wall() or 0.0
        current = {
            name: Evaluation(name, value, learner, outgoing.rounds_seen, now)
            for name, value in self._metrics
            if name != LOSS
        }
        if not self._is_out():
            self._note_best(offers_in(self._run, current.values()))
        before = current if self._step is None else self._regular
        self._regular = {name: evaluation for name, evaluation in current.items() if name in before}
        self._step = outgoing.local_step
        self.add(
            evaluation
            for name, evaluation in (before | current).items()
            if name not in self._regular
        )

    async def _write(self) -> None:
        """Work until the node leaves. If the store refuses a batch, report that and drop it."""
        context = self._context
        began = context.clock.now()
        while True:
            await wait_any(self._added, self._leaving)
            batch = list(self._waiting)
            if not batch:
                return
            self._waiting.clear()
            self._added.clear()
            try:
                await self._log.append(batch)
            except Exception as error:
                context.emit(TaskFailed(task="evaluation", error=in_words(error), repeated=False))
            for_requests = PAUSE_POLLS * context.settings.steady_poll
            for_files = min(PAUSE_SHARE * (context.clock.now() - began), PAUSE_SECONDS)
            await wait_or_sleep(context.clock, max(for_requests, for_files), self._leaving)

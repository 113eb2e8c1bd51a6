"""Sends a node's evaluations to the mailbox, apart from its snapshots.

A snapshot may miss its round, and the one after a long evaluation often does.
"""

from collections import deque
from collections.abc import Iterable

from gradientmail.clock import Flag, wait_any, wait_or_sleep
from gradientmail.events import TaskFailed
from gradientmail.events.reporting import in_words
from gradientmail.exchange.curves import LOSS
from gradientmail.exchange.evaluations import MOST_IN_BATCH, Evaluation, EvaluationLog
from gradientmail.exchange.records import Best, Metrics
from gradientmail.learner.handoff import Outgoing
from gradientmail.syncer.best import better, offers_in
from gradientmail.syncer.context import Context

PAUSE_POLLS = 60
"""A node waits so many polls after each batch, so that frequent evaluations add few requests."""
PAUSE_SHARE = 0.1
PAUSE_SECONDS = 60.0
"""Each batch leaves a file. So with quick polls, the pause is ``PAUSE_SHARE`` of the node's time in
the run, until it is this long."""


class Evaluations:
    """The evaluations that wait to be stored. Used on the loop's thread."""

    def __init__(self, context: Context, leaving: Flag) -> None:
        """Once ``leaving`` is set, ``run`` stores the rest at once, and returns."""
        self._context = context
        self._waiting = deque[Evaluation](maxlen=MOST_IN_BATCH)
        self._added = Flag()
        self._leaving = leaving
        self._step: int | None = None
        """The learner's step at its last snapshot."""
        self._regular: dict[str, Evaluation] = {}
        """The metrics that every snapshot has had so far. The newest rounds show these."""
        self._best: Best | None = None

    def offer(self) -> Best | None:
        """This node's best evaluation, if it beats the run's."""
        latest = self._context.watch.progress.latest
        known = latest.best if latest else None
        best = better(known, filter(None, [self._best]))
        return None if best is known else best

    def _is_out(self) -> bool:
        learner = self._context.learner
        watch = self._context.watch
        parts = (record.part_of(learner) for record in watch.progress.history.values())
        return learner in watch.roster.out or any(part.scale == 0 for part in parts if part)

    def _note_best(self, evaluations: Iterable[Evaluation]) -> None:
        if self._context.run.rules.keep_every != 0:
            latest = self._context.watch.progress.latest
            known = better(latest.best if latest else None, filter(None, [self._best]))
            self._best = better(known, offers_in(evaluations))

    def add(self, evaluations: Iterable[Evaluation]) -> None:
        """Queue evaluations. Those of the node's own model count only if its steps are merged."""
        is_out = self._is_out()
        counted = [found for found in evaluations if found.is_of_commit or not is_out]
        self._note_best(counted)
        self._waiting.extend(counted)
        if self._waiting:
            self._added.set()

    def add_rare(self, snapshot: Outgoing, metrics: Metrics) -> None:
        """Add a metric of ``step`` once any snapshot has lacked it."""
        if snapshot.local_step == self._step:  # no step has passed any since the last one
            return
        learner = self._context.learner
        now = self._context.clock.wall() or 0.0
        current = {
            name: Evaluation(name, value, learner, snapshot.rounds_seen, now)
            for name, value in metrics
            if name != LOSS
        }
        if not self._is_out():
            self._note_best(current.values())
        before = current if self._step is None else self._regular
        self._regular = {name: evaluation for name, evaluation in current.items() if name in before}
        self._step = snapshot.local_step
        self.add(
            evaluation
            for name, evaluation in (before | current).items()
            if name not in self._regular
        )

    async def run(self) -> None:
        """Work until the node leaves. If the store refuses a batch, report that and drop it."""
        context = self._context
        log = EvaluationLog(context.exchange.mailbox, context.exchange.run_id)
        began = context.clock.now()
        while True:
            await wait_any(self._added, self._leaving)
            batch = list(self._waiting)
            if not batch:
                return
            self._waiting.clear()
            self._added.clear()
            try:
                await log.append(batch)
            except Exception as error:
                context.announce(
                    TaskFailed(task="evaluation", error=in_words(error), repeated=False)
                )
            for_requests = PAUSE_POLLS * context.settings.steady_poll
            for_files = min(PAUSE_SHARE * (context.clock.now() - began), PAUSE_SECONDS)
            await wait_or_sleep(context.clock, max(for_requests, for_files), self._leaving)

"""``MainRole``: decides whether this node is its run's main node, as ``Session.is_main`` reports.

Only nodes that ask take part, so a script that never does makes no request for it.

While a node trains, it takes the role if the newest term's node has lost its lease. A node that has
left has no lease, so it decides once more, and only if no commit has come since:

* At the job's end, it first waits for the main node to release its lease. That node may still be
  saving an earlier model, which must not land on top of the final one.
* In an unfinished run, it waits for all others, so the last node to leave has the role.

The wait ends at a sign of life, since that node will decide later, or when its lease times out.
"""

import asyncio
import math
import threading
from contextlib import suppress
from itertools import filterfalse

from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.errors import GradientMailError, LearnerReplaced
from gradientmail.events import MailboxCaution
from gradientmail.events.base import shown_learners
from gradientmail.events.reporting import in_words, inform
from gradientmail.features.admission.liveness import read_beats, timeout_of
from gradientmail.features.job.keys import out_among
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.main_node.terms import Term, Terms
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.utils.clock import wait_or_sleep
from gradientmail.utils.loop_thread import LoopThread, is_background_thread
from gradientmail.utils.process_marks import was_killed

ANSWER_SECONDS = 10.0
"""The script waits this long for the store to answer."""
QUIET_SECONDS = 3.0
"""A longer wait for other nodes is logged."""


class MainRole:
    """Whether one node is the main node of its run, while it trains and after it has left."""

    def __init__(
        self, syncer: Syncer, shared_state: SharedState, store: Mailbox, thread: LoopThread
    ) -> None:
        """Call it on the training thread, right after joining."""
        self._syncer = syncer
        self._shared_state = shared_state
        self._store = store
        self._thread = thread
        self._poller = syncer.poller
        self._ending = ending_of(self._poller)
        self._clock = syncer.context.clock
        self._run_id = syncer.exchange.run_id
        self._own = Term(syncer.settings.learner, syncer.token)
        self._terms = Terms(syncer.exchange, self._run_id)
        self._term = Term()
        """The newest term that the background thread has read."""
        self._is_following = False
        self._has_looked = threading.Event()
        self._last_answer: bool | None = None
        self._earlier_terms = 0
        """The terms from before this node came to a finished run. It may repeat a failed save."""
        if self._ending.is_due:
            with suppress(GradientMailError, OSError):
                self._earlier_terms, _ = thread.call(self._terms.newest(), ANSWER_SECONDS)

    # While the node trains

    def while_training(self) -> bool:
        """Whether this node has the role now. Only the first call waits for the store."""
        if not self._is_following:
            self._is_following = True
            self._thread.notify(lambda: self._syncer.connection.tasks.start_endless(self._follow()))
            if not is_background_thread():
                self._has_looked.wait(ANSWER_SECONDS)
        may_write = not self._ending.is_out and self._shared_state.failure is None
        return may_write and self._term == self._own

    async def _follow(self) -> None:
        """Follow the terms until cancelled."""
        every = self._syncer.settings.lease_every
        look_at = self._clock.now()
        while True:
            changed = self._poller.changed.next
            # The main node looks too, since another may have taken over while it was paused.
            is_due = self._clock.now() >= look_at
            if is_due or (self._may_begin() and not self._is_held(self._term)):
                look_at = self._clock.now() + every
                with suppress(GradientMailError, OSError):  # the poller reports a failing store
                    await self._look()
            self._has_looked.set()
            await wait_or_sleep(self._clock, look_at - self._clock.now(), changed)

    async def _look(self) -> None:
        """Read the newest term, and begin the next if its node is gone."""
        number, term = await self._terms.newest()
        if not self._is_held(term):
            await self._poller.refresh_leases()  # its node may have joined since the last listing
        is_behind = (term.left_at or 0) > self._poller.next_round  # the end may be due by now
        if self._may_begin() and not (self._is_held(term) or is_behind):
            await self._terms.begin(number + 1, self._own)
            _, term = await self._terms.newest()
        if term == self._own != self._term:
            inform("this node is now the main node")
        self._term = term

    def _may_begin(self) -> bool:
        """Once the end is due, a node without the final model could write after one that has it."""
        return not (self._ending.is_out or self._ending.is_due)

    def _is_held(self, term: Term) -> bool:
        """Whether the term's process is still in the run."""
        if term.learner == self._own.learner:
            return term == self._own
        lives = term.left_at is None and self._poller.roster.lives(term.learner)
        return lives and not was_killed(term.token)

    # After it has left

    def after_leaving(self, *, holds_commit: bool) -> bool:
        """Whether this node has the role for good. The first call may wait for other nodes."""
        poller = self._poller
        is_newest = holds_commit and self._shared_state.rounds_seen + 1 >= poller.next_round
        is_replaced = isinstance(self._shared_state.failure, LearnerReplaced)
        if self._ending.is_out or is_replaced or (self._ending.is_due and not is_newest):
            return False
        if self._last_answer is None:
            self._last_answer = self._ask_store()
        return self._last_answer

    def _ask_store(self) -> bool:
        store = BlockingMailbox(self._store, "gradientmail-main")
        try:
            is_main = store.call(self._decide(Exchange(store.mailbox)))
        except (GradientMailError, OSError) as error:
            # Two nodes that save the final model are better than none.
            is_main = self._ending.is_due or not self._poller.roster.others
            detail = f"the mailbox cannot tell which is the main node ({in_words(error)})"
            advice = f"So is_main is {is_main} here. Check that one node has saved the model"
            caution = MailboxCaution(subject="main node", detail=detail, advice=advice)
            self._syncer.context.emit(caution)
            return is_main
        finally:
            store.stop()
        inform(f"this node is {'' if is_main else 'not '}the main node at its end")
        return is_main

    async def _decide(self, exchange: Exchange) -> bool:
        terms = Terms(exchange, self._run_id)
        next_round = self._poller.next_round
        first_beats: dict[str, int | None] = {}
        tell_at = self._clock.now() + QUIET_SECONDS
        while True:
            async with asyncio.timeout(ANSWER_SECONDS):
                number, term = await terms.newest()
                is_decided = term.left_at is not None and term.left_at >= next_round
                if is_decided and number > self._earlier_terms:
                    return term.token == self._own.token
                beats = await self._awaited(exchange, term)
                # After the leases, since a node commits before it releases its lease.
                if await exchange.readable_round(next_round):
                    return False
                if not beats:
                    own = Term(self._own.learner, self._own.token, next_round)
                    if await terms.begin(number + 1, own):
                        return True
            first_beats = beats | first_beats
            has_renewed = any(beats[node] != first_beats[node] for node in beats)
            if has_renewed or (beats and self._shared_state.signal):
                return False
            if beats and self._clock.now() > tell_at:
                tell_at = math.inf
                inform(f"is_main waits for {shown_learners(list(beats))} to leave or to time out")
            await self._clock.sleep(self._syncer.settings.steady_poll)

    async def _awaited(self, exchange: Exchange, term: Term) -> dict[str, int | None]:
        """Return the live nodes that come before this one, with their newest heartbeats."""
        book = self._poller.roster.book
        keys = await exchange.keys(layout.LEASES)
        book.observe(keys, self._clock.now())
        nodes = book.live().keys() - out_among(keys) - {self._own.learner}
        if self._ending.is_due:
            nodes &= {term.learner}
        prefixes = tuple(map(layout.beats_prefix, filterfalse(node_ids.is_merger, nodes)))
        beats = await read_beats(exchange, [key for key in keys if key.startswith(prefixes)])
        for node, beat in beats.items():
            book.allow(node, book.newest_beat(node) or 0, timeout_of(beat))
        live = book.live()
        return {
            node: book.newest_beat(node)
            for node, beat in beats.items()
            if node in live and not was_killed(beat.token or "")
        }

"""Polls the mailbox for one node: new records, snapshots of a round, leases.

The watch serves the courier, which publishes snapshots and fetches commits, and the syncer, which
closes rounds. Requests cost money, and a GET costs a twelfth of a LIST. So the watch requests
objects by key where it can: the next record, and the live learners' snapshots for the rounds that
the courier or the syncer needs. It polls rarely until the next commit is due (see ``Rhythm``). It
lists leases every other round, or more often if that is needed to notice dead learners.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from gradientmail.clock import Clock, Flag, Signal, wait_or_sleep
from gradientmail.errors import ProtocolError
from gradientmail.events import (
    Event,
    RoundSeen,
    TrainsAlone,
)
from gradientmail.events.reporting import Failures
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import LISTED_ROUNDS, Exchange
from gradientmail.exchange.records import Estimates, RoundRecord
from gradientmail.watching.extensions import extend_leases
from gradientmail.watching.identity import RunIdentity
from gradientmail.watching.pace import mean_loss
from gradientmail.watching.participation import ALONE, Attendance
from gradientmail.watching.progress import Progress
from gradientmail.watching.roster import Roster
from gradientmail.watching.stopping import StopRequests
from gradientmail.watching.timing import (
    LONGEST_PAUSE_SECONDS,
    RECENT,
    CommitWait,
    Rhythm,
    first_grace_seconds,
)

UNKNOWN = Estimates(step=None, quorum=None, sync=None)

ASKED_BY_KEY = 12
"""At most this many snapshots are requested by key at once. For more, a listing is cheaper."""

LISTING_SHARE = 0.1
"""The closer spends at most this share of its time on looking for new learners. Many stale leases
make a listing slow."""

STILL_SECONDS = 5.0
"""If a pause between polls ends this many seconds late, the process counts as suspended."""
BRIEF_SECONDS = 1.0
"""A call's first two retries come within this many seconds each."""
HUNG_SECONDS = 10.0
"""A poll that takes over this many seconds has probably waited for an outage to end."""

SHARE = 3
"""At each poll the closer requests ``1 / SHARE`` of the missing snapshots, in rotation. If it finds
one, it requests the rest, because snapshots tend to arrive together."""


class Watch:
    """This node's view of the run. Used on the loop's thread."""

    always_parallel: frozenset[int] = frozenset()
    """Fragments whose deltas can be parallel whatever the training data; set by the node."""
    gap = 0
    """The most steps between two rounds; set by the node."""
    own_step_seconds = 0.0
    """This learner's seconds per step, known before the first record; set by the courier."""
    transfer_seconds = 0.0
    """Seconds that a round's transfers may take on this node's link; set by the courier."""
    identity: RunIdentity | None = None
    """Set by the node."""
    _is_joining = True
    """True until the first poll has read the records of the rounds before this node's start.
    Those arrive together, and the node could not take part in them."""
    _was_away = False
    """Whether this process was suspended or cut off since it last confirmed its run."""
    _wakes_at = float("inf")
    """The wall-clock time at which the last pause between polls was to end."""
    _woke = (0.0, 0.0)
    """When this process last woke from a suspension, and the seconds that it lasted."""
    _poll_began = 0.0
    _cut_off_at = -float("inf")
    """The end of the last poll that hung or failed, or of the last pause in an outage."""
    _undecided: tuple[Sequence[str], float] | None = None
    """The last listing of leases and its time, until its expired beats have been read."""
    _faster: str | None = None
    """The learner with the most steps in the last round, if it had more than this one."""

    def __init__(
        self,
        exchange: Exchange,
        clock: Clock,
        *,
        learner: str,
        fragments: int,
        poll_interval: float,
        lease_every: float,
        lease_timeout: float,
        announce: Callable[[Event], None],
        listed: Callable[[Sequence[str]], None],
        where: str = "",
    ) -> None:
        """``fragments`` is the run's actual number, and ``where`` names the mailbox in events.

        ``listed`` receives the keys of all leases whenever the watch lists them.
        """
        self._exchange = exchange
        self._clock = clock
        self._learner = learner
        self.poll_interval = poll_interval
        self._lease_every, self._lease_timeout = lease_every, lease_timeout
        self._announce = announce
        self._listed = listed
        self._where = where
        self.roster = Roster(learner, lease_timeout, announce)
        self._leases_listed = self._snapshots_listed = self._record_asked = -float("inf")
        self._listing_seconds = 0.0
        self._hurry_until = -float("inf")
        self._hurried = -1
        self._rhythm, self._wait = Rhythm(poll_interval, clock.now()), CommitWait(poll_interval)
        self._turn = 0
        """The learner polls for one snapshot at a time. This is its place in that rotation."""
        self._closer_turns: dict[int, int] = {}
        """By round, the closer's place in its own rotation. Sharing one could skip learners."""
        self._poke, self.changed = Signal(), Signal()
        self.progress = Progress(exchange, fragments, self._on_record)
        self.snapshots: dict[int, dict[str, bytes]] = {}
        """Raw snapshot records found so far, by round and learner."""
        self.late_snapshots = False
        """Whether the last listing held snapshots of rounds that were already committed."""
        self.undisputed: int | None = None
        """The round that this node alone has claimed; set by its syncer."""
        self._sought: dict[str, int | None] = {}
        self._attendance = Attendance()
        self.stops = StopRequests(fragments)
        self.explain: Callable[[], str] = lambda: "it had published nothing when they closed"
        """Explains why this node missed the last rounds; set by the courier."""

    # Derived from the records

    @property
    def next_round(self) -> int:
        """The first round that is not committed, as far as this node knows."""
        return self.progress.next_round

    @property
    def estimates(self) -> Estimates:
        """The run's timing as of the newest record."""
        latest = self.progress.latest
        return latest.estimates if latest is not None else UNKNOWN

    @property
    def round_seconds(self) -> float:
        """Mean seconds between two records; one poll interval while that is unknown."""
        return self._rhythm.round_seconds or self.poll_interval

    def overdue_seconds(self) -> float:
        """Seconds after which a wait is unusual: 30 polls, or three rounds if longer."""
        return max(30 * self.poll_interval, 3 * self._usual_seconds())

    def takeover_seconds(self) -> float:
        """Seconds that a follower waits for a record; at least ``overdue_seconds``.

        The wait also covers a round that needs a whole gap to reach its quorum, and then stays open
        for the longest grace. On a slow link, it covers the largest fragment's transfers too.
        """
        step = max(self.estimates.step or 0.0, self.own_step_seconds)
        grace = first_grace_seconds(step, gap=self.gap, poll_interval=self.poll_interval)
        closing = self._usual_seconds() + self.transfer_seconds
        return max(self.overdue_seconds(), closing + 2 * grace)

    def _usual_seconds(self) -> float:
        known = self.estimates
        return (known.step or 0.0) + self._usual_quorum_seconds() + (known.sync or 0.0)

    def _usual_quorum_seconds(self) -> float:
        """The average time to a quorum, without the run's startup and without pauses long past."""
        average, step = self.estimates.quorum or 0.0, self.estimates.step
        recent = {number: one.quorum_seconds for number, one in self.progress.history.items()}
        if 0 in recent and step:
            recent[0] = min(recent[0], self.gap * step + self.transfer_seconds)
        elif len(recent) < RECENT:
            return average
        return min(average, max(recent.values()))

    def others_in(self, number: int) -> int:
        """How many other learners' snapshots were found in the round."""
        return len(self.snapshots.get(number, {}).keys() - {self._learner})

    async def wait_past(self, number: int, seconds: float, *flags: Flag) -> None:
        """Wait a poll, or up to ``seconds`` while round ``number`` is open. A flag ends it."""
        ends = self._clock.now() + seconds - self.poll_interval / 2
        while not await wait_or_sleep(self._clock, self.poll_interval, *flags):
            if self.next_round > number or self._clock.now() >= ends:
                return

    # News from the courier and the syncer

    def seek(self, who: str, number: int | None) -> None:
        """Poll for the snapshots of round ``number`` on behalf of ``who``; stop if it is None."""
        if self._sought.get(who) != number:
            self._sought[who] = number
            self._snapshots_listed = self._clock.now()
            self._poke.set()

    def hurry(self, number: int, polls: float) -> None:
        """Poll four times as often, because the commit of round ``number`` is expected soon.

        This lasts for ``polls`` poll intervals at most. If this node closes the round and few
        snapshots are missing, it polls eight times as often.
        """
        if number >= self.next_round:
            self._hurried = number
            self._hurry_until = self._clock.now() + polls * self.poll_interval
            self._poke.set()

    def found_snapshot(self, number: int, learner: str, record: bytes) -> None:
        """Remember a snapshot record, which may be this node's own."""
        if number >= self.next_round and self.snapshots.get(number, {}).get(learner) != record:
            self.snapshots.setdefault(number, {})[learner] = record
            self.changed.set()

    def forget_others(self, number: int) -> None:
        """Forget the other learners' snapshots of this round: they may have published new ones."""
        mine = self.snapshots.get(number, {}).get(self._learner)
        self.snapshots[number] = {} if mine is None else {self._learner: mine}

    # Reading the mailbox

    async def confirm_run(self, *, doubted: bool = False) -> bool:
        """Return False if another run has replaced this node's, which also stops the node."""
        doubted, self._was_away = doubted or self._was_away or self._has_overslept(), False
        return self.identity is None or await self.identity.confirm(doubted=doubted)

    def _has_overslept(self) -> bool:
        """Whether the current poll, or the pause before it, should have ended long ago."""
        return (self._clock.wall() or 0.0) > self._wakes_at + STILL_SECONDS

    async def refresh_leases(self) -> None:
        """List the leases now and report the learners that came and went."""
        began = self._clock.now()
        keys = await self._exchange.keys(layout.LEASES)
        self._listing_seconds = self._clock.now() - began
        self.observe_leases(keys)
        self._listed(keys)
        while self._undecided is not None:
            beats, mailbox = self.roster.lapsed(self._undecided[1]), self._exchange.mailbox
            await extend_leases(beats, self.roster, mailbox, self._clock, self._lease_timeout)
            if self._undecided is not None:
                self._update_roster(*self._undecided)

    async def look_for_newcomers(self) -> None:
        """List the leases if their last listing was over a poll before the open round began."""
        now = self._clock.now()
        fresh = self._rhythm.waited(now) + self.poll_interval
        if now - self._leases_listed > max(fresh, self._listing_seconds / LISTING_SHARE):
            await self.refresh_leases()

    def observe_leases(self, keys: Iterable[str]) -> None:
        """Update the live learners from a fresh listing of all leases."""
        now, keys = self._clock.now(), tuple(keys)
        self.stops.observe(keys, self.progress.latest)
        self._leases_listed = now
        self.roster.book.observe(keys, now)
        self._update_roster(keys, now)

    def _update_roster(self, keys: Sequence[str], now: float) -> None:
        self._undecided = (keys, now) if self.roster.lapsed(now) else None
        if self._undecided is not None:
            self._poke.set()
        elif self.roster.update(keys, now, self.progress.history.values()):
            self.changed.set()

    async def list_snapshots(self, number: int) -> None:
        """List and read the round's snapshots, including those of unknown learners."""
        self._snapshots_listed = self._clock.now()
        listed = await self._exchange.snapshots(number - LISTED_ROUNDS)
        self.late_snapshots = any(found < self.next_round for found, _ in listed)
        seen = self.snapshots.get(number, {})
        missing = [who for found, who in listed if found == number and who not in seen]
        await self._ask_all(number, missing)

    async def look_for_missing(self, number: int) -> None:
        """Request all missing snapshots of the round, by key or by listing if that is cheaper."""
        missing = self._missing(number)
        if len(missing) > ASKED_BY_KEY:
            await self.list_snapshots(number)
        else:
            await self._ask_all(number, missing)

    async def run(self) -> None:
        """Poll until cancelled. If a poll fails, report it and continue."""
        self.stops.begin(self.progress.latest)
        self._attendance = Attendance(self.always_parallel)  # forgets the rounds before joining
        failures = Failures(self._announce)
        while True:
            poke, self._poll_began = self._poke.next, self._clock.now()
            try:
                await self._poll()
                if self._clock.now() - self._poll_began > HUNG_SECONDS:
                    self._cut_off_at = self._clock.now()
            except Exception as error:
                failures.failed("poll", error, self.next_round)
                self._cut_off_at = self._clock.now()
            else:
                failures.worked("poll")
            # The wall clock is used, because the monotonic one stops while a machine sleeps.
            pause, began = self._pause(), self._clock.wall() or 0.0
            self._wakes_at = began + pause
            await wait_or_sleep(self._clock, pause, poke)
            if (over := (self._clock.wall() or 0.0) - began - pause) > STILL_SECONDS:
                self._woke, self._was_away = (self._clock.now(), over), True

    def note_outage(self, retry_seconds: float) -> None:
        """Note that a call has failed, and is retried after this pause. A brief one is ignored."""
        if retry_seconds > BRIEF_SECONDS:
            self._was_away = True
            self._cut_off_at = max(self._cut_off_at, self._clock.now() + retry_seconds)

    def was_cut_off(self) -> bool:
        """Whether the current poll has hung, or a recent poll or other call has failed."""
        now = self._clock.now()
        is_recent = now - self._cut_off_at < self.overdue_seconds()
        return is_recent or now - self._poll_began > HUNG_SECONDS

    def stood_still(self) -> float:
        """The seconds for which this process was suspended, if that ended just now; else 0."""
        at, seconds = self._woke
        return seconds if self._clock.now() - at < STILL_SECONDS + self.poll_interval else 0.0

    def _pause(self) -> float:
        now = self._clock.now()
        if now < self._hurry_until and self._hurried >= self.next_round:
            missing = self._missing(self.next_round) if self._closing(self.next_round) else []
            # A closer that requests only one snapshot per poll can afford more polls.
            return self.poll_interval / (8 if 0 < len(missing) <= SHARE else 4)
        return self._rhythm.pause(now + self._lead())

    def _lead(self) -> float:
        """How many seconds before the next commit the learner starts to poll for others' snapshots.

        A learner that has not yet published for the round must notice when the round reaches its
        quorum. Once it sees the commit, it is too late to publish.
        """
        latest = self.progress.latest
        if latest is None or self._sought.get("learner") != self.next_round:
            return 0.0
        closing = latest.grace_seconds + (latest.estimates.sync or 0.0)
        # ``Rhythm`` starts to poll early enough to cover a lead of one poll interval or less.
        return closing if closing > self.poll_interval else 0.0

    async def _poll(self) -> None:
        now = self._clock.now()
        if now - self._record_asked >= self._record_cadence():
            self._record_asked = now
            was_blocked = self.progress.blocked is not None
            try:
                await self.progress.read_next()
            except ProtocolError:
                if not was_blocked and not await self.confirm_run(doubted=True):
                    return
                await self._poll_others()  # leases are read even if a record cannot be
                raise
            finally:
                self._is_joining = False
        await self._poll_others()

    async def _poll_others(self) -> None:
        now = self._clock.now()
        if self._learner in self.snapshots.get(self.next_round, {}):
            self._wait.begin(now)
        if self._leases_due(now) or self._wait.needs_check(now, self._leases_listed):
            await self.refresh_leases()
        await self._tell_who_is_missing()
        sought = {number for number in self._sought.values() if number is not None}
        for number in sorted(sought):
            await self._poll_snapshots(number)

    async def _tell_who_is_missing(self) -> None:
        """Report live learners that are in none of the last rounds, and a run with one learner.

        It lists leases first, since a learner that has left is not missing.
        """
        if not (self._attendance.suspects or self._attendance.may_be_alone):
            return
        await self.refresh_leases()
        if self.roster.add_left_over(self._attendance.suspects & self.roster.present):
            self.changed.set()
        if self._attendance.is_alone(self.roster.present, self._learner):
            self._announce(TrainsAlone(learner=self._learner, rounds=ALONE, mailbox=self._where))
        for event in self._attendance.missing(self.roster.present, self._learner, self.explain):
            self._announce(event)

    def _closing(self, number: int) -> bool:
        """Whether this node's syncer collects the round's snapshots.

        It does so while it closes that round, and while it commits the one before.
        """
        return any(who != "learner" and sought == number for who, sought in self._sought.items())

    def _record_cadence(self) -> float:
        """Seconds between requests for the next record; longer while this node is the closer."""
        if self.undisputed != self.next_round:
            return 0.0
        quarter = (self._rhythm.round_seconds or 0.0) / 4
        return max(4 * self.poll_interval, min(quarter, LONGEST_PAUSE_SECONDS))

    async def _poll_snapshots(self, number: int) -> None:
        """Request some of the missing snapshots. If one of them exists, request the rest."""
        now = self._clock.now()
        if self._closing(number):
            await self._poll_as_closer(number, now)
        # A learner only needs to know whether the round is about to close, so it polls only when
        # the round is due.
        elif not self._rhythm.due_in(now + self._lead()):
            one = self._next_missing(number)
            if one is not None and (await self._ask(number, one) or await self._ask_faster(number)):
                await self.look_for_missing(number)

    async def _ask_faster(self, number: int) -> bool:
        """Request the fastest learner's snapshot, which probably arrives first.

        Polling the learners in rotation might get to that learner too late.
        """
        who = self._faster
        if who is None or number != self.next_round or self.others_in(number):
            return False
        return len(self.roster.live) > 2 and await self._ask(number, who)

    async def _poll_as_closer(self, number: int, now: float) -> None:
        missing = self._missing(number)
        share = -(-len(missing) // SHARE)
        if missing and share <= ASKED_BY_KEY:
            turn = (self._closer_turns.get(number, 0) + share) % len(missing)
            self._closer_turns[number] = turn
            turned = missing[turn:] + missing[:turn]
            if await self._ask_all(number, turned[:share]):
                await self._ask_all(number, turned[share:])
        if now - self._snapshots_listed >= self._snapshots_cadence(len(missing)):
            await self.list_snapshots(number)

    def _missing(self, number: int) -> list[str]:
        """The other live learners, in order, without a known snapshot in the round."""
        seen = self.snapshots.get(number, {})
        return [who for who in self.roster.ordered if who not in seen and who != self._learner]

    def _next_missing(self, number: int) -> str | None:
        """The next of the missing learners, in rotation."""
        seen = self.snapshots.get(number, {})
        for _ in self.roster.ordered:
            self._turn = (self._turn + 1) % len(self.roster.ordered)
            one = self.roster.ordered[self._turn]
            if one not in seen and one != self._learner:
                return one
        return None

    async def _ask_all(self, number: int, learners: Sequence[str]) -> bool:
        """Request these learners' snapshots, and return whether any exists."""
        return any(await asyncio.gather(*(self._ask(number, learner) for learner in learners)))

    async def _ask(self, number: int, learner: str) -> bool:
        record = await self._exchange.snapshot(number, learner)
        if record is not None:
            self.found_snapshot(number, learner, record)
        return record is not None

    def _leases_due(self, now: float) -> bool:
        """Whether to list leases: every other round while rounds are on time.

        If a lease has expired or a round is late, the leases are listed at once. While a round
        stays late, they are listed more often. So if a learner died before a round was due, the
        round is delayed by one lease timeout at most. The leases are also listed whenever this node
        renews its own.
        """
        listed, late_at = self._leases_listed, self._rhythm.late_at
        usual, waited = self.round_seconds, self._rhythm.waited(now)
        if self._undecided is not None or self.roster.book.has_lost(now):
            return True
        if now < late_at:
            pause = min(2 * usual, 1.5 * self._lease_every)
        elif listed < late_at:
            return True
        else:  # the lease book would mistake a longer pause for an outage, and extend all leases
            pause = min(max(usual / 2, waited / 16), self._lease_timeout / 4)
        return now - listed >= max(pause, self.poll_interval)

    def _snapshots_cadence(self, missing: int) -> float:
        """Seconds between listings of snapshots.

        A listing finds the snapshots of learners whose leases this node has not seen. If many
        snapshots are missing, it is also cheaper than requesting them by key.
        """
        usual = self._rhythm.round_seconds or 2 * self.poll_interval
        if missing > SHARE * ASKED_BY_KEY:
            return max(self.poll_interval, usual / 8)
        waited = self._rhythm.waited(self._clock.now())
        return max(1.5 * usual, 4 * self.poll_interval, min(waited / 16, self._lease_every))

    def _on_record(self, record: RoundRecord) -> None:
        self._was_away |= self._has_overslept()
        for number in [n for n in self.snapshots if n <= record.round]:
            del self.snapshots[number]
        self._closer_turns = {n: at for n, at in self._closer_turns.items() if n > record.round}
        self._announce(seen(record))
        steps = {self._learner: 0} | {part.learner: part.steps for part in record.participants}
        fastest = max(steps, key=steps.__getitem__)
        self._faster = None if fastest == self._learner else fastest
        self.roster.observe_round(record)
        self._wait.end(self._clock.now())
        if not self._is_joining:
            self._rhythm.advance(self._clock.now())
            self._attendance.observe(record, self.roster.present)
        parallel = self._attendance.parallel(record)
        if parallel is not None:
            self._announce(parallel)
        self._attendance.notice_alone(record, self.roster.present, self._learner)
        self.stops.decide(record)
        self.changed.set()


def seen(record: RoundRecord) -> RoundSeen:
    """The event for a record."""
    return RoundSeen(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        learners=tuple(part.learner for part in record.participants),
        rejected=record.rejected,
        cosine=record.cosine,
        loss=mean_loss([record], most=32),
    )

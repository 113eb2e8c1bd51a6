"""The protocol, broken on purpose in one place at a time.

Each breakage is a patch of the shipped code, a scenario under which it matters, and the invariant
that must tell. ``test_breakages.py`` runs them all.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest
from tests.simulation.endings import BY_LENGTH, ON_REQUEST
from tests.simulator.scenarios import Fault, NodeScenario, Scenario, Strike
from tests.simulator.store import Connection

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.merging.scaled import ScaledMerge
from gradientmail.arithmetic.operations import squares_of_each
from gradientmail.core.algorithm.merge import Merge, contribution_weight
from gradientmail.core.algorithm.merge_rules import WeightedMean
from gradientmail.core.exchange import layout, payload_cache
from gradientmail.core.exchange.lease import Lease
from gradientmail.core.exchange.lease_book import LeaseBook
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.aligner import Aligner
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer import deltas
from gradientmail.core.syncer import round as round_module
from gradientmail.core.syncer.aggregation import cleaner, election
from gradientmail.core.syncer.aggregation import collector as collecting
from gradientmail.core.syncer.aggregation.cleaner import Cleaner
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import Election
from gradientmail.core.syncer.aggregation.outer_state import OuterStateCache
from gradientmail.core.syncer.aggregation.update_rule import UpdateRule
from gradientmail.core.syncer.commits import store_step
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.polling import roster
from gradientmail.core.syncer.polling.roster import Roster
from gradientmail.core.syncer.publisher import Publisher
from gradientmail.errors import LearnerReplaced
from gradientmail.features.history.retention import KeptVersions
from gradientmail.features.job.run_end import RunEnd
from gradientmail.features.metrics import best
from gradientmail.features.recipes.rule import RecipeRule
from gradientmail.features.timing.controller import capacity_of
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.records import ExtendedExchange, ExtendedRound, ExtendedSnapshot
from gradientmail.node.run import ExtendedRun
from gradientmail.node.running_node import JobNode
from gradientmail.verification.reading import memory

type Patch = Callable[[pytest.MonkeyPatch], None]

LINK = Connection(latency_seconds=0.2, jitter_seconds=0.3)
TWO = DiLoCo(sync_every=4, fragments=2, quorum_size=2)
FAST = DiLoCo(sync_every=4, fragments=2)
UNGUARDED = replace(TWO, momentum_warmup=0)


def scenario(
    algorithm: DiLoCo = FAST, nodes: int = 2, *faults: Fault, seconds: float = 40.0, **options: Any
) -> Scenario:
    """A short life of a few nodes."""
    names = tuple(NodeScenario(f"n{number}", connection=LINK) for number in range(nodes))
    return replace(Scenario(algorithm, names, faults, seconds=seconds), **options)


VANDALS = tuple(Fault(at, "vandal", 0) for at in (3.0, 5.0, 8.0, 12.0, 15.0, 18.0, 21.0, 24.0))


@dataclass(frozen=True)
class Breakage:
    """One thing done wrong."""

    name: str
    patch: Patch
    told_by: str
    """The invariant that must tell."""
    scenario: Scenario


def commits_over_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    async def commit(self: ExtendedExchange, record: ExtendedRound) -> ExtendedRound:
        await self.mailbox.delete([layout.round_key(record.round)])
        await self.mailbox.put_if_absent(layout.round_key(record.round), record.to_bytes())
        return record

    monkeypatch.setattr(ExtendedExchange, "commit", commit)


def sweeps_a_round_early(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Cleaner._retention
    monkeypatch.setattr(Cleaner, "_retention", lambda self, last: original(self, last + 1))


def sweeps_the_version_before(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Cleaner._known_keys

    async def known(self: Cleaner, closing: Any) -> list[str]:
        before = self._context.poller.commit_log.history.get(
            closing.collector.round - self._fragments
        )
        return [
            *await original(self, closing),
            *(ref.key for ref in (before.payloads if before else ())),
        ]

    monkeypatch.setattr(Cleaner, "_known_keys", known)


async def _nothing(*_: object) -> None:
    """Leave it all."""


def never_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cleaner, "_clean", _nothing)
    never_sweeps_thoroughly(monkeypatch)


def never_sweeps_thoroughly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cleaner, "_clean_thoroughly", _nothing)


def _accepts(reason: str) -> Patch:
    original = collecting.judge

    def judge(record: Any, **options: Any) -> tuple[str, str] | None:
        verdict = original(record, **options)
        return None if verdict is not None and verdict[0] == reason else verdict

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(collecting, "judge", judge)

    return patch


def counts_zero_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    _accepts("zero_steps")(monkeypatch)
    original = ExtendedRun.weight
    monkeypatch.setattr(
        ExtendedRun, "weight", lambda *counts, **how: original(*counts, **how) or 1.0
    )
    monkeypatch.setattr(
        "gradientmail.core.syncer.aggregation.round_record.contribution_weight",
        lambda *counts: contribution_weight(*counts) or 1.0,
    )
    monkeypatch.setattr(
        "gradientmail.features.timing.controller.capacity_of",
        lambda record: capacity_of(replace(record, steps=record.steps or 1)),
    )


def counts_late_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    compute = round_module.compute
    collectors: dict[tuple[str, int], Collector] = {}

    def note_collector(collector: Collector, *rest: Any) -> Any:
        collectors[collector.context.learner, collector.round] = collector
        return compute(collector, *rest)

    async def add_late_snapshots(context: Any, round_number: int, step: Any) -> Any:
        exchange = context.exchange
        collector = collectors[context.learner, round_number]
        for number, learner in await exchange.snapshots():
            if number == round_number and learner not in collector.accepted:
                raw = await exchange.snapshot(number, learner)
                if raw is not None:
                    collector.accepted[learner] = late = ExtendedSnapshot.from_bytes(raw)
                    listed = replace(
                        collector.participants[0],
                        learner=learner,
                        steps=late.steps,
                        tokens=late.tokens,
                        local_step=late.local_step,
                    )
                    both = (*collector.participants, listed)
                    collector.participants = tuple(sorted(both, key=lambda part: part.learner))
        return await store_step(context, round_number, step)

    monkeypatch.setattr(round_module, "compute", note_collector)
    monkeypatch.setattr(
        "gradientmail.node.plugins.Plugins", partial(Plugins, store_step=add_late_snapshots)
    )


def skips_the_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    def opened(stored: memoryview, ref: Any, payload_layout: Any, *rest: Any) -> Payload:
        return Payload(ref, stored, payload_layout.check(stored))

    def checked(*_: object) -> None:
        """Believe it."""

    monkeypatch.setattr(payload_cache, "_open", opened)
    monkeypatch.setattr(payload_cache, "_check", checked)


def merges_what_is_not_finite(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(self: Collector, payload: Payload) -> Any:
        tensors = self.fragment.delta_in(payload)
        squares = squares_of_each(self.context.device, tensors, self.fragment.specs)
        return {name: total if math.isfinite(total) else 1.0 for name, total in squares.items()}

    monkeypatch.setattr(Collector, "_measure", measure)
    monkeypatch.setattr(ScaledMerge, "rule_for", lambda *_: WeightedMean())  # else NaN factors
    monkeypatch.setattr(Merge, "cosine", lambda *_: None)  # nor the cosine


def applies_a_delta_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ExtendedRun.merge

    def merge(
        self: ExtendedRun,
        device: Any,
        fragment: Any,
        parts: Any,
        take: Any,
        facts: Any,
        **state: Any,
    ) -> Any:
        parts = list(parts)
        return original(
            self,
            device,
            fragment,
            parts if take is memory else parts + parts[-1:],
            take,
            facts,
            **state,
        )  # not verify

    monkeypatch.setattr(ExtendedRun, "merge", merge)


def drops_momentum_on_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    async def outer(self: OuterStateCache, record: ExtendedRound, _: Any) -> Payload | None:
        return self._outers.get(record.fragment)

    monkeypatch.setattr(OuterStateCache, "_outer", outer)


def keeps_its_state_while_others_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    original = OuterStateCache._outer

    async def outer(self: OuterStateCache, record: ExtendedRound, fragment: Any) -> Payload | None:
        return self._outers.get(record.fragment) or await original(self, record, fragment)

    monkeypatch.setattr(OuterStateCache, "_outer", outer)
    monkeypatch.setattr(OuterStateCache, "clear", lambda _: None)


def adopts_without_comparing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_module, "_payload_keys", lambda _: set())


def trusts_stale_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaseBook, "live", lambda book: dict.fromkeys(book._seen, 1e300))


def trusts_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    original = LeaseBook.live
    monkeypatch.setattr(LeaseBook, "live", lambda book: original(book) if book._now < 10 else {})


def reuses_a_beat(monkeypatch: pytest.MonkeyPatch) -> None:
    async def renew(self: Lease) -> bool:
        return await self._put(self.beat)

    monkeypatch.setattr(Lease, "renew", renew)


def keeps_old_beats(monkeypatch: pytest.MonkeyPatch) -> None:
    async def remove(self: Lease, numbers: Iterable[int]) -> None:
        """Leave them."""

    monkeypatch.setattr(Lease, "_remove", remove)


def sweeps_live_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    def at_once(timeout: float) -> float:
        del timeout
        return 0.0

    monkeypatch.setattr(roster, "kept_seconds", at_once)


def sweeps_leases_without_a_note(monkeypatch: pytest.MonkeyPatch) -> None:
    async def sweep(mailbox: Mailbox, beats: Sequence[str]) -> None:
        await mailbox.delete(beats)

    monkeypatch.setattr(cleaner, "clean_beats", sweep)


def never_sweeps_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody(self: Roster) -> list[str]:
        del self
        return []

    monkeypatch.setattr(Roster, "silent_beats", nobody)


def writes_the_record_first(monkeypatch: pytest.MonkeyPatch) -> None:
    async def store(self: PayloadCache, sealed: Any) -> Payload:
        payload = self.hold(sealed.ref, sealed.buffer, sealed.layout)
        data = bytes(sealed.stored)

        async def later() -> None:
            await asyncio.sleep(1.0)
            await self.mailbox.put_if_absent(sealed.ref.key, data)

        task = asyncio.ensure_future(later())
        _running.add(task)
        task.add_done_callback(_running.discard)
        return payload

    monkeypatch.setattr(PayloadCache, "store", store)


_running: set[asyncio.Task[None]] = set()


def claims_before_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ExtendedExchange.commit

    async def commit(self: ExtendedExchange, record: ExtendedRound) -> ExtendedRound:
        await self.claim(record.round + 1, 1, record.participants[0].learner)
        return await original(self, record)

    monkeypatch.setattr(ExtendedExchange, "commit", commit)


class Forgetful(str):
    """An id that its owner does not recognize."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return False

    __hash__ = str.__hash__


def forgets_its_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Election.__init__

    def init(self: Election, learner: str, *arguments: Any, **options: Any) -> None:
        original(self, Forgetful(learner), *arguments, **options)

    monkeypatch.setattr(Election, "__init__", init)


def never_takes_over(monkeypatch: pytest.MonkeyPatch) -> None:
    original = election.decide

    def decide(facts: election.ElectionFacts) -> election.Turn:
        return original(facts._replace(is_vacant=False, aggregator_lives=True, waited=0.0))

    monkeypatch.setattr(election, "decide", decide)


def counts_steps_again(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Aligner.align

    def align(self: Aligner, arrival: Any) -> None:
        original(self, arrival)
        own = self._counts.fragments[arrival.record.fragment]
        own.base_steps = 0
        own.base_tokens = 0

    monkeypatch.setattr(Aligner, "align", align)


def measures_from_its_own_parameters(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Aligner.align

    def align(self: Aligner, arrival: Any) -> None:
        original(self, arrival)
        for name, row in self._shared_state.anchors[arrival.record.fragment].arrays.items():
            row[0] += 1.0
            del name

    monkeypatch.setattr(Aligner, "align", align)


def publishes_nan(monkeypatch: pytest.MonkeyPatch) -> None:
    class Blind:
        sqrt = math.sqrt

        @staticmethod
        def isfinite(value: float) -> bool:
            del value
            return True

    monkeypatch.setattr(deltas, "math", Blind)


def makes_the_delta_of_a_snapshot_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """It was written over the copy of the parameters, so that the second one is these."""
    original = Publisher._make_delta

    def make(self: Publisher, outgoing: Outgoing) -> deltas.DeltaPayload:
        original(self, outgoing)
        return original(self, outgoing)

    monkeypatch.setattr(Publisher, "_make_delta", make)


def stays_where_it_is_when_it_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    def settle(self: ExtendedLearner) -> None:
        """Keep the local parameters."""

    monkeypatch.setattr(ExtendedLearner, "settle", settle)


def blocks_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Lease.acquire

    async def acquire(self: Lease) -> None:
        if await self._mailbox.list(layout.beats_prefix(self._learner)):
            raise LearnerReplaced("somebody has this id")
        await original(self)

    monkeypatch.setattr(Lease, "acquire", acquire)


def weighs_by_tokens_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    for rule in (UpdateRule, RecipeRule):

        async def weigh(self: UpdateRule, parts: Any, original: Any = rule.weigh) -> list[Any]:
            weighed = await original(self, parts)
            return [replace(part, weight=float(part.tokens)) for part in weighed]

        monkeypatch.setattr(rule, "weigh", weigh)


def _commits(change: Callable[[ExtendedRound], ExtendedRound]) -> Patch:
    original = ExtendedExchange.commit

    async def commit(self: ExtendedExchange, record: ExtendedRound) -> ExtendedRound:
        return await original(self, change(record))

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(ExtendedExchange, "commit", commit)

    return patch


def names_another_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    original = payload_cache.sha256_hex

    def hashed(data: memoryview) -> str:
        return original(memoryview(bytes(data) + b"salt"))

    monkeypatch.setattr(payload_cache, "sha256_hex", hashed)


def leaves_before_the_last_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobNode, "_await_last_round", _nothing)


def leaves_without_a_seal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leaving node seals nothing, although a closer may not know that the end is due."""

    async def seal(ending: RunEnd) -> None:
        ending._note_barred(ending._commit_log.next_round)

    monkeypatch.setattr(RunEnd, "seal", seal)


def names_a_swept_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(best, "replace", lambda offer, **_: offer)


def sweeps_the_best_state(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_round(*_: object) -> int:
        return -1

    monkeypatch.setattr(KeptVersions, "_best_round", no_round)


def at(seconds: float, kind: Any, node: int, lasting: float = 10.0, **options: Any) -> Fault:
    """A fault, shorter to write."""
    return Fault(seconds, kind, node, lasting, **options)


LATE = Scenario(
    replace(FAST, momentum_warmup=0),
    tuple(
        NodeScenario(f"n{n}", step_seconds=1.0 + 0.13 * n, connection=Connection(0.4, 0.8))
        for n in range(4)
    ),
    seconds=80.0,
)
SOLO = replace(
    scenario(FAST, 1, at(11.0, "crash", 0, 1.0), seconds=20.0), nodes=(NodeScenario("n0"),)
)
RACE = scenario(
    FAST,
    3,
    *(at(10.0 + 30 * n, "pause", n % 3, 25.0) for n in range(4)),
    seconds=140.0,
)
STRUCK = scenario(
    FAST,
    2,
    strikes=tuple(Strike(0, call, "pause after") for call in range(100, 600, 29)),
    seconds=120.0,
)
TURNS = scenario(
    FAST, 2, *(at(10.0 + 35 * n, "pause", n % 2, 25.0) for n in range(5)), seconds=180.0
)
TAKEOVER = scenario(FAST, 2, at(13.3, "crash", 0, 5.0), at(30.0, "crash", 1, 5.0), seconds=60.0)
LONG = Scenario(
    FAST,
    (NodeScenario("n0", step_seconds=60.0), NodeScenario("n1", step_seconds=60.0)),
    (Fault(400.0, "crash", 1, again=False),),
    seconds=6600.0,
    poll_interval=10.0,
    lease_every=60.0,
    lease_timeout=120.0,
)
GONE = scenario(
    replace(TWO, quorum_size=3), 3, at(12.0, "crash", 2, 1.0, again=False), seconds=200.0
)
UNAWARE_CLOSER = replace(ON_REQUEST, faults=(*ON_REQUEST.faults, at(8.0, "pause", 0, 40.0)))
LONG_EVALUATIONS = Scenario(
    replace(FAST, keep_every=1000),
    (NodeScenario("steady"), NodeScenario("busy", step_seconds=0.5, evaluation_seconds=30.0)),
    seconds=50.0,
    evaluate_every=20,
)

BREAKAGES = [
    Breakage("leaves before the end", leaves_before_the_last_round, "end", BY_LENGTH),
    Breakage("leaves without a seal", leaves_without_a_seal, "end", UNAWARE_CLOSER),
    Breakage("names a swept state", names_a_swept_state, "deletes", LONG_EVALUATIONS),
    Breakage("sweeps the best state", sweeps_the_best_state, "deletes", scenario(evaluate_every=1)),
    Breakage("commits without put-if-absent", commits_over_a_record, "told", RACE),
    Breakage("sweeps one round too early", sweeps_a_round_early, "deletes", TAKEOVER),
    Breakage("sweeps the version before", sweeps_the_version_before, "deletes", scenario()),
    Breakage("never sweeps", never_sweeps, "leftovers", scenario(seconds=80.0)),
    Breakage("never sweeps thoroughly", never_sweeps_thoroughly, "tidy", TAKEOVER),
    Breakage("skips the base version", _accepts("stale"), "bases", scenario(TWO, 2, *VANDALS)),
    Breakage("skips the schema", _accepts("schema"), "bases", scenario(TWO, 2, *VANDALS)),
    Breakage(
        "skips the zero-step check", counts_zero_steps, "bases", scenario(UNGUARDED, 2, *VANDALS)
    ),
    Breakage("counts a late snapshot", counts_late_snapshots, "commits", LATE),
    Breakage("skips the hash", skips_the_hash, "snapshots", scenario(TWO, 2, *VANDALS)),
    Breakage("merges NaN", merges_what_is_not_finite, "commits", scenario(UNGUARDED, 2, *VANDALS)),
    Breakage("applies a delta twice", applies_a_delta_twice, "commits", scenario(TWO)),
    Breakage("drops momentum on takeover", drops_momentum_on_takeover, "commits", TAKEOVER),
    Breakage("keeps state from before", keeps_its_state_while_others_commit, "commits", TURNS),
    Breakage("adopts without comparing", adopts_without_comparing, "told", STRUCK),
    Breakage("trusts a stale lease for ever", trusts_stale_leases, "progress", GONE),
    Breakage("trusts nobody", trusts_nobody, "lives", scenario()),
    Breakage("reuses a beat", reuses_a_beat, "lives", scenario()),
    Breakage("keeps old beats", keeps_old_beats, "leases", scenario()),
    Breakage("sweeps a live lease", sweeps_live_leases, "deletes", scenario()),
    Breakage("sweeps a lease without a note", sweeps_leases_without_a_note, "deletes", LONG),
    Breakage("never sweeps leases", never_sweeps_leases, "leases", LONG),
    Breakage("writes records before payloads", writes_the_record_first, "order", scenario()),
    Breakage("claims before it commits", claims_before_the_commit, "order", scenario()),
    Breakage("forgets its claim", forgets_its_claim, "progress", SOLO),
    Breakage("never takes over", never_takes_over, "progress", TAKEOVER),
    Breakage("counts steps again", counts_steps_again, "counts", scenario()),
    Breakage(
        "makes a delta again",
        makes_the_delta_of_a_snapshot_again,
        "deltas",
        scenario(replace(FAST, mixing=0.25)),
    ),
    Breakage("moves its anchor", measures_from_its_own_parameters, "anchors", scenario()),
    Breakage("leaves unsettled", stays_where_it_is_when_it_leaves, "convergence", scenario()),
    Breakage("blocks restarts", blocks_restarts, "nodes", SOLO),
    Breakage("weighs by tokens alone", weighs_by_tokens_alone, "participants", scenario()),
    Breakage(
        "skips a version",
        _commits(lambda record: replace(record, version=record.version + 1)),
        "versions",
        scenario(),
    ),
    Breakage("commits a round again", commits_over_a_record, "records", RACE),
    Breakage("names another hash", names_another_hash, "payloads", scenario()),
    Breakage(
        "publishes NaN", publishes_nan, "snapshots", scenario(TWO, 2, at(17.5, "not_finite", 1))
    ),
]

"""Chooses each round's version of the model's state, and deletes those that no kept round names."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

from gradientmail.core.exchange.records import Fields, RoundRecord, SnapshotRecord
from gradientmail.core.run import Run
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.retention import Retention
from gradientmail.features.model_state.fields import (
    StateManifest,
    StateRecord,
    StateRound,
    StateSnapshot,
)
from gradientmail.features.model_state.keys import BLOBS_STATES, parse_state_key
from gradientmail.features.model_state.stored_state import newest_state, state_after

type Records = Sequence[RoundRecord | None]


class StateChoice:
    """The aggregator's part in sharing the model's state."""

    def __init__(
        self, context: Context, whole_records: Callable[[Retention], Awaitable[Records]]
    ) -> None:
        """``whole_records`` reads the records of the rounds whose parameters are kept."""
        self._context = context
        self._whole_records = whole_records

    def round_fields(self, collector: Collector) -> Fields:
        """Choose the version that the round's record names, among the merged snapshots' offers."""
        context = self._context
        parts = (part for part in collector.participants if part.merged_share)
        merged = [StateSnapshot.of(collector.accepted[part.learner]) for part in parts]
        old = newest_state(context.run.manifest, context.poller.commit_log.history.values())
        state = state_after(old, (snapshot.state for snapshot in merged))
        source = state.learner if state and state != old else None
        return {"state": state, "lacks_state": _lacks_state(collector.previous, merged, source)}

    async def clean(
        self, retention: Retention, snapshots: Collection[SnapshotRecord] | None
    ) -> None:
        """Delete the replaced versions, and the offers that have lost. It takes a listing."""
        if snapshots is not None and not any(
            one.final and StateSnapshot.of(one).state for one in snapshots
        ):
            return
        context = self._context
        latest = context.poller.commit_log.latest
        if latest is not None and StateRound.of(latest).state is not None:
            keys = await context.exchange.keys(BLOBS_STATES)
            states = kept_states(context.run, await self._whole_records(retention))
            await context.exchange.delete(_stale_states(states, keys))


def kept_states(run: Run, records: Records) -> set[StateRecord]:
    """Return the run's first state and those of ``records``; none if a record is unreadable."""
    if not all(records):
        return set()
    named = (StateRound.of(record).state for record in records if record)
    return set(filter(None, (StateManifest.of(run.manifest).state, *named)))


def _stale_states(states: Collection[StateRecord], keys: Iterable[str]) -> list[str]:
    """Return the ``keys`` of states that no kept round names, and that no round can accept."""
    newest = max((state.number for state in states), default=-1)
    needed = {state.payload.key for state in states}
    numbers = ((key, parse_state_key(key)) for key in keys if key not in needed)
    return [key for key, number in numbers if number is not None and number <= newest]


def _lacks_state(
    previous: RoundRecord | None, merged: list[StateSnapshot], source: str | None
) -> bool:
    """Whether the state is out of date after a round that takes a new one from ``source``.

    A refused copy is missed until a newer one, or another node's, takes its place.
    """
    refused = {snapshot.learner for snapshot in merged if snapshot.lacks_state}
    if source is not None:
        return source in refused
    return bool(refused) or (previous is not None and StateRound.of(previous).lacks_state)

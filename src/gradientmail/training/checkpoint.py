"""``Session.state_dict`` and ``load_state_dict``: a restarted node resumes as if it had paused.

The state holds the node's counters, its locally trained parameters, and the number of the version
that each fragment started from. On loading, a fragment without a newer commit keeps its local
steps. Any other fragment gets the newest commit, mixed with the saved parameters if ``mixing`` is
set. ``carry`` does not apply on loading: it needs the last snapshot, and the state has none.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gradientmail.backend.base import Array, Backend, Parameters
from gradientmail.events import NothingShared, StateRestored, StepsDropped
from gradientmail.exchange.records import RoundRecord
from gradientmail.run import Fragment, Run, arrays_over
from gradientmail.training.counts import Counts
from gradientmail.training.learner import Learner

COUNTS_BELOW = 2**62

MISSED_SHARE = 0.1
"""A session with ``flush_on_close`` warns if missed rounds drop over this share of its steps."""
DROPPED_SHARE = 0.25
"""It also warns if it loses over this share in all, counting steps made while commits were under
way. A healthy run loses some of those."""
UNFLUSHED_SHARE = 1 / 3
"""A session without a flush warns if it ends with over this mean share of its steps unmerged."""

FORMAT = 1
"""The format version of a saved state. Later releases must still read older formats."""

_FRAGMENT = {"version": int, "anchor": str, "steps": int, "tokens": int, "trained": int}
_STATE = {
    "format": int,
    "run": str,
    "learner": str,
    "local_step": int,
    "since_published": int,
    "step_seconds": float,
    "in_flight": list,
    "fragments": list,
    "parameters": dict,
}


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Saves and restores one node's state. Used on the training thread, between steps."""

    run: Run
    name: str
    """This node's learner id."""
    learner: Learner
    parameters: Parameters
    backend: Backend
    _restored: dict[int, tuple[int, int]] = field(default_factory=dict, init=False)
    """By fragment, the unmerged steps in a loaded state, and how many a commit has dropped."""

    # Saving

    def save(self) -> dict[str, Any]:
        """The state: text, numbers, lists, dicts, and arrays of the model's framework, on the host.

        The arrays are copies. Together they are at most as large as the model.
        """
        counts = self.learner.counts()
        arrays: dict[str, Array] = {}
        rows: list[dict[str, Any]] = []
        for fragment, version in zip(self.run.fragments, self.learner.versions, strict=True):
            p = fragment.index
            row = (version.number, version.payload.ref.sha256)
            row += (counts.steps[p], counts.tokens[p], counts.trained[p])
            rows.append(dict(zip(_FRAGMENT, row, strict=True)))
            if counts.trained[p] or self.learner.keeps_steps():
                arrays.update(self._copied(fragment)[1])
        return {
            "format": FORMAT,
            "run": self._run_id(),
            "learner": self.name,
            "local_step": counts.local_step,
            "since_published": counts.since_published,
            "step_seconds": counts.step_seconds,
            "in_flight": list(self.learner.in_flight()),
            "fragments": rows,
            "parameters": arrays,
        }

    def _copied(self, fragment: Fragment) -> tuple[memoryview, dict[str, Array]]:
        """Copy a fragment's current parameters; return the buffer and the arrays over it."""
        buffer = memoryview(bytearray(fragment.theta.nbytes))  # not pooled: the user may keep it
        arrays = arrays_over(self.backend, buffer, fragment.theta)
        self.parameters.capture(arrays)()
        return buffer, arrays

    def _run_id(self) -> str:
        refs = "".join(ref.sha256 for ref in self.run.manifest.init)
        return hashlib.sha256(refs.encode()).hexdigest()

    # Leaving

    def has_moved_unseen(self) -> bool:
        """Whether the model's parameters have changed although ``step`` was never called."""
        return not self.learner.local_step and any(map(self._has_moved, self.run.fragments))

    def unshared(self, *, unseen: bool, reached: bool) -> NothingShared | StepsDropped | None:
        """Return a warning if this session's training is lost in part or in full; else None.

        ``NothingShared`` means that some fragment contributed to no round. ``StepsDropped`` means
        that most of the session's steps came after its last snapshot, or that many were in rounds
        that closed without it.

        ``unseen`` is the result of ``has_moved_unseen`` before the last commits were applied.
        ``reached`` is whether any snapshot of this node was in time for its round.
        """
        counts, fragments = self.learner.counts(), len(self.run.fragments)
        steps = counts.local_step - self.learner.resumed_at
        left = sum(one >= steps for one in counts.steps) if reached else fragments
        saved = self._is_saved(counts)
        if self.learner.resumed_at and (event := self._unpublished(counts.local_step, saved=saved)):
            return event  # it counts the restored steps too
        if not (steps and left) and not unseen:
            if self.run.algorithm.flush_on_close:
                return self.unflushed()
            if (missed := min(max(self.learner.newly_missed), steps)) > steps / 2:
                return StepsDropped(learner=self.name, steps=missed, of=steps, cause="missed")
            last = counts.since_published
            if steps / 2 < last <= steps:
                return StepsDropped(
                    learner=self.name,
                    steps=last,
                    of=steps,
                    saved=saved and min(counts.steps) >= last,
                )
            return self._unpublished(steps, saved=saved) or self._outrun(steps, saved=saved)
        is_whole = not (any(self.learner.missed) or self.learner.was_repaired)
        every = -(-self.run.algorithm.sync_every // fragments)
        return NothingShared(
            learner=self.name,
            steps=steps,
            every=every,
            fragments=left,
            of=fragments,
            flushes=self.run.algorithm.flush_on_close,
            repaired=self.learner.was_repaired,
            saved=saved and is_whole and not self.run.algorithm.flush_on_close,
        )

    def _is_saved(self, counts: Counts) -> bool:
        """Whether the last state holds the fragment with the most unmerged steps as it is now."""
        (step, versions), p = self.learner.saved_at, counts.steps.index(max(counts.steps))
        return step == counts.local_step and versions[p] == self.learner.versions[p].number

    def _unpublished(self, of: int, *, saved: bool) -> StepsDropped | None:
        """Return a warning if a run has no flush, and many of ``of`` steps are in no round."""
        left = self.learner.counts().steps
        if (
            self.run.algorithm.flush_on_close
            or not sum(left) > UNFLUSHED_SHARE * of * len(left) > 0
        ):
            return None
        most = min(max(left), of)
        if 2 * max(self.learner.spoiled) >= most:  # a fragment without a snapshot halts all rounds
            return StepsDropped(learner=self.name, steps=most, of=of, cause="repair")
        return StepsDropped(learner=self.name, steps=most, of=of, cause="unflushed", saved=saved)

    def _outrun(self, of: int, *, saved: bool) -> StepsDropped | None:
        """Return a warning if a fragment has lost most of ``of`` steps, with the main cause."""
        learner = self.learner
        kinds = {
            "missed": learner.newly_missed,
            "quick": learner.overrun,
            "repair": learner.spoiled,
        }
        if not (saved or learner.resumed_at):
            kinds["unflushed"] = list(learner.counts().steps)
        totals = [sum(kind[p] for kind in kinds.values()) for p in range(len(learner.missed))]
        lost, worst = min(max(totals), of), totals.index(max(totals))
        cause = max(kinds, key=lambda name: kinds[name][worst])
        event = StepsDropped(learner=self.name, steps=lost, of=of, cause=cause)
        return event if lost > of / 2 else None

    def unflushed(self, *, gave_up: bool = False) -> StepsDropped | None:
        """Return a warning if many of the session's steps are in no round despite its flush.

        Rounds close in order, so the flush ends at the first fragment that has no steps.
        """
        counts, algorithm = self.learner.counts(), self.run.algorithm
        held, away = (
            [self._restored.get(p, (0, 0))[i] for p in range(len(counts.steps))] for i in (0, 1)
        )
        steps = counts.local_step - self.learner.resumed_at + max(held)
        missed = list(map(sum, zip(self.learner.missed, counts.steps, away, strict=True)))
        spoiled = self.learner.spoiled
        lost = min(max(map(sum, zip(missed, self.learner.overrun, spoiled, strict=True))), steps)
        if not lost or (max(missed) <= MISSED_SHARE * steps and lost <= DROPPED_SHARE * steps):
            return None
        cause = "late" if algorithm.overlap_steps == 0 else "rounds"
        if gave_up:
            cause = "timeout"
        elif 2 * max(away) >= lost:
            cause = "restart"
        elif 2 * max(spoiled) >= lost or (
            self.learner.was_repaired and max(counts.steps) > MISSED_SHARE * steps
        ):
            cause = "repair"
        return StepsDropped(learner=self.name, steps=lost, of=steps, cause=cause)

    def _has_moved(self, fragment: Fragment) -> bool:
        """Whether parameters differ from the commit that they were aligned with."""
        buffer, _ = self._copied(fragment)
        committed = self.learner.versions[fragment.index].payload
        return any(
            buffer[slot.start : slot.stop] != committed.data(name)
            for name, slot in fragment.theta.slots.items()
            if name not in self.run.averaged
        )

    # Restoring

    def replacing(self, state: Mapping[str, Any]) -> list[int]:
        """The first round of each fragment that ``state`` lacks."""
        if self.learner.local_step:
            return []
        rows = self._checked(state)
        numbers = (row["version"] * len(rows) + p for p, row in enumerate(rows) if row["steps"])
        return [number for number in numbers if number <= self.learner.rounds_seen]

    def restore(
        self, state: Mapping[str, Any], history: Mapping[int, RoundRecord]
    ) -> StateRestored:
        """Put ``state`` into the model and the learner, which has made no step yet.

        ``history`` holds the run's newest records. If the state is malformed or from another run,
        this raises ``ValueError`` or ``TypeError`` and changes nothing.
        """
        if self.learner.local_step:
            raise RuntimeError(
                "call load_state_dict before the first step: make the session, load its state, "
                "then train"
            )
        rows = list(self._checked(state))
        saved = [self._saved(p, state["parameters"]) for p in range(len(rows))]
        replaced: dict[int, int] = {}  # by fragment, the local steps that a commit replaces
        for p, version in enumerate(self.learner.versions):
            share = 1.0  # the weight of the saved parameters
            first = history.get(rows[p]["version"] * len(rows) + p)
            is_known = first is not None and rows[p]["version"] < version.number
            lost = _unmerged(rows[p], first, state["learner"])[0] if is_known else 0
            self._restored[p] = rows[p]["steps"], int((1 - self.run.algorithm.mixing) * lost)
            if not self._is_kept(p, rows[p], state):
                share = self.run.algorithm.mixing if rows[p]["version"] != version.number else 0.0
                record = history.get((version.number - 1) * len(rows) + p)
                steps, tokens = _unmerged(rows[p], record, state["learner"])
                rows[p] = {"steps": int(share * steps), "tokens": int(share * tokens), "trained": 0}
                replaced[p] = lost if is_known else steps
            # Write the commit again first: the user may have loaded a checkpoint into the model.
            self.parameters.apply(self.parameters.stage(version.arrays))
            if saved[p] and share:
                self.parameters.apply(self.parameters.stage(saved[p]), mixing=1.0 - share)
        counts = Counts(
            local_step=state["local_step"],
            since_published=state["since_published"],
            step_seconds=state["step_seconds"],
            steps=tuple(row["steps"] for row in rows),
            tokens=tuple(row["tokens"] for row in rows),
            trained=tuple(row["trained"] for row in rows),
        )
        self.learner.resume(counts)
        return StateRestored(
            local_step=counts.local_step,
            kept=tuple(p for p in range(len(rows)) if p not in replaced),
            moved=tuple(replaced),
            steps_replaced=max(replaced.values(), default=0),
        )

    def _checked(self, state: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Check that ``save`` wrote the state in this run; return its entry for each fragment."""
        _check("state", state, _STATE)
        if state["format"] != FORMAT:
            raise ValueError(f"the state has format {state['format']}; this version reads {FORMAT}")
        if not all(type(number) is int for number in state["in_flight"]):
            raise ValueError(
                "the state is not what state_dict() returned: its 'in_flight' is "
                f"{state['in_flight']!r:.80}"
            )
        rows: list[dict[str, Any]] = state["fragments"]
        if state["run"] != self._run_id() or len(rows) != len(self.run.fragments):
            raise ValueError(_ANOTHER_RUN)
        for p, (row, version) in enumerate(zip(rows, self.learner.versions, strict=True)):
            _check(f"state's fragment {p}", row, _FRAGMENT)
            if row["version"] > version.number:
                raise ValueError(
                    f"the state was saved at version {row['version']} of fragment {p}, and the "
                    f"mailbox has version {version.number}: the mailbox was rolled back, or is a "
                    "different copy of the run, or holds a new run from the same initial weights. "
                    "Train on without load_state_dict"
                )
            same = row["version"] == version.number
            if same and row["anchor"] != version.payload.ref.sha256:
                raise ValueError(_ANOTHER_RUN)
        self._check_names(rows, state["parameters"])
        return rows

    def _check_names(self, rows: list[dict[str, Any]], arrays: Mapping[str, Array]) -> None:
        names = [{spec.name for spec in fragment.specs} for fragment in self.run.fragments]
        saved = [own for own, row in zip(names, rows, strict=True) if row["trained"]]
        for found, what in (
            (arrays.keys() - set().union(*names), "has parameters that the run does not have"),
            (
                set().union(*saved) - arrays.keys(),
                "lacks parameters that had local steps when it was saved",
            ),
        ):
            if found:
                listed = ", ".join(sorted(map(repr, found))[:5]) + ", ..." * (len(found) > 5)
                raise ValueError(
                    f"the state {what}: {listed}; pass what state_dict() returned, unchanged. Save "
                    "it whole, as torch.save does: torch.distributed.checkpoint loads only a part"
                )

    def _is_kept(self, p: int, row: Mapping[str, Any], state: Mapping[str, Any]) -> bool:
        """Whether the fragment keeps its local steps.

        It loses them if it has a newer commit. It also loses them if the learner id has changed
        while the fragment has a snapshot in flight. The run may still merge that snapshot under the
        old id, and the steps would count twice.
        """
        if row["version"] != self.learner.versions[p].number:
            return False
        pending = (number for number in state["in_flight"] if number > self.learner.rounds_seen)
        sent = any(self.run.schedule.fragment(number) == p for number in pending)
        return state["learner"] == self.name or not sent

    def _saved(self, p: int, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        found = {}
        for spec in self.run.fragments[p].specs:
            if spec.name not in arrays:
                continue
            array, own = arrays[spec.name], self.learner.versions[p].arrays[spec.name]
            if not isinstance(array, type(own)):
                raise TypeError(
                    f"the state's {spec.name!r} is a {type(array).__module__}."
                    f"{type(array).__qualname__}, and state_dict() gave a {type(own).__module__}."
                    f"{type(own).__qualname__}"
                )
            array = self.backend.on_host(array)
            if (array.shape, array.dtype) != (own.shape, own.dtype):
                raise ValueError(
                    f"the state's {spec.name!r} is {array.dtype} of shape {tuple(array.shape)}, "
                    f"and the model's is {spec}"
                )
            found[spec.name] = array
        return found


_ANOTHER_RUN = (
    "the state was saved in another run than the one under this mailbox; train on without "
    "load_state_dict, or open the mailbox that it belongs to. If this session has just created "
    "the run, it has done so from the weights that the model held"
)


def _unmerged(row: Mapping[str, int], record: RoundRecord | None, learner: str) -> tuple[int, int]:
    """The steps and tokens of a saved fragment that the commit ``record`` does not hold."""
    for part in record.participants if record is not None else ():
        if part.learner == learner:
            return max(row["steps"] - part.steps, 0), max(row["tokens"] - part.tokens, 0)
    return row["steps"], row["tokens"]


def _check(what: str, value: object, kinds: Mapping[str, type]) -> None:
    """Raise ``TypeError`` unless ``value`` is a mapping, and ``ValueError`` for a bad member."""
    if not isinstance(value, Mapping):
        raise TypeError(f"the {what} must be what state_dict() returned, not {value!r:.80}")
    for name, kind in kinds.items():
        member = value.get(name)
        good = isinstance(member, kind) and not isinstance(member, bool)
        if not good or (isinstance(member, int | float) and not 0 <= member < COUNTS_BELOW):
            raise ValueError(
                f"the {what} is not what state_dict() returned: its {name!r} is {member!r:.80}. "
                "Pass the result of session.state_dict(), not the model's or a whole checkpoint"
            )

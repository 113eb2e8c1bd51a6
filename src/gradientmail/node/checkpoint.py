"""``Session.state_dict`` and ``load_state_dict``: a restarted node resumes as if it had paused.

The state holds the node's counters, its locally trained parameters, and the number of the version
that each fragment started from. On loading, a fragment without a newer commit keeps its local
steps. Any other fragment gets the newest commit, mixed with the saved parameters if ``mixing`` is
set. ``carry`` does not apply on loading: it needs the last snapshot, and the state has none.

It also holds the buffers and frozen parameters that the node has changed. They are loaded unless
the run has a newer version of them.

Adding the saved steps to a newer commit would give stale gradients full weight. The parameters are
saved because joining overwrites those that the script has loaded from its checkpoint.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gradientmail.backend.base import Array, Backend, Parameters
from gradientmail.backend.slicing import HostTensors
from gradientmail.backend.state import State, array_over
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import Version
from gradientmail.core.run import Fragment, arrays_over
from gradientmail.events import CheckpointOutdated, StateRestored
from gradientmail.events.base import shown_names
from gradientmail.features.job.counts import SavedCounts
from gradientmail.features.job.trail import Footprint
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.run import ExtendedRun
from gradientmail.upgrade import checkpoints as upgrade
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import locate, whole_of

BYTES = "F8_E8M0"
"""Backends represent this dtype by plain bytes."""
COUNTS_BELOW = 2**62
OLD_PERIODS = 4
"""Loading a state warns if the run has gone on for this many periods since."""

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
    """Saves and restores a node's counters and local weights, for ``Session.state_dict``.

    Used on the training thread, between steps.
    """

    run: ExtendedRun
    learner: ExtendedLearner
    anchors: list[Version]
    parameters: Parameters
    backend: Backend

    # Saving

    def save(self) -> dict[str, Any]:
        """The state: text, numbers, lists, dicts, and arrays of the model's framework, on the host.

        The arrays are copies. Together they are at most as large as the model.
        """
        learner = self.learner
        counts = self.learner.counts
        moved: list[TensorSpec] = []
        rows: list[dict[str, Any]] = []
        for fragment, version in zip(self.run.fragments, self.anchors, strict=True):
            trained = counts.step - counts.fragments[fragment.index].overwritten_at
            steps, tokens = counts.unmerged(fragment.index)
            anchor = version.payload.ref.sha256
            rows.append(
                {
                    "version": version.number,
                    "anchor": anchor,
                    "steps": steps,
                    "tokens": tokens,
                    "trained": trained,
                    "uncounted_steps": counts.step - counts.fragments[fragment.index].committed,
                    "uncounted_tokens": counts.uncounted(fragment.index),
                }
            )
            if trained or learner.aligner.keeps_steps():
                moved += fragment.specs
        return {
            "format": FORMAT,
            "run": self.run.manifest.checkpoint_id,
            "learner": learner.name,
            "seed": learner.seed,
            "local_step": counts.step,
            "since_published": counts.step - learner.snapshots.published_at,
            "step_seconds": learner.step_time.seconds,
            "in_flight": list(learner.snapshots.in_flight()),
            "fragments": rows,
            "trail": [list(one) for one in counts.trail.footprints if one.step <= counts.step],
            "parameters": self._whole_copies(moved),
            **self._saved_model_state(),
        }

    def _saved_model_state(self) -> dict[str, Any]:
        """The changed buffers and frozen parameters, as bytes, which every framework can save."""
        version, arrays = self.learner.model_state.unshared()
        tensors = {
            name: {
                "dtype": values.dtype.name,
                "shape": list(values.shape),
                "bytes": self.backend.array(
                    values.ravel().view("u1").data, BYTES, (values.nbytes,)
                ),
            }
            for name, values in arrays.items()
        }
        return {"model_state": {"version": version, "tensors": tensors}} if tensors else {}

    def _read_model_state(self, state: Mapping[str, Any]) -> tuple[int, State]:
        saved = state.get("model_state") or {"version": 0, "tensors": {}}
        _check("state's model_state", saved, {"version": int, "tensors": dict})
        arrays = dict[str, Any]()
        for name, row in saved["tensors"].items():
            _check(f"state's {name!r}", row, {"dtype": str, "shape": list})
            data = self.backend.on_host(row["bytes"]).__array__()
            arrays[name] = array_over(data, row["dtype"], tuple(row["shape"]))
        return saved["version"], arrays

    def _whole_copies(self, specs: list[TensorSpec]) -> dict[str, Array]:
        """Copy the whole tensors of ``specs``. Going by fragments bounds the device's memory."""
        copies = HostTensors(self.backend, specs)
        for fragment in self.run.fragments:
            wanted = [spec for spec in fragment.specs if whole_of(spec).name in copies.arrays]
            if wanted:
                self.parameters.capture({spec.name: copies.view(spec) for spec in wanted})()
        return copies.arrays

    def has_moved_unseen(self) -> bool:
        """Whether the model's parameters have changed although ``step`` was never called."""
        if self.learner.counts.step or self.learner.is_using_model:
            return False
        return differs(self.parameters, self.backend, self.run, self.anchors)

    # Restoring

    def adopted(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Convert a state of a run that this one was forked from; return any other in today's form.

        A fragment keeps its local steps if they began from this run's parameters.
        """
        _check("state", state, _STATE)
        state = upgrade.session_state(state, self.learner.seed)
        manifest = self.run.manifest
        if manifest.parent is None or state["run"] not in manifest.parent.lineage:
            return state
        saved = {row.get("anchor"): row for row in state["fragments"] if isinstance(row, Mapping)}
        rows = list[dict[str, Any]]()
        names = set[str]()
        for fragment, version in zip(self.run.fragments, self.anchors, strict=True):
            anchor = version.payload.ref.sha256
            untrained = {"anchor": anchor, "steps": 0, "tokens": 0, "trained": 0, "unsaved": True}
            rows.append({**saved.get(anchor, untrained), "version": version.number})
            if anchor in saved:
                names.update(whole_of(spec).name for spec in fragment.specs)
        arrays = {name: array for name, array in state["parameters"].items() if name in names}
        own = {"run": manifest.checkpoint_id, "in_flight": list[int](), "fragments": rows}
        return {**state, **own, "parameters": arrays, "model_state": None}

    def outdated(self, state: Mapping[str, Any]) -> CheckpointOutdated | None:
        """The warning for a checked state that is many periods behind the run."""
        versions = [row["version"] for row in state["fragments"]]
        saved = min(version * len(versions) + index for index, version in enumerate(versions)) - 1
        periods = (self.learner.rounds_seen - saved) // len(versions)
        return CheckpointOutdated(round=saved, periods=periods) if periods >= OLD_PERIODS else None

    def replacing(self, state: Mapping[str, Any]) -> list[int]:
        """The rounds that may have merged steps of ``state``: the next one of each fragment.

        Raises ``ValueError`` or ``TypeError`` if the state is malformed or from another run.
        """
        if self.learner.counts.step:
            raise RuntimeError(
                "call load_state_dict before the first step: make the session, load its state, "
                "then train"
            )
        rows = self._checked(state)
        rounds = (
            row["version"] * len(rows) + index for index, row in enumerate(rows) if row["steps"]
        )
        return [round_number for round_number in rounds if round_number <= self.learner.rounds_seen]

    def restore(
        self, state: Mapping[str, Any], history: Mapping[int, RoundRecord]
    ) -> StateRestored:
        """Put ``state`` into the model and the learner.

        ``history`` holds the records of ``replacing(state)``. A ``ValueError`` or ``TypeError``
        comes before anything is changed.
        """
        rows = state["fragments"]
        saved = [self._saved(index, state["parameters"]) for index in range(len(rows))]
        model_state = self._read_model_state(state)
        counts: list[SavedCounts] = []
        replaced: dict[int, int] = {}  # by fragment, the local steps that a commit replaces
        for index, (row, version) in enumerate(zip(rows, self.anchors, strict=True)):
            share = 1.0  # the weight of the saved parameters
            if self._is_kept(index, row, state):
                counts.append(SavedCounts(*(row.get(name, 0) for name in SavedCounts._fields)))
            else:
                share = self.run.algorithm.mixing if row["version"] != version.number else 0.0
                record = history.get(row["version"] * len(rows) + index)
                replaced[index], tokens = _unmerged(row, record, state["learner"])
                counts.append(SavedCounts(int(share * replaced[index]), int(share * tokens)))
            # Write the commit again first: the user may have loaded a checkpoint into the model.
            self.parameters.apply(self.parameters.stage(version.arrays))
            # In a fork, a saved tensor may also have rows in a fragment that began elsewhere.
            if saved[index] and share and not row.get("unsaved"):
                self.parameters.apply(self.parameters.stage(saved[index]), mixing=1.0 - share)
        self.learner.model_state.resume(*model_state)
        step = state["local_step"]
        self.learner.step_time.seconds = state["step_seconds"]
        self.learner.seed = state["seed"]
        self.learner.resume(step, step - state["since_published"], counts)
        self.learner.counts.trail.footprints.extend(Footprint(*row) for row in state["trail"])
        return StateRestored(
            local_step=step,
            kept=tuple(index for index in range(len(rows)) if index not in replaced),
            moved=tuple(replaced),
            steps_replaced=max(replaced.values(), default=0),
        )

    def _checked(self, state: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Check that ``save`` wrote the state in this run; return its entry for each fragment."""
        _check("state", state, _STATE)
        _check("state", state, {"seed": int})
        if state["format"] != FORMAT:
            raise ValueError(f"the state has format {state['format']}; this version reads {FORMAT}")
        if not all(type(round_number) is int for round_number in state["in_flight"]):
            raise ValueError(
                "the state is not what state_dict() returned: its 'in_flight' is "
                f"{state['in_flight']!r:.80}"
            )
        rows: list[dict[str, Any]] = state["fragments"]
        if state["run"] != self.run.manifest.checkpoint_id or len(rows) != len(self.run.fragments):
            raise ValueError(_ANOTHER_RUN)
        for index, (row, version) in enumerate(zip(rows, self.anchors, strict=True)):
            _check(f"state's fragment {index}", row, _FRAGMENT)
            if row["version"] > version.number:
                raise ValueError(
                    f"the state was saved at version {row['version']} of fragment {index}, and "
                    f"the mailbox has version {version.number}: the mailbox was rolled back, or "
                    "is a different copy of the run, or holds a new run from the same initial "
                    "weights. Continue without load_state_dict"
                )
            same = row["version"] == version.number
            if same and row["anchor"] != version.payload.ref.sha256:
                raise ValueError(_ANOTHER_RUN)
        self._check_names(rows, state["parameters"])
        return rows

    def _check_names(self, rows: list[dict[str, Any]], arrays: Mapping[str, Array]) -> None:
        known: set[str] = set()
        trained: set[str] = set()
        for fragment, row in zip(self.run.fragments, rows, strict=True):
            names = {whole_of(spec).name for spec in fragment.specs}
            known |= names
            if row["trained"]:
                trained |= names
        if unknown := arrays.keys() - known:
            raise _wrong_names("has parameters that the run does not have", unknown)
        if missing := trained - arrays.keys():
            raise _wrong_names("lacks parameters that had local steps when it was saved", missing)

    def _is_kept(self, index: int, row: Mapping[str, Any], state: Mapping[str, Any]) -> bool:
        """Whether the fragment keeps its local steps.

        It loses them if it has a newer commit. It also loses them if the learner id has changed
        while the fragment has a snapshot in flight. The run may still merge that snapshot under the
        old id, and the steps would count twice.
        """
        if row["version"] != self.anchors[index].number:
            return False
        pending = (
            round_number
            for round_number in state["in_flight"]
            if round_number > self.learner.rounds_seen
        )
        sent = any(self.run.schedule.fragment(round_number) == index for round_number in pending)
        return state["learner"] == self.learner.name or not sent

    def _saved(self, index: int, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        found = {}
        for spec in self.run.fragments[index].specs:
            whole = whole_of(spec)
            if whole.name not in arrays:
                continue
            array = arrays[whole.name]
            own = self.anchors[index].arrays[spec.name]
            if not isinstance(array, type(own)):
                raise TypeError(
                    f"the state's {whole.name!r} is a {type(array).__module__}."
                    f"{type(array).__qualname__}, and state_dict() gave a {type(own).__module__}."
                    f"{type(own).__qualname__}"
                )
            if (tuple(array.shape), array.dtype) != (whole.shape, own.dtype):
                raise ValueError(
                    f"the state's {whole.name!r} is {array.dtype} of shape {tuple(array.shape)}, "
                    f"and the model's is {whole}"
                )
            _, rows = locate(spec.name, arrays)
            found[spec.name] = self.backend.on_host(array if rows is None else array[rows])
        return found


def differs(
    parameters: Parameters, backend: Backend, run: ExtendedRun, versions: list[Version]
) -> bool:
    """Whether the model's trained parameters are others than those of ``versions``."""

    def is_other(fragment: Fragment, version: Version) -> bool:
        buffer = memoryview(bytearray(fragment.theta.nbytes))
        parameters.capture(arrays_over(backend, buffer, fragment.theta))()
        return any(
            buffer[slot.start : slot.stop] != version.payload.data(name)
            for name, slot in fragment.theta.slots.items()
            if name not in run.averaged
        )

    return any(map(is_other, run.fragments, versions))


_ANOTHER_RUN = (
    "the state was saved in another run than the one in this mailbox. Continue without "
    "load_state_dict, or open the mailbox that the state belongs to. If this session has just "
    "created the run, the run starts from the weights that the model had"
)


def _wrong_names(fault: str, names: set[str]) -> ValueError:
    listed = shown_names(sorted(map(repr, names)), most=5)
    return ValueError(
        f"the state {fault}: {listed}; pass what state_dict() returned, unchanged. Save "
        "it whole, as torch.save does: torch.distributed.checkpoint loads only a part"
    )


def _unmerged(row: Mapping[str, int], record: RoundRecord | None, learner: str) -> tuple[int, int]:
    """The steps and tokens of a saved fragment that the commit ``record`` does not hold."""
    part = None if record is None else record.part_of(learner)
    if part is None:
        return row["steps"], row["tokens"]
    return max(row["steps"] - part.steps, 0), max(row["tokens"] - part.tokens, 0)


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

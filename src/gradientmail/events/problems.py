"""Events for problems that do not stop a run. Users import them from ``gradientmail.events``."""

from logging import ERROR, INFO, WARNING

from gradientmail.events.base import (
    Event,
    OfLearner,
    counted,
    event_class,
    shown_learners,
    shown_names,
)


def _shown(names: tuple[str, ...]) -> str:
    """``1 tensor (w)``, or ``7 tensors (a, b, c, d, e, …)``."""
    return f"{counted(len(names), 'tensor')} ({shown_names(names, 5)})"


@event_class(ERROR)
class ParametersNotFinite(Event):
    """Local parameters or their deltas were not finite; the committed values were restored."""

    tensors: tuple[str, ...]
    round: int
    beyond: tuple[str, ...] = ()
    """The tensors that are finite, but whose delta overflows the run's ``delta_dtype``."""
    again: bool = False
    """Whether the same tensors were restored before, with no commit in between."""
    local_buffers: tuple[str, ...] = ()
    """The model's buffers that are not exchanged, and so cannot be restored."""
    averaged: tuple[str, ...] = ()
    """The ``tensors`` that are averaged buffers."""

    def __str__(self) -> str:
        sick = tuple(name for name in self.tensors if name not in self.beyond)
        parts = [f"not finite: {_shown(sick)}"] if sick else []
        if self.beyond:
            delta = f"the delta of {_shown(self.beyond)} was not finite"
            parts.append(f"{delta}, or beyond the range of delta_dtype")
        restored = (
            f"round {self.round}: {'; '.join(parts)}; the snapshot counts no steps, and "
            "the last committed values are back"
        )
        if sick and self.averaged == self.tensors:
            return (
                f"{restored}. These are averaged buffers, and their fragments cannot train while "
                "they hold NaN or infinity. If a single batch overflowed, nothing more is needed. "
                "If the model sets such values on purpose, as in a mask, register the buffers with "
                "persistent=False and start a new run"
            )
        buffers = ""
        if self.beyond and not sick:
            buffers = ". If such a tensor is a constant, such as a mask, freeze it in a new run"
        if self.local_buffers and sick:
            buffers = (
                f". Local buffers ({shown_names(self.local_buffers)}) were not restored, and may "
                "keep their NaN; for batch norm, call reset_running_stats() (in MLX, assign zeros "
                "to running_mean and ones to running_var)"
            )
        return (
            f"{restored}; optimizer state may hold NaN too and need a reset"
            f"{buffers}{_LEADS_THERE if self.again else ''}"
        )


_LEADS_THERE = (
    ". It has happened before. If the optimizer's state is finite, the committed values themselves "
    "may cause it. If the loop keeps parameters within bounds, clamp them after session.step, too, "
    "and before the first forward pass: a commit may lie outside the bounds"
)


@event_class(ERROR)
class ParametersOutOfRange(Event):
    """This node's outer step overflowed, and was clamped to the largest finite values."""

    round: int
    tensors: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"round {self.round}: the outer step goes beyond the range of {_shown(self.tensors)}; "
            "values were clamped to the largest finite ones. A learner diverges, or the learning "
            "rates are too high"
        )


@event_class(WARNING)
class MailboxCaution(Event):
    """The store works, but its setup causes an avoidable cost or risk."""

    subject: str
    """The topic in one word: ``versions``, ``synchronized``, ``permissions``, ``address``, …."""
    detail: str
    advice: str

    def __str__(self) -> str:
        if self.subject == "damage":  # the advice begins with what is damaged
            return f"{self.detail}: {self.advice}"
        return f"{self.detail}. To avoid it, {self.advice}"


@event_class(WARNING)
class UntrainedPartsDiffer(Event):
    """Frozen parameters or buffers differ from those of the model that created the run."""

    parts: tuple[str, ...]
    """Names of frozen parameters, buffers and other attributes."""
    created_by: str
    """The learner that created the run."""

    def __str__(self) -> str:
        return (
            f"the run does not exchange {_shown(self.parts)}, and the values here differ from "
            f"those of {self.created_by}, which created the run. If these are constants that the "
            "model computes with, the nodes train different models: load them from one file on "
            "every node, or draw them with one seed. A difference is harmless in caches and stored "
            "results. It is also harmless in a teacher network, if you copy the model into it "
            "after joining or load it from a checkpoint of this run. For buffers that training "
            "changes, a new run can have "
            'buffers="average" (PyTorch only)'
        )


@event_class(WARNING)
class RanksDiffer(Event):
    """Frozen parameters or buffers differ between the ranks of this node."""

    parts: tuple[str, ...]
    """Names of frozen parameters, buffers and other attributes."""

    def __str__(self) -> str:
        return (
            f"the ranks of this node have different values in {_shown(self.parts)}, which the run "
            "does not exchange. If these are constants that the model computes with, the ranks "
            "train different models: build the model with one seed on all ranks. A difference is "
            "harmless in statistics, caches and tensors that are meant for one rank"
        )


@event_class(WARNING)
class ParametersStayLocal(Event):
    """The model has gained trainable parameters since the session began."""

    tensors: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"not exchanged: {_shown(self.tensors)}, added or unfrozen since the session began. "
            "Change the model before the session, or close it and begin another run"
        )


@event_class(WARNING)
class StatisticsStayLocal(Event):
    """A session ends, and its training has changed saved tensors that the run does not exchange."""

    tensors: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"training has changed {_shown(self.tensors)}, which the run does not exchange: each "
            "node has its own values, and align does not load them. If inference needs them, save "
            "this model's weights. To exchange them in a new run, make them floating-point "
            'buffers that exist before the session, and pass buffers="average" (PyTorch only; '
            "not for tied buffers or scripted modules)"
        )


@event_class(ERROR)
class MomentumLost(Event):
    """The outer state of a fragment could not be read; its next round starts without momentum."""

    round: int
    """The round that is closed without the outer state."""
    fragment: int
    error: str

    def __str__(self) -> str:
        return (
            f"round {self.round}: the outer state of fragment {self.fragment} cannot be read "
            f"({self.error}); its momentum starts again at zero, and the parameters are kept"
        )


@event_class(WARNING)
class DeltasParallel(Event):
    """The learners have moved in almost the same direction, round after round."""

    rounds: tuple[int, ...]
    """The last few rounds with parallel deltas."""
    cosine: float
    """The least mean cosine between their deltas in those rounds."""

    def __str__(self) -> str:
        return (
            f"rounds {self.rounds[0]} to {self.rounds[-1]}: the learners' deltas are parallel "
            f"(cosine {self.cosine:.3f} or more), so together they learn no more than one learner "
            "would; probably all of them train on the same data in the same order: give each its "
            "own shard, or a seed of its own. A trainable mask of huge values has the same effect: "
            "freeze it. Harmless causes are early training with large batches, and weights that "
            "rest on the bounds of a clamp"
        )


@event_class(WARNING)
class DeltasUnequal(Event):
    """Some learners hardly move a tensor that others train, but RDA gives them a full vote."""

    round: int
    tensors: tuple[str, ...]
    learners: tuple[str, ...]
    """The learners that hardly move one of them."""

    def __str__(self) -> str:
        return (
            f"round {self.round}: some learners ({shown_learners(self.learners)}) hardly move "
            f"{_shown(self.tensors)} that others train. The merge, Rda, gives such tiny "
            "deltas a full vote on the direction, so mere weight decay can shrink a tensor to "
            "zero. On each node, skip all tensors that it does not train (in PyTorch, set .grad to "
            "None before the optimizer's step), or turn off their weight decay. Or create a new "
            "run with merge=WeightedMean(): see docs/options.md"
        )


@event_class(WARNING)
class ParametersStandStill(Event):
    """This learner counts steps, but its deltas repeat those of earlier rounds byte for byte."""

    learner: str
    rounds: int
    """How many such deltas there were in a row."""

    def __str__(self) -> str:
        return (
            f"the last {self.rounds} deltas of {self.learner} were the same as those before them: "
            "its parameters do not change from step to step, and it adds nothing to the run. Does "
            "the optimizer train the very model that the session was given? If the loop skips "
            "steps whose gradients are not finite, see docs/errors.md. A test loop that adds a "
            "constant at each step also gets this warning"
        )


@event_class(WARNING)
class LearnerMissing(OfLearner):
    """A live learner was in none of the last rounds."""

    rounds: tuple[int, ...]
    """The last few rounds that were committed without it."""
    missed: int
    """How many rounds in a row it has missed."""
    rejected: tuple[str, ...]
    """Why its snapshots were rejected in those rounds, each reason once; empty when none was."""
    why: str
    """The probable cause, and what to do."""

    def __str__(self) -> str:
        rounds = f"in none of the last {self.missed} rounds, up to round {self.rounds[-1]}"
        who = self._said(
            f"holds its lease and was {rounds}", f"hold their leases and were {rounds}"
        )
        return f"{who}: {self.why}"


@event_class(WARNING)
class TrainsAlone(Event):
    """This node has seen no other learner since the run began."""

    learner: str
    rounds: int
    """The number of rounds so far."""
    mailbox: str = ""
    """The store's ``repr``, if it defines one."""

    def __str__(self) -> str:
        here = f": here it is {self.mailbox}" if self.mailbox else ""
        return (
            f"{self.learner} has been alone in all {self.rounds} rounds of the run. If others "
            f"should take part, give them the same mailbox address{here}. Another address is "
            "another run"
        )


@event_class(WARNING)
class RoundWaits(Event):
    """A round that this node closes is waiting for live learners that send nothing usable."""

    round: int
    seconds: float
    """Seconds since this node judged the round's first snapshot."""
    accepted: tuple[str, ...]
    rejected: tuple[str, ...]
    missing: tuple[str, ...]
    """The live learners that have sent nothing."""
    quorum_size: int

    def __str__(self) -> str:
        def listed(learners: tuple[str, ...]) -> str:
            return shown_learners(learners) or "nobody"

        missing = (
            f"; nothing yet from {listed(self.missing)}. That is normal while a node "
            "evaluates, saves or starts. A dead learner is left out when its lease runs out; a "
            "live one must call session.step, or leave the run"
        )
        return (
            f"round {self.round} has waited {self.seconds:.0f} s: accepted "
            f"{listed(self.accepted)}, of {self.quorum_size} needed; rejected "
            f"{listed(self.rejected)}{missing if self.missing else ''}"
        )


@event_class(WARNING)
class AdaptersMerged(Event):
    """A commit was written into adapters that are merged into frozen weights."""

    modules: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"the adapters in {counted(len(self.modules), 'module')} ({self.modules[0]}"
            f"{', ...' if self.modules[1:] else ''}) are merged into the frozen weights, so the "
            "model does not use the committed values. Reload the model, and merge only after "
            "the session or gm.align"
        )


@event_class(WARNING)
class BuffersQuantized(Event):
    """The run rounds changes of buffers to 8 or 4 bits, because an older version created it."""

    buffers: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"the run rounds averaged buffers to 8 or 4 bits: {_shown(self.buffers)}. A small "
            "running variance can become negative, and evaluation then gives NaN. An older "
            "version created this run; a new run exchanges buffers in F32"
        )


@event_class(WARNING)
class LayersNotInitialized(Event):
    """Layers received trained values, but their local flags still mark them as uninitialized."""

    flags: tuple[str, ...]

    def __str__(self) -> str:
        return (
            "some layers are still flagged as not initialized, because their flags are not "
            f"exchanged: {_shown(self.flags)}. The next forward pass may overwrite the trained "
            "values. Set each flag first, with model.get_buffer(name).fill_(1)"
        )


@event_class(WARNING)
class NothingShared(Event):
    """A session ends without contributing to some fragments. Its work on them is lost."""

    learner: str
    steps: int
    """How often ``step`` was called."""
    every: int
    """The number of steps from one round to the next."""
    fragments: int
    """The number of fragments to which this session contributed nothing."""
    of: int
    """The total number of fragments."""
    flushes: bool = False
    """Whether the session has ``flush_on_close``."""
    repaired: bool = False
    """Whether the session has restored parameters that were not finite."""
    saved: bool = False
    """Whether ``state_dict`` was called after the last step, and so holds the steps."""

    def __str__(self) -> str:
        if self.saved and self.steps:
            return _only_saved(self.learner, self.steps, self.steps)
        if not self.steps:
            return (
                f"{self.learner} never called session.step, but its model was changed: the changes "
                "are dropped, and the model holds the run's parameters. Call session.step after "
                "every optimizer step"
            )
        some = "" if self.fragments == self.of else f"for {self.fragments} of {self.of} fragments, "
        return (
            f"{some}no round includes the {counted(self.steps, 'step')} of {self.learner}: that "
            f"training is dropped, and the model is reset to the run's parameters. {self._cause()}"
        )

    def _cause(self) -> str:
        if self.repaired:
            flush = ". That also ends a flush for all later fragments" * self.flushes
            return f"Parameters were not finite, and had to be restored{flush}"
        late = "If its snapshots came too late for the rounds, raise quorum_size"
        if self.flushes:
            return late
        return (
            f"A round exchanges one fragment, is due within {counted(self.every, 'step')} and "
            "takes some tenths of a second; train longer, or pass flush_on_close=True to DiLoCo. "
            f"{late}. Rounds also pause for a while if the node that closes them dies, "
            "unless it restarts with the same learner_id"
        )


def _only_saved(learner: str, steps: int, of: int) -> str:
    return (
        f"up to {steps} of {learner}'s {of} steps are in no round yet, and the model is reset to "
        "the run's parameters. A later session can pass the state of the last step to "
        "load_state_dict, which keeps them in the fragments that have had no commit since. To "
        "publish them at the end instead, give DiLoCo flush_on_close=True"
    )


_WHY_DROPPED = {
    "rounds": "rounds closed without it, or it trained on while commits were under way. That is "
    "normal if it paused for long to evaluate or save. To lose none, create the run with "
    "DiLoCo(flush_on_close=True, overlap_steps=0, quorum_size=NODES)",
    "quick": "it made them while commits were under way, or after its last round. Its steps may be "
    "quick compared with a round, or the nodes' speeds may differ widely: raise sync_every or "
    "carry, lower poll_interval, or give DiLoCo overlap_steps=0 to wait for rounds. Commits also "
    "pause for a while if the node that closes rounds dies, unless it restarts with the same "
    "learner_id",
    "late": "rounds closed without it. To lose none, quorum_size must be the number of nodes, "
    "they must wait at a Barrier before their first step, and none may restart",
    "restart": "commits were made after its state was saved, and replace the steps in that state. "
    "Rounds do not wait for a node that has left: to keep its steps, close its session before it "
    "ends. If a process with another id has already gone on from that state, they are not lost",
    "missed": "many rounds of a fragment closed without it. That is normal if it paused for long "
    "to evaluate or save. Otherwise its steps or its link are too slow, or its calls to the "
    "mailbox have failed. To lose fewer, raise quorum_size or sync_every in the next run",
    "repair": "parameters were not finite. That drops a fragment's steps since its last commit, "
    "and ends a flush for all later fragments. docs/errors.md shows how to reset the optimizer",
    "timeout": "close has given up waiting for a round. The mailbox may have failed or been slow, "
    "or another node may have paused. To wait longer, raise lease_timeout. Its published steps "
    "still count if another node closes their rounds; gm.align then loads them",
    "interrupted": "a signal has ended close during its flush. To let the flush finish, have the "
    "signal's handler only set a flag",
    "unflushed": "each fragment loses the steps since its last round. For a short run, give DiLoCo "
    "flush_on_close=True",
}


@event_class(WARNING)
class StepsDropped(Event):
    """A session ends, and many of its steps are in no round, or an exit has skipped its flush."""

    learner: str
    steps: int
    """The steps after the last snapshot; with ``exited`` or ``cause``, the most of any fragment."""
    of: int
    """How often ``step`` was called."""
    exited: bool = False
    """Whether ``sys.exit(0)`` or a generator's ``close`` has skipped the flush."""
    cause: str = ""
    """One of ``rounds``, ``quick``, ``late``, ``restart``, ``missed``, ``repair``, ``timeout``,
    ``interrupted`` and ``unflushed``."""
    saved: bool = False
    """Whether ``state_dict`` was called after the last step, and so holds the steps."""

    def __str__(self) -> str:
        if self.saved:
            return _only_saved(self.learner, self.steps, self.of)
        if why := _WHY_DROPPED.get(self.cause):
            return f"up to {self.steps} of {self.learner}'s {self.of} steps are dropped: {why}"
        dropped = f"the last {self.steps} of {self.learner}'s {self.of} steps are dropped"
        if self.exited:
            return (
                f"up to {dropped}: an exception skips flush_on_close, and so do sys.exit and the "
                "early end of a generator. Leave the `with` block first, or call session.close()"
            )
        return (
            f"{dropped}: the loop ended before a round could take them. For a short run, give "
            "DiLoCo flush_on_close=True to publish the last steps, and overlap_steps=0 to wait for "
            "rounds"
        )


@event_class(INFO)
class StateRestored(Event):
    """``load_state_dict`` has restored an earlier process's local progress into the model."""

    local_step: int
    kept: tuple[int, ...]
    """The fragments that keep their local steps."""
    moved: tuple[int, ...]
    """The fragments that were committed after the state was saved. They hold the newest commit."""
    steps_replaced: int
    """The largest number of uncommitted local steps that any fragment in ``moved`` lost."""

    def __str__(self) -> str:
        start = f"this node goes on at local step {self.local_step}"
        kept = f"the local parameters of {counted(len(self.kept), 'fragment')}"
        moved = f"newer commits of {counted(len(self.moved), 'fragment')}"
        if self.kept:
            start = f"{start}, with {kept}"
        if not self.moved:
            return start
        if self.steps_replaced:
            return f"{start}; {moved} replace {counted(self.steps_replaced, 'local step')}"
        return f"{start} and {moved}" if self.kept else f"{start}, with {moved}"


@event_class(WARNING)
class StoreUnavailable(Event):
    """A mailbox call failed temporarily and will be retried."""

    operation: str
    error: str
    retry_seconds: float
    answered: bool = True
    """False while the mailbox has not answered this process at all: its address may be wrong."""

    def __str__(self) -> str:
        if not self.answered:
            return (
                "no usable answer from the mailbox yet: check its address, or wait; it is asked "
                f"again in {self.retry_seconds:.1f} s, and Ctrl-C stops. {self.error}"
            )
        return (
            f"mailbox {self.operation} failed, retrying in {self.retry_seconds:.1f} s: {self.error}"
        )


@event_class(INFO)
class StoreAvailable(Event):
    """A session's mailbox call has succeeded after failing for five seconds or more."""

    operation: str
    seconds: float
    """How long this call has failed. The outage may have begun before it."""

    def __str__(self) -> str:
        return f"the mailbox answers again: a {self.operation} that kept failing has succeeded"


@event_class(WARNING)
class StoreOverdue(Event):
    """A small mailbox call has neither succeeded nor failed for a minute or more."""

    operation: str
    seconds: float

    def __str__(self) -> str:
        call = "the call that opens it" if self.operation == "open" else f"a {self.operation}"
        return (
            f"the mailbox has not answered {call} for {self.seconds:.0f} s. The "
            "exchange goes on when the answer comes. Check the network and, if the mailbox is a "
            "mounted folder, the mount's server"
        )


@event_class(ERROR)
class TaskFailed(Event):
    """A background task failed; a retry may succeed."""

    task: str
    """``poll``, ``publish``, ``fetch``, ``close round``, ``sweep`` or ``lease``."""
    error: str
    round: int | None = None
    repeated: bool = True
    """False if the node is leaving and will not retry."""
    times: int = 1
    """The number of failures in a row. A repeated error is reported at 1, 2, 4, … failures."""

    def __str__(self) -> str:
        if not self.repeated and self.task == "lease":
            return f"this node leaves without deleting its lease, which will expire: {self.error}"
        if not self.repeated:
            return f"this node leaves, and its model may lack the newest commits: {self.error}"
        where = "" if self.round is None else f"round {self.round}: "
        times = f" {self.times} times in a row" if self.times > 1 else ""
        return f"{where}{self.task} failed{times} and is tried again: {self.error}"

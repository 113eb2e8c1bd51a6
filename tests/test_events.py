"""Events: each a frozen value and a plain sentence; callbacks cannot hurt each other."""

import logging
from dataclasses import FrozenInstanceError, fields, is_dataclass

import pytest

from gradientmail import events
from gradientmail.events import (
    BuffersStayLocal,
    Closed,
    Contribution,
    Event,
    GaveUp,
    LearnerLeft,
    LearnerLost,
    NeverClosed,
    RoundClaimed,
    RoundCommitted,
    TookOver,
    log_events,
)
from gradientmail.events.base import shown_bytes, together
from gradientmail.events.reporting import Announcer

COMMITTED = RoundCommitted(
    round=7,
    fragment=1,
    version=4,
    contributions=(
        Contribution(learner="a", steps=4, tokens=8, weight=16.0),
        Contribution(learner="b", steps=1, tokens=4, weight=16.0),
    ),
    rejected=(("c", "stale"),),
    cosine=0.25,
    quorum_seconds=1.5,
    grace_seconds=0.25,
    sync_seconds=0.125,
)

MEMORY = {
    "follower_bytes": 2**30,
    "closer_bytes": 2**32,
    "available_bytes": 2**31,
    "scratch_bytes": 2**33,
}
TAKES = (
    "beside the model this node takes about 1.0 GiB of host memory, 4.0 GiB while it closes rounds"
)

SENTENCES: list[tuple[Event, str]] = [
    (
        events.MemoryPlanned(**MEMORY, scratch="/disk"),
        f"{TAKES}, and up to 8.0 GiB of disk in /disk",
    ),
    (
        events.MemoryShort(**MEMORY, scratch=None),
        (
            f"{TAKES}. Only 2.0 GiB of memory are available, so the system may kill the process. "
            'Pass scratch="folder" on a disk with 8.0 GiB free'
        ),
    ),
    (
        events.ScratchFailed(folder="/disk", error="it is a file"),
        (
            "the scratch folder /disk cannot be used: it is a file. Training goes on with "
            "more memory and downloads. Give scratch a folder with room on a local disk"
        ),
    ),
    (
        events.Downloading(received_bytes=2**30, total_bytes=2**32, seconds=8.0),
        "downloading the parameters: 1.0 GiB of 4.0 GiB, 128.0 MiB/s, about 24 s left",
    ),
    (
        events.WaitingForCreator(learner="a", uploads=1),
        (
            "waiting for a to create the run; it has uploaded 1 fragment. If it has died, this "
            "node takes over"
        ),
    ),
    (
        events.RunCreated(fragments=2, parameters=1234567),
        "created the run: 1,234,567 parameters in 2 fragments",
    ),
    (
        events.RunCreated(fragments=4, parameters=1153, asked=8, mailbox="S3Mailbox('b', 'p')"),
        (
            "created the run in S3Mailbox('b', 'p'): 1,153 parameters in 4 fragments (8 were "
            "asked for, but a tensor is never split)"
        ),
    ),
    (
        events.Joined(learner="a", rounds_seen=3, mailbox="S3Mailbox('b', 'p')"),
        "a joined the run in S3Mailbox('b', 'p') at round 3",
    ),
    (events.Joined(learner="a", rounds_seen=-1), "a joined before the first round"),
    (events.Joined(learner="a", rounds_seen=3), "a joined at round 3"),
    (
        events.SnapshotPublished(
            round=3, fragment=0, steps=5, tokens=40, nbytes=2**21, seconds=0.5, final=False
        ),
        "round 3: published delta of 5 steps (2.0 MiB in 0.50 s)",
    ),
    (
        events.SnapshotPublished(
            round=3, fragment=0, steps=5, tokens=40, nbytes=2**21, seconds=0.5, final=True
        ),
        "round 3: published final delta of 5 steps (2.0 MiB in 0.50 s)",
    ),
    (
        events.SnapshotPublished(
            round=3, fragment=0, steps=0, tokens=0, nbytes=208, seconds=0.02, final=False
        ),
        "round 3: published that this learner contributes nothing (208 bytes in 0.02 s)",
    ),
    (RoundClaimed(round=2, claim=1), "round 2: this node closes it (claim 1)"),
    (
        TookOver(round=2, previous="b", reason="lease", after_seconds=3.0),
        "round 2: this node closes rounds from now on instead of b, which is no longer in the run",
    ),
    (
        TookOver(round=2, previous=None, reason="silence", after_seconds=3.0),
        (
            "round 2: this node closes rounds from now on, as no commit has come for 3 s (this "
            "can be normal during a long evaluation or save)"
        ),
    ),
    (
        TookOver(round=0, previous=None, reason="silence", after_seconds=3.0),
        (
            "round 0: this node closes rounds from now on, as no commit has come for 3 s (this "
            "can be normal for the first round)"
        ),
    ),
    (
        events.SnapshotRejected(round=2, learner="b", reason="stale", detail="too old"),
        "round 2: b's snapshot is rejected (stale): too old",
    ),
    (
        COMMITTED,
        (
            "round 7: committed version 4 of fragment 1 from a 50%, b 50%, cosine 0.250 "
            "(quorum 1.50 s, grace 0.25 s, merge and commit 0.12 s)"
        ),
    ),
    (
        events.RoundSuperseded(round=2),
        "round 2: another node committed it first; following that record",
    ),
    (
        events.RoundSeen(
            round=2, fragment=0, version=2, learners=("a", "b"), rejected=(), cosine=None
        ),
        "round 2: committed with a, b",
    ),
    (
        events.Aligned(round=2, fragment=0, version=2, steps_replaced=3, waited_seconds=0.0),
        "round 2: aligned with version 2 of fragment 0, which lacks 3 local steps",
    ),
    (
        events.LeaseRenewed(beat=4, live=("a", "b")),
        "lease renewed (beat 4); live learners: a, b",
    ),
    (
        events.RanksDiffer(parts=("waves",)),
        (
            "the ranks of this node have different values in 1 tensor (waves), which the run "
            "does not exchange. If these are constants that the model computes with, the ranks "
            "train different models: build the model with one seed on all ranks. A difference is "
            "harmless in statistics, caches and tensors that are meant for one rank"
        ),
    ),
    (
        events.ParametersStayLocal(tensors=("w",)),
        (
            "not exchanged: 1 tensor (w), added or unfrozen since the session began. Change the "
            "model before the session, or close it and begin another run"
        ),
    ),
    (
        events.StatisticsStayLocal(tensors=("mean",)),
        (
            "training has changed 1 tensor (mean), which the run does not exchange: each node has "
            "its own values, and align does not load them. If inference needs them, save this "
            "model's weights. To exchange them in a new run, make them floating-point buffers "
            'that exist before the session, and pass buffers="average" (PyTorch only; not for '
            "tied buffers or scripted modules)"
        ),
    ),
    (events.LearnerAppeared(learner="b"), "b is in the run"),
    (LearnerLeft(learner="b"), "b left the run"),
    (LearnerLost(learner="b"), "b has not renewed its lease"),
    (
        events.MailboxCaution(subject="versions", detail="it keeps all", advice="make a rule"),
        "it keeps all. To avoid it, make a rule",
    ),
    (
        events.UntrainedPartsDiffer(parts=("waves",), created_by="a"),
        (
            "the run does not exchange 1 tensor (waves), and the values here differ from those "
            "of a, "
            "which created the run. If these are constants that the model computes with, the "
            "nodes train different models: load them from one file on every node, or draw them "
            "with one seed. A difference is harmless in caches and stored results. It is also "
            "harmless in a teacher network, if you copy the model into it after joining "
            "or load it from a checkpoint of this run. "
            "For "
            'buffers that training changes, a new run can have buffers="average" (PyTorch only)'
        ),
    ),
    (
        LearnerLost(learner="b", among=("b", "c", "d", "e", "f", "g")),
        "6 learners have not renewed their leases (b, c, d, ...)",
    ),
    (
        events.LeasesLeftOver(learners=("b",)),
        (
            "an old lease belongs to a learner that is in none of the last rounds (b); a learner"
            " counts again once it renews"
        ),
    ),
    (
        events.LeasesLeftOver(learners=("b", "c")),
        (
            "2 old leases belong to learners that are in none of the last rounds (b, c); a learner"
            " counts again once it renews"
        ),
    ),
    (
        events.StopRequested(round=7),
        (
            "the run is asked to stop after round 7; session.stopping then turns true. "
            "gradientmail stop --cancel withdraws the request"
        ),
    ),
    (events.StopRequested(round=None), "the request to stop was withdrawn or postponed"),
    (
        events.LeaseLost(learner="b"),
        "another session joined as b; this one publishes nothing more",
    ),
    (
        events.StoreAvailable(operation="get", seconds=31.0),
        "the mailbox answers again: a get that kept failing has succeeded",
    ),
    (
        events.StoreOverdue(operation="get", seconds=60.0),
        (
            "the mailbox has not answered a get for 60 s. The exchange goes on when the answer "
            "comes. Check the network and, if the mailbox is a mounted folder, the mount's server"
        ),
    ),
    (
        events.StoreUnavailable(operation="get", error="timed out", retry_seconds=0.5),
        "mailbox get failed, retrying in 0.5 s: timed out",
    ),
    (
        events.StoreUnavailable(operation="get", error="gone", retry_seconds=0.5, answered=False),
        (
            "no usable answer from the mailbox yet: check its address, or wait; it is asked "
            "again in 0.5 s, and Ctrl-C stops. gone"
        ),
    ),
    (
        events.TaskFailed(task="poll", error="ValueError()", round=4),
        "round 4: poll failed and is tried again: ValueError()",
    ),
    (
        events.TaskFailed(task="lease", error="ValueError()", times=8),
        "lease failed 8 times in a row and is tried again: ValueError()",
    ),
    (
        events.TaskFailed(task="lease", error="the disk is full", repeated=False),
        "this node leaves without deleting its lease, which will expire: the disk is full",
    ),
    (
        events.ClosingWaits(rounds=(3, 4), at_most_seconds=150.2),
        (
            "before it leaves, this node waits for rounds 3, 4 to be committed. That is normal "
            "while a node evaluates, saves or has yet to catch up. This one gives up if no "
            "commit comes for 150 s; Ctrl-C leaves now"
        ),
    ),
    (
        GaveUp(rounds=(3, 4), waited_seconds=150.2),
        "nothing was committed for 150 s; this node leaves without rounds 3, 4",
    ),
    (
        events.ParametersOutOfRange(round=3, tensors=("w",)),
        (
            "round 3: the outer step goes beyond the range of 1 tensor (w); values were clamped to"
            " the largest finite ones. A learner diverges, or the learning rates are too high"
        ),
    ),
    (
        events.MomentumLost(round=3, fragment=1, error="it is gone"),
        (
            "round 3: the outer state of fragment 1 cannot be read (it is gone); its momentum "
            "starts again at zero, and the parameters are kept"
        ),
    ),
    (
        events.DeltasParallel(rounds=(3, 4, 6), cosine=0.9951),
        (
            "rounds 3 to 6: the learners' deltas are parallel (cosine 0.995 or more), so together "
            "they learn no more than one learner would; probably all of them train on the same "
            "data in the same order: give each its own shard, or a seed of its own. A trainable "
            "mask of huge values has the same effect: freeze it. Harmless causes are early "
            "training with large batches, and weights that rest on the bounds of a clamp"
        ),
    ),
    (
        events.DeltasUnequal(round=5, tensors=("head",), learners=("b", "c")),
        (
            "round 5: some learners (b, c) hardly move 1 tensor (head) that others train. The "
            "merge, Rda, gives such tiny "
            "deltas a full vote on the direction, so mere weight decay can shrink a tensor to "
            "zero. On each node, skip all tensors that it does not train (in PyTorch, set .grad to "
            "None before the optimizer's step), or turn off their weight decay. Or create a new "
            "run with merge=WeightedMean(): see docs/options.md"
        ),
    ),
    (
        events.ParametersStandStill(learner="b", rounds=4),
        (
            "the last 4 deltas of b were the same as those before them: its parameters do not "
            "change from step to step, and it adds nothing to the run. Does the optimizer train "
            "the very model that the session was given? If the loop skips steps whose gradients "
            "are not finite, see docs/errors.md. "
            "A test loop that adds a constant at each step also gets this warning"
        ),
    ),
    (
        events.LearnerMissing(learner="b", rounds=(3, 4, 5), missed=6, rejected=(), why="too far"),
        "b holds its lease and was in none of the last 6 rounds, up to round 5: too far",
    ),
    (
        events.TrainsAlone(learner="a", rounds=8, mailbox="S3Mailbox(runs/one)"),
        (
            "a has been alone in all 8 rounds of the run. If others should take part, give them "
            "the same mailbox address: here it is S3Mailbox(runs/one). Another address is another "
            "run"
        ),
    ),
    (
        events.TrainingProgress(
            round=9, learners=2, loss=2.34567, samples_per_second=5120.4, exchange_share=0.0031
        ),
        (
            "round 9: 2 learners, loss 2.346, 5,120 samples a second, 0.3% of the time in the "
            "exchange"
        ),
    ),
    (
        events.TrainingProgress(
            round=9, learners=1, loss=None, samples_per_second=None, exchange_share=0.0
        ),
        "round 9: 1 learner, 0.0% of the time in the exchange",
    ),
    (
        events.TrainsAlone(learner="a", rounds=8),
        (
            "a has been alone in all 8 rounds of the run. If others should take part, give them "
            "the same mailbox address. Another address is another run"
        ),
    ),
    (
        events.RoundWaits(
            round=3, seconds=30.4, accepted=("a",), rejected=(), missing=("b",), quorum_size=2
        ),
        (
            "round 3 has waited 30 s: accepted a, of 2 needed; rejected nobody; nothing yet "
            "from b. That is normal while a node evaluates, saves or starts. "
            "A dead learner is left out when its lease runs out; a live one must call "
            "session.step, or leave the run"
        ),
    ),
    (
        events.RoundWaits(
            round=3, seconds=30.4, accepted=("a",), rejected=("b",), missing=(), quorum_size=2
        ),
        "round 3 has waited 30 s: accepted a, of 2 needed; rejected b",
    ),
    (
        events.AdaptersMerged(modules=("q_proj",)),
        (
            "the adapters in 1 module (q_proj) are merged into the frozen weights, "
            "so the model does not "
            "use the committed values. Reload the model, and merge only after "
            "the session or gm.align"
        ),
    ),
    (
        events.StepsDropped(learner="a", steps=40, of=50),
        (
            "the last 40 of a's 50 steps are dropped: the loop ended before a round could take "
            "them. For a short run, give DiLoCo flush_on_close=True to publish the last steps, "
            "and overlap_steps=0 to wait for rounds"
        ),
    ),
    (
        events.BuffersQuantized(buffers=("var",)),
        (
            "the run rounds averaged buffers to 8 or 4 bits: 1 tensor (var). A small running "
            "variance can become negative, and evaluation then gives NaN. An older version "
            "created this run; a new run exchanges buffers in F32"
        ),
    ),
    (
        events.LayersNotInitialized(flags=("initted",)),
        (
            "some layers are still flagged as not initialized, because their flags are not "
            "exchanged: 1 tensor (initted). The next forward pass may overwrite the trained "
            "values. Set each flag first, with model.get_buffer(name).fill_(1)"
        ),
    ),
    (
        events.NothingShared(learner="a", steps=0, every=13, fragments=4, of=4),
        (
            "a never called session.step, but its model was changed: the changes are dropped, and "
            "the model holds the run's parameters. Call session.step after every optimizer step"
        ),
    ),
    (
        events.NothingShared(learner="a", steps=1, every=13, fragments=4, of=4),
        (
            "no round includes the 1 step of a: that training is dropped, and the model is reset "
            "to the run's parameters. A round exchanges one fragment, is due within 13 steps and "
            "takes some tenths of a second; train longer, or pass flush_on_close=True to DiLoCo. "
            "If its snapshots came too late for the rounds, raise quorum_size. "
            "Rounds also pause for a while if the node that closes them dies, "
            "unless it restarts with the same learner_id"
        ),
    ),
    (
        events.NothingShared(learner="a", steps=30, every=13, fragments=2, of=4),
        (
            "for 2 of 4 fragments, no round includes the 30 steps of a: that training is dropped, "
            "and the model is reset to the run's parameters. A round exchanges one fragment, is "
            "due within 13 steps and takes some tenths of a second; train longer, or pass "
            "flush_on_close=True to DiLoCo. "
            "If its snapshots came too late for the rounds, raise quorum_size. "
            "Rounds also pause for a while if the node that closes them dies, "
            "unless it restarts with the same learner_id"
        ),
    ),
    (
        events.StateRestored(local_step=9, kept=(0, 1), moved=(), steps_replaced=0),
        "this node goes on at local step 9, with the local parameters of 2 fragments",
    ),
    (
        events.StateRestored(local_step=9, kept=(), moved=(0, 1), steps_replaced=0),
        "this node goes on at local step 9, with newer commits of 2 fragments",
    ),
    (
        events.StateRestored(local_step=9, kept=(0,), moved=(1,), steps_replaced=0),
        (
            "this node goes on at local step 9, with the local parameters of 1 fragment and newer "
            "commits of 1 fragment"
        ),
    ),
    (
        events.StateRestored(local_step=9, kept=(), moved=(0, 1), steps_replaced=2),
        "this node goes on at local step 9; newer commits of 2 fragments replace 2 local steps",
    ),
    (
        events.StateRestored(local_step=9, kept=(0,), moved=(1,), steps_replaced=4),
        (
            "this node goes on at local step 9, with the local parameters of 1 fragment; newer "
            "commits of 1 fragment replace 4 local steps"
        ),
    ),
    (
        BuffersStayLocal(buffers=("mean", "var", "scale", "shift")),
        (
            "4 floating-point buffers are not exchanged (mean, var, scale, ...); if training "
            "changes them, as with batch norm, only a node's own checkpoint holds them. In a new "
            'run, give every node buffers="average" (PyTorch only)'
        ),
    ),
    (
        NeverClosed(learner="a"),
        (
            "the program ends and nobody has closed the session of a: its model was not set to the "
            "newest commit, and the steps since its last snapshot are in no round. Put `with` "
            "around the training loop, or call close(). With a trainer's callback, this only "
            "means that the training has ended in an error"
        ),
    ),
    (Closed(learner="a", rounds_seen=9, clean=True), "a left the run at round 9"),
    (
        Closed(learner="a", rounds_seen=-1, clean=True),
        "a left the run, before any commit had reached its model",
    ),
    (
        Closed(learner="a", rounds_seen=9, clean=False),
        "a left the run without waiting at round 9",
    ),
]


@pytest.mark.parametrize(("event", "sentence"), SENTENCES, ids=lambda x: type(x).__name__)
def test_an_event_is_a_sentence(event: Event, sentence: str) -> None:
    assert str(event) == sentence


def test_a_long_list_of_tensors_is_cut() -> None:
    names = tuple(f"t{i}" for i in range(7))
    said = str(events.ParametersNotFinite(tensors=names, round=1))
    assert "not finite: 7 tensors (t0, t1, t2, t3, t4, ...);" in said
    assert "optimizer state" in said
    assert "reset" in said
    assert "2 tensors (t0, t1);" in str(events.ParametersNotFinite(tensors=names[:2], round=1))
    assert "1 tensor (t0);" in str(events.ParametersNotFinite(tensors=names[:1], round=1))
    beyond = events.ParametersNotFinite(tensors=names[:2], round=1, beyond=names[:1])
    assert str(beyond).startswith(
        "round 1: not finite: 1 tensor (t1); the delta of 1 tensor (t0) was not finite, or beyond "
        "the range of delta_dtype; the snapshot counts no steps"
    )
    only = events.ParametersNotFinite(tensors=("w",), round=1, beyond=("w",))
    assert str(only).startswith("round 1: the delta of 1 tensor (w) was not finite, or beyond")
    assert str(only).endswith("such as a mask, freeze it in a new run")
    out = events.ParametersOutOfRange(round=1, tensors=names[:1])
    assert "range of 1 tensor (t0);" in str(out)


@pytest.mark.parametrize(
    ("count", "shown"),
    [
        (0, "0 bytes"),
        (1, "1 byte"),
        (1023, "1023 bytes"),
        (1024, "1.0 KiB"),
        (1_234_567, "1.2 MiB"),
        (3 * 2**29, "1.5 GiB"),
        (5 * 2**40, "5120.0 GiB"),
    ],
)
def test_a_size_is_never_shown_as_nothing(count: int, shown: str) -> None:
    assert shown_bytes(count) == shown


def every_kind() -> list[type[Event]]:
    return [
        kind
        for kind in vars(events).values()
        if isinstance(kind, type) and issubclass(kind, Event) and kind is not Event
    ]


def test_every_event_is_a_frozen_value_with_a_sentence_and_a_test() -> None:
    tested = {type(event) for event, _ in SENTENCES} | {events.ParametersNotFinite}
    assert set(every_kind()) == tested
    for kind in every_kind():
        assert is_dataclass(kind)
        assert "__str__" in vars(kind)
        assert kind.__doc__
        assert "level" not in {field.name for field in fields(kind)}
    with pytest.raises(FrozenInstanceError):
        COMMITTED.round = 3  # type: ignore[misc]


@pytest.mark.parametrize(
    ("event", "level"),
    [
        (COMMITTED, logging.INFO),
        (TookOver(round=2, previous="b", reason="lease", after_seconds=3.0), logging.INFO),
        (LearnerLost(learner="b"), logging.WARNING),
        (events.ParametersNotFinite(tensors=("w",), round=1), logging.ERROR),
        (events.LeaseLost(learner="b"), logging.ERROR),
        (events.LeaseRenewed(beat=4, live=()), logging.DEBUG),
    ],
    ids=lambda x: type(x).__name__,
)
def test_an_event_is_logged_at_its_level(
    event: Event, level: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", logger="gradientmail")
    log_events(event)
    (record,) = caplog.records
    assert (record.name, record.levelno, record.getMessage()) == ("gradientmail", level, str(event))


def test_what_is_so_of_many_learners_is_one_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", logger="gradientmail")
    learners = [f"spot-{number:04d}" for number in range(1000)]
    told = together(
        [LearnerLeft(learner="a"), *(LearnerLost(learner=learner) for learner in learners)]
    )
    for event in told:
        log_events(event)
    assert [event.learner for event in told] == ["a", *learners]
    assert [record.getMessage() for record in caplog.records] == [
        "a left the run",
        "1,000 learners have not renewed their leases (spot-0000, spot-0001, spot-0002, ...)",
    ]
    few = [LearnerLeft(learner=learner) for learner in learners[:5]]
    assert together(few) == few


def test_callbacks_are_called_in_order_and_one_that_raises_hurts_none(
    caplog: pytest.LogCaptureFixture,
) -> None:
    calls: list[tuple[str, Event]] = []

    def bad(event: Event) -> None:
        calls.append(("bad", event))
        raise ValueError("mine")

    announce = Announcer(
        (lambda event: calls.append(("first", event)), bad, lambda e: calls.append(("last", e)))
    )
    first, second = RoundClaimed(round=1, claim=1), RoundClaimed(round=2, claim=1)
    announce(first)
    announce(second)
    assert calls == [
        (name, event) for event in (first, second) for name in ("first", "bad", "last")
    ]
    assert len(caplog.records) == 2
    assert all("ValueError: mine" in (record.exc_text or "") for record in caplog.records)


def test_every_parameter_that_stays_local_is_logged(caplog):
    announce = Announcer((events.log_events,))
    for number in range(7):
        announce(events.ParametersStayLocal(tensors=(f"layers.{number}.weight",)))
    assert len(caplog.records) == 7

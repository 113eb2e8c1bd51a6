"""What a loop states of its job, and what it counts as samples."""

from contextlib import nullcontext

import pytest
from tests.patterns.waiting import until
from tests.session.loop.scripts import ROWS, Script, run_at, together

import gradientmail as gm
from gradientmail import events
from gradientmail.commands import main
from gradientmail.features.admission.keys import JOBS
from gradientmail.features.departures.keys import DEPARTURES
from gradientmail.features.diagnostics import progress
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.attempt_guard import CHECKPOINTED


def of_kind(script, kind):
    return [event for event in script.events if isinstance(event, kind)]


class NotesRequests(WrappedMailbox):
    """Keeps the requests for the job's description and for departures."""

    def __init__(self):
        super().__init__(gm.MemoryMailbox())
        self.operations = []

    verdicts = 0

    async def around(self, call, act):
        if call.key.startswith((JOBS, DEPARTURES)) and not call.key.endswith(CHECKPOINTED):
            self.operations.append(call.operation)
        self.verdicts += call.key.endswith(CHECKPOINTED)
        return await act()


def test_the_description_and_departures_cost_requests_per_node_and_none_per_round():
    def train(script, session, meet):
        for _ in session.steps(144, every=()):
            meet()
            script.step()

    scripts = Script(), Script()
    together(train, *scripts, store=(store := NotesRequests()))
    assert len(of_kind(scripts[0], events.RoundSeen)) > 30
    # A node lists and reads the description, lists the departures and stores its own. Both may try
    # to create the run, and the node that leaves last may also list and read the other's departure.
    assert 9 <= len(store.operations) <= 16
    assert store.verdicts < 50  # one before each write, but only until the first commit


@pytest.mark.parametrize(
    ("steps", "samples", "message"),
    [(48, 8, None), (12, 8, "steps is 12 here, and 96"), (200, 4, "steps is 200 here, and 96")],
)
def test_larger_batches_explain_fewer_steps(steps, samples, message):
    refusal = pytest.raises(gm.RunConfigMismatch, match=message) if message else nullcontext()
    with refusal, Script().session(run_at(1, 96, samples=4)) as session:
        assert next(session.steps(steps, samples=samples, every=())) <= 1


def test_a_loop_that_has_joined_before_its_first_step_is_compared_then():
    session = Script().session(run_at(1, 96, samples=1))
    numbers = session.steps(48, every=())
    assert session.rounds_seen >= 0
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)48 here.*as samples="):
        next(numbers)


@pytest.mark.parametrize(
    ("loop", "so_far", "speed"),
    [
        ("steps", "48 steps so far", "steps/s"),
        ("samples", "384 samples so far", "samples/s"),
        ("late loader", "4.00 epochs so far", "epochs/h"),
    ],
)
def test_messages_name_what_the_run_counts(loop, so_far, speed, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress, "FIRST_SECONDS", 0.0)
    script = Script()
    algorithm = gm.DiLoCo(4, 2, overlap_steps=0, flush_on_close=True)
    with script.session(tmp_path, algorithm=algorithm) as session:
        if loop == "late loader":
            for _ in session.epochs(4):
                session.seed  # noqa: B018 - it joins
                script.epoch(session.shard(script.loader))
        else:
            for _ in session.steps(48, samples=8 if loop == "samples" else 1, every=()):
                script.step(ROWS[:8])
    until(lambda: of_kind(script, events.Closed))
    (closed,) = of_kind(script, events.Closed)
    assert (closed.reason, closed.speedup) == ("finished", None)
    assert speed in str(closed)
    assert speed in str(of_kind(script, events.TrainingProgress)[-1])
    capsys.readouterr()
    main(["status", str(tmp_path)])
    shown = capsys.readouterr().out
    assert so_far in shown
    assert ("samples" in shown.replace("total_samples", "")) == (loop == "samples")


def test_only_the_creator_says_that_it_averages_statistics(tmp_path, caplog):
    caplog.set_level("INFO", logger="gradientmail")
    for _ in range(2):
        with Script().session(tmp_path) as session:
            assert session.rounds_seen == -1
            session.state_dict()  # or the second session would create the run anew
    assert len([text for text in caplog.messages if "batch norm" in text]) == 1

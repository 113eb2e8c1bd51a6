"""Schedulers follow the script: on any node, the rates are those of one machine."""

import itertools
import time

import pytest
import torch
from tests.session.loop.scripts import ROWS, Script, commit, run_at, together, values
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    CosineAnnealingWarmRestarts,
    ExponentialLR,
    LambdaLR,
    LinearLR,
    MultiStepLR,
    OneCycleLR,
    ReduceLROnPlateau,
)
from torch.optim.swa_utils import SWALR
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.session.loop.courses import Course
from gradientmail.session.session import worker_of

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of")

EPOCHS = 8
AS_THEY_ARE = gm.DiLoCo(4, 1, flush_on_close=True)
"""Under these options, the run scales no rate."""


def swa(optimizer):
    """PyTorch's recipe. Returns the schedulers, and those that are due after a step or epoch."""
    decay, average = CosineAnnealingLR(optimizer, EPOCHS), SWALR(optimizer, 0.001, anneal_epochs=3)
    return [average, decay], lambda *_: [], lambda epoch: [average if epoch > 2 else decay]


def warmup_that_ends(optimizer):
    warmup = LinearLR(optimizer, 0.1, total_iters=20)
    return [warmup], lambda _, step: [warmup] * (step <= 20), lambda _: []


def warmup_that_never_levels_off(optimizer):
    warmup = LambdaLR(optimizer, lambda step: (step + 1) / 20)
    return [warmup], lambda _, step: [warmup] * (step < 20), lambda _: []


def epochs_warmup_that_never_levels_off(optimizer):
    warmup = LambdaLR(optimizer, lambda epoch: (epoch + 1) / 3)
    return [warmup], lambda *_: [], lambda epoch: [warmup] * (epoch < 2)


def warmup_for_one_epoch(optimizer):
    """As in torchvision's detection."""
    decay, warmup = MultiStepLR(optimizer, [3, 6]), LinearLR(optimizer, 0.001, total_iters=11)
    return [decay, warmup], lambda epoch, _: [warmup] * (epoch == 0), lambda _: [decay]


def taking_turns(optimizer):
    decay = CosineAnnealingLR(optimizer, 80, eta_min=0.002)
    warmup = LinearLR(optimizer, 0.1, total_iters=16)
    return [decay, warmup], lambda _, step: [warmup if step <= 16 else decay], lambda _: []


def missed_call(optimizer):
    """As when the scale of a ``GradScaler`` has grown."""
    decay = CosineAnnealingLR(optimizer, 96)
    return [decay], lambda _, step: [decay] * (step != 20), lambda _: []


WARMUPS = [warmup_that_ends, warmup_that_never_levels_off, warmup_for_one_epoch]
HABITS = [swa, *WARMUPS, taking_turns, missed_call]


class Job(Script):
    """Eight epochs of twelve steps, which record their rates by epoch and global step."""

    def __init__(self, habit, **options):
        super().__init__(**options)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.schedulers, self.after_step, self.after_epoch = habit(self.optimizer)
        self.used = {}

    def train(self, session=None, meet=lambda: None, stop=None, pause=lambda step: None):
        loader = session.shard(self.loader) if session else self.loader
        for epoch in session.epochs(EPOCHS) if session else range(EPOCHS):
            meet()
            for rows in loader:
                self.step(rows)
                step = session.global_step if session else len(self.rates)
                if self.rates[-1]:
                    self.used[epoch, step] = self.rates[-1]
                for scheduler in self.after_step(epoch, step):
                    scheduler.step()
                if step == stop:
                    return self.used
                pause(step)
            for scheduler in self.after_epoch(epoch):
                scheduler.step()
        return self.used


@pytest.mark.parametrize("handover", [7, 12, 30, 66])
@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.pairwise
def test_a_late_node_has_one_machines_rates(habit, handover):
    store = gm.MemoryMailbox()
    used = {}
    for stop in (handover, None):
        job = Job(habit)
        with job.session(store, scheduler=job.schedulers, algorithm=AS_THEY_ARE) as session:
            used |= job.train(session, stop=stop)
    assert used == pytest.approx(Job(habit).train())
    assert job.cautions() == []


@pytest.mark.parametrize("habit", HABITS)
def test_nodes_that_train_together_have_one_machines_rates(habit):
    plain = Job(habit).train()
    jobs = Job(habit), Job(habit)
    # A node that skips the step of a turn, or of the missed call, makes it later or not at all.
    shifts = range(-4, 2) if habit in (taking_turns, missed_call) else [0]
    by_step = {step: rate for (_, step), rate in plain.items()}
    for used in together(Job.train, *jobs, scheduler=lambda job: job.schedulers):
        assert 30 < len(used) < 66
        if habit is warmup_that_never_levels_off:  # it takes two steps to see that it is over
            for key in [key for key in used if key[1] > 20][:2]:
                del used[key]
        for (epoch, step), rate in used.items():
            expected = [by_step.get(min(step, 12 * epoch + 12) + shift) for shift in shifts]
            is_past_plain = len(shifts) > 1 and step == max(by_step)  # one ahead, at the last step
            assert is_past_plain or rate in map(pytest.approx, expected), (epoch, step)
    assert [job.cautions() for job in jobs] == [[], []]


def rates_after_a_pause(habit, step, *, is_recorded):
    """The rates of a node that stands still after ``step``, while another trains up to step 50."""
    store = gm.MemoryMailbox()
    slow, fast = Job(habit), Job(habit)

    def session_of(job, name):
        return job.session(store, scheduler=job.schedulers, algorithm=AS_THEY_ARE, learner_id=name)

    def pause(now):
        if now != step:
            return
        with session_of(fast, "fast") as other:
            fast.train(other, lambda: is_recorded or note_states(other, []), stop=50)
        seen = worker_of(session).shared_state
        while other.rounds_seen not in (record.round for record in seen.job.records):
            time.sleep(0.01)

    with session_of(slow, "slow") as session:
        used = slow.train(session, pause=pause)
    assert not [key for key in used if step + 2 < key[1] < 45]
    assert slow.cautions() == []
    return {key: rate for key, rate in used.items() if key[1] > 45}


@pytest.mark.parametrize("step", [1, 9])
@pytest.mark.parametrize("habit", [swa, *WARMUPS, taking_turns])
@pytest.mark.each_value
def test_a_node_that_skips_a_turn_takes_it_from_the_run(habit, step):
    used = rates_after_a_pause(habit, step, is_recorded=True)
    plain = Job(habit).train()
    assert used == pytest.approx({key: plain[key] for key in used})


@pytest.mark.parametrize(
    ("habit", "settled"),
    [(warmup_that_never_levels_off, 2), (epochs_warmup_that_never_levels_off, 12)],
)
def test_a_warmup_whose_end_no_node_has_seen_ends_at_the_base_rate(habit, settled):
    """A node takes two steps, or the end of an epoch, to see that the warmup is over."""
    used = rates_after_a_pause(habit, 14, is_recorded=False)
    assert list(used.values())[settled:] == pytest.approx([0.01] * (len(used) - settled))


@pytest.mark.parametrize("habit", [*WARMUPS, swa])
def test_a_node_that_starts_late_in_a_run_without_records_has_one_machines_rates(habit):
    """A fork is such a run. The node's first step shows the script's calls, and has no rate."""
    job = Job(habit)
    with job.session(run_at(30, 96), scheduler=job.schedulers) as session:
        used = job.train(session)
    plain = Job(habit).train()
    assert min(used)[1] in (31, 32)
    assert used == pytest.approx({key: rate for key, rate in plain.items() if key >= min(used)})


@pytest.mark.parametrize(
    ("moves", "position"),
    [
        ({11: 0, 21: 1}, 30 - 1),  # a missed call
        ({11: 0, 21: 0}, 10),  # the end of a warmup
        ({11: 5, 21: 1}, 30 + 4),
    ],
)
def test_one_departure_is_not_repeated_for_the_skipped_steps(moves, position):
    course = Course(1, lasting=2)
    for step, move in ({9: 1, 10: 1} | moves).items():
        course.note(step - 1, [move], is_whole=True, has_gaps=True)
    assert course.calls(30) == [position]


@pytest.mark.parametrize(
    ("own", "other", "position"),
    [
        ({0: 1, 1: 1, 2: 0}, {1: 1, 2: 1, 3: 0}, 30 - 1),
        ({0: 1, 1: 1, 9: 0}, {1: 1, 2: 1, 8: 0}, 30 - 1),
        ({0: 1, 1: 1, 2: 0}, {1: 1, 2: 1, 3: 0, 4: 0}, 2),  # the end of a warmup
    ],
)
def test_missed_calls_of_two_nodes_are_no_phase(own, other, position):
    """The nodes' loss scales grow after equally many steps."""
    courses = Course(1, lasting=2), Course(1, lasting=2)
    for course, moves in zip(courses, (own, other), strict=True):
        for step, move in moves.items():
            course.note(step, [move], is_whole=True, has_gaps=True)
    courses[0].fill(courses[1], 30)
    assert courses[0].calls(30) == [position]


def test_a_late_node_with_half_the_batch_size_has_the_turn_at_its_own_step():
    def scaled(steps):
        def habit(optimizer):
            warmup = LinearLR(optimizer, 0.1, total_iters=steps)
            decay = LinearLR(optimizer, 1, 0.1, total_iters=7 * steps)
            return [warmup, decay], lambda epoch, _: [decay if epoch else warmup], lambda _: []

        return habit

    store = gm.MemoryMailbox()
    first, second = Job(scaled(12)), Job(scaled(24), batch_size=4)
    for job, stop in ((first, 30), (second, None)):
        with job.session(store, scheduler=job.schedulers, algorithm=AS_THEY_ARE) as session:
            job.train(session, stop=stop)
    plain = Job(scaled(24), batch_size=4).train()
    assert second.rates[2:] == pytest.approx(list(plain.values())[62:])


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_late_node_starts_with_the_rate_to_which_a_plateau_has_led(has_checkpoint):
    store = gm.MemoryMailbox()
    first, second = Script(), Script()
    for script, stop in ((first, 40), (second, 41)):
        plateau = ReduceLROnPlateau(script.optimizer, factor=0.5, patience=0)
        if has_checkpoint:
            script.optimizer.load_state_dict(first.optimizer.state_dict())
        with script.session(store, scheduler=plateau, algorithm=AS_THEY_ARE) as session:
            for step in session.steps(96, every=()):
                script.step()
                if step % 12 == 11:
                    plateau.step(1.0)
                if step == stop:
                    break
    assert first.rates[-1] == first.rates[0] / 4
    assert second.rates == pytest.approx(first.rates[-1:])


def uneven(script, session, meet=lambda: None):
    """Steps of one, two and three batches, as in accumulation by tokens. Returns their numbers."""
    loader = session.shard(script.loader)
    steps = []
    is_due = itertools.cycle([1, 0, 1, 0, 0, 1])
    for _ in session.epochs(EPOCHS):
        meet()
        for rows in loader:
            script.loss(rows).backward()
            if next(is_due):
                script.update()
                script.scheduler.step()
                steps.append(session.global_step)
    return steps


@pytest.mark.parametrize("nodes", [1, 2])
def test_steps_of_different_sizes_are_counted_as_they_are(nodes):
    scripts = [Script(batch_size=2) for _ in range(nodes)]
    for script in scripts:
        script.optimizer = torch.optim.SGD(script.model.parameters(), 0.01)
        script.scheduler = ExponentialLR(script.optimizer, 0.99)
    algorithm = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=nodes, flush_on_close=True)
    results = together(uneven, *scripts, scheduler=lambda each: each.scheduler, algorithm=algorithm)
    slack = 0 if nodes == 1 else 10
    for script, steps in zip(scripts, results, strict=True):
        assert steps[-1] == pytest.approx(192, abs=slack)
        assert script.scheduler.last_epoch == pytest.approx(192, abs=slack)
        assert script.cautions() == []


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_break_at_the_short_batch_is_drop_last(nodes):
    def train(script, session, meet):
        loader = session.shard(DataLoader(ROWS[:94], 4, shuffle=True))
        for _ in session.epochs(5):
            meet()
            for rows in loader:
                if len(rows) < 4:
                    break
                script.step(rows)
            saved = values(script.model)
        return saved, session.global_step

    store = gm.MemoryMailbox()
    scripts = [Script() for _ in range(nodes)]
    algorithm = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=nodes, flush_on_close=True)
    for saved, step in together(train, *scripts, store=store, algorithm=algorithm):
        assert torch.equal(saved, commit(store))
        assert step == 5 * 23
    steps = sum(bool(rate) for script in scripts for rate in script.rates)
    assert 5 * 23 <= steps <= 5 * 23 + 8 * (nodes - 1)
    assert not any(script.cautions() for script in scripts)


def test_a_look_at_the_short_batch_does_not_hide_it():
    """The second node's first batch is the short one, and it gets that twice."""
    store = gm.MemoryMailbox()
    for stop in (23, None):
        script = Script()
        with script.session(store, algorithm=AS_THEY_ARE) as session:
            loader = session.shard(DataLoader(ROWS[:94], 4))
            for _ in itertools.islice(session.epochs(3), 1 if stop else 4):
                next(iter(loader))
                for rows in itertools.islice(loader, stop):
                    if len(rows) < 4:
                        break
                    script.step(rows)
    assert (len(script.rates), session.progress, script.cautions()) == (2 * 23, 1, [])


def in_every_tenth_step(optimizer):
    decay = ExponentialLR(optimizer, 0.5)
    return [decay], lambda _, step: [decay] * (step % 10 == 0), lambda _: []


@pytest.mark.parametrize(
    ("habit", "stop", "turn"),
    [(taking_turns, 10, 17), (in_every_tenth_step, 23, 30), (swa, 30, 48)],
)
def test_a_node_that_starts_before_the_runs_last_turn_does_not_repeat_it(habit, stop, turn):
    """The run has fewer steps than its newest snapshot, since the other fragments' are older."""
    first, second = Job(habit), Job(habit)
    states = []
    with first.session(gm.MemoryMailbox(), scheduler=first.schedulers) as session:
        first.train(session, meet=lambda: note_states(session, states), stop=turn + 3)

    store = gm.MemoryMailbox()
    earlier = Job(habit)
    with earlier.session(store, scheduler=earlier.schedulers, algorithm=AS_THEY_ARE) as session:
        earlier.train(session, meet=lambda: report_only(session, states[-1]), stop=stop)
    with second.session(store, scheduler=second.schedulers, algorithm=AS_THEY_ARE) as session:
        used = second.train(session)

    plain = Job(habit).train()
    later = [key for key in plain if key[1] > turn]
    assert min(used)[1] == stop + 1
    assert [used[key] for key in later] == pytest.approx([plain[key] for key in later])


def note_states(session, states):
    worker_of(session).report_loop = states.append


def report_only(session, state):
    worker = worker_of(session)
    worker.report_loop = lambda _: type(worker).report_loop(worker, state)


def now_and_then(optimizer):
    decay = ExponentialLR(optimizer, 0.5)
    is_due = itertools.cycle([0, 0, 0, 1])
    return [decay], lambda *_: [decay] * next(is_due), lambda _: []


def made_in_each_epoch(optimizer):
    """The session gets only the first."""
    made = [ExponentialLR(optimizer, 0.9)]

    def after_epoch(epoch):
        if epoch > 1:  # so the habit shows after a node's first steps
            optimizer.param_groups[0]["lr"] = 0.01
            made.append(ExponentialLR(optimizer, 0.9))
        return []

    return made[:1], lambda *_: made[-1:], after_epoch


def unlisted_swa(optimizer):
    (_, decay), *calls = swa(optimizer)
    return [decay], *calls


@pytest.mark.parametrize(
    ("habit", "advice"),
    [(now_and_then, "StepLR"), (made_in_each_epoch, "add_scheduler"), (unlisted_swa, "SWALR")],
)
def test_a_newcomer_is_refused_if_the_session_cannot_repeat_the_scripts_calls(habit, advice):
    def train(job, session, meet):
        try:
            job.train(session, meet)
        except RuntimeError as error:
            session.close()
            return advice in str(error)
        return None

    jobs = Job(habit), Job(habit)
    run = gm.DiLoCo(4, 1, flush_on_close=True)
    results = together(train, *jobs, scheduler=lambda job: job.schedulers, algorithm=run)
    assert set(results) == {None, True}
    assert all(job.cautions() for job in jobs)
    if habit is unlisted_swa:  # long before its turn
        assert min(len(job.rates) for job in jobs) == 1


class MakesSchedulers(Job):
    """Makes a scheduler in each epoch, or a warmup in the first as in torchvision's detection."""

    def __init__(self, kind):
        listed = MultiStepLR if kind == "warmup" else None
        super().__init__(lambda _: ([], None, None))
        self.kind = kind
        self.schedulers = [listed(self.optimizer, [3, 6])] if listed else []

    def made_for(self, epoch):
        if self.kind == "warmup":
            return [] if epoch else [LinearLR(self.optimizer, 0.001, total_iters=11)]
        if self.kind == "one cycle":
            return [OneCycleLR(self.optimizer, 0.02 / (1 + epoch), 12)]
        self.optimizer.param_groups[0]["lr"] = 0.01
        return [CosineAnnealingLR(self.optimizer, 12)]

    def train(self, session=None, meet=lambda: None, stop=None):
        loader = session.shard(self.loader) if session else self.loader
        for epoch in session.epochs(EPOCHS) if session else range(EPOCHS):
            meet()
            made = self.made_for(epoch)
            for scheduler in made if session else ():
                assert session.add_scheduler(scheduler) is scheduler
            for rows in loader:
                self.step(rows)
                step = session.global_step if session else len(self.rates)
                if self.rates[-1]:
                    self.used[epoch, step] = self.rates[-1]
                for scheduler in made:
                    scheduler.step()
                if step == stop:
                    return self.used
            for scheduler in self.schedulers:
                scheduler.step()
        return self.used


@pytest.mark.parametrize("nodes", ["together", 7, 30])
@pytest.mark.parametrize("kind", ["warmup", "cosine", "one cycle"])
@pytest.mark.each_value
def test_a_scheduler_that_is_made_for_one_epoch_has_one_machines_rates(kind, nodes):
    plain = MakesSchedulers(kind).train()
    jobs = MakesSchedulers(kind), MakesSchedulers(kind)
    if nodes == "together":
        together(MakesSchedulers.train, *jobs, scheduler=lambda job: job.schedulers)
    else:
        store = gm.MemoryMailbox()
        for job, stop in zip(jobs, (nodes, None), strict=True):
            with job.session(store, scheduler=job.schedulers, algorithm=AS_THEY_ARE) as session:
                job.train(session, stop=stop)
    for job in jobs:
        assert 6 < len(job.used) < 90
        assert job.used == pytest.approx({key: plain[key] for key in job.used})
    assert jobs[1].cautions() == []


def test_a_scheduler_can_be_added_only_in_an_epoch():
    script = Script()
    with script.session(gm.MemoryMailbox()) as session, pytest.raises(RuntimeError, match="epochs"):
        session.add_scheduler(script.scheduler)


def test_a_scheduler_may_be_stepped_at_a_stated_interval():
    def train(job, session, meet):
        (decay,) = job.schedulers
        for step in session.steps(48, every=10):
            meet()
            job.step()
            if job.rates[-1]:
                assert job.rates[-1] == pytest.approx(0.01 * 0.5 ** (step // 10))
            if step % 10 == 9:
                decay.step()
        return job.cautions()

    jobs = Job(in_every_tenth_step), Job(in_every_tenth_step)
    assert together(train, *jobs, scheduler=lambda job: job.schedulers) == [[], []]


def test_a_scheduler_that_gets_a_fraction_of_an_epoch_from_the_run_has_no_lone_calls():
    script = Script()
    scheduler = CosineAnnealingWarmRestarts(script.optimizer, 2)
    with script.session(gm.MemoryMailbox(), scheduler=scheduler, manual_lr=True) as session:
        for step in session.steps(36, every=()):
            scheduler.step(step / 12)
            script.step()
    assert script.cautions() == []

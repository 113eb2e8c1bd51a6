"""Composes a training script from habits. It runs with a session, or plain."""

import copy
import itertools
import math
from contextlib import nullcontext
from dataclasses import dataclass, field, fields
from typing import NamedTuple

import torch
from hypothesis import strategies as st
from torch import nn
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader

from gradientmail.session.loop.timeline import Rest

BATCH_SIZE = 2
RATE = 0.05
WARMUP = 3
TURN = 6
"""The global step at which a script stops stepping its warmup."""
EPOCH_TURN = 2
ROWS = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))


def one_of(*values):
    """A field with these choices. The first is the default, and what examples shrink to."""
    return field(default=values[0], metadata={"choices": values})


@dataclass(frozen=True, kw_only=True, repr=False)
class Habits:
    """What a script does. Every combination is valid: a habit that does not apply is ignored."""

    loop: str = one_of("epochs", "steps", "epochs")
    first: int = one_of(0, 1)
    """The number of the first epoch or step."""
    epochs: int = one_of(4, 1, 2, 3, 6)
    batches: int = one_of(8, 1, 2, 3, 7, 10, 12, 17)
    """Those that an epoch trains on."""
    shuffles: bool = one_of(False, True)
    makes_loaders: bool = one_of(False, False, True)
    """Whether each epoch has a new loader."""
    accumulation: int = one_of(1, 2, 3, 4, 1)
    rest: str = one_of("left over", "last batch", "after the pass", "global counter")
    """When the script steps on an epoch's last batches, which do not fill a step."""
    overflows: tuple[int, ...] = one_of((), (0,), (0, 1, 2), (1,), (5,), (0, 3, 4), (), ())
    """The steps of a process that its ``GradScaler`` skips."""
    waits_for_update: bool = one_of(False, True)
    """Whether the scheduler is left alone in such a step."""
    missed_calls: tuple[int, ...] = one_of((), (2,), (4,), (3, 9), (), ())
    """The steps of a process in which it leaves the scheduler alone, since the scale has grown."""
    schedule: str = one_of(
        *("exponential", "none", "per epoch", "one cycle", "sequential", "lambda", "by hand"),
        *("both", "warmup ends", "first epoch", "turns", "epoch turns"),
    )
    drops_last: bool = one_of(False, False, False, True)
    """Whether its loader has a short batch more, at which the script leaves the pass."""
    updates_twice: bool = one_of(False, False, False, True)
    cap: str = one_of("none", "break before", "break after", "islice", "none", "none", "none")
    """How the script leaves each pass, if its loader has five times that many ``batches``."""
    spared_steps: int = one_of(0, 0, 0, 2)
    """The script leaves its last pass this many steps early, by the run's step."""
    looks: str = one_of(
        "never", "no_grad first", "eval first", "afterwards", "midway", "peek", "peek first"
    )
    """When it reads the training loader without training."""
    stop: str = one_of("never", "break", "end_run", "never", "never")
    """How it stops early, after three quarters of its loop."""
    in_eval_mode: bool = one_of(False, False, True)
    """Whether the model is in eval mode when the session is made, as after ``from_pretrained``."""
    has_defaults: bool = one_of(False, True)
    """Whether it trains with AdamW, and lets the run choose its update rule."""
    has_block: bool = one_of(True, False)

    # Where a second process comes in
    handover: float = one_of(0.5, 0.1, 0.3, 0.65)
    """The fraction of its steps that the first process makes alone."""
    resumes: str = one_of("no", "model", "model and range", "session too")
    """What the second one takes from the last checkpoint of the first."""
    crashes: bool = one_of(False, False, True)
    """Whether the first one ends by an exception, and so loses its last steps."""
    nodes: int = one_of(2, 3)

    makes_warmup: bool = one_of(False, True)
    """Whether the warmup of the schedule "first epoch" is made in that epoch."""

    def __repr__(self):
        values = ((each, getattr(self, each.name)) for each in fields(self))
        given = (f"{each.name}={value!r}" for each, value in values if value != each.default)
        return f"Habits({', '.join(given)})"

    @property
    def has_epochs(self):
        return self.loop != "steps"

    @property
    def has_epoch_scheduler(self):
        return self.schedule in ("per epoch", "both", "first epoch", "epoch turns")

    @property
    def has_warmup(self):
        """Whether the script steps a warmup for a while. It then misses no call."""
        return self.schedule in ("warmup ends", "first epoch", "turns")

    @property
    def left_out_calls(self):
        """The steps of a process in which it does not step its schedulers."""
        if self.has_warmup:
            return set()
        missed = self.missed_calls if self.updates == 1 else ()
        return {*missed, *(self.overflows if self.waits_for_update else ())}

    @property
    def has_short_batch(self):
        """A script that finds its last batch by the loader's length cannot drop it."""
        is_by_length = self.steps_on_rest and not self.steps_after_pass
        return self.drops_last and self.has_epochs and not (self.is_capped or is_by_length)

    @property
    def resumes_range(self):
        """Whether a script that resumes begins its range after the checkpoint."""
        return self.resumes == "model and range"

    @property
    def is_capped(self):
        """A pass's first step and the one that ends it teach nothing, so a cap needs a third.

        A per-epoch scheduler needs a fourth, to be recognized before the first epoch ends.
        """
        steps = 4 if self.has_epoch_scheduler else 3
        has_room = self.batches >= steps * self.accumulation
        return self.cap != "none" and self.has_epochs and has_room

    @property
    def may_leave_run_open(self):
        """Whether the first epoch that a process leaves early may be the job's last."""
        return self.has_epochs and (self.is_capped or bool(self.spared_steps))

    @property
    def examples(self):
        """The size of the data set."""
        return BATCH_SIZE * self.batches * (5 if self.is_capped else 1) + self.has_short_batch

    @property
    def steps_on_rest(self):
        if self.accumulation > self.batches:
            return self.has_epochs
        return self.has_epochs and self.rest in ("last batch", "after the pass")

    @property
    def steps_after_pass(self):
        return self.steps_on_rest and self.rest == "after the pass"

    @property
    def updates(self):
        """The calls of ``optimizer.step`` in a step. Outside a pass, each is a step of its own."""
        return 2 if self.updates_twice and not self.steps_after_pass else 1

    @property
    def has_global_counter(self):
        return self.rest == "global counter" and not self.steps_on_rest

    @property
    def epoch_steps(self):
        rounded = math.ceil if self.steps_on_rest else math.floor
        return max(rounded(self.batches / self.accumulation), 1)

    @property
    def steps(self):
        """The length of the plain script."""
        if self.has_global_counter:
            return max(self.epochs * self.batches // self.accumulation, 1)
        if self.has_epochs and not self.is_capped and self.epoch_steps > self.spared_steps:
            return self.epochs * self.epoch_steps - self.spared_steps
        return self.epochs * self.epoch_steps


def all_habits():
    """A strategy for ``Habits``."""
    choices = {each.name: st.sampled_from(each.metadata["choices"]) for each in fields(Habits)}
    return st.builds(Habits, **choices)


class Update(NamedTuple):
    """One call of ``optimizer.step``."""

    epoch: int
    step: int
    """The global step before it."""
    repeat: int
    rate: float
    """The learning rate that it has really used."""
    skips: int
    """The steps that this process's scaler has skipped before it."""
    last_skips: int
    """Those of them that were the last of a pass."""
    tries: int
    """The steps that this process has made or skipped before it."""
    knows_drop: bool
    """Whether the node had met the short batch, or had heard of it."""
    has_records: bool
    """Whether the run had shown the node how a script calls its schedulers."""
    knows_carry: bool
    """Whether the node has heard that a step takes batches from the epoch before."""
    unseen_skips: int
    """The steps of the pass before it, if all were skipped. That looks like an evaluation."""


class Handover(Exception):
    """Ends the first process."""


class NoSession:
    """What the plain script has in place of a session's calls."""

    global_step = 0

    def shard(self, loader, **_):
        return loader

    def epochs(self, numbers, **_):
        return numbers

    steps = epochs

    def batches(self, loader):
        return itertools.chain.from_iterable(itertools.repeat(loader))

    def add_scheduler(self, scheduler):
        return scheduler

    def end_run(self):
        pass


class Process:
    """One start of the script, and a record of what it has done."""

    def __init__(self, habits, *, before_batch=lambda _: None, is_late=False):
        self.habits = habits
        self.before_batch = before_batch
        self.is_late = is_late
        self.has_company = False
        """Whether another process has trained in the run, before or beside this one."""
        self.has_left = False
        self.has_ended_run = False
        self.has_ended_in_skip = False
        """Whether it has called ``end_run`` right after a skipped step."""
        self.model = nn.Linear(3, 1)
        nn.init.constant_(self.model.weight, 0.1)
        nn.init.zeros_(self.model.bias)
        self.model.train(not habits.in_eval_mode)
        kind = torch.optim.AdamW if habits.has_defaults else torch.optim.SGD
        self.optimizer = kind(self.model.parameters(), lr=RATE)
        self.scaler = torch.amp.GradScaler("cpu", enabled=bool(habits.overflows))
        self.by_step = self._step_schedulers()
        self.by_epoch = []
        if habits.schedule == "epoch turns":
            self.by_epoch.append(schedulers.LinearLR(self.optimizer, 0.1, total_iters=EPOCH_TURN))
        if habits.has_epoch_scheduler:
            self.by_epoch.append(schedulers.ExponentialLR(self.optimizer, 0.7))
        self.schedulers = self.by_step + self.by_epoch
        self.made = []
        """The schedulers that it has made in an epoch."""
        self.session = NoSession()
        self.start = habits.first
        self.restored = None
        self.epoch = 0
        self.tries = 0
        self.skips = 0
        self.last_skips = 0
        self.own_batches = 0
        self.blind_steps = 0
        """The steps at a rate of 0, before any node had recorded how to place the schedulers."""

        self.events = []
        self.updates = []
        self.steps = 0
        """Those that were not idle, including the skipped ones."""
        self.examples = []
        """The numbers in each batch that it has trained on, with a learning rate above 0."""
        self.evaluations = []
        self.epochs = []
        self.checkpoint = None
        self.has_read_last_pass = True
        """Whether it has read its last pass to the end, and has made no step after that."""
        self.real_steps_in_pass = 0
        """The steps of the present pass that the scaler has not skipped."""
        self.unseen_skips = 0
        """As in ``Update``."""
        self._accumulated = []

    def _step_schedulers(self):
        optimizer = self.optimizer
        total = self.habits.steps * self.habits.updates
        match self.habits.schedule:
            case "exponential" | "both":
                return [schedulers.ExponentialLR(optimizer, 0.97)]
            case "one cycle":
                return [schedulers.OneCycleLR(optimizer, RATE, total, cycle_momentum=False)]
            case "lambda":
                return [schedulers.LambdaLR(optimizer, lambda step: 1 / (1 + step))]
            case "warmup ends":
                return [schedulers.LinearLR(optimizer, 0.1, total_iters=WARMUP)]
            case "first epoch" if not (self.habits.makes_warmup and self.habits.has_epochs):
                return self._epoch_warmup()
            case "turns":
                decay = schedulers.CosineAnnealingLR(optimizer, 2 * total, eta_min=RATE / 10)
                return [decay, schedulers.LinearLR(optimizer, 0.1, total_iters=WARMUP)]
            case "sequential":
                warmup = schedulers.LinearLR(optimizer, 0.1, total_iters=5)
                decay = schedulers.CosineAnnealingLR(optimizer, total, eta_min=RATE / 10)
                return [schedulers.SequentialLR(optimizer, [warmup, decay], [5])]
        return []

    def _epoch_warmup(self):
        steps = min(WARMUP, self.habits.batches // self.habits.accumulation)
        return [schedulers.LinearLR(self.optimizer, 0.1, total_iters=steps)] if steps else []

    def _due_after_step(self, step):
        match self.habits.schedule:
            case "warmup ends" if step >= TURN:
                return []
            case "first epoch":
                return [] if self.epoch else self.by_step + self.made
            case "turns":
                return [self.by_step[step < TURN]]
        return [] if self.tries in self.habits.left_out_calls else self.by_step

    def _due_after_epoch(self):
        if self.habits.schedule == "epoch turns":
            return [self.by_epoch[self.epoch >= EPOCH_TURN]]
        return self.by_epoch

    def weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    # Checkpoints

    def _stateful(self):
        return [self.model, self.optimizer, *self.schedulers]

    def save(self, number):
        has_state = self.habits.resumes == "session too" and hasattr(self.session, "state_dict")
        self.checkpoint = {
            "next": number + 1,
            "epochs": self.epoch + 1 if self.habits.has_epochs else 0,
            "schedule": sum(each.last_epoch for each in self.by_step) // self.habits.updates,
            "weights": self.weights(),
            "states": copy.deepcopy([each.state_dict() for each in self._stateful()]),
            "session": self.session.state_dict() if has_state else None,
        }

    def load(self, checkpoint):
        self.restored = checkpoint
        for each, state in zip(self._stateful(), checkpoint["states"], strict=True):
            each.load_state_dict(state)
        if self.habits.resumes_range:
            self.start = checkpoint["next"]

    def _restore_session(self):
        if self.restored and self.restored["session"] is not None:
            self.session.load_state_dict(self.restored["session"])

    # Loops

    def run(self, session=None):
        """Run the script. ``Handover`` ends it as a ``break`` would."""
        self.session = session or self.session
        with session if session and self.habits.has_block else nullcontext():
            try:
                self._over_epochs() if self.habits.has_epochs else self._over_steps()
            except Handover:
                self.has_left = True
                if self.habits.crashes:
                    session.__exit__(Handover, Handover(), None)
                session.close()
        if session and self.habits.stop == "break":  # otherwise the loop has closed it
            session.close()
        return self

    def _loader(self):
        habits = self.habits
        loader = DataLoader(range(habits.examples), BATCH_SIZE, habits.shuffles)
        if not habits.has_epochs:
            return self.session.batches(loader)
        options = {"accumulation": habits.accumulation} if habits.steps_on_rest else {}
        return self.session.shard(loader, **options)

    def _over_epochs(self):
        habits = self.habits
        loader = None if habits.makes_loaders else self._loader()
        numbers = self.session.epochs(range(self.start, habits.first + habits.epochs))
        self._restore_session()
        if habits.looks == "peek first" and loader is not None:
            next(iter(loader))
        for number in numbers:
            self.epoch = number - habits.first
            self.epochs.append(self.epoch)
            if habits.makes_loaders:
                loader = self._loader()
            if habits.schedule == "first epoch" and habits.makes_warmup and not self.epoch:
                self.made = list(map(self.session.add_scheduler, self._epoch_warmup()))
            self._look(loader, "no_grad first", "eval first", "peek")
            self._train_on(loader)
            self._look(loader, "afterwards")
            for scheduler in self._due_after_epoch():
                scheduler.step()
            self.save(number)
            if self._stops(self.epoch + 1, habits.epochs):
                break

    def _train_on(self, loader):
        habits = self.habits
        cap = habits.batches if habits.is_capped else None
        is_open = False
        seems_look = False
        self.real_steps_in_pass = 0
        first_try = self.tries
        batches = itertools.islice(loader, cap if habits.cap == "islice" else None)
        for count, numbers in enumerate(batches, 1):
            if habits.cap == "break before" and count - 1 == cap:
                break
            if len(numbers) < BATCH_SIZE:
                self.before_batch(self)
                seems_look = self.real_steps_in_pass == 0
                break
            self._backward(numbers)
            counter = self.own_batches if habits.has_global_counter else count
            is_open = counter % habits.accumulation != 0
            if habits.steps_on_rest and not habits.steps_after_pass:
                is_open &= count != (cap or len(loader))
            if not is_open:
                self._step()
                if habits.spared_steps and self.session.global_step >= habits.steps:
                    break
            if count == 2:
                self._look(loader, "midway")
            if habits.cap == "break after" and count == cap:
                break
        has_rest = is_open and habits.steps_on_rest
        if has_rest:
            self.unseen_skips = 0 if self.real_steps_in_pass else self.tries - first_try
            self._step()
            self.unseen_skips = 0
        is_skipped = self.tries - 1 in habits.overflows
        seems_open = has_rest or (is_skipped and habits.steps_on_rest)  # a step may yet follow
        seems_open |= seems_look  # a pass that is left before any step may be a look at the data
        self.has_read_last_pass = not (seems_open or habits.is_capped or habits.spared_steps)
        self.last_skips += is_skipped

    def _over_steps(self):
        """An iteration is a step or, with a global counter, one of its batches."""
        habits = self.habits
        per_step = habits.accumulation if habits.has_global_counter else 1
        total = habits.steps * per_step
        numbers = self.session.steps(range(self.start, habits.first + total), every=())
        self._restore_session()
        batches = self._loader()
        for number in numbers:
            done = number + 1 - habits.first
            for _ in range(habits.accumulation // per_step):
                self._backward(next(batches))
            if done % per_step == 0:
                self._step(done // per_step - 1)
                stops = self._stops(done, total)
                if self.tries % 3 == 0 or done == total:
                    self.save(number)
                if stops:
                    break

    def _stops(self, done, total):
        if self.habits.stop == "never" or not 0.75 * total <= done < total:
            return False
        if self.habits.stop == "end_run":
            self.session.end_run()
            if not self.has_ended_run:
                self.has_ended_in_skip = self.tries - 1 in self.habits.overflows
            self.has_ended_run = True
        is_plain = isinstance(self.session, NoSession)
        return self.habits.stop == "break" or is_plain

    def _look(self, loader, *now):
        looks = self.habits.looks
        if looks == "peek" and looks in now:
            next(iter(loader))
        elif looks in now:
            self.model.train(looks != "eval first" and not self.habits.in_eval_mode)
            is_known = looks == "eval first" and not self.habits.in_eval_mode
            # If a scaler has skipped all of its steps, the first pass looks like the evaluation.
            has_stepped = bool(self.updates) and self.updates[-1].epoch == self.epoch
            is_known |= looks == "afterwards" and has_stepped
            with torch.set_grad_enabled(is_known):
                self.evaluations.append(sorted(torch.cat(list(loader)).tolist()))
            self.model.train(not self.habits.in_eval_mode)

    # Steps

    def _backward(self, numbers):
        self.before_batch(self)
        self.own_batches += 1
        assert self.own_batches < 1000, "the loop does not end"
        self._accumulated.append(numbers.tolist())
        rows = ROWS[numbers]
        self.scaler.scale((self.model(rows) - rows[:, :1].sin()).square().mean()).backward()

    def _step(self, number=None):
        """A loop over steps knows the step's ``number`` without asking the session."""
        habits = self.habits
        step = self.session.global_step
        skips = self.skips, self.last_skips, self.tries
        overflows = self.tries in habits.overflows
        clock = None if isinstance(self.session, NoSession) else self.session._loop.clock
        has_rate = clock is None or not clock.is_idle
        known = (
            clock is None or bool(clock.timeline.dropped),
            clock is None or any(state.phases for state in clock.run.state.loops),
            clock is None or clock.timeline.rest is Rest.CARRIED,
            self.unseen_skips,
        )
        if overflows:
            self.model.bias.grad.fill_(math.inf)
        if habits.schedule == "by hand":
            self.optimizer.param_groups[0]["lr"] = RATE / (1 + step)
        for repeat in range(habits.updates):

            def note(optimizer, *_, repeat=repeat):
                rate = optimizer.param_groups[0]["lr"]
                if rate and habits.has_defaults:  # without the run's factor
                    rate = optimizer.state_dict()["param_groups"][0]["lr"]
                self.updates.append(Update(self.epoch, step, repeat, rate, *skips, *known))

            with self.optimizer.register_step_pre_hook(note):  # it runs after the session's
                self.scaler.step(self.optimizer)
            self.scaler.update()
            for scheduler in self._due_after_step(step if number is None else number):
                scheduler.step()
        self.optimizer.zero_grad()
        is_idle = self.has_ended_run if overflows else not self.updates[-1].rate
        if not is_idle:
            self.steps += 1
        elif has_rate and not (overflows or known[1] or self.has_ended_run):
            self.blind_steps += 1
        if not is_idle and (has_rate or not overflows):  # a skipped step may have been idle too
            self.examples += self._accumulated
        self._accumulated = []
        self.tries += 1
        self.skips += overflows
        self.real_steps_in_pass += not overflows
        if isinstance(self.session, NoSession):
            self.session.global_step += 1

"""Simulates a run's whole life with real sessions, and counts the examples in its result.

``python -m tests.simulator.whole_runs --count 3000`` runs the plans of 3,000 seeds. For each
failure it prints the command that repeats it, and ``--verbose`` shows the nodes' logs.

Each example changes one weight of its own in every tensor. One more weight, which no example
changes, tells whose initial weights the run has.
"""

import argparse
import asyncio
import gc
import json
import logging
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from tests.simulator.machines import World, sleep
from tests.simulator.quotas import Account
from tests.simulator.virtual_time import VirtualTimeError
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.backend import NumpyBackend
from gradientmail.core.exchange import layout
from gradientmail.core.running_node import Executors
from gradientmail.features.admission import admission
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.dedicated_aggregator import BEAT_SECONDS, DedicatedAggregator
from gradientmail.node.records import ExtendedManifest
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.clock import at_once, inline
from gradientmail.utils.loop_thread import LoopThread

LIMIT_SECONDS = 5000.0
REPORT_EVERY = 100
BATCH = 2
TENSORS = 3
FIRST = "first"
"""The name of the node that makes an attempt before the others start."""
MERGER = "merge--0"
MOST_REPEATED = 0.25
"""A run without strikes may repeat this share of its examples, and two batches for each node."""


class Strike(NamedTuple):
    """A fault that begins at one request of a node's first process."""

    node: str
    request: int
    """Counted from 1, without repeated reads."""
    kind: str
    """``kill``, ``restart``, ``pause``, ``outage``, or ``outage of all``."""
    seconds: float
    is_after: bool = False
    """Whether the store has served the request."""
    among: str = "all"
    """Which requests count: ``all``, those since it has ``joined``, or since the ``last`` step."""


class Plan(NamedTuple):
    """A job, its nodes, and what happens to them."""

    seed: int = 0
    starts: tuple[float, ...] = (0.0,)
    """When each of the nodes ``a``, ``b``, ... starts, in seconds after the earlier attempt."""
    examples: int = 24
    epochs: int = 1
    step_seconds: float = 1.0
    latency: float = 0.05
    upload_seconds: float = 0.0
    """The time that each fragment of the initial weights takes on top."""
    attempt: str = ""
    """What ends an earlier attempt in its first step: ``kill``, ``error`` or ``pause``."""
    wakes_at: int = 0
    """A paused attempt goes on at this request of all later nodes together."""
    is_mid_job: bool = False
    """Whether the scripts leave out an epoch, which the attempt's weights already hold."""
    has_equal_weights: bool = False
    has_merger: bool = False
    quota_used: int | None = None
    """If the store has a quota, the calls that other programs have made in the first window."""
    strikes: tuple[Strike, ...] = ()

    @property
    def lease_seconds(self):
        """Short, which saves polls. Under a quota it is the default, which saves heartbeats."""
        return 12.0 if self.quota_used is None else 120.0

    @property
    def names(self):
        return "abcde"[: len(self.starts)]


def plan_of(seed):
    """Draw a plan."""
    random = Random(f"whole run {seed}")
    has_quota = random.random() < 0.08
    nodes = random.choice((2, 2, 2, 3, 3, 5) if has_quota else (1, 1, 1, 2, 2, 2, 2, 3, 3, 4))
    apart = random.choice((0.0, 0.1, 1.5, 8.0))
    attempt = random.choice(("", "", "kill", "kill", "error", "pause"))
    plan = Plan(
        seed=seed,
        starts=tuple(number * apart for number in range(nodes)),
        examples=random.choice((13, 24)),
        epochs=random.choice((1, 1, 1, 2)),
        step_seconds=random.choice((0.2, 1.0, 1.0)),
        latency=random.choice((0.02, 0.05, 0.2)),
        upload_seconds=random.choice((0.0, 0.0, 4.0)),
        attempt=attempt,
        wakes_at=random.randint(1, 50 * nodes + 20),
        is_mid_job=bool(attempt) and random.random() < 0.2,
        has_equal_weights=random.random() < 0.5,
        has_merger=random.random() < 0.2,
        quota_used=random.choice((0, 0, 850)) if has_quota else None,
    )
    targets = [*plan.names, *[FIRST] * bool(attempt), *[MERGER] * plan.has_merger]
    strikes = []
    for _ in range(random.choice((0, 0, 1, 2) if has_quota else (0, 1, 1, 1, 2, 2, 3))):
        among, most = random.choice((("all", 70), ("joined", 12), ("joined", 100), ("last", 30)))
        kind = random.choice(("kill", "restart", "pause", "pause", "outage", "outage of all"))
        seconds = random.choice((2.0, 8.0, 30.0, 70.0, 200.0))
        request = random.randint(1, most)
        is_after = random.random() < 0.5
        strikes.append(Strike(random.choice(targets), request, kind, seconds, is_after, among))
    return plan._replace(strikes=tuple(strikes))


class Link(WrappedMailbox):
    """A process's connection to the store. It counts the requests, and begins the strikes."""

    def __init__(self, simulation, name, process, strikes):
        super().__init__(simulation.store)
        self._simulation = simulation
        self.name = name
        self.process = process
        self._strikes = {(strike.among, strike.request): strike for strike in strikes}
        self._seen = set()
        self.counts = Counter({"all": 0})
        """The requests of each kind that ``Strike.among`` names, once they have begun."""
        self.down_until = 0.0
        self.hindered_seconds = 0.0

    def _strikes_at(self, call):
        is_poll = call.operation in ("get", "list") and (call.operation, call.key) in self._seen
        if is_poll:
            return []
        self._seen.add((call.operation, call.key))
        self.counts.update(list(self.counts))
        self._simulation.note_request(self)
        return [self._strikes.pop(place) for place in self.counts.items() if place in self._strikes]

    async def around(self, call, act):
        strikes = self._strikes_at(call)
        await self._travel(call, [strike for strike in strikes if not strike.is_after])
        answer = await act()
        if call.key.startswith(layout.BLOBS_INIT) and call.sent:
            await asyncio.sleep(self._simulation.plan.upload_seconds)
        if answer and call.operation == "put_if_absent":
            await self._simulation.check_write(self.name, call.key)
        await self._travel(call, [strike for strike in strikes if strike.is_after])
        return answer

    async def _travel(self, call, strikes):
        for strike in strikes:
            self._simulation.strike(self, strike, call)
        await asyncio.sleep(self._simulation.plan.latency)
        if self.process.is_dead or self.process.world.now < self.down_until:
            raise gm.MailboxUnavailable("the host is down")


def model_of(plan, origin):
    model = torch.nn.ParameterList(torch.zeros(plan.examples + 1) for _ in range(TENSORS))
    model[0].data[-1] = origin
    return model


def weights_of(model):
    return np.stack([tensor.detach().numpy() for tensor in model])


class Simulation(logging.Handler):
    """Runs one plan, and collects its ``problems``. It also reads the library's log."""

    def __init__(self, plan, say=None):
        super().__init__()
        self.plan = plan
        self.problems = []
        self.world = World(plan.seed)
        self.store = gm.MemoryMailbox()
        self.links = []
        self.read = Counter()
        """How often each example was trained on."""
        self._say = say
        self._account = None
        if plan.quota_used is not None:
            self._account = Account()
            self._account.used[False, 0] = plan.quota_used
        self._starting = 0
        self._down_until = 0.0
        self._has_attempted = False
        self._sleeper = None
        self._later_requests = 0

    def emit(self, record):
        self.tell(record.getMessage())
        if "ends by count" in record.getMessage():
            self.problems.append(record.getMessage())

    def tell(self, line):
        if self._say is not None:
            self._say(f"{self.world.now:8.2f} {line}\n")

    # The processes

    def start(self, name, after=0.0):
        def begin():
            self._starting -= 1
            is_first = all(link.name != name for link in self.links)
            strikes = [strike for strike in self.plan.strikes if strike.node == name and is_first]
            script = self._merge if name == MERGER else self._train
            link = Link(self, name, self.world.start(lambda _: script(link)), strikes)
            link.down_until = self._down_until
            self.links.append(link)

        self._starting += 1
        self.world.call_later(after, begin)

    def _mailbox(self, link):
        return link if self._account is None else self._account.wrap(link)

    def _origin(self, name):
        if name == FIRST:
            return -1
        return 1 if self.plan.has_equal_weights else ord(name)

    def _train(self, link):
        plan = self.plan
        model = model_of(plan, self._origin(link.name))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)
        with gm.Session(
            model,
            self._mailbox(link),
            optimizer=optimizer,
            learner_id=link.name,
            lease_timeout=plan.lease_seconds,
            poll_interval=1.0,
            restart=True,
            callbacks=[partial(self._note_event, link)],
            scratch=None,
            rescue_dir=None,
            allow_unfinished=True,
        ) as session:
            loader = session.shard(DataLoader(range(plan.examples), BATCH, shuffle=True))
            for _ in session.epochs(range(plan.is_mid_job, plan.is_mid_job + plan.epochs)):
                for examples in loader:
                    self._step(link, model, examples)
                    optimizer.step()
        return weights_of(model)

    def _note_event(self, link, event):
        if isinstance(event, gm.events.Joined):
            link.counts["joined"] = 0
        if self._say is not None:
            self.tell(f"{link.name}: {event}")

    def _step(self, link, model, examples):
        if link.name == FIRST and not self._has_attempted:
            self._has_attempted = True
            self._end_attempt(link)
        sleep(self.plan.step_seconds)
        self.read.update(examples.tolist())
        if self.read.total() >= self.plan.epochs * self.plan.examples:
            for each in self.links:
                each.counts["last"] += 0
        gradient = -torch.bincount(examples, minlength=self.plan.examples + 1).float()
        for tensor in model:
            tensor.grad = gradient

    def _end_attempt(self, link):
        if self.plan.attempt == "error":
            raise MemoryError
        if self.plan.attempt == "kill":
            link.process.kill()
        else:
            self._sleeper = link.process
            link.hindered_seconds += LIMIT_SECONDS
            link.process.pause(LIMIT_SECONDS / 4)

    def _merge(self, link):
        timeout = self.plan.lease_seconds
        settings = ExtendedSettings(
            MERGER, lease_every=min(timeout / 2, BEAT_SECONDS), lease_timeout=timeout
        )
        executors = Executors(offload=inline, hashing=inline, has_disk=False)
        emit = partial(self._note_event, link)
        merger = DedicatedAggregator(self._mailbox(link), settings, NumpyBackend(), executors, emit)
        thread = LoopThread(MERGER)
        try:
            thread.call(merger.run())
        finally:
            thread.call(merger.abandon() if link.process.is_dead else merger.leave())

    # Faults

    def note_request(self, link):
        self._later_requests += link.name not in (FIRST, MERGER)
        if self._sleeper and self._later_requests == self.plan.wakes_at:
            self._sleeper.resume(is_early=True)

    def strike(self, link, strike, call):
        self.tell(f"*** {strike} at {call.operation} {call.key}")
        if strike.kind in ("kill", "restart"):
            link.process.kill()
            if strike.kind == "restart" and link.name != FIRST:
                self.start(link.name, strike.seconds)
            return
        ends_at = self.world.now + strike.seconds
        if strike.kind == "outage of all":
            self._down_until = max(self._down_until, ends_at)
        for victim in self.links if strike.kind == "outage of all" else [link]:
            victim.hindered_seconds += strike.seconds
            if strike.kind == "pause":
                victim.process.pause(strike.seconds)
            else:
                victim.down_until = max(victim.down_until, ends_at)

    # The run's life

    def direct(self, _process):
        plan = self.plan
        if plan.has_merger:
            self.start(MERGER)
        origins = None
        if plan.attempt:
            self.start(FIRST)
            while not (self._sleeper or self._has_ended()):
                sleep(1.0)
            sleep(plan.lease_seconds + 1)
            origins = self._right_origins()
        for name, after in zip(plan.names, plan.starts, strict=True):
            self.start(name, after)
        while not self._has_ended(but=self._sleeper):
            sleep(1.0)
        if self._sleeper:
            self._sleeper.resume(is_early=True)
        while not self._has_ended():
            sleep(1.0)
        if not self._results():  # another node completes the job
            self.start("z", max(self._down_until - self.world.now, 0.0))
            while not self._has_ended():
                sleep(1.0)
        self._check_exits()
        self._check_result(origins)

    def _nodes(self):
        return [link for link in self.links if link.name != MERGER]

    def _has_ended(self, but=None):
        running = (link.process for link in self._nodes() if not link.process.has_ended)
        return not self._starting and all(process is but for process in running)

    def _results(self):
        ended = (link for link in self._nodes() if not link.process.is_dead)
        return {link.name: link.process.result for link in ended if link.process.error is None}

    # The oracle

    def _right_origins(self):
        """The initial weights that the result may have, once the attempt has fallen silent."""
        has_run = at_once(self.store.get(layout.MANIFEST)) is not None
        later = {self._origin(name) for name in (*self.plan.names, "z")}
        if has_run and self.plan.is_mid_job:
            return {-1}
        return later | {-1} if self._sleeper else later

    async def check_write(self, name, key):
        if layout.parse_round_key(key) is None:
            return
        run_id = json.loads(bytes(await self.store.get(key))).get("run")
        manifest = await self.store.get(layout.MANIFEST)
        if manifest is None or run_id not in (
            None,
            ExtendedManifest.from_bytes(bytes(manifest)).run_id,
        ):
            self.problems.append(f"{name} has committed {key} without its run's manifest")

    def _check_exits(self):
        """A node may fail only if it was cut off for long: from its attempt, or at the end."""
        for link in self.links:
            error = link.process.error
            if error is None or link.process.is_dead:
                continue
            if isinstance(error, gm.TrainingIncomplete):  # only a node that has joined raises it
                is_excused = link.hindered_seconds > self.plan.lease_seconds
            elif link.name == MERGER:
                is_excused = "cannot merge rounds in time" in str(error) and self.plan.strikes
            else:
                is_excused = link.name == FIRST and isinstance(error, MemoryError)
            if not is_excused:
                self.problems.append(f"{link.name} has failed with {error!r}")

    def _check_result(self, origins):
        plan = self.plan
        model = model_of(plan, 0)
        gm.align(model, self.store)
        final = weights_of(model)
        held = np.count_nonzero((np.abs(final[:, :-1]) > 1e-9).all(axis=0))
        if held < plan.examples:
            self.problems.append(f"the run holds {held} of {plan.examples} examples")
        if min(self.read[example] for example in range(plan.examples)) < plan.epochs:
            self.problems.append(f"an example was not read in each of {plan.epochs} epochs")
        for name, weights in self._results().items():
            if not np.array_equal(weights, final):
                self.problems.append(f"{name} has ended without the run's weights")
        if origins is not None and round(float(final[0, -1])) not in origins:
            kind = "has lost the weights handed to it" if -1 in origins else "keeps the attempt"
            self.problems.append(f"the run {kind}")
        job = plan.epochs * plan.examples
        most = job * (1 + MOST_REPEATED) + 2 * BATCH * len(plan.starts)
        if not (plan.strikes or self._sleeper) and self.read.total() > most:
            self.problems.append(f"a calm run has read {self.read.total()} examples for {job}")


def problems_of(plan, say=None):
    """Run the plan, and return what has gone wrong. ``say`` gets the lines of the log."""
    simulation = Simulation(plan, say)
    logger = logging.getLogger("gradientmail")
    torch.manual_seed(plan.seed)
    with ExitStack() as stack:
        stack.enter_context(patch.multiple(logger, handlers=[simulation], propagate=False))
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.INFO)
        stack.enter_context(patch.object(admission, "project_sources", dict))  # it is slow
        try:
            simulation.world.run(simulation.direct, LIMIT_SECONDS)
        except (VirtualTimeError, gm.GradientMailError) as error:
            simulation.problems.append(repr(error))
    return [*dict.fromkeys(simulation.problems), *simulation.world.errors]


def main(arguments=None, say=sys.stdout.write):
    """Run the plans of many seeds. Return 1 if any of them fails, else 0."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator.whole_runs", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="how many seeds")
    parser.add_argument("--verbose", action="store_true", help="show the plans and the logs")
    chosen = parser.parse_args(arguments)
    failed = 0
    gc.freeze()  # or each collection would go through all of PyTorch
    for done, seed in enumerate(range(chosen.first, chosen.first + chosen.count), 1):
        plan = plan_of(seed)
        if chosen.verbose:
            say(f"{plan}\n")
        if problems := problems_of(plan, say if chosen.verbose else None):
            failed += 1
            say(f"{parser.prog} --first {seed} --count 1  # {'; '.join(problems)}\n")
        if done % REPORT_EVERY == 0 or done == chosen.count:
            say(f"{done} runs, {failed} failed\n")
    gc.unfreeze()
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

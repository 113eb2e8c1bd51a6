"""A job whose weights show what they hold, and random strikes against its nodes.

Each example changes one weight of its own in every tensor, and so in every fragment. ``check``
runs real processes under a seeded plan of strikes, and asserts what a run guarantees.
"""

import asyncio
import json
import logging
import signal
import time
from contextlib import ExitStack, redirect_stdout
from io import StringIO
from pathlib import Path
from random import Random
from typing import NamedTuple

import numpy as np
import torch
from safetensors.numpy import load_file, save_file
from tests.forked import PATIENCE, Forked
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.wrapped import WrappedMailbox

EXAMPLES = 602
TENSORS = 4
STEP_SECONDS = 0.03
LEASE_SECONDS = 3.0
KINDS = ("kill", "kill", "restart", "restart", "terminate", "outage", "outage", "pause", "slow")


class Model(torch.nn.Module):
    """It notes each example in a file, which survives a kill."""

    def __init__(self, log=None):
        super().__init__()
        self.tensors = torch.nn.ParameterList(torch.zeros(EXAMPLES) for _ in range(TENSORS))
        self._log = log

    def forward(self, examples):
        time.sleep(STEP_SECONDS)
        with self._log.open("a") as file:
            print(*examples.tolist(), file=file)
        return -sum(tensor[examples].sum() for tensor in self.tensors)


def held(arrays):
    """The examples that every tensor holds."""
    return set(np.flatnonzero((np.abs(np.stack([*arrays.values()])) > 1e-9).all(axis=0)).tolist())


def arrays_of(model):
    return {name: tensor.numpy() for name, tensor in model.state_dict().items()}


class Struck(WrappedMailbox):
    """Is down or slow while a file of that name exists."""

    def __init__(self, folder, name):
        super().__init__(gm.FilesystemMailbox(folder / "run"))
        self._down = [folder / "all.outage", folder / f"{name}.outage"]
        self._slow = [folder / "all.slow", folder / f"{name}.slow"]

    async def around(self, call, act):
        if any(map(Path.exists, self._slow)):
            await asyncio.sleep(0.15)
        if any(map(Path.exists, self._down)):
            raise gm.MailboxUnavailable("the host is down")
        return await act()


def epochs(model, mailbox, batch_size, options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with gm.Session(model, mailbox, optimizer=optimizer, **options) as session:
        loader = session.shard(DataLoader(range(EXAMPLES), batch_size, shuffle=True))
        for _ in session.epochs(1):
            for examples in loader:
                model(examples).backward()
                optimizer.step()
                optimizer.zero_grad()


def batches(model, mailbox, batch_size, options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    algorithm = gm.DiLoCo.auto(total_samples=EXAMPLES)
    with gm.Session(model, mailbox, algorithm=algorithm, **options) as session:
        for examples in session.batches(DataLoader(range(EXAMPLES), batch_size, shuffle=True)):
            model(examples).backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(samples=len(examples))


def _node(driver, folder, name, life, batch_size):
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    model = Model(folder / f"{life}.read")
    options = {"learner_id": name, "lease_timeout": LEASE_SECONDS, "rescue_dir": folder / life}
    driver(model, Struck(folder, name), batch_size, options | {"restart": True})
    save_file(arrays_of(model), folder / f"{life}.safetensors")


class Strike(NamedTuple):
    after: float
    """The share of the examples that have been read by then. At 1, the nodes are closing."""
    delay: float
    kind: str
    node: str
    seconds: float


def plan_of(seed):
    """Return the nodes' batch sizes by their names, and the strikes."""
    random = Random(seed)
    nodes = {name: random.choice((2, 2, 3)) for name in "abc"[: random.choice((1, 2, 2, 3, 3))]}
    strikes = []
    for _ in range(random.randint(1, 4)):
        kind = random.choice(KINDS)
        after = random.choice((random.random(), random.random(), random.uniform(0.9, 1), 1.0))
        targets = [*nodes, "all"] if kind in ("outage", "slow") else [*nodes]
        seconds = random.choice((0.5, 2.0, 5.0, 12.0))
        strikes.append(Strike(after, random.random() / 4, kind, random.choice(targets), seconds))
    return nodes, sorted(strikes)


class Fleet:
    def __init__(self, driver, folder, sizes, stack):
        self._driver = driver
        self._sizes = sizes
        self._stack = stack
        self.folder = folder
        self.lives = {}
        self.nodes = {}
        self.struck = set()
        """The processes that got a signal to end."""
        self._undo = []

    def start(self, name):
        life = f"{name}{len(self.lives)}"
        node = Forked(_node, self._driver, self.folder, name, life, self._sizes.get(name, 2))
        self.lives[life] = self.nodes[name] = self._stack.enter_context(node)
        return node

    def read(self, life="*"):
        files = self.folder.glob(f"{life}.read")
        return [int(word) for file in files for word in file.read_text().split()]

    def wait(self, is_done=lambda: False):
        """Wait for that, or until all nodes have ended. Meanwhile, strikes run out."""
        deadline = time.monotonic() + PATIENCE
        while not is_done() and any(node.poll() is None for node in self.lives.values()):
            assert time.monotonic() < deadline, "the nodes hang"
            time.sleep(0.02)
            self.recover(time.monotonic())

    def recover(self, now):
        for entry in [entry for entry in self._undo if entry[0] <= now]:
            self._undo.remove(entry)
            entry[1]()

    def strike(self, strike):
        self.wait(lambda: len(set(self.read())) >= strike.after * EXAMPLES)
        time.sleep(strike.delay)
        ends_at = time.monotonic() + strike.seconds
        node = self.nodes.get(strike.node)
        if strike.kind in ("outage", "slow"):
            file = self.folder / f"{strike.node}.{strike.kind}"
            file.touch()
            self._undo.append((ends_at, lambda: file.unlink(missing_ok=True)))
        elif strike.kind == "pause":
            node.send_signal(signal.SIGSTOP)
            self._undo.append((ends_at, lambda: node.send_signal(signal.SIGCONT)))
        else:
            self.struck.add(node)
            node.send_signal(signal.SIGTERM if strike.kind == "terminate" else signal.SIGKILL)
            if strike.kind == "restart":
                node.wait()
                self.start(strike.node)

    def in_run(self):
        model = Model()
        if (self.folder / "run" / "manifest.json").exists():
            gm.align(model, self.folder / "run")
        return held(arrays_of(model))


def command(run, *arguments):
    """The exit status and the output of a subcommand."""
    with redirect_stdout(StringIO()) as output:
        return main([*arguments, str(run)]), output.getvalue()


def is_finished(run):
    status = json.loads(command(run, "status", "--json")[1])["status"]
    return status is not None and status["phase"] == "finished"


def check(driver, folder, seed, plan=None):
    """Run the plan of this seed. Return the share of the examples that were repeated."""
    sizes, strikes = plan or plan_of(seed)
    print(f"seed {seed}: {sizes}", *strikes, sep="\n")

    def is_whole(examples):
        """A limit on the samples also counts those that a node has read of the next epoch."""
        return len(examples) >= (0.95 if driver is batches and strikes else 1) * EXAMPLES

    with ExitStack() as stack:
        fleet = Fleet(driver, folder, sizes, stack)
        for name in sizes:
            fleet.start(name)
        for strike in strikes:
            fleet.strike(strike)
        fleet.wait()
        fleet.recover(float("inf"))

        in_run = fleet.in_run()
        assert not is_finished(folder / "run") or is_whole(in_run)
        has_long_outage = sum(one.seconds for one in strikes if one.kind == "outage") > 2
        for life, node in fleet.lives.items():
            if node in fleet.struck:
                continue
            assert node.poll() == 0 or has_long_outage, f"the healthy node {life} has failed"
            if node.poll() == 0:
                assert is_whole(in_run)
                assert is_whole(held(load_file(folder / f"{life}.safetensors")))
            elif fleet.read(life):
                assert "TrainingIncomplete" in node.stderr
                files = (folder / life).glob("*.safetensors")
                kept = in_run.union(*(held(load_file(file)) for file in files))
                assert len(set(fleet.read(life)) - kept) <= 0.05 * EXAMPLES

        if not is_finished(folder / "run"):  # another node completes the job
            assert fleet.start("z").wait() == 0
            assert is_finished(folder / "run")
            assert is_whole(fleet.in_run())
        status, report = command(folder / "run", "verify")
        assert status == 0, report
        return len(fleet.read()) / EXAMPLES - 1

"""A job whose weights show what they hold, and random strikes against its nodes.

Each example changes one weight of its own in every tensor, and so in every fragment. ``check``
runs real processes under a seeded plan of strikes, and asserts what a run guarantees.

A driver trains the model on its ``Data`` as a node. One that has a model of its own returns its
arrays.
"""

import asyncio
import errno
import json
import logging
import signal
import time
from contextlib import ExitStack, redirect_stdout
from io import StringIO
from pathlib import Path
from random import Random, shuffle
from random import seed as seed_global
from typing import NamedTuple

import numpy as np
import torch
from safetensors.numpy import load_file, save_file
from tests.forked import PATIENCE, Forked
from torch.utils.data import DataLoader, IterableDataset

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.mailbox.wrapped import WrappedMailbox

EXAMPLES = 602
TENSORS = 4
STEP_SECONDS = 0.03
LEASE_SECONDS = 3.0
KINDS = ("kill", "kill", "restart", "restart", "terminate", "outage", "outage", "pause", "slow")
BUFFER = 50_000
"""The elements of the buffer, which make it the only object that a full store refuses."""
LARGE = 100_000


class Model(torch.nn.Module):
    """It notes each example in a file, which survives a kill.

    Its buffer, if it has one, counts the examples that its first tensor held at the last step.
    """

    def __init__(self, log=None, *, has_buffer=False):
        super().__init__()
        self.tensors = torch.nn.ParameterList(torch.zeros(EXAMPLES) for _ in range(TENSORS))
        self.register_buffer("seen", torch.zeros(BUFFER) if has_buffer else None)
        self._log = log

    def note(self, examples):
        time.sleep(STEP_SECONDS)
        with self._log.open("a") as file:
            print(*examples.tolist(), file=file)

    def forward(self, examples):
        self.note(examples)
        if self.seen is not None:
            self.seen.fill_(self.tensors[0].count_nonzero())
            self._log.with_suffix(".seen").write_text(str(self.seen[0].item()))
        return -sum(tensor[examples].sum() for tensor in self.tensors)


def held(arrays):
    """The examples that every tensor holds."""
    tensors = [array for array in arrays.values() if array.size != BUFFER]
    return set(np.flatnonzero((np.abs(np.stack(tensors)) > 1e-9).all(axis=0)).tolist())


def seen(arrays):
    """The value of the buffer; None if there is none."""
    return next((array[0] for array in arrays.values() if array.size == BUFFER), None)


def arrays_of(model):
    return {name: tensor.numpy() for name, tensor in model.state_dict().items()}


class Stream(IterableDataset):
    """Shuffles within a buffer, by the global generator."""

    def __init__(self, wrap=int):
        self._wrap = wrap

    def __len__(self):
        return EXAMPLES

    def __iter__(self):
        for start in range(0, EXAMPLES, 100):
            buffer = list(range(EXAMPLES)[start : start + 100])
            shuffle(buffer)
            yield from map(self._wrap, buffer)


class Buckets:
    """Sorts the examples of every 20 batches by length, so its order depends on the batch size."""

    def __init__(self, batch_size):
        self._size = 20 * batch_size

    def __len__(self):
        return EXAMPLES

    def __iter__(self):
        for bucket in torch.randperm(EXAMPLES).split(self._size):
            yield from sorted(bucket.tolist(), key=lambda example: example % 7)


class Data(NamedTuple):
    order: str
    """``shuffled``, ``stream`` or ``buckets``."""
    batch_size: int

    def loader(self):
        if self.order == "stream":
            return DataLoader(Stream(), self.batch_size)
        if self.order == "buckets":
            return DataLoader(range(EXAMPLES), self.batch_size, sampler=Buckets(self.batch_size))
        return DataLoader(range(EXAMPLES), self.batch_size, shuffle=True)


class Job(NamedTuple):
    order: str = "shuffled"
    has_buffer: bool = False

    def __str__(self):
        return self.order + " with a buffer" * self.has_buffer


PLAIN = Job()
STREAM = Job("stream")
BUCKETS = Job("buckets")
BUFFERED = Job(has_buffer=True)


class Struck(WrappedMailbox):
    """Is down, slow or nearly full while a file of that name exists."""

    def __init__(self, folder, name):
        super().__init__(gm.FilesystemMailbox(folder / "run"))
        self._down = [folder / "all.outage", folder / f"{name}.outage"]
        self._slow = [folder / "all.slow", folder / f"{name}.slow"]
        self._full = folder / "all.full"

    async def around(self, call, act):
        if any(map(Path.exists, self._slow)):
            await asyncio.sleep(0.15)
        if any(map(Path.exists, self._down)):
            raise gm.MailboxUnavailable("the host is down")
        if call.sent > LARGE and self._full.exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        return await act()


def epochs(model, mailbox, data, options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with gm.Session(model, mailbox, optimizer=optimizer, **options) as session:
        loader = session.shard(data.loader())
        for _ in session.epochs(1):
            for examples in loader:
                model(examples).backward()
                optimizer.step()
                optimizer.zero_grad()


def steps(model, mailbox, data, options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with gm.Session(model, mailbox, optimizer=optimizer, **options) as session:
        numbers = session.steps(EXAMPLES // 2 + 1, every=(), samples=2)  # the last may be idle
        loader = session.batches(data._replace(batch_size=2).loader())
        for _ in numbers:
            model(next(loader, torch.zeros(0, dtype=torch.long))).backward()
            optimizer.step()
            optimizer.zero_grad()


def batches(model, mailbox, data, options):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    algorithm = gm.DiLoCo.auto(total_samples=EXAMPLES)
    with gm.Session(model, mailbox, algorithm=algorithm, **options) as session:
        for examples in session.batches(data.loader()):
            model(examples).backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(samples=len(examples))


def _node(driver, job, folder, name, life, batch_size):
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    seed_global(0)
    torch.manual_seed(0)
    model = Model(folder / f"{life}.read", has_buffer=job.has_buffer)
    options = {"learner_id": name, "lease_timeout": LEASE_SECONDS, "rescue_dir": folder / life}
    data = Data(job.order, batch_size)
    arrays = driver(model, Struck(folder, name), data, options | {"restart": True})
    save_file(arrays or arrays_of(model), folder / f"{life}.safetensors")


class Strike(NamedTuple):
    after: float
    """The share of the examples that have been read by then. At 1, the nodes are closing."""
    delay: float
    kind: str
    node: str
    seconds: float


def plan_of(seed, job=PLAIN):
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
    if job.has_buffer and random.random() < 0.5:
        seconds = random.choice((2.0, PATIENCE))
        strikes.append(Strike(random.random(), 0.0, "full", "all", seconds))
    return nodes, sorted(strikes)


class Fleet:
    def __init__(self, driver, job, folder, sizes, stack):
        self._driver = driver
        self._job = job
        self._sizes = sizes
        self._stack = stack
        self.folder = folder
        self.lives = {}
        self.nodes = {}
        self.struck = set()
        """The processes that got a signal to end."""
        self._undo = []

    def start(self, name, like=None):
        life = f"{name}{len(self.lives)}"
        batch_size = self._sizes[like or name]
        node = Forked(_node, self._driver, self._job, self.folder, name, life, batch_size)
        self.lives[life] = self.nodes[name] = self._stack.enter_context(node)
        return node

    def read(self, life="*"):
        files = self.folder.glob(f"{life}.read")
        return [int(word) for file in files for word in file.read_text().split()]

    def is_recent(self, buffer):
        """Whether a buffer is from near a node's end. What a node sees then depends on the load."""
        healthy = (life for life, node in self.lives.items() if node not in self.struck)
        files = filter(Path.exists, (self.folder / f"{life}.seen" for life in healthy))
        return buffer > 0.75 * min((float(file.read_text()) for file in files), default=EXAMPLES)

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
        if strike.kind in ("outage", "slow", "full"):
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

    def exported(self):
        """The run's arrays; those of a new model if there is no run."""
        if not (self.folder / "run" / "manifest.json").exists():
            return arrays_of(Model())
        path = self.folder / "export.safetensors"
        path.unlink(missing_ok=True)
        assert command(path, "export", str(self.folder / "run"))[0] == 0
        return load_file(path)


def command(run, *arguments):
    """The exit status and the output of a subcommand."""
    with redirect_stdout(StringIO()) as output:
        return main([*arguments, str(run)]), output.getvalue()


def is_finished(run):
    status = json.loads(command(run, "status", "--json")[1])["status"]
    return status is not None and status["phase"] == "finished"


def check(driver, folder, seed, plan=None, job=PLAIN):
    """Run the plan of this seed. Return the share of the examples that were repeated."""
    sizes, strikes = plan or plan_of(seed, job)
    print(f"seed {seed}: {sizes}", *strikes, sep="\n")

    def is_whole(examples):
        """After a strike, a stream or a job that ends by count reads on into the next epoch."""
        if strikes and job.order == "stream":  # each lost example is made up for by a repeat
            repeats = len(fleet.read()) - len(set(fleet.read()))
            return len(examples) >= max(EXAMPLES - repeats, EXAMPLES / 2)
        return len(examples) >= (0.95 if strikes and driver in (batches, steps) else 1) * EXAMPLES

    def check_result(arrays, exported):
        assert is_whole(held(arrays))
        assert is_whole(held(exported))
        assert seen(arrays) == seen(exported)
        assert not job.has_buffer or fleet.is_recent(seen(exported))

    with ExitStack() as stack:
        fleet = Fleet(driver, job, folder, sizes, stack)
        for name in sizes:
            fleet.start(name)
        for strike in strikes:
            fleet.strike(strike)
        fleet.wait()
        fleet.recover(float("inf"))

        exported = fleet.exported()
        in_run = held(exported)
        assert not is_finished(folder / "run") or is_whole(in_run)
        outages = (one.seconds for one in strikes if one.kind in ("outage", "full"))
        has_long_outage = sum(outages) > 2
        for life, node in fleet.lives.items():
            is_refused = "RunConfigMismatch" in node.stderr and not fleet.read(life)
            may_refuse = job.order == "buckets" and len(set(sizes.values())) > 1
            if node in fleet.struck or (is_refused and may_refuse):
                continue
            assert node.poll() == 0 or has_long_outage, f"the healthy node {life} has failed"
            if node.poll() == 0:
                check_result(load_file(folder / f"{life}.safetensors"), exported)
            elif fleet.read(life):
                assert "TrainingIncomplete" in node.stderr
                files = (folder / life).glob("*.safetensors")
                kept = in_run.union(*(held(load_file(file)) for file in files))
                assert len(set(fleet.read(life)) - kept) <= 0.05 * EXAMPLES

        if not is_finished(folder / "run"):  # another node completes the job
            like = next((life[0] for life in fleet.lives if fleet.read(life)), "a")
            assert fleet.start("z", like).wait() == 0
            assert is_finished(folder / "run")
            check_result(load_file(folder / f"{[*fleet.lives][-1]}.safetensors"), fleet.exported())
        status, report = command(folder / "run", "verify")
        assert status == 0 or (job.has_buffer and has_long_outage), report
        assert command(folder / "run", "status", "--wait")[0] == status
        if status == 0 and job.has_buffer:
            assert fleet.is_recent(seen(fleet.exported())), "verify has passed old buffers"
        return len(fleet.read()) / EXAMPLES - 1

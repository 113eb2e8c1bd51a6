"""Runs a function on several ranks, in processes forked from one that has imported PyTorch."""

import faulthandler
import pickle
import signal
import tempfile
import time
import traceback
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from tests.forked import CONTEXT

from gradientmail.session import main_worker
from gradientmail.session.ranks import link

PATIENCE = 100.0
"""Seconds after which a rank counts as hanging."""


def _main(folder, rank, size, timeout, work, arguments):
    faulthandler.dump_traceback_later(PATIENCE - 5)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    main_worker.ABANDON_SECONDS = 60.0  # a busy machine may need over 0.8 s to delete the lease
    link.HEAD_START_SECONDS = 0.0
    torch.set_num_threads(1)
    store = dist.FileStore(f"{folder}/store", -1)
    store.set(str(rank), "started")
    store.wait([str(other) for other in range(size)])  # the group's timeout may be short
    timeout = timedelta(seconds=timeout)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=timeout)
    try:
        result = work(*arguments)
    except BaseException as error:
        traceback.print_exc()
        result = error
    Path(folder, str(rank)).write_bytes(pickle.dumps(result))


class Launch:
    def __init__(self, folder, processes):
        self.folder = folder
        self.processes = processes

    def outcomes(self):
        """By rank: what it returned or raised, or its exit code if that is not 0."""
        deadline = time.monotonic() + PATIENCE
        for rank, process in enumerate(self.processes):
            process.join(deadline - time.monotonic())
            assert process.exitcode is not None, f"rank {rank} hangs"
        return [
            process.exitcode or pickle.loads(Path(self.folder, str(rank)).read_bytes())
            for rank, process in enumerate(self.processes)
        ]

    def results(self):
        """By rank, what it returned."""
        outcomes = self.outcomes()
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        assert not errors, errors
        assert not any(process.exitcode for process in self.processes)
        return outcomes


@contextmanager
def launched(size, work, *arguments, timeout=1000.0):
    """The default timeout is beyond ``PATIENCE``: a rank that waits for it fails the test."""
    with tempfile.TemporaryDirectory() as folder:
        processes = []
        try:
            for rank in range(size):
                told = (folder, rank, size, timeout, work, arguments)
                process = CONTEXT.Process(target=_main, args=told)
                process.start()
                processes.append(process)
            yield Launch(folder, processes)
        finally:
            for process in processes:
                process.kill()
                process.join()


def on_ranks(size, work, *arguments, **options):
    with launched(size, work, *arguments, **options) as launch:
        return launch.results()


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "it never happened"
        time.sleep(0.01)

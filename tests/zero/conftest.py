"""Two CPU ranks with the real DeepSpeed. The tests share them, since they are slow to start."""

from contextlib import ExitStack
from multiprocessing import Pipe
from multiprocessing.connection import wait

import pytest
from tests.session.ranks.launch import launched
from tests.zero.kit import serve


class Ranks:
    def __init__(self):
        self.running = ExitStack()
        self.pipes = []

    def run(self, folder, work, arguments):
        if not self.pipes:
            self.pipes, their_ends = zip(Pipe(), Pipe(), strict=True)
            self.running.enter_context(launched(2, serve, their_ends))
        try:
            for pipe in self.pipes:
                pipe.send((folder, work, arguments))
            first = wait(self.pipes)[0].recv()
            # After a failure, the other rank may be stuck in a collective.
            ready = wait(self.pipes, timeout=10 if first else None)
            assert ready, first
            second = ready[0].recv()
        except BaseException:
            self.running.close()
            self.pipes = []
            raise
        if first or second:
            pytest.fail(first or second, pytrace=False)


@pytest.fixture(scope="session")
def ranks():
    ranks = Ranks()
    with ranks.running:
        yield ranks


@pytest.fixture
def on_ranks(ranks, tmp_path):
    """Calls a function on both ranks, in an empty folder."""
    return lambda work, *arguments: ranks.run(tmp_path, work, arguments)

"""What the nodes in PyTorch, JAX and MLX share: the text, the options and the output."""

import argparse
import sys
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import gradientmail as gm
from gradientmail.patterns.barrier import Barrier
from windows import draw, read_text

BATCH = 64
SESSION: dict[str, Any] = {
    "lease_every": 2.0,
    "lease_timeout": 10.0,
}

type Batch = list[list[int]]


class Text:
    """The windows of text that a node reads."""

    def __init__(self) -> None:
        """Hold out the last tenth."""
        text = read_text()
        self._training = text[: -len(text) // 10]
        self._held_out = text[-len(text) // 10 :]
        self._random = Random()  # another seed in each process

    def batch(self) -> Batch:
        """``BATCH`` random windows to train on."""
        return draw(self._training, BATCH, self._random)

    def held_out(self) -> Batch:
        """The windows to evaluate on, the same in every process."""
        return draw(self._held_out, 4096, Random(0))


def begin_together(session: gm.Session, options: argparse.Namespace, framework: str) -> None:
    """Wait until ``--learners`` nodes have joined."""
    if options.learners > 1:
        print(f"{session.learner_id} waits until {options.learners} are there", flush=True)
    barrier = Barrier(mailbox=options.folder, learner_id=session.learner_id)
    barrier.wait("start", parties=options.learners)
    print(f"{session.learner_id} trains in {framework}, from round {session.rounds_seen + 1} on")


def batches(session: gm.Session, text: Text, options: argparse.Namespace) -> Iterator[Batch]:
    """Batches, until the run has ``--rounds`` rounds or is asked to stop."""
    while session.rounds_seen + 1 < options.rounds and not session.stopping:
        yield text.batch()


def show_result(session: gm.Session, loss: float) -> None:
    """Print the held-out loss of the last commit."""
    print(f"round {session.rounds_seen}: {loss:.3f} bits per byte of held-out text")


def main(train: Callable[[argparse.Namespace], None], about: str) -> None:
    """Call ``train`` with the command line. The first line of ``about`` is shown by ``--help``."""
    parser = argparse.ArgumentParser(description=about.partition("\n")[0])
    add = parser.add_argument
    add("folder", help="the folder of an existing or a new run")
    add("--rounds", type=int, default=300, help="train until the run has this many rounds")
    add("--learners", type=int, default=1, help="begin when this many nodes have joined")
    try:
        train(parser.parse_args())
    except KeyboardInterrupt:
        print("stopped; start it again with the same line to go on")
        sys.exit(130)

"""Starts child processes and shows their progress bars. Nothing here is about GradientMail."""

import math
import multiprocessing
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, SpawnContext

BAR_SECONDS = 0.2
"""Seconds between updates of the bars on a terminal."""
LINE_SECONDS = 10.0
"""Seconds between lines in a file or a pipe."""


@dataclass
class Progress:
    """The progress of one child process. The child sends it through its pipe after every change."""

    name: str = "starting"
    first_step: int = 0
    step: int = 0
    """Where the whole training is. ``made`` counts only the steps of this process."""
    made: int = 0
    loss: float = math.nan
    round: int = -1
    participants: int = 0
    held_out: float = math.nan
    seconds: float = 0.0
    """The time since ``first_step``."""

    def seconds_until(self, step: int) -> float:
        """The time that it takes to reach ``step`` at the pace so far."""
        return (step - self.step) * self.seconds / (self.step - self.first_step)

    def send(self, pipe: Connection) -> None:
        """Send this to the parent process. Exit if the parent has closed the pipe or is gone."""
        try:
            pipe.send(self)
            stop = pipe.poll()
        except OSError:
            stop = True
        if stop:
            raise SystemExit


class Bar:
    """A child process's end of its progress bar, which is ``steps`` long."""

    def __init__(self, pipe: Connection, steps: int) -> None:
        """Begin with an empty bar."""
        self.progress = Progress()
        self._pipe = pipe
        self._steps = steps
        self._began = 0.0

    def show_step(self, done: float, loss: float) -> None:
        """Report a step, after which the fraction ``done`` of the whole training is complete."""
        progress = self.progress
        progress.step = round(done * self._steps)
        if not progress.made:
            progress.first_step = max(progress.step - 1, 0)
            self._began = time.monotonic()
        progress.made += 1
        progress.loss = loss
        progress.seconds = time.monotonic() - self._began
        progress.send(self._pipe)


def process_context() -> ForkServerContext | SpawnContext:
    """The ``multiprocessing`` context that starts the child processes.

    Most of a child's startup time goes into importing torch, and the modules that its first
    optimizer loads. Where the system can fork, a fork server imports them once for all children.
    """
    if "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    from multiprocessing import forkserver

    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch", "torch._dynamo"])
    # Ctrl-C reaches all processes of a terminal. The children inherit SIG_IGN from the fork
    # server, so that only the parent handles it.
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    forkserver.ensure_running()
    signal.signal(signal.SIGINT, before)
    return context


class Row[Options]:
    """A child process that runs ``work(options, pipe)``, and its line in the display.

    Each process has its own pipe. A shared pipe would stay locked if a process were killed while it
    writes.
    """

    def __init__(
        self, work: Callable[[Options, Connection], None], options: Options, steps: int
    ) -> None:
        """Start the process."""
        context = process_context()
        self.pipe, child_pipe = context.Pipe()
        self.process = context.Process(target=work, args=(options, child_pipe))
        self.process.start()
        child_pipe.close()
        self.progress = Progress()
        self.running = True
        self.steps = steps

    def receive(self) -> None:
        """Receive one progress report, or detect that the process has ended."""
        try:
            self.progress = self.pipe.recv()
        except (EOFError, OSError):
            self.running = False
            self.process.join()

    @property
    def state(self) -> str:
        """The state of the process: ``running``, ``done``, ``killed`` or ``failed``."""
        code = self.process.exitcode
        if self.running or code is None:
            return "running"
        if code in (0, 4):  # 4 follows ``gradientmail stop``
            return "done"
        return "killed" if code < 0 else "failed"

    def __str__(self) -> str:
        """The process's line in the display."""
        progress = self.progress
        filled = min(16, 16 * progress.step // max(self.steps, 1))
        words = [f"{progress.name[-18:]:<18} [{'#' * filled:-<16}] {progress.step:>4}/{self.steps}"]
        if progress.step > progress.first_step:
            words.append(f"{progress.loss:.2f} bits/byte")
        if not self.running:
            words.append(self.state)
        elif progress.participants:
            words.append(f"round {progress.round}, merged from {progress.participants}")
        return "  ".join(words)


def summary(running: Sequence[Progress], steps: int) -> str:
    """Summarize the running processes: the lowest step, the mean loss and the longest time left."""
    training = [child for child in running if child.step > child.first_step]
    if not training:
        return "starting" if running else ""
    seconds_left = max(child.seconds_until(steps) for child in training)
    minutes, seconds = divmod(math.ceil(seconds_left), 60)
    loss = sum(child.loss for child in training) / len(training)
    lowest_step = min(child.step for child in training)
    return (
        f"{len(running)} running, step {lowest_step}/{steps}, "
        f"{loss:.2f} bits/byte, about {minutes} min {seconds} s left"
    )


def follow[Options](rows: Sequence[Row[Options]], until: Callable[[], bool]) -> None:
    """Show progress while any process runs: as bars on a terminal, else as periodic lines."""
    pause = BAR_SECONDS if sys.stdout.isatty() else LINE_SECONDS
    drawn_at = -math.inf
    while not until() and any(row.running for row in rows):
        running = {row.pipe: row for row in rows if row.running}
        for pipe in wait(list(running), timeout=1.0):
            if isinstance(pipe, Connection):
                running[pipe].receive()
        if time.monotonic() - drawn_at >= pause or not any(row.running for row in rows):
            draw(rows, again=drawn_at > 0)
            drawn_at = time.monotonic()


def draw[Options](rows: Sequence[Row[Options]], *, again: bool) -> None:
    """On a terminal, redraw the rows and the summary.

    In a file or a pipe, print the summary while any process runs, and the rows once all have ended.
    """
    line = summary([row.progress for row in rows if row.running], rows[0].steps)
    if sys.stdout.isatty():
        lines = [*map(str, rows), line]
        width = shutil.get_terminal_size().columns - 1
        up = f"\x1b[{len(lines)}A" if again else ""
        print(up + "".join(f"{text[:width]}\x1b[K\n" for text in lines), end="", flush=True)
    else:
        print(line or "\n".join(map(str, rows)), flush=True)


def stop[Options](rows: Sequence[Row[Options]]) -> None:
    """Close the pipes, which asks the processes to exit. Kill those that do not exit in time."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a second Ctrl-C would not speed this up
    for row in rows:
        row.pipe.close()
    deadline = time.monotonic() + 0.8
    for row in rows:
        row.process.join(max(0.0, deadline - time.monotonic()))
        row.process.kill()

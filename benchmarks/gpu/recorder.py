"""Records a loop's times, memory and events, without making it wait for the GPU."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import fields
from pathlib import Path

import torch

from gpu.task import Result
from gradientmail.events import Event

MEMORY_EVERY = 10
"""The host's memory is read in one of this many steps."""


def host_bytes() -> int:
    """Return this process's resident memory, without the pages of files. It needs Linux."""
    lines = Path("/proc/self/status").read_text().splitlines()
    own = (line for line in lines if line.startswith(("RssAnon:", "RssShmem:")))
    return 1024 * sum(int(line.split()[1]) for line in own)


class Recorder:
    """Watches one loop. All times are those of ``time.monotonic``, which processes share."""

    def __init__(self, device: str) -> None:
        self._is_cuda = device == "cuda"
        self._events: list[Result] = []
        self._starts: list[float] = []
        self._ends: list[float] = []
        self._other_threads: list[float] = []
        self._marks: list[torch.cuda.Event] = []
        self._host_bytes = 0
        if self._is_cuda:
            torch.cuda.synchronize()
            torch.cuda.empty_cache()  # or what compiling has reserved would count
            torch.cuda.reset_peak_memory_stats()
            self._origin = _mark()
            self._origin.synchronize()
        self._began = time.monotonic()

    def note(self, event: Event) -> None:
        """Keep an event's text, and those of its fields that are numbers or strings."""
        values = {each.name: getattr(event, each.name) for each in fields(event)}
        plain = {name: each for name, each in values.items() if isinstance(each, int | float | str)}
        own = {"kind": type(event).__name__, "at": time.monotonic(), "text": str(event)}
        self._events.append(plain | own)

    def watch(self, numbers: Iterable[int]) -> Iterator[int]:
        """Yield the loop's step ``numbers``, and record each iteration."""
        for count, number in enumerate(numbers):
            self._starts.append(time.monotonic())
            yield number
            self._ends.append(time.monotonic())
            self._other_threads.append(time.process_time() - time.thread_time())
            if self._is_cuda:
                self._marks.append(_mark())
            if count % MEMORY_EVERY == 0:
                self._host_bytes = max(self._host_bytes, host_bytes())

    def result(self) -> Result:
        """Return the records, after the loop has ended.

        For each step, ``issued`` has the time at which Python ended it, ``done`` the time at which
        the device did, and ``other_threads`` the CPU seconds of all threads but the loop's so far.
        """
        ended = time.monotonic()
        done = self._ends
        if self._is_cuda:
            torch.cuda.synchronize()
            done = [self._began + self._origin.elapsed_time(mark) / 1000 for mark in self._marks]
        return {
            "join": self._starts[0] - self._began,
            "close": ended - self._ends[-1],
            "seconds": ended - self._began,
            "gpu_bytes": torch.cuda.max_memory_reserved() if self._is_cuda else 0,
            "host_bytes": self._host_bytes,
            "issued": self._ends,
            "done": done,
            "other_threads": self._other_threads,
            "events": self._events,
        }


def _mark() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event

"""What a situation's program knows of the test: whether it is a node, and where its results go.

The processes of a situation share a folder, and talk through these files in it:

- ``NAME.pid``: the id of the process that trains, which a launcher may have started;
- ``NAME.PLACE``: the role has reached that place in its program;
- ``NAME.step``: touched after each step;
- ``NAME.json``, ``NAME.npz``: the role's figures and its final weights;
- ``delays``, ``warnings``: the library's warnings of the kinds in ``DELAYS``, and its other ones.
"""

import faulthandler
import json
import logging
import os
import sys
import time
from pathlib import Path

import numpy as np
from tests.gpu.device import IS_CUDA
from tests.gpu.weights import distance

import gradientmail as gm
from gradientmail.events import ClosingWaits, LearnerMissing, RoundWaits, TrainsWithout

STEP_SECONDS = 0.035
"""A node's step takes at least this long, so that the job has many rounds."""
STALLED_SECONDS = 1.0
"""A node counts as stalled if it has made no step for this long, as during a restart."""
SLOW_STEP_SECONDS = 0.5
"""A step takes this long while the other node is stalled, so that some work is left for it."""
BUSY_STEPS = 100
"""After this many steps a node is at the place ``busy``."""
DELAYS = (ClosingWaits, LearnerMissing, RoundWaits, TrainsWithout)
"""The warnings that a node is late or away. They depend on the machine's speed and load."""


class Role:
    """One process of a situation: the node ``a`` or ``b``, or the script ``plain``."""

    def __init__(self):
        self.name = os.environ["GPU_SUITE_ROLE"]
        self.folder = Path(os.environ["GPU_SUITE_FOLDER"])
        self.mailbox = str(self.folder / "run")
        self.is_node = self.name != "plain"
        self.steps = 0
        self.first_loss = None
        self._session = None
        self._others = set(os.environ["GPU_SUITE_NODES"].split()) - {self.name}
        self._began = self._stepped = time.monotonic()
        self._longest_step = 0.0

        if "torch" in sys.modules and not IS_CUDA:
            from tests.gpu import stand_ins

            stand_ins.install()
        self._file("pid").write_text(str(os.getpid()))
        faulthandler.enable()
        seconds_left = float(os.environ["GPU_SUITE_DEADLINE"]) - time.time()
        faulthandler.dump_traceback_later(max(seconds_left, 1), exit=True)
        # A filter sees the library's warnings, and leaves its default logging as it is.
        logging.getLogger("gradientmail").filters.insert(0, self._note_warning)

    def meet(self, place):
        """On a node, wait until all nodes have reached ``place``."""
        if self.is_node:
            self._file(place).touch()
            while not all(self._file(place, other).exists() for other in self._others):
                time.sleep(0.01)

    def open(self, model, **options):
        """Wait for the other node, and return a new session."""
        self.meet("start")
        self._session = gm.Session(model, self.mailbox, **options)
        return self._session

    def epochs(self, total, model, loader, **options):
        """Return the epochs and the loader: those of a new session on a node, else plain ones."""
        if not self.is_node:
            return range(total), loader
        session = self.open(model, **options)
        loader = session.shard(loader)
        return session.epochs(total), loader

    def report(self, loss):
        """On a node, pass the loss to ``session.step``."""
        if self.is_node:
            self._session.step(loss=loss)

    def pace(self):
        """Count a step. On a node, also stretch it."""
        self.steps += 1
        self._file("step").touch()
        if self.steps == BUSY_STEPS:
            self._file("busy").touch()
        if self.steps == 1:
            self.meet("trains")  # the first step may compile for long
            self._began = time.monotonic()
        else:
            seconds = time.monotonic() - self._stepped
            self._longest_step = max(self._longest_step, seconds)
            if self.is_node:
                time.sleep(max(self._step_seconds() - seconds, 0))
        self._stepped = time.monotonic()

    def finish(self, read_weights, model, loss, **figures):
        """Record the result. ``read_weights()`` returns NumPy copies of the weights of ``model``.

        On a node, this also loads the run's weights into ``model``, to compare them with its own.
        """
        figures |= {
            "first_loss": self.first_loss,
            "loss": loss,
            "steps": self.steps,
            "seconds": round(self._stepped - self._began, 1),
            "closing": round(time.monotonic() - self._stepped, 1),
            "longest_step": round(self._longest_step, 2),
        }
        weights = read_weights()
        np.savez(self._file("npz"), **weights)
        if self.is_node:
            figures["rounds"] = gm.align(model, self.mailbox) + 1
            figures["from_align"] = distance(weights, read_weights())
        self._file("json").write_text(json.dumps(figures))
        print("result:", json.dumps(figures))

    def _file(self, suffix, name=None):
        return self.folder / f"{name or self.name}.{suffix}"

    def _step_seconds(self):
        stepped = (self._file("step", other).stat().st_mtime for other in self._others)
        is_stalled = any(time.time() - at > STALLED_SECONDS for at in stepped)
        return SLOW_STEP_SECONDS if is_stalled else STEP_SECONDS

    def _note_warning(self, record):
        if record.levelno >= logging.WARNING:
            is_delay = any(isinstance(argument, DELAYS) for argument in record.args)
            with (self.folder / ("delays" if is_delay else "warnings")).open("a") as file:
                print(f"{self.name}:", *record.getMessage().split(), file=file)
        return True

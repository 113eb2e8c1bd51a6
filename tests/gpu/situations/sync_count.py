"""A loop that never waits for the GPU, under ``torch.cuda.set_sync_debug_mode("warn")``.

Between a node's 20th step and its last, its training thread must not wait for the device at all.
That mode does not report waits for events, so those count if they would block. On a CPU, calls of
``Tensor.cpu`` stand in for the waits.
"""

import threading
import traceback
import warnings
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import torch
from tests.backend.late_gpu import LateGpu
from tests.gpu import toy
from tests.gpu.device import DEVICE, IS_CUDA, IS_LATE
from tests.gpu.role import Role

import gradientmail as gm

FIRST_STEPS = 20
LIBRARY = str(Path(gm.__file__).parent)
MESSAGE = "called a synchronizing"


def calling_site():
    """Return the library's innermost three calls on this thread's stack, or else ``the script``."""
    frames = [frame for frame in traceback.extract_stack() if frame.filename.startswith(LIBRARY)]
    calls = [f"{Path(frame.filename).name}:{frame.lineno}:{frame.name}" for frame in frames[-3:]]
    return " > ".join(calls) or "the script"


@contextmanager
def watching_gpu(note_wait):
    """Call ``note_wait`` whenever a thread waits for the GPU."""
    show_warning = warnings.showwarning
    synchronize = torch.cuda.Event.synchronize

    def on_warning(message, *details):
        if MESSAGE in str(message):
            note_wait()
        else:
            show_warning(message, *details)

    def on_event(event):
        if not event.query():
            note_wait()
        synchronize(event)

    with warnings.catch_warnings(), patch.object(torch.cuda.Event, "synchronize", on_event):
        warnings.filterwarnings("always", f".*{MESSAGE}")
        warnings.showwarning = on_warning
        torch.cuda.set_sync_debug_mode("warn")
        yield
        torch.cuda.set_sync_debug_mode("default")


def watching_late_gpu(note_wait):
    """Return a context in which each wait for the simulated device calls ``note_wait``."""
    return patch.object(LateGpu, "note_wait", lambda _: note_wait())


def watching_cpu(note_wait):
    """Return a context in which each call of ``Tensor.cpu`` also calls ``note_wait``."""
    to_cpu = torch.Tensor.cpu

    def on_copy(tensor, **options):
        note_wait()
        return to_cpu(tensor, **options)

    return patch.object(torch.Tensor, "cpu", on_copy)


def train(me):
    waits = []

    def note_wait():
        if threading.current_thread() is threading.main_thread():
            waits.append((me.steps, calling_site()))

    model = toy.mlp().to(DEVICE)
    me.first_loss = toy.held_out_loss(model)
    optimizer, scheduler = toy.adamw(model)
    options = {"optimizer": optimizer, "scheduler": scheduler}
    epochs, loader = me.epochs(toy.EPOCHS, model, toy.loader(pin_memory=IS_CUDA), **options)
    watching = watching_gpu if IS_CUDA else watching_late_gpu if IS_LATE else watching_cpu
    with watching(note_wait):
        torch.ones(1, device=DEVICE).cpu()
        assert waits, "the count has missed a wait"
        for _ in epochs:
            for batch in loader:
                inputs, targets = (part.to(DEVICE, non_blocking=True) for part in batch)
                me.report(toy.train_step(model, optimizer, inputs, targets))
                scheduler.step()
                me.pace()
    steady = [(step, site) for step, site in waits if FIRST_STEPS <= step < me.steps]
    toy.finish(
        me,
        model,
        waits=len(steady),
        waiting_steps=len({step for step, _ in steady}),
        sites=Counter(site for _, site in steady).most_common(),
    )


if __name__ == "__main__":
    train(Role())

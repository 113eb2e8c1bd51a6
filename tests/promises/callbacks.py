"""Pickles the trainers' callbacks, as a script does that saves its trainer or its arguments."""

import pickle
import sys
from importlib import import_module
from pathlib import Path

import gradientmail as gm

TRAINERS = ("transformers", "lightning")


def record_callbacks(file: Path) -> None:
    """Write a pickled callback of each trainer, by the trainer's name."""
    algorithm = gm.DiLoCo(sync_every=2, fragments=1, overlap_steps=0, flush_on_close=True)
    pickles = {}
    for name in TRAINERS:
        kind = import_module(f"gradientmail.integrations.{name}").GradientMailCallback
        pickles[name] = pickle.dumps(kind(mailbox="runs/example", algorithm=algorithm), protocol=0)
    file.write_bytes(pickle.dumps(pickles, protocol=0))


if __name__ == "__main__":
    record_callbacks(Path(sys.argv[1]))

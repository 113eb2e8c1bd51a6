"""Gives a script with a fixed seed other random numbers on each node.

Seeds are shifted and not set, so that ranks whose seeds were equal, or different, stay so.
"""

import random
import sys
from contextlib import ExitStack

from gradientmail.data.samplers import parts_of


def shift_global_seeds(shift: int) -> None:
    """Shift the generators of Python, NumPy and PyTorch, which dropout and augmentation use."""
    random.seed(random.getrandbits(32) + shift)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed((int(numpy.random.randint(2**31)) + shift) % 2**32)
    if torch := sys.modules.get("torch"):
        devices = [one for one in (torch.cuda, torch.xpu) if one.is_initialized()]
        for generator in (torch.default_generator, *devices):
            generator.manual_seed((generator.initial_seed() + shift) % 2**63)
        if torch.backends.mps.is_available():  # its seed cannot be read
            torch.mps.manual_seed(torch.initial_seed())


def shift_sampler_seeds(loader: object, seed: int, done: int, undo: ExitStack) -> None:
    """Shift the seeds of a PyTorch loader and its samplers by ``seed``.

    A generator is also shifted by ``done``, so that a resumed node does not draw the same again. A
    plain seed is not, so that a restored position means the same; ``undo`` puts that one back.
    """
    torch = sys.modules["torch"]
    for part in parts_of(loader):
        if isinstance(generator := getattr(part, "generator", None), torch.Generator):
            generator.manual_seed((generator.initial_seed() + seed + done) % 2**63)
        for name in ("seed", "initial_seed"):
            if type(old := getattr(part, "__dict__", {}).get(name)) is int:
                undo.callback(setattr, part, name, old)
                setattr(part, name, (old + seed) % 2**31)

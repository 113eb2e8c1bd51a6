"""Compiles the numba kernels of ``kernels.py``, once a process has enough work for them.

Compiling holds the interpreter's lock for many seconds, so a child process does it, and fills
numba's cache. A thread then loads the kernels from there. Until then NumPy computes, and it goes on
doing so if anything fails. If that cache is damaged or read-only, both use a temporary copy of the
module, which numba caches separately.
"""

import atexit
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from gradientmail.events import FeatureOff
from gradientmail.events.process import announce_in_process
from gradientmail.utils import exiting

logger = logging.getLogger("gradientmail")

KERNELS = "gradientmail.arithmetic.numpy.kernels"
LARGE = 2**17
"""Calls on fewer elements do not count as work: kernels would save them little."""
ENOUGH = 2**30
"""NumPy takes about as long for this many elements as the kernels take to compile."""
PAYING = 2 * ENOUGH
"""The kernels save up to half of the time, so they pay if this many elements are still to come."""
LOAD_SECONDS = 60.0
"""A fork, and the exit, wait at most this long while the kernels load."""


class Compiler:
    """Compiles and loads the numba kernels in the background, once NumPy has done enough work.

    Until then it counts the elements that the kernels could have processed. Thread-safe.
    """

    def __init__(self) -> None:
        self.progress = 0.0
        """The share of this process's job that is done; 0 if its length is unknown."""
        self._kernels: ModuleType | None = None
        self._elements = 0
        self._has_begun = threading.Lock()  # never released

    def kernels_for(self, elements: int) -> ModuleType | None:
        """The kernels for a call on this many elements, or None if NumPy has to do it."""
        if elements >= LARGE:
            self._elements += elements
            if self._would_pay() and self._has_begun.acquire(blocking=False):
                thread = threading.Thread(target=self._run, name="gradientmail-kernels")
                thread.daemon = True
                with suppress(RuntimeError):  # the interpreter exits
                    thread.start()
        return self._kernels

    def _would_pay(self) -> bool:
        """Whether enough work is done, and enough is left if it goes on at the same rate."""
        done = self._elements
        return done >= ENOUGH and done * (1 - self.progress) >= PAYING * self.progress

    def load(self) -> None:
        """Get the kernels now, on this thread. Raises ``ImportError`` without numba."""
        self._kernels = import_module(KERNELS)

    def _run(self) -> None:
        thread = threading.current_thread()
        exiting.stop(thread, seconds=LOAD_SECONDS)  # an exit amid LLVM's work could crash
        try:
            if find_spec("numba") is None:
                logger.info(arithmetic_line())
            else:
                self._compile_and_load()
        except Exception as error:  # NumPy gives the same results
            announce_in_process(_without_kernels(error))

    def _compile_and_load(self) -> None:
        spec = find_spec(KERNELS)
        # In a frozen program, ``sys.executable`` is the program itself.
        if getattr(sys, "frozen", False) or spec is None or spec.origin is None:
            raise ImportError("no separate process can compile them")
        try:
            self._load_after_child(spec.origin)
        except ImportError as error:
            logger.debug("compiling the kernels again, with a temporary cache: %s", error)
            with tempfile.TemporaryDirectory(prefix="gradientmail-kernels-") as folder:
                self._load_after_child(
                    str(shutil.copyfile(spec.origin, Path(folder, "kernels.py")))
                )

    def _load_after_child(self, path: str) -> None:
        if _compile_in_child(path):
            # A forked child would inherit the locks of the imports and of numba, held for ever.
            # As the newest hook this one runs first, before the others take their locks.
            os.register_at_fork(before=partial(threading.current_thread().join, LOAD_SECONDS))
            self._kernels = import_file(KERNELS, path)
            logger.debug("switching to fused kernels")


COMPILER = Compiler()
"""The compiler of this process."""


def arithmetic_line() -> str:
    """Say what would compute for a large model here. It imports numba, but compiles nothing."""
    try:
        numba = import_module("numba")
    except Exception as error:  # numba refuses a NumPy that is too new, for one
        return str(_without_kernels(error))
    return f"A large model's arithmetic runs in fused kernels, from numba {numba.__version__}."


def _without_kernels(error: Exception) -> FeatureOff:
    return FeatureOff(
        subject="kernels",
        detail=f"A large model's arithmetic runs without fused kernels ({error}), and takes about "
        "half as long again",
        advice="To install them: pip install numba",
    )


def import_file(name: str, path: str) -> ModuleType:
    """Import the source file at ``path`` as the module ``name``."""
    spec = spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python module")
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _compile_in_child(path: str) -> bool:
    """Fill numba's cache. Return False if a signal ends that; raise ``ImportError`` if it fails."""
    code = (
        "import sys; sys.path[:] = sys.argv[3:]; "
        f"from {__name__} import import_file; import_file(*sys.argv[1:3])"
    )
    with subprocess.Popen(  # noqa: S603
        [sys.executable, "-c", code, KERNELS, path, *sys.path],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    ) as child:
        atexit.register(child.kill)
        _, errors = child.communicate()
    if child.returncode > 0:
        raise ImportError(errors.decode(errors="replace").strip().rpartition("\n")[2])
    return child.returncode == 0

"""Saves a node's weights in a local file when its job fails, and words the error that names it."""

import errno
import itertools
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gradientmail.backend.fingerprints import ALIAS, of_kind
from gradientmail.backend.state import State
from gradientmail.core.run import arrays_over
from gradientmail.errors import RunLost, TrainingIncomplete
from gradientmail.events import Callback, WeightsRescued
from gradientmail.events.reporting import in_words
from gradientmail.features.job.outcome import Holdings, Outcome
from gradientmail.node.checkpoint import Checkpoint
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.safetensors_file import TensorEntry, writing
from gradientmail.utils.schema import STATE_DTYPES
from gradientmail.utils.slices import byte_offset, whole_of

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108
"""The last resort if all disks are full. Its files last until the machine restarts."""
PRIVATE = 0o600
"""The mode of a rescue file. It may land in a folder that all users of the machine can read."""
_WORDS = {
    Outcome.STRANDED: (
        "this node's last rounds were never committed",
        "Restart the node once the mailbox works, or load the file and train on in a new mailbox",
    ),
    Outcome.SHORT: (
        "the run lacks steps that were lost, as when a node dies at the job's end",
        "Restart the node to complete the run",
    ),
    Outcome.OLD_STATE: (
        "the mailbox has refused the buffers that training has changed, so the run's are outdated",
        "Load the file of a node that has trained, and make room in the mailbox for the next job",
    ),
    Outcome.RUN_LOST: (
        "this session's run was deleted or replaced by another run",
        "Restart the node to join a new run there, or load the file and train on in a new mailbox",
    ),
    Outcome.DIVERGED: (
        "the job's steps gave NaN or infinity again and again",
        "Lower the learning rate or check the data, and restart the node to complete the run",
    ),
}
"""For each failure, what has happened and what to do."""


class Rescue:
    """Writes a node's weights to a local safetensors file, one fragment at a time.

    The file has the same tensors as an export. Used on the training thread; in a node of several
    ranks, only during a collective call.
    """

    def __init__(self, checkpoint: Checkpoint, settings: ExtendedSettings, emit: Callback) -> None:
        """``checkpoint`` gives access to the run and to the model's parameters."""
        self._run = checkpoint.run
        self._parameters = checkpoint.parameters
        self._read_state = checkpoint.learner.model_state.whole
        self._backend = checkpoint.backend
        self._settings = settings
        self._emit = emit
        self.path: Path | None = None
        """The file, once it is complete."""
        self._why_not = "rescue_dir is None"

    def save(self) -> None:
        """Write the file once, into the first folder that takes it. If none does, only warn."""
        if self.path is not None or self._settings.rescue_dir is None:
            return
        name = f"gradientmail-{self._settings.learner}-{time.strftime('%Y%m%d-%H%M%S')}"
        errors: list[str] = []
        for folder in folders_for(self._settings):
            try:
                self.path = self._write(folder, name)
                break
            except Exception as error:  # the job's own error matters more
                errors.append(in_words(error))
        self._why_not = errors[0] if errors else ""
        self._emit(WeightsRescued(path=str(self.path or ""), error=self._why_not))

    def error(self, outcome: Outcome, holdings: Holdings) -> TrainingIncomplete:
        """Return the error for a failed job, as one line. Call ``save`` first."""
        cause, advice = _WORDS[outcome]
        where = f"Its weights are saved in {self.path}"
        if self.path is None:
            where = f"Its weights are not saved ({self._why_not}), and are only in the model"
            advice = advice.replace("the file", "what the script has saved")
        kind = RunLost if outcome is Outcome.RUN_LOST else TrainingIncomplete
        error = kind(f"{cause}: {holdings.in_words()}. {where}. {advice}")
        error.path = self.path
        return error

    def _write(self, folder: Path, name: str) -> Path:
        state = self._read_state()
        tensors = self._tensors(state)
        folder.mkdir(parents=True, exist_ok=True)
        if shutil.disk_usage(folder).free < sum(tensor.nbytes for tensor in tensors):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(folder))
        partial = folder / f"{name}.{secrets.token_hex(4)}.partial"
        try:
            partial.touch(PRIVATE, exist_ok=False)
            with writing({partial: tensors}, {"format": "pt"}) as write:
                for tensor, data, start in self._contents():
                    write(tensor, data, start)
                for tensor, values in state.items():
                    write(tensor, memoryview(values.ravel().view("u1")), 0)
            return partial.replace(_reserved(folder.absolute(), name))
        finally:
            partial.unlink(missing_ok=True)

    def _tensors(self, state: State) -> list[TensorEntry]:
        """Return the model's tensors, and tied ones again under their other names."""
        entries = {
            spec.name: TensorEntry(spec.name, spec.dtype, spec.shape, spec.nbytes)
            for spec in self._run.schema
        }
        for name, values in state.items():
            dtype = STATE_DTYPES[values.dtype.name]
            entries[name] = TensorEntry(name, dtype, values.shape, values.nbytes)
        for name, first in of_kind(self._run.manifest.untrained, ALIAS).items():
            if first in entries and name not in entries:
                entries[name] = replace(entries[first], name=name, copy_of=first)
        return list(entries.values())

    def _contents(self) -> Iterator[tuple[str, memoryview, int]]:
        """Yield a tensor's name, some of its bytes and their offset. The buffer is reused."""
        fragments = self._run.fragments
        space = memoryview(bytearray(max(fragment.theta.nbytes for fragment in fragments)))
        for fragment in fragments:
            buffer = space[: fragment.theta.nbytes]
            self._parameters.capture(arrays_over(self._backend, buffer, fragment.theta))()
            for spec in fragment.specs:
                slot = fragment.theta.slots[spec.name]
                yield whole_of(spec).name, buffer[slot.start : slot.stop], byte_offset(spec)


def _reserved(folder: Path, name: str) -> Path:
    """Create an empty file under a name that no other rescue file has, and return it."""
    path = folder / f"{name}.safetensors"
    for number in itertools.count(2):
        with suppress(FileExistsError):
            path.touch(exist_ok=False)
            break
        path = folder / f"{name}-{number}.safetensors"
    return path


def folders_for(settings: ExtendedSettings) -> Iterator[Path]:
    """Yield the folders to try: ``rescue_dir``, and then others that may be on another disk."""
    yield Path(settings.rescue_dir or ".")
    if isinstance(settings.scratch, Path):
        yield settings.scratch
    with suppress(RuntimeError):  # the user has no home folder
        yield Path.home()
    with suppress(OSError):  # all of its candidates are full
        yield Path(tempfile.gettempdir())
    if SHARED_MEMORY.is_dir():
        yield SHARED_MEMORY

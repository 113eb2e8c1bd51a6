"""``Accelerator``: the base of the devices other than the host, to which they can fall back."""

import os
from abc import abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import cache
from typing import override

from gradientmail.arithmetic.agreement import Agreement, agreement_of
from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.library import quiet
from gradientmail.arithmetic.numpy.host import HOST_DEVICE
from gradientmail.arithmetic.stored import Stored
from gradientmail.events import FeatureOff
from gradientmail.events.process import announce_in_process
from gradientmail.events.reporting import in_words, logger
from gradientmail.utils.lanes import Lanes

LEAST_ON_GPU = 2**17
"""The ``least_size`` of a GPU."""
SUBJECT = "device arithmetic"
"""The ``subject`` of the event which says that a device computes differently."""
TO_USE_HOST = "To compute them on the host, pass backend=NumpyBackend()"


@cache
def _thread(process: int) -> Lanes:
    """Return the one thread on which a process uses its accelerators.

    MLX ties arrays to a thread, and cuBLAS keeps memory for each. No forked child inherits it.
    """
    return Lanes(1, f"accelerator-{process}", lasting=True)


class Accelerator(Device):
    """A device that computes one chunk at a time, while it has room and agrees with the host.

    Before its first chunk, it compares its results with the host's on a small tensor.
    """

    name: str
    """The device's name in the log."""
    least_size = 0
    """The host computes smaller chunks, for which a device's calls cost more than the work."""
    out_of_memory: type[Exception] = MemoryError
    """What the library raises if it cannot allocate an array."""
    _agreement: Agreement | None = None

    def has_room(self) -> bool:
        """Whether a chunk may use the device's memory now."""
        return True

    @abstractmethod
    def scope(self) -> AbstractContextManager[object]:
        """Wrap the work on a chunk. At its end, also by an error, all copies are complete."""

    @override
    def run[T](self, work: Callable[[Device], T], size: int, *, is_exact: bool = False) -> T:
        needed = Agreement.FULL if is_exact else Agreement.WITHOUT_SUBNORMALS
        if size >= self.least_size and self.has_room():
            with suppress(self.out_of_memory):
                if self._checked() >= needed:
                    return _thread(os.getpid()).submit(self._in_scope, work).result()
        return HOST_DEVICE.run(work, size)

    @override
    def squares_of_f4(self, tensor: Stored) -> float:
        """The host sums them from the codes, in less time than the calls to decode them take."""
        return HOST_DEVICE.squares_of_f4(tensor)

    @quiet
    def _in_scope[T](self, work: Callable[[Device], T]) -> T:
        with self.scope():
            return work(self)

    def _checked(self) -> Agreement:
        if self._agreement is None:
            return _thread(os.getpid()).submit(self._check).result()
        return self._agreement

    def _check(self) -> Agreement:
        """Compare the device with the host, unless another thread has just asked for that."""
        if self._agreement is not None:
            return self._agreement
        fault = "its results differ from the host's"
        try:
            self._agreement = agreement_of(self._in_scope)
        except self.out_of_memory:
            raise
        except Exception as error:  # such as an operation that the device lacks
            self._agreement = Agreement.NONE
            fault = in_words(error)
        if self._agreement is Agreement.NONE:
            announce_in_process(
                FeatureOff(
                    subject=SUBJECT,
                    detail=f"rounds are computed on the host, and not on {self.name}: {fault}",
                    advice="The results are the same, but a large model syncs less often",
                )
            )
        elif self._agreement is Agreement.WITHOUT_SUBNORMALS:
            logger.info(
                "rounds are computed on %s, except for the global weights, since it flushes "
                "subnormal numbers to zero. %s",
                self.name,
                TO_USE_HOST,
            )
        else:
            logger.info("rounds are computed on %s. %s", self.name, TO_USE_HOST)
        return self._agreement

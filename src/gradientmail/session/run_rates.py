"""Reads the factor and the power by which a node adjusts its learning rate and its momentum."""

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.merging.rate_factor import MEASURED
from gradientmail.events import MomentumShortened, RateScaled
from gradientmail.session.worker import Worker


class RunRates:
    """Implements ``Session.rate_factor`` and ``momentum_power``, and logs the first adjustment."""

    def __init__(self) -> None:
        self._has_told = False

    def factor(self, worker: Worker, algorithm: DiLoCo) -> float:
        """Return the factor for the learning rate, which the run then takes to be applied."""
        worker.note_rate_applied()
        factor = worker.run_state.rate_factor
        if factor != 1 and not self._has_told:
            self._has_told = True
            option = algorithm.rate_factor
            worker.emit(RateScaled(factor=option if isinstance(option, float) else None))
        return factor

    def power(self, worker: Worker, algorithm: DiLoCo) -> float:
        """Return the power to which the momentum is raised."""
        power = worker.run_state.momentum_power
        if power != 1 and not self._has_told and algorithm.rate_factor == MEASURED:
            self._has_told = True
            worker.emit(MomentumShortened())
        return power

"""The warnings about a model that loads a commit, when it joins a run or in ``align``."""

from collections.abc import Iterator

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.precision import QUANTIZED
from gradientmail.backend.base import Parameters
from gradientmail.events import (
    AdaptersMerged,
    BuffersQuantized,
    BuffersStayLocal,
    Event,
    LayersNotInitialized,
)


def model_warnings(
    parameters: Parameters, algorithm: DiLoCo, buffers: str, newest_round: int
) -> Iterator[Event]:
    """The reasons why the model may not compute what the run has trained."""
    if local := parameters.local_buffers:
        yield BuffersStayLocal(buffers=local, infinite=buffers == "average")
    if parameters.averaged and {algorithm.delta_dtype, algorithm.commit_dtype} & set(QUANTIZED):
        yield BuffersQuantized(buffers=tuple(sorted(parameters.averaged)))
    if parameters.unset_flags and newest_round >= 0:
        yield LayersNotInitialized(flags=parameters.unset_flags)
    if merged := parameters.merged_adapters():
        yield AdaptersMerged(modules=merged)

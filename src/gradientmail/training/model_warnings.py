"""Warnings about a model that loads a commit, either in a new ``Session`` or in ``align``."""

from collections.abc import Iterator

from gradientmail.algorithm.precision import QUANTIZED
from gradientmail.backend.base import Parameters
from gradientmail.backend.fingerprints import differing
from gradientmail.events import BuffersQuantized, BuffersStayLocal, Event, UntrainedPartsDiffer
from gradientmail.run import Run


def model_warnings(parameters: Parameters, run: Run, buffers: str) -> Iterator[Event]:
    """The reasons why the model may not compute what the run has trained."""
    if local := parameters.local_buffers:
        yield BuffersStayLocal(buffers=local, infinite=buffers == "average")
    rounded = run.averaged - run.exact
    if rounded and {run.algorithm.delta_dtype, run.algorithm.commit_dtype} & set(QUANTIZED):
        yield BuffersQuantized(buffers=tuple(sorted(rounded)))
    if parts := differing(parameters.fingerprints(), dict(run.manifest.untrained)):
        yield UntrainedPartsDiffer(parts=parts, created_by=run.manifest.created_by)

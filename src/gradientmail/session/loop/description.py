"""Describes the job of a loop over ``Session.epochs`` or ``Session.steps``."""

from collections.abc import Sequence
from functools import partial

from gradientmail.features.admission.admission import Statement
from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.fingerprint import fingerprints_of, size_of
from gradientmail.session.loop.script import Script
from gradientmail.session.loop.settings import first_rates, settings_in_use
from gradientmail.session.loop.timeline import LoopData, LoopLength, plan_of

type ShardCall = tuple[object, bool | str]
"""The ``loader`` and the ``deal`` of a call of ``Session.shard``."""

SCALED_BY = "If the script scales this with its {}, pass {}."


def statement_of(
    script: Script, length: LoopLength, data: LoopData, loaders: Sequence[ShardCall]
) -> Statement:
    """Describe the loop, given the ``loaders`` that the script has sharded so far.

    A restart may begin with another loader, so the largest stands for the job's data. One that is
    made anew in each epoch may change, and stands for nothing.
    """
    lasting = loaders if data.is_lasting and length.unit != "iterations" else ()
    loader, deal = max(lasting, key=lambda each: size_of(each[0]), default=(None, False))
    has_epochs = length.unit != "iterations"
    accumulation = data.accumulation or 1
    iterations = int(plan_of(length, data).steps)

    def describe(ranks: int, _has_length: bool) -> Job:
        # A script that resumes from a later step may have built its optimizer from the checkpoint.
        settings = script.settings(has_optimizers=length.span.start <= 1)
        return Job(
            # With a limit, scripts derive the epochs from it and from their batch size.
            epochs=length.span.stop if has_epochs and not length.max_steps else 0,
            steps=iterations // accumulation,
            batching=(max(data.samples // ranks, 1), accumulation, ranks),
            settings=settings,
            data=fingerprints_of([loader], deal, ranks),
        )

    hint = ""
    if not has_epochs and data.samples == 1:
        hint = SCALED_BY.format("batch size", "that to session.steps as samples=")
    elif has_epochs and data.accumulation is None:
        hint = SCALED_BY.format("gradient accumulation", "that to session.shard as accumulation=")
    optimizers = script.hooks.optimizers
    return Statement(
        describe,
        hint=hint,
        in_use=settings_in_use(optimizers),
        rates=partial(first_rates, list(optimizers)),
        replays_schedule=0 in script.schedulers.positions(),
    )

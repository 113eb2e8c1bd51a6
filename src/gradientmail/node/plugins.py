"""Chooses the features that are plugged into a node's background thread."""

from dataclasses import replace
from functools import partial

from gradientmail.algorithm.run import FormatStamp
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.features.carry.loader import Carry, carries
from gradientmail.features.diagnostics.round_tally import TallyAttachment
from gradientmail.features.diagnostics.timekeeper import Timekeeper
from gradientmail.features.history.retention import KeptVersions
from gradientmail.features.incremental.commits import ThinCommits
from gradientmail.features.incremental.storage import ThinStorage
from gradientmail.features.job.bookkeeping import LedgerAttachment
from gradientmail.features.job.relay import JobRelay
from gradientmail.features.metrics.best import BestChoice, best_round
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.features.model_state.transfers import StateTransfers
from gradientmail.features.model_state.versions import StateChoice
from gradientmail.features.recipes.rule import RecipeRule
from gradientmail.features.timing.pacing import MeasuredPacing, SpeedReport
from gradientmail.features.timing.prefetch import PrefetchingCommits
from gradientmail.node.run import ExtendedRun
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import SharedState


def aggregator_plugins(
    context: Context, settings: ExtendedSettings, shared_state: SharedState
) -> Plugins:
    """Return what any node needs to close the rounds of its run."""
    run = ExtendedRun.of(context.run)
    commits = PrefetchingCommits
    if isinstance(run.storage, ThinStorage):
        commits = partial(ThinCommits, storage=run.storage, shared_state=shared_state)
    return Plugins(
        attachments=(
            LedgerAttachment(),
            StateChoice(context),
            BestChoice(),
            TallyAttachment(),
            FormatStamp(),
        ),
        update_rule=RecipeRule,
        pacing=partial(
            MeasuredPacing,
            policy=run.timing,
            is_billed=bool(settings.is_billed),
            least_round=lambda: shared_state.requests.least_round,
        ),
        commits=commits,
        retention=partial(KeptVersions, pinned=best_round),
    )


def training_plugins(
    context: Context,
    settings: ExtendedSettings,
    shared_state: SharedState,
    evaluations: EvaluationWriter,
    began_at: float,
) -> Plugins:
    """Return all plugins of a node that trains. It began to join at ``began_at``."""
    run = ExtendedRun.of(context.run)
    plugins = aggregator_plugins(context, settings, shared_state)
    attachments = (
        *plugins.attachments,
        JobRelay(context, shared_state.job),
        SpeedReport(context, run.timing, shared_state.costs, is_billed=bool(settings.is_billed)),
        Timekeeper(context, shared_state, shared_state.costs, began_at),
        evaluations,
        shared_state.requests,
        StateTransfers(context, shared_state, shared_state.model_state),
    )
    loader = plugins.loader
    if carries(run.algorithm, settings.carry):
        loader = Carry(context, shared_state.job, shared_state.outage, settings.carry)
    return replace(plugins, attachments=attachments, loader=loader)

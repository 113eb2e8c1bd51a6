"""Chooses the features that are plugged into a node's background thread."""

from dataclasses import replace
from functools import partial

from gradientmail.algorithm.run import format_fields
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.update_rule import UpdateRule
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.features.carry.loader import Carry, carries
from gradientmail.features.diagnostics.round_tally import tally_fields
from gradientmail.features.diagnostics.timekeeper import Timekeeper
from gradientmail.features.history.retention import KeptVersions, whole_records
from gradientmail.features.incremental.commits import store_update
from gradientmail.features.incremental.full_versions import FullVersionUploader
from gradientmail.features.incremental.held_back import HeldBackDeltas
from gradientmail.features.incremental.storage import ThinStorage
from gradientmail.features.job.bookkeeping import is_paced, ledger_fields, ledger_participant_fields
from gradientmail.features.job.relay import JobRelay
from gradientmail.features.metrics.best import best_fields, metrics_fields
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.features.model_state.transfers import StateTransfers
from gradientmail.features.model_state.versions import StateChoice
from gradientmail.features.recipes.rule import RecipeRule
from gradientmail.features.timing.pacing import MeasuredPacing, SpeedReport, succession
from gradientmail.features.timing.prefetch import prefetch
from gradientmail.node.run import ExtendedRun
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import ExtendedSharedState


def aggregator_plugins(
    context: Context, settings: ExtendedSettings, shared_state: ExtendedSharedState
) -> Plugins:
    """Return what any node needs to close the rounds of its run."""
    run = ExtendedRun.of(context.run)
    states = StateChoice(context, whole_records)
    round_fields = [ledger_fields, states.round_fields, tally_fields]
    if run.rules.keep_every != 0:
        round_fields.append(best_fields)
    if run.format:
        round_fields.append(format_fields)
    plugins = Plugins(
        participant_fields=(ledger_participant_fields, metrics_fields),
        round_fields=round_fields,
        cleanups=(states.clean,),
        update_rule=_plain_rule if run.is_plain else RecipeRule,
        pacing=partial(
            MeasuredPacing,
            policy=run.timing,
            is_billed=bool(settings.is_billed),
            least_round=lambda: shared_state.requests.least_round,
        ),
        resignation=partial(succession, traffic=run.traffic),
    )
    return _with_storage(plugins, context, shared_state)


def _with_storage(plugins: Plugins, context: Context, shared_state: ExtendedSharedState) -> Plugins:
    """Add the features that change what is uploaded, downloaded and kept, if they are on."""
    run = ExtendedRun.of(context.run)
    if run.algorithm.adaptive and run.fragments[0].is_quantized:
        plugins = replace(plugins, prefetch=prefetch)
    if run.rules.keep_every != 0 or run.algorithm.full_every:
        plugins = replace(plugins, retention=KeptVersions)
    if not isinstance(run.storage, ThinStorage):
        return plugins
    full_versions = FullVersionUploader(context, run.storage)
    held_back = HeldBackDeltas(shared_state)
    return replace(
        plugins,
        delta_sender=held_back,
        releases=(held_back.release_before,),
        store_step=partial(store_update, full_versions),
        on_snapshot=(full_versions.note_snapshot,),
        after_commit=(full_versions.begin_if_due,),
        on_resign=(full_versions.cancel,),
    )


def _plain_rule(collector: Collector) -> UpdateRule:
    """Return the published rule, unless the job turns out to have data sets that weigh the same."""
    return RecipeRule(collector) if is_paced(collector) else UpdateRule(collector)


def training_plugins(
    context: Context,
    settings: ExtendedSettings,
    shared_state: ExtendedSharedState,
    evaluations: EvaluationWriter,
    began_at: float,
) -> Plugins:
    """Return all plugins of a node that trains. It began to join at ``began_at``."""
    run = ExtendedRun.of(context.run)
    costs = shared_state.costs
    speeds = SpeedReport(context, run.timing, costs, is_billed=bool(settings.is_billed))
    times = Timekeeper(context, shared_state, costs, began_at)
    plugins = aggregator_plugins(context, settings, shared_state)
    plugins = replace(
        plugins,
        tasks=(evaluations.start,),
        relays=(JobRelay(context, shared_state.job).relay,),
        on_snapshot=(*plugins.on_snapshot, speeds.note_snapshot, times.note_snapshot),
        before_upload=(evaluations.before_upload,),
        snapshot_fields=(
            speeds.snapshot_fields,
            times.snapshot_fields,
            evaluations.snapshot_fields,
        ),
    )
    if not shared_state.model_state.is_local:
        transfers = StateTransfers(context, shared_state, shared_state.model_state)
        plugins = replace(
            plugins,
            tasks=(*plugins.tasks, transfers.start),
            before_upload=(*plugins.before_upload, transfers.before_upload),
            snapshot_fields=(*plugins.snapshot_fields, transfers.snapshot_fields),
            last_downloads=(transfers.bring_newest,),
            releases=(*plugins.releases, transfers.release),
        )
    if carries(run.algorithm, settings.carry):
        carry = Carry(context, shared_state.job, shared_state.outage, settings.carry)
        plugins = replace(
            plugins,
            loader=carry,
            release_used=(carry.release_used,),
            before_upload=(*plugins.before_upload, carry.hold),
            releases=(*plugins.releases, carry.release),
        )
    return plugins

"""How a node with all features joins a run: a session's, or a dedicated aggregator."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, NamedTuple, Protocol

from gradientmail.algorithm.auto import JobKind, overriding, suits_recipe
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.algorithm.fine_tuning import is_fine_tuning, is_high_rate
from gradientmail.algorithm.older_versions import OLDER_MODELS
from gradientmail.algorithm.rules import rules_of
from gradientmail.algorithm.run import cut_into_fragments
from gradientmail.arithmetic.stored import Stored
from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.fingerprints import fitting
from gradientmail.backend.slicing import taking_slices
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import MANIFEST_LIMIT, Manifest, Ref
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.joiner import Joiner
from gradientmail.core.learner.shared_state import rounds_held
from gradientmail.core.run import Fragment
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.polling.run_poller import Listeners, RunPoller
from gradientmail.core.syncer.run_creation import CreatorWatch, Draft
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.errors import GradientMailError
from gradientmail.events import Event, MailboxCaution, RecipeOff
from gradientmail.events.lifecycle import JobClassified
from gradientmail.events.recipes import OuterMomentumOff
from gradientmail.events.reporting import inform, shown_address
from gradientmail.events.restarts import RunResumed, weights_replaced
from gradientmail.features.admission.jobs import JobLog, Revision
from gradientmail.features.admission.refusals import advising_to_start_over
from gradientmail.features.diagnostics.costs import cost_warnings
from gradientmail.features.diagnostics.nearby import other_runs
from gradientmail.features.diagnostics.observers import observer
from gradientmail.features.diagnostics.old_run import resumed_state
from gradientmail.features.first_upload.own_weights import OwnWeights
from gradientmail.features.first_upload.shared_upload import FirstUpload, shared_upload
from gradientmail.features.job.fields import Parent
from gradientmail.features.job.run_end import RunEnd, ending_of
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.features.model_state.transfers import download_state
from gradientmail.features.outages.watch import OutageWatch
from gradientmail.features.pausing.gate import Gate
from gradientmail.features.rate_limit.budget import RequestBudget
from gradientmail.features.rate_limit.paced_mailbox import PacedMailbox
from gradientmail.features.scratch.budget import Budget
from gradientmail.features.scratch.device_memory import open_memory_later
from gradientmail.features.scratch.folder import open_scratch
from gradientmail.features.timing.costs import costs_of
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.description import check_new_run, description_of
from gradientmail.node.arguments import Binding, in_the_runs_names, options_for
from gradientmail.node.attempt_guard import AttemptGuard, has_failed
from gradientmail.node.checkpoint import Checkpoint, differs
from gradientmail.node.counting import Counting
from gradientmail.node.failed_attempt import (
    check_not_removed,
    check_whose_weights,
    may_be_failed_attempt,
    remove_if_failed,
)
from gradientmail.node.forked_job import completed_draft
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.plugins import aggregator_plugins, training_plugins
from gradientmail.node.records import ExtendedExchange, ExtendedManifest
from gradientmail.node.run import ExtendedRun, matching_run
from gradientmail.node.running_node import JobNode
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.utils.buffers import HOST
from gradientmail.utils.clock import inline
from gradientmail.utils.schema import TensorSpec


class JobCheck(Protocol):
    """Decides whether a node's job may join a run: see ``features/admission/``."""

    def describe(self, algorithm: DiLoCo) -> Revision:
        """Describe the node's job in a run with these options. Runs on the training thread."""
        ...

    async def admit(
        self, exchange: Exchange, run: ExtendedRun, poller: RunPoller, *, is_new: bool
    ) -> None:
        """Raise unless that job may join. Runs on the background thread."""
        ...


class Request(NamedTuple):
    """What a session asks of joining, besides its model and the run's options."""

    binding: Binding = Binding()
    counting: Counting = Counting()
    gate: JobCheck | None = None
    close_other_sessions: Callable[[], object] = lambda: None
    """Closes the model's other sessions. It is called only once this one is sure to go on."""
    make_learner: Callable[..., ExtendedLearner] = ExtendedLearner


@dataclass(frozen=True)
class JobDraft(Draft):
    """A new run's options and weights, with what its creator knows of the model and the job."""

    algorithm: DiLoCo
    averaged: frozenset[str]
    """The tensors that are buffers of the model, such as batch norm's."""
    untrained: Mapping[str, str]
    """The fingerprints of the model's tensors that are in no fragment."""
    is_fine_tuning: bool | None
    """The kind of job for which the options were chosen; None if the user has chosen them all."""
    overriding: tuple[str, ...]
    """The options that keep the run from the recipe that it would otherwise follow."""
    job: Revision | None


class JobJoiner:
    """Joins a run by the steps of the core's ``Joiner``, with the features' work between them.

    If that fails or is cancelled, call ``connection.leave`` to clean up.
    """

    def __init__(
        self,
        store: Mailbox,
        settings: ExtendedSettings,
        backend: Backend,
        shared_state: ExtendedSharedState,
        executors: Executors,
        emit: Callable[[Event], None],
    ) -> None:
        """``backend`` is that of the model. Nothing is read or written yet."""
        self._outages = OutageWatch(store, shared_state.outage, shared_state, executors.clock, emit)
        self._description = description_of(store)
        self._budget = RequestBudget(
            shared_state.requests,
            executors.clock,
            emit,
            per_minute=settings.max_requests_per_minute,
            find_quota=self._description.find_quota,
        )
        self._paced: PacedMailbox | None = None
        """None if nothing limits the requests: a folder or memory never throttles them."""
        if settings.max_requests_per_minute or not self._description.is_local:
            self._paced = PacedMailbox(self._outages, settings, executors.clock, emit, self._budget)
        self._guard = AttemptGuard(self._paced or self._outages)
        self.gate = Gate(self._guard)
        self._steps = Joiner(
            store,
            settings,
            backend,
            shared_state,
            executors,
            emit,
            through=self.gate,
            exchange_type=ExtendedExchange,
        )
        self.connection = self._steps.connection
        self._on_loop = self._steps.on_loop
        self._exchange = self.connection.exchange
        self._payloads = self.connection.payloads
        self._store = store
        self._settings = settings
        self._backend = backend
        self._shared_state = shared_state
        self._executors = executors
        self._clock = executors.clock
        self._emit = emit
        self._request = Request()
        self._wanted: DiLoCo | None = None
        self._existing: Manifest | None = None
        """The run that this node found when it first looked."""
        self._target: Manifest | None = None
        """The run that this node is joining, whoever has created it."""
        self._is_new = False
        """Whether this node has seen the mailbox without a run, or with one that has no commit."""

    @property
    def has_created(self) -> bool:
        """Whether this node has created the run."""
        return self._steps.has_created

    async def join_job(
        self, parameters: Parameters, wanted: DiLoCo | None, request: Request
    ) -> JobNode:
        """Like ``Joiner.join``. Without ``wanted``, follow the run's options, or choose them."""
        self._wanted = wanted
        self._request = request
        try:
            return await self._start(await self._enter(parameters), parameters)
        finally:
            self._request = Request()  # it refers to the script's objects

    async def join_without_model(self, run: ExtendedRun) -> Syncer:
        """Join an existing run as a dedicated aggregator, and return its syncer."""
        await self._open_scratch(run.fragments, run.algorithm)
        self._guard.run_id = run.manifest.run_id
        self._guard.on_failed = self.connection.identity.note_lost
        context = await self._read_run(run, None)
        await self._on_loop(self.connection.hold_lease())
        plugins = aggregator_plugins(context, self._settings, self._shared_state)
        syncer = await self._steps.start(partial(Syncer, self.connection, context, plugins))
        self._shared_state.anchors.clear()  # no learner would ever replace them
        await self._on_loop(inline(self._budget.end_joining))
        return syncer

    async def _enter(self, parameters: Parameters) -> Context:
        """Do all that leaves the model unchanged.

        Begin again whenever the run turns out to be a failed attempt that is being replaced.
        """
        while True:
            try:
                run = await self._find_run(parameters)
                context = await self._read_run(run, parameters)
                await self._take_place(context)
            except GradientMailError:
                run_id = self._target.run_id if self._target else ""
                if not (run_id and await self._on_loop(has_failed(self._exchange.mailbox, run_id))):
                    raise
                inform("another node has replaced the run's failed attempt, so this one joins anew")
                self._forget_run()
            else:
                self._guard.on_failed = self.connection.identity.note_lost
                return context

    def _forget_run(self) -> None:
        self._target = None
        self._guard.run_id = ""
        self._exchange.run_id = ""
        self._steps.at_hand.clear()
        self._steps.has_created = False

    # 1. Find the run, or create it

    async def _find_run(self, parameters: Parameters) -> ExtendedRun:
        manifest = await self._on_loop(self._exchange.manifest())
        if manifest is not None and self._request.gate is not None:
            manifest = await self._unless_failed(ExtendedManifest.of(manifest))
        self._is_new |= manifest is None
        if manifest is None and (
            forked := await self._on_loop(
                completed_draft(self._exchange, self._wanted, self._request.counting, self._clock)
            )
        ):
            self._matching(forked, parameters)
            await self._on_loop(self.connection.hold_lease())  # or the run would look failed
            manifest = await self._on_loop(self._exchange.create_manifest(forked))
        self._existing = manifest
        run = self._matching(manifest or await self._await_or_create(parameters), parameters)
        if manifest is not None:
            await self._open_scratch(run.fragments, run.algorithm)
        if self.has_created:
            for warning in cost_warnings(self._store, run):
                self._emit(warning)
        return run

    async def _unless_failed(self, manifest: ExtendedManifest) -> ExtendedManifest | None:
        """Remove the run if it is only a failed attempt. Return the manifest that is stored now."""
        if not await self._on_loop(may_be_failed_attempt(self._exchange, manifest)):
            return manifest
        self._is_new = True
        self._request.close_other_sessions()
        removing = remove_if_failed(self._exchange, manifest, self._settings.learner, self._clock)
        await self._on_loop(removing)
        return ExtendedManifest.of_optional(await self._on_loop(self._exchange.manifest()))

    def _matching(self, manifest: Manifest, parameters: Parameters) -> ExtendedRun:
        """Return the manifest's run. Raises ``SchemaMismatch`` or ``RunConfigMismatch``."""
        if self._request.gate is not None:
            self._target = manifest
            self._guard.run_id = manifest.run_id
        with advising_to_start_over(shown_address(self._store)):
            return in_the_runs_names(
                parameters,
                ExtendedManifest.of(manifest),
                self._request.binding.buffers,
                lambda: matching_run(
                    manifest, parameters.schema, self._wanted, parameters.averaged
                ),
            )

    async def _await_or_create(self, parameters: Parameters) -> Manifest:
        """Help while another node creates the run, or else create it. Return its manifest."""
        await self._on_loop(check_new_run(self._store))
        algorithm = options_for(parameters, self._wanted)
        fragments = cut_into_fragments(parameters.schema, algorithm, parameters.averaged)
        await self._open_scratch(fragments, algorithm)
        self._request.close_other_sessions()
        watch = await self._steps.watch_creator(fragments)
        if manifest := await self._help_creator(watch, parameters, fragments):
            return manifest
        return await self._create(await self._draft(parameters, fragments))

    async def _open_scratch(self, fragments: Sequence[Fragment], algorithm: DiLoCo) -> None:
        """Choose this node's scratch folder."""
        if not self._executors.has_disk:
            return
        pool = self._backend.pool()
        threads = self._settings.threads or 1
        costs = costs_of(fragments, algorithm)
        budget = Budget.of_run(costs, threads, pool.footprint, ranks=self._settings.local_ranks)
        opening = open_scratch(
            replace(budget, is_pinned=pool is not HOST),
            self._settings.scratch,
            memory=pool.take,
            gives_way=lambda: self._shared_state.is_copying,
            emit=self._emit,
        )
        self._steps.memory, self._steps.overflow = await self._on_loop(opening)

    async def _help_creator(
        self, watch: CreatorWatch, parameters: Parameters, fragments: Sequence[Fragment]
    ) -> Manifest | None:
        poll = self._settings.poll_interval
        part_in = partial(
            FirstUpload,
            self._exchange,
            self._payloads,
            clock=self._clock,
            poll=poll,
            emit=self._emit,
        )
        return await self._own_weights(parameters).help_creator(watch, fragments, part_in)

    def _own_weights(self, parameters: Parameters) -> OwnWeights:
        async def hold(
            fragment: Fragment, getting: Coroutine[Any, Any, Payload | None]
        ) -> Payload | None:
            payload = await self._on_loop(getting)
            if payload is not None:
                self._steps.at_hand[fragment.index] = payload
                await self._on_loop(self._steps.memory.set_aside(payload))
            return payload

        copy = partial(self._copy, parameters)
        return OwnWeights(self._exchange, self._payloads, copy, hold, self._on_loop)

    def _copy(self, parameters: Parameters, fragment: Fragment) -> PayloadBuffer:
        specs = {spec.name: spec for spec in fragment.specs}
        return self._steps.copy_fragment(taking_slices(parameters, self._backend, specs), fragment)

    async def _draft(self, parameters: Parameters, fragments: Sequence[Fragment]) -> JobDraft:
        copy = partial(self._copy, parameters)
        buffers = await self._steps.initial_weights(parameters, fragments, copy)
        folder = self._description.folder
        if nearby := other_runs(folder) if folder else "":
            detail = f"this session creates a new run in {folder}, although {nearby}"
            advice = "pass the address of the existing run, or an empty folder for a new one"
            self._emit(MailboxCaution(subject="address", detail=detail, advice=advice))
        asked = self._wanted or DiLoCo.auto()
        kind = asked.fine_tuning
        counting = self._request.counting
        optimizer, adam_rate = counting.optimizer or (None, 0.0)
        if kind is None and asked.automatic is not None:
            tensors: dict[TensorSpec, Stored] = {}
            for fragment, buffer in zip(fragments, buffers, strict=True):
                by_name = fragment.theta_in(PayloadBuffer(buffer, fragment.theta))
                tensors |= {spec: by_name[spec.name] for spec in fragment.specs}
            device = self._backend.default_device()
            frozen = parameters.frozen_weights()
            kind = is_fine_tuning(device, tensors, frozen)
            if kind and adam_rate and is_high_rate(device, tensors, frozen, adam_rate):
                optimizer = "high_rate_adam"
        job = JobKind(bool(kind), counting.shares_steps, optimizer, counting.total)
        algorithm = options_for(parameters, asked, job)
        if counting.best and algorithm.best_metric is None and rules_of(algorithm).keep_every != 0:
            metric, mode = counting.best
            algorithm = replace(algorithm, best_metric=metric, best_mode=mode)
        gate = self._request.gate
        return JobDraft(
            algorithm=algorithm,
            fragments=fragments,
            buffers=buffers,
            averaged=parameters.averaged,
            untrained=parameters.fingerprints(),
            is_fine_tuning=kind,
            overriding=overriding(asked, job),
            job=gate.describe(algorithm) if gate else None,
        )

    async def _create(self, draft: JobDraft) -> Manifest:
        upload = shared_upload(
            self._exchange, self._payloads, draft, self._settings, self._clock, self._emit
        )
        stored = await self._steps.create(draft, upload, partial(self._store_manifest, draft))
        if self.has_created and draft.is_fine_tuning is not None:
            merge = type(draft.algorithm.merge).__name__
            self._emit(JobClassified(fine_tuning=draft.is_fine_tuning, merge=merge))
        if (
            self.has_created
            and suits_recipe(draft.algorithm)
            and not draft.algorithm.outer_momentum
        ):
            self._emit(OuterMomentumOff())
        return stored

    async def _store_manifest(self, draft: JobDraft, init: tuple[Ref, ...]) -> Manifest:
        """Store the job's description first, so that no node finds the run without it."""
        counting = self._request.counting
        manifest = replace(
            ExtendedManifest.of(self._steps.manifest_of(draft, init)),
            algorithm=draft.algorithm.to_json(has_buffers=bool(draft.averaged)),
            averaged=tuple(sorted(draft.averaged)),
            older_models=OLDER_MODELS,
            untrained=fitting(draft.untrained, MANIFEST_LIMIT // 2),
            parent=Parent(round=-1, samples=counting.done, lineage=()) if counting.done else None,
            unit=counting.unit,
        )
        job_log = JobLog(self._exchange.mailbox, manifest.run_id)
        if draft.job is not None:
            await job_log.append(replace(draft.job, at=manifest.created_at))
        stored = await self._exchange.create_manifest(manifest)
        if stored.run_id != manifest.run_id:
            await self._exchange.delete(await job_log.keys())
        elif draft.overriding:
            self._emit(RecipeOff(options=draft.overriding))
        return stored

    # 2. Read its newest records and parameters

    async def _read_run(self, run: ExtendedRun, parameters: Parameters | None) -> Context:
        if self._settings.is_billed is None:  # only a store that has answered knows its address
            is_billed = not (self._description.is_local or self._description.is_private())
            self._settings = replace(self._settings, is_billed=is_billed)
            self._steps.settings = self._settings
        gate = self._request.gate
        if gate is not None:
            gate.describe(run.algorithm)
        poller = await self._steps.read_records(run, self._listeners(run))
        ending = RunEnd(self._exchange, run, poller, self._settings.learner)
        poller.lifespan = ending
        self._guard.has_commit = lambda: poller.next_round > 0
        if gate is not None:
            await self._on_loop(gate.admit(self._exchange, run, poller, is_new=self._is_new))
        if parameters is not None:
            await self._own_weights(parameters).spare_downloads(run, poller.commit_log)
        context = await self._steps.download(run, poller)
        self._shared_state.job.begin(ending.ledger)
        return context

    def _listeners(self, run: ExtendedRun) -> Listeners:
        observe = observer(
            run,
            self._settings,
            self._clock,
            self._emit,
            mailbox=self._description.folder or shown_address(self._store),
            cloud=self._description.provider() if self._settings.is_billed else "",
            job=self._shared_state.job,
        )
        if self._paced is None:
            return Listeners(self._emit, observe)
        least_poll = partial(
            self._paced.least_poll,
            fragments=len(run.fragments),
            is_adaptive=run.timing.weighs_costs,
        )
        return Listeners(self._emit, observe, least_poll)

    # 3. Take a lease, and start

    async def _take_place(self, context: Context) -> None:
        """Take the lease. An older session with this node's name stops."""
        poller = context.poller
        queue = self._shared_state.model_state
        queue.is_local = self._request.binding.buffers == "local"
        if not queue.is_local:
            queue.newest = await self._on_loop(
                download_state(context.run.manifest, poller.commit_log, self._payloads)
            )
        self._request.close_other_sessions()
        await self._on_loop(self.connection.hold_lease())
        if self._target is not None and not poller.next_round:
            await self._on_loop(check_not_removed(self._exchange, self._target, self._clock))
        await self._on_loop(ending_of(poller).begin())

    async def _start(self, context: Context, parameters: Parameters) -> JobNode:
        run = ExtendedRun.of(context.run)
        shared_state = self._shared_state
        parameters = taking_slices(parameters, self._backend, run.specs)
        if not self.has_created:
            self._tell_of_weights(parameters, context)
        evaluations = EvaluationWriter(context, self.connection.leaving)
        plugins = training_plugins(
            context, self._settings, shared_state, evaluations, self.connection.began_at
        )
        if self._paced is not None:
            listeners = (*plugins.on_snapshot, shared_state.requests.note_snapshot)
            plugins = replace(plugins, on_snapshot=listeners)
        self._outages.total = run.algorithm.total_samples
        self._outages.is_training = True
        syncer = await self._steps.start_training(context, parameters, plugins)
        await self._on_loop(evaluations.recall())
        await self._on_loop(inline(self._budget.end_joining))
        learner = self._request.make_learner(
            parameters,
            run,
            shared_state,
            name=context.learner,
            make_buffer=self._steps.buffer_maker(),
            loader=plugins.loader,
            poll_interval=self._settings.shortest_poll,
        )
        if self._settings.stage_on_device:
            open_memory_later(parameters, learner.before_act)
        checkpoint = Checkpoint(run, learner, shared_state.anchors, parameters, self._backend)
        return JobNode(syncer, learner, shared_state, self._executors, checkpoint, evaluations)

    def _tell_of_weights(self, parameters: Parameters, context: Context) -> None:
        """Log that the run's weights replace the model's, with a warning if the run was idle."""
        run = ExtendedRun.of(context.run)
        anchors = self._shared_state.anchors
        model_differs = cache(partial(differs, parameters, self._backend, run, anchors))
        held = rounds_held(anchors)
        if self._existing is not None and (
            state := resumed_state(
                context.poller, context.learner, self._clock.wall(), model_differs
            )
        ):
            if self._request.gate is not None and held < 0 and model_differs():
                check_whose_weights(run.manifest, context.learner, shown_address(self._store))
            self._emit(RunResumed(mailbox=shown_address(self._store), round=held, state=state))
        elif self._request.gate is not None and model_differs():
            inform(weights_replaced(held))

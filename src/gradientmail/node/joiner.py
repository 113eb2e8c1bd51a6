"""How a node joins or creates a run. Shared by sessions, dedicated aggregators and the simulator.

``join`` runs on the training thread, and awaits only ``Executors.call``. In a session that call
blocks, so the training thread needs no event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from gradientmail.backend.base import Array, Backend, Parameters
from gradientmail.backend.slicing import taking_slices
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import Manifest, Wanted
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.learner.learner import Learner
from gradientmail.core.learner.shared_state import SharedState, SnapshotBuffer, rounds_held
from gradientmail.core.syncer.commit_reader import CommitReader
from gradientmail.core.syncer.connection import NodeConnection
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.facts import Observe
from gradientmail.core.syncer.measurements import Measurements
from gradientmail.core.syncer.memory import Memory
from gradientmail.core.syncer.polling.run_poller import Listeners, RunPoller
from gradientmail.core.syncer.run_creation import (
    Counting,
    Draft,
    Search,
    create_run,
    find_run,
    seal_initial,
)
from gradientmail.core.syncer.run_discovery import download_versions, useful_keys
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.syncer import Syncer, TrainingSyncer
from gradientmail.core.syncer.versions import Versions
from gradientmail.events import (
    Event,
    JobClassified,
    MailboxCaution,
    OuterMomentumOff,
    RunCreated,
    RunResumed,
)
from gradientmail.events.reporting import shown_address
from gradientmail.features.admission.jobs import Revision
from gradientmail.features.diagnostics.costs import cost_warnings
from gradientmail.features.diagnostics.nearby import other_runs
from gradientmail.features.diagnostics.observers import observer
from gradientmail.features.diagnostics.old_run import resumed_state
from gradientmail.features.first_upload.shared_upload import FirstUpload
from gradientmail.features.model_state.transfers import download_state
from gradientmail.features.options.auto import JobKind, overriding, suits_recipe
from gradientmail.features.options.diloco import DiLoCo
from gradientmail.features.options.fine_tuning import is_fine_tuning
from gradientmail.features.options.rules import rules_of
from gradientmail.features.scratch.budget import Budget
from gradientmail.features.scratch.folder import open_scratch
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.description import description_of
from gradientmail.node.arguments import (
    Binding,
    check_finite,
    in_the_runs_names,
    options_for,
)
from gradientmail.node.checkpoint import Checkpoint, differs
from gradientmail.node.failed_attempt import (
    check_not_removed,
    may_be_failed_attempt,
    remove_if_failed,
)
from gradientmail.node.forked_job import completed_draft
from gradientmail.node.run import (
    Fragment,
    Run,
    arrays_over,
    costs_of,
    cut_into_fragments,
    matching_run,
)
from gradientmail.node.running_node import Executors, RunningNode
from gradientmail.utils.clock import inline
from gradientmail.utils.schema import TensorSpec


def _do_nothing() -> None:
    pass


class Gate(Protocol):
    """Decides whether a node's job may join a run: see ``session/job/admission.py``."""

    def describe(self, algorithm: DiLoCo) -> Revision:
        """Describe the node's job in a run with these options. Runs on the training thread."""
        ...

    async def admit(self, exchange: Exchange, run: Run, poller: RunPoller, *, is_new: bool) -> None:
        """Raise unless that job may join. Runs on the background thread."""
        ...


class Joiner:
    """Joins or creates a run, loads its global weights, and starts the node's learner and syncer.

    If that fails or is cancelled, call ``connection.leave`` to clean up.
    """

    def __init__(
        self,
        store: Mailbox,
        settings: Settings,
        backend: Backend,
        shared_state: SharedState,
        executors: Executors,
        emit: Callable[[Event], None],
    ) -> None:
        """``backend`` is that of the model. Nothing is read or written yet."""
        self._store = store
        self._description = description_of(store)
        self._settings = settings
        self._backend = backend
        self._pool = backend.pool()
        self._shared_state = shared_state
        self._executors = executors
        self._clock = executors.clock
        self._emit = emit
        self.connection = NodeConnection(
            store,
            settings,
            shared_state,
            clock=executors.clock,
            random=executors.random,
            hashing=executors.hashing,
            take=self._pool.take,
            emit=emit,
        )
        self._exchange = self.connection.exchange
        self._payloads = self.connection.payloads
        self._memory = Memory(self._pool.take)
        self._overflow = self._memory
        self.has_created = False
        """Whether this node has created the run."""
        self._is_new = False
        """Whether the mailbox held no run when this node first looked."""
        self._at_hand: dict[int, Payload] = {}
        """By fragment, the payloads that this node need not download.

        The payload cache holds only weak references, so these keep them alive.
        """

    async def join(
        self,
        parameters: Parameters,
        wanted: DiLoCo | None,
        *,
        binding: Binding = Binding(),  # noqa: B008 - immutable
        counting: Counting | None = None,
        gate: Gate | None = None,
        close_other_sessions: Callable[[], object] = _do_nothing,
        make_learner: Callable[..., Learner] = Learner,
    ) -> RunningNode:
        """Create the run, or load its newest commits into the model. Return the running node.

        An existing run is checked before any write, and before the model's other sessions are
        closed. So a node that cannot join replaces no running one.
        """

        def matching(manifest: Manifest) -> Run:
            return in_the_runs_names(
                parameters,
                manifest,
                binding.buffers,
                lambda: matching_run(manifest, parameters.schema, wanted, parameters.averaged),
            )

        counting = counting or Counting()
        existing = await self._on_loop(self._exchange.manifest())
        if existing is not None and gate is not None:
            existing = await self._unless_failed(existing, close_other_sessions)
        self._is_new = existing is None
        if existing is None and (
            forked := await self._on_loop(completed_draft(self._exchange, wanted, counting))
        ):
            matching(forked)
            existing = await self._on_loop(self._exchange.create_manifest(forked))
        if existing is not None:
            run = matching(existing)
            await self._open_scratch(run.fragments, run.algorithm)
        else:
            algorithm = options_for(parameters, wanted)
            fragments = cut_into_fragments(parameters.schema, algorithm, parameters.averaged)
            await self._open_scratch(fragments, algorithm)
            close_other_sessions()
            manifest = await self._await_creator(parameters, fragments)
            if manifest is not None:
                run = matching(manifest)
            else:
                draft = await self._draft(parameters, fragments, wanted, counting)
                if gate is not None:
                    draft = replace(draft, job=gate.describe(draft.algorithm))
                run = matching(await self._on_loop(self._create(draft)))
                for warning in cost_warnings(self._store, run):
                    self._emit(warning)

        parameters = taking_slices(parameters, self._backend, run.specs)
        context = await self._read_run(run, parameters, gate)
        self._shared_state.keeps_state_local = binding.buffers == "local"
        if not self._shared_state.keeps_state_local:
            downloading = download_state(run.manifest, context.poller.commit_log, self._payloads)
            self._shared_state.state = await self._on_loop(downloading)
        close_other_sessions()
        await self._on_loop(self.connection.hold_lease())
        if existing is not None and gate is not None and not context.poller.next_round:
            await self._on_loop(check_not_removed(self._exchange, existing, self._clock))
        await self._on_loop(context.poller.ending.poll())
        if existing is not None:
            self._tell_if_resumed(parameters, context)
        for version in self._shared_state.anchors:
            parameters.apply(parameters.stage(version.arrays))
        starting = inline(TrainingSyncer, self.connection, context, self._shared_state, parameters)
        syncer = await self._on_loop(starting)
        await self._on_loop(syncer.evaluations.recall())
        learner = make_learner(
            parameters,
            run,
            self._shared_state,
            name=self._settings.learner,
            make_buffer=partial(SnapshotBuffer.of, backend=self._backend, take=self._pool.take),
            carry=self._settings.carry,
            poll_interval=self._settings.shortest_poll,
        )
        checkpoint = Checkpoint(run, learner, self._shared_state.anchors, parameters, self._backend)
        return RunningNode(syncer, learner, self._shared_state, checkpoint, self._executors)

    async def join_without_model(self, run: Run) -> Syncer:
        """Join an existing run as a dedicated aggregator, and return its syncer."""
        await self._open_scratch(run.fragments, run.algorithm)
        context = await self._read_run(run, None)
        await self._on_loop(self.connection.hold_lease())
        syncer = await self._on_loop(inline(Syncer, self.connection, context, self._shared_state))
        self._shared_state.anchors.clear()  # no learner would ever replace them
        return syncer

    def _on_loop[T](self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return self._executors.call(work, None)

    # Before the first write

    async def _open_scratch(self, fragments: Sequence[Fragment], algorithm: DiLoCo) -> None:
        """Choose this node's scratch folder."""
        if not self._executors.has_disk:
            return
        threads = self._settings.threads or 1
        costs = costs_of(fragments, algorithm)
        opening = open_scratch(
            Budget.of_run(costs, threads, self._pool.footprint, ranks=self._settings.local_ranks),
            self._settings.scratch,
            memory=self._pool.take,
            gives_way=lambda: self._shared_state.is_copying,
            emit=self._emit,
        )
        self._memory, self._overflow = await self._on_loop(opening)

    async def _unless_failed(
        self, manifest: Manifest, close_other_sessions: Callable[[], object]
    ) -> Manifest | None:
        """Return ``manifest``, or None after removing a run that was only a failed attempt."""
        if not await self._on_loop(may_be_failed_attempt(self._exchange, manifest)):
            return manifest
        close_other_sessions()
        removing = remove_if_failed(self._exchange, manifest, self._settings.learner, self._clock)
        return None if await self._on_loop(removing) else manifest

    # While there is no run

    async def _await_creator(
        self, parameters: Parameters, fragments: Sequence[Fragment]
    ) -> Manifest | None:
        """Wait while another node creates the run; return None if this node should create it.

        Meanwhile, help to upload the initial parameters, or prefetch them.
        """
        search = Search(max(fragment.theta.nbytes for fragment in fragments))
        upload = None
        await self._on_loop(self.connection.hold_lease())
        while True:
            finding = find_run(self._exchange, self._clock, self._settings, search, self._emit)
            found = await self._on_loop(finding)
            if isinstance(found, Wanted):
                poll = self._settings.poll_interval
                upload = FirstUpload(
                    self._exchange, self._payloads, found.init, self._clock, poll, self._emit
                )
                for fragment in fragments:
                    if await self._contribute(upload, parameters, fragment):
                        search.seen.add(self._at_hand[fragment.index].ref.key)
            elif isinstance(found, str):
                await self._prefetch(found, parameters, fragments)
            else:
                break
        if upload is not None:  # a claim may have come after the creator deleted them
            await self._on_loop(upload.clear())
        return found

    async def _contribute(
        self, upload: FirstUpload, parameters: Parameters, fragment: Fragment
    ) -> bool:
        """Help to upload a fragment; return whether the model has the creator's parameters."""
        sealing = seal_initial(self._payloads, fragment.index, self._copy(parameters, fragment))
        return await self._hold(fragment, upload.contribute(await self._on_loop(sealing)))

    async def _prefetch(
        self, key: str, parameters: Parameters, fragments: Sequence[Fragment]
    ) -> None:
        """Get an uploaded initial payload, from the local model if that has the same weights."""
        blob = layout.parse_blob_key(key)
        if blob is None or blob.index >= len(fragments):
            return
        fragment = fragments[blob.index]
        if not await self._take_from_model(parameters, fragment, [key]):
            await self._hold(fragment, self._payloads.prefetch(key, blob.sha256, fragment.theta))

    async def _draft(
        self,
        parameters: Parameters,
        fragments: Sequence[Fragment],
        wanted: DiLoCo | None,
        counting: Counting,
    ) -> Draft:
        """Check and copy the model's parameters, for a new run."""
        self._at_hand.clear()
        check_finite(parameters)
        folder = self._description.folder
        nearby = other_runs(folder) if folder else ""
        if nearby:
            detail = f"this session creates a new run in {folder}, although {nearby}"
            advice = "pass the address of the existing run, or an empty folder for a new one"
            self._emit(MailboxCaution(subject="address", detail=detail, advice=advice))
        buffers: list[memoryview] = []
        arrays: dict[TensorSpec, Array] = {}
        for fragment in fragments:
            buffer = await self._on_loop(self._memory.copy(self._copy(parameters, fragment).buffer))
            buffers.append(buffer)
            by_name = arrays_over(self._backend, buffer, fragment.theta)
            arrays |= {spec: by_name[spec.name] for spec in fragment.specs}
        wanted = wanted or DiLoCo.auto()
        kind = wanted.fine_tuning
        if kind is None and wanted.automatic is not None:
            kind = is_fine_tuning(self._backend, arrays, parameters.frozen_weights())
        job = JobKind(bool(kind), counting.shares_steps, counting.optimizer, counting.total)
        algorithm = options_for(parameters, wanted, job)
        if counting.best and algorithm.best_metric is None and rules_of(algorithm).keep_every != 0:
            metric, mode = counting.best
            algorithm = replace(algorithm, best_metric=metric, best_mode=mode)
        return Draft(
            parameters.schema,
            algorithm,
            buffers,
            parameters.averaged,
            parameters.fingerprints(),
            counting,
            kind,
            overriding(wanted, job),
        )

    async def _create(self, draft: Draft) -> Manifest:
        """Create the run and return its manifest, which is another node's if that won the race."""
        stored, payloads = await create_run(
            self._exchange, self._payloads, draft, self._settings, self._clock, self._emit
        )
        self._at_hand = dict(enumerate(payloads))
        # The learner id alone does not identify the creator, since a restarted node reuses it.
        has_own_parameters = stored.init == tuple(payload.ref for payload in payloads)
        if has_own_parameters and stored.created_by == self._settings.learner:
            self.has_created = True
            made = len(stored.plan)
            asked = draft.algorithm.fragments
            event = RunCreated(
                fragments=made,
                parameters=sum(spec.count for spec in stored.schema),
                asked=asked if asked > made else 0,
                mailbox=shown_address(self._store),
            )
            self._emit(event)
            if draft.is_fine_tuning is not None:
                merge = type(draft.algorithm.merge).__name__
                self._emit(JobClassified(fine_tuning=draft.is_fine_tuning, merge=merge))
            if suits_recipe(draft.algorithm) and not draft.algorithm.outer_momentum:
                self._emit(OuterMomentumOff())
        return stored

    # Once there is a run

    async def _read_run(
        self, run: Run, parameters: Parameters | None, gate: Gate | None = None
    ) -> Context:
        """Load the run's latest records and parameters, reusing the model's if they match."""
        if self._settings.is_billed is None:  # only a store that has answered knows its address
            is_billed = not (self._description.is_local or self._description.is_private())
            self._settings = replace(self._settings, is_billed=is_billed)
        observe = observer(
            run,
            self._settings,
            self._clock,
            self._emit,
            mailbox=self._description.folder or shown_address(self._store),
            cloud=self._description.provider() if self._settings.is_billed else "",
            shared_state=self._shared_state,
        )
        if gate is not None:
            gate.describe(run.algorithm)
        poller = await self._on_loop(self._read_records(run, observe))
        if gate is not None:
            await self._on_loop(gate.admit(self._exchange, run, poller, is_new=self._is_new))
        for fragment in run.fragments:
            initial = run.manifest.init[fragment.index]
            if parameters is not None and not self._payloads.held(initial):
                keys = useful_keys(run, poller.commit_log, fragment.index)
                await self._take_from_model(parameters, fragment, keys)
        context = await self._on_loop(self._download(run, poller, observe))
        self._at_hand.clear()  # the anchors keep them alive from here on
        return context

    async def _read_records(self, run: Run, observe: Observe) -> RunPoller:
        """Find the run's latest records. Runs on the background thread."""
        self._exchange.run_id = run.manifest.run_id
        listeners = Listeners(self._emit, observe, self.connection.renewer.look_for_own)
        identity = self.connection.identity
        paced = self.connection.paced
        poller = RunPoller(
            self._exchange, self._clock, run, self._settings, identity, listeners, paced
        )
        await poller.commit_log.find_end()
        return poller

    async def _download(self, run: Run, poller: RunPoller, observe: Observe) -> Context:
        """Download the latest parameters into the shared state. Runs on the background thread."""
        arithmetic = self._backend.background()
        commit_reader = CommitReader(
            run, self._exchange, self._payloads, arithmetic, self._executors.offload
        )
        anchors = await download_versions(
            commit_reader,
            poller.commit_log,
            self._backend,
            self._memory,
            clock=self._clock,
            emit=self._emit,
        )
        self._shared_state.begin(anchors, poller.ending.ledger)
        self.connection.follow(poller)

        measurements = Measurements(run, poller, self._settings, self._clock.now)
        payloads = replace(self._payloads, timed=measurements.downlink.timed)
        offload = measurements.worker.timing(self._executors.offload)
        newest = [(anchor.number, anchor.payload) for anchor in anchors]
        return Context(
            settings=self._settings,
            run=run,
            exchange=self._exchange,
            payloads=payloads,
            poller=poller,
            measurements=measurements,
            versions=Versions(
                replace(commit_reader, payloads=payloads, offload=offload), newest, self._emit
            ),
            backend=self._backend,
            arithmetic=arithmetic,
            clock=self._clock,
            offload=offload,
            emit=self._emit,
            observe=observe,
            failures=self.connection.failures,
            memory=self._memory,
            overflow=self._overflow,
        )

    def _tell_if_resumed(self, parameters: Parameters, context: Context) -> None:
        run = context.run
        anchors = self._shared_state.anchors
        model_differs = partial(differs, parameters, self._backend, run, anchors)
        state = resumed_state(context.poller, context.learner, self._clock.wall(), model_differs)
        if state:
            where = shown_address(self._store)
            self._emit(RunResumed(mailbox=where, round=rounds_held(anchors), state=state))

    # Parameters that need no download

    def _copy(self, parameters: Parameters, fragment: Fragment) -> PayloadBuffer:
        specs = {spec.name: spec for spec in fragment.specs}
        parameters = taking_slices(parameters, self._backend, specs)
        buffer = fragment.theta.blank(self._pool.take)
        wait_for_copy = parameters.capture(arrays_over(self._backend, buffer, fragment.theta))
        wait_for_copy()
        return PayloadBuffer(buffer, fragment.theta)

    async def _take_from_model(
        self, parameters: Parameters, fragment: Fragment, keys: list[str]
    ) -> bool:
        """Copy the model's fragment, and keep it if its hash is among ``keys``; return if so."""
        recognizing = self._payloads.recognize(self._copy(parameters, fragment), keys)
        return await self._hold(fragment, recognizing)

    async def _hold(self, fragment: Fragment, getting: Coroutine[Any, Any, Payload | None]) -> bool:
        """Hold the payload that ``getting`` returns; return whether there is one."""
        payload = await self._on_loop(getting)
        if payload is None:
            return False
        self._at_hand[fragment.index] = payload
        await self._on_loop(self._memory.set_aside(payload))
        return True

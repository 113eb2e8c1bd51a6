"""How a node joins or creates a run.

``join`` runs on the training thread, and awaits only ``Executors.call``. In a session that call
blocks, so the training thread needs no event loop.
"""

# ruff: noqa: ARG002 - the steps take what a subclass needs

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from gradientmail.backend.base import Backend, Parameters
from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.algorithm.partition import partition
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import Manifest, Ref
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.learner.hooks import Hooks
from gradientmail.core.learner.learner import Learner
from gradientmail.core.learner.shared_state import SharedState, SnapshotBuffer, rounds_held
from gradientmail.core.run import (
    Fragment,
    Run,
    arrays_over,
    check_options,
    check_schema,
    fragments_of,
)
from gradientmail.core.running_node import Executors, RunningNode
from gradientmail.core.syncer.commit_reader import CommitReader
from gradientmail.core.syncer.connection import NodeConnection
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.facts import Observe
from gradientmail.core.syncer.measurements import Measurements
from gradientmail.core.syncer.memory import Memory
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.polling.run_poller import Listeners, RunPoller
from gradientmail.core.syncer.run_creation import CreatorWatch, Draft, InitialUpload
from gradientmail.core.syncer.run_discovery import download_versions
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.syncer import Syncer, TrainingSyncer
from gradientmail.core.syncer.versions import Versions
from gradientmail.events import Event, Joined
from gradientmail.events.base import shown_names
from gradientmail.events.lifecycle import RunCreated
from gradientmail.events.reporting import shown_address
from gradientmail.mailbox.base import Cautious, Mailbox
from gradientmail.utils.clock import inline
from gradientmail.utils.slices import stored_schema


class Joiner:
    """Joins or creates a run, loads its global weights, and starts the node's learner and syncer.

    A subclass plugs features in, by extending the steps of ``join``. If that fails or is cancelled,
    call ``connection.leave`` to clean up.
    """

    _exchange_type = Exchange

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
        self._settings = settings
        self._backend = backend
        self._pool = backend.pool()
        self._shared_state = shared_state
        self._executors = executors
        self._clock = executors.clock
        self._emit = emit
        self.connection = NodeConnection(
            self._wrapped(store),
            settings,
            shared_state,
            clock=executors.clock,
            random=executors.random,
            hashing=executors.hashing,
            take=self._pool.take,
            emit=emit,
            exchange_type=self._exchange_type,
        )
        self._exchange = self.connection.exchange
        self._payloads = self.connection.payloads
        self._memory = Memory(self._pool.take)
        self._overflow = self._memory
        self.has_created = False
        """Whether this node has created the run."""
        self._at_hand: dict[int, Payload] = {}
        """By fragment, the payloads that this node need not download.

        The payload cache holds only weak references, so these keep them alive.
        """

    async def join(self, parameters: Parameters, wanted: PublishedOptions) -> RunningNode:
        """Create the run, or load its newest commits into the model. Return the running node.

        An existing run is checked before any write. So a node that cannot join replaces no running
        one that has its name.
        """
        return await self._start(await self._enter(parameters, wanted), parameters)

    async def _enter(self, parameters: Parameters, wanted: PublishedOptions) -> Context:
        """Do all that leaves the model unchanged."""
        manifest = await self._on_loop(self._exchange.manifest())
        run = await self._find_run(manifest, parameters, wanted)
        context = await self._read_run(run, parameters)
        await self._take_place(context, parameters)
        return context

    def _on_loop[T](self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return self._executors.call(work, None)

    def _wrapped(self, store: Mailbox) -> Mailbox:
        """Return the store as the node's requests reach it, below their retries."""
        return store

    # 1. Find the run, or create it

    async def _find_run(
        self, manifest: Manifest | None, parameters: Parameters, wanted: PublishedOptions
    ) -> Run:
        """Return the run of ``manifest``. Without one, await its creation, or create it."""
        if manifest is None:
            fragments = await self._new_fragments(parameters, wanted)
            await self._on_loop(self.connection.hold_lease())
            largest = max(fragment.theta.nbytes for fragment in fragments)
            watch = CreatorWatch(self._exchange, self._clock, self._settings, largest, self._emit)
            manifest = await self._await_creator(watch, parameters, fragments)
            if manifest is None:
                draft = await self._draft(parameters, fragments, wanted)
                manifest = await self._on_loop(self._create(draft))
        return self._matching(manifest, parameters, wanted)

    def _matching(
        self, manifest: Manifest, parameters: Parameters, wanted: PublishedOptions
    ) -> Run:
        """Return the manifest's run. Raises ``SchemaMismatch`` or ``RunConfigMismatch``."""
        run = Run(manifest, PublishedOptions.from_json(manifest.algorithm), manifest.schema)
        check_schema(run, parameters.schema)
        check_options(wanted.differences(run.algorithm))
        return run

    async def _new_fragments(
        self, parameters: Parameters, wanted: PublishedOptions
    ) -> Sequence[Fragment]:
        """Return the fragments that a new run of this model would have."""
        groups = partition(parameters.schema, wanted.partition, wanted.fragments)
        return fragments_of(parameters.schema, groups, wanted)

    async def _await_creator(
        self, watch: CreatorWatch, parameters: Parameters, fragments: Sequence[Fragment]
    ) -> Manifest | None:
        """Wait while another node creates the run; return None if this node should create it."""
        return await self._on_loop(watch.wait(lambda _: inline(lambda: None)))

    async def _draft(
        self, parameters: Parameters, fragments: Sequence[Fragment], wanted: PublishedOptions
    ) -> Draft:
        """Check and copy the model's parameters, for a new run."""
        self._at_hand.clear()
        check_finite(parameters)
        copies = (self._copy(parameters, fragment).buffer for fragment in fragments)
        return Draft(
            wanted, fragments, [await self._on_loop(self._memory.copy(copy)) for copy in copies]
        )

    def _copy(self, parameters: Parameters, fragment: Fragment) -> PayloadBuffer:
        buffer = fragment.theta.blank(self._pool.take)
        wait_for_copy = parameters.capture(arrays_over(self._backend, buffer, fragment.theta))
        wait_for_copy()
        return PayloadBuffer(buffer, fragment.theta)

    async def _create(self, draft: Draft) -> Manifest:
        """Create the run and return its manifest, which is another node's if that won the race."""
        stored, payloads = await self._upload_of(draft).create(partial(self._store_manifest, draft))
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
        return stored

    def _upload_of(self, draft: Draft) -> InitialUpload:
        return InitialUpload(self._exchange, self._payloads, draft)

    async def _store_manifest(self, draft: Draft, init: tuple[Ref, ...]) -> Manifest:
        return await self._exchange.create_manifest(self._manifest(draft, init))

    def _manifest(self, draft: Draft, init: tuple[Ref, ...]) -> Manifest:
        return self._exchange.types.manifest(
            schema=stored_schema(spec for fragment in draft.fragments for spec in fragment.specs),
            plan=tuple(tuple(spec.name for spec in fragment.specs) for fragment in draft.fragments),
            algorithm=draft.algorithm.to_json(),
            init=init,
            created_by=self._settings.learner,
            created_at=self._clock.wall(),
        )

    # 2. Read its newest records and parameters

    async def _read_run(self, run: Run, parameters: Parameters | None) -> Context:
        """Load the run's latest records, and download its parameters into the shared state."""
        self._exchange.run_id = run.manifest.run_id
        observe = self._observer(run)
        poller = await self._on_loop(inline(self._poller, run, observe))
        await self._on_loop(poller.commit_log.find_end())
        await self._before_download(run, poller, parameters)
        context = await self._on_loop(self._download(run, poller, observe))
        self._at_hand.clear()  # the anchors keep them alive from here on
        return context

    def _observer(self, run: Run) -> Observe:
        """Return the function that gets the syncer's observations."""
        return lambda _: None

    def _poller(self, run: Run, observe: Observe) -> RunPoller:
        listeners = Listeners(self._emit, observe, self.connection.renewer.look_for_own)
        return RunPoller(
            self._exchange, self._clock, run, self._settings, self.connection.identity, listeners
        )

    async def _before_download(
        self, run: Run, poller: RunPoller, parameters: Parameters | None
    ) -> None:
        """A subclass may refuse the node here, or put payloads at hand."""

    async def _download(self, run: Run, poller: RunPoller, observe: Observe) -> Context:
        """Download the latest parameters into the shared state. Runs on the background thread."""
        chosen = self._settings.backend
        device = self._backend.default_device() if chosen is None else chosen.device
        commit_reader = CommitReader(
            run, self._exchange, self._payloads, device, self._executors.offload
        )
        anchors = await download_versions(
            commit_reader,
            poller.commit_log,
            self._backend,
            self._memory,
            clock=self._clock,
            emit=self._emit,
        )
        self._shared_state.begin(anchors)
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
            device=device,
            clock=self._clock,
            offload=offload,
            emit=self._emit,
            observe=observe,
            failures=self.connection.failures,
            memory=self._memory,
            overflow=self._overflow,
        )

    # 3. Take a lease, and start

    async def _take_place(self, context: Context, parameters: Parameters) -> None:
        """Take the lease. An older session with this node's name stops."""
        await self._on_loop(self.connection.hold_lease())

    async def _start(self, context: Context, parameters: Parameters) -> RunningNode:
        """Start both halves of the node."""
        syncer = await self._start_syncer(context, parameters, Plugins())
        hooks = Hooks.published(parameters, context.run)
        learner = Learner(
            parameters,
            context.run,
            self._shared_state,
            name=context.learner,
            make_buffer=self._make_buffer(),
            hooks=hooks,
        )
        return RunningNode(syncer, learner, self._shared_state, self._executors)

    async def _start_syncer(
        self, context: Context, parameters: Parameters, plugins: Plugins
    ) -> TrainingSyncer:
        """Write the run's parameters into the model, and start the background tasks."""
        for version in self._shared_state.anchors:
            parameters.apply(parameters.stage(version.arrays))
        start = partial(
            TrainingSyncer, self.connection, context, plugins, self._shared_state, parameters
        )
        return await self._on_loop(self._announce(start))

    async def _announce[S: Syncer](self, start: Callable[[], S]) -> S:
        """Report that the node has joined, and start its syncer. Runs on the background thread."""
        rounds_seen = rounds_held(self._shared_state.anchors)
        address = shown_address(self._store)
        self._emit(Joined(learner=self._settings.learner, rounds_seen=rounds_seen, mailbox=address))
        self.connection.has_joined = True
        syncer = start()
        if isinstance(self._store, Cautious):
            syncer.advise(partial(syncer.tell_cautions, self._store))
        return syncer

    def _make_buffer(self) -> Callable[[Fragment], SnapshotBuffer]:
        return partial(SnapshotBuffer.of, backend=self._backend, take=self._pool.take)


def check_finite(parameters: Parameters) -> None:
    """Raise ``ValueError`` naming the parameters that hold a NaN or an infinity."""
    bad = parameters.not_finite()
    if bad:
        raise ValueError(
            f"a run cannot begin with parameters that hold NaN or infinity: {shown_names(bad, 5)}. "
            "Freeze constants such as masks, or register them as buffers with persistent=False"
        )

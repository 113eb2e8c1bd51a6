"""How a node joins or creates a run.

The coroutines here run on the training thread, and await only ``Executors.call``. In a session that
call blocks, so the training thread needs no event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, final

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


@final
class Joiner:
    """The steps by which a node creates or finds a run, loads its weights, and starts to train.

    ``join`` takes them in order. A node with features calls the same steps itself, and does its own
    work between them. If a step fails or is cancelled, call ``connection.leave`` to clean up.
    """

    def __init__(
        self,
        store: Mailbox,
        settings: Settings,
        backend: Backend,
        shared_state: SharedState,
        executors: Executors,
        emit: Callable[[Event], None],
        *,
        through: Mailbox | None = None,
        exchange_type: type[Exchange] = Exchange,
    ) -> None:
        """Nothing is read or written yet.

        ``backend`` is that of the model. If ``through``, a wrapper of ``store``, is given, every
        request and every retry goes through it.
        """
        self._store = store
        self.settings = settings
        self._backend = backend
        self._pool = backend.pool()
        self._shared_state = shared_state
        self._executors = executors
        self._clock = executors.clock
        self._emit = emit
        self.connection = NodeConnection(
            store if through is None else through,
            settings,
            shared_state,
            clock=executors.clock,
            random=executors.random,
            hashing=executors.hashing,
            take=self._pool.take,
            emit=emit,
            exchange_type=exchange_type,
        )
        self._exchange = self.connection.exchange
        self._payloads = self.connection.payloads
        self.memory = Memory(self._pool.take)
        """Becomes ``Context.memory``. Replace it, if at all, before any weights are copied."""
        self.overflow = self.memory
        """Becomes ``Context.overflow``."""
        self.has_created = False
        """Whether this node has created the run."""
        self.at_hand: dict[int, Payload] = {}
        """By fragment, the payloads that this node holds already, and so need not download.

        The payload cache holds only weak references, so these keep them alive.
        """

    async def join(self, parameters: Parameters, wanted: PublishedOptions) -> RunningNode:
        """Create the run, or load its newest commits into the model. Return the running node.

        Raises ``SchemaMismatch`` or ``RunConfigMismatch`` if the run has other tensors or options.
        An existing run is checked before any write. So a node that cannot join replaces no running
        one that has its name.
        """
        manifest = await self.on_loop(self._exchange.manifest())
        if manifest is None:
            manifest = await self._await_or_create(parameters, wanted)
        run = Run(manifest, PublishedOptions.from_json(manifest.algorithm), manifest.schema)
        check_schema(run, parameters.schema)
        check_options(wanted.differences(run.algorithm))

        poller = await self.read_records(run, Listeners(self._emit))
        context = await self.download(run, poller)
        await self.on_loop(self.connection.hold_lease())

        syncer = await self.start_training(context, parameters, Plugins())
        learner = Learner(
            parameters,
            run,
            self._shared_state,
            name=context.learner,
            make_buffer=self.buffer_maker(),
            hooks=Hooks.published(parameters, run),
        )
        return RunningNode(syncer, learner, self._shared_state, self._executors)

    async def _await_or_create(self, parameters: Parameters, wanted: PublishedOptions) -> Manifest:
        """Wait while another node creates the run, or else create it. Return its manifest."""
        groups = partition(parameters.schema, wanted.partition, wanted.fragments)
        fragments = fragments_of(parameters.schema, groups, wanted)
        watch = await self.watch_creator(fragments)
        if manifest := await self.on_loop(watch.wait(lambda _: inline(lambda: None))):
            return manifest
        copy = partial(self.copy_fragment, parameters)
        draft = Draft(wanted, fragments, await self.initial_weights(parameters, fragments, copy))
        return await self.create(
            draft,
            InitialUpload(self._exchange, self._payloads, draft),
            lambda init: self._exchange.create_manifest(self.manifest_of(draft, init)),
        )

    def on_loop[T](self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Run ``work`` on the background thread, without a timeout."""
        return self._executors.call(work, None)

    # 1. If the mailbox has no run, create one

    async def watch_creator(self, fragments: Sequence[Fragment]) -> CreatorWatch:
        """Take the lease that a creator needs. Return the watch that tells who creates the run."""
        await self.on_loop(self.connection.hold_lease())
        largest = max(fragment.theta.nbytes for fragment in fragments)
        return CreatorWatch(self._exchange, self._clock, self.settings, largest, self._emit)

    def copy_fragment(self, parameters: Parameters, fragment: Fragment) -> PayloadBuffer:
        """Copy a fragment's weights out of the model, and wait until the copy is complete."""
        buffer = fragment.theta.blank(self._pool.take)
        wait_for_copy = parameters.capture(arrays_over(self._backend, buffer, fragment.theta))
        wait_for_copy()
        return PayloadBuffer(buffer, fragment.theta)

    async def initial_weights(
        self,
        parameters: Parameters,
        fragments: Sequence[Fragment],
        copy: Callable[[Fragment], PayloadBuffer],
    ) -> list[memoryview]:
        """Return a ``copy`` of each fragment. Raises ``ValueError`` if a weight is not finite."""
        self.at_hand.clear()
        check_finite(parameters)
        copies = (copy(fragment).buffer for fragment in fragments)
        return [await self.on_loop(self.memory.copy(buffer)) for buffer in copies]

    def manifest_of(self, draft: Draft, init: tuple[Ref, ...]) -> Manifest:
        """Return a new run's manifest. ``init`` names the payloads of its initial weights."""
        return self._exchange.types.manifest(
            schema=stored_schema(spec for fragment in draft.fragments for spec in fragment.specs),
            plan=tuple(tuple(spec.name for spec in fragment.specs) for fragment in draft.fragments),
            algorithm=draft.algorithm.to_json(),
            init=init,
            created_by=self.settings.learner,
            created_at=self._clock.wall(),
        )

    async def create(
        self,
        draft: Draft,
        upload: InitialUpload,
        store_manifest: Callable[[tuple[Ref, ...]], Awaitable[Manifest]],
    ) -> Manifest:
        """Upload the initial weights, and then call ``store_manifest`` with their names.

        Returns the run's manifest. That is another node's if it was stored first, and
        ``has_created`` then stays False.
        """
        stored, payloads = await self.on_loop(upload.create(store_manifest))
        self.at_hand = dict(enumerate(payloads))
        # The learner id alone does not identify the creator, since a restarted node reuses it.
        has_own_parameters = stored.init == tuple(payload.ref for payload in payloads)
        if has_own_parameters and stored.created_by == self.settings.learner:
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

    # 2. Read the run's newest records and weights

    async def read_records(self, run: Run, listeners: Listeners) -> RunPoller:
        """Return the run's poller, which knows the newest records but does not poll yet."""
        self._exchange.run_id = run.manifest.run_id
        parts = self._exchange, self._clock, run, self.settings, self.connection.identity, listeners
        poller = await self.on_loop(inline(RunPoller, *parts))
        poller.on_leases.append(self.connection.renewer.look_for_own)
        await self.on_loop(poller.commit_log.find_end())
        return poller

    async def download(self, run: Run, poller: RunPoller) -> Context:
        """Download the newest weights into the shared state. The model stays unchanged."""
        context = await self.on_loop(self._download(run, poller))
        self.at_hand.clear()  # the anchors keep them alive from here on
        return context

    async def _download(self, run: Run, poller: RunPoller) -> Context:
        chosen = self.settings.backend
        device = self._backend.default_device() if chosen is None else chosen.device
        commit_reader = CommitReader(
            run, self._exchange, self._payloads, device, self._executors.offload
        )
        anchors = await download_versions(
            commit_reader,
            poller.commit_log,
            self._backend,
            self.memory,
            clock=self._clock,
            emit=self._emit,
        )
        self._shared_state.begin(anchors)
        self.connection.follow(poller)

        measurements = Measurements(run, poller, self.settings, self._clock.now)
        payloads = replace(self._payloads, timed=measurements.downlink.timed)
        offload = measurements.worker.timing(self._executors.offload)
        newest = [(anchor.number, anchor.payload) for anchor in anchors]
        return Context(
            settings=self.settings,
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
            observe=poller.listeners.observe,
            failures=self.connection.failures,
            memory=self.memory,
            overflow=self.overflow,
        )

    # 3. Start, once ``connection.hold_lease`` has returned

    async def start_training(
        self, context: Context, parameters: Parameters, plugins: Plugins
    ) -> TrainingSyncer:
        """Write the run's weights into the model, and start a training node's background tasks."""
        for version in self._shared_state.anchors:
            parameters.apply(parameters.stage(version.arrays))
        return await self.start(
            partial(
                TrainingSyncer, self.connection, context, plugins, self._shared_state, parameters
            )
        )

    async def start[S: Syncer](self, make_syncer: Callable[[], S]) -> S:
        """Report that the node has joined, and make its syncer on the background thread."""
        return await self.on_loop(inline(self._start, make_syncer))

    def _start[S: Syncer](self, make_syncer: Callable[[], S]) -> S:
        rounds_seen = rounds_held(self._shared_state.anchors)
        address = shown_address(self._store)
        self._emit(Joined(learner=self.settings.learner, rounds_seen=rounds_seen, mailbox=address))
        self.connection.has_joined = True
        syncer = make_syncer()
        if isinstance(self._store, Cautious):
            syncer.start_check(partial(syncer.report_cautions, self._store))
        return syncer

    def buffer_maker(self) -> Callable[[Fragment], SnapshotBuffer]:
        """Return the function with which a ``Learner`` allocates a snapshot's buffer."""
        return partial(SnapshotBuffer.of, backend=self._backend, take=self._pool.take)


def check_finite(parameters: Parameters) -> None:
    """Raise ``ValueError`` naming the parameters that hold a NaN or an infinity."""
    bad = parameters.not_finite()
    if bad:
        raise ValueError(
            f"a run cannot begin with parameters that hold NaN or infinity: {shown_names(bad, 5)}. "
            "Freeze constants such as masks, or register them as buffers with persistent=False"
        )

"""``align``: loads the newest committed parameters of a run without taking part in it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal

from gradientmail.backend import backend_for
from gradientmail.backend.base import Array, Backend, Parameters
from gradientmail.backend.slicing import taking_slices
from gradientmail.backend.state import State
from gradientmail.core.exchange.layout import BLOBS
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.learner.shared_state import Version, rounds_held
from gradientmail.core.run import payload_arrays
from gradientmail.core.syncer.commit_reader import CommitReader
from gradientmail.core.syncer.memory import Memory
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.core.syncer.run_discovery import download_versions, find_manifest
from gradientmail.errors import ProtocolError, RunConfigMismatch
from gradientmail.events import log_events
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import shown_address
from gradientmail.features.admission.frozen import describe_frozen, refused
from gradientmail.features.admission.jobs import Job, JobLog
from gradientmail.features.admission.upgrade import jobs as upgrade
from gradientmail.features.diagnostics.model import model_warnings
from gradientmail.features.diagnostics.nearby import other_runs
from gradientmail.features.model_state.stored_constants import read_constants
from gradientmail.features.model_state.stored_state import StoredState, state_at
from gradientmail.features.model_state.transfers import download_state
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.mailbox.description import description_of
from gradientmail.node.arguments import (
    Binding,
    bound,
    in_the_runs_names,
    reopened,
    store_at,
    store_in_use,
)
from gradientmail.node.records import ExtendedExchange, ExtendedManifest
from gradientmail.node.run import matching_run
from gradientmail.session.constants import to_load
from gradientmail.session.ranks.process_group import connect
from gradientmail.utils import open_sessions
from gradientmail.utils.schema import OUTSIDE
from gradientmail.utils.systems import require_posix
from gradientmail.utils.tracebacks import PlainRefusals


@PlainRefusals()
def align(
    model: object,
    mailbox: Mailbox | str | Path,
    *,
    buffers: Literal["local", "average"] | None = None,
    group: object = None,
) -> int:
    """Load the latest global weights of the run in ``mailbox`` into ``model``, without joining.

    Writes nothing to the mailbox. Returns the number of the newest committed round. Before the
    first commit, it loads the run's initial parameters and returns −1.

    The model also gets the buffers and frozen parameters that the run holds, unless you pass
    ``buffers="local"``.

    With ``group`` or a sharded model, all ranks must call it. Only the first reads the mailbox.

    Raises:
        RuntimeError: the model is in an open session, which loads the run's weights itself.
        SchemaMismatch: the run there trains a model with other parameters.
        RunConfigMismatch: the model has another base model than the run was trained with.
        PayloadCorrupt: its parameters cannot be read.
        ProtocolError: the mailbox holds no run, or another object of the run cannot be read.
        MailboxRefused, OSError: the store refuses a call. An outage is logged and retried.

    """
    return align_to(None, model, mailbox, buffers=buffers, group=group)


def align_to(
    kept_round: int | None,
    model: object,
    mailbox: Mailbox | str | Path,
    *,
    buffers: Literal["local", "average"] | None,
    group: object,
) -> int:
    """Like ``align``, but load the state after a round that the run keeps; None is the newest."""
    require_posix()
    binding = Binding(buffers, follows_copies=False)
    leader, follower = connect(model, group, binding)

    def load() -> int:
        store = reopened(store_in_use(mailbox) or store_at(mailbox, create=False), create=False)
        if leader is None:
            backend = backend_for(model)
            parameters = bound(backend, model, binding)
        else:
            backend, parameters = leader.bind()
        try:
            return _load(model, store, backend, parameters, buffers, kept_round)
        finally:
            backend.pool().trim()  # otherwise the pool would keep a model's worth of memory

    rank = leader or follower
    return load() if rank is None else rank.run_collective("align", load)


def _load(
    model: object,
    mailbox: Mailbox,
    backend: Backend,
    parameters: Parameters,
    buffers: str | None,
    kept_round: int | None,
) -> int:
    if open_sessions.sessions_with(parameters.identity | {id(model)}):
        raise RuntimeError(
            "this model is in an open session, which already loads the run's weights into it. "
            "Align a copy (copy.deepcopy), or close the session first"
        )
    store = BlockingMailbox(mailbox, "gradientmail-align", slow_prefixes=(BLOBS,))
    try:
        exchange = ExtendedExchange(store.mailbox)
        manifest = ExtendedManifest.of_optional(store.call(find_manifest(exchange)))
        if manifest is None:
            raise _no_run(mailbox)
        outside = [spec for spec in manifest.model_schema if spec.name.startswith(OUTSIDE)]
        run = in_the_runs_names(
            parameters,
            manifest,
            buffers,
            lambda: matching_run(
                manifest, (*parameters.schema, *outside), None, parameters.averaged
            ),
        )
        exchange.run_id = manifest.run_id
        progress = CommitLog(exchange, len(run.fragments))
        store.call(progress.find_end())
        payloads = PayloadCache(store.mailbox, offload=store.hash, take=backend.pool().take)
        commit_reader = CommitReader(run, exchange, payloads, backend.default_device(), store.hash)
        sliced = taking_slices(parameters, backend, run.specs)

        def write(arrays: Mapping[str, Array]) -> None:
            own = {name: array for name, array in arrays.items() if not name.startswith(OUTSIDE)}
            sliced.apply(sliced.stage(own))

        if kept_round is None:
            memory = Memory(payloads.take)
            downloading = download_versions(
                commit_reader, progress, backend, memory, clock=store.clock, emit=log_events
            )
            versions = store.call(downloading)
            loaded = rounds_held(versions)
            getting = download_state(manifest, progress, payloads)
        else:
            versions = list[Version]()
            loaded = kept_round
            getting = state_at(exchange, manifest, payloads, kept_round)
        state = store.call(getting)
        if buffers != "local":
            described = store.call(JobLog(store.mailbox, manifest.run_id).newest())
            described = described or store.call(upgrade.descriptions(store.mailbox, manifest))[0]
            held = store.call(read_constants(store.mailbox)) or {}
            parameters.write_state(_constants_to_load(parameters, described.job, state, held))
        for version in versions:
            write(version.arrays)
        count = len(run.fragments)
        for number in range(loaded + 1 - count, loaded + 1) if not versions else ():
            record = store.call(exchange.round(number)) if number >= 0 else None
            payload = store.call(commit_reader.read(run.fragments[number % count], record))
            write(payload_arrays(backend, payload))
        arrays = state.arrays() if state and buffers != "local" else {}
        parameters.write_state(arrays)
        for event in model_warnings(run, arrays):
            log_events(event)
        return loaded
    finally:
        store.stop()


def _no_run(mailbox: Mailbox) -> ProtocolError:
    folder = description_of(mailbox).folder
    nearby = other_runs(folder) if folder else ""
    address = shown_address(mailbox) or "this mailbox"
    return ProtocolError(
        f"align found no run in {address}{f'; {nearby}' if nearby else ''}. Pass the mailbox "
        "address that the nodes use, after the first node has started"
    )


def _constants_to_load(
    parameters: Parameters, job: Job, state: StoredState | None, held: State
) -> State:
    """Return the run's constants that the model lacks; raise if it has another base model."""
    changed = state.digests.keys() if state else ()
    if names := refused(describe_frozen(parameters), job.frozen, changed, held):
        raise RunConfigMismatch(
            f"the run was trained with other values in the frozen {shown_names(names)}. Load the "
            "same frozen weights, or create them with the same seed. To keep this model's on "
            'purpose, pass buffers="local"'
        )
    unchanged = {name: array for name, array in held.items() if name not in changed}
    return to_load(parameters, parameters.constants(), unchanged) if unchanged else {}

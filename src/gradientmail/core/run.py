"""A run's immutable configuration: its tensors, fragments and options, and its payload layouts."""

from collections.abc import Iterable, Sequence
from typing import Self, cast

from gradientmail.arithmetic.stored import Stored
from gradientmail.backend.base import Array, Backend
from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.algorithm.precision import (
    QUANTIZED,
    delta_specs,
    outer_specs,
    stored_tensors,
    update_specs,
)
from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.records import Manifest, RoundRecord, SnapshotRecord
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.timing import Timing
from gradientmail.errors import RunConfigMismatch, SchemaMismatch
from gradientmail.utils.schema import Schema, TensorSpec, schema_differences, schema_digest

SAME_MODEL = "Use the run's model, with the same parameters frozen and tied"


class Fragment:
    """A set of tensors that are synchronized together, and the byte layouts of their payloads.

    These hold the parameters (``theta``), a pseudo-gradient (``delta``), a commit's update, and
    the outer state.
    """

    def __init__(
        self, index: int, specs: Sequence[TensorSpec], algorithm: PublishedOptions
    ) -> None:
        dtype = algorithm.commit_dtype
        self.index = index
        self.specs = tuple(specs)
        self.update = None if dtype is None else PayloadLayout(update_specs(specs, dtype))
        self.theta = PayloadLayout(specs)
        self.delta = PayloadLayout(delta_specs(specs, algorithm.delta_dtype))
        self.outer = PayloadLayout(outer_specs(specs, commit_dtype=dtype))
        self.is_quantized = algorithm.delta_dtype in QUANTIZED
        """Whether deltas have to be decoded."""
        self._algorithm = algorithm

    def theta_in(self, payload: Payload | PayloadBuffer) -> dict[str, Stored]:
        """View the tensors of a payload of parameters."""
        return stored_tensors(payload.data, self.specs)

    def delta_in(self, payload: Payload | PayloadBuffer) -> dict[str, Stored]:
        """View the tensors of a pseudo-gradient."""
        return stored_tensors(payload.data, self.specs, self._algorithm.delta_dtype)

    def update_in(self, payload: Payload | PayloadBuffer) -> dict[str, Stored]:
        """View the tensors of a commit's update."""
        return stored_tensors(payload.data, self.specs, self._algorithm.commit_dtype)

    def outer_in(self, payload: Payload | PayloadBuffer) -> dict[str, Stored]:
        """View the tensors of the outer state."""
        return stored_tensors(payload.data, self.outer.specs)


def fragments_of(
    schema: Schema, groups: Sequence[Sequence[str]], algorithm: PublishedOptions
) -> tuple[Fragment, ...]:
    """Make the fragments of ``groups``, which lists the tensor names of each fragment."""
    by_name = {spec.name: spec for spec in schema}
    return tuple(
        Fragment(index, [by_name[name] for name in names], algorithm)
        for index, names in enumerate(groups)
    )


class Storage:
    """Says which payloads of a round are in the mailbox. By default, all of them are."""

    stored: tuple[str, ...] = ("theta", "outer", "update")
    """The payloads that are uploaded before the round's record."""

    def has_delta(self, snapshot: SnapshotRecord) -> bool:  # noqa: ARG002
        """Whether the snapshot's pseudo-gradient was uploaded before its record."""
        return True

    def mean_bytes(self, fragment: Fragment) -> float:
        """The bytes that a commit of this fragment uploads, on average."""
        update = fragment.update.nbytes if fragment.update else 0
        return update + fragment.theta.nbytes + fragment.outer.nbytes

    def base(self, record: RoundRecord) -> int:
        """The newest version up to this commit whose parameters are stored in full."""
        return record.version


class Run:
    """A run's immutable configuration: its tensors, fragments, options and schedule.

    Every node derives the same one from the *manifest*, the record that the run's creator stored.
    """

    def __init__(self, manifest: Manifest, algorithm: PublishedOptions, specs: Schema) -> None:
        """``algorithm`` and ``specs`` are the manifest's options and tensors, as they were read."""
        self.manifest = manifest
        self.algorithm = algorithm
        self.in_flight = min(algorithm.in_flight, len(manifest.plan))
        """The most rounds that a learner may have in flight. A fragment cannot be in flight twice:
        its first commit would outdate the second delta."""
        self.schema = manifest.schema
        """The tensors as the model has them."""
        self.specs = {spec.name: spec for spec in specs}
        """The tensors as the payloads have them, by name."""
        self.model_names: dict[str, str] = {}
        """The name in the model of each tensor that has another one in the payloads."""
        self.digest = schema_digest(manifest.schema)
        self.fragments = fragments_of(specs, manifest.plan, algorithm)
        self.schedule = Schedule(algorithm.sync_every, len(self.fragments))
        self.timing = Timing(self.schedule)
        self.storage = Storage()

    @classmethod
    def of(cls, run: "Run") -> Self:
        """Return ``run`` as this subclass, which it must be."""
        return cast("Self", run)

    def tensors_of(self, names: Iterable[str]) -> set[str]:
        """Return the names that these tensors of the payloads have in the model."""
        return {self.model_names.get(name, name) for name in names}


def check_schema(run: Run, schema: Schema, advice: str = SAME_MODEL) -> None:
    """Raise ``SchemaMismatch`` listing every parameter that differs from the run's."""
    lines = schema_differences(schema, run.schema)
    if lines:
        shown = "\n  ".join(lines[:20])
        if len(lines) > 20:
            shown += f"\n  ... and {len(lines) - 20} more"
        raise SchemaMismatch(
            "this model is not the one that the run under this mailbox trains; parameters that "
            f"differ: {len(lines)}\n  {shown}\n{advice}, or use another folder or prefix for "
            "a new run."
        )


def check_options(differences: Sequence[str], advice: str = "") -> None:
    """Raise ``RunConfigMismatch`` if a node's options have ``differences`` from the run's."""
    if differences:
        shown = "\n  ".join(differences)
        raise RunConfigMismatch(
            f"the run under this mailbox was created with other options:\n  {shown}\n"
            f"Use the run's options, or another folder or prefix for a new run.{advice}"
        )


def arrays_over(backend: Backend, buffer: memoryview, layout: PayloadLayout) -> dict[str, Array]:
    """The tensors of a payload buffer that has exactly this layout, by name."""
    return {
        name: backend.array(buffer[slot.start : slot.stop], slot.dtype, slot.shape)
        for name, slot in layout.slots.items()
    }


def payload_arrays(backend: Backend, payload: Payload) -> dict[str, Array]:
    """The tensors of a payload, by name. The payload may store them in any order."""
    return {
        name: backend.array(payload.data(name), slot.dtype, slot.shape)
        for name, slot in payload.slots.items()
    }

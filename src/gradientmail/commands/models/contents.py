"""Lists a model's tensors for an export: those that the run holds, and those that it lacks."""

from typing import NamedTuple, Self

from gradientmail.backend.fingerprints import ALIAS
from gradientmail.features.model_state.stored_state import StoredState
from gradientmail.node.records import ExtendedManifest
from gradientmail.utils.schema import OUTSIDE, Schema


class Contents(NamedTuple):
    """The model's tensors that a run holds, and the fingerprints of the others."""

    schema: Schema
    untrained: tuple[tuple[str, str], ...]
    """As in the manifest."""

    @classmethod
    def of(cls, manifest: ExtendedManifest, state: StoredState | None) -> Self:
        """Combine the fragments' tensors with the ``state``, without those outside the model."""
        specs = (*manifest.model_schema, *(state.schema if state else ()))
        held = {spec.name: spec for spec in specs if not spec.name.startswith(OUTSIDE)}
        untrained = (
            (key, value)
            for key, value in manifest.untrained
            if key.endswith(ALIAS) or key.partition("[")[0] not in held
        )
        return cls(tuple(held[name] for name in sorted(held)), tuple(untrained))

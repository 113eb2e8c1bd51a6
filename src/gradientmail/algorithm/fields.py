"""A manifest's fields for buffers, slices and untrained tensors, and a record's format."""

from dataclasses import dataclass
from typing import Annotated, Self, override

from gradientmail.algorithm.older_versions import DIGITS
from gradientmail.core.exchange.fields import any_text, integer, pair, sequence, strictly_increasing
from gradientmail.core.exchange.records import Count, Manifest, RoundRecord, tensor_name
from gradientmail.errors import ProtocolError
from gradientmail.upgrade import records as upgrade
from gradientmail.utils.formats import FORMAT
from gradientmail.utils.schema import Schema
from gradientmail.utils.slices import read_slices, whole_schema


@dataclass(frozen=True, kw_only=True)
class ModelManifest(Manifest):
    """A manifest whose schema may have averaged buffers, and slices of tensors."""

    averaged: Annotated[tuple[str, ...], sequence(tensor_name)] = ()
    """The names of the buffers in ``schema``. Buffers get the weighted mean, without momentum."""
    untrained: Annotated[tuple[tuple[str, str], ...], sequence(pair(any_text, any_text))] = ()
    """Names and fingerprints of the creator's tensors that are not exchanged."""
    older_models: Annotated[int, integer(1, len(DIGITS))] = len(DIGITS)
    """How many older models the run keeps without ``keep_every``. Earlier releases kept three."""

    def __post_init__(self) -> None:
        """Also refuse buffers that are not whole tensors of the schema."""
        super().__post_init__()
        if not strictly_increasing(self.averaged) or set(self.averaged) - {
            spec.name for spec in self.schema
        }:
            raise ValueError("averaged is not sorted, or has a name that is not in schema")
        if set(self.averaged) - {spec.name for spec in self.model_schema}:
            raise ValueError("averaged has the name of a slice")

    @property
    def specs(self) -> Schema:
        """The entries of ``schema``, of which each slice knows its place in its whole tensor."""
        return read_slices(self.schema) if self.algorithm.get("cut_tensors") else self.schema

    @property
    def model_schema(self) -> Schema:
        """The whole tensors, as a model has them."""
        return whole_schema(self.specs)


@dataclass(frozen=True, kw_only=True)
class FormatRound(RoundRecord):
    """A round's record that says under which rules it was computed."""

    format: Count = 0
    """The aggregator's ``FORMAT``; 0 in the published format, or from an earlier version."""

    @classmethod
    @override
    def from_members(cls, members: object, what: str) -> Self:
        return super().from_members(upgrade.round_record(members), what)

    @override
    def refusal(self) -> ProtocolError | None:
        if self.format <= FORMAT:
            return None
        return ProtocolError(
            f"a newer version of gradientmail has committed {self.key}, in format "
            f"{self.format}; upgrade"
        )

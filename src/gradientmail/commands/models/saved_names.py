"""Matches a run with a saved model whose library renames, splits or fuses tensors when it saves."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from gradientmail.commands.models.contents import Contents
from gradientmail.commands.models.tensor_match import Match, match, splits
from gradientmail.features.model_state.model_files import SAVED_NAMES
from gradientmail.utils.safetensors_file import SavedTensor


@dataclass(frozen=True, slots=True)
class SavedNames:
    """The names under which a trainer has said that its model's tensors are saved."""

    renamed: Mapping[str, str] = field(default_factory=dict)
    """The saved name of each tensor that keeps its values."""
    converted: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """For each tensor that is split, fused or transposed, the saved tensors that hold it."""

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read them from a run's unpacked files. There are none if the file is missing."""
        path = folder / SAVED_NAMES
        return cls(**json.loads(path.read_bytes())) if path.exists() else cls()

    def match(
        self, contents: Contents, saved: Sequence[SavedTensor], names: Mapping[str, str]
    ) -> Match:
        """Like ``match``, for a file that has either these names or the model's own."""
        found = match(contents, saved, names)
        if not (found.unknown and (self.renamed or self.converted)):
            return found
        translated = {key: self.renamed.get(name, name) for key, name in names.items()}
        other = self._with_converted(match(contents, saved, translated))
        return other if len(other.unknown) < len(found.unknown) else found

    def _with_converted(self, found: Match) -> Match:
        """Drop the parts of trained tensors, and keep those of the others."""
        unknown = {old.tensor.name for old in found.unknown}
        stale = set[str]().union(*(self._parts_of(spec.name) & unknown for spec in found.new))
        frozen = {name: self._parts_of(name) & unknown for name in found.absent}
        whole = {name: parts for name, parts in frozen.items() if parts and not parts & stale}
        kept = set[str]().union(*whole.values())
        unknown -= kept | stale
        return replace(
            found,
            absent=[name for name in found.absent if name not in whole],
            untrained=[
                *found.untrained,
                *(old for old in found.unknown if old.tensor.name in kept),
            ],
            unknown=[old for old in found.unknown if old.tensor.name in unknown],
        )

    def _parts_of(self, name: str) -> set[str]:
        """The names of a tensor's parts, also as in a base model that is saved without a head."""
        return {rest for part in self.converted.get(name, ()) for _, rest in splits(part)[:2]}

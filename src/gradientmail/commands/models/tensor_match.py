"""Matches the tensors of a run with those of a saved model, whose names may differ.

An export must leave out the saved copy of every trained tensor, or a loader might silently prefer
that copy. Where the names and sizes do not show which these are, the export is refused.
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from gradientmail.backend.fingerprints import ALIAS, of_kind
from gradientmail.commands.models.contents import Contents
from gradientmail.events.advice import option
from gradientmail.utils.safetensors_file import SavedTensor
from gradientmail.utils.schema import TensorSpec

MOMENTS = ("running_mean", "running_var")
STATISTICS = (*MOMENTS, "num_batches_tracked")
"""The names of batch norm's buffers end like this. A manifest does not list them as untrained."""
TIED = ("lm_head.weight", "decoder.weight", "embed_tokens.weight")
"""Under these names, a file may hold a second copy of a tied embedding."""
PEFT_PREFIX = "base_model.model."
"""PEFT saves an adapter under this prefix, also if the model in memory does not have it."""
WAY_OUT = "Or load the run with gm.align, and save the model yourself"


@dataclass(frozen=True, slots=True)
class Match:
    """The tensors of a run and of a saved model, grouped by whether the other side has them too."""

    names: Mapping[str, str]
    """The saved name for each trained or untrained tensor of the run."""
    absent: Sequence[str]
    """The untrained tensors that are not saved, or under other names."""
    replaced: Sequence[tuple[TensorSpec, SavedTensor]]
    """The trained tensors that are saved too."""
    new: Sequence[TensorSpec]
    """The trained tensors that are not saved, or under other names."""
    tied: Sequence[SavedTensor]
    """Second copies of replaced tensors. A loader ties them again."""
    untrained: Sequence[SavedTensor]
    """The saved tensors that the run's model has, and that the run does not exchange."""
    unknown: Sequence[SavedTensor]
    """All other saved tensors."""
    outside: Sequence[str]
    """The trained tensors of modules beside the saved model, under names that no loader reads."""

    @property
    def is_renamed(self) -> bool:
        """Whether the unknown tensors are the new ones: transformers renames and fuses some."""
        saved = sum(math.prod(old.tensor.shape) for old in self.unknown)
        return saved == sum(spec.count for spec in self.new)


def untrained_of(contents: Contents) -> list[str]:
    """The names of the model's frozen tensors and constants, without other entries about them."""
    return [name for name, _ in contents.untrained if not name.endswith("]")]


def tensors_of(contents: Contents) -> list[str]:
    """The names of the model's trained and untrained tensors."""
    return [*(spec.name for spec in contents.schema), *untrained_of(contents)]


def match(
    contents: Contents, saved: Iterable[SavedTensor], names: Mapping[str, str] | None = None
) -> Match:
    """Match the run's tensors with the ``saved`` ones, whose names may differ by one prefix.

    ``names`` translates the names of the tensors to match; by default, all keep theirs. Raises
    ``ValueError`` if the prefix is ambiguous.
    """
    if names is None:
        names = {name: name for name in tensors_of(contents)}
    specs = [spec for spec in contents.schema if spec.name in names]
    unmatched = {_modern(old.tensor.name): old for old in saved}
    names, outside = _with_prefix(names, [spec.name for spec in specs], unmatched)
    expected = [name for name in untrained_of(contents) if name in names]
    absent = [name for name in expected if names[name] not in unmatched]

    new: list[TensorSpec] = []
    replaced: list[tuple[TensorSpec, SavedTensor]] = []
    for spec in specs:
        old = unmatched.pop(names[spec.name], None)
        if old is None:
            new.append(spec)
        else:
            replaced.append((spec, old))

    known = set(names.values())
    aliases = of_kind(contents.untrained, ALIAS)
    trained = {spec.name for spec, _ in replaced}
    tied: list[SavedTensor] = []
    untrained: list[SavedTensor] = []
    unknown: list[SavedTensor] = []
    for name, tensor in unmatched.items():
        if aliases.get(name) in trained:
            tied.append(tensor)
        elif name in known or name.endswith(STATISTICS):
            untrained.append(tensor)
        elif name.endswith(TIED) and any(_is_equal(tensor, old) for _, old in replaced):
            tied.append(tensor)
        else:
            unknown.append(tensor)
    return Match(names, absent, replaced, new, tied, untrained, unknown, outside)


def _with_prefix(
    names: Mapping[str, str], trained: Collection[str], saved: Collection[str]
) -> tuple[dict[str, str], list[str]]:
    """Add or remove the prefix with which most of the ``names`` are ``saved``.

    A model may be trained inside another module, and may be saved with or without its head. Also
    returns the ``trained`` tensors that are neither in that model nor in such a head.
    """
    hits = _hits(names.values(), saved)
    trained_hits = _hits([names[key] for key in trained], saved)
    removed, added = max(hits, key=lambda prefixes: hits[prefixes])
    parent = re.sub(r"[^.]+\.$", "", removed)  # a head is a sibling of its base model
    renamed = {
        key: added + name.removeprefix(removed if name.startswith(removed) else parent)
        for key, name in names.items()
    }
    another_fits_better = trained_hits[removed, added] < max(trained_hits.values())
    has_collisions = len(set(renamed.values())) < len(renamed)
    if another_fits_better or has_collisions:
        raise ValueError(
            "several parts of the run's model match the saved model, for example a student and "
            f"its teacher. Export into a new folder without {option('like')}. {WAY_OUT}"
        )
    return renamed, [key for key in trained if not names[key].startswith(parent)]


def _hits(names: Collection[str], saved: Collection[str]) -> Counter[tuple[str, str]]:
    """By the prefix to remove and the prefix to add, how many ``names`` are then ``saved``."""
    counts = Counter({("", ""): 0})  # first, so that no change wins a tie
    ours = set(names)
    for name in names:
        counts.update((prefix, "") for prefix, rest in splits(name) if rest in saved)
    for name in saved:
        counts.update(("", prefix) for prefix, rest in splits(name) if prefix and rest in ours)
    for name in names:
        counts.update((x, PEFT_PREFIX) for x, rest in splits(name) if PEFT_PREFIX + rest in saved)
    return counts


def splits(name: str) -> list[tuple[str, str]]:
    """Each way to cut a tensor's name into a prefix of whole modules and the rest."""
    cuts = [0, *(dot.end() for dot in re.finditer(r"\.", name))]
    return [(name[:cut], name[cut:]) for cut in cuts]


def _modern(name: str) -> str:
    """The name that transformers gives to a tensor of an old checkpoint."""
    name = name.replace("LayerNorm.gamma", "LayerNorm.weight")
    return name.replace("LayerNorm.beta", "LayerNorm.bias")


def _is_equal(first: SavedTensor, second: SavedTensor) -> bool:
    return first.tensor.shape == second.tensor.shape and first.read() == second.read()

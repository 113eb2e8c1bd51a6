"""The parts of a saved model: which of its files hold weights, and of which module of the run.

Most models have one part, at the top of their folder. An embedding model or a pipeline also has
subfolders, each with the weights of one module.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from gradientmail.backend.fingerprints import ALIAS, of_kind
from gradientmail.commands.models.contents import Contents
from gradientmail.commands.models.tensor_match import splits, tensors_of
from gradientmail.errors import ProtocolError
from gradientmail.events.base import shown_names
from gradientmail.utils.safetensors_file import SavedTensor, index_of, shards_in, tensors_in

ADAPTER_CONFIG = "adapter_config.json"
DIFFUSERS = "diffusion_pytorch_model"
MODULE_LISTS = ("modules.json", "router_config.json", "model_index.json")
"""The files that name the subfolders which belong to a model, unlike its checkpoints or logs."""
CLASS_NAME = re.compile(r"_[A-Z]\w*$")
"""The end of a subfolder's name, as in ``2_Dense``. It is no part of the module's name."""


@dataclass(frozen=True, slots=True)
class WeightsFile:
    """One file of weights, or the shards of one."""

    folder: Path
    stem: str
    """The name of the file without its suffix."""
    saved: Sequence[SavedTensor]
    names: Mapping[str, str]
    """The tensors of the run that belong here, each with its name within the part's module."""

    @property
    def is_adapter(self) -> bool:
        """Whether the file holds an adapter, which is loaded on top of a base model."""
        return (self.folder / ADAPTER_CONFIG).exists() and self.stem == stem_in(self.folder)


def stem_in(folder: Path) -> str:
    """The name that the folder's library gives to the file of weights."""
    if any(folder.glob(f"{DIFFUSERS}*.safetensors")):
        return DIFFUSERS
    if not (folder / ADAPTER_CONFIG).exists():
        return "model"
    return "adapters" if (folder / "adapters.safetensors").exists() else "adapter_model"  # mlx-lm


def weight_files(folder: Path) -> list[Path]:
    """The file or shards that ``from_pretrained`` reads, or else the only safetensors file."""
    stem = stem_in(folder)
    whole = folder / f"{stem}.safetensors"
    if whole.exists():
        return [whole]
    if shards := sorted(shards_in(index_of(folder, stem))):
        if missing := [path.name for path in shards if not path.exists()]:
            raise ProtocolError(f"{folder} lacks {shown_names(missing)}: download or save it again")
        return shards
    paths = list(folder.glob("*.safetensors"))
    if len(paths) > 1 or any("-of-" in path.name for path in paths):
        raise ProtocolError(f"{folder} lacks the index of its shards: download or save it again")
    return paths


def listed_folders(folder: Path) -> Iterator[Path]:
    """The subfolders, at any depth, that the model in ``folder`` lists as its modules."""
    lists = [folder / name for name in MODULE_LISTS]
    text = b"".join(path.read_bytes() for path in lists if path.is_file())
    for inner in sorted(folder.iterdir()):
        if inner.is_dir() and json.dumps(inner.name).encode() in text:
            yield inner
            yield from listed_folders(inner)


def find_parts(folder: Path, contents: Contents) -> list[WeightsFile]:
    """Divide the run's tensors among a model's parts. The last is the one at the folder's top.

    A subfolder or a further file gets the module that it is named after, if it holds that module's
    tensors. The last part gets the rest. A listed subfolder is a part even if it gets none.
    """
    aliases = of_kind(contents.untrained, ALIAS)
    rest = {name: aliases.get(name, name) for name in (*tensors_of(contents), *aliases)}
    listed = list(listed_folders(folder))
    top = _saved_in(weight_files(folder))
    top_names = _names(top)
    parts: list[WeightsFile] = []
    for path in dict.fromkeys([*listed, *sorted(folder.iterdir())]):
        is_file = path.suffix == ".safetensors" and path.stem != "model"
        name = path.stem if is_file else CLASS_NAME.sub("", path.name)
        prefixes = _modules_called(name, rest)
        if path not in listed and not (prefixes and (is_file or path.is_dir())):
            continue
        saved = _saved_in([path] if is_file else weight_files(path))
        if path not in listed and _names(saved) == top_names:  # a copy of the whole model
            continue
        names = _take_module(rest, prefixes, _names(saved))
        if is_file and names:
            parts.append(WeightsFile(folder, path.stem, saved, names))
        elif names or path in listed:
            parts.append(WeightsFile(path, stem_in(path), saved, names))
    # A tensor that several modules share may be saved with only one of them.
    placed = {name for part in parts for name in part.names}
    for name in [name for name in rest if rest[name] in placed]:
        if top_names.isdisjoint(end for _, end in splits(name)):
            del rest[name]
    return [*parts, WeightsFile(folder, stem_in(folder), top, _take(rest, ""))]


def _saved_in(files: Sequence[Path]) -> list[SavedTensor]:
    return [tensor for path in files for tensor in tensors_in(path)]


def _names(saved: Sequence[SavedTensor]) -> set[str]:
    return {old.tensor.name for old in saved}


def _modules_called(name: str, tensors: Collection[str]) -> list[str]:
    """The prefixes of ``tensors`` that have this name in them, shortest first."""
    words = "[._]".join(map(re.escape, name.split("_")))
    pattern = re.compile(rf"(^|\.){words}\.")
    found = {prefix for tensor in filter(pattern.search, tensors) for prefix, _ in splits(tensor)}
    return sorted(filter(pattern.search, found), key=lambda prefix: (len(prefix), prefix))


def _take_module(
    rest: dict[str, str], prefixes: Sequence[str], saved: Collection[str]
) -> dict[str, str]:
    """Take the first of these modules whose tensors are, for the most part, the ``saved`` ones."""
    for prefix in prefixes:
        inside = [name for name in rest if name.startswith(prefix)]
        common = sum(name.removeprefix(prefix) in saved or name in saved for name in inside)
        if 2 * common > max(len(inside), len(saved)):
            return _take(rest, prefix)
    return {}


def _take(rest: dict[str, str], prefix: str) -> dict[str, str]:
    """Remove the names with this prefix from ``rest``, which maps each to the name in the run.

    The two differ for a tied tensor. The result has the form of ``WeightsFile.names``.
    """
    taken: dict[str, str] = {}
    for name in [name for name in rest if name.startswith(prefix)]:
        taken.setdefault(rest.pop(name), name.removeprefix(prefix))
    return taken

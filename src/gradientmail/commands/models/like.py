"""What an export takes from the folder of ``--like``: names, untrained tensors, other files."""

import errno
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gradientmail.commands.models.contents import Contents
from gradientmail.commands.models.parts import (
    ADAPTER_CONFIG,
    MODULE_LISTS,
    WeightsFile,
    find_parts,
)
from gradientmail.commands.models.saved_names import SavedNames
from gradientmail.commands.models.tensor_match import MOMENTS, WAY_OUT, Match, untrained_of
from gradientmail.core.exchange import layout
from gradientmail.events.advice import option
from gradientmail.events.base import shown_names
from gradientmail.utils.safetensors_file import SavedTensor

WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".ot", ".onnx")
WEIGHTS += (".gguf", ".tflite", ".mlmodel", ".keras", ".nemo")
"""Suffixes of the files that hold a model's parameters."""
NOT_COPIED = (*WEIGHTS, ".index.json", ".onnx_data", ".onnx.data", "weights.npz", ".bak", "~")
COPIED = ("[!.]*", "additional_chat_templates/*")
"""The files of a model, and of each of its modules that has a subfolder."""
PROCESSOR_CONFIGS = ("tokenizer_config.json", "preprocessor_config.json")
"""These mark a subfolder without weights as a part of the model's processor."""
OUR_FILES = (layout.MANIFEST, "_gradientmail-*", "gradientmail.*")
"""These mark a folder as a mailbox, as a node's own, or as a checkpoint. An export is none."""
ADAPTER_NAME = r"\.modules_to_save\.[^.]+|(\.lora_\w+)\.(?!weight$|bias$)[^.]+|\.default\b"
"""The part of a parameter's name that PEFT leaves out when it saves an adapter."""
ADAPTER_ALIASES = {
    r"(\.lora_magnitude_vector)\.weight$": r"\1",
    r"^.*prompt_encoder\.([^.]+\.)?embedding\.weight$": "prompt_embeddings",
}
"""PEFT saves DoRA's magnitudes and the prompts of prompt tuning under other names."""
SAVE_IT = f"Build the run's model, save it with save_pretrained, and pass that folder. {WAY_OUT}"


@dataclass(frozen=True, slots=True)
class WeightFile:
    """The contents of one of an export's files of weights, which may be written as shards."""

    folder: Path
    """Relative to the export's folder."""
    stem: str
    """The name of the file without its suffix."""
    names: Mapping[str, str]
    """The exported name of each tensor of the run that belongs here."""
    copied: Sequence[SavedTensor] = ()


@dataclass(frozen=True, slots=True)
class Like:
    """What ``export --like`` takes from a saved model's folder: names, tensors and other files."""

    weights: Sequence[WeightFile]
    files: Mapping[Path, Path] = field(default_factory=dict)
    """Configuration, tokenizer and the like, by their paths relative to the folder."""
    warnings: Sequence[str] = ()


def read_like(folder: Path, contents: Contents, saved_names: SavedNames) -> Like:
    """Match a folder with the run.

    Raises ``ValueError`` if it holds another model, and ``ProtocolError`` if it is incomplete.
    """
    if not folder.is_dir():
        advice = "save_pretrained writes one, or save the model as FOLDER/model.safetensors"
        raise NotADirectoryError(errno.ENOTDIR, f"not a folder: {advice}", str(folder))
    parts = find_parts(folder, contents)
    has_modules = len(parts) > 1 or any((folder / name).exists() for name in MODULE_LISTS)
    weights: list[WeightFile] = []
    warnings: list[str] = []
    files: dict[Path, Path] = {}
    for part in parts:
        names = _adapter_names(part, contents) if part.is_adapter else part.names
        found = saved_names.match(contents, part.saved, names)
        # Loading rebuilds tables and masks, but no weights.
        lacking = [name for name in found.absent if name.rpartition(".")[2] == "weight"]
        if has_modules:
            _check_module(part, found)
        _check(part.folder, found, lacking, is_adapter=part.is_adapter)
        copied = list(found.untrained)
        if not found.new:  # otherwise the unknown tensors are the new ones under other names
            copied += found.unknown
        if copied or found.new or found.replaced:
            weights.append(
                WeightFile(part.folder.relative_to(folder), part.stem, found.names, copied)
            )
        warnings += _warnings(part.folder, found, lacking)
        for inner in (part.folder, *filter(_is_of_processor, part.folder.iterdir())):
            files |= other_files(folder, (path for each in COPIED for path in inner.glob(each)))
    return Like(weights, files, warnings)


def adapter_advice() -> str:
    """Say where an export gets the configuration of an adapter."""
    return (
        f"Pass as {option('like')} the adapter's own folder, with its {ADAPTER_CONFIG}: a "
        "trainer's checkpoint, or what the PEFT model's save_pretrained writes, even before "
        "training"
    )


def has_lora(names: Iterable[str]) -> bool:
    """Whether some of these tensors belong to a LoRA adapter."""
    return any(".lora_" in name for name in names)


def other_files(folder: Path, paths: Iterable[Path]) -> dict[Path, Path]:
    """The files among ``paths`` that an export copies, by their paths relative to ``folder``."""
    files = (path for path in paths if path.is_file() and not path.name.endswith(NOT_COPIED))
    return {path.relative_to(folder): path for path in files if not any(map(path.match, OUR_FILES))}


def _is_of_processor(folder: Path) -> bool:
    names = [path.name for path in folder.glob("*")]
    has_weights = any(name.endswith(WEIGHTS) for name in names)
    return any(name in PROCESSOR_CONFIGS for name in names) and not has_weights


def _adapter_names(part: WeightsFile, contents: Contents) -> dict[str, str]:
    """The names under which PEFT saves the trained adapter, with any frozen parts of it."""
    saved = {old.tensor.name for old in part.saved}
    trained = [spec.name for spec in contents.schema if spec.name in part.names]
    matches = (re.search(r"\.lora_\w+\.([^.]+)\.weight$", name) for name in trained)
    adapters = {found[1] for found in matches if found}
    for inner in (part.folder / adapter for adapter in sorted(adapters)):
        if (inner / ADAPTER_CONFIG).exists():
            advice = f"pass {inner} as {option('like')}"
            raise ValueError(f"the run trains the adapter {inner.name!r}: {advice}")
    halves = tuple(f".lora_{half}.{adapter}.weight" for adapter in adapters for half in "AB")
    frozen = [name for name in untrained_of(contents) if name.endswith(halves) or name in saved]
    ours = (name for name in trained + frozen if name in part.names)
    names = {name: re.sub(ADAPTER_NAME, r"\1", part.names[name]) for name in ours}
    for pattern, alias in ADAPTER_ALIASES.items():
        for name, exported in names.items():
            if exported not in saved:
                names[name] = re.sub(pattern, alias, exported)
    return names


def _check(folder: Path, found: Match, lacking: Sequence[str], *, is_adapter: bool) -> None:
    """Raise ``ValueError`` unless the export is sure to load as the run's model."""
    for spec, old in found.replaced:
        if old.tensor.shape != spec.shape:
            shapes = f"{old.tensor.shape} there and {spec.shape} in the run"
            raise ValueError(f"{folder} holds another model: {spec.name!r} is {shapes}. {SAVE_IT}")
    new = [spec.name for spec in found.new]
    if new and (is_adapter or has_lora(new)):  # PEFT would ignore them
        raise ValueError(
            f"the run trains an adapter, and {folder} lacks its {shown_names(new)}. "
            f"{adapter_advice()}. {WAY_OUT}"
        )
    if found.outside:
        outside = shown_names(found.outside)
        raise ValueError(f"the model in {folder} has no place for the run's {outside}. {SAVE_IT}")
    if new and lacking:
        raise ValueError(f"{folder} lacks the run's frozen {shown_names(lacking)}. {SAVE_IT}")
    if new and found.unknown and not found.is_renamed:
        unknown = shown_names([saved.tensor.name for saved in found.unknown])
        raise ValueError(
            f"{folder} lacks the run's {shown_names(new)}, and has {unknown} instead. {SAVE_IT}"
        )
    options = _adapter_options(folder / ADAPTER_CONFIG) if is_adapter else {}
    if found.tied and options.get("ensure_weight_tying"):
        raise ValueError(
            f"PEFT saves {found.tied[0].tensor.name} as a copy of a trained tensor, which export "
            "cannot do: load the run with gm.align, and call save_pretrained"
        )


def _check_module(part: WeightsFile, found: Match) -> None:
    """Raise ``ValueError`` unless this part of a model of several modules will be whole."""
    pickled = next(part.folder.glob("*model*.bin"), None)
    if pickled and not part.saved:
        raise ValueError(f"export cannot read {pickled}, which is not safetensors. {SAVE_IT}")
    if found.new and not found.is_renamed:
        new = shown_names([spec.name for spec in found.new])
        raise ValueError(
            f"no module in {part.folder} holds the run's {new}. {SAVE_IT}. If the run trains "
            "only the module of one subfolder, pass that subfolder"
        )


def _adapter_options(file: Path) -> dict[str, object]:
    try:
        return dict(json.loads(file.read_bytes()))
    except (ValueError, TypeError) as error:
        raise ValueError(f"{file} does not hold a JSON object: {error}") from None


def _warnings(folder: Path, found: Match, lacking: Sequence[str]) -> Iterator[str]:
    if lacking and not found.unknown:  # else they may be among those, under other names
        yield f"{folder} lacks the untrained {shown_names(lacking)}, so the export does too"
    layers = {old.tensor.name.rpartition(".")[0] for _, old in found.replaced}
    copied = (saved.tensor.name for saved in found.untrained)
    statistics = [
        name for name in copied if name.endswith(MOMENTS) and name.rpartition(".")[0] in layers
    ]
    if statistics:
        yield (
            "the run does not hold the batch norm statistics "
            f"({shown_names(sorted(statistics))}), so they are copied from {folder}. They are "
            "only correct if a node saved that folder after training"
        )

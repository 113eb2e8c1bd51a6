"""What an export takes from the folder of ``--like``: names, untrained tensors, other files."""

import errno
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gradientmail.commands.models.tensor_match import MOMENTS, WAY_OUT, Match, match, untrained_of
from gradientmail.errors import ProtocolError
from gradientmail.events.base import shown_names
from gradientmail.exchange import layout
from gradientmail.exchange.records import Manifest
from gradientmail.utils.safetensors_file import (
    SavedTensor,
    index_of,
    shards_in,
    tensors_in,
)

ADAPTER_CONFIG = "adapter_config.json"
DIFFUSERS = "diffusion_pytorch_model"
WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".ot", ".onnx")
WEIGHTS += (".gguf", ".tflite", ".mlmodel", ".keras", ".nemo")
"""Suffixes of the files that hold a model's parameters."""
NOT_COPIED = (*WEIGHTS, ".index.json", ".onnx_data", ".onnx.data", "weights.npz", ".bak", "~")
COPIED = ("[!.]*", "additional_chat_templates/*", "[0-9]_*/*.json")
"""A model's files: those at the top, chat templates, and modules of sentence-transformers."""
ADAPTER_NAME = r"\.modules_to_save\.[^.]+|(\.lora_\w+)\.(?!weight$|bias$)[^.]+|\.default\b"
"""The part of a parameter's name that PEFT leaves out when it saves an adapter."""
ADAPTER_ALIASES = {
    r"(\.lora_magnitude_vector)\.weight$": r"\1",
    r"^.*prompt_encoder\.([^.]+\.)?embedding\.weight$": "prompt_embeddings",
}
"""PEFT saves DoRA's magnitudes and the prompts of prompt tuning under other names."""
SAVE_IT = f"Build the run's model, save it with save_pretrained, and pass that folder. {WAY_OUT}"
ADAPTER_FOLDER = (
    f"Pass as --like the adapter's own folder, with its {ADAPTER_CONFIG}: a trainer's checkpoint, "
    "or what the PEFT model's save_pretrained writes, even before training"
)


@dataclass(frozen=True, slots=True)
class Like:
    """What ``export --like`` takes from a saved model's folder: names, tensors and other files.

    The defaults describe an export without such a folder.
    """

    stem: str = "model"
    """The name of the weights' file without its suffix."""
    names: Mapping[str, str] = field(default_factory=dict)
    """The exported name of each tensor of the run."""
    tensors: Sequence[SavedTensor] = ()
    files: Mapping[Path, Path] = field(default_factory=dict)
    """Configuration, tokenizer and the like, by their paths relative to the folder."""
    warnings: Sequence[str] = ()


def read_like(folder: Path, manifest: Manifest) -> Like:
    """Match a folder with the run.

    Raises ``ValueError`` if it holds another model, and ``ProtocolError`` if it is incomplete.
    """
    if not folder.is_dir():
        advice = "save_pretrained writes one, or save the model as FOLDER/model.safetensors"
        raise NotADirectoryError(errno.ENOTDIR, f"not a folder: {advice}", str(folder))
    is_adapter = (folder / ADAPTER_CONFIG).exists()
    saved = [tensor for path in weight_files(folder) for tensor in tensors_in(path)]
    saved_names = {old.tensor.name for old in saved}
    names = _adapter_names(folder, manifest, saved_names) if is_adapter else None
    found = match(manifest, saved, names)
    # Loading rebuilds tables and masks, but no weights.
    lacking = [name for name in found.absent if name.rpartition(".")[2] == "weight"]
    _check(folder, found, lacking, is_adapter=is_adapter)
    files = {
        path.relative_to(folder): path
        for pattern in COPIED
        for path in folder.glob(pattern)
        if path.is_file() and not path.name.endswith(NOT_COPIED) and path.name != layout.MANIFEST
    }
    copied = list(found.untrained)
    if not found.new:  # otherwise the unknown tensors are the new ones under other names
        copied += found.unknown
    warnings = list(_warnings(folder, found, lacking))
    return Like(_stem(folder), found.names, copied, files, warnings)


def has_lora(names: Iterable[str]) -> bool:
    """Whether some of these tensors belong to a LoRA adapter."""
    return any(".lora_" in name for name in names)


def _stem(folder: Path) -> str:
    """The name that the folder's library gives to the file of weights."""
    if any(folder.glob(f"{DIFFUSERS}*.safetensors")):
        return DIFFUSERS
    if not (folder / ADAPTER_CONFIG).exists():
        return "model"
    return "adapters" if (folder / "adapters.safetensors").exists() else "adapter_model"  # mlx-lm


def weight_files(folder: Path) -> list[Path]:
    """The file or shards that ``from_pretrained`` reads, or else the only safetensors file."""
    stem = _stem(folder)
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


def _adapter_names(folder: Path, manifest: Manifest, saved: Collection[str]) -> dict[str, str]:
    """The names under which PEFT saves the trained adapter, with any frozen parts of it."""
    trained = [spec.name for spec in manifest.model_schema]
    matches = (re.search(r"\.lora_\w+\.([^.]+)\.weight$", name) for name in trained)
    adapters = {found[1] for found in matches if found}
    for inner in (folder / adapter for adapter in sorted(adapters)):
        if (inner / ADAPTER_CONFIG).exists():
            raise ValueError(f"the run trains the adapter {inner.name!r}: pass {inner} as --like")
    halves = tuple(f".lora_{half}.{adapter}.weight" for adapter in adapters for half in "AB")
    frozen = [name for name in untrained_of(manifest) if name.endswith(halves) or name in saved]
    names = {name: re.sub(ADAPTER_NAME, r"\1", name) for name in trained + frozen}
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
            f"{ADAPTER_FOLDER}. {WAY_OUT}"
        )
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
            "only correct if a node saved that folder after training. To store them in a run, use "
            'buffers="average"'
        )

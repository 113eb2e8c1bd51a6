"""Matches a run's tensors with those of a folder that ``save_pretrained`` wrote.

If the run trains a tensor, the export must omit the folder's old copy, even under another name.
Otherwise ``from_pretrained`` might silently load the old values.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

from gradientmail.errors import ProtocolError
from gradientmail.events.base import shown_names
from gradientmail.exchange import layout
from gradientmail.exchange.records import Manifest
from gradientmail.operations.safetensors_file import Located, tensors_in
from gradientmail.schema import TensorSpec

WEIGHTS = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".ot", ".onnx"}
WEIGHTS |= {".gguf", ".tflite", ".mlmodel", ".keras", ".nemo"}
"""Suffixes of the files that hold a model's old parameters."""
ADAPTER_NAME = re.compile(
    r"\.modules_to_save\.[^.]+|(\.lora_\w+)\.(?!weight$|bias$)[^.]+|\.default\b"
)
"""The part of a parameter's name that PEFT leaves out when it saves an adapter."""
ADAPTER_ALIASES = {
    r"(\.lora_magnitude_vector)\.weight$": r"\1",
    r"^.*prompt_encoder\.([^.]+\.)?embedding\.weight$": "prompt_embeddings",
}
"""PEFT saves DoRA's magnitudes and the prompts of prompt tuning under other names."""
STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The names of batch norm's buffers end like this. A manifest does not list them as untrained."""
DIFFUSERS = "diffusion_pytorch_model"
"""The name of diffusers' files of weights, without a suffix."""
MLX_LM = "adapters"
"""The name of the file in which mlx-lm saves an adapter, without a suffix."""
INNER_FILES = ("additional_chat_templates/*", "[0-9]_*/*.json")
"""Files in subfolders that belong to a model: chat templates, modules of sentence-transformers."""
NOT_COPIED = (*WEIGHTS, ".index.json", ".onnx_data", ".onnx.data", "weights.npz", ".bak", "~")
"""Endings of the files that an export leaves out, such as old parameters and backups."""
WEIGHT = re.compile(r"(^|\.)(weight|bias)\w*$|(^|\.)[a-z]\w*_(embed|embedding|proj|token|weight)$")
"""Matches the usual names of parameters. A manifest does not tell them from constant tables."""
MASK = re.compile(r"\b(attn|attention|transformer)\.(masked_)?bias$")
"""Matches the names of causal masks, which models rebuild when they load."""
WAY_OUT = "Check the folder, or load the run with gm.align and call save_pretrained"


@dataclass(frozen=True, slots=True)
class ModelFolder:
    """The parts of a model's folder that an export uses. The defaults stand for no folder."""

    stem: str = "model"
    """The name of the weights' file without its suffix."""
    renamed: Mapping[str, str] = field(default_factory=dict)
    """The exported name of each tensor of the run."""
    untrained: Sequence[Located] = ()
    files: Mapping[Path, Path] = field(default_factory=dict)
    """Configuration, tokenizer and the like, by their paths relative to the folder."""
    warnings: Sequence[str] = ()


def read_folder(folder: Path, manifest: Manifest) -> ModelFolder:
    """Compare ``folder`` with the run's tensors; ``ValueError`` if they cannot be matched."""
    is_adapter = (folder / "adapter_config.json").exists()
    stem = "adapter_model" if is_adapter else "model"
    stem = MLX_LM if is_adapter and (folder / f"{MLX_LM}.safetensors").exists() else stem
    stem = DIFFUSERS if any(folder.glob(f"{DIFFUSERS}*.safetensors")) else stem
    paths = _weight_files(folder, stem)
    stored = {_modern(one.tensor.name): one for path in paths for one in tensors_in(path)}
    frozen = (
        _frozen_adapter(folder, manifest, stored) if is_adapter else [*dict(manifest.untrained)]
    )
    names = [spec.name for spec in manifest.schema] + frozen
    renamed = _as_stored({n: _in_adapter(n, stored) if is_adapter else n for n in names}, stored)
    _refuse_a_frozen_twin(manifest, renamed, stored)
    trained, new = list[Located](), list[TensorSpec]()
    for spec in manifest.schema:
        if (old := stored.pop(renamed[spec.name], None)) is None:
            new.append(spec)
        elif old.tensor.shape == spec.shape:
            trained.append(old)
        else:
            shapes = f"{old.tensor.shape} there and {spec.shape} in the run"
            raise ValueError(f"{folder} holds another model: {spec.name!r} is {shapes}. {WAY_OUT}")
    if is_adapter:
        _check_adapter(
            folder, new, [x for x in stored.values() if any(_tied(x, y) for y in trained)]
        )
    elif any(".lora_" in spec.name for spec in new):
        raise ValueError(
            f"the run trains an adapter that {folder} does not hold. Save the PEFT model, trained "
            "or not, with save_pretrained, and pass that folder as --like"
        )
    rest = {n: one for n, one in stored.items() if not any(_tied(one, old) for old in trained)}
    kept = {renamed[name] for name in frozen}
    if not paths and (missing := shown_names(_missing(kept, rest))):
        lack = _no_model(folder) or f"{folder} holds no safetensors files"
        raise ValueError(f"the export would lack the run's {missing}: {lack}. {WAY_OUT}")
    stale = _stale(rest, new, kept, related=bool(trained))
    untrained = [one for name, one in rest.items() if name not in stale]
    dropped = sum(math.prod(rest[name].tensor.shape) for name in stale)
    is_renamed = bool(stale) and dropped == sum(spec.count for spec in new)  # nothing is lost
    lack = "" if is_renamed else _warning(folder, rest, kept, stale)
    warnings = lack, _copied_statistics(folder, rest, trained), "" if paths else _no_model(folder)
    return ModelFolder(stem, renamed, untrained, _other_files(folder), warnings)


def _no_model(folder: Path) -> str:
    """For a folder without weights, a warning if it has no configuration either; else empty."""
    if any(folder.glob("*config.json")):
        return ""
    inner = sorted(folder.glob("*/*config.json"), key=lambda x: (len(x.parent.name), x.parent.name))
    example = f", such as {inner[-1].parent.name} in it" if inner else ""
    return (
        f"{folder} holds no configuration and no safetensors files. Pass a folder that "
        f"save_pretrained has written as --like{example}"
    )


def _frozen_adapter(folder: Path, manifest: Manifest, stored: Collection[str]) -> list[str]:
    """The frozen tensors that belong in an adapter's file: halves of LoRA, resized embeddings.

    Raises ``ValueError`` if PEFT has saved that adapter in a subfolder.
    """
    found = (re.search(r"\.lora_\w+\.([^.]+)\.weight$", spec.name) for spec in manifest.schema)
    adapters = sorted({one[1] for one in found if one})
    for adapter in adapters:
        if (folder / adapter / "adapter_config.json").exists():
            raise ValueError(
                f"the run trains the adapter {adapter!r}: pass {folder / adapter} as --like"
            )
    endings = tuple(f".lora_{half}.{adapter}.weight" for adapter in adapters for half in "AB")
    return [name for name, _ in manifest.untrained if name.endswith(endings) or name in stored]


def _in_adapter(name: str, stored: Collection[str]) -> str:
    """The name under which PEFT saves this parameter."""
    name = ADAPTER_NAME.sub(r"\1", name)
    for pattern, alias in ADAPTER_ALIASES.items() if name not in stored else ():
        name = re.sub(pattern, alias, name)
    return name


def _check_adapter(folder: Path, new: Sequence[TensorSpec], tied: Sequence[Located]) -> None:
    """Refuse an export that PEFT would not load: it ignores new tensors, and needs tied ones."""
    if new:
        raise ValueError(
            f"the run trains an adapter that {folder} does not hold: it lacks "
            f"{shown_names([spec.name for spec in new])}. {WAY_OUT}. PEFT saves no trained tensor "
            "outside the adapter: to keep those, call merge_and_unload first"
        )
    ties = re.search(
        rb'"ensure_weight_tying":\s*true', (folder / "adapter_config.json").read_bytes()
    )
    if tied and ties:
        raise ValueError(
            f"PEFT saves {tied[0].tensor.name} as a copy of a trained tensor, which export cannot "
            "do: load the run with gm.align and call save_pretrained"
        )


def without_folder(manifest: Manifest, replaced: Iterable[Path]) -> ModelFolder:
    """The parts of an export that has no ``--like``, and that would replace these files.

    Raises ``ValueError`` if the files hold tensors of the run's model that the export lacks.
    """
    stored: dict[str, Located] = {}
    for path in replaced:
        with suppress(ProtocolError, OSError):  # a damaged file may be replaced
            stored.update((_modern(one.tensor.name), one) for one in tensors_in(path))
    frozen = {name for name, _ in manifest.untrained}
    names = [*(spec.name for spec in manifest.schema), *sorted(frozen)]
    renamed = _as_stored({name: name for name in names}, stored)
    new = sum(spec.count for spec in manifest.schema if renamed[spec.name] not in stored)
    trained = [stored.pop(renamed[x.name]) for x in manifest.schema if renamed[x.name] in stored]
    rest = {n: one for n, one in stored.items() if not any(_tied(one, old) for old in trained)}
    missing = sorted(name for name in frozen if WEIGHT.search(name) and not MASK.search(name))
    lost = rest.keys() & {renamed[name] for name in frozen}
    # The manifest may not list a tensor. And transformers stores some under other names, which is
    # harmless only if the sizes show that the run holds them all.
    if (trained or missing) and sum(math.prod(one.tensor.shape) for one in rest.values()) != new:
        lost = set(rest)
    if lost:
        raise ValueError(
            f"the export would delete tensors that the run does not hold: "
            f"{shown_names(sorted(lost))}. Export into another folder, and pass this one as --like"
        )
    if missing:
        lack = f"the export lacks the untrained {shown_names(missing)}"
        return ModelFolder(warnings=[f"{lack}; --like MODEL_FOLDER copies such tensors"])
    return ModelFolder()


def _copied_statistics(folder: Path, rest: Collection[str], trained: Sequence[Located]) -> str:
    """A warning if trained batch norms get their statistics from ``folder``; else empty."""
    layers = {one.tensor.name.rpartition(".")[0] for one in trained}
    floats = (name for name in rest if name.endswith(STATISTICS[:2]))
    names = sorted(name for name in floats if name.rpartition(".")[0] in layers)
    if not names:
        return ""
    return (
        f"the run does not hold batch norm's statistics ({shown_names(names)}), so those of "
        f"{folder} are copied. They fit only if a node saved that folder after its training. A run "
        'with buffers="average" holds them'
    )


def _warning(folder: Path, rest: Collection[str], frozen: set[str], stale: set[str]) -> str:
    """A warning about tensors that the export lacks; empty if there are none."""
    if stale:
        return (
            f"tensors of {folder} are left out, because the run's model lacks them or names them "
            f"differently: {shown_names(sorted(stale))}"
        )
    # A stored tensor with an unknown name may be a missing one that transformers renames.
    all_known = all(name in frozen or name.endswith(STATISTICS) for name in rest)
    if all_known and (missing := [one for one in _missing(frozen, rest) if not MASK.search(one)]):
        return f"{folder} lacks the untrained {shown_names(missing)}, so the export does too"
    return ""


def _missing(frozen: set[str], stored: Collection[str]) -> list[str]:
    """The ``frozen`` weights and biases that are not among ``stored``."""
    public = {name for name in frozen if "._" not in f".{name}"}  # MLX saves no private arrays
    return sorted(name for name in public.difference(stored) if name.endswith(("weight", "bias")))


def _weight_files(folder: Path, stem: str) -> list[Path]:
    """The file or shards that ``from_pretrained`` reads; failing that, all safetensors files.

    Raises ``ProtocolError`` if a shard is missing. An outdated index is ignored if other files have
    replaced all of its shards.
    """
    if (whole := folder / f"{stem}.safetensors").exists():
        return [whole]
    index = indexed(folder / f"{stem}.safetensors.index.json")
    listed = sorted(set(index.values()))
    if paths := [path for path in listed if path.exists()]:
        count = len(listed)
    else:
        patterns = (f"{stem}-*-of-*.safetensors", "*.safetensors")
        paths = next(filter(None, (sorted(folder.glob(one)) for one in patterns)), list[Path]())
        counts = (re.search(r"-\d+-of-(\d+)$", path.stem) for path in paths)
        count = min((int(found[1]) for found in counts if found), default=0)
        if index and not count:
            held = {one.tensor.name for path in paths for one in tensors_in(path)}
            if not held.issuperset(index):
                paths, count = list[Path](), len(listed)
    if len(paths) < count:
        raise ProtocolError(
            f"{folder} holds only {len(paths)} of the model's {count} safetensors files: download "
            "or save it again"
        )
    return paths


def indexed(index: Path) -> dict[str, Path]:
    """The shard of each tensor that an index names; empty if it is missing or unreadable."""
    try:
        shards = json.loads(index.read_bytes())["weight_map"]
        return {tensor: index.parent / name for tensor, name in shards.items()}
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return {}


def _other_files(folder: Path) -> dict[Path, Path]:
    return {
        path.relative_to(folder): path
        for path in (*folder.iterdir(), *chain.from_iterable(map(folder.glob, INNER_FILES)))
        if path.is_file() and not path.name.endswith(NOT_COPIED) and path.name != layout.MANIFEST
    }


def _as_stored(names: Mapping[str, str], stored: Collection[str]) -> dict[str, str]:
    """Rewrite the values of ``names`` so that as many as possible are found in ``stored``.

    One prefix is added to all of them, or removed from all that have it. Prefixes differ because a
    model may be trained inside another module, and may be saved with or without its head.
    """
    votes = _votes(names.values(), stored)
    removed, added = max(votes, key=votes.__getitem__)
    found = {key: added + name.removeprefix(removed) for key, name in names.items()}
    if len(set(found.values())) < len(found):
        raise ValueError(f"several tensors of the run would get the same name. {WAY_OUT}")
    return found


def _votes(names: Collection[str], stored: Collection[str]) -> Counter[tuple[str, str]]:
    """By the prefix to remove and the prefix to add, how many ``names`` are then in ``stored``."""
    votes, ours = Counter({("", ""): 0}), set(names)
    for name in names:
        votes.update((prefix, "") for prefix, rest in _splits(name) if rest in stored)
    for name in stored:
        votes.update(("", prefix) for prefix, rest in _splits(name) if prefix and rest in ours)
    return votes


def _refuse_a_frozen_twin(
    manifest: Manifest, renamed: Mapping[str, str], stored: Collection[str]
) -> None:
    """Refuse if a frozen copy of the model, such as a teacher, has taken the stored names."""
    names = [spec.name for spec in manifest.schema]
    found = sum(renamed[name] in stored for name in names)
    if max(_votes(names, stored).values()) > max(found, len(names) / 2):
        raise ValueError(
            "both the trained and the frozen tensors of the run fit the folder of --like, as a "
            f"student and its teacher do. {WAY_OUT} on the trained part"
        )


def _splits(name: str) -> list[tuple[str, str]]:
    cuts = [0, *(index + 1 for index, letter in enumerate(name) if letter == ".")]
    return [(name[:cut], name[cut:]) for cut in cuts]


def _stale(
    rest: Mapping[str, Located], new: Sequence[TensorSpec], frozen: set[str], *, related: bool
) -> set[str]:
    """The names of stored tensors that may be old copies of the ``new`` ones, under other names.

    Such copies exist because transformers renames and fuses the tensors of some models when it
    loads them.

    ``rest`` holds the stored tensors that match no trained tensor. ``new`` lists the trained
    tensors that the folder lacks. ``frozen`` names tensors that are known to be untrained.
    ``related`` says whether any trained tensor was found by its name. Raises ``ValueError`` if the
    folder does not seem to hold the run's model.
    """
    if not new:
        return set()
    sizes = {
        name: math.prod(one.tensor.shape)
        for name, one in rest.items()
        if name not in frozen and not name.endswith(STATISTICS)
    }
    related |= (
        not rest or bool(frozen & rest.keys()) or sum(sizes.values()) == sum(s.count for s in new)
    )
    missing = _missing(frozen, rest) or _moved(frozen - rest.keys(), [rest[x] for x in sizes])
    if related and not missing:
        return set(sizes)
    if related and sizes and all(s.count not in sizes.values() and len(s.shape) < 3 for s in new):
        return set()  # ``new`` is an added head: no stored tensor can be an old copy of it
    lacking = shown_names(missing or [spec.name for spec in new])
    raise ValueError(f"the safetensors files of --like lack the run's {lacking}. {WAY_OUT}")


def _moved(absent: set[str], unknown: Sequence[Located]) -> list[str]:
    """The ``absent`` frozen tensors that may be among the ``unknown``, renamed or in parts."""
    floats = [one.tensor.name for one in unknown if "F" in one.tensor.dtype]
    endings = {name.rpartition(".")[2] for name in floats} - {"inv_freq", "masked_bias"}
    are_experts = any(".experts." in name for name in floats)
    return sorted(
        name
        for name in absent
        if name.rpartition(".")[2] in endings or (are_experts and name.endswith("_proj"))
    )


def _modern(name: str) -> str:
    """The name that transformers gives to a tensor of an old checkpoint."""
    return name.replace("LayerNorm.gamma", "LayerNorm.weight").replace(
        "LayerNorm.beta", "LayerNorm.bias"
    )


def _tied(head: Located, trained: Located) -> bool:
    """Whether ``head`` is a stored copy of a trained embedding. Loading ties the two again."""
    is_head = head.tensor.name.endswith(("lm_head.weight", "decoder.weight", "embed_tokens.weight"))
    return is_head and head.tensor.shape == trained.tensor.shape and head.read() == trained.read()

"""Fingerprints of the tensors of a PyTorch model that a run does not exchange."""

import math
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import batched, chain, islice
from numbers import Integral, Real
from typing import Any

from gradientmail.backend.attributes import named_by, overwritten_by
from gradientmail.backend.fingerprints import (
    INDICES,
    MOMENT,
    MOST_HELD,
    SAMPLED,
    TABLE,
    TRANSIENT,
    VALUES,
    coordinates,
    fingerprints,
    numpy_sample,
    sampled,
)
from gradientmail.backend.torch.chunks import Tensor, torch
from gradientmail.backend.torch.names import Place, is_adapted, is_scripted, modules, places
from gradientmail.backend.torch.shards import is_sharded, local, piece_of
from gradientmail.runtime.signals import ignoring

type Sample = tuple[tuple[int, ...], dict[int, tuple[int, ...]], str]
"""A tensor's shape, its sampled elements, and its dtype.

The sampled elements are a dict from flat index to bit patterns. A complex element has two.
"""

type Test = Callable[[Tensor], bool]

_STATISTIC = re.compile(r"running|moving|(^|_)ema(_|$)|^(weight\w*)?_[uv]$")
"""Matches the names of buffers that training changes: averages, and spectral norm's vectors."""
_RANDOM_FACTOR = re.compile(r"(^|\.)(lora_embedding_B|hada_(?!w2_b)\w+|lokr_(w1_b|[wt]2\w*))\.ref$")
"""Matches the parameters of TRL's reference adapter that are multiplied by one of zeros."""
_SOURCE = re.compile(r"(\w+)_(orig|raw|bar|g|mu|loc)")
"""Matches the name of a parameter from which a module computes an attribute. Group 1 is that
attribute's name. Pruning, weight and spectral norm, weight drop and Bayesian layers use them."""
_COPYING = re.compile(
    r"(ToCopy|Clone|Mul|Div|Add|Sub|Neg|(Unsafe)?View|(Reshape)?Alias|Unsqueeze|Squeeze|Expand|"
    r"Repeat|T|Transpose|Permute|Flip|Roll|Index|(Index)?Select|Slice|Split\w*|Unbind|Cat|Stack|"
    r"AsStrided|Gather|Unfold|Diag\w*|Tri[lu]|ConstantPadNd|Normal|Uniform|Zero|Fill)Backward"
    r"|torch::autograd::Copy"
)
"""Matches the names of autograd's operations that move, scale, rearrange or fill tensors."""


def fingerprints_of(model: object, known: Iterable[Tensor]) -> dict[str, str]:
    """Fingerprints of the parameters, buffers and tensor attributes that are not in ``known``.

    Leaves out counters, statistics, sharded tensors, and views of ``known`` tensors. If reading a
    tensor raises any error, the tensor is skipped too: a model may hold anything, and the
    fingerprints only serve a warning.
    """
    found: dict[str, str] = {}
    exchanged = list(known)
    whole = {_memory(one) for one in exchanged if _fills_its_storage(one)}
    registered = {id(place.tensor) for place in places(model, "parameter")}
    others = _others(model, set(map(id, exchanged)), registered)
    for name, tensor in chain(others, _unregistered(model, registered)):
        if not is_sharded(tensor) and _memory(tensor) not in whole:
            with ignoring(Exception):
                for key, x in _dense_parts(name, tensor).items():
                    found |= fingerprints(key, x.shape, _patterns(x, sampled(x.numel())), x.dtype)
    return found


def watch_saved(model: object, exchanged: Sequence[Place]) -> Callable[[], dict[str, bool]]:
    """Return the ``Parameters.saved_locally`` of a model with these ``exchanged`` buffers.

    Some changes show in no fingerprint. Such a buffer is left out until it changes, and then counts
    as a new buffer.
    """
    averaged = {one.name for one in exchanged}
    unchanged = dict(chain(_watch_integers(model, exchanged), _watch_ties(model, exchanged)))
    frozen = [place for place in places(model, "parameter") if not place.tensor.requires_grad]
    first = {place.name: _shape(place.tensor) for place in places(model, "buffer")}
    holders = list(_compared(model))  # a module keeps its name here if it is wrapped later
    adapters = _adapter_dicts(holders)
    filled = {name for name, _, _ in _own_parameters(holders)}

    def saved() -> dict[str, bool]:
        found = {one.name: one.tensor.requires_grad for one in frozen if one.tensor is not None}
        found |= dict.fromkeys(_late_statistics(model, {id(one) for _, one in holders}), False)
        found |= {
            name: False
            for name, key, tensor in _own_parameters(holders)
            if name not in filled and not tensor.requires_grad and not TABLE.search(key)
            if key not in ("weight", "bias") and name.removesuffix("_orig") not in filled
        }
        return found | {
            prefix + key: False
            for prefix, module in holders
            for key, tensor in module._buffers.items()  # noqa: SLF001
            if tensor is not None and prefix + key not in averaged
            if id(module) not in adapters or prefix + key in first
            if is_scripted(module) or key not in module._non_persistent_buffers_set  # noqa: SLF001
            if not TABLE.search(key) or _shape(tensor) in _usual(module, first.get(prefix + key))
            if prefix + key not in unchanged or _fails(unchanged[prefix + key], tensor)
        }

    return saved


def _adapter_dicts(holders: Sequence[tuple[str, Any]]) -> set[int]:
    """The ``id`` of each dict in a layer of PEFT. Those gain a tensor with every new adapter."""
    children = (pair for _, one in holders if is_adapted(one) for pair in one.named_children())
    return {id(child) for name, child in children if name != "base_layer"}


def _own_parameters(holders: Sequence[tuple[str, Any]]) -> Iterator[tuple[str, str, Tensor]]:
    """The name, key and tensor of each parameter. PEFT's dicts of adapters are left out."""
    adapters = _adapter_dicts(holders)
    for prefix, module in holders:
        for key, tensor in module._parameters.items():  # noqa: SLF001
            if tensor is not None and id(module) not in adapters:
                yield prefix + key, key, tensor


def _watch_integers(model: object, exchanged: Sequence[Place]) -> Iterator[tuple[str, Test]]:
    """For each integer buffer that may be a statistic, its name and a test that it is none so far.

    A scalar beside an exchanged buffer may be the count that belongs to a sum. Any other scalar
    matters only once it is a float, as after ``x = 0.9 * x + 0.1 * y`` from ``torch.tensor(0)``.
    A quantizer's ``zero_point`` belongs to the exchanged scale beside it.
    """
    tables = {id(one.table) for one in exchanged}

    def is_unchanged(first: object, may_count: bool, now: Tensor) -> bool:
        return local(now).tolist() == first or (may_count and not now.is_floating_point())

    for one in places(model, "buffer"):
        x = one.tensor
        if x.is_floating_point() or one.key == "num_batches_tracked":
            continue
        with ignoring(Exception):
            is_offset = one.key == "zero_point" and id(one.table) in tables and x.dim() == 1
            if not x.dim() or is_offset or (_STATISTIC.search(one.key) and x.numel() <= SAMPLED):
                may_count = not x.dim() and id(one.table) not in tables
                yield one.name, partial(is_unchanged, local(x).tolist(), may_count)


def _watch_ties(model: object, exchanged: Sequence[Place]) -> Iterator[tuple[str, Test]]:
    """For each further name of an exchanged buffer, a test that it still has the same values."""
    owners = {id(one.tensor): one for one in exchanged}

    def is_tied(owner: Place, now: Tensor) -> bool:
        return now is owner.tensor or torch.equal(local(now), local(owner.tensor))

    for prefix, module in _compared(model):
        for key, tensor in module._buffers.items():  # noqa: SLF001
            if owner := owners.get(id(tensor)):
                yield prefix + key, partial(is_tied, owner)


def _fails(test: Test, tensor: Tensor) -> bool:
    """Whether ``tensor`` can be read, and fails ``test``."""
    with ignoring(Exception):
        return not test(tensor)
    return False


def _usual(module: Any, first: tuple[int, ...] | None) -> list[tuple[int, ...]]:
    """The shapes in which a buffer is no constant table: its first, and those of a pruning mask."""
    weights = (_shape(one) for one in module._parameters.values() if one is not None)  # noqa: SLF001
    return [] if first is None else [first, *weights]


def _shape(tensor: Tensor) -> tuple[int, ...]:
    return () if torch.nn.parameter.is_lazy(tensor) or tensor.is_nested else tuple(tensor.shape)


def _late_statistics(model: object, known: Container[int]) -> Iterator[str]:
    """The probable statistics of modules whose ``id`` is not ``known``.

    A new module with parameters is skipped, with all its parts. It is frozen, like a network that
    judges the outputs.
    """
    frozen: tuple[str, ...] = ()
    for prefix, module in _compared(model):
        if id(module) in known or is_scripted(module) or prefix.startswith(frozen):
            continue
        if isinstance(module, torch.nn.ParameterDict):
            keys = (key for key, one in module.named_parameters() if not one.requires_grad)
            yield from (prefix + key for key in keys if MOMENT.search(key))
        elif list(module.parameters()):
            frozen += (prefix,)
        else:
            saved = module._buffers.keys() - module._non_persistent_buffers_set  # noqa: SLF001
            filled = (key for key in saved if module._buffers[key] is not None)  # noqa: SLF001
            yield from (prefix + key for key in filled if MOMENT.search(key))


def _dense_parts(name: str, tensor: Tensor) -> dict[str, Tensor]:
    if tensor.layout == torch.strided:
        return {name: tensor.dequantize() if tensor.is_quantized else tensor}
    sparse = tensor.detach().to_sparse_coo().coalesce()
    return {name + VALUES: sparse.values(), name + INDICES: sparse.indices()}


def sharded_samples(model: object, frozen: Container[str]) -> dict[str, Sample]:
    """For each sharded parameter in ``frozen``, its sampled elements in this process's shard."""
    found: dict[str, Sample] = {}
    compared = {prefix + key for prefix, one in _compared(model) for key in one._parameters}  # noqa: SLF001
    for place in places(model, "parameter"):
        if is_sharded(place.tensor) and place.name in frozen and place.name in compared:
            with ignoring(Exception):
                found[place.name] = _sample(place.name, place.tensor)
    return found


def sharded_constants(model: object, averaged: Container[str]) -> dict[str, Sample]:
    """Like ``sharded_samples``, for tensor attributes and buffers that are not ``averaged``."""
    found: dict[str, Sample] = {}
    known = [place.tensor for place in places(model, "parameter")]
    registered = set(map(id, known))
    known += [place.tensor for place in places(model, "buffer") if place.name in averaged]
    viewed = {_memory(local(one)) for one in known} - {0}  # 0 is the address of any empty shard
    for name, tensor in _others(model, set(map(id, known)), registered):
        if is_sharded(tensor) and _memory(local(tensor)) not in viewed:
            with ignoring(Exception):
                found[name] = _sample(name, tensor)
    return found


def joined_fingerprints(samples: Sequence[Mapping[str, Sample]]) -> dict[str, str]:
    """Join all processes' ``samples`` into fingerprints. Skip a tensor with incomplete samples."""
    found: dict[str, str] = {}
    for name, (shape, _, dtype) in samples[0].items():
        with suppress(KeyError):
            held = {at: bits for one in samples for at, bits in one[name][1].items()}
            values = [bits for at in sampled(math.prod(shape)) for bits in held[at]]
            found |= fingerprints(name, shape, values, dtype)
    return found


def unequal_samples(samples: Sequence[Mapping[str, Sample]]) -> set[str]:
    """The tensors of which two processes hold the same element with different values."""
    unequal: set[str] = set()
    for name in samples[0]:
        first: dict[int, tuple[int, ...]] = {}
        held = (item for one in samples if name in one for item in one[name][1].items())
        if any(first.setdefault(at, bits) != bits for at, bits in held):
            unequal.add(name)
    return unequal


def _sample(name: str, tensor: Tensor) -> Sample:
    flat = torch.tensor(sampled(tensor.numel()), dtype=torch.int64, device="cpu")
    inside, within = torch.ones_like(flat, dtype=torch.bool), torch.zeros_like(flat)
    indices = torch.unravel_index(flat, tensor.shape)
    for index, start, size in zip(indices, *piece_of(name, tensor), strict=True):
        inside &= (start <= index) & (index < start + size)
        within = within * size + index - start
    patterns = batched(_patterns(local(tensor), within[inside].tolist()), 1 + tensor.is_complex())
    held = dict(zip(flat[inside].tolist(), patterns, strict=True))
    return tuple(tensor.shape), held, str(tensor.dtype)


def _compared(model: object) -> Iterator[tuple[str, Any]]:
    """Yield each module with its prefix, except those that do not affect the model's output.

    These are TorchMetrics' metrics, and modules that PEFT has replaced by a trained copy. TRL's
    reference adapter is skipped in part: its random half has no effect while the other is zero.
    """
    replaced: tuple[str, ...] = ()
    for prefix, _, module in modules(model):
        if module._modules.get("modules_to_save"):  # noqa: SLF001
            replaced += (f"{prefix}original_module.",)
        if f".{prefix}".endswith(".lora_A.ref."):
            continue
        is_metric = any(base.__module__ == "torchmetrics.metric" for base in type(module).__mro__)
        if not is_metric and not prefix.startswith(replaced):
            yield prefix, module


def _others(
    model: object, seen: set[int], registered: Container[int]
) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters, buffers and tensor attributes whose ``id`` is not in ``seen``."""
    for prefix, module in _compared(model):
        parameters, buffers = module._parameters, module._buffers  # noqa: SLF001
        for key, tensor in (*parameters.items(), *buffers.items(), *_attributes(module).items()):
            if tensor is None or id(tensor) in seen or _is_result(module, key):
                continue
            if _RANDOM_FACTOR.search(prefix + key):
                continue
            with ignoring(Exception):
                if key in buffers:
                    is_compared = not _changes(module, key, tensor)
                else:
                    is_compared = key in parameters or _is_constant(module, key, tensor, registered)
                if is_compared:
                    seen.add(id(tensor))
                    yield prefix + key, tensor


def _unregistered(model: object, registered: Container[int]) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors that ``_others`` skips: scalars, NumPy arrays, and those in containers."""
    found = list(_compared(model))
    read = named_by("forward", (module for _, module in found))
    seen = {
        _memory(one): one
        for _, module in found
        for one in (*module._parameters.values(), *module._buffers.values())  # noqa: SLF001
        if one is not None
    }
    for _, module in found:
        for one in _attributes(module).values():
            with ignoring(Exception):
                if one.dim() and not (one.requires_grad and one.is_leaf):
                    seen[_memory(one)] = one
    usual = vars(torch.nn.Module())
    for prefix, module in found:
        for key, value in vars(module).items():
            if key in usual or TRANSIENT.search(key) or _is_result(module, key):
                continue
            if key not in read and numpy_sample(value) is None:
                continue
            with ignoring(Exception):
                for name, one in islice(_held(prefix + key, value, seen), MOST_HELD):
                    is_counter = not (one.dim() or one.is_floating_point())
                    is_constant = one.is_leaf or _is_copy(one, registered)
                    if is_constant and not is_counter and _memory(one) not in seen:
                        seen[_memory(one)] = one  # kept alive, so that its address is not reused
                        yield name, one


def _held(
    name: str, value: object, seen: Container[int], depth: int = 3
) -> Iterator[tuple[str, Tensor]]:
    """The tensors in nested lists, tuples and dicts, and the constants of modules in them.

    A NumPy array becomes a tensor, unless it is a view of a storage in ``seen``.
    """
    if isinstance(value, torch.nn.Module):
        value = dict[str, Tensor](value.named_parameters()) | {
            f"{prefix}.{key}".lstrip("."): one
            for prefix, module in value.named_modules()
            for key, one in module.named_buffers(recurse=False)
            if not torch.nn.parameter.is_lazy(one)
            if not (_changes(module, key, one) or _is_result(module, key))
        }
    if isinstance(value, Tensor) and not torch.nn.parameter.is_lazy(value):
        yield name, value
    elif (sample := numpy_sample(value)) is not None:
        if _memory(_owner(value)) not in seen:
            yield name, torch.from_numpy(sample)
    elif depth and isinstance(value, (dict, list, tuple)):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in islice(items, MOST_HELD):
            if shown := _shown(key):
                yield from _held(f"{name}[{shown}]", item, seen, depth - 1)


def _shown(key: object) -> str:
    """A dict's key as it reads on every node; empty if it has no such form."""
    if key is None or isinstance(key, str | int):
        return repr(key)
    if isinstance(key, Real):
        return repr(int(key) if isinstance(key, Integral) else float(key))
    if isinstance(key, Enum):
        return repr(key.name)
    if isinstance(key, tuple) and all(parts := [_shown(one) for one in key]):
        return f"({', '.join(parts)})"
    return ""


def _owner(array: Any) -> Any:
    """The object whose memory a NumPy array uses. After ``Tensor.numpy``, that is a tensor."""
    while not isinstance(array, Tensor) and getattr(array, "base", None) is not None:
        array = array.base
    return array


def _memory(tensor: Tensor) -> int:
    """Identify the tensor's storage by a number, which is the same for all its views."""
    with ignoring(Exception):
        return tensor.untyped_storage().data_ptr()
    return id(tensor)


def _fills_its_storage(tensor: Tensor) -> bool:
    """Whether all other tensors in the same storage are views of this one."""
    with ignoring(Exception):
        storage = tensor.untyped_storage()
        return bool(storage.data_ptr()) and tensor.nbytes == storage.nbytes()
    return False


def _changes(module: Any, key: str, buffer: Tensor) -> bool:
    """Whether a buffer looks like a counter or a statistic, which differ after any training."""
    if type(module).__module__.startswith("torch.ao.quantization"):  # an observer
        return True
    if not buffer.is_floating_point():
        return not buffer.dim()
    if key in module._non_persistent_buffers_set:  # noqa: SLF001
        # If the module also holds ``original_<key>``, it recomputes this buffer (dynamic RoPE).
        others = {*module._buffers.keys(), *vars(module)} - {key}  # noqa: SLF001
        return any(name.replace("original_", "") == key for name in others)
    return not buffer.dim() or bool(_STATISTIC.search(key))


def _is_result(module: Any, key: str) -> bool:
    """Whether the module's forward pass overwrites this attribute or buffer.

    That includes ``_flat_weights``, in which an RNN caches its weights.
    """
    if key in module._parameters:  # noqa: SLF001
        return False
    return key == "_flat_weights" or key in overwritten_by("forward", type(module))


def _scripted_attributes(module: Any) -> dict[str, Tensor]:
    """The plain tensor attributes in a scripted module, except those that its methods assign."""
    found: dict[str, Tensor] = {}
    for prefix, part in module.named_modules():
        with ignoring(Exception):  # PyTorch has no public way to list them
            held = torch._C._jit_debug_module_iterators(part._c)["named_attributes"]  # type: ignore[attr-defined]  # noqa: SLF001
            code = "".join(part._c._get_method(name).code for name in part._c._method_names())  # noqa: SLF001
            for key, one in held:
                is_registered = key in part._parameters or key in part._buffers  # noqa: SLF001
                if isinstance(one, Tensor) and not (is_registered or f"self.{key} =" in code):
                    found[f"{prefix}.{key}".lstrip(".")] = one
    return found


def _attributes(module: Any) -> dict[str, Tensor]:
    """The module's plain tensor attributes."""
    if is_scripted(module):
        return _scripted_attributes(module._scripted_module)  # noqa: SLF001
    return {key: one for key, one in vars(module).items() if isinstance(one, Tensor)}


def _is_constant(module: Any, key: str, tensor: Tensor, registered: Container[int]) -> bool:
    """Whether an attribute has dimensions, and does not follow from the model's parameters.

    For example, a pruned module computes ``weight`` from the parameter ``weight_orig``.
    """
    sources = filter(None, map(_SOURCE.fullmatch, module._parameters.keys()))  # noqa: SLF001
    if key in {"_example_input_array", *(found[1] for found in sources)}:
        return False  # the first is Lightning's example input, which is often random
    return bool(tensor.dim()) and (not tensor.requires_grad or _is_copy(tensor, registered))


def _is_copy(tensor: Tensor, registered: Container[int]) -> bool:
    """Whether the tensor is a moved, scaled or rearranged copy of parameters that the model lacks.

    For example, ``nn.Parameter(x).to("cuda")`` returns such a tensor, which is never registered.
    ``registered`` holds the ``id`` of each parameter of the model.
    """
    try:
        pending = [tensor.grad_fn]
    except RuntimeError:  # a view whose base has been written since
        return False
    seen = set[object]()
    while pending:
        operation = pending.pop()
        if operation is not None and _COPYING.match(operation.name()):
            inputs = {one for one, _ in operation.next_functions if one is not None} - seen
            seen |= inputs
            pending += inputs
        elif (leaf := getattr(operation, "variable", None)) is None or id(leaf) in registered:
            return False
    return True


def _patterns(tensor: Tensor, indices: list[int]) -> list[int]:
    x = tensor.detach().reshape(-1) if tensor.is_contiguous() else tensor.detach()
    at = torch.tensor(coordinates(x.shape, indices), dtype=torch.int64, device=x.device)
    some = x[tuple(at)]
    if some.is_complex():
        some = torch.view_as_real(some).reshape(-1)
    if some.is_floating_point():
        some = some.to(torch.bfloat16).view(torch.int16)
    return some.to("cpu", torch.int64).tolist()

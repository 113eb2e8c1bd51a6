"""Describes a model's frozen parameters, and finds those that show another base model.

| a frozen parameter differs by more than rounding, and  | the node         |
|--------------------------------------------------------|------------------|
| training has changed it, so that the run's state has it | loads the run's |
| so does most of a base that outweighs the trained part  | is refused      |
| the run holds it: see ``session/constants.py``          | loads the run's |
| the run does not hold it                                | is refused      |

Weights that look newly initialized are no base model to a node that states a change of ``seed``.
"""

import base64
import json
import math
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from gradientmail.algorithm.fine_tuning import FROZEN
from gradientmail.backend.base import Parameters
from gradientmail.backend.constants import Constant, is_float
from gradientmail.backend.state import Values, array_over
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Manifest
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.features.admission.jobs import Job
from gradientmail.features.admission.upgrade import frozen as upgrade
from gradientmail.features.model_state.stored_constants import read_constants
from gradientmail.features.model_state.transfers import download_state
from gradientmail.utils.buffers import HOST
from gradientmail.utils.clock import inline

MOST_TENSORS = 2048
"""Of a model with more frozen parameters, this many are described."""
HELD_BYTES = 16 * 2**20
"""A run holds all frozen tensors and buffers if together they have at most this size."""
SMALL_BYTES = 2**16
"""Otherwise it holds those of at most this size, and the larger ones that look random."""
ROUNDING = 0.01
"""The relative difference that rounding explains. One step of bfloat16 is up to 0.8 %."""
EQUAL_FLOATS = 1 / 2
EQUAL_CODES = 1 / 4
"""Two tensors are alike if this share of their elements is equal. Rounding before a quantization
changes up to a fifth of the codes, and unrelated tensors have about 1 % of their bytes in common.
"""
FLOAT = "float"

type Frozen = dict[str, tuple[str, ...]]
"""A ``Row`` for each frozen parameter, by name."""


class Row(NamedTuple):
    """The stored description of a frozen parameter."""

    shape: str
    kind: str
    """``float``, or the dtype of a tensor of codes, with the subclass that has packed them."""
    roles: str
    """Words: ``base`` if the frozen parameters outweigh the trained ones; ``held`` by the run;
    ``random`` if it looks newly initialized."""
    hashes: str
    """Those of the manifest, for a run whose description has no samples."""
    sample: str
    """Sampled elements as bfloat16, in Base64. An integer is reduced to its lowest byte."""


def describe_frozen(parameters: Parameters) -> Frozen:
    """Describe the model's frozen parameters. Call it before the model gets the run's weights."""
    constants = parameters.constants()
    held = to_hold(constants, parameters)
    frozen = {name: one for name, one in constants.items() if one.is_parameter and one.elements}
    trained = sum(spec.count for spec in parameters.schema)
    is_base = sum(one.elements for one in frozen.values()) > FROZEN * trained
    fingerprints: Mapping[str, str] = parameters.fingerprints() if frozen else {}
    described: Frozen = {}
    for name in sorted(frozen)[:: len(frozen) // MOST_TENSORS + 1]:
        constant = frozen[name]
        roles = ["base"] * is_base + ["held"] * (name in held) + ["random"] * constant.is_random
        row = Row(
            shape=str(list(constant.shape)),
            kind=FLOAT
            if is_float(constant.dtype)
            else f"{constant.dtype} {constant.packing}".strip(),
            roles=" ".join(roles),
            hashes=upgrade.hashes_of(fingerprints, name),
            sample=_encoded(constant),
        )
        described[name] = tuple(row)
    return described


def to_hold(constants: Mapping[str, Constant], parameters: Parameters) -> set[str]:
    """Choose the tensors that a run stores: those that may differ, but no large base model.

    Quantized parameters are left out, since their scales may be kept anywhere.
    """
    usable = {name: one for name, one in constants.items() if not one.is_quantized}
    if sum(one.nbytes for one in usable.values()) <= HELD_BYTES:
        return set(usable)

    def smallest(names: Iterable[str], room: int) -> set[str]:
        chosen = set[str]()
        for name in sorted(names, key=lambda name: (usable[name].nbytes, name)):
            room -= usable[name].nbytes
            if room >= 0:
                chosen.add(name)
        return chosen

    small = {name for name, one in usable.items() if one.nbytes <= SMALL_BYTES}
    random = {name for name, one in usable.items() if one.is_random} - small
    buffers = {name for name in random if not usable[name].is_parameter}
    room = max(HELD_BYTES, FROZEN * sum(spec.nbytes for spec in parameters.schema))
    return smallest(small, HELD_BYTES) | smallest(random - buffers, room) | buffers


async def other_base(
    own: Job,
    run: Job,
    exchange: Exchange,
    manifest: Manifest,
    commit_log: CommitLog,
    *,
    has_other_seed: bool,
) -> list[str]:
    """Return the frozen parameters that show another base model; none if the node may join.

    It reads the mailbox only if the descriptions alone would refuse the node.
    """
    if not refused(own.frozen, run.frozen, has_other_seed=has_other_seed):
        return []
    payloads = PayloadCache(exchange.mailbox, offload=inline, take=HOST.take)
    state = await download_state(manifest, commit_log, payloads)
    held = await read_constants(exchange.mailbox)
    changed = state.digests if state else ()
    return refused(own.frozen, run.frozen, changed, held or (), has_other_seed=has_other_seed)


def refused(
    ours: Frozen,
    theirs: Frozen,
    changed: Container[str] = (),
    held: Container[str] = (),
    *,
    has_other_seed: bool = False,
) -> list[str]:
    """Apply the module's table, given the tensors that training has ``changed`` and those ``held``.

    A hash is weak evidence. So a description without samples refuses only another base model: a
    smaller part may be a teacher that training has changed, in a run that does not hold it.
    """
    rows = {name: Row(*row) for name, row in ours.items() if name in theirs and name not in changed}
    verdicts = {name: _differs(row, theirs[name]) for name, row in rows.items()}
    counts = {name: math.prod(json.loads(row.shape)) for name, row in rows.items()}
    compared = sum(counts[name] for name, verdict in verdicts.items() if verdict is not None)
    differing = [name for name, verdict in verdicts.items() if verdict]
    is_most = sum(counts[name] for name in differing) > compared / 2
    drawn = sum(counts[name] for name in differing if "random" in rows[name].roles)
    is_redrawn = has_other_seed and drawn > compared / 2
    if is_most and "base" in rows[differing[0]].roles and not is_redrawn:
        return differing

    def is_lacking(name: str) -> bool:
        row = _row(theirs[name])
        return name not in held and row is not None and "held" not in row.roles

    return list(filter(is_lacking, differing))


def _row(stored: tuple[str, ...]) -> Row | None:
    return Row(*stored) if len(stored) == len(Row._fields) else None


def _differs(own: Row, stored: tuple[str, ...]) -> bool | None:
    """Whether two tensors differ by more than rounding; None if they cannot be compared.

    One with another shape or kind is sized for its machine, or quantized there.
    """
    theirs = _row(stored)
    if theirs is None:
        return upgrade.differs_by_hashes(own.shape, own.hashes, stored)
    if (own.shape, own.kind) == (theirs.shape, theirs.kind):
        with suppress(ValueError):  # the description is damaged
            return _are_unlike(_decoded(own.sample), _decoded(theirs.sample), own.kind)
    return None


def _are_unlike(ours: Values, theirs: Values, kind: str) -> bool:
    import numpy as np

    # Zeros that both have, as after pruning, show nothing.
    is_telling = np.isfinite(ours) & np.isfinite(theirs) & ((ours != 0) | (theirs != 0))
    if not is_telling.any():
        return False
    ours = ours[is_telling]
    theirs = theirs[is_telling]
    if kind != FLOAT:
        return bool(np.mean(ours == theirs) < EQUAL_CODES)
    # An element near zero may be the rounded sum of larger ones, as in a merged adapter.
    sizes = np.maximum(abs(theirs), np.median(abs(theirs)))
    return bool(np.mean(abs(ours - theirs) <= ROUNDING * sizes) < EQUAL_FLOATS)


def _encoded(constant: Constant) -> str:
    import ml_dtypes
    import numpy as np

    with np.errstate(all="ignore"):
        values = constant.sample % 256 if "int" in constant.dtype else constant.sample
        return base64.b64encode(values.astype(ml_dtypes.bfloat16).tobytes()).decode()


def _decoded(sample: str) -> Values:
    import numpy as np

    data = base64.b64decode(sample)
    with np.errstate(all="ignore"):
        return array_over(data, "bfloat16", (len(data) // 2,)).astype(np.float64)

"""Gives all nodes of a run the same frozen tensors and buffers, as DDP's broadcast does.

A script need not seed them, and the node that has drawn them may be gone when the next one joins.
So the first node stores those that may differ, and each later one loads those that do.
"""

from collections.abc import Callable, Container, Coroutine, Mapping
from typing import Any

from gradientmail.backend.base import Parameters
from gradientmail.backend.constants import Constant, is_float
from gradientmail.backend.fingerprints import differing
from gradientmail.backend.state import State, Values
from gradientmail.events.base import shown_names
from gradientmail.events.reporting import inform, logger
from gradientmail.events.spelling import as_user_writes, changes_as_user_writes
from gradientmail.features.admission.frozen import ROUNDING, to_hold
from gradientmail.features.model_state.keys import CONSTANTS
from gradientmail.features.model_state.stored_constants import read_constants, store_constants
from gradientmail.node.running_node import JobNode

type Call = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine on the node's background thread, and returns its result."""

LARGEST_FLOAT16 = 65504.0
_LOCAL = 'buffers="local"'


def share_constants(node: JobNode, call: Call, *, states_change: bool) -> None:
    """Store this node's constants or load the run's. Call it before the node's first step.

    A node that ``states_change`` replaces the run's values, except in newly drawn layers.
    """
    if node.shared_state.model_state.is_local:
        return
    parameters = node.checkpoint.parameters
    model_state = node.learner.model_state
    mailbox = node.syncer.exchange.mailbox
    constants = {
        name: constant
        for name, constant in parameters.constants().items()
        if name not in model_state.names
    }
    held: State | None = call(read_constants(mailbox)) if constants else None
    names = sorted(to_hold(constants, parameters))
    is_unfinished = not node.job.length.is_reached
    if held is not None and states_change:
        drawn = {_layer_of(name) for name, constant in constants.items() if constant.is_random}
        others = _differing(parameters, constants, held)
        edited = [name for name in others if _layer_of(name) not in drawn]
        held = {**held, **parameters.read_state(edited)}
        if edited and is_unfinished:
            call(mailbox.delete([CONSTANTS]))
            call(store_constants(mailbox, held))
            inform(f"this node has changed the run's values of {shown_names(edited)}")
    if held is None and names and is_unfinished:
        if call(store_constants(mailbox, parameters.read_state(names))):
            logger.info(
                "the run holds this node's %s for the other nodes, unless %s",
                shown_names(names),
                as_user_writes(_LOCAL),
            )
        else:
            held = call(read_constants(mailbox))
    model_state.adopt(to_load(parameters, constants, held or {}))

    # Quantized weights depend on the precision that they were loaded in, and are compared already.
    codes = (name for name, constant in constants.items() if constant.is_quantized)
    manifest = node.run.manifest
    _tell_of_own(parameters, dict(manifest.untrained), {*model_state.names, *(held or ()), *codes})


def _layer_of(name: str) -> str:
    """The module that holds a tensor. A bias is too small to look random by itself."""
    return name.rpartition(".")[0] or name


def to_load(parameters: Parameters, constants: Mapping[str, Constant], held: State) -> State:
    """Return the ``held`` arrays from which the model's differ, and log them."""
    names = _differing(parameters, constants, held)
    if names:
        inform(
            f"this node loads the run's values of {shown_names(names)}, which are not trained and "
            f"differ from its own. To keep its own, pass {as_user_writes(_LOCAL)}. To change the "
            f"run's, pass {changes_as_user_writes(['frozen'])}"
        )
    return {name: held[name] for name in names}


def _differing(parameters: Parameters, constants: Mapping[str, Constant], held: State) -> list[str]:
    """Return the names of the ``held`` arrays from which the model's differ by more than rounding.

    A tensor with another shape or kind is sized for its machine, or quantized there, and stays.
    """
    names = [
        name
        for name, array in held.items()
        if name in constants and constants[name].shape == array.shape
        if is_float(constants[name].dtype) == is_float(array.dtype.name)
    ]
    own = parameters.read_state(names) if names else dict[str, Values]()
    return sorted(name for name in names if _differs(own[name], held[name]))


def _differs(own: Values, held: Values) -> bool:
    import numpy as np

    if not is_float(held.dtype.name):
        return not np.array_equal(own, held, equal_nan=True)
    # A mask holds the lowest number of its dtype, which float16 may lack.
    limit = LARGEST_FLOAT16 if "float16" in (own.dtype.name, held.dtype.name) else np.inf
    with np.errstate(all="ignore"):
        own = own.astype(np.float32).clip(-limit, limit)
        held = held.astype(np.float32).clip(-limit, limit)
        sizes = abs(held[np.isfinite(held)])
        usual = np.median(sizes) if sizes.size else 0.0
        return not np.allclose(own, held, 2 * ROUNDING, 2 * ROUNDING * usual, equal_nan=True)


def _tell_of_own(parameters: Parameters, hashes: Mapping[str, str], known: Container[str]) -> None:
    """Log the tensors that the run does not hold, and whose ``hashes`` are not its creator's.

    They may be a cache, a plain attribute of a module, or the rows of added tokens.
    """
    others = differing(parameters.fingerprints(), hashes)
    if names := [name for name in others if name not in known]:
        inform(
            f"this node keeps its own values of {shown_names(names)}, which are not those of "
            "the run's creator. If the model's output depends on them, seed them"
        )

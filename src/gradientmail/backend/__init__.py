"""One backend per framework: it reads and writes models, and knows where to compute a round.

A backend and its framework are imported on first use: when a model of that framework is passed, or
when the backend is imported by name, as in ``from gradientmail.backend import NumpyBackend``. To
choose a backend yourself, pass it to ``Session`` as ``backend=``. Any backend works with any model
that a session accepts.
"""

import sys
from collections.abc import Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any

from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.tree import Tree

if TYPE_CHECKING:
    from gradientmail.backend.jax import JaxBackend  # noqa: F401
    from gradientmail.backend.keras import KerasBackend  # noqa: F401
    from gradientmail.backend.mlx import MlxBackend
    from gradientmail.backend.numpy.backend import NumpyBackend
    from gradientmail.backend.torch.backend import TorchBackend, TorchDeviceBackend

# Without JaxBackend and KerasBackend, so that ``import *`` does not need their frameworks.
__all__ = [
    "Backend",
    "MlxBackend",
    "NumpyBackend",
    "Parameters",
    "TorchBackend",
    "TorchDeviceBackend",
    "backend_for",
]

_BACKEND_MODULES = {
    "JaxBackend": "gradientmail.backend.jax",
    "KerasBackend": "gradientmail.backend.keras",
    "MlxBackend": "gradientmail.backend.mlx",
    "NumpyBackend": "gradientmail.backend.numpy",
    "TorchBackend": "gradientmail.backend.torch",
    "TorchDeviceBackend": "gradientmail.backend.torch.backend",
}
"""The module of each backend."""

_BACKEND_BY_PACKAGE = {
    "torch": "TorchBackend",
    "mlx": "MlxBackend",
    "flax": "JaxBackend",
    "keras": "KerasBackend",
}
"""Maps the package that defines a model's class to the backend for that model."""


def __getattr__(name: str) -> Any:
    """Import a backend. Raises ``MissingExtra`` if its framework is not installed."""
    if name not in _BACKEND_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_BACKEND_MODULES[name]), name)


def backend_for(model: object) -> Backend:
    """Choose a backend by the package that defines the class of ``model``, or a base class.

    A mapping that holds a NumPy array gets ``NumpyBackend``. Only the model's own framework is
    imported. Raises ``TypeError`` for an unsupported model.
    """
    if isinstance(model, Tree):
        return __getattr__("JaxBackend")()
    for base in type(model).__mro__:
        package = base.__module__.partition(".")[0]
        if package in _BACKEND_BY_PACKAGE:
            return __getattr__(_BACKEND_BY_PACKAGE[package])()
    if isinstance(model, Mapping) and any(map(_is_numpy_value, model.values())):
        return __getattr__("NumpyBackend")()
    raise TypeError(
        "a model is a torch.nn.Module, an mlx.nn.Module, a keras.Model, a flax.nnx.Module, a "
        "gm.Tree(pytree) of JAX or a dict of NumPy arrays, not a "
        f"{_class_name(model)}{_describe_values(model)}"
    )


def _is_numpy_value(value: object) -> bool:
    """Whether ``value`` is a NumPy array or scalar. Does not import NumPy."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray | numpy.generic)


def _describe_values(model: object) -> str:
    """For an error message: the types of the values in ``model``, if it is a mapping."""
    if not isinstance(model, Mapping):
        return ""
    kinds = sorted({_class_name(value) for value in model.values()})
    return f" of {', '.join(kinds[:3])}" if kinds else " that is empty"


def _class_name(value: object) -> str:
    """The qualified name of the value's class, such as ``dict`` or ``torch.Tensor``."""
    kind = type(value)
    package = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    return f"{package}{kind.__qualname__}"

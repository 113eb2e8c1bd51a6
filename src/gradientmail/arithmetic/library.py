"""``ArrayLibrary``: gives NumPy, PyTorch and MLX one vocabulary for the formulas."""

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

type Array = Any
"""An array of any library, such as a ``torch.Tensor`` or a ``numpy.ndarray``."""


class ArrayLibrary:
    """The ``xp`` of the formulas. A subclass overrides the functions that its library lacks.

    Any other name is looked up in the library's module: ``abs``, ``where``, ``float32`` and so on.
    """

    def __init__(self, module: Any, dtypes: dict[str, Any]) -> None:
        """``dtypes`` has the library's types for F32, F16 and BF16."""
        self._module = module
        self._constants: dict[object, Array] = {}
        self.dtypes = dtypes | dict.fromkeys(("F8_E4M3", "F8_E8M0", "F4"), module.uint8)
        """The type of the array that holds each format. Quantized formats are held as bytes."""
        self.matmul_dtype = module.float32
        """The narrowest type whose matrix products are certain to have float32's precision."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._module, name)
        setattr(self, name, found)
        return found

    def constant(self, values: Callable[..., Sequence[Any]], *arguments: int) -> Array:
        """Return the numbers of ``values(*arguments)`` as a float32 array, which is made once."""
        key = values, arguments
        if key not in self._constants:
            self._constants[key] = self.from_numbers(values(*arguments))
        return self._constants[key]

    def from_numbers(self, values: Sequence[Any]) -> Array:
        """Return nested sequences of numbers as a float32 array."""
        return self.array(values, dtype=self.float32)

    def astype(self, x: Array, dtype: Any) -> Array:
        """Convert ``x``, rounding floats to nearest even. The result may be ``x`` itself."""
        return x.astype(dtype)

    def vecdot(self, x: Array, y: Array) -> Array:
        """Return the dot product of each row of ``x`` with the same row of ``y``."""
        return self.sum(x * y, axis=1)


def quiet[**P, T](call: Callable[P, T]) -> Callable[P, T]:
    """Silence NumPy's warnings during ``call``: callers check for overflow and NaN themselves.

    It affects only the calling thread.
    """

    @wraps(call)
    def silent(*args: P.args, **kwargs: P.kwargs) -> T:
        import numpy as np  # the commands that compute nothing start sooner without it

        with np.errstate(all="ignore"):
            return call(*args, **kwargs)

    return silent

"""Calls a function at the end of each cell, in a notebook or another shell of IPython."""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

EVENT = "post_run_cell"


def is_in_cell() -> bool:
    """Whether this process runs cells."""
    return _shell() is not None


def after_each_cell(call: Callable[[bool], None]) -> Callable[[], None]:
    """Pass to ``call`` whether each cell has ended with an exception, such as an interrupt.

    Returns a function that ends those calls. Outside IPython, there are none.
    """
    shell = _shell()
    if shell is None:
        return lambda: None

    def after_cell(result: Any) -> None:
        call(result is not None and result.error_in_exec is not None)

    shell.events.register(EVENT, after_cell)
    return partial(shell.events.unregister, EVENT, after_cell)


def _shell() -> Any:
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()

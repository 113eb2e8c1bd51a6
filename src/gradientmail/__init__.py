"""GradientMail: train one model on many independent machines that share a folder or a bucket.

Each machine trains alone. The machines exchange their parameter changes through a mailbox, one
fragment of the model at a time. With PyTorch, make a ``gradientmail.Session`` with your model and
optimizer, wrap your loader with ``session.shard``, and loop over ``session.epochs``. With other
frameworks, call ``session.step(samples=...)`` after every optimizer step.
"""

import time as _time

from lazy_loader import attach_stub

_IMPORTED_AT = _time.time()
"""A source file that is newer than this may differ from the module that the script has imported."""

_import_name, __dir__, _names = attach_stub(__name__, __file__)
# A star import must not replace a script's own ``mailbox`` or ``backend`` by a subpackage.
_SUBPACKAGES = ("backend", "errors", "mailbox", "patterns", "training_files", "verification")
# Nor may it replace the builtin ``list``, or a script's ``status``.
_COMMANDS = ("delete", "export", "fork", "list", "report", "status", "stop")
__all__ = [name for name in _names if name not in (*_SUBPACKAGES, *_COMMANDS)]


def __getattr__(name: str) -> object:
    """Import a name on first use. ``__version__`` is ``0+unknown`` if it is not installed."""
    if name != "__version__":
        return _import_name(name)
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("gradientmail")
    except PackageNotFoundError:
        return "0+unknown"

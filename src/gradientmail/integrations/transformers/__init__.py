"""A callback for the ``Trainer`` of transformers, and for TRL's trainers."""

from gradientmail.errors import MissingExtra

try:
    import accelerate.utils  # noqa: F401
    import torch  # noqa: F401
    from transformers import Trainer  # noqa: F401
except ModuleNotFoundError as error:
    # A dependency of these may have another name in the package index than its module has.
    _module = (error.name or "").partition(".")[0]
    _package = _module if _module in ("torch", "accelerate") else "transformers"
    raise MissingExtra("transformers", _package) from error

from gradientmail.integrations.transformers.callback import GradientMailCallback

__all__ = ["GradientMailCallback"]

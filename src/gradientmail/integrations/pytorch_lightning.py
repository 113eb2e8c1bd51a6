"""A callback for the ``Trainer`` of the package ``pytorch_lightning``."""

from gradientmail.errors import MissingExtra

try:
    from pytorch_lightning import Callback
except ModuleNotFoundError as error:
    raise MissingExtra("lightning", "pytorch_lightning") from error

from gradientmail.integrations.lightning_trainer.hooks import LightningHooks

__all__ = ["GradientMailCallback"]


class GradientMailCallback(LightningHooks, Callback):
    """Makes a ``Trainer``, with all its processes, one node of the run in ``mailbox``.

    After ``fit``, the model and the last checkpoint hold the latest merged weights.
    """

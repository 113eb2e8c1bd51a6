"""The callback that ``gradientmail run`` gives to the package ``pytorch_lightning``."""

from pytorch_lightning import Callback

from gradientmail.integrations.launch.lightning_hooks import LaunchHooks
from gradientmail.integrations.pytorch_lightning import GradientMailCallback


class PytorchLightningLaunch(LaunchHooks, Callback):
    """Adds ``GradientMailCallback`` to a trainer that has none."""

    def __init__(self) -> None:
        super().__init__(GradientMailCallback)

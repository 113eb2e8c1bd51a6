"""The callback that ``gradientmail run`` gives to the package ``lightning``."""

from lightning.pytorch import Callback

from gradientmail.integrations.launch.lightning_hooks import LaunchHooks
from gradientmail.integrations.lightning import GradientMailCallback


class LightningLaunch(LaunchHooks, Callback):
    """Adds ``GradientMailCallback`` to a trainer that has none."""

    def __init__(self) -> None:
        super().__init__(GradientMailCallback)

"""Entry points that every Lightning ``Trainer`` calls to collect additional callbacks.

They return a callback only in a command that ``gradientmail run`` has started.
"""

import os

from gradientmail.utils.launch_folder import VARIABLE


def lightning_callbacks() -> list[object]:
    """Return the callbacks to add to a trainer of the package ``lightning``."""
    if VARIABLE not in os.environ:
        return []
    from gradientmail.integrations.launch.lightning import LightningLaunch

    return [LightningLaunch()]


def pytorch_lightning_callbacks() -> list[object]:
    """Return the callbacks to add to a trainer of the package ``pytorch_lightning``."""
    if VARIABLE not in os.environ:
        return []
    from gradientmail.integrations.launch.pytorch_lightning import PytorchLightningLaunch

    return [PytorchLightningLaunch()]

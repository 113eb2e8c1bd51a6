"""Adapts the DeepSpeed configuration of a command under ``gradientmail run``, or refuses it."""

from collections.abc import Mapping
from typing import Any

from gradientmail.backend.torch.zero import ROUND_ROBIN, check_config, turn_off_round_robin
from gradientmail.events.reporting import logger
from gradientmail.integrations.launch.trainings import use_terminal


def adapt_config(config: Mapping[str, Any], rank: int, ranks: int) -> None:
    """Change ``config`` where that alters only the speed; ``ValueError`` if it is still refused."""
    use_terminal()
    if turn_off_round_robin(config, ranks) and rank == 0:
        logger.warning(
            "DeepSpeed's %s is turned off, since commits would reach the wrong parameters. That "
            "option only speeds up the offloading of gradients",
            ROUND_ROBIN,
        )
    check_config(config, ranks)

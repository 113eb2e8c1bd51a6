"""Adapts the DeepSpeed configuration of a command under ``gradientmail run``, or refuses it."""

from collections.abc import Mapping
from typing import Any

from gradientmail.backend.torch.zero import ROUND_ROBIN, check_config, turn_off_round_robin
from gradientmail.events import FeatureOff
from gradientmail.events.process import announce_in_process
from gradientmail.integrations.launch.trainings import use_terminal


def adapt_config(config: Mapping[str, Any], rank: int, ranks: int) -> None:
    """Change ``config`` where that alters only the speed; ``ValueError`` if it is still refused."""
    use_terminal()
    if turn_off_round_robin(config, ranks) and rank == 0:
        announce_in_process(
            FeatureOff(
                subject=ROUND_ROBIN,
                detail=f"DeepSpeed's {ROUND_ROBIN} is turned off, since commits would reach the "
                "wrong parameters",
                advice="That option only speeds up the offloading of gradients",
            )
        )
    check_config(config, ranks)

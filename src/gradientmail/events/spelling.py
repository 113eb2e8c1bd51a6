"""Advice names an option in Python, or as a flag if the program runs below ``gradientmail run``."""

import os

LAUNCH_VARIABLE = "GRADIENTMAIL_LAUNCH"
"""``gradientmail run`` sets it for its command."""
FLAGS = {
    'deal="name"': "--deal NAME",
    "deal=False": "--no-deal",
    'buffers="average"': "--buffers average",
    "DiLoCo.auto(rate_factor=1)": "--rate-factor 1",
}


def as_user_writes(advice: str) -> str:
    """Return ``advice``, with flags in the place of arguments if the user has no code for those."""
    if LAUNCH_VARIABLE in os.environ:
        for argument, flag in FLAGS.items():
            advice = advice.replace(argument, flag)
    return advice

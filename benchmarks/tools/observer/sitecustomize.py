"""Records which examples a tool trains on, without changing the tool or relying on the library.

Each example has a token of its own. The observer writes the tokens that reach the model's embedding
into the file TRIAL_LOG. It also makes the tiny model behave more like a real one: the nodes begin
together, and a step takes some time.
"""

import os
import time
from pathlib import Path

STEP_SECONDS = 0.05


def record_tokens(module: "torch.nn.Module", inputs: "tuple[torch.Tensor, ...]") -> None:
    """Append one line with the tokens of a training batch."""
    if not (isinstance(module, torch.nn.Embedding) and module.training):
        return
    log = Path(os.environ["TRIAL_LOG"])
    with log.open("a") as file:
        file.write(" ".join(map(str, inputs[0].flatten().tolist())) + "\n")
    time.sleep(STEP_SECONDS)
    while len(list(log.parent.glob("*.tokens"))) < 2:
        time.sleep(STEP_SECONDS)


if "GRADIENTMAIL_LAUNCH" in os.environ:
    import torch

    torch.nn.modules.module.register_module_forward_pre_hook(record_tokens)

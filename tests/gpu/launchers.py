"""Each function returns the command that starts a role, without the program's path."""

import sys


def new_interpreter(lab, name):
    """Start Python itself also on a CPU, where a fork would start at once and skip the exit."""
    return [sys.executable]


def torchrun(lab, name):
    """Start the role as the only rank of its own group, which meets at a free local port."""
    options = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    return [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=1", *options]


def gradientmail_run(lab, name):
    """Start a node through ``gradientmail run``, and the plain script directly."""
    if name == "plain":
        return [sys.executable]
    run = [sys.executable, "-m", "gradientmail", "run", lab.mailbox, "--node", name]
    return [*run, "--", sys.executable]

"""A node for machines that are taken away: it checkpoints, stops on a signal, and resumes.

    uv run examples/spot.py runs/spot --node 0 --checkpoints checkpoints

Start it on any number of machines, each with its own ``--node``. A queue hands out the shards, so
the others do the work of a node that never returns. After a signal it exits with 143, so that a
scheduler starts it again. The other ``spot*`` files launch it on Slurm, SkyPilot and Kubernetes.
"""

import signal
import sys
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from pathlib import Path
from random import Random

import torch

import gradientmail as gm
from gradientmail.patterns.shared_queue import shared_queue
from torch_learner import NextByte
from windows import draw, read_text

BATCH = 64


def save(path: Path, session: gm.Session, optimizer: torch.optim.Optimizer) -> None:
    """Write what the mailbox does not hold, whole or not at all."""
    state = {"session": session.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(state, path.with_suffix(".tmp"))
    path.with_suffix(".tmp").replace(path)


def train(options: Namespace) -> int:
    """Train until all shards are done, or until a stop. Return the exit status."""
    torch.set_num_threads(1)  # the model is small
    text = read_text()
    model = NextByte()
    name = f"node-{options.node}"
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    checkpoint = options.checkpoints / f"{name}.pt"
    shards = {f"shard-{number}": number for number in range(options.shards)}

    def load(shard: int) -> torch.Tensor:
        windows = draw(text, options.steps * BATCH, Random(shard))
        return torch.tensor(windows).view(options.steps, BATCH, -1)

    mailbox = options.mailbox
    signals = signal.SIGTERM, signal.SIGHUP
    with (
        gm.Session(
            model,
            mailbox,
            optimizer=optimizer,
            learner_id=name,
            restart=True,  # a scheduler may start it at any time
            stop_on=signals,
            rescue_dir=options.checkpoints,  # a container's own files end with it
        ) as session,
        shared_queue(
            shards, mailbox=mailbox, learner_id=session.learner_id, load=load, prefetch=1
        ) as queue,
    ):
        options.checkpoints.mkdir(parents=True, exist_ok=True)
        if checkpoint.exists():
            saved = torch.load(checkpoint, weights_only=True)
            session.load_state_dict(saved["session"])
            optimizer.load_state_dict(saved["optimizer"])
            print(f"{name} resumes at round {session.rounds_seen}", flush=True)
        for batches in queue:  # it ends once the session is stopping
            for batch in batches:
                loss = model(batch)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                session.step(samples=BATCH, loss=loss)
                if session.stopping:
                    break  # the shard is given out again
            save(checkpoint, session, optimizer)
    if not session.stop_signal and session.is_main:  # all nodes may share this folder
        torch.save(model.state_dict(), options.checkpoints / "model.pt")
    how = "was preempted" if session.stop_signal else "has finished"
    print(f"{name} {how} at round {session.rounds_seen}", flush=True)
    return 143 if session.stop_signal else 0


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("mailbox", help="a shared folder, or a bucket such as s3://bucket/run")
    parser.add_argument("--node", type=int, required=True, help="the same after each restart")
    parser.add_argument("--checkpoints", type=Path, required=True, help="outlives the machine")
    parser.add_argument("--shards", type=int, default=100, help="of the whole run")
    parser.add_argument("--steps", type=int, default=500, help="in a shard")
    sys.exit(train(parser.parse_args()))

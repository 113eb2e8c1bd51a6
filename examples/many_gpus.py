"""Train with all GPUs of a machine as one node, using DDP or FSDP2. Without GPUs, use the CPU.

    torchrun --nproc-per-node 2 examples/many_gpus.py runs/many

To add a second node, run this in another terminal (``--standalone`` finds a free port):

    torchrun --standalone --nproc-per-node 2 examples/many_gpus.py runs/many --fsdp

The nodes split ``--samples`` between them, even if they have different numbers of ranks.
``gradientmail stop runs/many`` stops them sooner.
"""

import argparse
import math
import os
import signal
import sys
from random import Random

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gradientmail as gm
from torch_learner import BATCH, NextByte
from windows import draw, read_text

SAMPLES = 1_000_000
UNLIMITED = 10**12


def start_ranks() -> torch.device:
    """Join the process group. Return this rank's GPU if every rank has one, else the CPU."""
    device = torch.device("cpu")
    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    # Each restart gets its own key prefix. Otherwise gloo could read the dead workers' addresses.
    store, rank, size = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=size)
    return device


def spread(model: NextByte, device: torch.device, *, fsdp: bool) -> nn.Module:
    """The model, sharded over the ranks or replicated on them."""
    if not fsdp:
        return nn.parallel.DistributedDataParallel(model.to(device))
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    return model


def say(text: str) -> None:
    """Print on the first rank."""
    if dist.get_rank() == 0:
        print(text, flush=True)


def train(options: argparse.Namespace, device: torch.device) -> None:
    """Join the run, train, leave, and evaluate the newest commit. Every rank runs this function."""
    text = read_text()
    training = text[: -len(text) // 10]
    held_out = text[-len(text) // 10 :]
    model = spread(NextByte(), device, fsdp=options.fsdp)
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-3)
    ranks = dist.get_world_size()
    step_samples = BATCH * ranks
    samples = options.samples or (UNLIMITED if options.rounds else SAMPLES)
    signals = (signal.SIGTERM,)  # as torchrun ends its workers
    with gm.Session(
        model,
        options.mailbox,
        optimizer=optimizer,
        group=dist.group.WORLD,
        stop_on=signals,
        restart=os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0",
    ) as session:
        steps = session.steps(math.ceil(samples / step_samples), samples=step_samples, every=())
        random = Random(session.seed + dist.get_rank())
        first = session.rounds_seen + 1
        say(f"{session.learner_id} trains on {ranks} ranks ({device.type}), from round {first} on")
        for _ in steps:
            if options.rounds is not None and session.rounds_seen + 1 >= options.rounds:
                break
            loss = model(torch.tensor(draw(training, BATCH, random), device=device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            session.step(loss=loss)
    with torch.no_grad():
        loss = model(torch.tensor(draw(held_out, 4096, Random(0)), device=device))
    say(f"round {session.rounds_seen}: {loss.item():.3f} bits per byte of held-out text")


def main() -> None:
    """Read the command line and train."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("mailbox", help="the folder or bucket of the run")
    parser.add_argument("--fsdp", action="store_true", help="shard the model; default: DDP")
    parser.add_argument("--samples", type=int, help=f"of all nodes together (default: {SAMPLES})")
    parser.add_argument("--rounds", type=int, help="train until the run has this many rounds")
    options = parser.parse_args()
    if not dist.is_torchelastic_launched():
        parser.error(f"start it with: torchrun --nproc-per-node 2 {' '.join(sys.argv)}")
    train(options, start_ranks())
    dist.destroy_process_group()


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)

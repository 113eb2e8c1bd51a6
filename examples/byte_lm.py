"""Train a small byte-level language model with several processes that share nothing but a folder.

    uv run examples/byte_lm.py                      four nodes and, for comparison, one alone
    uv run examples/byte_lm.py --mailbox runs/x     the same in that folder, or joins the run in it

The text is the source of the Python standard library, which every machine has. Each node draws
its own batches from it. The nodes never connect to each other: they exchange only the changes
of their parameters, through the mailbox. At the end, the script prints the held-out loss of their
shared model, and that of a process that took as many steps alone.

While it runs, start it with the same --mailbox in a second terminal. The new nodes join, and
the run ends sooner. Or kill a node, and the others go on. The number at the end of a node's
name is its process id. Ctrl-C ends everything, and so does ``gradientmail stop``.
"""

import argparse
import asyncio
import math
import os
import sys
import sysconfig
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

import gradientmail as gm
from bars import Bar, Row, follow, stop

CONTEXT = 64  # bytes
BATCH = 8
STEP_BYTES = BATCH * CONTEXT
WARMUP = 50  # steps
LEARNING_RATE = 2e-3
PARTS = 16  # for callers that want the text in parts


@dataclass(frozen=True)
class Options:
    """The options from the command line."""

    mailbox: str
    learners: int
    steps: int
    width: int
    depth: int
    is_new: bool = True
    """Whether the mailbox held no run when the script started."""

    def new_model(self) -> "ByteModel":
        """Make the model, with the same initial parameters in every process.

        Also limit torch's threads to this process's share of the cores.
        """
        torch.set_num_threads(max(1, (os.cpu_count() or 1) // (self.learners + 1)))
        torch.manual_seed(0)
        return ByteModel(self.width, self.depth)


class ByteModel(nn.Module):
    """A transformer that predicts the next byte."""

    def __init__(self, width: int, depth: int) -> None:
        """Make a transformer of ``depth`` blocks. Each attention head has 32 dimensions."""
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.head = nn.Linear(width, 256)
        self.position = nn.Parameter(torch.randn(CONTEXT, width) * 0.02)
        self.norm = nn.LayerNorm(width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width,
                nhead=width // 32,
                dim_feedforward=4 * width,
                dropout=0.0,
                activation="gelu",
                batch_first=True,
                norm_first=True,
            )
            for _ in range(depth)
        )
        nn.init.normal_(self.embed.weight, std=0.02)

    def forward(self, text: Tensor) -> Tensor:
        """The mean loss in bits per byte. ``text`` has the shape ``(batch, CONTEXT + 1)``."""
        causal_mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        hidden = self.embed(text[:, :-1]) + self.position
        for block in self.blocks:
            hidden = block(hidden, causal_mask, is_causal=True)
        logits = self.head(self.norm(hidden))
        return functional.cross_entropy(logits.mT, text[:, 1:]) / math.log(2)


def source_text(part: int | None, parts: int = PARTS) -> Tensor:
    """The bytes of all files in one part of the text. ``part=None`` gives the held-out files."""
    root = Path(sysconfig.get_path("stdlib"))
    names = sorted(path.relative_to(root).as_posix() for path in root.rglob("*.py"))
    names = [name for name in names if not {"site-packages", "test"} & set(name.split("/"))]
    held_out = [name for name in names if zlib.crc32(name.encode()) % 20 == 0]
    training = sorted(set(names) - set(held_out))
    chosen = held_out if part is None else training[part % parts :: parts]
    text = b"".join((root / name).read_bytes() for name in chosen)
    return torch.frombuffer(bytearray(text), dtype=torch.uint8)


def draw(text: Tensor, size: int, generator: torch.Generator) -> Tensor:
    """``size`` random windows of ``text``, of ``CONTEXT + 1`` bytes each."""
    starts = torch.randint(len(text) - CONTEXT, (size, 1), generator=generator)
    return text[starts + torch.arange(CONTEXT + 1)].long()


@torch.no_grad()
def held_out_loss(model: ByteModel) -> float:
    """Bits per byte on text that nobody trained on."""
    text = source_text(None)
    generator = torch.Generator().manual_seed(0)
    batches = [draw(text, size=128, generator=generator) for _ in range(8)]
    return sum(model(batch).item() for batch in batches) / len(batches)


def new_optimizer(model: ByteModel) -> torch.optim.Optimizer:
    """The optimizer of the nodes and of the baseline."""
    return torch.optim.AdamW(model.parameters(), LEARNING_RATE, betas=(0.9, 0.99))


def train(
    model: ByteModel,
    optimizer: torch.optim.Optimizer,
    session: gm.Session | None,
    total: int,
    show: Callable[[float, float], None],
) -> None:
    """The training loop. Nodes split its ``total`` steps; the baseline has no session."""
    text = source_text(0, parts=1)
    steps = session.steps(total, samples=STEP_BYTES, every=()) if session else range(total)
    for own_steps, step in enumerate(steps, 1):
        warmup = min(own_steps / WARMUP, 1)  # a node that joins late has a new optimizer too
        decay = 0.55 + 0.45 * math.cos(math.pi * step / total)
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * warmup * decay
        loss = model(draw(text, BATCH, torch.default_generator))  # it differs between nodes
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if session:
            session.step(loss=loss)
        show((step + 1) / total, loss.item())


def steps_of_run(options: Options, session: gm.Session) -> int:
    """The steps of all nodes together. An existing run keeps its length, whatever the flags say."""
    if options.is_new:
        return options.steps * options.learners
    total_bytes = session.algorithm.total_samples
    return total_bytes // STEP_BYTES if total_bytes else options.steps


def learn_together(options: Options, pipe: Connection) -> None:
    """The main function of a node's process: join the run and train."""
    model = options.new_model()
    optimizer = new_optimizer(model)
    bar = Bar(pipe, options.steps)

    def notice(event: gm.events.Event) -> None:
        if isinstance(event, gm.events.Joined):
            bar.progress.name = event.learner
        elif isinstance(event, gm.events.RoundSeen):
            bar.progress.round = event.round
            bar.progress.participants = len(event.learners)

    settings = {"lease_every": 2.0, "lease_timeout": 8.0, "callbacks": (notice,)}
    settings["restart"] = options.is_new  # a process may start after a short run has ended
    with gm.Session(
        model, options.mailbox, optimizer=optimizer, manual_lr=True, **settings
    ) as session:
        train(model, optimizer, session, steps_of_run(options, session), bar.show_step)


def learn_alone(options: Options, pipe: Connection) -> None:
    """The main function of the baseline process: train alone."""
    model = options.new_model()
    bar = Bar(pipe, options.steps)
    bar.progress.name = "alone"
    train(model, new_optimizer(model), None, options.steps, bar.show_step)
    bar.progress.held_out = held_out_loss(model)
    bar.progress.send(pipe)


def report(options: Options, learners: list[Row[Options]], alone: list[Row[Options]]) -> None:
    """Print the held-out loss of the run's newest commit, and compare it with the baseline's."""
    model = options.new_model()
    last = gm.align(model, mailbox=gm.open_mailbox(options.mailbox))
    together = held_out_loss(model)
    steps = [row.progress.made for row in learners]
    print(f"\nBits per byte of held-out text, lower is better, after {last + 1} rounds:")
    print(f"  together  {together:.3f}  nodes here: {len(steps)}, {max(steps)} steps each at most,")
    print(f"                   {sum(steps) * STEP_BYTES:,} bytes read")
    for row in alone:
        loss_alone = row.progress.held_out
        count = row.progress.step
        print(f"  alone     {loss_alone:.3f}  {count} steps,")
        print(f"                   {count * STEP_BYTES:,} bytes read")
        if together < loss_alone:
            print(f"Training together helped: {loss_alone - together:.3f} lower.")
        else:
            print(f"Training together did not help: {together - loss_alone:.3f} higher.")


def was_stopped(learners: list[Row[Options]]) -> bool:
    """Whether the nodes have ended before the run's end, as ``gradientmail stop`` makes them."""
    return not any(row.running or row.progress.step == row.steps for row in learners)


def parse_options() -> Options:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    new_folder = f"runs/byte-lm-{time.strftime('%Y%m%d-%H%M%S')}"
    parser.add_argument(
        "--mailbox", default=new_folder, help="folder or URL (default: a new folder)"
    )
    parser.add_argument("--learners", type=int, default=4, help="how many to start (default: 4)")
    parser.add_argument(
        "--steps", type=int, default=720, help="for each node of a new run (default: 720)"
    )
    parser.add_argument("--width", type=int, default=128, help="a multiple of 32 (default: 128)")
    parser.add_argument("--depth", type=int, default=3, help="blocks of the model (default: 3)")
    options = Options(**vars(parser.parse_args()))
    if options.width < 32 or options.width % 32:
        parser.error(f"--width must be a multiple of 32, not {options.width}")
    return options


def main() -> int:
    """Start the processes, show them, and report."""
    options = parse_options()
    mailbox = gm.open_mailbox(options.mailbox)
    exists = asyncio.run(mailbox.get("manifest.json")) is not None
    options = replace(options, is_new=not exists)
    print("Joining the run in" if exists else "A new run in", options.mailbox)
    print("Join it from a second terminal: the same command with", f"--mailbox {options.mailbox}\n")
    rows: list[Row[Options]] = []
    try:
        for _ in range(options.learners):  # one by one, so that Ctrl-C finds those that started
            rows.append(Row(learn_together, options, options.steps))  # noqa: PERF401
        if options.is_new:
            rows.append(Row(learn_alone, options, options.steps))
        learners = rows[: options.learners]
        alone = rows[options.learners :]
        follow(rows, until=lambda: was_stopped(learners))
        if was_stopped(learners):
            stop(alone)
            alone = []
        if not any(row.state == "done" for row in learners):
            raise SystemExit("\nNo node finished.")
        report(options, learners, alone)
    except KeyboardInterrupt:
        stop(rows)
        print("\nStopped.", flush=True)
        os._exit(130)  # skip Python's cleanup: unloading torch is the slowest part of stopping
    return 0


if __name__ == "__main__":
    sys.exit(main())

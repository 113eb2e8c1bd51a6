"""Times what users call, with the shapes of GPT-2 (124 M, float32) and Gemma 3 (1 B, bfloat16).

    uv run benchmarks/costs/real_sizes.py [--sizes 124M] [--folder DIR] [--json]

Two nodes in one process share a folder. They have the default options, except for a fixed sync
interval. The floor of a call is the CPU time to copy, hash, write or read the model once for each
time that the call has to. It leaves out all arithmetic. 1 B needs 13 GiB of memory and 30 of disk.
"""

import argparse
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from measure import MIB, Floor, show

import gradientmail as gm

type Shapes = dict[str, tuple[int, ...]]

SYNC_EVERY = 128
NOISE = 1_000_003
"""Weights and their changes repeat after this many random numbers, which saves time."""


def gpt2() -> Shapes:
    """Return the shapes of GPT-2's parameters."""
    shapes: Shapes = {"wte": (50257, 768), "wpe": (1024, 768), "ln_f": (768,), "ln_f_bias": (768,)}
    layer: Shapes = {"ln_1": (768,), "attn": (768, 2304), "attn_proj": (768, 768)}
    layer |= {"ln_2": (768,), "fc": (768, 3072), "fc_proj": (3072, 768)}
    layer |= {f"{name}_bias": shape[-1:] for name, shape in layer.items()}
    return shapes | {f"h{n}_{name}": shape for n in range(12) for name, shape in layer.items()}


def gemma() -> Shapes:
    """Return the shapes of the parameters of Gemma 3 1B."""
    shapes: Shapes = {"embed_tokens": (262144, 1152), "norm": (1152,)}
    layer: Shapes = {"q": (1024, 1152), "k": (256, 1152), "v": (256, 1152), "o": (1152, 1024)}
    layer |= {"gate": (6912, 1152), "up": (6912, 1152), "down": (1152, 6912)}
    layer |= {"q_norm": (256,), "k_norm": (256,)} | {f"norm{n}": (1152,) for n in range(4)}
    return shapes | {f"h{n}_{name}": shape for n in range(26) for name, shape in layer.items()}


SIZES = {"124M": (gpt2, torch.float32), "1B": (gemma, torch.bfloat16)}


@torch.no_grad()
def add_noise(model: torch.nn.Module, scale: float) -> None:
    """Change every weight, in place of training."""
    noise = scale * torch.randn(NOISE)
    for weight in model.parameters():
        for part in weight.view(-1).split(NOISE):
            part.add_(noise[: len(part)].to(part.dtype))


def model_of(size: str) -> torch.nn.Module:
    """Return a model with random weights."""
    shapes, dtype = SIZES[size]
    zeros = {name: torch.zeros(shape, dtype=dtype) for name, shape in shapes().items()}
    model = torch.nn.ParameterDict(zeros)
    add_noise(model, 0.02)
    return model


def measure(size: str, folder: Path) -> Iterator[dict[str, object]]:
    """Yield a row for each call."""
    models = [model_of(size), model_of(size)]
    floor = Floor(64 * MIB, str(folder))
    scale = sum(weight.nbytes for weight in models[0].parameters()) / floor.nbytes
    upload = floor.copy + floor.hash + floor.write
    download = floor.read + floor.hash + floor.copy
    sync = 2 * (2 * floor.copy + floor.hash)  # each node copies out and in, and checks the result
    rows: list[dict[str, object]] = []

    @contextmanager
    def timed(call: str, least: float) -> Generator[None]:
        began = time.perf_counter()
        cpu_began = time.process_time()
        yield
        seconds = round(time.perf_counter() - began, 2)
        cpu = round(time.process_time() - cpu_began, 2)
        row = {"size": size, "call": call, "seconds": seconds, "cpu_seconds": cpu}
        rows.append(row | {"floor_seconds": round(scale * least, 2)})

    run = folder / "run"
    options = {"algorithm": gm.DiLoCo.auto(sync_every=SYNC_EVERY), "scratch": folder}

    def train(steps: int) -> None:
        for _ in range(steps):
            first.step(samples=1)
            second.step(samples=1)
            time.sleep(0.005)

    def change_weights() -> None:
        for model in models:
            add_noise(model, 0.002)

    with timed("create the run, and join with a second node", upload + download):
        first = gm.Session(models[0], run, learner_id="first", **options)
        second = gm.Session(models[1], run, learner_id="second", **options)
    with first, second:
        change_weights()
        fragments = first.algorithm.fragments
        with timed(f"a sync interval of both nodes: {fragments} rounds", sync):
            while min(first.rounds_seen, second.rounds_seen) < fragments:
                train(1)
        change_weights()
        train(1)
        with timed("close the second node", sync):
            second.close()
        with timed("close the aggregator", sync / 2 + floor.write):
            first.close()
    with timed("join late", download):
        late = gm.Session(models[1], run, learner_id="late", **options)
    late.close()
    with timed("export", floor.read + floor.hash + floor.write):
        gm.export(run, folder / "model.safetensors")
    with timed("status", 0.0):
        str(gm.status(run))
    yield from rows


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--folder", help="where the mailbox goes; by default the temporary folder")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.manual_seed(0)
    for size in args.sizes:
        with tempfile.TemporaryDirectory(dir=args.folder) as folder:
            show("real sizes", list(measure(size, Path(folder))), as_json=args.json)


if __name__ == "__main__":
    main()

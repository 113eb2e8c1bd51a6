"""One node of ``real_fleet.py``. Its steps are paced by the clock, and cost next to nothing."""

import asyncio
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median, mode

import numpy as np

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.node.records import ExtendedRound
from real_networks.network import publish

STEP_SECONDS = 1.0
WIDTH = 768
POSITIONS = 1024
LINGER_SECONDS = 3600
"""A node waits this long to be killed, since the benchmark takes an exit for a failure."""


@dataclass(frozen=True)
class PacedJob:
    """The task of one node."""

    rank: int
    url: str
    layers: int
    vocabulary: int
    steps: int


def gpt2_shapes(layers: int, vocabulary: int) -> dict[str, tuple[int, ...]]:
    """The tensors of GPT-2, whose head is tied to its embedding."""
    block = {
        "ln_1": (WIDTH,),
        "attn.c_attn": (WIDTH, 3 * WIDTH),
        "attn.c_proj": (WIDTH, WIDTH),
        "ln_2": (WIDTH,),
        "mlp.c_fc": (WIDTH, 4 * WIDTH),
        "mlp.c_proj": (4 * WIDTH, WIDTH),
    }
    modules = {f"h.{layer}.{name}": block[name] for layer in range(layers) for name in block}
    modules["ln_f"] = (WIDTH,)
    shapes = {"wte.weight": (vocabulary, WIDTH), "wpe.weight": (POSITIONS, WIDTH)}
    for name, shape in modules.items():
        shapes[f"{name}.weight"] = shape
        shapes[f"{name}.bias"] = shape[-1:]
    return shapes


def take_step(model: dict[str, np.ndarray], random: np.random.Generator) -> None:
    """Change one element in every row, so that no row counts as untrained, and await the clock."""
    ends_at = time.monotonic() + STEP_SECONDS
    for values in model.values():
        column = random.integers(values.shape[-1])
        values[..., column] += 0.01 * random.standard_normal(values.shape[:-1], np.float32)
    time.sleep(max(ends_at - time.monotonic(), 0))


async def periods(url: str, rounds: int, fragments: int) -> dict[str, object]:
    """The real and the planned period of a run's first rounds. Empty if they are too few."""
    if rounds <= fragments:
        return {}
    mailbox = gm.open_mailbox(url)
    keys = await mailbox.list(layout.ROUNDS)
    records = [ExtendedRound.from_bytes(await mailbox.get(key)) for key in keys[:rounds]]
    pairs = zip(records, records[fragments:], strict=False)
    plans = [record.period for record in records if record.period]
    return {
        "period": median(later.closed_at - earlier.closed_at for earlier, later in pairs),
        "planned": median(max(plan.even, plan.sized) for plan in plans),
        "cause": mode(plan.cause for plan in plans),
        "periods": rounds / fragments,
    }


def train(job: PacedJob) -> dict[str, object]:
    """Join, make the steps and close. Returns the node's figures."""
    common = np.random.default_rng(0)
    own = np.random.default_rng(job.rank + 1)
    shapes = gpt2_shapes(job.layers, job.vocabulary)
    model = {name: 0.02 * common.random(shape, np.float32) for name, shape in shapes.items()}
    began = time.monotonic()
    with gm.Session(model, job.url, learner_id=f"n{job.rank}") as session:
        joined = time.monotonic()
        cpu_at_joining = time.process_time()
        publish(f"joined-{job.rank}", str(joined))
        first_joined = min(float(file.read_text("utf-8")) for file in Path().glob("joined-?"))
        missed = round(max(began - first_joined, 0) / STEP_SECONDS)
        for _ in range(job.steps - missed):
            take_step(model, own)
            session.step(samples=1)
        stopped = time.monotonic()
        cores = (time.process_time() - cpu_at_joining) / (stopped - joined)
        rounds = session.rounds_seen  # those of closing follow no period
    figures = {"join": joined - began, "close": time.monotonic() - stopped, "cores": cores}
    return figures | asyncio.run(periods(job.url, rounds, session.algorithm.fragments))


if __name__ == "__main__":
    given = PacedJob(**json.loads(sys.argv[1]))
    publish(f"result-{given.rank}", json.dumps(train(given)))
    time.sleep(LINGER_SECONDS)

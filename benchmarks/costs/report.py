"""Measures the requests, memory and page size of ``gradientmail report`` for a week-long run.

    uv run benchmarks/costs/report.py

The run is synthetic, and takes 2 GB in a temporary folder. It has four nodes, of which one is
offline for a fifth of the time. Every tenth round has an extra metric, and the validation loss is
measured 100 times. A listing counts as one request per 1,000 keys, as in a bucket.
"""

import argparse
import asyncio
import json
import resource
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sized
from dataclasses import asdict
from pathlib import Path
from random import Random
from unittest.mock import patch

import numpy as np

import gradientmail as gm
from gradientmail import commands
from gradientmail.core.exchange import layout
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.features.metrics.keys import EVALUATIONS_ALL, new_evaluations_key
from gradientmail.mailbox.wrapped import Call, WrappedMailbox

FRAGMENTS = 8
BATCH = 32
WEEK_SECONDS = 7 * 86400


class CountingMailbox(WrappedMailbox):
    """Counts the requests that a bucket would get."""

    requests = 0

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Perform the call, and count it."""
        answer = await act()
        self.requests += 1
        if call.operation == "list" and isinstance(answer, Sized):
            self.requests += len(answer) // 1000
        return answer


def write_run(folder: Path, rounds: int) -> None:
    """Train one real round, and write copies of its record with other figures."""
    model = {f"w{index}": np.zeros(10_000, np.float32) for index in range(FRAGMENTS)}
    algorithm = gm.DiLoCo(sync_every=FRAGMENTS, fragments=FRAGMENTS, overlap_steps=0)
    with gm.Session(model, folder, algorithm=algorithm, learner_id="a", callbacks=[]) as session:
        session.step(samples=BATCH, loss=5.0)
    record = json.loads((folder / layout.round_key(0)).read_bytes())
    participant = record["participants"][0] | {"steps": FRAGMENTS, "tokens": FRAGMENTS * BATCH}
    (folder / EVALUATIONS_ALL).mkdir(parents=True)
    random = Random(0)
    evaluations = []
    for number in range(rounds):
        loss = 2 + 3 / (1 + 20 * number / rounds)
        nodes = "abc" if 0.1 < number / rounds < 0.3 else "abcd"
        record["round"] = number
        record["step"] = number + 1
        record["fragment"] = number % FRAGMENTS
        record["version"] = number // FRAGMENTS + 1
        record["samples"] += len(nodes) * BATCH
        record["closed_at"] += WEEK_SECONDS / rounds
        participant["local_step"] = number + 1
        record["participants"] = [
            participant | {"learner": node, "metrics": [["loss", random.gauss(loss, 0.3)]]}
            for node in nodes
        ]
        for ref in (record["theta"], record["outer"]):
            ref["key"] = layout.round_blob_key(number, ref["sha256"], layout.RAW_EXT)
        (folder / layout.round_key(number)).write_bytes(json.dumps(record).encode())

        now = record["closed_at"]
        if number % 10 == 0:
            rare = Evaluation("grad_norm", random.random(), random.choice(nodes), number, now)
            batch = json.dumps({"run": record["run"], "evaluations": [asdict(rare)]})
            (folder / new_evaluations_key(EVALUATIONS_ALL)).write_text(batch)
        if number % (rounds // 100) == 0:
            evaluations.append(Evaluation("eval_loss", loss, nodes[-1], number, now, "node"))
        if number == rounds - 1:
            evaluations.append(Evaluation("eval_loss", loss, "a", number, now, "commit"))

    mailbox = gm.FilesystemMailbox(folder)
    asyncio.run(EvaluationLog(mailbox, record["run"]).append(evaluations))
    asyncio.run(mailbox.put_if_absent(layout.claim_key(rounds, 1), b'{"learner":"a"}'))


def main() -> None:
    """Write the run, report on it, and print what that took."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=500_000)
    parser.add_argument("--output", type=Path, default=Path("run.html"))
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        write_run(Path(folder), arguments.rounds)
        mailbox = CountingMailbox(gm.FilesystemMailbox(folder))
        began = time.process_time()
        with patch("gradientmail.commands.base.open_to_read", return_value=mailbox):
            commands.main(["report", folder, "--output", str(arguments.output)])
        unit = 1 if sys.platform == "darwin" else 1024
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
        print(
            f"{mailbox.requests:,} requests, {time.process_time() - began:.1f} s of CPU, "
            f"{peak_bytes / 1e6:.0f} MB of memory, "
            f"a page of {arguments.output.stat().st_size / 1e6:.2f} MB",
            flush=True,
        )


if __name__ == "__main__":
    main()

"""Measures the host memory that a node needs on top of its bfloat16 model, by kind. Linux only.

    uv run benchmarks/costs/memory.py                            # 0.25, 1 and 4 billion parameters
    uv run benchmarks/costs/memory.py --billions 0.25 --nodes 3  # a closer and two followers
    uv run benchmarks/costs/memory.py --billions 1 --scratch none
    uv run benchmarks/costs/memory.py --billions 0.25 --auto --embedding 0.6

Each node is a process that trains until every fragment has been committed. The figure is the peak
of its anonymous and shared pages, which the system cannot evict, from before joining to after
leaving.
"""

import argparse
import math
import multiprocessing
import statistics
import tempfile
import threading
import time
from collections.abc import Buffer, Iterable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import torch

import gradientmail as gm
from gradientmail.core.exchange.sealing import Payload
from gradientmail.features.scratch.mapped_files import is_mapped

GIB = 2**30
WIDTH = 1024
KINDS = (
    "model",
    "anchors",
    "outer state",
    "on its way",
    "peak",
    "estimate",
    "in files",
    "fragment",
)


class RecordsOnly(gm.FilesystemMailbox):
    """Drops payloads, which a node alone never reads: they would take 11 times the model."""

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Store all but payloads."""
        return key.startswith("blobs/") or await super().put_if_absent(key, data)


def resident() -> int:
    """Bytes of this process that the system cannot drop."""
    rows = map(str.split, Path("/proc/self/status").read_text().splitlines())
    return 1024 * sum(int(row[1]) for row in rows if row[0] in ("RssAnon:", "RssShmem:"))


def size(payloads: Iterable[Payload], *, mapped: bool) -> int:
    """Bytes of the payloads that lie in files, or of those that do not."""
    return sum(payload.buffer.nbytes for payload in payloads if is_mapped(payload.buffer) == mapped)


def model_of(parameters: float, layers: int, embedding_share: float) -> torch.nn.ParameterList:
    """Make so many equal matrices, and an embedding that has its share of all ``parameters``."""
    shares = [(1 - embedding_share) / layers] * layers
    if embedding_share:
        shares.append(embedding_share)
    rows = (math.ceil(share * parameters / WIDTH) for share in shares)
    return torch.nn.ParameterList(torch.ones(count, WIDTH, dtype=torch.bfloat16) for count in rows)


def node(options: argparse.Namespace, billions: float, folder: str, rank: int) -> dict[str, float]:
    """Train one node; its figures by name."""
    torch.set_num_threads(1)
    model = model_of(billions * 1e9, 4 * options.fragments, options.embedding)
    make_options = gm.DiLoCo.auto if options.auto else gm.DiLoCo
    samples = [resident()]
    events = []
    waited = 0.0

    def sample() -> None:
        while True:
            samples.append(resident())
            time.sleep(0.02)

    threading.Thread(target=sample, daemon=True).start()
    with gm.Session(
        model,
        folder if options.nodes > 1 or options.store else RecordsOnly(folder),
        algorithm=make_options(
            sync_every=5 * options.fragments,
            fragments=options.fragments,
            quorum_size=options.nodes,
            sync_warmup=0,
            cut_tensors=False if options.uncut else None,
        ),
        poll_interval=0.5,
        scratch=None if options.scratch == "none" else options.scratch,
        callbacks=(gm.events.log_events, events.append),
    ) as session:
        while session.rounds_seen < options.fragments + options.more_rounds - 1:
            for parameter in model:
                parameter.data[:, rank] += 0.125
            time.sleep(options.step_seconds)
            began = time.perf_counter()
            session.step(samples=1)
            waited += time.perf_counter() - began
        anchors = [anchor.payload for anchor in session._worker.shared_state.anchors]  # noqa: SLF001
        outer = list(session._worker.syncer.aggregator._parts.outer_state._outers.values())  # noqa: SLF001
        kept = {"anchors": size(anchors, mapped=False), "outer state": size(outer, mapped=False)}
        in_files = size(anchors + outer, mapped=True)
        largest_fragment = max(anchor.buffer.nbytes for anchor in anchors)
        del anchors, outer
    commits = [
        event.sync_seconds for event in events if isinstance(event, gm.events.RoundCommitted)
    ]
    plan = next(event for event in events if isinstance(event, gm.events.MemoryPlanned))
    peak = max(samples) - samples[0]
    return kept | {
        "model": sum(parameter.nbytes for parameter in model),
        "fragment": largest_fragment,
        "on its way": peak - sum(kept.values()),
        "peak": peak,
        "estimate": plan.closer_bytes if commits else plan.follower_bytes,
        "in files": in_files,
        "closed": len(commits),
        "commit": statistics.median(commits or [0]),
        "step": waited / (session.rounds_seen + 1),
    }


def main() -> None:
    """Print a row for each node of each size, and a straight line through the closers."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--billions", type=float, nargs="+", default=[0.25, 1, 4])
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--fragments", type=int, default=24)
    parser.add_argument("--more-rounds", type=int, default=4, help="after one of each fragment")
    parser.add_argument("--step-seconds", type=float, default=0.05, help="a round has five steps")
    parser.add_argument("--scratch", default="auto", help="a folder, auto, or none")
    parser.add_argument("--store", action="store_true", help="store the payloads of a lone node")
    parser.add_argument("--auto", action="store_true", help="a run of DiLoCo.auto")
    parser.add_argument("--embedding", type=float, default=0.0, help="its share of the model")
    parser.add_argument("--uncut", action="store_true", help="leave the embedding whole")
    options = parser.parse_args()
    heads = ("billions", "closed", *KINDS, "peak/model", "s a commit", "s in step")
    print(
        "GiB; the time in step is that of one round", "".join(f"{h:>12}" for h in heads), sep="\n"
    )
    peaks = []
    spawn = multiprocessing.get_context("spawn")
    for billions in options.billions:
        with (
            tempfile.TemporaryDirectory() as run,
            ProcessPoolExecutor(options.nodes, spawn) as pool,
        ):
            rows = list(pool.map(partial(node, options, billions, run), range(options.nodes)))
        for row in rows:
            cells = [row[kind] / GIB for kind in KINDS]
            cells += [row["peak"] / row["model"], row["commit"], row["step"]]
            print(f"{billions:12g}{row['closed']:12}", *(f"{x:11.3f}" for x in cells), flush=True)
        peaks.append(max(row["peak"] for row in rows) / GIB)
    if len(set(options.billions)) > 1:
        slope, base = statistics.linear_regression(options.billions, peaks)
        print(
            f"peak = {base:.2f} + {slope:.2f} GiB a billion: {base + 7 * slope:.1f} GiB for seven"
        )


if __name__ == "__main__":
    main()

"""Measures the time to merge a round whose deltas have all arrived, by the number of threads.

    uv run benchmarks/costs/merge.py [--deltas 2 8 32] [--threads 1 2] [--backend numpy] [--json]

A dedicated aggregator merges the rounds of a run with default options: it hashes, measures and
merges 4-bit deltas, flattens the spectrum, takes the outer step, and encodes the update. The
mailbox is in memory. A fragment holds one transformer block. Times are the median from commit to
commit. The fused kernels are loaded beforehand, as they would be after a run's first rounds.
"""

import argparse
import asyncio
import statistics
import sys
import time
from functools import partial
from itertools import pairwise, product

import numpy as np
from measure import show

import gradientmail as gm
from gradientmail import backend as backends
from gradientmail.arithmetic.numpy import compiler
from gradientmail.core.exchange import layout, node_ids
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Beat
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.running_node import Executors
from gradientmail.node.dedicated_aggregator import DedicatedAggregator
from gradientmail.node.records import ExtendedExchange, ExtendedSnapshot
from gradientmail.node.run import read_run
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.buffers import HOST
from gradientmail.utils.clock import inline
from gradientmail.utils.loop_thread import LoopThread

FRAGMENTS = 2
ROUNDS = 8
BACKENDS = {"numpy": "NumpyBackend", "torch": "TorchBackend", "cuda": "TorchDeviceBackend"}


def new_run(width: int, deltas: int) -> tuple[gm.MemoryMailbox, int]:
    """A run, and the elements of each fragment."""
    shapes = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)]
    shapes += [(width,)] * 8
    model = {
        f"{block}.{place}": np.zeros(shape, np.float32)
        for block, (place, shape) in product(range(FRAGMENTS), enumerate(shapes))
    }
    formats = {"delta_dtype": "F4", "commit_dtype": "F4", "full_every": 64}
    options = gm.DiLoCo.auto(fragments=FRAGMENTS, quorum_size=deltas, **formats)
    gm.Session(model, mailbox := gm.MemoryMailbox(), algorithm=options, callbacks=()).close()
    return mailbox, sum(array.size for array in model.values()) // FRAGMENTS


async def publish(mailbox: gm.MemoryMailbox, deltas: int) -> None:
    """Put random deltas into all rounds."""
    exchange = ExtendedExchange(mailbox)
    payloads = PayloadCache(mailbox, offload=inline, take=HOST.take)
    random = np.random.default_rng(0)
    run = read_run(await exchange.manifest())
    await exchange.delete([layout.claim_key(0, 1)])
    for number, learner in product(range(ROUNDS), (f"n{index}" for index in range(deltas))):
        form = run.fragments[number % FRAGMENTS].delta
        buffer = form.blank(HOST.take)
        for name, slot in form.slots.items():
            low, high = (115, 118) if name.endswith(".scale") else (0, 256)
            buffer[slot.start : slot.stop] = random.integers(low, high, slot.nbytes, np.uint8).data
        key_of = partial(layout.snapshot_blob_key, number, learner)
        stored = await payloads.store(await payloads.seal(PayloadBuffer(buffer, form), key_of))
        counts = 10 * (number + 1), 10, 80, number // FRAGMENTS, number - 1, 0.1
        record = ExtendedSnapshot(learner, number, *counts, run.digest, False, stored.ref)
        await exchange.put_snapshot(record)
        await mailbox.put_if_absent(layout.beat_key(learner, 1), Beat().to_bytes())


async def close(mailbox: gm.MemoryMailbox, backend: str, thread: LoopThread) -> list[list[float]]:
    """The wall time and the CPU time at each commit."""
    times = []
    done = asyncio.Event()

    def listen(event: gm.events.Event) -> None:
        if isinstance(event, gm.events.RoundCommitted):
            times.append([time.perf_counter(), time.process_time()])
            if len(times) == ROUNDS:
                done.set()

    executors = Executors(offload=thread.offload, hashing=thread.hash, has_disk=False)
    chosen = getattr(backends, BACKENDS[backend])()
    settings = ExtendedSettings(node_ids.merger_id(), poll_interval=0.005, backend=chosen)
    merger = DedicatedAggregator(mailbox, settings, chosen, executors, listen)
    running = asyncio.ensure_future(merger.run())
    await asyncio.wait([running, asyncio.ensure_future(done.wait())], return_when="FIRST_COMPLETED")
    if not running.cancel():
        running.result()
    await merger.abandon()
    return times[FRAGMENTS - 1 :]  # the first period touches fresh memory


def one_case(args: argparse.Namespace, deltas: int, threads: int) -> dict[str, object]:
    """A row of the table."""
    mailbox, elements = new_run(args.width, deltas)
    thread = LoopThread("gradientmail-merge", threads)
    thread.call(publish(mailbox, deltas))
    times = thread.call(close(mailbox, args.backend, thread))
    thread.stop(1.0)
    wall, cpu = (statistics.median(b - a for a, b in pairwise(x)) for x in zip(*times, strict=True))
    return {
        "deltas": deltas,
        "threads": threads,
        "round_ms": round(wall * 1e3),
        "ns_an_element": round(wall / elements * 1e9, 1),
        "cpu_ns": round(cpu / elements * 1e9, 1),
    }


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--deltas", type=int, nargs="+", default=[2, 8, 32])
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    parser.add_argument(
        "--width", type=int, default=1024, help="a fragment has 12 width^2 elements"
    )
    parser.add_argument("--backend", choices=BACKENDS, default="numpy")
    parser.add_argument("--no-kernels", action="store_true", help="as without numba")
    args = parser.parse_args()
    if args.no_kernels:
        compiler.ENOUGH = sys.maxsize
    else:
        compiler.COMPILER.load()
    rows = [one_case(args, *case) for case in product(args.deltas, args.threads)]
    show("merge", rows, as_json=args.json)


if __name__ == "__main__":
    main()

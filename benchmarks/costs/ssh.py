"""Measures payloads and heartbeats over ``ssh://``, on a link with limited bandwidth and latency.

    uv run benchmarks/costs/ssh.py                                   100 Mbit/s, 50 ms round trip
    uv run benchmarks/costs/ssh.py --mbit 1000 --ms 100 --mib 192    a distant rented machine
    uv run --with asyncssh benchmarks/costs/ssh.py --asyncssh

A real sshd runs behind a relay on 127.0.0.1 that adds latency and limits bandwidth, without packet
loss. The main thread either sleeps or keeps Python ``busy``. The mailbox first makes an untimed
transfer, during which it may open more connections. The columns are:

* ``mbit``: the throughput over the whole put or get of a payload;
* ``beat_ms``: the slowest put of a small object during the transfer;
* ``cpu_ms_per_mb``: the CPU time of this process's other threads, which compete for the GIL;
* ``loop_speed``: the busy loop's speed during the transfer, relative to its speed alone.

``--asyncssh`` adds that library's plain write and read, which encrypt in this process.
"""

import argparse
import asyncio
import hashlib
import multiprocessing
import os
import socket
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, product
from pathlib import Path

import gradientmail as gm

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.mailbox.relay import Direction, relay
from tests.mailbox.ssh.server import Sshd

type Transfer = Callable[[], Awaitable[object]]


def steps_a_second(is_over: Callable[[], bool]) -> float:
    """Keep Python busy until it is over."""
    began = time.perf_counter()
    steps = 0
    while not is_over():
        sum(i * i for i in range(10_000))
        steps += 1
    return steps / (time.perf_counter() - began)


async def with_beats(transfer: Transfer, beat: Transfer | None) -> tuple[float, float]:
    """The seconds of a transfer, and of the slowest beat beside it."""
    slowest = 0.0

    async def beat_on(beat: Transfer) -> None:
        nonlocal slowest
        while True:
            await asyncio.sleep(0.5)
            sent = time.perf_counter()
            await beat()
            slowest = max(slowest, time.perf_counter() - sent)

    beating = beat and asyncio.ensure_future(beat_on(beat))
    began = time.perf_counter()
    await transfer()
    if beating:
        beating.cancel()
    return time.perf_counter() - began, slowest


def measured(
    run: Callable[[Awaitable[tuple[float, float]]], tuple[float, float]],
    transfer: Transfer,
    beat: Transfer | None,
    nbytes: int,
    busy: bool,
) -> dict[str, object]:
    """Make a transfer on another thread, and return the figures of a row."""
    ends = time.perf_counter() + 1.0
    alone = steps_a_second(lambda: time.perf_counter() > ends) if busy else 0.0
    before = time.process_time() - time.thread_time()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run, with_beats(transfer, beat))
        speed = round(steps_a_second(running.done) / alone, 2) if busy else ""
        seconds, slowest = running.result()
    cpu = time.process_time() - time.thread_time() - before
    return {
        "mbit": round(nbytes * 8 / 1e6 / seconds),
        "beat_ms": round(slowest * 1e3) or "",
        "cpu_ms_per_mb": round(cpu * 1e9 / nbytes, 1),
        "loop_speed": speed,
    }


async def of_mailbox(port: int, data: bytes, beats: "count[int]") -> dict[str, Transfer]:
    """The transfers of a mailbox that has logged in."""
    box = gm.open_mailbox(f"ssh://host:{port}/~/run-{next(beats)}")
    key = f"blobs/{hashlib.sha256(data).hexdigest()}.safetensors"
    first = data[::-1]
    first_key = f"blobs/{hashlib.sha256(first).hexdigest()}.safetensors"
    await box.put_if_absent(first_key, first)
    await box.get(first_key)
    return {
        "put": partial(box.put_if_absent, key, data),
        "get": partial(box.get, key),
        "beat": lambda: box.put_if_absent(f"leases/a/{next(beats)}", b"{}"),
    }


async def of_asyncssh(port: int, data: bytes, server: Sshd) -> dict[str, Transfer]:
    """The transfers of asyncssh, once it has logged in."""
    import asyncssh

    connection = await asyncssh.connect("host", port, config=[server.config])
    file = await (await connection.start_sftp_client()).open("payload", "w+b")
    return {"put": partial(file.write, data, 0), "get": partial(file.read, len(data), 0)}


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mib", type=int, default=48, help="of the payload")
    parser.add_argument("--mbit", type=float, default=100, help="the link's bandwidth")
    parser.add_argument("--ms", type=float, default=50, help="the link's round trip")
    parser.add_argument("--asyncssh", action="store_true")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    data = os.urandom(args.mib * 2**20)
    rows = []
    with (
        tempfile.TemporaryDirectory() as folder,
        Sshd(Path(folder)) as server,
        socket.create_server(("127.0.0.1", 0)) as listener,
        asyncio.Runner() as runner,
    ):
        os.environ["PATH"] = f"{server.bin}{os.pathsep}{os.environ['PATH']}"
        context = multiprocessing.get_context("spawn")
        link = Direction(args.mbit * 1e6 / 8, args.ms / 1000 / 2)
        context.Process(target=relay, args=(listener, server.port, link), daemon=True).start()
        port = listener.getsockname()[1]
        clients = {"gradientmail": partial(of_mailbox, port, data, count())}
        if args.asyncssh:
            clients["asyncssh"] = partial(of_asyncssh, port, data, server)
        run = runner.get_loop().run_until_complete
        for client, busy in product(clients, (False, True)):
            calls = run(clients[client]())
            for name in ("put", "get"):
                figures = measured(run, calls[name], calls.get("beat"), len(data), busy)
                rows.append({"client": client, "call": name, "busy": busy} | figures)
    from measure import show  # imports PyTorch, which the relay's process does not need

    show("ssh", rows, as_json=args.json)


if __name__ == "__main__":
    main()

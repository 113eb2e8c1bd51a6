"""Times a late node's join from an S3 server, with limited bandwidth. Linux, as root.

    python benchmarks/join.py --mbit 1000 --billions 0.5

The model is bfloat16 in 24 fragments. The time covers the whole call of ``Session(...)``.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from real_networks.harness import (
    CREDENTIALS,
    ROOT,
    TIMEOUT_SECONDS,
    exit_code_of,
    positive,
    store,
    wait_for,
)
from real_networks.methods import BUCKET
from real_networks.network import HUB, network

NODE = """
import logging, pathlib, sys, time
import ml_dtypes, numpy as np
import gradientmail as gm
endpoint, bucket, count, role = sys.argv[1:]
logging.basicConfig(level="INFO", format="%(message)s")
values = np.random.default_rng().random(int(count) // 24, np.float32)
model = {f"w{index}": values.astype(ml_dtypes.bfloat16) for index in range(24)}
mailbox = gm.S3Mailbox(bucket=bucket, prefix="join", endpoint_url=endpoint)
began = time.perf_counter()
with gm.Session(model, mailbox, algorithm=gm.DiLoCo(120, 24)):
    pathlib.Path("seconds").write_text(str(time.perf_counter() - began))
pathlib.Path("seconds").rename(role)
time.sleep(60)
"""
"""Creates or joins the run, and leaves the seconds that this took in the file ``role``."""


def measure(mbit: int, count: int) -> int:
    """Create a run over an unlimited link, join it over the shaped one, and print the speed."""
    environment = CREDENTIALS | {"PYTHONPATH": str(ROOT / "src")}
    least = 16 * count / 1e6 / mbit
    with tempfile.TemporaryDirectory() as name, network(1) as net, store(net) as port:
        folder = Path(name)
        for role in ("creator", "joiner"):
            command = [sys.executable, "-c", NODE, f"http://{HUB}:{port}", BUCKET, str(count), role]
            net.start(0, command, environment, folder / f"{role}.log")
            wait_for([folder / role], net, TIMEOUT_SECONDS + 2 * least)
            net.stop(0)
            net.shape(up=mbit, down=mbit)
        seconds = float((folder / "joiner").read_text())
        print((folder / "joiner.log").read_text("utf-8"))
    print(f"{2 * count / 1e9:g} GB in {seconds:.1f} s: {least / seconds:.0%} of {mbit} Mbit/s")
    return 0


def main() -> int:
    """Run the benchmark, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mbit", type=positive, default=1000)
    parser.add_argument("--billions", type=float, default=0.5)
    options = parser.parse_args()
    return exit_code_of(lambda: measure(options.mbit, round(options.billions * 1e9)))

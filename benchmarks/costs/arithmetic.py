"""Measures each background operation in nanoseconds per element, as ``fleets.py`` models it.

    uv run benchmarks/costs/arithmetic.py [--backend torch] [--threads 2] [--no-kernels] [--json]

Tensors have 8 M float32 elements, and quantized ones have 4 bits. A merge sums eight deltas.
"""

import argparse
import sys
from functools import partial

import numpy as np
from measure import show, wall_seconds

from gradientmail import backend as backends
from gradientmail.algorithm.merging.spectral import flatten
from gradientmail.arithmetic import operations
from gradientmail.arithmetic.numpy import compiler
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.outer import FragmentState, OuterStep, Transition
from gradientmail.core.algorithm.tensor_deltas import Delta, TensorDeltas
from gradientmail.utils.buffers import HOST
from gradientmail.utils.pool import Pool
from gradientmail.utils.schema import TensorSpec

SHAPE = (2048, 4096)
COUNT = 2**23


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--backend", choices=("numpy", "torch", "mlx"), default="numpy")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--no-kernels", action="store_true", help="as without numba")
    args = parser.parse_args()
    if args.no_kernels:
        compiler.ENOUGH = sys.maxsize
    else:
        compiler.COMPILER.load()
    device = getattr(backends, f"{args.backend.title()}Backend")().device
    drawn = np.random.default_rng(0).standard_normal((5, COUNT), np.float32) / COUNT
    x, y, momentum, out, merged = (Stored("F32", COUNT, values.data.cast("B")) for values in drawn)
    coded = Stored("F4", COUNT, HOST.take(COUNT // 2), HOST.take(COUNT // 32))
    operations.subtract(device, x, y, coded)
    spec = TensorSpec("x", "F32", SHAPE)
    deltas = TensorDeltas(spec, [Delta({"x": coded}, {"x": 1.0}, 1.0)] * 8, device, HOST.take)
    state = FragmentState({"x": y}, {"momentum.x": momentum})
    change = Transition(state, {"x": ((0.5, x),)}, state, {}, final=False)
    works = {
        "quantized delta": lambda: operations.subtract(device, x, y, coded),
        "its squares": lambda: operations.sum_of_squares(device, coded),
        "merge": lambda: deltas.sum(deltas.shares),
        "add an update": lambda: operations.add(device, x, coded, out),
        "plain delta": lambda: operations.subtract(device, x, y, out),
        "sum of squares": lambda: operations.sum_of_squares(device, x),
        "dot": lambda: operations.dot(device, x, y),
        "outer step": lambda: OuterStep(0.7, 0.5, None)(device, spec, change),
        "flatten": lambda: flatten(device, merged, SHAPE, 4),
    }
    pool = Pool(args.threads, "arithmetic")
    seconds = wall_seconds(*(partial(pool.run, work) for work in works.values()))
    rows = zip(works, seconds, strict=True)
    rows = [{"operation": name, "ns": round(duration / COUNT * 1e9, 2)} for name, duration in rows]
    show("arithmetic", rows, as_json=args.json)


if __name__ == "__main__":
    main()

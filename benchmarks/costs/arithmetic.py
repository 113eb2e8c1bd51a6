"""Measures each background operation in nanoseconds per element, as ``fleets.py`` models it.

    uv run benchmarks/costs/arithmetic.py [--backend torch] [--threads 2] [--no-kernels] [--json]

Tensors have 8 M float32 elements, and quantized ones have 4 bits. ``sum_decoded`` computes the two
sums of a merge over eight deltas.
"""

import argparse
import sys
from functools import partial

import numpy as np
from measure import show, wall_seconds

from gradientmail import backend as backends
from gradientmail.backend import compiler
from gradientmail.features.merging.spectral import flatten
from gradientmail.utils.pool import Pool

SHAPE = (2048, 4096)
COUNT = 2**23


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--backend", choices=("numpy", "torch"), default="numpy")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--no-kernels", action="store_true", help="as without numba")
    args = parser.parse_args()
    if args.no_kernels:
        compiler.ENOUGH = sys.maxsize
    else:
        compiler.COMPILER.load()
    backend = getattr(backends, f"{args.backend.title()}Backend")()
    drawn = np.random.default_rng(0).standard_normal((7, COUNT), np.float32) / COUNT
    x, y, m, out, _, other, scratch = (
        backend.array(values.data.cast("B"), "F32", SHAPE) for values in drawn
    )
    data = backend.array(memoryview(bytearray(COUNT // 2)), "F4", (COUNT,))
    scale = backend.array(memoryview(bytearray(COUNT // 32)), "F8_E8M0", (COUNT // 32,))
    step = {"beta": 0.5, "lr": 0.7, "new_momentum": m, "new_master": y}
    sums = (([0.1] * 8, out), ([0.2] * 8, other))
    works = {
        "encode_difference": lambda: backend.encode_difference(
            x, y, "F4", data, scale, lambda: out
        ),
        "decoded_squares": lambda: backend.decoded_squares(data, "F4", scale, lambda: out),
        "decode": lambda: backend.decode(data, "F4", scale, out),
        "sum_decoded": lambda: backend.sum_decoded(
            [(data, scale)] * 8, "F4", sums, lambda: scratch
        ),
        "add_decoded": lambda: backend.add_decoded(x, data, "F4", scale, out, lambda: out),
        "is_finite": lambda: backend.is_finite(x),
        "sum_of_squares": lambda: backend.sum_of_squares(x),
        "dot": lambda: backend.dot(x, y),
        "add": lambda: backend.add(x, y, out),
        "subtract_squares": lambda: backend.subtract_squares(x, y, out),
        "accumulate": lambda: backend.accumulate(out, x, keep=1.0, scale=0.5),
        "combine": lambda: backend.combine(((0.5, x), (0.5, y)), out),
        "nesterov": lambda: backend.nesterov(((0.5, x),), m, y, **step),
        "flatten": lambda: flatten(drawn[4].data.cast("B"), SHAPE, 4),
    }
    pool = Pool(args.threads, "arithmetic")
    seconds = wall_seconds(*(partial(pool.run, work) for work in works.values()))
    rows = zip(works, seconds, strict=True)
    rows = [{"operation": name, "ns": round(duration / COUNT * 1e9, 2)} for name, duration in rows]
    show("arithmetic", rows, as_json=args.json)


if __name__ == "__main__":
    main()

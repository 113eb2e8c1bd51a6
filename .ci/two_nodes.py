"""Two processes fit a line in the mailbox ``sys.argv[1]``, with all that a plain wheel must bring.

The model is NumPy's, pseudo-gradients are bfloat16, and uploads are compressed.
"""

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import numpy as np

import gradientmail as gm
from gradientmail.patterns.barrier import Barrier

TRUE_WEIGHTS = np.arange(8, dtype=np.float32)


def train(seed: int) -> np.ndarray:
    """Train one node, and return its final weights."""
    draw = np.random.default_rng(seed)
    model = {"w": np.zeros(8, np.float32)}
    run = gm.DiLoCo(
        10, 1, in_flight=1, overlap_steps=0, quorum_size=2, outer_momentum=0.0, delta_dtype="BF16"
    )
    with gm.Session(model, sys.argv[1], algorithm=run, compression="zstd") as session:
        Barrier(mailbox=sys.argv[1], learner_id=session.learner_id).wait("start", parties=2)
        for _ in range(100):
            x = draw.standard_normal((32, 8), np.float32)
            model["w"] -= 0.2 * x.T @ (x @ (model["w"] - TRUE_WEIGHTS)) / len(x)
            session.step(samples=len(x))
    return model["w"]


if __name__ == "__main__":
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as nodes:
        first, second = nodes.map(train, range(2), timeout=120)
    np.testing.assert_array_equal(first, second)
    np.testing.assert_allclose(first, TRUE_WEIGHTS, atol=0.01)

"""Times ``step`` in a JAX loop with 500 leaves when no sync is due.

``uv run --group frameworks benchmarks/costs/step_jax.py [--json]``
"""

import argparse
import time

import jax
import jax.numpy as jnp
from measure import show
from step import percentiles

import gradientmail as gm


def idle_steps(*, trains: bool, with_loss: bool) -> list[int]:
    """Nanoseconds of each ``step``. If the loop ``trains``, a compiled step comes before each."""
    tree = gm.Tree({f"p{index}": jnp.zeros(64) for index in range(500)})
    algorithm = gm.DiLoCo(sync_every=10**9, fragments=4, sync_warmup=0)
    times = []
    with gm.Session(tree, gm.MemoryMailbox(), algorithm=algorithm, callbacks=()) as session:
        for _ in range(1000):
            if trains or not times:
                tree.value, loss = jax.block_until_ready(train_step(tree.value))
            began = time.perf_counter_ns()
            session.step(samples=8, loss=loss if with_loss else None)
            times.append(time.perf_counter_ns() - began)
    return times


@jax.jit
def train_step(params: dict[str, jax.Array]) -> tuple[dict[str, jax.Array], jax.Array]:
    """New parameters, and a number that stands for the loss."""
    return jax.tree.map(lambda x: x + 1, params), params["p0"].sum()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    as_json = parser.parse_args().json
    cases = [{"trains": x, "with_loss": y} for x in (False, True) for y in (False, True)]
    show("step_jax", [case | percentiles(idle_steps(**case)) for case in cases], as_json=as_json)

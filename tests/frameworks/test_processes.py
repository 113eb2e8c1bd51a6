"""Processes of several frameworks in one run, and the examples."""

import json
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.docs.pages import ROOT


@pytest.fixture
def start():
    """Starts Python with these arguments and variables. The process ends with the test."""

    def started(*arguments, **variables):
        env = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'examples'}"} | variables
        process = subprocess.Popen(
            [sys.executable, *arguments], env=env, stdout=subprocess.PIPE, text=True
        )
        stack.callback(stack.enter_context(process).kill)
        return process

    with ExitStack() as stack:
        yield started


def output(process):
    text, _ = process.communicate()
    print(text)
    assert process.returncode == 0
    return text.splitlines()


def test_jax_and_pytorch_together_beat_each_alone(start):
    nodes = [start("-m", "tests.frameworks.twin_node", name) for name in ("jax", "torch")]
    alone, together = zip(*(map(float, output(node)) for node in nodes), strict=True)
    assert together[0] == pytest.approx(together[1], rel=1e-4)
    assert together[0] < min(alone)


def test_three_backends_of_keras_share_a_run_through_a_kill(start):
    names = ("jax", "tensorflow", "torch")
    nodes = {name: start("-m", "tests.frameworks.keras_node", KERAS_BACKEND=name) for name in names}

    def rounds_of_all(after):
        """Wait for four rounds with just the living nodes, and return the last record."""
        found = []
        while len(found) < 4:
            time.sleep(0.5)
            assert all(node.poll() is None for node in nodes.values())
            paths = sorted(Path("run/rounds").glob("*.json"))[after + 1 :]
            records = (json.loads(path.read_bytes()) for path in paths)
            found = [x for x in records if {y["learner"] for y in x["participants"]} == set(nodes)]
        return found[-1]

    last = rounds_of_all(-1)
    nodes.pop("torch").kill()
    rounds_of_all(last["round"] + 2)
    output(start("-m", "gradientmail", "stop", "run"))
    assert all(float(output(node)[-1]) < 1 for node in nodes.values())
    output(start("-m", "gradientmail", "verify", "run"))


SPANNING = """
import sys, jax, numpy, gradientmail as gm
jax.config.update("jax_cpu_collectives_implementation", None)
jax.distributed.initialize(
    sys.argv[1], 2, int(sys.argv[2]),
    cluster_detection_method="deactivate", coordinator_bind_address=sys.argv[1],
)
sharding = jax.NamedSharding(jax.make_mesh((8,), ("x",)), jax.P("x"))
array = jax.make_array_from_callback((8,), sharding, lambda _: numpy.ones(1, "f4"))
try:
    gm.Session(gm.Tree({"w": array}), "run")
except ValueError as error:
    print(error)
"""


def test_an_array_that_spans_processes_is_refused(start):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    for process in [start("-c", SPANNING, address, rank) for rank in "01"]:
        assert "'w' spans several processes" in output(process)[-1]


REPLICATED = """
import sys, torch.distributed as dist, gradientmail as gm
from tests.frameworks.keras_node import GradientMailCallback, X, Y, new_model
rank = int(sys.argv[1])
dist.init_process_group("gloo", "file://" + sys.argv[2], rank=rank, world_size=2)
x, y, model = X[rank::2], Y[rank::2], new_model()
try:
    model.fit(x, y, verbose=0, callbacks=[GradientMailCallback("run")])
except ValueError as error:
    print(error)
node = GradientMailCallback("run", algorithm=gm.DiLoCo(4, 1), group=dist.group.WORLD)
(model := new_model()).fit(x, y, epochs=20, verbose=0, callbacks=[node])
print(model.layers[1].get_weights()[0].tolist())
"""


def test_ranks_that_keras_replicates_are_refused_unless_they_are_one_node(start, tmp_path):
    variables = {"KERAS_BACKEND": "torch", "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [start("-c", REPLICATED, rank, str(tmp_path / "meet"), **variables) for rank in "01"]
    (refusal, weights), other = map(output, ranks)
    assert "over 2 processes" in refusal
    assert other == [refusal, weights]
    records = [json.loads(path.read_bytes()) for path in Path("run/rounds").glob("*.json")]
    assert (
        len(
            {participant["learner"] for record in records for participant in record["participants"]}
        )
        == 1
    )


def test_the_keras_example_trains(start):
    lines = output(start("-m", "keras_learner", "run", "--samples", "20000"))
    assert float(lines[-1].split()[0]) < 5

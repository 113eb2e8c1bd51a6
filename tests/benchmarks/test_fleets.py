"""The fleets' simulation against what can be computed by hand."""

import asyncio
import importlib
from pathlib import Path

import pytest
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm


@pytest.fixture
def fleet(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    importlib.import_module("planning.simulation")
    monkeypatch.setattr(
        "planning.alone.loss_alone",
        lambda _, steps, peak, n=1: 10 + peak - (n * steps).bit_length(),
    )
    return importlib.import_module("planning")


def test_one_machine_gets_its_best_rate(fleet):
    assert fleet.alone.steps_alone(0.505) == pytest.approx(500 * 2**0.5)


def test_data_parallelism_is_measured_by_the_same_machine(fleet):
    task = fleet.alone.TASKS["adamw"]
    assert fleet.alone.data_parallel_speedup(task, 4, 250) == pytest.approx(4)


@pytest.mark.parametrize("task", ["adamw", "muon"])
@pytest.mark.one_case
def test_the_transformer_learns_in_the_arrays_that_a_node_exchanges(fleet, task, monkeypatch):
    monkeypatch.setattr("planning.transformer.HELD_OUT_WINDOWS", 64)
    trainer, other = (fleet.alone.TASKS[task].trainer(seed) for seed in (0, 1))
    before = other.held_out_loss()
    for _ in range(5):
        trainer.step(0.003)
    for name, values in trainer.model.items():
        assert (other.model[name] != values).any()
        other.model[name][:] = values
    assert other.held_out_loss() == trainer.held_out_loss() < before - 1


def test_bytes_and_the_hosts_work_take_as_long_as_at_full_size(fleet):
    """A model of 4 GB, over 0.1 GB/s. Each round uploads a delta, parameters and momentum."""
    lone = fleet.simulation.Fleet(1, 1e9, 100, 800, 800, 4)
    figures = fleet.simulation.Simulation(lone, gm.DiLoCo(4, 4), seed=0).run()
    assert figures["periods"] == 1
    assert figures["GB up"] == pytest.approx(4 + 3 * 4)
    assert figures["join s"] == pytest.approx(40 + 4 * fleet.scaling.HASH + 2, abs=1)


def test_over_ssh_the_hosts_link_carries_all_traffic(fleet):
    """Two remote nodes download 1 GB each. They share the host's uplink of 0.1 GB/s."""
    three = fleet.simulation.Fleet(3, 1e9, 1, 800, 80_000, 1, over_ssh=True)
    simulation = fleet.simulation.Simulation(three, gm.DiLoCo(1, 1), seed=0)
    *remote, host = map(simulation.link_of_node, range(3))
    payload = b"\xff" * round(1e9 / simulation.scale)

    async def main():
        now = asyncio.get_running_loop().time
        await host.put_if_absent("blobs/commit", payload)
        written_at = now()
        await asyncio.gather(*(link.get("blobs/commit") for link in remote))
        return written_at, now() - written_at

    latency = 0.18
    assert run_virtual(main) == pytest.approx((1, 20 + latency), rel=1e-3)

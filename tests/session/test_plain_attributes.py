"""Constants in a module's plain attributes are compared, however they are kept."""

import enum

import numpy as np
import pytest
import torch
from tests.session.test_local_parts import between_seeds


class Basis(torch.nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.table, self.hidden = torch.full((2,), seed + 0.5), torch.full((2,), seed + 1.5)

    @torch.jit.export
    def encode(self, x):
        self.hidden = x * self.table
        return self.hidden


class Holds(torch.nn.Linear):
    def __init__(self, held):
        super().__init__(2, 2)
        self.held = held

    def forward(self, _):
        return self.held


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_scripted_part_needs_no_forward():
    assert between_seeds(lambda seed: Holds(torch.jit.script(Basis(seed)))) == ["held.table"]


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        (("user", 1), "('user', 1)"),
        (0.5, "0.5"),
        (None, "None"),
        (np.int64(3), "3"),
        (enum.Enum("Side", "LEFT").LEFT, "'LEFT'"),
    ],
)
def test_any_key_that_reads_the_same_on_all_nodes_will_do(key, shown):
    def make(seed):
        return Holds({one: torch.full((2,), seed + 0.5) for one in (key, (1, object()))})

    assert between_seeds(make) == [f"held[{shown}]"]


def test_subclasses_of_numpy_arrays_are_compared():
    assert between_seeds(lambda seed: Holds(np.full((2, 2), seed).view(np.matrix))) == ["held"]


@pytest.mark.parametrize("view", [np.asanyarray, np.asarray, np.frombuffer])
def test_a_mapped_file_is_not_read(view, tmp_path):
    """If the file has shrunk or was closed, reading it kills the process."""

    def make(seed):
        np.save(tmp_path / f"{seed}.npy", np.full(4, seed + 0.5))
        return Holds(view(np.load(tmp_path / f"{seed}.npy", mmap_mode="r")))

    assert between_seeds(make) == []


def test_the_constant_buffers_of_a_module_in_a_plain_list():
    def make(seed):
        hidden = torch.nn.BatchNorm1d(2)
        hidden.register_buffer("waves", torch.full((2,), seed + 0.5))
        for _ in range(seed):
            hidden(torch.randn(3, 2))
        return Holds([torch.nn.Sequential(hidden, torch.nn.LazyBatchNorm1d())])

    assert between_seeds(make) == ["held[0]['0.waves']"]

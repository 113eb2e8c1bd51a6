"""Options that a program keeps as JSON still join the run that it made with version 0.1.0."""

import numpy as np
import pytest

import gradientmail as gm


@pytest.mark.parametrize("tensors", [1, 4, 8])
def test_they_join_with_any_number_of_tensors(tensors):
    box, model = gm.MemoryMailbox(), {f"w{n}": np.ones(2, "f") for n in range(tensors)}
    gm.Session(model, box, algorithm=gm.DiLoCo(100, tensors, momentum_warmup=0)).close()
    model["w0"][:] = 5
    gm.Session(model, box, algorithm=gm.DiLoCo.from_json(gm.DiLoCo(100, 8).to_json())).close()
    assert model["w0"].tolist() == [1, 1]

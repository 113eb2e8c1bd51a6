"""A node may train no row of a slice, although it trains the tensor."""

from dataclasses import replace

import numpy as np
import pytest
from tests.features.timing.test_period import Fleet, link

from gradientmail import DiLoCo, Rda, Spectral


@pytest.mark.parametrize("merge", [Spectral(), Rda()])
@pytest.mark.one_case
def test_rows_that_only_decay_are_not_pulled_to_zero(merge):
    options = DiLoCo.auto(fragments=2, cut_tensors=True, merge=merge, guard=False)
    fleet = Fleet(link(), link(), options=options)
    random = np.random.default_rng(0)
    for node, row in zip(fleet.nodes, (0, -1), strict=True):

        def change(model, _, row=row):
            model["table"] *= 1 - 1e-5
            model["table"][row] += 0.1 * random.standard_normal(8, np.float32)

        model = {"table": np.ones((64, 8), np.float32)}
        node.training = replace(node.training, model=model, change=change)
    assert len(fleet.run(40)) > 10
    assert fleet.nodes[0].training.model["table"][1:-1] == pytest.approx(1, abs=0.005)

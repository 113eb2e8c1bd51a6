"""Shards that cannot be exchanged."""

from types import SimpleNamespace

import pytest
import torch

from gradientmail.backend.torch.shards import piece_of


def test_a_dtensor_of_an_older_pytorch_names_the_version_that_it_needs():
    older = SimpleNamespace(_local_tensor=torch.zeros(2), placements=())
    with pytest.raises(ValueError, match=r"'w' is sharded.*PyTorch 2\.5"):
        piece_of("w", older)

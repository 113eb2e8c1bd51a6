"""Tokens and samples in batches of every usual form."""

from collections.abc import Callable
from typing import Any, get_args

import numpy as np
import pytest
import torch

from gradientmail.integrations.common.counting import Count, tokens_or_samples_in

IDS = torch.ones(3, 4, dtype=torch.long)


@pytest.mark.parametrize(
    ("batch", "count"),
    [
        (IDS, 3),
        (([IDS] * 6, [{"boxes": IDS}] * 6), 6),  # point clouds
        (([torch.ones(16, 3, 2, 2)] * 2, [{"boxes": IDS}] * 2), 16),  # pairs of frames
        (((IDS[None],) * 5, ({"boxes": IDS},) * 5), 5),  # torchvision's detection batches
        ([np.ones((3, 4)), IDS], 3),
        ([("a", "b", "c"), ("d", "e", "f")], 3),
        ({"scale": torch.tensor(2.0), "name": "train", "views": [IDS, IDS]}, 3),
        ({"input_ids": IDS, "labels": torch.tensor([0, 1, 0])}, 3),
        ({"input_ids": IDS, "labels": torch.ones(3, 5)}, 3),
        ({"labels": IDS.tril() * -100}, 6),
        ({"labels": IDS, "shift_labels": IDS.tril() * -100}, 6),
        ({"prompt_ids": IDS, "completion_mask": IDS.triu()}, 9),
    ],
)
def test_tokens_and_samples_are_counted_in_each_form_of_batch(batch, count):
    assert tokens_or_samples_in(batch) == count


def test_an_unknown_batch_asks_for_a_function():
    with pytest.raises(TypeError, match=r"type object .* count="):
        tokens_or_samples_in(object())


def test_count_declares_no_result_that_lightningcli_would_demand():
    assert Callable[[Any], Any] in get_args(Count.__value__)

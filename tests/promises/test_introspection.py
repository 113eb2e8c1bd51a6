"""Libraries that inspect classes, such as pydantic, Hydra and ``mock``, work with ours."""

from dataclasses import MISSING, fields
from typing import get_type_hints
from unittest.mock import Mock

import numpy as np
import pytest

import gradientmail as gm


@pytest.mark.parametrize("option", fields(gm.DiLoCo), ids=lambda option: option.name)
def test_a_default_is_a_plain_value_of_the_declared_type(option):
    if option.default is MISSING:
        default = option.default_factory()
    else:
        default = option.default
        assert type(default) in (int, float, bool, type(None))
    assert isinstance(default, get_type_hints(gm.DiLoCo)[option.name])


def test_only_a_period_that_was_not_given_follows_the_fragments():
    assert gm.DiLoCo(fragments=200).sync_every == 200
    for call in (lambda: gm.DiLoCo(100, 200), lambda: gm.DiLoCo(sync_every=100, fragments=200)):
        with pytest.raises(ValueError, match="at most sync_every=100"):
            call()


def test_a_spy_can_stand_for_a_folder(tmp_path):
    box = Mock(spec=gm.FilesystemMailbox, wraps=gm.FilesystemMailbox(tmp_path))
    model = {"w": np.ones(2, "f")}
    gm.align(model, box)
    gm.Session(model, box).close()
    model["w"][:] = 5
    gm.align(model, box)
    assert model["w"].tolist() == [1, 1]

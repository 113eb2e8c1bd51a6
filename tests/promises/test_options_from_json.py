"""Options that a program keeps as JSON still join the run that it made with version 0.1.0."""

import json
from dataclasses import asdict

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.exchange import layout


@pytest.mark.parametrize("tensors", [1, 4, 8])
def test_stored_options_join_with_any_number_of_tensors(tensors):
    box = gm.MemoryMailbox()
    model = {f"w{n}": np.ones(2, "f") for n in range(tensors)}
    gm.Session(model, box, algorithm=gm.DiLoCo(100, tensors, momentum_warmup=0)).close()
    model["w0"][:] = 5
    gm.Session(model, box, algorithm=gm.DiLoCo.from_json(gm.DiLoCo(100, 8).to_json())).close()
    assert model["w0"].tolist() == [1, 1]


def test_a_programs_own_settings_are_ignored():
    row = {"sync_every": 9, "fragments": 3, "lr": 1e-3, "merge": {"kind": "rda", "note": ""}}
    assert gm.DiLoCo.from_json(row) == gm.DiLoCo(9, 3, momentum_warmup=0)
    warm = gm.DiLoCo.from_json(row | {"momentum_warmup": 60, "sync_warmup": 2})
    assert warm == gm.DiLoCo(9, 3, momentum_warmup=60, sync_warmup=2)
    assert warm.differences(gm.DiLoCo(9, 3, momentum_warmup=0, sync_warmup=2))


def test_a_manifest_with_few_options_may_have_no_unknown_one(tmp_path):
    model = {"w": np.ones(2, "f")}
    path = tmp_path / layout.MANIFEST
    gm.Session(model, tmp_path).close()
    row = {"sync_every": 9, "fragments": 1, "added_later": 1}
    path.write_text(json.dumps(json.loads(path.read_text()) | {"algorithm": row}))
    with pytest.raises(gm.ProtocolError, match="added_later, which needs a newer version"):
        gm.Session(model, tmp_path)


def test_settings_may_list_every_option():
    options = gm.DiLoCo(9, 3)
    kinds = {"merge": {"kind": "rda"}, "partition": {"kind": "by_bytes"}}
    assert gm.DiLoCo.from_json(asdict(options) | kinds) == options


def test_a_warmup_that_is_added_to_stored_options_counts():
    row = gm.DiLoCo(9, 3).to_json() | {"momentum_warmup": 0}
    with pytest.raises(ValueError, match="pass strict=False"):
        gm.DiLoCo.from_json(row)
    assert gm.DiLoCo.from_json(row, strict=False).momentum_warmup == 0

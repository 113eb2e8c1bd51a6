"""Options that a program keeps as JSON still join the run that it made with version 0.1.0."""

import json
from dataclasses import asdict, dataclass, field

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.exchange import layout


@pytest.mark.parametrize("tensors", [1, 4, 8])
def test_they_join_with_any_number_of_tensors(tensors):
    box, model = gm.MemoryMailbox(), {f"w{n}": np.ones(2, "f") for n in range(tensors)}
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
    model, path = {"w": np.ones(2, "f")}, tmp_path / layout.MANIFEST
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


def test_the_fields_of_a_subclass_stay_out_of_the_run():
    @dataclass(frozen=True)
    class Settings(gm.DiLoCo):
        lr: float = 0.1

    box, model = gm.MemoryMailbox(), {"w": np.ones(2, "f")}
    gm.Session(model, box, algorithm=Settings(9, 1)).close()
    model["w"][:] = 5
    gm.Session(model, box, algorithm=Settings(9, 1, lr=0.2)).close()
    assert model["w"].tolist() == [1, 1]
    assert Settings.from_json(Settings(9, 1, lr=0.2).to_json()).lr == 0.2


@pytest.mark.parametrize("slots", [False, True])
def test_a_subclass_with_only_its_own_checks_has_the_defaults(slots):
    @dataclass(frozen=True, slots=slots)
    class Settings(gm.DiLoCo):
        def __post_init__(self):
            seen.append((self.fragments, self.in_flight))

    seen, model = [], {f"w{n}": np.ones(2, "f") for n in range(8)}
    gm.Session(model, gm.MemoryMailbox(), algorithm=Settings(16)).close()
    assert seen[0] == (8, 2)


def test_a_subclass_may_read_and_change_options_before_they_are_checked():
    class Settings(gm.DiLoCo):
        def __post_init__(self):
            object.__setattr__(self, "sync_every", self.fragments // self.in_flight)
            super().__post_init__()

    assert Settings() == gm.DiLoCo(4, 4, 2)


@pytest.mark.parametrize("declared", [{"default": None}, {"init": False}])
def test_a_subclass_may_derive_an_option_that_it_declares(declared):
    @dataclass(frozen=True)
    class Settings(gm.DiLoCo):
        fragments: int | None = field(**declared)

        def __post_init__(self):
            if getattr(self, "fragments", None) is None:
                object.__setattr__(self, "fragments", self.sync_every // 25)
            super().__post_init__()

    assert (Settings(100).fragments, Settings(25).in_flight) == (4, 1)


def test_a_mixin_reads_the_defaults_too():
    class Checks:
        def __post_init__(self):
            seen.append(self.in_flight)

    class Settings(Checks, gm.DiLoCo):
        pass

    seen = []
    assert (Settings().fragments, seen) == (8, [2])

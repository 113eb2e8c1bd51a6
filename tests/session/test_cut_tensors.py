"""In a run that cuts a tensor, models, checkpoints and commands still see it whole."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Barrier

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

import gradientmail as gm
from gradientmail.algorithm.merging import spectral
from gradientmail.backend.numpy.model import NumpyParameters
from gradientmail.commands import main


@pytest.fixture(autouse=True)
def _small_models_are_cut(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gradientmail.algorithm.auto.CUT_FROM", 1)


def new_model(seed=0):
    random = np.random.default_rng(seed)
    shapes = {"embed": (61, 40), "hidden": (9, 9), "bias": (9,)}
    return {name: random.standard_normal(shape, np.float32) for name, shape in shapes.items()}


def opened(model, mailbox="run", callbacks=(), name="node", **options):
    usual = {"sync_every": 4, "fragments": 4, "overlap_steps": 0, "sync_warmup": 0}
    algorithm = gm.DiLoCo.auto(**usual | options)
    return gm.Session(
        model,
        mailbox,
        algorithm=algorithm,
        learner_id=name,
        poll_interval=0.005,
        callbacks=callbacks,
    )


def train(model, session, steps):
    for _ in range(steps):
        for array in model.values():
            array[:] *= 0.9
        session.step(samples=1)


def trained(mailbox="run", **options):
    model = new_model()
    with opened(model, mailbox, **options) as session:
        train(model, session, 10)
    return model


def committed(mailbox="run"):
    model = new_model(seed=9)
    gm.align(model, mailbox)
    return model


def slices(mailbox="run"):
    manifest = json.loads(Path(mailbox, "manifest.json").read_bytes())
    names = [name for fragment in manifest["plan"] for name in fragment if "[" in name]
    assert ("cut_tensors" in manifest["algorithm"]) == bool(names)
    return names


def interrupted(steps, **options):
    model = new_model()
    with suppress(InterruptedError), opened(model, **options) as session:
        train(model, session, steps)
        state = session.state_dict()
        np.testing.assert_equal(state["parameters"]["embed"], model["embed"])
        raise InterruptedError
    return state


def test_a_lone_node_without_momentum_trains_as_its_plain_script():
    model = trained(outer_lr=1.0, outer_momentum=0.0)
    assert len(slices()) == 4
    for name, initial in new_model().items():
        np.testing.assert_allclose(model[name], initial * 0.9**10, rtol=1e-5)
    np.testing.assert_equal(committed(), model)


@pytest.mark.parametrize("formats", [{}, {"delta_dtype": "F4", "full_every": 2}])
@pytest.mark.one_case
def test_two_nodes_move_only_the_rows_that_they_train(formats, monkeypatch):
    block_rows = set()
    flattening = spectral._flattening

    def watched(xp, gram, bound):
        block_rows.add(gram.shape[1])
        return flattening(xp, gram, bound)

    monkeypatch.setattr(spectral, "_flattening", watched)
    joined = Barrier(2, timeout=60)

    def node(number):
        model = new_model()
        with opened(model, name=f"node-{number}", quorum_size=2, **formats) as session:
            joined.wait()
            for _ in range(8):
                model["embed"][number::3] *= 0.9
                session.step(samples=1)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(node, range(2)))
    has_moved = (committed()["embed"] != new_model()["embed"]).any(axis=1)
    assert has_moved.tolist() == [row % 3 < 2 for row in range(61)]
    assert block_rows == {40}  # the features, although a slice has fewer tokens
    assert main(["verify", "run"]) == 0


def test_a_checkpoint_goes_on_as_if_the_node_had_paused():
    state = interrupted(6)
    model = new_model(seed=5)
    with opened(model) as session:
        session.load_state_dict(state)
        train(model, session, 4)
    np.testing.assert_equal(model, trained("unbroken"))


def test_in_a_fork_a_checkpoint_restores_only_the_rows_that_began_from_it():
    state = interrupted(6)
    assert main(["fork", "run", "fork", "--round", "4"]) == 0
    start, stop = map(int, slices()[1].removeprefix("embed[").removesuffix("]").split(":"))
    expected = state["parameters"]["embed"].copy()
    expected[start:stop] = committed("fork")["embed"][start:stop]
    model = new_model(seed=5)
    with opened(model, "fork") as session:
        session.load_state_dict(state)
        np.testing.assert_equal(model["embed"], expected)


@pytest.mark.parametrize(
    ("was_cut", "change", "count"),
    [
        (True, "outer_lr=0.5", 4),
        (True, "fragments=3", 3),
        (True, "fragments=1", 0),
        (True, "cut_tensors=False", 0),
        (False, "outer_lr=0.5", 0),
        (False, "cut_tensors=True", 4),
    ],
)
@pytest.mark.one_case
def test_a_fork_has_the_same_model_however_it_is_cut(was_cut, change, count):
    model = trained(cut_tensors=was_cut)
    assert main(["fork", "run", "fork", "--set", change]) == 0
    assert len(slices("fork")) == count
    np.testing.assert_equal(committed("fork"), model)


@pytest.mark.full_size
def test_a_stored_run_keeps_its_plan():
    trained(cut_tensors=False)
    np.testing.assert_equal(trained(), committed())
    assert not slices()


def tied():
    model = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, 50))
    model[1].weight = model[0].weight
    return model


def test_tied_weights_are_exported_whole():
    model = tied()
    with opened(model) as session:
        for _ in range(6):
            model[1].weight.data *= 0.9
            session.step(samples=1)
    assert len(slices()) == 4
    assert main(["export", "run", "out.safetensors"]) == 0
    expected = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
    np.testing.assert_equal(load_file("out.safetensors"), expected)


def test_an_embedding_that_has_grown_is_refused():
    model = tied()
    with pytest.raises(ValueError, match=r"\(60, 8\)"), opened(model) as session:  # noqa: PT012
        model[0].weight.data = torch.zeros(60, 8)
        session.step(samples=1)


def test_nan_is_repaired_in_all_slices_at_once():
    model = new_model()
    events = []
    with opened(model, callbacks=[events.append]) as session:
        model["embed"][:] = np.nan
        train(model, session, 8)
    repairs = [event for event in events if isinstance(event, gm.events.ParametersNotFinite)]
    assert [(event.tensors, event.beyond) for event in repairs] == [(("embed",), ())]
    assert np.isfinite(model["embed"]).all()


@pytest.mark.parametrize("options", [{}, {"mixing": 0.5}])
@pytest.mark.full_size
def test_a_backend_that_knows_no_slices_joins_but_does_not_cut(options, monkeypatch):
    expected = trained("usual", **options)
    state = interrupted(6, **options)
    monkeypatch.setattr(NumpyParameters, "takes_slices", False)
    monkeypatch.setattr(NumpyParameters, "_array", NumpyParameters._whole)
    model = new_model(seed=5)
    with opened(model, **options) as session:
        session.load_state_dict(state)
        train(model, session, 4)
    np.testing.assert_equal(committed(), expected)
    trained("own")
    assert not slices("own")

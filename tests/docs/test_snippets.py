"""Every snippet of the manual runs as printed, and does what its section says."""

import copy
import inspect
import math
import re
import signal
import socket
from pathlib import Path

import pytest
import torch
from tests.docs.pages import PAGES, ROOT, SETUP, snippets
from torch import nn

import gradientmail as gm

ELSEWHERE = {
    "data.md",
    "fine-tuning.md",
    "frameworks.md",
    "storage.md",
    "tools.md",
    "trainers.md",
    "troubleshooting.md",
    "tutorial.md",
}
"""The pages whose snippets have tests of their own, some in other folders of tests/."""
SECTIONS = [
    (page.name, heading)
    for page in PAGES
    if page.name not in ELSEWHERE
    for heading in snippets(f"docs/{page.name}")
]
LOOP = "training-loop.md"


@pytest.fixture
def names(tmp_path, monkeypatch):
    """What a reader has defined. Sessions wait for each round, since these loops are so quick."""
    monkeypatch.chdir(tmp_path)
    defaults = inspect.unwrap(gm.Session.__init__).__kwdefaults__
    monkeypatch.setitem(defaults, "poll_interval", 0.02)
    monkeypatch.setitem(defaults, "algorithm", gm.DiLoCo(10, 2, overlap_steps=0))
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    torchrun = {"RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    for name, value in torchrun.items():
        monkeypatch.setenv(name, str(value))
    found, handler = {}, signal.getsignal(signal.SIGTERM)
    exec(SETUP, found)
    yield found
    signal.signal(signal.SIGTERM, handler)
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def run(page, heading, names):
    for block in snippets(f"docs/{page}")[heading]:
        exec(block.replace("100_000", "2_000"), names)


def same(one, other):
    return all(map(torch.equal, one.parameters(), other.parameters()))


def newest_commit(names, **options):
    model = names["new_model"]()
    assert gm.align(model, names["mailbox"], **options) == names["session"].rounds_seen >= 0
    return model


@pytest.mark.parametrize(("page", "heading"), SECTIONS)
def test_the_model_ends_with_a_trained_commit(page, heading, names):
    if heading == "Evaluation":
        run(page, "", names)
    if heading == "Before a preemption":  # it takes the run's options, and so its length
        gm.Session(names["model"], names["mailbox"], algorithm=names["run"]).close()
        inspect.unwrap(gm.Session.__init__).__kwdefaults__["algorithm"] = None
    run(page, heading, names)
    commit = newest_commit(names, buffers="average" if heading == "Buffers" else "local")
    assert not same(commit, names["new_model"]())
    if heading == "Bounded parameters":
        for parameter in commit.parameters():
            parameter.data.clamp_(-0.25, 0.25)
    if heading == "Buffers":
        assert torch.equal(commit[1].running_var, names["model"][1].running_var)
        assert not torch.equal(commit[1].running_var, torch.ones(8))
    assert same(commit, names.get("committed", names["model"]))


def test_the_loop_of_the_readme(names):
    def train_step(model, optimizer, inputs, targets):
        optimizer.zero_grad()
        (loss := (model(inputs) - targets).square().mean()).backward()
        optimizer.step()
        return loss

    names |= {"train_step": train_step}
    inputs = torch.randn(1000, 4)
    data = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
    names["loader"] = torch.utils.data.DataLoader(data, 16, shuffle=True)
    exec(snippets("README.md")[""][0].replace("1_000_000", "16_000"), names)
    assert names["session"].progress == 1
    batch = torch.randn(256, 4)
    before, after = (names["loss_of"](x, batch) for x in (names["new_model"](), names["model"]))
    assert after < before / 2
    assert same(names["model"], newest_commit(names))


def test_a_step_that_the_scaler_skips_is_not_counted(names, monkeypatch):
    counted = []
    monkeypatch.setattr(gm.Session, "step", lambda _, samples, loss: counted.append(samples))
    monkeypatch.setattr(gm.Session, "batches", lambda _, loader: loader)
    names["loader"][0] = torch.full((16, 4), math.inf)
    run(LOOP, "Accumulation and mixed precision", names)
    assert counted == [4 * 16] * 14


def test_the_moving_average_of_a_node_that_joins_begins_at_the_commit(names):
    run(LOOP, "Moving averages", names)
    nn.init.zeros_(names["model"][0].weight)
    run(LOOP, "Moving averages", names)  # the run is finished, so it makes no step
    assert same(names["average"], newest_commit(names))


def test_sigterm_ends_the_loop_and_leaves_no_lease(names):
    def batches(loader):
        yield from loader[:20]
        signal.raise_signal(signal.SIGTERM)
        yield from loader[20:]

    names["loader"] = left = batches(names["loader"])
    run("restarts.md", "Before a preemption", names)
    assert len(list(left)) == 39
    assert list(Path("runs/example").glob("leases/*/*.json")) == []


@pytest.mark.parametrize("resets", [False, True])
def test_a_node_trains_on_after_a_nan_if_it_resets_its_optimizer(resets, names):
    events = []
    run("troubleshooting.md", "After a NaN", names)
    names["loader"][8] = torch.full((16, 4), math.nan)
    callbacks = [events.append, *names["callbacks"] * resets]
    with gm.Session(names["model"], "run", callbacks=callbacks) as session:
        names["train"](session, names["loader"])
    assert any(isinstance(one, gm.events.StepsDropped) for one in events) != resets


def test_the_published_methods_train(names):
    page = (ROOT / "docs/settings.md").read_text("utf-8").split("## Published methods")[1]
    methods = re.findall(r"\| `(.*)` \|$", page, re.MULTILINE)
    assert len(methods) == 3
    for number, options in enumerate(methods):
        algorithm = eval(f"gm.DiLoCo(sync_every=10, {options})", {"gm": gm, "n": 1})
        before = copy.deepcopy(names["model"])
        with gm.Session(names["model"], f"run-{number}", algorithm=algorithm) as session:
            names["train"](session, names["loader"])
        assert not same(before, names["model"])

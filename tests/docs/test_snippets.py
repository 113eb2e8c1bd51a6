"""Every snippet of the manual runs as printed, and does what its section says."""

import contextlib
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
from gradientmail.commands import main

ELSEWHERE = {
    "clusters.md",
    "data.md",
    "fine-tuning.md",
    "frameworks.md",
    "notebooks.md",
    "own-mailbox.md",
    "rented-machines.md",
    "sweeps.md",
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
    if heading not in ("Setup", "Logging to wandb and TensorBoard")  # see tests/integrations
]
LOOP = "training-loop.md"


def set_up():
    """The names of the manual's setup, with batch norm in the model, and a run of one epoch."""
    names = {}
    exec(SETUP.replace("nn.Tanh()", "nn.BatchNorm1d(8), nn.Tanh()"), names)
    names["run"] = gm.DiLoCo(10, 2, overlap_steps=0, total_samples=960)
    return names


def new_model():
    return set_up()["model"]


def train(session, names):
    for inputs, targets in names["loader"]:
        names["train_step"](names["model"], names["optimizer"], inputs, targets)
        session.step(samples=len(inputs))


def spoil_batch(names, index, value):
    names["loader"] = list(names["loader"])
    names["loader"][index][0].fill_(value)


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
    handler = signal.getsignal(signal.SIGTERM)
    yield set_up()
    signal.signal(signal.SIGTERM, handler)
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def run(page, heading, names):
    for block in snippets(f"docs/{page}")[heading]:
        exec(block.replace("100_000", "2_000").replace("parties=2", "parties=1"), names)


def same(model, other):
    return all(map(torch.equal, model.parameters(), other.parameters()))


def newest_commit(names, **options):
    model = new_model()
    assert gm.align(model, names["mailbox"], **options) == names["session"].rounds_seen >= 0
    return model


@pytest.mark.parametrize(("page", "heading"), SECTIONS)
@pytest.mark.one_case
def test_the_model_ends_with_a_trained_commit(page, heading, names):
    if heading == "Evaluation":
        run(page, "Loops over epochs", names)
    run(page, heading, names)
    commit = newest_commit(names)
    assert not same(commit, new_model())
    if heading == "Bounded parameters":
        for parameter in commit.parameters():
            parameter.data.clamp_(-0.25, 0.25)
    assert same(commit, names.get("committed", names["model"]))


@pytest.mark.parametrize("page", ["README.md", f"docs/{LOOP}"])
@pytest.mark.one_case
def test_the_diff_against_a_plain_loop_trains(page, names):
    (diff,) = re.findall(r"```diff\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)
    exec("\n".join(line[1:] for line in diff.splitlines() if line[:1] != "-"), names)
    assert names["session"].progress == 1
    inputs, targets = names["held_out_set"][:]
    before = names["loss_fn"](new_model()(inputs), targets)
    after = names["loss_fn"](names["model"](inputs), targets)
    assert after < before / 2
    assert same(names["model"], newest_commit(names))


def test_only_one_section_has_a_pytorch_loop_without_an_optimizer():
    sections = [
        (page.name, heading)
        for page in PAGES
        if page.name not in ("frameworks.md", "events.md")
        for heading, blocks in snippets(f"docs/{page.name}").items()
        for arguments in re.findall(r"gm\.Session\((.*?)\)", "".join(blocks), re.DOTALL)
        if "optimizer=" not in arguments and "…" not in arguments
    ]
    assert sections == [(LOOP, "Counting steps yourself")]


def test_status_shows_the_validation_loss_of_the_final_model(names, capsys):
    run("watching.md", "Tracking the validation loss", names)
    main(["status", names["mailbox"]])
    shown = re.search(
        r"^held_out_loss (\S+) \(the global weights", capsys.readouterr().out, re.MULTILINE
    )
    expected = names["evaluate"](newest_commit(names))["held_out_loss"].item()
    assert float(shown[1]) == pytest.approx(expected, rel=1e-3)


def test_the_moving_average_of_a_node_that_joins_begins_at_the_commit(names):
    run("special-cases.md", "Moving averages", names)
    nn.init.zeros_(names["model"][0].weight)
    names["loader"] = set_up()["loader"]
    [block] = snippets("docs/special-cases.md")["Moving averages"]
    exec(block.replace("ema=", "restart=True, ema="), names)  # the finished run changes nothing
    assert same(names["average"], newest_commit(names))


def test_sigterm_ends_the_loop_and_leaves_no_lease(names):
    def train_step(*arguments):
        losses.append(plain_step(*arguments))
        if len(losses) == 21:
            signal.raise_signal(signal.SIGTERM)
        return losses[-1]

    losses = []
    plain_step = names["train_step"]
    names["train_step"] = train_step
    with pytest.raises(SystemExit) as ended:
        run("restarts.md", "Handling preemption", names)
    assert ended.value.code == 143
    assert len(losses) == 21
    assert list(Path("runs/example").glob("leases/*/*.json")) == []


@pytest.mark.parametrize("resets", [False, True])
@pytest.mark.one_case
def test_a_node_trains_on_after_a_nan_if_it_resets_its_optimizer(resets, names):
    events = []
    run("troubleshooting.md", "The loss is NaN", names)
    spoil_batch(names, 8, math.nan)
    callbacks = [events.append, *names["callbacks"] * resets]
    outcome = contextlib.nullcontext() if resets else pytest.raises(gm.TrainingIncomplete)
    options = {"callbacks": callbacks, "recover_from_nan": False}
    with outcome, gm.Session(names["model"], "run", **options) as session:
        train(session, names)
    assert any(isinstance(event, gm.events.StepsDropped) for event in events) != resets


@pytest.mark.full_size
def test_the_published_methods_train(names):
    page = (
        (ROOT / "docs/options.md")
        .read_text("utf-8")
        .split("## Published methods")[1]
        .split("##")[0]
    )
    methods = re.findall(r"\| `(.*)` \|$", page, re.MULTILINE)
    assert len(methods) == 3
    for number, options in enumerate(methods):
        algorithm = eval(f"gm.DiLoCo(sync_every=10, {options})", {"gm": gm, "n": 1})
        before = copy.deepcopy(names["model"])
        with gm.Session(names["model"], f"run-{number}", algorithm=algorithm) as session:
            train(session, names)
        assert not same(before, names["model"])

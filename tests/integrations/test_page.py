"""Every snippet of docs/trainers.md trains a model, and the versions that it names are tested."""

import importlib
import inspect
import re
import sys
import tomllib
from pathlib import Path

import pytest
from accelerate.state import AcceleratorState
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from tests.docs.pages import SETUP, snippets
from tests.integrations import kit
from tests.integrations.kit import commit, language_model, rows, same, weights
from tests.integrations.modules import Module
from torch.utils.data import DataLoader

import gradientmail as gm

PAGE = (kit.ROOT / "docs/trainers.md").read_text("utf-8")
SECTIONS = [part.split("\n")[0] for part in PAGE.split("\n## ") if "```python" in part]


@pytest.mark.parametrize("heading", SECTIONS)
def test_the_snippet_trains(heading, monkeypatch):
    AcceleratorState._reset_state(reset_partial_state=True)
    monkeypatch.setitem(inspect.unwrap(gm.Session.__init__).__kwdefaults__, "poll_interval", 0.01)
    module = Module()
    loader = DataLoader(rows(40), 2)
    optimizer = module.configure_optimizers()

    names = {
        "model": module.model,
        "module": module,
        "optimizer": optimizer,
        "loader": loader,
        "dataset": Dataset.from_list(rows(32)),
        "texts": Dataset.from_list([{"text": "a b c"}] * 32),
        "tokenizer": kit.tokenizer(),
    }
    exec(kit.snippet(heading), names)

    plain = Module() if heading == "Lightning" else language_model()
    if "PEFT" in heading:
        plain = get_peft_model(plain, LoraConfig(task_type="CAUSAL_LM"))
    ended = weights(names["trainer"].model if "trainer" in names else module.model)
    assert not same(ended, weights(plain))
    assert same(ended, commit(plain))


def test_the_snippet_for_logging_trains_and_logs(wandb):
    (code,) = snippets("docs/watching.md")["Logging to wandb and TensorBoard"]
    exec(SETUP + code, names := {})
    exec(SETUP, plain := {})
    ended = weights(names["model"])
    assert not same(ended, weights(plain["model"]))
    assert same(ended, commit(plain["model"]))
    assert kit.curves("logs")["gradientmail/loss"][0] > 0
    assert '"event": "Closed"' in Path("logs/events.jsonl").read_text()


def test_the_declared_minimum_is_the_tested_one():
    pins = dict(re.findall(r"(\S+)==(\S+)", (kit.ROOT / ".ci/oldest-trainers.txt").read_text()))
    project = tomllib.loads((kit.ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    wanted = {*extras["transformers"], *extras["lightning"]} - {"gradientmail[torch]"}
    declared = [requirement.split(">=") for requirement in wanted]
    declared += re.findall(r"(\w+) (\d+\.\d+)", PAGE.split("## Versions")[1])
    assert {name for name, version in declared if pins[name] != f"{version}.0"} <= {"torch"}


@pytest.mark.parametrize(
    ("integration", "missing"),
    [
        ("transformers", "transformers"),
        ("transformers", "accelerate.utils"),
        ("lightning", "lightning.pytorch"),
    ],
)
def test_a_missing_framework_is_named(integration, missing, monkeypatch):
    name = f"gradientmail.integrations.{integration}"
    monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.setitem(sys.modules, missing, None)
    with pytest.raises(gm.MissingExtra, match=f"pip install {missing.split('.')[0]}"):
        importlib.import_module(name)

"""The example notebook in two real kernels, with a tiny model and a stand-in for Hugging Face."""

import json
import time
from pathlib import Path

import pytest
from safetensors.torch import load_file
from tests.docs.pages import snippets
from tests.integrations import kit
from tests.integrations.notebook_kernels import Kernel
from tests.integrations.test_walkthrough import TEMPLATE
from tests.mailbox.s3.hugging_face import Gateway

import gradientmail as gm

NOTEBOOK = json.loads((kit.ROOT / "examples/two_notebooks.ipynb").read_text("utf-8"))
CELLS = {cell["id"]: "".join(cell["source"]) for cell in NOTEBOOK["cells"]}
HELD_BACK = """
import pathlib, time
from torch.optim.optimizer import register_optimizer_step_post_hook

def wait(*_):
    pathlib.Path("stepping").touch()
    while not pathlib.Path("../go").exists():
        time.sleep(0.05)
    time.sleep(0.2)

register_optimizer_step_post_hook(wait)
"""
"""The tiny model would finish before the second kernel has joined."""


def test_the_page_shows_the_notebooks_cells():
    shown = [block for blocks in snippets("docs/notebooks.md").values() for block in blocks]
    assert len(shown) == 5
    for block in shown:
        assert any(cell.startswith(block.strip()) for cell in CELLS.values()), block
    assert CELLS["install"] in (kit.ROOT / "docs/notebooks.md").read_text("utf-8")


def wait_until(is_reached, *running):
    while not is_reached():
        for kernel, cell in running:
            assert not kernel.has_ended(cell), kernel.text(cell)
        time.sleep(0.2)


@pytest.mark.timeout(600)
def test_two_kernels_train_an_adapter_although_one_is_cut_off(tmp_path, monkeypatch):
    tokenizer = kit.tokenizer()
    tokenizer.chat_template = TEMPLATE
    for part in (tokenizer, kit.language_model()):
        part.save_pretrained("model")
    with (
        Gateway() as gateway,
        Kernel(tmp_path / "a", gateway.environment) as first,
        Kernel(tmp_path / "b", gateway.environment) as second,
    ):
        for name, value in gateway.environment.items():
            monkeypatch.setenv(name, value)
        address = f"{gateway.bucket()}/dates"
        own = f"ADDRESS = {address!r}\nMODEL = {str(tmp_path / 'model')!r}"
        running = []
        for kernel in (first, second):
            for code in (CELLS["keys"], CELLS["address"], own, CELLS["data"], HELD_BACK):
                kernel.start(code)
            running.append((kernel, kernel.start(CELLS["train"])))
        wait_until(lambda: len(list(Path().glob("*/stepping"))) == 2, *running)
        Path("go").touch()
        (_, training), (_, cut_off) = running
        wait_until(lambda: second.bar(cut_off)[0] >= 60, *running)
        second.kill()
        print(first.finish(training))

        assert not first.outputs(training, "error")
        value, total = first.bar(training)
        assert value == total >= 125
        status = gm.status(address)
        assert (status.is_finished, status.progress) == (True, 1)
        assert [node["share"] > 0 for node in status.details["learners"]] == [True, True]
        assert "the run is finished" in first.run(CELLS["status"])
        report = first.start(CELLS["report"])
        first.finish(report)
        assert "<iframe" in first.outputs(report, "execute_result")[0]["data"]["text/html"]
        first.run(CELLS["export"])
        first.run("trainer.save_model('trained')")
        exported = load_file("a/adapter/adapter_model.safetensors")
        assert kit.same(exported, load_file("a/trained/adapter_model.safetensors"))
        assert all(tensor.any() for tensor in exported.values())

        refusal = first.finish(first.start(CELLS["train"]))
        assert f"gm.export({address!r}" in refusal
        assert len(refusal[refusal.index("RunConfigMismatch") :].splitlines()) < 10
        assert "Traceback" not in refusal
        assert gateway.refused == 0

"""docs/fine-tuning.md step by step, with a tiny model."""

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
import torch
from peft import AutoPeftModelForCausalLM
from tests.docs.pages import snippets
from tests.integrations import kit

from gradientmail.commands import main

PAGE = "docs/fine-tuning.md"
TEMPLATE = (
    "{% for one in messages %}<s> {{ one.content }} a </s> {% endfor %}"
    "{% if add_generation_prompt %}<s> {% endif %}"
)


def commands():
    page = (kit.ROOT / PAGE).read_text("utf-8").replace("\\\n", "").replace("$RUN", kit.RUN)
    return map(shlex.split, re.findall(r"^\$ (.*)", page, re.MULTILINE))


@contextlib.contextmanager
def node(*arguments):
    with subprocess.Popen([sys.executable, *arguments]) as process:
        try:
            yield process
        finally:
            process.kill()


def both_have_trained():
    """In more rounds than there are fragments: a round changes only one."""
    rounds = Counter(part["learner"] for part in kit.participants())
    return len(rounds) == 2 and min(rounds.values()) > 16


def generate():
    names = {}
    exec(snippets(PAGE)["Generate"][0], names)
    assert len(names["tokens"]) > 0
    return kit.weights(names["model"])


def as_excel_saves_it(pairs):
    rows = [("Dates for the café", ""), ("Question", "Answer"), *pairs]
    Path("mine.csv").write_text("\n".join(map(";".join, rows)), "cp1252", newline="\r\n")
    return ["--encoding=cp1252"]


def as_sharegpt(pairs):
    chats = [[{"from": "human", "value": q}, {"from": "gpt", "value": a}] for q, a in pairs]
    Path("mine.json").write_text(json.dumps([{"conversations": chat} for chat in chats]))
    return ["--dataset=mine.json", "--columns=conversations"]


@pytest.mark.timeout(600)
@pytest.mark.one_case
@pytest.mark.parametrize("save", [as_excel_saves_it, as_sharegpt])
def test_two_nodes_turn_a_file_into_a_model_that_generates(save, monkeypatch):
    monkeypatch.setenv("HF_DATASETS_CACHE", str(Path("cache").absolute()))
    monkeypatch.setenv("PYTHONPATH", str(kit.ROOT / "src"))
    shutil.copy(kit.ROOT / "examples/finetune.py", ".")
    train, status, report, export, delete = commands()
    tokenizer = kit.tokenizer()
    tokenizer.chat_template = TEMPLATE
    for part in (tokenizer, kit.language_model()):
        part.save_pretrained(train[train.index("--model") + 1])
    exec(snippets(PAGE)["Prepare your dataset"][0], {})
    _, *rows = Path("mine.csv").read_text().splitlines()
    flags = save([row.split(",") for row in rows])

    endless = *train[1:], *flags, "--epochs=10000", "--eval-every=20"
    with node(*endless) as a, node(*endless) as b:
        while not both_have_trained():
            assert [a.poll(), b.poll()] == [None, None]
            time.sleep(0.1)
        assert main(export[1:]) == 0
        early = generate()
        assert main(["stop", kit.RUN]) == 0
        assert [a.wait(), b.wait()] == [4, 4]  # the job is unfinished

    assert any(torch.any(tensor) for name, tensor in early.items() if "lora_B" in name)
    main(status[1:])
    assert [main(report[1:]), main(export[1:])] == [0, 0]
    last = kit.commit(AutoPeftModelForCausalLM.from_pretrained("out", is_trainable=True))
    assert main([*delete[1:], "--yes"]) == 0
    assert not Path(kit.RUN).exists()
    assert kit.same(generate(), last)
    assert not kit.same(early, last)

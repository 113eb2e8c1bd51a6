"""examples/finetune.py on files as people save them, and on stand-ins for their machines."""

import json
import os
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from datasets import Dataset
from tests.integrations import kit
from transformers import AutoModelForCausalLM

from gradientmail.commands import main

PAIRS = [{"prompt": "Café, or tea?", "completion": "007"}, {"prompt": "NA", "completion": "1.50"}]
CHAT = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]


def load():
    return runpy.run_path(str(kit.ROOT / "examples/finetune.py"))["main"].__globals__


@pytest.fixture
def example(tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    kit.language_model().save_pretrained("tiny")
    kit.tokenizer().save_pretrained("tiny")
    Path("lines.txt").write_text("a b c d\n" * 40)
    names = load()

    def run(*flags):
        monkeypatch.setattr("sys.argv", ["", kit.RUN, "--model=tiny", "--out=out", *flags])
        return names["main"]()

    def read(name, content=None, columns=None, has_template=False):
        if content is not None:
            Path(name).write_bytes(content.encode())
        return list(names["read_examples"](name, columns, has_template))

    return SimpleNamespace(run=run, read=read, names=names)


def lines(*rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


FILES = {
    "a.jsonl": lines(*PAIRS),
    "a.json": json.dumps(PAIRS, indent=1, ensure_ascii=False),
    "commas.csv": 'prompt,completion\n"Café, or tea?",007\nNA,1.50\n',
    "semicolons.CSV": ";prompt;completion\n0;Café, or tea?;007\n;;\n1;NA;1.50",
    "a.tsv": "prompt\tcompletion \nCafé, or tea?\t007\nNA\t1.50\n",
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_is_read_also_with_a_bom_crlf_and_empty_lines(name, example):
    assert example.read(name, FILES[name]) == PAIRS
    assert example.read(f"b-{name}", "\ufeff" + FILES[name].replace("\n", "\r\n\r\n")) == PAIRS


def test_parquet_and_text(example):
    Dataset.from_list(PAIRS).to_parquet("a.parquet")
    assert example.read("a.parquet") == PAIRS
    assert example.read("a.txt", "\ufeffa, b\r\n \r\n\r\nc") == [{"text": "a, b"}, {"text": "c"}]


@pytest.mark.parametrize(
    ("row", "columns", "has_template", "expected"),
    [
        ({"messages": CHAT, "prompt": "a"}, None, True, {"messages": CHAT}),
        ({"talk": CHAT}, ["talk"], True, {"messages": CHAT}),
        ({"q": "a", "r": "b"}, ["q", "r"], True, {"prompt": CHAT[:1], "completion": CHAT[1:]}),
        (
            {"prompt": "a", "completion": "b"},
            None,
            True,
            {"prompt": CHAT[:1], "completion": CHAT[1:]},
        ),
        ({"prompt": "a", "completion": 0}, None, False, {"prompt": "a", "completion": "0"}),
        ({"text": {"é": True}}, None, False, {"text": '{"é": true}'}),
        ({"q": "a", "i": "b", "r": "c"}, [*"qir"], False, {"prompt": "a\n\nb", "completion": "c"}),
        ({"text": ["x", "y"]}, None, False, {"text": '["x", "y"]'}),
        ({"body": "a", "text": "b"}, ["body"], True, {"text": "a"}),
    ],
)
def test_columns_become_what_trl_trains_on(row, columns, has_template, expected, example):
    assert example.read("a.jsonl", lines(row, row), columns, has_template) == [expected] * 2


def test_the_prompts_of_a_folder_get_no_second_template(example):
    Path("data").mkdir()
    Path("data/train.jsonl").write_text(lines(*PAIRS), "utf-8")
    assert example.read("data", has_template=True) == PAIRS


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.csv", "question,answer\na,b\nc,d\n", "'question', 'answer'.*--columns"),
        ("a.csv", "text\na, b\nc, d\n", "line 2"),
        ("a.jsonl", lines({"messages": CHAT}) * 2, "chat template"),
        ("a.jsonl", "", "empty"),
        ("a.xlsx", "PK", r"\.csv"),
        ("missing.csv", None, "missing.csv"),
    ],
)
def test_an_unusable_file_is_refused_before_there_is_a_run(name, content, said, example):
    if content is not None:
        Path(name).write_text(content)
    with pytest.raises(SystemExit, match=said):
        example.run("--dataset", name)
    assert not Path(kit.RUN).exists()


def test_a_whole_model_is_evaluated_and_exported_and_a_rerun_trains_nothing(example, capsys):
    flags = "--dataset=lines.txt", "--steps=6", "--eval-every=2", "--learning-rate=0.01"
    assert example.run(*flags) == 0
    first = capsys.readouterr().out
    assert "training on cpu in torch.float32" in first
    assert first.count("'eval_loss'") >= 3
    assert "nothing was trained" not in first
    assert main(["export", kit.RUN, "exported", "--like", "out/template"]) == 0
    assert example.run(*flags) == 0
    second = capsys.readouterr().out
    assert "nothing was trained" in second
    assert second.endswith(first.rpartition("after")[2])  # the same loss
    for folder in ("exported", "out"):
        loaded = AutoModelForCausalLM.from_pretrained(folder)
        assert kit.same(kit.weights(loaded), kit.commit(kit.language_model()))


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize(
    ("machine", "mixed", "frozen"),
    [
        ("T4", ["fp16"], torch.float16),
        ("A100", ["bf16"], torch.bfloat16),
        ("Mac", [], torch.bfloat16),
    ],
)
def test_the_precision_fits_the_machine(machine, mixed, frozen, lora, example, monkeypatch):
    """The example chooses for the machine, and then trains that model on the CPU."""
    choose, config, asked = example.names["device_and_precision"], example.names["SFTConfig"], {}
    with monkeypatch.context() as patch:
        patch.setattr("torch.cuda.is_available", lambda: machine != "Mac")
        patch.setattr("torch.backends.mps.is_available", lambda: machine == "Mac")
        patch.setattr(
            "torch.cuda.is_bf16_supported",
            lambda including_emulation=True: including_emulation or machine == "A100",
        )
        chosen = choose(lora)

    def on_the_cpu(out, **options):
        asked.update(options)
        return config(out, **options | {"use_cpu": True, "bf16": False, "fp16": False})

    dtypes = set()
    example.names.update(
        device_and_precision=lambda _: chosen,
        SFTConfig=on_the_cpu,
        save_template=lambda trainer, *_: dtypes.update(
            (one.requires_grad, one.dtype) for one in trainer.model.parameters()
        ),
    )
    assert example.run("--dataset=lines.txt", "--steps=1", *["--lora"] * lora) == 0
    assert [name for name in ("fp16", "bf16", "use_cpu") if asked[name]] == mixed
    assert dtypes == {(True, torch.float32), *[(False, frozen)] * lora}


@pytest.mark.parametrize(
    ("given", "seen"),
    [
        ({}, "0"),
        ({"CUDA_VISIBLE_DEVICES": "2,3"}, "2"),
        ({"CUDA_VISIBLE_DEVICES": ""}, ""),
        ({"CUDA_VISIBLE_DEVICES": "2,3", "LOCAL_RANK": "1"}, "2,3"),
    ],
)
def test_without_a_launcher_it_sees_one_gpu(given, seen, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    load()
    assert os.environ["CUDA_VISIBLE_DEVICES"] == seen

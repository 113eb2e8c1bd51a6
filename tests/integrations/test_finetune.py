"""examples/finetune.py from its flags to its model, and on stand-ins for people's machines."""

import json
import os
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from tests.integrations import kit
from transformers import AutoModelForCausalLM

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.session.job.progress import JobProgress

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

    return SimpleNamespace(run=run, names=names)


def lines(*rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def test_the_example_says_what_reaches_the_trainer(example, capsys):
    rows = [{"prompt": "a " * (2 if n < 17 else 30), "completion": "b "} for n in range(40)]
    Path("a.jsonl").write_text(lines(*rows))
    assert example.run("--dataset=a.jsonl", "--max-length=8", "--batch-size=1", "--name=desk") == 0
    said = capsys.readouterr().out
    assert "23 left out" in said
    assert "'a a b </s>'" in said
    assert "15 are trained on, and 2 held out" in said
    assert '"total_samples":15' in Path(kit.RUN, "manifest.json").read_text()
    assert {part["learner"] for part in kit.participants()} == {"desk"}


@pytest.mark.parametrize("nodes", [1, 4])
def test_the_example_evaluates_at_the_start_and_after_each_tenth(
    nodes, example, steps, capsys, monkeypatch
):
    """This node makes 20 of the run's steps. The real progress depends on when commits arrive."""
    monkeypatch.setattr(JobProgress, "_reported", lambda *_: len(steps) / 20)
    monkeypatch.setattr(gm.Session, "stopping", property(lambda _: len(steps) == 20))
    monkeypatch.setattr(JobProgress, "is_whole_job", False)  # the run lacks the others' steps
    assert example.run("--dataset=lines.txt", f"--steps={20 * nodes}") == 0
    assert capsys.readouterr().out.count("'eval_loss'") == 11


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.csv", "question,answer\na,b\nc,d\n", "'question', 'answer'.*--columns"),
        ("a.csv", "text\na, b\nc, d\n", "line 2"),
        ("a.jsonl", lines({"messages": CHAT}) * 2, "chat template"),
        ("a.jsonl", "", "empty"),
        ("a.csv", "text\na b\n", "two examples"),
        ("a.csv", "prompt,completion\na,\nb,\n", "two examples"),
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
    assert example.run(*flags, "--restart") == 0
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
    choose = example.names["device_and_precision"]
    config = example.names["SFTConfig"]
    asked = {}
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
            (parameter.requires_grad, parameter.dtype) for parameter in trainer.model.parameters()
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
def test_without_a_launcher_the_example_sees_one_gpu(given, seen, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    load()
    assert os.environ["CUDA_VISIBLE_DEVICES"] == seen

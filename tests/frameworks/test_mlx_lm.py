"""``gradientmail run`` around mlx-lm: as a whole, and the part inside its process."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import mlx.core as mx
import numpy as np
import pytest
from mlx.optimizers import Adam, linear_schedule
from mlx.utils import tree_flatten
from mlx_lm.models import llama
from mlx_lm.tuner import TrainingArgs, linear_to_lora_layers, train
from mlx_lm.tuner.callbacks import TrainingCallback
from tests.evaluations import evaluations_in
from tests.launch.adopting import adopting
from tokenizers import Tokenizer, models, pre_tokenizers

import gradientmail as gm
from gradientmail.integrations.mlx_lm import train_as_node

EXAMPLES = 600
SPECIAL = ["<unk>", "</s>", "say"]
SHAPE = llama.ModelArgs("llama", 16, 1, 16, 2, 1e-5, len(SPECIAL) + EXAMPLES)
ROWS = [([2, 3 + row, 2, 1], 0) for row in range(48)]
ONE_ROUND = ("--set", "sync_every=1000", "sync_warmup=0", "fragments=1", "outer_lr=1")
"""The run's result is then the weights of its only node."""
WAITING = ("--set", "sync_every=1", "sync_warmup=0", "fragments=1", "overlap_steps=0")

OBSERVER = """
import os, pathlib, signal, time
if "GRADIENTMAIL_LAUNCH" in os.environ:
    signal.alarm(280)  # in case the other node never comes
    import mlx.nn
    embed = mlx.nn.Embedding.__call__

    def observed(layer, tokens):
        if layer.training:
            with open(os.environ["READ"], "a") as file:
                print(*tokens[:, 1].tolist(), file=file)
            time.sleep(0.05)
            while len(list(pathlib.Path().glob("*.read"))) < 2:
                time.sleep(0.05)
        return embed(layer, tokens)

    mlx.nn.Embedding.__call__ = observed
"""
"""Notes the examples that a node trains on, lets the nodes begin together, and slows a step."""


def write_model_and_data():
    words = [f"w{number}" for number in range(EXAMPLES)]
    vocabulary = {word: number for number, word in enumerate(SPECIAL + words)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    texts = [json.dumps({"text": f"say {word} say"}) for word in words]
    config = {name: value for name, value in asdict(SHAPE).items() if value is not None}
    files = {
        "model/config.json": json.dumps(config),
        "model/tokenizer.json": tokenizer.to_str(),
        "model/tokenizer_config.json": json.dumps(
            {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "</s>"}
        ),
        "data/train.jsonl": "\n".join(texts),
        "data/valid.jsonl": "\n".join(texts[:8]),
        "observer/sitecustomize.py": OBSERVER,
    }
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    weights = dict(tree_flatten(llama.Model(SHAPE).parameters()))
    mx.save_safetensors("model/model.safetensors", weights)


def start(name):
    lora = (
        f"--model model --data data --train --iters {EXAMPLES // 2} --batch-size 2 --num-layers 1 "
        f"--learning-rate 1e-3 --steps-per-eval 50 --adapter-path {name}"
    )
    programs = Path(sys.executable).parent
    command = [programs / "gradientmail", "run", "run", "--node", name, "--"]
    paths = [str(Path("observer").absolute()), *filter(None, [os.environ.get("PYTHONPATH")])]
    settings = {"PYTHONPATH": os.pathsep.join(paths), "READ": f"{name}.read"}
    environment = os.environ | settings | {"MLX_DISABLE_COMPILE": "1"}  # for the observer
    return subprocess.Popen([*command, programs / "mlx_lm.lora", *lora.split()], env=environment)


def saved(path="adapters.safetensors"):
    return np.concatenate([np.ravel(array) for _, array in sorted(mx.load(path).items())])


def test_two_nodes_of_the_command_share_an_epoch_and_save_one_result(count):
    write_model_and_data()
    with ExitStack() as stack:
        nodes = [stack.enter_context(start(name)) for name in "ab"]
        for node in nodes:
            stack.callback(node.terminate)
        assert [node.wait() for node in nodes] == [0, 0]
    a, b = (Path(f"{name}.read").read_text().split() for name in "ab")
    count("examples read", len({*a, *b}))
    assert len({*a, *b}) >= 0.97 * EXAMPLES
    assert not {*a[:100]} & {*b[:100]}
    assert len(a) + len(b) < 1.5 * EXAMPLES
    assert np.array_equal(saved("a/adapters.safetensors"), saved("b/adapters.safetensors"))
    first, *_, last = evaluations = evaluations_in("run")
    assert {(found.learner, found.model) for found in evaluations} == {
        (name, model) for name in "ab" for model in ("node", "commit")
    }
    assert last.value < first.value


@pytest.fixture
def launch(request):
    """On a CPU, compiling needs a compiler of C++."""
    (mx.enable_compile if mx.metal.is_available() or shutil.which("g++") else mx.disable_compile)()
    return adopting("run", request)


class Reports(TrainingCallback):
    def __init__(self, signal_at):
        self.rates = []
        self._signal_at = signal_at

    def on_train_loss_report(self, train_info):
        self.rates.append(train_info["learning_rate"])
        if len(self.rates) == self._signal_at:
            signal.raise_signal(signal.SIGTERM)


def job(*, plain=False, rate=0.001, beta=0.9, rows=ROWS, iters=24, signal_at=None):
    """Train as a script would. Returns the learning rate of each step."""
    mx.random.seed(0)
    np.random.seed(0)  # noqa: NPY002 - mlx-lm shuffles by it
    model = llama.Model(SHAPE)
    model.freeze()
    linear_to_lora_layers(model, 1, {"rank": 2, "scale": 2.0, "dropout": 0.0})
    optimizer = Adam(linear_schedule(rate, 0.0, 12), betas=[beta, 0.999])
    args = TrainingArgs(batch_size=2, iters=iters, steps_per_report=2, grad_accumulation_steps=2)
    reports = Reports(signal_at)
    arguments = (model, optimizer, rows, rows[:4], args)
    if plain:
        train(*arguments, training_callback=reports)
    else:
        train_as_node(train, *arguments, training_callback=reports)
    return reports.rates


@pytest.mark.parametrize("factor", [1, 2])
def test_one_node_trains_like_the_script_at_the_rate_of_the_run(factor, launch):
    rates = job(plain=True, rate=0.001 * factor, beta=0.9 ** (factor**2))
    alone = saved()
    launch(*ONE_ROUND, *(["--rate-factor", "2"] if factor == 2 else []))
    assert [factor * rate for rate in job()] == pytest.approx(rates)
    assert saved() == pytest.approx(alone, abs=1e-5)


def test_a_preempted_node_goes_on_in_the_schedule_and_then_only_saves_the_result(launch):
    launch(*WAITING)
    with pytest.raises(SystemExit, match="143"):
        job(signal_at=5)
    launch()
    assert job() == pytest.approx([0.001 * (1 - step / 12) for step in range(5, 12)])
    result = saved()
    Path("adapters.safetensors").unlink()
    launch("--restart")
    assert job() == []
    assert np.array_equal(saved(), result)


@pytest.mark.parametrize("other", [{"rate": 0.002}, {"iters": 40}, {"rows": ROWS[::-1]}])
def test_a_finished_run_refuses_another_job(other, launch):
    launch()
    job()
    launch()
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        job(**other)


def test_a_length_in_tokens_ends_the_training(launch):
    launch("--total-tokens", str(5 * 4 * 4), *WAITING)
    assert len(job()) == 5

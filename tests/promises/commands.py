"""What needs the trainers: a command under ``gradientmail run``, and the files of a fine-tuning."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from tests.integrations.kit import tokenizer

import gradientmail as gm
from gradientmail.training_files import load_training_data

SCRIPT = Path(__file__).with_name("trainer_script.py")
WAITING = ["sync_every=2", "fragments=1", "overlap_steps=0", "sync_warmup=0"]
CHAT = "{% for turn in messages %}<s> {{ turn.role[0] }} {{ turn.content }} </s> {% endfor %}"
TEMPLATE = CHAT + "{% if add_generation_prompt %}<s> a {% endif %}"
FILES = {
    "texts.txt": "a b c\nd e\n",
    "pairs.csv": 'prompt,completion\n"a b",c\nd,"e f"\n',
    "alpaca.jsonl": json.dumps({"instruction": "a b", "input": "c", "output": "d e"}),
    "sharegpt.json": json.dumps(
        [{"conversations": [{"from": "human", "value": "b"}, {"from": "gpt", "value": "c d"}]}]
    ),
}


def run_script(run, last_step=None):
    """Start the script as a node. Returns its steps, and the run's weights afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        notes = Path(folder, "notes.json")
        script = [sys.executable, SCRIPT, notes, *([str(last_step)] if last_step else [])]
        flags = ["--node", "node", "--set", *WAITING]
        command = [sys.executable, "-m", "gradientmail", "run", run, *flags, "--", *script]
        assert subprocess.run(command, check=False).returncode == bool(last_step)
        steps = json.loads(notes.read_text("utf-8"))
    model = torch.nn.ParameterDict({"weight": torch.zeros(3)})
    gm.align(model, run)
    return {"steps": steps, "weight": model["weight"].tolist()}


def record_command(folder):
    """Write a run whose command has failed, and what the same command made of it next."""
    run_script(folder / "run", last_step=8)
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(folder / "run", copy, dirs_exist_ok=True)
        (folder / "next.json").write_text(json.dumps(run_script(copy)) + "\n")


def tokens_of_files():
    """The examples of each file. A begun run goes on only if they stay the same."""
    chatting = tokenizer()
    chatting.chat_template = TEMPLATE
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, text in FILES.items():
            Path(folder, name).write_text(text)
            found[name] = load_training_data(Path(folder, name), chatting).dataset.to_list()
    return found

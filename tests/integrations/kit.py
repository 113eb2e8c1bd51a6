"""Tiny models and data, and readers of what a training leaves behind."""

import copy
import functools
import json
import re
from pathlib import Path

import pytest
import torch
from tests.lasting_runs import leave_lasting_run
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

import gradientmail as gm
from gradientmail.features.job.keys import stop_key

ROOT = Path(__file__).parents[2]
RUN = "runs/example"
WORDS = ["<pad>", "<s>", "</s>", *"abcdefghijklm"]
LOCKSTEP = {
    "algorithm": gm.DiLoCo(
        sync_every=4, fragments=1, overlap_steps=0, flush_on_close=True, delta_dtype="F4"
    ),
    "poll_interval": 0.01,
    "learner_id": "node",
}
"""Every fourth step waits for its commit, so a training repeats exactly. Deltas are rounded, so
even the last commit of a lone learner differs from its own parameters."""


def language_model(seed=0):
    torch.manual_seed(seed)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(WORDS), num_hidden_layers=1, pad_token_id=0, **sizes)
    return LlamaForCausalLM(config)


def tokenizer():
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<pad>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(
        tokenizer_object=words,
        pad_token="<pad>",
        bos_token="<s>",
        eos_token="</s>",
        model_input_names=["input_ids", "attention_mask"],
    )


def rows(count):
    """Sequences of 8 tokens, of which the last 3 to 7 have a label."""
    tokens = [(torch.arange(8) + n) % 13 + 3 for n in range(count)]
    return [
        {"input_ids": ids, "labels": ids.masked_fill(torch.arange(8) <= n % 5, -100)}
        for n, ids in enumerate(tokens)
    ]


def labelled(examples):
    return sum(int((row["labels"] != -100).sum()) for row in examples)


def weights(model):
    return copy.deepcopy(model.state_dict())


def commit(model):
    """The weights of ``model`` after ``align``."""
    assert gm.align(model, RUN) >= 0
    return weights(model)


def same(ours, theirs):
    return ours.keys() == theirs.keys() and all(
        torch.allclose(ours[name], theirs[name], rtol=0, atol=1e-6) for name in ours
    )


def create_run(model, **options):
    leave_lasting_run(gm.Session(model, RUN, **options))


def participants():
    """The contributions to all rounds."""
    paths = sorted(Path(RUN, "rounds").glob("*.json"))
    records = (json.loads(path.read_bytes()) for path in paths)
    return [part for record in records for part in record.get("participants", ())]


def ask_to_stop(after_round):
    path = Path(RUN, stop_key("round", after_round))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("{}")


def of_kind(events, kind):
    return [event for event in events if isinstance(event, kind)]


def curves(folder):
    """By tag, the values by step in the TensorBoard file under ``folder``."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (file,) = Path(folder).rglob("events.out.*")
    read = EventAccumulator(str(file)).Reload()
    return {tag: {s.step: s.value for s in read.Scalars(tag)} for tag in read.Tags()["scalars"]}


def snippet(heading):
    page = (ROOT / "docs/trainers.md").read_text("utf-8")
    return re.search(rf"^## {heading}\n.*?^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)[1]


def passes_only(ours, naive):
    """A decorator for tests with an argument ``callback``: ``ours`` passes, ``naive`` must fail."""

    def decorate(test):
        @pytest.mark.parametrize("callback", [ours, naive], ids=["ours", "naive"])
        @functools.wraps(test)
        def checked(callback, **arguments):
            if callback is ours:
                test(callback=callback, **arguments)
            else:
                with pytest.raises(AssertionError):
                    test(callback=callback, **arguments)

        return checked

    return decorate


def let_cpu_ranks_resume():
    """Teach torch.load "cpu:0", onto which transformers 4 resumes several CPU processes."""
    torch.serialization.register_package(
        99, lambda _: None, lambda storage, where: storage if where == "cpu:0" else None
    )

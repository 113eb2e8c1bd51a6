"""The language models of ``pretrained.py``. Their data is the text of Python's standard library.

To save time, the pretrained models keep only those rows of their vocabulary that the data uses.
"""

import functools
import random
import re
import sysconfig
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, logsigmoid

MODULES = 24
ADAMW = functools.partial(torch.optim.AdamW, fused=True)

type Loss = Callable[[nn.Module, Tensor], Tensor]
"""Gets a model and the numbers of some rows."""
type Probes = Mapping[str, Callable[[nn.Module], Tensor]]


@dataclass(frozen=True)
class Task:
    """A model before training, and its job. The first ``held_out`` rows are for testing."""

    name: str
    """Tasks with one name differ only in their steps and nodes, and so share baselines."""
    model: nn.Module
    loss: Loss
    held_out: int
    steps: int
    batch: int
    rate: float
    """The peak learning rate that configurations usually have for such a job."""
    best_rate: float
    """One machine's best, among rates that are about twice each other."""
    evaluate: Loss | None = None
    """What is measured on the held-out rows, if not ``loss``."""
    nodes: int = 4
    dtype: torch.dtype = torch.float32
    optimizer: Callable[..., torch.optim.Optimizer] = ADAMW
    warmup: float = 0.05
    """The share of the steps in which the rate rises."""
    epochs: int = 1
    """The number of passes that the ``steps`` make over the training rows."""
    step_seconds: float = 8.0
    """The duration of a simulated step. Shorter steps give sync intervals of more steps."""
    probes: Probes = field(default_factory=dict)
    """Further figures of the trained model, by name."""


@functools.cache
def lines() -> tuple[list[str], Tensor]:
    """Distinct long lines of the largest modules, shuffled, and the number of each one's module."""
    files = Path(sysconfig.get_path("stdlib")).glob("*.py")
    largest = sorted(files, key=lambda path: -path.stat().st_size)[:MODULES]
    modules = {
        line: number
        for number, path in enumerate(largest)
        for line in map(str.strip, path.read_text("utf-8").splitlines())
        if len(line) > 40
    }
    texts = random.Random(0).sample(list(modules), len(modules))
    return texts, torch.tensor([modules[line] for line in texts])


def prose() -> str:
    """The English text of Python's language reference, on one line."""
    return re.sub(r"[\s*=+|-]+", " ", " ".join(topics.values()))


def _minilm(labels: int) -> tuple[nn.Module, Tensor]:
    """MiniLM with a new classifier, and 12 tokens of each line."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokens = AutoTokenizer.from_pretrained(name)(
        lines()[0][:2000], max_length=12, truncation=True, padding=True
    )
    used, inputs = torch.tensor(tokens.input_ids).unique(return_inverse=True)
    model = AutoModelForSequenceClassification.from_pretrained(name, num_labels=labels)
    table = model.get_input_embeddings().weight.detach()[used]
    model.set_input_embeddings(nn.Embedding.from_pretrained(table, freeze=False))
    return model, inputs


def _classify(model: nn.Module, x: Tensor) -> Tensor:
    return model(x, attention_mask=x > 0).logits


def _disordered(rows: Tensor) -> Tensor:
    """Pairs of each row and a copy in which four tokens are reversed."""
    rejected = rows.clone()
    draw = random.Random(0)
    for row in rejected:
        start = draw.randrange(1, 8)
        row[start : start + 4] = row[start : start + 4].flip(0)
    return torch.stack([rows, rejected], 1)


def encoder() -> Task:
    """All of MiniLM learns from which module a line comes."""
    model, inputs = _minilm(MODULES)

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        return cross_entropy(_classify(model, inputs[rows]), lines()[1][rows])

    return Task("encoder", model, loss, 500, steps=240, batch=4, rate=5e-5, best_rate=2e-4)


def encoder_sgd() -> Task:
    """The encoder's job, by SGD with momentum."""
    sgd = functools.partial(torch.optim.SGD, momentum=0.9)
    return replace(encoder(), name="encoder-sgd", optimizer=sgd, rate=1e-3, best_rate=3e-2)


def reward() -> Task:
    """All of MiniLM, as a reward model, learns to prefer a line to its tokens in a wrong order."""
    model, chosen = _minilm(1)
    pairs = _disordered(chosen)

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        better, worse = _classify(model, pairs[rows].flatten(0, 1)).view(-1, 2).T
        return -logsigmoid(better - worse).mean()

    return Task("reward", model, loss, 300, steps=160, batch=2, rate=5e-5, best_rate=2e-4)


def _distilgpt2() -> tuple[nn.Module, Callable[[nn.Module, Tensor], Tensor], Tensor, Probes]:
    """The model with a frozen embedding, a function for its logits, and 13 tokens of each line.

    The last result measures forgetting: the loss on English prose that has the same vocabulary.
    """
    from transformers import AutoModel, AutoTokenizer

    name = "distilbert/distilgpt2"
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = tokenizer(lines()[0][:2000]).input_ids
    rows = torch.tensor([line[:13] for line in tokens if len(line) >= 13])
    used, rows = rows.unique(return_inverse=True)
    model = AutoModel.from_pretrained(name).requires_grad_(False)
    table = model.get_input_embeddings().weight[used]
    model.set_input_embeddings(nn.Embedding.from_pretrained(table))
    model.h.requires_grad_(True)

    def logits(model: nn.Module, x: Tensor) -> Tensor:
        return model(x, use_cache=False).last_hidden_state @ table.T

    sentences = tokenizer(sorted(set(re.findall(r"[A-Z][a-z ,]{50,}", prose())))).input_ids
    starts = torch.tensor([sentence[:9] for sentence in sentences if len(sentence) >= 9])
    known = torch.searchsorted(used, starts[torch.isin(starts, used).all(1)][:100])

    def forgetting(model: nn.Module) -> Tensor:
        return -_log_likelihoods(logits(model, known[:, :-1]), known).mean()

    return model, logits, rows, {"forgetting": forgetting}


def _with_adapters(model: nn.Module) -> nn.Module:
    from peft import LoraConfig, get_peft_model

    adapters = LoraConfig(r=8, lora_alpha=16, target_modules=["c_attn"], fan_in_fan_out=True)
    return get_peft_model(cast("Any", model), adapters).eval()


def _log_likelihoods(logits: Tensor, tokens: Tensor) -> Tensor:
    """For each of the ``tokens`` but the first, given the ``logits`` of all but the last."""
    return -cross_entropy(logits.mT, tokens[:, 1:], reduction="none")


def whole() -> Task:
    """All blocks of distilgpt2 learn to continue the lines."""
    model, logits, tokens, probes = _distilgpt2()

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        return -_log_likelihoods(logits(model, tokens[rows, :-1]), tokens[rows]).mean()

    return Task(
        "whole", model, loss, 150, steps=128, batch=2, rate=5e-5, best_rate=2e-4, probes=probes
    )


def bfloat16() -> Task:
    """The same, with parameters that are rounded to bfloat16 after every step."""
    return replace(whole(), name="bfloat16", dtype=torch.bfloat16, best_rate=4e-4)


def lora() -> Task:
    """The same for adapters of rank 8."""
    task = whole()
    model = _with_adapters(task.model)
    return replace(task, name="lora", model=model, steps=160, rate=2e-4, best_rate=3e-3)


def lora_long() -> Task:
    """The adapters' job with more steps."""
    return replace(lora(), steps=400)


def lora_8_bit() -> Task:
    """The adapters' job, with AdamW's state in 8 bits."""
    from bitsandbytes.optim import AdamW8bit

    return replace(lora(), name="lora-8-bit", optimizer=AdamW8bit)


def dpo() -> Task:
    """Adapters of distilgpt2 learn by DPO, with β = 0.1, to prefer a line to a disordered one."""
    model, logits, tokens, probes = _distilgpt2()
    pairs = _disordered(tokens[: 150 + 160 * 2])

    def margins(model: nn.Module, rows: Tensor) -> Tensor:
        answers = pairs[rows].flatten(0, 1)
        better, worse = (
            _log_likelihoods(logits(model, answers[:, :-1]), answers).sum(1).view(-1, 2).T
        )
        return better - worse

    with torch.no_grad():
        reference = torch.cat([margins(model, rows) for rows in torch.arange(len(pairs)).split(50)])
        reference_policy = logits(model, tokens[:50, :-1]).log_softmax(2)

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        return -logsigmoid(0.1 * (margins(model, rows) - reference[rows])).mean()

    def divergence(model: nn.Module) -> Tensor:
        """The KL divergence from the reference in nats a token, on held-out preferred answers."""
        policy = logits(model, tokens[:50, :-1]).log_softmax(2)
        return (policy.exp() * (policy - reference_policy)).sum(2).mean()

    adapted = _with_adapters(model)
    rates = {"rate": 2e-5, "best_rate": 1.5e-3}
    probes = {**probes, "divergence": divergence}
    return Task("dpo", adapted, loss, 150, steps=160, batch=2, probes=probes, **rates)


def grpo() -> Task:
    """Adapters of distilgpt2 learn by GRPO to go on with the 30 commonest tokens of the lines.

    A prompt has three tokens, and six completions of two. What is measured is the probability that
    a completion's token is none of those 30.
    """
    model, logits, tokens, probes = _distilgpt2()
    common = tokens.flatten().bincount().topk(30).indices
    prompt = 3
    group = 6

    @torch.no_grad()
    def completed(model: nn.Module, rows: Tensor) -> Tensor:
        text = tokens[rows, :prompt]
        first = logits(model, text)[:, -1].softmax(1).multinomial(group, replacement=True)
        text = torch.cat([text.repeat_interleave(group, 0), first.view(-1, 1)], 1)
        return torch.cat([text, logits(model, text)[:, -1].softmax(1).multinomial(1)], 1)

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        text = completed(model, rows)
        rewards = torch.isin(text[:, prompt:], common).float().mean(1).view(-1, group)
        advantages = (rewards - rewards.mean(1, True)) / (rewards.std(1, keepdim=True) + 1e-4)
        likelihoods = _log_likelihoods(logits(model, text[:, :-1]), text)[:, prompt - 1 :]
        return -(advantages.flatten() * likelihoods.mean(1)).mean()

    def evaluate(model: nn.Module, rows: Tensor) -> Tensor:
        chances = logits(model, completed(model, rows)[:, :-1])[:, prompt - 1 :].softmax(2)
        return 1 - chances[..., common].sum(2).mean()

    rates = {"rate": 2e-4, "best_rate": 3e-3}
    return Task(
        "grpo",
        _with_adapters(model),
        loss,
        150,
        80,
        batch=1,
        evaluate=evaluate,
        probes=probes,
        **rates,
    )


def convolutions() -> Task:
    """A new network with batch norm learns the encoder's task from the lines' first 40 bytes."""
    texts, modules = lines()
    inputs = torch.tensor([list(line.encode()[:40]) for line in texts]) % 128
    layers: list[nn.Module] = []
    for before, after in ((16, 48), (48, 48), (48, 96)):
        convolution = nn.Conv1d(before, after, 3, bias=False)
        layers += [convolution, nn.BatchNorm1d(after), nn.ReLU(), nn.MaxPool1d(2)]
    body = nn.Sequential(*layers, nn.AdaptiveMaxPool1d(1), nn.Flatten(), nn.Linear(96, MODULES))
    model = nn.ModuleDict({"embed": nn.Embedding(128, 16), "body": body})

    def loss(model: nn.Module, rows: Tensor) -> Tensor:
        embedded = model.get_submodule("embed")(inputs[rows])
        return cross_entropy(model.get_submodule("body")(embedded.mT), modules[rows])

    return Task("convolutions", model, loss, 3000, steps=800, batch=16, rate=1e-3, best_rate=1e-2)


SHORT_JOBS: dict[str, Callable[[], Task]] = {
    "lora": lora,
    "lora-2-nodes": lambda: replace(lora(), nodes=2),
    "lora-long": lora_long,
    "lora-long-8-nodes": lambda: replace(lora_long(), nodes=8),
    "lora-warmup": lambda: replace(lora(), name="lora-warmup", warmup=0.3),
    "lora-8-bit": lora_8_bit,
    "dpo": dpo,
    "grpo": grpo,
    "whole": whole,
    "bfloat16": bfloat16,
    "encoder": encoder,
    "encoder-sgd": encoder_sgd,
    "reward": reward,
    "convolutions": convolutions,
}

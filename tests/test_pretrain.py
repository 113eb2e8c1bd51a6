"""examples/pretrain.py: its corpus, and its choice of device and precision."""

import bz2
import gzip
import io
import lzma
import math
import runpy
import signal
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.forked import script

from gradientmail.commands import main

PATH = Path(__file__).parents[1] / "examples/pretrain.py"


@pytest.fixture
def example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return runpy.run_path(str(PATH))["main"].__globals__


@pytest.fixture
def loaders(example, monkeypatch):
    def loaders_for(*flags):
        monkeypatch.setattr("sys.argv", ["", "run", "--tiny", *flags])
        return example["loaders"](example["parse_options"]())

    return loaders_for


def test_each_window_of_the_joined_files_is_trained_on_or_held_out(loaders):
    tokens = np.arange(40_000, dtype=np.uint16)
    for name, part in zip("abcde", np.split(tokens, [5, 5, 12, 20_001]), strict=True):
        part.tofile(name)
    training, held_out = (
        torch.cat([*loader]).tolist() for loader in loaders("--token-files", *"abcde")
    )
    assert sorted(training + held_out) == torch.arange(40_000).unfold(0, 33, 32).tolist()
    assert len(held_out) == 256
    assert {window[0] // 4000 for window in held_out} == set(range(10))


def windows_of(loaders, content, *flags):
    Path("a").write_bytes(content)
    return sorted(row for loader in loaders(*flags, "a") for row in torch.cat([*loader]).tolist())


def saved(save):
    file = io.BytesIO()
    save(file)
    return file.getvalue()


TEXT = "".join(f"line {number}\nProszę iść\n" for number in range(4000))
TOKENS = np.random.default_rng(0).integers(50_000, size=20_000)


@pytest.mark.parametrize(
    ("tokens", "flags"),
    [
        (TOKENS.astype("uint16"), []),
        ((TOKENS % 2).astype("uint16"), []),
        (np.pad(TOKENS[:100], (0, 20_000)).astype("uint16"), []),
        ((TOKENS + 20_000).astype("uint32"), ["--vocabulary=70000"]),
        (TOKENS.astype("int32"), ["--token-bits=32"]),
        (TOKENS.astype("int64"), ["--token-bits=64"]),
        (np.frombuffer(TEXT.encode("cp1250"), "uint8"), ["--token-bits=8", "--vocabulary=256"]),
    ],
)
def test_tokens_of_each_width_are_read_whole(tokens, flags, loaders):
    expected = torch.tensor(tokens.astype("int64")).unfold(0, 33, 32).tolist()
    assert windows_of(loaders, tokens.tobytes(), *flags, "--token-files") == sorted(expected)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_tokens_of_a_text_are_its_bytes_without_a_byte_order_mark(encoding, loaders):
    text = "a" + "ę" * 40_000  # a character straddles the end of the part that is checked
    expected = torch.tensor(list(text.encode())).unfold(0, 33, 32).tolist()
    assert windows_of(loaders, text.encode(encoding), "--text") == sorted(expected)


SHORT = TOKENS.astype("uint16")
MISREAD = {
    "gzip": (gzip.compress(TEXT.encode()), "--text", "gzip"),
    "bzip2": (bz2.compress(TEXT.encode()), "--text", "bzip2"),
    "xz": (lzma.compress(TEXT.encode(), preset=0), "--text", "xz"),
    "UTF-16": (TEXT.encode("utf-16"), "--text", "line 1 is not UTF-8"),
    "UTF-16 without a mark": (TEXT.encode("utf-16-le"), "--text", "line 1 is not UTF-8"),
    "code page": (TEXT.encode("cp1250"), "--text", "line 2 is not UTF-8"),
    "tokens as text": (SHORT.tobytes(), "--text", "--token-files"),
    "text as tokens": (" ".join(map(str, TOKENS)).encode()[:50_000], "--token-files", "--text"),
    "32 bits": (TOKENS.astype("int32").tobytes(), "--token-files", "--token-bits 32"),
    "18 bits": ((TOKENS * 5).astype("int32").tobytes(), "--token-files", "--token-bits 32"),
    "64 bits": (TOKENS.tobytes(), "--token-files", "--token-bits 64"),
    "64 bits as 32": (TOKENS.tobytes(), "--token-bits=32 --token-files", "--token-bits 64"),
    "16 bits as 32": (SHORT.tobytes(), "--vocabulary=70000 --token-files", "--token-bits"),
    "half a token": (SHORT.tobytes()[1:], "--token-files", "39,999 bytes"),
    "numpy.save": (saved(lambda file: np.save(file, SHORT)), "--token-files", "numpy.save"),
    "torch.save": (saved(lambda file: torch.save(TOKENS, file)), "--token-files", "torch.save"),
    "packed tokens": (gzip.compress(SHORT), "--vocabulary=65536 --token-files", "gzip"),
}


@pytest.mark.parametrize("name", MISREAD)
def test_a_file_that_would_be_misread_is_refused_with_the_cause(name, loaders):
    content, flags, cause = MISREAD[name]
    with pytest.raises(SystemExit, match=f"^a: .*{cause}"):
        windows_of(loaders, content, *flags.split())


def test_a_corpus_stays_on_the_disk(loaders):
    with Path("large").open("wb") as file:
        file.write(b"a line\n")
        file.truncate(2**30 + 1)
    tracemalloc.start()
    try:
        training, _ = loaders("--text", "large")
        assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()
    assert len(training.dataset) == 2**25 - 256


@pytest.mark.full_size
def test_tokens_train_if_the_vocabulary_has_them(example, capsys):
    np.tile(np.arange(290, 300, dtype=np.uint16), 1000).tofile("a.bin")
    line = PATH, "run", "--tiny", "--token-files=a.bin", "--tokens=5000"
    with script(*line, "--vocabulary=299") as refused:
        assert refused.wait() == 1
        assert "a.bin: it has the token 299" in refused.stderr
    assert not Path("run").exists()
    with script(*line, "--vocabulary=300") as node:
        assert node.wait() == 0
        loss = float(node.stdout.split()[-1])
    main(["status", "run"])
    assert f"held_out_loss {loss:g} (the global weights" in capsys.readouterr().out
    assert torch.load("out/model.pt")["embed.weight"].shape == (300, 64)


@pytest.mark.parametrize(
    ("machine", "said", "batch"),
    [
        ("T4", "cuda:0 in torch.float16", 16),
        ("A100", "cuda:0 in torch.bfloat16", 16),
        ("Mac", "mps in torch.float32", 4),
    ],
)
def test_the_device_and_the_precision_fit_the_machine(
    machine, said, batch, example, monkeypatch, capsys
):
    monkeypatch.setattr("torch.cuda.is_available", lambda: machine != "Mac")
    monkeypatch.setattr("torch.cuda.set_device", lambda _: None)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: machine == "Mac")
    monkeypatch.setattr(
        "torch.cuda.is_bf16_supported",
        lambda including_emulation=True: including_emulation or machine == "A100",
    )
    monkeypatch.setattr("sys.argv", ["", "run"])
    example["train"] = lambda options, _: (options.batch_size, options.accumulation)
    assert example["main"]() == (batch, 128 // batch)
    assert said in capsys.readouterr().out


@pytest.mark.parametrize(("gradient", "weight"), [(0.25, -0.25), (4.0, -1), (math.inf, 0)])
def test_scaled_gradients_are_clipped_at_their_true_size_or_dropped(gradient, weight, example):
    model = torch.nn.Linear(1, 1, bias=False)
    scaler = torch.amp.GradScaler("cpu")
    torch.nn.init.zeros_(model.weight)
    example["accumulate"](model, (torch.tensor([gradient]),), scaler)
    idle = torch.nn.Parameter(torch.ones(1))
    idle.grad = torch.zeros(1)
    model.register_parameter("idle", idle)
    optimizers = {"a": torch.optim.SGD([model.weight]), "b": torch.optim.SGD([idle])}
    assert example["update"](model, optimizers, scaler, 1.0) == bool(weight)
    assert (model.weight.item(), idle.item()) == pytest.approx((weight, 1))


@pytest.mark.full_size
def test_muon_trains_the_blocks_and_resumes_with_either_optimizer(example):
    def run(optimizer):
        flags = "--tiny", f"--tokens={10**9}", "--save-every=5", f"--optimizer={optimizer}"
        with script(PATH, "run", *flags) as node:
            node.until(lambda: node.stdout.count("held-out loss") > 1)  # after a checkpoint
            node.send_signal(signal.SIGTERM)
            assert node.wait() == 143
            return node.stdout, torch.load("out/checkpoint.pt")

    _, first = run("muon")
    assert len(first["muon"]["state"]) == 4
    said, second = run("muon")
    assert f"resuming after step {first['step']}" in said
    assert second["optimizer"]["state"][0]["step"] == second["step"]
    _, third = run("adamw")
    assert third["optimizer"]["state"][0]["step"] == third["step"] - second["step"]

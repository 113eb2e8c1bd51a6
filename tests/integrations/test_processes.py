"""Trainers in several processes: the ranks of one node, and the two nodes of the example."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.integrations import kit
from tests.integrations.kit import commit, language_model, same

pytestmark = pytest.mark.timeout(600)


def python(*arguments):
    """The output of a Python process that succeeds."""
    path = os.pathsep.join([str(kit.ROOT), str(kit.ROOT / "src")])
    with subprocess.Popen(
        [sys.executable, *arguments],
        env=os.environ | {"PYTHONPATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)  # torchrun passes it on to its ranks
    assert process.returncode == 0, output
    return output


def test_the_ranks_of_torchrun_are_one_node_with_every_framework(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = "--master-addr=127.0.0.1", f"--master-port={free.getsockname()[1]}"
    ranks = "--nproc-per-node=2", "-m", "tests.integrations.two_ranks"
    python("-m", "torch.distributed.run", *address, *ranks)

    assert Path("out/checkpoint-3/gradientmail.pt").exists()  # both were preempted
    assert Path("checkpoints/epoch=1-step=6.ckpt").exists()
    for framework in ("transformers", "accelerate", "lightning", "fabric"):
        with contextlib.chdir(framework):
            parts = kit.participants()
            committed = commit(language_model())
            counts = [(part["steps"], part["tokens"]) for part in parts]
            last = (4, 16) if framework in ("accelerate", "fabric") else (2, 8)
            assert counts == [(4, 16), (4, 16), last], framework
            assert len({part["learner"] for part in parts}) == 1, framework
            assert all(same(torch.load(f"rank-{n}.pt"), committed) for n in (0, 1)), framework
            if framework == "transformers":
                assert same(load_file("out/checkpoint-10/model.safetensors"), committed)


FAILING_NOTEBOOK = """
import lightning as L, multiprocessing, pytest, threading, torch, gradientmail as gm
from tests.integrations.kit import LOCKSTEP, RUN, rows
from tests.integrations.modules import QUIET, Module
from gradientmail.integrations.lightning import GradientMailCallback
def blocks_at_the_end(event):
    if isinstance(event, gm.events.Closed) and not threading.Event().wait(60):
        print("the exit has waited for a callback", flush=True)
callback = GradientMailCallback(RUN, callbacks=[blocks_at_the_end], **LOCKSTEP)
def fail(trainer, *_):
    if trainer.global_step == 4 and trainer.is_global_zero:
        raise ZeroDivisionError  # the other rank waits in the session
def spawn_workers(*_):
    multiprocessing.set_start_method("spawn", force=True)
failing = L.pytorch.callbacks.LambdaCallback(on_fit_start=spawn_workers, on_train_batch_end=fail)
options = {"strategy": "ddp_notebook", "devices": 2, "max_epochs": 2, **QUIET}
with pytest.raises(Exception, match="ZeroDivisionError") as raised:
    trainer = L.Trainer(callbacks=[failing, callback], **options)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows(8), 2))
assert "SessionClosed" not in str(raised.value)
"""


def test_an_error_in_a_forked_trainer_leaves_no_lease(monkeypatch):
    """Lightning calls ``on_exception`` only in the parent, and the child runs no ``atexit``."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    assert "has waited for a callback" not in python("-c", FAILING_NOTEBOOK)
    assert Path(kit.RUN, "manifest.json").exists()
    assert [path for path in Path(kit.RUN, "leases").rglob("*") if path.is_file()] == []


UNEQUAL_SCORES = """
import lightning as L, torch
from tests.integrations.kit import LOCKSTEP, RUN, rows
from tests.integrations.modules import QUIET, Module
from gradientmail.integrations.lightning import GradientMailCallback
class Scored(Module):
    def validation_step(self, batch):
        self.log("score", 0.25 if self.current_epoch and self.global_rank else 0.5)
saver = L.pytorch.callbacks.ModelCheckpoint("best", "{epoch}", monitor="score", mode="max")
options = {"strategy": "ddp_notebook", "devices": 2, "max_epochs": 2, **QUIET}
loader = torch.utils.data.DataLoader(rows(8), 2)
trainer = L.Trainer(callbacks=[saver, GradientMailCallback(RUN, **LOCKSTEP)], **options)
trainer.fit(Scored(), loader, loader)
"""


def test_ranks_with_unequal_scores_judge_the_last_checkpoint_together(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    python("-c", UNEQUAL_SCORES)
    assert [path.name for path in Path("best").iterdir()] == ["epoch=0.ckpt"]


WRAPPED = """
import runpy, torch
example = runpy.run_path({example!r})["main"].__globals__
new, made = example["new_trainer"], []
example["new_trainer"] = lambda *arguments: made.append(new(*arguments)) or made[0]
example["main"]()
assert isinstance(made[0].model_wrapped, torch.nn.parallel.DistributedDataParallel)
"""


def test_the_ranks_of_the_example_average_their_gradients(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    monkeypatch.setenv("HF_DATASETS_CACHE", str(Path("cache").absolute()))
    language_model().save_pretrained("tiny")
    kit.tokenizer().save_pretrained("tiny")
    Path("lines.txt").write_text("a b c d\n" * 40)
    Path("node.py").write_text(WRAPPED.format(example=str(kit.ROOT / "examples/finetune.py")))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = "--master-addr=127.0.0.1", f"--master-port={free.getsockname()[1]}"
    line = "node.py", kit.RUN, "--model=tiny", "--dataset=lines.txt", "--lora", "--steps=2"
    assert "saved in" in python(
        "-m", "torch.distributed.run", *address, "--nproc-per-node=2", *line
    )


TOGETHER = """
import functools, runpy, gradientmail as gm
from gradientmail.patterns.barrier import Barrier
join = gm.Session.__init__
@functools.wraps(join)
def join_and_wait(self, model, mailbox, **options):
    join(self, model, mailbox, **options)
    Barrier(mailbox=mailbox, learner_id=self.learner_id).wait("start", parties=2, timeout=300)
gm.Session.__init__ = join_and_wait
runpy.run_path({example!r}, run_name="__main__")
"""


def test_two_nodes_of_the_example_share_its_steps_and_save_a_better_adapter(monkeypatch):
    monkeypatch.setenv("HF_DATASETS_CACHE", str(Path("cache").absolute()))
    language_model().save_pretrained("tiny")
    kit.tokenizer().save_pretrained("tiny")
    Path("data").mkdir()
    Path("data/train.jsonl").write_text('{"text": "a b c d e f"}\n' * 50)
    Path("node.py").write_text(TOGETHER.format(example=str(kit.ROOT / "examples/finetune.py")))
    line = "node.py", kit.RUN, "--model=tiny", "--dataset=data", "--lora", "--steps=100"
    with ThreadPoolExecutor() as pool:
        outputs = list(pool.map(lambda _: python(*line, "--learning-rate=0.01"), range(2)))
    for output in outputs:
        before, after, out = re.search(
            r"before (\S+), after (\S+); saved in (\S+)", output
        ).groups()
        assert float(after) < float(before)
        assert Path(out, "adapter_model.safetensors").exists()
        assert "100% done" in output
    assert '"total_samples":400' in Path(kit.RUN, "manifest.json").read_text()

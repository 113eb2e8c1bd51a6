"""A run refuses another job, and never its own."""

import json
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.forked import Forked
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, Dataset

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.exchange import layout
from gradientmail.exchange.jobs import Job as Description
from gradientmail.session.job import admission
from gradientmail.session.job.comparison import differences
from gradientmail.session.job.settings import shared

INPUTS = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
OPTIONS = gm.DiLoCo.auto(sync_every=2, fragments=1, sync_warmup=0, overlap_steps=0)


@dataclass
class Pictures(Dataset):
    rows: list
    labels: tuple
    folder: str
    noise: float

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        inputs = INPUTS[row] + self.noise * torch.randn(4)
        return inputs, self.labels[row % 3], f"{self.folder}/{row}.png"


class Net(nn.Module):
    """Its ``features`` are frozen, and training changes its ``codes``."""

    def __init__(self, frozen_seed):
        super().__init__()
        torch.manual_seed(frozen_seed)
        self.features = nn.Linear(4, 8, bias=False).requires_grad_(False)
        torch.seed()
        self.head = nn.Linear(8, 3)
        self.register_buffer("codes", torch.randn(32))
        self.preview = torch.randn(32)

    def forward(self, inputs):
        self.codes.mul_(0.9)
        return self.head(self.features(inputs))


@dataclass
class Job:
    """A script and its machine."""

    epochs: int = 2
    rate: float = 0.01
    optimizer: type = torch.optim.Adam
    schedule_epochs: int = 0
    rows: range = range(96)
    labels: tuple = (0, 1, 2)
    frozen_seed: int = 0
    deal: object = True
    batch_size: int = 8
    accumulation: int = 1
    states_accumulation: bool = True
    workers: int = 0
    folder: str = "/data"
    noise: float = 0.0
    foreach: bool | None = None
    checkpoint: dict = field(default_factory=dict)

    def run(self, steps=None, **options):
        """Train, and leave after this many ``steps``. Return the head's weights."""
        model = Net(self.frozen_seed)
        data = Pictures(list(self.rows), self.labels, self.folder, self.noise)
        loader = DataLoader(data, self.batch_size, shuffle=True, num_workers=self.workers)
        optimizer = self.optimizer(model.head.parameters(), self.rate, foreach=self.foreach)
        length = (self.schedule_epochs or self.epochs) * len(loader) // self.accumulation
        scheduler = CosineAnnealingLR(optimizer, length)
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        for name, state in self.checkpoint.items():
            parts[name].load_state_dict(state)
        options = {"algorithm": OPTIONS, "poll_interval": 0.01, "learner_id": "a"} | options
        with gm.Session(model, "run", optimizer=optimizer, scheduler=scheduler, **options) as node:
            stated = self.accumulation if self.states_accumulation else None
            loader = node.shard(loader, accumulation=stated, deal=self.deal)
            batches = (batch for _ in node.epochs(self.epochs) for batch in loader)
            for count, (inputs, labels, _) in enumerate(batches, 1):
                nn.functional.cross_entropy(model(inputs), labels).backward()
                if count % self.accumulation == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    scheduler.step()
                    if count // self.accumulation == steps:
                        break
        self.checkpoint = {name: part.state_dict() for name, part in parts.items()}
        return model.head.weight.tolist()


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def new_processes(monkeypatch):
    """Each node counts as a process that has just been started."""
    monkeypatch.setattr(admission, "started_at", time.time)


def stored(pattern="**/*"):
    return {path: path.read_bytes() for path in Path("run").glob(pattern) if path.is_file()}


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ({"rate": 0.001}, r'lr is 0.001 here, and 0.01 in the run(.|\n)*changes=\["lr"\]'),
        ({"rate": 0.001, "batch_size": 4}, "lr is 0.001 here"),
        ({"rate": 0.005, "batch_size": 16}, "lr is 0.005 here"),
        ({"optimizer": torch.optim.AdamW}, "AdamW here, and Adam in the run"),
        ({"epochs": 10}, r"epochs is 10 here, and 2 in the run(.|\n)*fork"),
        ({"schedule_epochs": 20}, "T_max is 240 here, and 24 in the run"),
        ({"rows": range(192)}, "192 examples here, and 96 examples"),
        ({"rows": range(50, 146)}, r'seed its split(.|\n)*deal="name"'),
        ({"labels": (2, 0, 1)}, "field '1'"),
    ],
)
def test_an_unfinished_run_refuses_another_job_and_stays_untouched(edit, message):
    Job().run(4)
    before = stored()
    with pytest.raises(gm.RunConfigMismatch, match=message):
        Job(**edit).run()
    assert stored() == before


def test_other_frozen_weights_are_refused_before_the_first_upload():
    Job().run(4)
    before = stored("[rb]*/**/*")
    with pytest.raises(gm.RunConfigMismatch, match=r"frozen\.features\.weight is \w+ here"):
        Job(frozen_seed=1).run()
    assert stored("[rb]*/**/*") == before
    with pytest.raises(gm.RunConfigMismatch, match=r"features\.weight"):
        gm.align(Net(1), "run")
    assert gm.align(Net(0), "run") == gm.align(Net(1), "run", buffers="local") >= 0
    result = Job(frozen_seed=1).run(changes=["frozen"])
    assert Job(frozen_seed=2).run() == result


def test_an_unseeded_teacher_may_be_updated_after_the_step():
    def start(seed):
        model = Net(seed)
        with gm.Session(model, "run", algorithm=OPTIONS, poll_interval=0.01) as session:
            for _ in range(4 * seed):
                model.head.bias.data += model(INPUTS).mean().item()
                session.step(samples=1)
                model.features.weight.data *= 0.5
        return session.samples_seen

    start(0)
    assert start(1) == 4


def test_of_two_jobs_that_start_together_the_creators_goes_on():
    def start(epochs):
        try:
            Job(epochs=epochs, frozen_seed=0).run(2, learner_id=f"n{epochs}", changes=["frozen"])
        except gm.RunConfigMismatch:
            return 0
        return epochs

    with ThreadPoolExecutor(2) as threads:
        refused, admitted = sorted(threads.map(start, (2, 5)))
    manifest = json.loads(Path("run/manifest.json").read_text())
    assert (refused, manifest["algorithm"]["total_samples"]) == (0, 96 * admitted)
    assert len(list(Path("run", layout.JOBS).glob("*/0000000000.json"))) == 1


def test_a_stated_change_becomes_the_runs_and_is_in_its_timeline(capsys):
    Job().run(4)
    with pytest.raises(gm.RunConfigMismatch, match="T_max"):
        Job(rate=0.001, schedule_epochs=20).run(4, changes=["lr"])
    Job(rate=0.001).run(4, changes=["lr"])
    with pytest.raises(gm.RunConfigMismatch, match=r"lr is 0\.01 here, and 0\.001 in the run"):
        Job().run()
    Job(rate=0.001).run()
    assert main(["report", "run"]) == 0
    assert "optimizer.0.lr from 0.01 to 0.001" in Path("run.html").read_text("utf-8")
    main(["status", "run", "-v"])
    shown = capsys.readouterr().out
    assert "  length: 2 epochs, 24 steps\n  data: 96 examples\n" in shown
    assert "  optimizer.0.lr: 0.001\n" in shown
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        Job(rate=0.1).run(changes=["lr"], restart=True)


def test_a_change_that_a_checkpoint_would_undo_is_refused():
    job = Job()
    job.run(4)
    message = r"lr to 0\.001, but its optimizer has the former value 0\.01"
    with pytest.raises(gm.RunConfigMismatch, match=message):
        replace(job, rate=0.001).run(4, changes=["lr"])
    job.run(4)  # the run is as it was
    changed = Job(rate=0.001)
    changed.run(4, changes=["lr"])
    with pytest.raises(gm.RunConfigMismatch, match=message):
        replace(job, rate=0.001).run(4, changes=["lr"], learner_id="b")
    changed.run(4, changes=["lr"])  # this checkpoint has the new rate


def test_an_attempt_that_has_trained_nothing_fixes_no_setting_and_no_length():
    with pytest.raises(IndexError):
        Job(labels=(7, 8, 9), deal=False).run(learner_id="attempt")
    Job(rate=0.1, epochs=3, deal=False).run(4)
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)2 here, and 3.*0\.01 here, and 0\.1 in"):
        Job(deal=False).run()


def test_data_may_be_repaired_after_an_attempt_that_has_trained_nothing():
    with pytest.raises(IndexError):
        Job(labels=(1, 2, 3), rows=range(100)).run(learner_id="attempt")
    result = Job().run()
    assert Job().run(restart=True) == result
    with pytest.raises(gm.RunConfigMismatch, match="100 examples here, and 96"):
        Job(rows=range(100)).run(restart=True)


@pytest.mark.parametrize(("steps", "is_refused"), [(20, False), (40, False), (80, True)])
def test_a_larger_batch_explains_only_fewer_steps(steps, is_refused):
    run = Description(steps=40, batching=(16, 1, 1))
    assert bool(differences(Description(steps=steps, batching=(32, 1, 1)), run)) == is_refused


def test_a_models_probabilities_are_compared_whatever_their_names():
    settings = {"drop_path_rate": 0.4, "mask_time_prob": 0.05, "path": 3, "max_time": 0.5}
    assert shared("model", settings).keys() == {"model.drop_path_rate", "model.mask_time_prob"}


def test_named_data_may_differ_from_other_names_but_not_in_length_from_its_own():
    Job(deal="a").run(2)
    Job(deal="b", rows=range(100, 140), schedule_epochs=2).run(1)
    Job(deal=False, rows=range(100, 164)).run(1)
    with pytest.raises(gm.RunConfigMismatch, match="'b' is 48 examples here, and 40"):
        Job(deal="b", rows=range(48)).run(1)


@pytest.mark.usefixtures("new_processes")
def test_a_finished_run_gives_its_model_only_to_a_restart_of_its_job():
    result = (job := Job()).run()
    before = stored()
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)finished.*address.*export.*fork.*restart"):
        Job().run()
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        Job(rows=range(50, 146)).run(restart=True)
    assert stored() == before
    with pytest.raises(gm.RunConfigMismatch, match="frozen"):
        Job(frozen_seed=1).run(restart=True)
    assert Job().run(restart=True) == job.run(restart=True) == result


def come_late(folder):
    os.chdir(folder)
    print("started", flush=True)
    while not Path("go").exists():
        time.sleep(0.01)
    print(Job().run())


def test_a_process_that_was_started_before_the_end_is_only_late(tmp_path):
    with Forked(come_late, tmp_path) as late:
        late.until(lambda: "started" in late.stdout)
        result = Job().run()
        Path("go").touch()
        assert late.wait() == 0
        assert str(result) in late.stdout
    with Forked(come_late, tmp_path) as new:
        assert new.wait() == 1
        assert "RunConfigMismatch: the run at" in new.stderr


def test_a_notebook_that_runs_its_cell_again_is_not_late(monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    Job().run()
    with pytest.raises(gm.RunConfigMismatch, match="is finished"):
        Job().run()


@pytest.mark.usefixtures("new_processes")
@pytest.mark.parametrize("total", [None, 4])
def test_a_loop_that_counts_its_own_steps_is_refused_only_after_a_length(total):
    def start(**options):
        algorithm = gm.DiLoCo.auto(total_samples=total)
        with gm.Session({"w": np.zeros(2, np.float32)}, "run", algorithm=algorithm, **options) as s:
            s.step(samples=1)
            s.end_run()

    start()
    start(restart=True)
    if total is None:
        start()
    else:
        with pytest.raises(gm.RunConfigMismatch, match="is finished"):
            start()


def on_another_machine(job, scaling, draw):
    """Its script scales the rate by this power of the step's size."""
    batch_size = draw.choice([2, 4, 8, 12])
    accumulation = draw.choice([1, 1, 2, 3])
    return replace(
        job,
        rate=0.01 * (batch_size * accumulation / 8) ** scaling,
        batch_size=batch_size,
        accumulation=accumulation,
        states_accumulation=draw.random() < 0.5,
        workers=draw.choice([0, 0, 0, 1]),
        folder=draw.choice(["/data", "/mnt/my disk", "~/pictures"]),
        foreach=draw.choice([None, True, False]),
    )


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("seed", range(6))
def test_no_machine_is_refused_its_own_job(seed):
    draw = random.Random(seed)
    job = Job(epochs=4, rows=range(draw.choice([96, 131, 200])), noise=draw.choice([0, 0.5]))
    scaling = draw.choice([0, 0.5, 1])
    machines = [on_another_machine(job, scaling, draw) for _ in range(4)]
    for job in draw.choices(machines, k=7):  # one that comes again loads its checkpoint
        print(seed, replace(job, checkpoint=bool(job.checkpoint)))
        job.run(2)
    assert len(list(Path("run", layout.JOBS).glob("*/*"))) == 1


def test_the_description_does_not_depend_on_the_hash_seed():
    code = """
from gradientmail.session.data.fingerprint import of_examples
from gradientmail.session.job.settings import shared
words = {"q", "k", "v", "o"}
print(sorted(shared("adapter", {"target_modules": list(words), "kinds": words, "r": 2}).items()))
print(of_examples([dict.fromkeys(words, n) | {"tags": words} for n in range(9)]))
"""
    environments = (os.environ | {"PYTHONHASHSEED": seed} for seed in "12")
    first, second = (
        subprocess.check_output([sys.executable, "-c", code], env=e) for e in environments
    )
    assert first == second
    assert b"adapter.r" in first


def test_the_description_holds_no_secret_and_no_path():
    settings = {
        "hub_token": "hf_abc",
        "db": {"password": "hunter2", "pin": 1234},
        "backend": "hf_AbCdEfGhIjKlMnOpQrStUvWxYz0123456789",
        "source": "/home/me/data",
        "beta": 0.1,
        "loss_type": "ipo",
    }
    assert shared("trainer", settings) == {"trainer.beta": "0.1", "trainer.loss_type": "ipo"}


def test_a_run_of_the_last_release_is_compared_by_its_records():
    Job().run(4)
    for path in Path("run", layout.JOBS).glob("*/*"):
        path.unlink()
    settings = {"optimizer.0": "Adam", "optimizer.0.lr": "0.01", "loop.epochs": "2"}
    record = {"settings": settings, "weights": {}, "batching": [8], "steps": 24, "stopped_at": None}
    Path("run", layout.JOBS, "a" * 32).write_text(json.dumps(record))
    for edit in ({"rate": 0.1}, {"epochs": 3}, {"labels": (1, 2, 0)}, {"frozen_seed": 1}):
        with pytest.raises(gm.RunConfigMismatch, match="another job"):
            Job(**edit).run()
    Job(batch_size=4, rate=0.005).run()


@pytest.mark.parametrize("options", [{"restart": "yes"}, {"changes": True}, {"changes": {"lr": 1}}])
def test_a_wrong_statement_is_a_type_error(options):
    with pytest.raises(TypeError, match=next(iter(options))):
        Job().run(**options)

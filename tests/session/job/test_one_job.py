"""A run refuses another job, and never its own."""

import json
import os
import random
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR
from torch.utils.data import DataLoader, Dataset

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.features.admission.comparison import differences
from gradientmail.features.admission.jobs import Job as Description
from gradientmail.features.admission.keys import JOBS
from gradientmail.features.admission.settings import declared_by, settings_of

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
    """Its ``features`` are a frozen base model, and training changes its ``codes``."""

    def __init__(self, frozen_seed):
        super().__init__()
        torch.manual_seed(frozen_seed)
        self.features = nn.Sequential(nn.Linear(4, 32), nn.Linear(32, 8)).requires_grad_(False)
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
    warmup: int = 0
    rows: range = range(96)
    labels: tuple = (0, 1, 2)
    frozen_seed: int = 0
    deal: object = True
    batch_size: int = 8
    accumulation: int = 1
    workers: int = 0
    folder: str = "/data"
    noise: float = 0.0
    foreach: bool | None = None
    checkpoint: dict = field(default_factory=dict)

    def run(self, steps=None, meanwhile=lambda: None, **options):
        """Train, and leave after this many ``steps``. Return the head's weights.

        ``meanwhile`` is called between making the session and joining.
        """
        model = Net(self.frozen_seed)
        data = Pictures(list(self.rows), self.labels, self.folder, self.noise)
        loader = DataLoader(data, self.batch_size, shuffle=True, num_workers=self.workers)
        optimizer = self.optimizer(model.head.parameters(), self.rate, foreach=self.foreach)
        length = (self.schedule_epochs or self.epochs) * len(loader) // self.accumulation
        scheduler = CosineAnnealingLR(optimizer, length)
        if self.warmup:
            warmup = LinearLR(optimizer, 0.1, total_iters=self.warmup)
            scheduler = SequentialLR(optimizer, [warmup, scheduler], [self.warmup])
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        for name, state in self.checkpoint.items():
            parts[name].load_state_dict(state)
        options = {"algorithm": OPTIONS, "poll_interval": 0.01, "learner_id": "a"} | options
        with gm.Session(model, "run", optimizer=optimizer, scheduler=scheduler, **options) as node:
            meanwhile()
            stated = self.accumulation if self.accumulation > 1 else None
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


def stored(pattern="**/*"):
    return {path: path.read_bytes() for path in Path("run").glob(pattern) if path.is_file()}


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ({"rate": 0.001}, r'lr is 0.001 here, and 0.01 in the run(.|\n)*changes=\["lr"\]'),
        ({"rate": 0.001, "batch_size": 4}, "lr is 0.001 here"),
        ({"rate": 0.005, "batch_size": 16}, "lr is 0.005 here"),
        ({"rate": 0.03, "batch_size": 2, "accumulation": 4}, "lr is 0.03 here"),
        ({"optimizer": torch.optim.AdamW}, "AdamW here, and Adam in the run"),
        ({"epochs": 10}, r"epochs is 10 here, and 2 in the run(.|\n)*fork"),
        ({"schedule_epochs": 20}, "T_max is 240 here, and 24 in the run"),
        ({"rows": range(192)}, "192 examples here, and 96 examples"),
        ({"rows": range(50, 146)}, r'seed its split(.|\n)*dataset_num_proc(.|\n)*\["data"\]'),
        ({"labels": (2, 0, 1)}, "belongs to another job"),
    ],
)
def test_an_unfinished_run_refuses_another_job_and_stays_untouched(edit, message):
    Job().run(4)
    before = stored()
    with pytest.raises(gm.RunConfigMismatch, match=message):
        Job(**edit).run()
    assert stored() == before


@pytest.mark.parametrize(("rate", "warmup"), [(0.001, 2), (0.01, 20), (0.001, 20)])
def test_a_changed_warmup_excuses_neither_itself_nor_the_rate(rate, warmup):
    Job(warmup=2).run(4)
    with pytest.raises(gm.RunConfigMismatch, match="another job") as error:
        Job(rate=rate, warmup=warmup).run()
    assert ("optimizer.0.lr" in str(error.value)) == (rate != 0.01)
    assert ("total_iters" in str(error.value)) == (warmup != 2)


@pytest.mark.parametrize(
    "edit",
    [
        {"rate": 0.001},
        {"optimizer": torch.optim.AdamW},
        {"schedule_epochs": 20},
        {"rows": range(50, 146)},
        {"rows": range(120)},
        {"rows": range(64)},
        {"labels": (2, 0, 1)},
        {"frozen_seed": 1},
        {"frozen_seed": 1, "rate": 0.1, "labels": (2, 0, 1)},
    ],
    ids=str,
)
def test_the_advised_change_continues_the_run_to_its_end(edit):
    Job().run(4)
    with pytest.raises(gm.RunConfigMismatch) as error:
        Job(**edit).run()
    changes = json.loads(re.search(r"changes=(\[.*?\])", str(error.value))[1])
    Job(**edit).run(2, changes=changes)
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        Job().run()
    Job(**edit).run()
    assert main(["status", "--wait", "run"]) == 0


def test_another_base_model_is_refused_before_the_first_upload():
    Job().run(4)
    before = stored()
    with pytest.raises(gm.RunConfigMismatch, match=r"frozen\.features\.0\.weight is unrelated"):
        Job(frozen_seed=1).run()
    assert stored() == before
    with pytest.raises(gm.RunConfigMismatch, match=r"features\.0"):
        gm.align(Net(1), "run")
    assert gm.align(Net(0), "run") == gm.align(Net(1), "run", buffers="local") >= 0


def test_a_node_with_another_seed_gets_the_random_features_that_the_run_was_trained_with():
    Job().run(4)
    with pytest.raises(gm.RunConfigMismatch, match=r'at random, pass changes=\["seed"\]'):
        Job(frozen_seed=1).run(restart=True)
    (job := Job(frozen_seed=1)).run(changes=["seed"])
    assert job.checkpoint["model"]["features.1.weight"].equal(Net(0).features[1].weight)


def test_a_node_that_has_stepped_is_not_refused():
    def start(rows, own_steps):
        data = Pictures(list(rows), (0, 1, 2), "/data", 0)
        model = Net(0)
        with gm.Session(model, "run", algorithm=OPTIONS, poll_interval=0.01) as session:
            for _ in range(own_steps):
                session.step(samples=1)
            for _ in islice(session.batches(DataLoader(data, 8, shuffle=True)), 4):
                model.head.bias.data += 1
                session.step(samples=1)
        return session.samples_seen

    start(range(96), 0)
    with pytest.raises(gm.RunConfigMismatch):
        start(range(50, 170), 0)
    assert start(range(50, 170), 2) == 10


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
    assert len(list(Path("run", JOBS).glob("*/0000000000.json"))) == 1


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


@pytest.mark.parametrize(("steps", "is_refused"), [(20, False), (40, False), (80, True)])
def test_a_larger_batch_explains_only_fewer_steps(steps, is_refused):
    run = Description(steps=40, batching=(16, 1, 1))
    assert bool(differences(Description(steps=steps, batching=(32, 1, 1)), run)) == is_refused


@pytest.mark.parametrize(("batch_size", "part"), [(16, "other"), (32, "settings")])
def test_a_module_may_scale_its_own_arguments_with_the_batch_size(batch_size, part):
    run = Description(settings={"hparams.max_lr": "0.01"}, batching=(32, 1, 1))
    own = Description(settings={"hparams.max_lr": "0.005"}, batching=(batch_size, 1, 1))
    assert [each.part for each in differences(own, run)] == [part]


def test_settings_are_compared_by_their_exact_names():
    values = {"do_norm": True, "time_length": 3, "workers": 2, "timestamp": 1.8e9, "host": "a"}
    declared = dict.fromkeys(["do_norm", "time_length", "workers"], True)
    assert settings_of("model", values, declared, ["workers"]) == {
        "model.do_norm": "True",
        "model.time_length": "3",
        "other.model.workers": "2",
        "other.model.timestamp": "1.8e+09",
    }


def test_a_scaled_rate_is_logged_and_shown_by_status(capsys, caplog):
    caplog.set_level("INFO", "gradientmail")
    Job().run(4)
    Job(batch_size=16, rate=0.02).run(2, learner_id="b")
    assert "although scheduler.0.T_max is 12 here, and 24 in the run" in caplog.text
    main(["status", "run", "-v"])
    shown = "differs between nodes: optimizer.0.lr is 0.02 on b, and 0.01 in the run"
    assert shown in capsys.readouterr().out


def test_named_data_may_differ_from_other_names_but_not_in_length_from_its_own():
    Job(deal="a").run(2)
    Job(deal="b", rows=range(100, 140), schedule_epochs=2).run(1)
    Job(deal=False, rows=range(100, 164)).run(1)
    with pytest.raises(gm.RunConfigMismatch, match="'b' is 48 examples here, and 40"):
        Job(deal="b", rows=range(48)).run(1)


def test_a_finished_run_gives_its_model_only_to_a_restart_of_its_job():
    result = (job := Job()).run()
    before = stored()
    with pytest.raises(gm.RunConfigMismatch, match=r"(?s)finished.*export.*fork.*restart.*delete"):
        Job().run()
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        Job(rows=range(50, 146)).run(restart=True)
    assert stored() == before
    with pytest.raises(gm.RunConfigMismatch, match="frozen"):
        Job(frozen_seed=1).run()
    assert Job().run(restart=True) == job.run(restart=True) == result


@pytest.mark.parametrize("skew", [-600, 600])
def test_a_node_is_late_only_if_it_has_seen_the_run_unfinished(skew, monkeypatch):
    results = []
    late = Job().run(learner_id="late", meanwhile=lambda: results.append(Job().run()))
    assert [late] == results
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + skew)
    with pytest.raises(gm.RunConfigMismatch, match="is finished"):
        Job().run(learner_id="new")


def test_a_second_trial_in_one_process_is_not_late():
    with pytest.raises(gm.RunConfigMismatch, match="is finished"):
        Job().run(meanwhile=Job().run)


@pytest.mark.parametrize("restart", [False, True])
def test_a_finished_run_refuses_named_data_that_it_has_never_read(restart):
    with pytest.raises(gm.RunConfigMismatch, match="never trained on this node's data 'b'"):
        Job(deal="b").run(learner_id="b", restart=restart, meanwhile=Job(deal="a").run)
    Job(deal="a").run(restart=True)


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
    paths = sorted(Path("run", JOBS).glob("*/*.json"))
    first, *later = (json.loads(path.read_text())["job"] for path in paths)
    assert all(job | {"variations": {}} == first | {"variations": {}} for job in later)


def test_the_description_does_not_depend_on_the_hash_seed():
    code = """
from gradientmail.features.sharding.fingerprint import of_examples
from gradientmail.features.admission.settings import flattened
words = {"q", "k", "v", "o"}
print(sorted(flattened("adapter", {"kinds": words, "r": 2}).items()))
print(of_examples([dict.fromkeys(words, n) | {"tags": words} for n in range(9)]))
"""
    environments = (os.environ | {"PYTHONHASHSEED": seed} for seed in "12")
    first, second = (
        subprocess.check_output([sys.executable, "-c", code], env=e) for e in environments
    )
    assert first == second
    assert b"adapter.r" in first


def test_the_description_holds_no_secret_and_no_path():
    class Optimizer(torch.optim.SGD):
        def __init__(self, password, database, beta, workers):
            pass

    values = {
        "password": "hunter2",
        "database": {"pin": 1234},
        "beta": 0.1,
        "workers": 4,
        "momentum": "hf_AbCdEfGhIjKlMnOpQrStUvWxYz0123456789",
        "dampening": "/home/me/data",
        "nesterov": True,
    }
    assert settings_of("optimizer", values, declared_by(Optimizer)) == {
        "optimizer.beta": "0.1",
        "optimizer.nesterov": "True",
        "other.optimizer.workers": "4",
    }


@pytest.mark.parametrize(
    "edit", [{"rate": 0.1}, {"epochs": 3}, {"labels": (1, 2, 0)}, {"frozen_seed": 1}], ids=str
)
def test_a_run_without_a_description_is_compared_by_its_records(edit):
    Job().run(4)
    for path in Path("run", JOBS).glob("*/*.json"):
        path.unlink()
    settings = {"optimizer.0": "Adam", "optimizer.0.lr": "0.01", "loop.epochs": "2"}
    record = {"settings": settings, "weights": {}, "batching": [8], "steps": 24, "stopped_at": None}
    Path("run", JOBS, "a" * 32).write_text(json.dumps(record))
    with pytest.raises(gm.RunConfigMismatch, match="another job"):
        Job(**edit).run()
    Job(batch_size=4, rate=0.005).run()


def test_a_description_without_code_is_still_compared():
    Job().run(4)
    [path] = Path("run", JOBS).glob("*/*.json")
    revision = json.loads(path.read_text())
    del revision["job"]["code"], revision["job"]["variations"]
    revision["job"]["stride"] = 1
    path.write_text(json.dumps(revision))
    with pytest.raises(gm.RunConfigMismatch, match="T_max"):
        Job(schedule_epochs=20).run()
    Job().run()


@pytest.mark.parametrize("options", [{"restart": "yes"}, {"changes": True}, {"changes": {"lr": 1}}])
def test_a_wrong_statement_is_a_type_error(options):
    with pytest.raises(TypeError, match=next(iter(options))):
        Job().run(**options)

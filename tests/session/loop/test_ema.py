"""A moving average forgets as much as on one machine, however the nodes split the steps."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from tests.session.loop.scripts import ROWS, Script, one_epoch, run_at, together
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader, DistributedSampler

import gradientmail as gm

MARK = 1e6
"""An average's initial value. What is left of it shows how much the average has forgotten."""


def marked(model):
    return [torch.full_like(weight.detach(), MARK) for weight in model.parameters()]


def updated(average, model, decay):
    pairs = zip(average, model.parameters(), strict=True)
    return [old.lerp(new.detach(), 1 - decay) for old, new in pairs]


@pytest.mark.parametrize("accumulation", [1, 3])
def test_a_late_node_adds_one_update_for_each_optimizer_step(accumulation):
    """The script replaces the average's tensors in each update."""
    script = Script()
    average = marked(script.model)
    with script.session(run_at(30, 48), ema=lambda: average, ema_decay=0.95) as session:
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            for count, rows in enumerate(loader, 1):
                script.loss(rows).backward()
                if count % accumulation == 0:
                    script.update()
                    average = updated(average, script.model, 0.95)
    left = average[0].mean().item() / MARK
    assert left == pytest.approx(0.95 ** (48 // accumulation), rel=1e-3)


@pytest.mark.parametrize("is_updated", [False, True])
def test_an_average_whose_tensors_are_dead_is_reported(is_updated):
    script = Script()
    average = marked(script.model)
    events = []
    options = {"ema": average, "ema_decay": 0.9, "callbacks": [events.append]}
    with script.session(gm.MemoryMailbox(), **options) as session:
        for rows in one_epoch(session, script.loader):
            script.step(rows)
            if is_updated:
                average[:] = updated(average, script.model, 0.9)
    warnings = [event for event in events if isinstance(event, gm.events.AverageNotUpdated)]
    assert len(warnings) == (not is_updated)


@pytest.mark.parametrize("stated", [0.9, 0.9 ** (1 / 4)], ids=["per update", "per step"])
@pytest.mark.parametrize("warmup", [0, 3])
def test_an_average_that_is_updated_every_fourth_step_keeps_its_memory(stated, warmup):
    store = gm.MemoryMailbox()
    meeting = threading.Barrier(2, timeout=60)
    run = gm.DiLoCo(4, 2, overlap_steps=0, quorum_size=2, flush_on_close=True)

    def train(name, script):
        average = marked(script.model)
        options = {"ema": average, "ema_decay": stated, "algorithm": run, "learner_id": name}
        with script.session(store, **options) as session:
            for count, _ in enumerate(session.steps(96, every=()), 1):
                if count == 1:
                    meeting.wait()
                script.step()
                if count % 4 == 0:
                    decay = 0.9 if count > 4 * warmup else 0.3
                    average[:] = updated(average, script.model, decay)
        return average[0].mean().item() / MARK * 3**warmup

    with ThreadPoolExecutor() as threads:
        left = list(threads.map(train, "ab", [Script(), Script()]))
    assert left == pytest.approx([0.9**24] * 2, rel=0.15)


def rank_evaluates_between_steps(folder):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    script = Script()
    fully_shard(script.model, mesh=init_device_mesh("cpu", (2,)))
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.01)
    average = marked(script.model)
    loader = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS))
    with script.session(folder, ema=average, ema_decay=0.95) as session:
        loader = session.shard(loader)
        for _ in session.epochs(4):
            for rows in loader:
                script.step(rows)
                average[:] = updated(average, script.model, 0.95)
                with torch.no_grad():
                    script.loss(rows)
    return average[0].full_tensor().mean().item() / MARK


@pytest.mark.full_size
@pytest.mark.skipif(torch.__version__ < "2.6", reason="FSDP2 is public since PyTorch 2.6")
def test_a_sharded_average_follows_the_run_after_an_evaluation(tmp_path):
    run_at(30, 48, store=tmp_path)
    left = on_ranks(2, rank_evaluates_between_steps, tmp_path)
    assert left == pytest.approx([0.95**48] * 2, rel=1e-3)


def with_teacher():
    """The teacher is a part of the model, and mirrors only its first layer."""
    script = Script()
    student = torch.nn.Linear(4, 6)
    teacher = torch.nn.Linear(4, 6).requires_grad_(False)
    teacher.weight.fill_(MARK)
    script.model = torch.nn.Sequential(student, torch.nn.Linear(6, 1))
    script.model[1].teacher = teacher
    script.optimizer = torch.optim.SGD(script.model.parameters(), 0.001)
    return script


def teach(script, session, meet=lambda: None, stop=None):
    """Return the share of its initial value that the teacher has kept."""
    student, teacher = script.model[0], script.model[1].teacher
    loader = session.shard(script.loader)
    for _ in session.epochs(8):
        meet()
        for rows in loader:
            script.step(rows)
            teacher.weight.lerp_(student.weight.detach(), 0.03)
            if session.global_step == stop:
                return None
    return teacher.weight.mean().item() / MARK


def test_a_teacher_in_the_model_gets_the_steps_of_all_nodes():
    options = {"ema": lambda script: script.model[1].teacher, "ema_decay": 0.97}
    first, second = together(teach, with_teacher(), with_teacher(), **options)
    assert first == second
    assert 0.97**106 < first < 0.97**86


def test_a_late_node_takes_a_teacher_in_the_model_from_the_run():
    store = gm.MemoryMailbox()
    for stop in (40, None):
        script = with_teacher()
        with script.session(store, ema=script.model[1].teacher, ema_decay=0.97) as session:
            left = teach(script, session, stop=stop)
    assert left == pytest.approx(0.97**96, rel=1e-3)

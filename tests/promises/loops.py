"""Scripts that give the session their optimizer: left halfway, finished, and ended early."""

import json
import shutil
import tempfile
from pathlib import Path

import torch
from tests.promises.programs import Program, adapter_net, plain_net, train, values
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

import gradientmail as gm

WAITING = {"sync_every": 2, "fragments": 1, "overlap_steps": 0, "sync_warmup": 0}
NEW_MODEL = Program(plain_net, gm.DiLoCo.auto(**WAITING))
SUMMING = Program(adapter_net, gm.DiLoCo.auto(**WAITING, total_samples=480))
EPOCHS = 4
BATCHES = 6


def run_script(folder: Path, method: str, *, leaves_after: int = EPOCHS) -> dict:
    """Train with ``session.shard`` or ``session.steps``, from the folder's checkpoint, if any.

    Returns the rows and the learning rate of each step that had one, and the final weights.
    """
    model = NEW_MODEL.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    scheduler = OneCycleLR(optimizer, 0.1, EPOCHS * BATCHES, cycle_momentum=False)
    checkpoint = folder / "checkpoint.pt"
    saved = torch.load(checkpoint, weights_only=True) if checkpoint.exists() else None
    if saved:
        optimizer.load_state_dict(saved["optimizer"])
        scheduler.load_state_dict(saved["scheduler"])
    done = saved["epochs"] if saved else 0
    steps = []

    def step(rows: torch.Tensor) -> None:
        inputs = (rows[:, None] * torch.arange(1, 5)).sin()
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :2]).square().mean().backward()
        with optimizer.register_step_pre_hook(lambda *_: note(rows)):
            optimizer.step()
        scheduler.step()

    def note(rows: torch.Tensor) -> None:
        if rate := optimizer.param_groups[0]["lr"]:
            steps.append({"rows": rows.tolist(), "rate": rate})

    with gm.Session(
        model,
        folder / "run",
        optimizer=optimizer,
        scheduler=scheduler,
        algorithm=NEW_MODEL.algorithm,
        learner_id="node",
    ) as session:
        if method == "shard":
            loader = DataLoader(range(4 * BATCHES - 1), batch_size=4)
            loader = session.shard(loader)
            epochs = session.epochs(range(done, EPOCHS))
            batches = (rows for _ in epochs for rows in loader)
        else:
            numbers = session.steps(range(done * BATCHES, EPOCHS * BATCHES), samples=4, every=())
            batches = (torch.arange(4) + number for number in numbers)
        if saved:
            session.load_state_dict(saved["session"])
        for rows in batches:
            step(rows)
            if leaves_after < EPOCHS and len(steps) == leaves_after * BATCHES:
                state = {"optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
                state |= {"epochs": leaves_after, "session": session.state_dict()}
                torch.save(state, checkpoint)
                break
    return {"steps": steps, "weights": values(model)}


def record_loops(folder: Path) -> None:
    """Write the runs of both loops, and what the release made of those that it left halfway."""
    for method in ("shard", "steps"):
        halfway = folder / f"{method}-halfway"
        run_script(halfway, method, leaves_after=EPOCHS // 2)
        with tempfile.TemporaryDirectory() as copy:
            shutil.copytree(halfway, copy, dirs_exist_ok=True)
            (halfway / "next.json").write_text(json.dumps(run_script(Path(copy), method)) + "\n")
        finished = folder / f"{method}-finished"
        weights = run_script(finished, method)["weights"]
        (finished / "result.json").write_text(json.dumps(weights) + "\n")


def record_sealed(folder: Path) -> None:
    """Write a run with the merge rule ``Sum`` that ``end_run`` has sealed, and its result."""
    model = SUMMING.model()
    with SUMMING.session(model, folder / "run", "node-0") as session:
        for step in range(5):
            train(model, 0, step)
            session.step(samples=8)
        session.end_run()
    (folder / "result.json").write_text(json.dumps(values(model)) + "\n")

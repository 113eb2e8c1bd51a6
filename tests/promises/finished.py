"""A fine-tuning job that two nodes train to its end, with validation losses."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors.torch import load_file
from tests.promises.programs import Program, adapter_net, train

import gradientmail as gm
from gradientmail.commands import main

JOB = Program(adapter_net, gm.DiLoCo.auto(total_samples=480))


def exported(run: Path, *flags: str) -> dict[str, list[float]]:
    with TemporaryDirectory() as folder:
        file = Path(folder, "model.safetensors")
        assert main(["export", str(run), str(file), *flags]) == 0
        return {name: value.flatten().tolist() for name, value in load_file(file).items()}


def record_finished(folder: Path) -> None:
    """Write the run, its result and its best state. The validation loss is lowest at step 10."""
    run = folder / "run"
    joined = threading.Barrier(2, timeout=60)

    def learn(seed: int) -> None:
        model = JOB.model()
        with JOB.session(model, run, f"node-{seed}") as session:
            joined.wait()
            step = 0
            while not session.stopping:
                step += 1
                train(model, seed, step)
                session.step(samples=8)
                if step % 5 == 0:
                    session.log_evaluation({"val_loss": 1 + abs(step - 10) / 10})
                time.sleep(0.2)

    with ThreadPoolExecutor() as threads:
        list(threads.map(learn, range(2)))
    states = {"result": exported(run), "best": exported(run, "--best")}
    (folder / "states.json").write_text(json.dumps(states) + "\n")

"""One training script for each interface, which is plain if its ``mailbox`` is empty.

A script calls ``watch.start()`` before it imports GradientMail, and ``watch.stop()`` after its
training. It returns the held-out loss in nats. Each decays its learning rate linearly to zero.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from end_to_end.task import EMBEDDING, EPOCHS, Examples, Size, examples

ROOT = Path(__file__).parents[2]
PROBE_WIDTH = 320
PROBE_EVERY = 0.2
"""The seconds between two measurements of the host's speed. Each takes about a millisecond."""


class Watch:
    """Starts together with the process on the other core, and splits the time by CPU clocks.

    A shared host's speed can change by half within seconds. So a thread keeps measuring it.
    """

    def __init__(self, core: int) -> None:
        self._core = core
        self._began = np.zeros(3)
        self._probe_seconds: list[float] = []
        self._has_stopped = threading.Event()
        self.times: dict[str, float] = {}

    def start(self) -> None:
        """Wait for the other process, and start."""
        Path(f"ready-{self._core}").touch()
        while not Path(f"ready-{1 - self._core}").exists():
            time.sleep(0.01)
        self._began = self._clocks()
        threading.Thread(target=self._probe, daemon=True).start()

    def _probe(self) -> None:
        """Time the same product of matrices again and again."""
        matrix = np.ones((PROBE_WIDTH, PROBE_WIDTH), np.float32)
        product = matrix @ matrix
        while not self._has_stopped.wait(PROBE_EVERY):
            began = time.thread_time()
            np.matmul(matrix, matrix, out=product)
            self._probe_seconds.append(time.thread_time() - began)

    def stop(self) -> None:
        """Set ``times``."""
        wall, cpu, background = (self._clocks() - self._began).tolist()
        self._has_stopped.set()
        self.times = {
            "gflops": fmean(2e-9 * PROBE_WIDTH**3 / each for each in self._probe_seconds or [1.0]),
            "wall": wall,
            "training": cpu - background,
            "background": background,
            "waiting": wall - cpu,
        }

    def keep_busy(self) -> None:
        """Compute until the other process has its result, so that it has no easier end."""
        matrix = np.ones((PROBE_WIDTH, PROBE_WIDTH), np.float32)
        while not Path(f"result-{1 - self._core}.json").exists():
            matrix @ matrix

    def _clocks(self) -> np.ndarray:
        children = os.times().children_user + os.times().children_system
        cpu = time.process_time() + children
        return np.array([time.perf_counter(), cpu, cpu - _training_seconds()])


def _training_seconds() -> float:
    """The CPU time of the main thread, and of XLA's, which make the steps in JAX."""
    seconds = time.thread_time()
    for thread in Path("/proc/self/task").iterdir():
        try:
            if "XLA" in (thread / "comm").read_text():
                seconds += int((thread / "schedstat").read_text().split()[0]) / 1e9
        except OSError:  # the thread has ended
            continue
    return seconds


def _torch_model(size: Size) -> Any:
    import torch
    from torch import nn

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            layers = [layer for shape in size.layers for layer in (nn.Linear(*shape), nn.ReLU())]
            self.layers = nn.Sequential(nn.Embedding(256, EMBEDDING), nn.Flatten(), *layers[:-1])

        def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": nn.functional.cross_entropy(self.layers(inputs), labels)}

    torch.manual_seed(size.seed)
    return Model()


def _torch_parts(size: Size, model: Any, data: Examples) -> tuple[Any, Any, Any]:
    import torch
    from torch.utils.data import DataLoader, TensorDataset

    loader = DataLoader(TensorDataset(*map(torch.tensor, data)), size.batch, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), size.rate)
    return loader, optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, size.steps)


def _torch_loss(model: Any, data: Examples) -> float:
    import torch

    return model(*map(torch.tensor, data))["loss"].item()


def loop(size: Size, mailbox: str, watch: Watch, *, by_steps: bool) -> float:
    """The user's own loop, over epochs or over steps."""
    data, held_out = examples(size)
    model = _torch_model(size)
    loader, optimizer, scheduler = _torch_parts(size, model, data)
    watch.start()
    session = None
    if mailbox:
        import gradientmail as gm

        session = gm.Session(model, mailbox, optimizer=optimizer, scheduler=scheduler)
        loader = session.shard(loader)
    if by_steps:
        endless = (batch for _ in iter(int, 1) for batch in loader)
        steps = session.steps(size.steps, every=()) if session else range(size.steps)
        batches = (next(endless) for _ in steps)
    else:
        epochs = session.epochs(EPOCHS) if session else range(EPOCHS)
        batches = (batch for _ in epochs for batch in loader)
    for batch in batches:
        optimizer.zero_grad()
        model(*batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
    watch.stop()
    return _torch_loss(model, held_out)


def transformers(size: Size, mailbox: str, watch: Watch) -> float:
    """The ``Trainer`` of transformers, with the callback."""
    import torch
    from torch.utils.data import StackDataset
    from transformers import Trainer, TrainingArguments

    data, held_out = examples(size)
    model = _torch_model(size)
    arguments = TrainingArguments(
        f"output-{os.getpid()}",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=size.batch,
        learning_rate=size.rate,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = StackDataset(inputs=torch.tensor(data[0]), labels=torch.tensor(data[1]))
    watch.start()
    callbacks = []
    if mailbox:
        from gradientmail.integrations.transformers import GradientMailCallback

        callbacks.append(GradientMailCallback(mailbox, total_samples="trainer"))
    Trainer(model, arguments, train_dataset=rows, callbacks=callbacks).train()
    watch.stop()
    return _torch_loss(model, held_out)


def lora(size: Size, mailbox: str, watch: Watch) -> float:
    """The README's job: TRL's ``SFTTrainer`` with LoRA on a pretrained model, with the callback."""
    import yaml
    from datasets import load_dataset
    from trl import ModelConfig, SFTConfig, SFTTrainer, TrlParser, get_peft_config

    recipe = yaml.safe_load((ROOT / "examples/sft.yaml").read_text())
    recipe |= {"max_steps": size.steps, "eval_strategy": "no", "output_dir": f"out-{os.getpid()}"}
    data = load_dataset(str(ROOT / recipe.pop("dataset_name")))
    arguments, model = TrlParser((SFTConfig, ModelConfig)).parse_dict(recipe)
    trainer = SFTTrainer(
        model.model_name_or_path,
        arguments,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        peft_config=get_peft_config(model),
    )
    watch.start()
    if mailbox:
        from gradientmail.integrations.transformers import GradientMailCallback

        trainer.add_callback(GradientMailCallback(mailbox, total_samples="trainer"))
    trainer.train()
    watch.stop()
    return trainer.evaluate()["eval_loss"]


def lightning(size: Size, mailbox: str, watch: Watch) -> float:
    """Lightning's ``Trainer``, with the callback."""
    from lightning import LightningModule, Trainer

    data, held_out = examples(size)
    model = _torch_model(size)
    loader, optimizer, scheduler = _torch_parts(size, model, data)

    class Module(LightningModule):
        def training_step(self, batch: Any) -> Any:
            return self.model(*batch)

        def configure_optimizers(self) -> Any:
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.model = model
    watch.start()
    callbacks = []
    if mailbox:
        from gradientmail.integrations.lightning import GradientMailCallback

        callbacks.append(GradientMailCallback(mailbox, total_samples="trainer"))
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    Trainer(max_epochs=EPOCHS, callbacks=callbacks, **quiet).fit(module, loader)
    watch.stop()
    return _torch_loss(model, held_out)


class _Batches:
    """Batches of arrays, by their numbers."""

    def __init__(self, data: Examples, batch: int) -> None:
        self._data = data
        self._batch = batch

    def __len__(self) -> int:
        return len(self._data[1]) // self._batch

    def __getitem__(self, number: int) -> tuple[np.ndarray, ...]:
        return tuple(rows[number * self._batch :][: self._batch] for rows in self._data)


def jax_loop(size: Size, mailbox: str, watch: Watch) -> float:
    """A loop in JAX with optax, which counts its steps."""
    import jax
    import optax

    def loss_of(params: Any, inputs: Any, labels: Any) -> Any:
        hidden = params["embedding"][inputs].reshape(len(inputs), -1)
        for weight in params["layers"][:-1]:
            hidden = jax.nn.relu(hidden @ weight)
        logits = hidden @ params["layers"][-1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    @partial(jax.jit, donate_argnums=(0, 1))
    def train_step(params: Any, state: Any, batch: Any, rate: float, momentum: float) -> Any:
        adam = optax.scale_by_adam(momentum)
        updates, state = adam.update(jax.grad(loss_of)(params, *batch), state)
        return jax.tree.map(lambda old, update: old - rate * update, params, updates), state

    data, held_out = examples(size)
    random = np.random.default_rng(size.seed)
    layers = [random.normal(0, shape[0] ** -0.5, shape) for shape in size.layers]
    arrays = {"embedding": random.normal(size=(256, EMBEDDING)), "layers": layers}
    params = jax.tree.map(jax.numpy.asarray, arrays)
    state = optax.scale_by_adam().init(params)
    batches = _Batches(data, size.batch)
    watch.start()
    if mailbox:
        import gradientmail as gm

        tree = gm.Tree(params)
        run = gm.DiLoCo.auto(total_samples=size.steps * size.batch, raises_rate=True)
        with gm.Session(tree, mailbox, algorithm=run) as session:
            for number in session.batches(range(len(batches))):
                rate = size.rate * (1 - session.progress) * session.rate_factor
                momentum = 0.9**session.momentum_power
                tree.value, state = train_step(tree.value, state, batches[number], rate, momentum)
                session.step(samples=size.batch)
        params = tree.value
    else:
        for step in range(size.steps):
            batch = batches[step % len(batches)]
            rate = size.rate * (1 - step / size.steps)
            params, state = train_step(params, state, batch, rate, 0.9)
    jax.block_until_ready(params)
    watch.stop()
    return float(loss_of(params, *held_out))


def keras_fit(size: Size, mailbox: str, watch: Watch) -> float:
    """Keras's ``fit`` on JAX, with the callback."""
    os.environ["KERAS_BACKEND"] = "jax"
    import keras
    from keras import layers

    data, held_out = examples(size)
    keras.utils.set_random_seed(size.seed)
    hidden = [layers.Dense(size.width, "relu") for _ in range(size.depth)]
    first = [keras.Input(data[0].shape[1:]), layers.Embedding(256, EMBEDDING), layers.Flatten()]
    model = keras.Sequential([*first, *hidden, layers.Dense(256)])
    decay = keras.optimizers.schedules.PolynomialDecay(size.rate, size.steps, 0.0)
    optimizer = keras.optimizers.AdamW(size.rate if mailbox else decay)
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    watch.start()
    callbacks = []
    batches = {"x": data[0], "y": data[1], "batch_size": size.batch}
    if mailbox:
        from gradientmail.integrations.keras import GradientMailCallback

        rate = {"learning_rate": lambda progress: size.rate * (1 - progress)}
        callbacks.append(GradientMailCallback(mailbox, total_samples="trainer", **rate))
        batches = {"x": callbacks[0].shard(**batches)}
    model.fit(**batches, epochs=EPOCHS, callbacks=callbacks, verbose=0)
    watch.stop()
    return model.evaluate(*held_out, batch_size=1024, verbose=0)


SCRIPTS: dict[str, Callable[[Size, str, Watch], float]] = {
    "epochs": partial(loop, by_steps=False),
    "steps": partial(loop, by_steps=True),
    "transformers": transformers,
    "lightning": lightning,
    "run": transformers,
    "jax": jax_loop,
    "keras": keras_fit,
    "lora": lora,
}


def main() -> None:
    """Run one script on one core, and write its times and its loss to ``result-CORE.json``."""
    job = json.loads(sys.argv[1])
    core = job["core"]
    os.sched_setaffinity(0, {sorted(os.sched_getaffinity(0))[core]})
    watch = Watch(core)
    loss = SCRIPTS[job["interface"]](Size(*job["size"]), job["mailbox"], watch)
    Path(f"result-{core}.json").write_text(json.dumps({"loss": loss, **watch.times}))
    if job["is_plain"]:
        watch.keep_busy()


if __name__ == "__main__":
    main()

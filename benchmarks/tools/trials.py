"""Runs fine-tuning tools unchanged on two nodes of ``gradientmail run``, with a tiny model on CPUs.

    uv run --group trainers benchmarks/tools/trials.py [TRIAL ...]

Each tool gets an environment of its own, with a wheel of this checkout. A trial passes if the nodes
read 97 % of an epoch between them, and save the same weights. A node that leaves the run a few
rounds before the other lacks its last steps; the weights may then differ by those steps.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from transformers.utils.logging import disable_progress_bar

HERE = Path(__file__).absolute().parent
NODES = ("a", "b")
TIMEOUT_SECONDS = 1800
SETTINGS = {
    "CUDA_VISIBLE_DEVICES": "",
    "DO_NOT_TRACK": "1",
    "DS_ACCELERATOR": "cpu",
    "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
    "GRADIO_ANALYTICS_ENABLED": "False",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(HERE / "observer"),
    "USE_HF": "1",  # ms-swift would ask ModelScope
    "WANDB_MODE": "disabled",
}
TRAINER_FLAGS = (
    "--output_dir {node} --num_train_epochs 1 --per_device_train_batch_size 2 --learning_rate 1e-3 "
    "--gradient_accumulation_steps 1 --gradient_checkpointing false --use_cpu true --bf16 false "
    "--report_to none"
)
TRL_FLAGS = f"--model_name_or_path model --dataset_name texts {TRAINER_FLAGS}"
TRL = ("trl==1.20.0", "transformers==5.27.1", "accelerate==1.16.0")
ZERO2 = {
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10000, "allgather_bucket_size": 10000},
    "bf16": {"enabled": True},
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
}
LLAMAFACTORY = ("llamafactory==0.9.5", "transformers==5.6.0")
LLAMAFACTORY_CLI = (
    "llamafactory-cli train --model_name_or_path model --stage sft --do_train true "
    f"--finetuning_type full --dataset_dir . --dataset pairs --template default {TRAINER_FLAGS}"
)
ZERO3 = {
    "zero_optimization": {
        "stage": 3,
        "overlap_comm": False,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "zero_allow_untested_optimizer": True,
    "fp16": {"enabled": "auto"},
    "bf16": {"enabled": "auto"},
}
"""The settings of LLaMA-Factory's ``ds_z3_config.json``, which its wheel lacks, less the defaults.

``train_batch_size`` is left out too: on CPUs, ``zero.Init`` checks it before it knows of two ranks.
"""
LIGHTNING = ("lightning==2.6.6", "jsonargparse[signatures]==4.55.0", "safetensors==0.8.0")
LIGHTNING_CLI = (
    "python {here}/lightning_cli.py fit --model.examples {examples} --trainer.max_epochs 1 "
    "--trainer.accelerator cpu --trainer.default_root_dir {node}"
)


@dataclass(frozen=True)
class Trial:
    """A tool's command, and the packages that it needs."""

    command: str
    packages: tuple[str, ...]
    interruption: signal.Signals | None = None
    """Node b gets this signal during the training, and is then started again."""
    command_of_b: str | None = None
    """Node b's command, if it differs."""


TRIALS = {
    "trl": Trial(f"trl sft {TRL_FLAGS}", TRL),
    "trl-preempted": Trial(f"trl sft {TRL_FLAGS}", TRL, signal.SIGTERM),
    "trl-zero2-preempted": Trial(
        "torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 -m trl.scripts.sft "
        f"{TRL_FLAGS} --bf16 true --deepspeed zero2.json",
        ("deepspeed==0.20.4", *TRL),
        signal.SIGTERM,
    ),
    "llamafactory": Trial(LLAMAFACTORY_CLI, LLAMAFACTORY),
    "llamafactory-zero3": Trial(
        f"env FORCE_TORCHRUN=1 NPROC_PER_NODE=2 {LLAMAFACTORY_CLI} --deepspeed zero3.json",
        (*LLAMAFACTORY, "deepspeed==0.20.4"),
        command_of_b=LLAMAFACTORY_CLI,
    ),
    "swift": Trial(
        "swift sft --model model --model_type llama --template default --tuner_type full "
        "--dataset pairs.json --torch_dtype float32 --fp16 false --check_model false "
        f"{TRAINER_FLAGS}",
        ("ms-swift==4.6.0", "transformers==5.19.0"),
    ),
    "lightning": Trial(LIGHTNING_CLI, LIGHTNING),
    "lightning-killed": Trial(LIGHTNING_CLI, LIGHTNING, signal.SIGKILL),
    "lightning-spawn-preempted": Trial(
        f"{LIGHTNING_CLI} --trainer.devices 2 --trainer.strategy ddp_spawn",
        LIGHTNING,
        signal.SIGTERM,
    ),
}


@dataclass(frozen=True)
class Outcome:
    """What the two nodes of a trial have read and saved."""

    share_read: float
    """The share of the examples that any node has trained on."""
    epochs: float
    """The examples that the nodes have trained on, with repeats, in epochs."""
    weight_difference: float
    """The largest difference between the two saved models."""
    rounds_apart: int
    """How many rounds later the second node has left the run than the first."""

    @property
    def has_passed(self) -> bool:
        """Whether the nodes have shared one epoch, and have ended with one model."""
        return self.share_read >= 0.97 and self.epochs < 1.5 and self.weight_difference == 0


def write_inputs(folder: Path, examples: int) -> None:
    """Write a model, and data in each tool's format. Example n alone has the token n."""
    words = [f"w{number}" for number in range(examples)]
    special = {"pad_token": "<pad>", "unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"}
    tokens = [*words, "say", *special.values()]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, model_input_names=["input_ids", "attention_mask"], **special
    ).save_pretrained(folder / "model")
    config = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=16,
        intermediate_size=16,
        num_attention_heads=2,
        num_hidden_layers=1,
        bos_token_id=vocabulary["<s>"],
        eos_token_id=vocabulary["</s>"],
    )
    LlamaForCausalLM(config).save_pretrained(folder / "model")
    (folder / "texts").mkdir()
    files = {
        "texts/train.json": [{"text": f"say {word} say"} for word in words],
        "pairs.json": [{"instruction": "say", "input": "", "output": word} for word in words],
        "dataset_info.json": {"pairs": {"file_name": "pairs.json"}},
        "zero2.json": ZERO2,
        "zero3.json": ZERO3,
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))


@dataclass(frozen=True)
class Nodes:
    """The two nodes of a trial, which work in ``folder``."""

    trial: Trial
    programs: Path
    """The ``bin`` folder of the tool's environment."""
    folder: Path
    examples: int

    def train(self) -> Outcome:
        """Run the trial. Raises ``RuntimeError``, with the nodes' output, if one fails."""
        write_inputs(self.folder, self.examples)
        read_before_restart = []
        with ExitStack() as stack:
            processes = [stack.enter_context(self._started(node)) for node in NODES]
            if self.trial.interruption:
                self._wait(processes, lambda: len(self._read_by("b")) >= self.examples // 5)
                read_before_restart = self._interrupt(processes.pop())
                processes.append(stack.enter_context(self._started("b")))
            self._wait(processes, lambda: all(process.poll() == 0 for process in processes))
        read = [*read_before_restart, *self._read_by("a"), *self._read_by("b")]
        first, second = map(self._saved_by, NODES)
        differences = [(first[name] - second[name]).flatten() for name in first]
        return Outcome(
            share_read=len(set(read)) / self.examples,
            epochs=len(read) / self.examples,
            weight_difference=float(torch.cat(differences).abs().max()),
            rounds_apart=abs(self._last_round_of("a") - self._last_round_of("b")),
        )

    @contextmanager
    def _started(self, node: str) -> Iterator[subprocess.Popen]:
        values = {"node": node, "here": HERE, "examples": self.examples}
        line = (self.trial.command_of_b if node == "b" else None) or self.trial.command
        command = [word.format(**values) for word in line.split()]
        variables = {
            "PATH": f"{self.programs}{os.pathsep}{os.environ['PATH']}",
            "HF_HOME": str(self.folder / f"cache-{node}"),
            "MODELSCOPE_CACHE": str(self.folder / f"cache-{node}"),
            "TRIAL_LOG": str(self.folder / f"{node}.tokens"),
        }
        with (self.folder / f"{node}.log").open("a") as log:
            process = subprocess.Popen(
                [self.programs / "gradientmail", "run", "run", "--node", node, "--", *command],
                cwd=self.folder,
                env=os.environ | SETTINGS | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)  # torchrun's ranks are in groups of their own
                with suppress(subprocess.TimeoutExpired):
                    process.wait(10)
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def _interrupt(self, process: subprocess.Popen) -> list[int]:
        """End node b, and return what it has read. Node a then pauses until b is back."""
        if self.trial.interruption == signal.SIGKILL:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        else:
            process.terminate()
            if process.wait(TIMEOUT_SECONDS) != 128 + signal.SIGTERM:
                raise RuntimeError(self._output())
        read = self._read_by("b")
        (self.folder / "b.tokens").unlink()
        return read

    def _wait(self, processes: list[subprocess.Popen], is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_done():
            if any(process.poll() for process in processes) or time.monotonic() > deadline:
                raise RuntimeError(self._output())
            time.sleep(0.1)

    def _output(self) -> str:
        logs = [self.folder / f"{node}.log" for node in NODES]
        return "\n".join(f"{log.name} ends:\n{log.read_text('utf-8')[-3000:]}" for log in logs)

    def _read_by(self, node: str) -> list[int]:
        log = self.folder / f"{node}.tokens"
        tokens = map(int, log.read_text().split()) if log.exists() else ()
        return [token for token in tokens if token < self.examples]

    def _last_round_of(self, node: str) -> int:
        output = (self.folder / f"{node}.log").read_text("utf-8")
        return int(re.findall(rf"\b{node} left the run.*? at round (\d+)", output)[-1])

    def _saved_by(self, node: str) -> dict[str, torch.Tensor]:
        files = (self.folder / node).rglob("model.safetensors")
        return load_file(max(files, key=os.path.getmtime))


def install(trial: Trial, wheel: Path, environments: Path) -> Path:
    """Make or update the environment of a trial's tool, and return its ``bin`` folder."""
    environment = environments / trial.packages[0].partition("==")[0]
    uv = ["uv", "--quiet", "--no-config"]
    if not environment.exists():
        subprocess.run([*uv, "venv", "--python", sys.executable, environment], check=True)
    packages = [f"{wheel}[torch]", "torch==2.15.0", *trial.packages]
    options = ["--python", environment, "--reinstall-package", "gradientmail"]
    subprocess.run([*uv, "pip", "install", *options, *packages], check=True)
    return environment / "bin"


def main() -> int:
    """Run the trials, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("trials", nargs="*", help=f"default: {' '.join(TRIALS)}")
    parser.add_argument("--examples", type=int, default=1000, help="in an epoch")
    parser.add_argument("--keep", type=Path, help="a folder for the environments and the outputs")
    arguments = parser.parse_args()
    if not set(arguments.trials) <= TRIALS.keys():
        parser.error(f"the trials are: {' '.join(TRIALS)}")
    disable_progress_bar()
    status = 0
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(arguments.keep or temporary).absolute()
        build = ["uv", "build", "--quiet", "--wheel", "--out-dir", temporary, HERE.parents[1]]
        subprocess.run(build, check=True)
        (wheel,) = Path(temporary).glob("*.whl")
        for name in arguments.trials or TRIALS:
            programs = install(TRIALS[name], wheel, root)
            folder = Path(tempfile.mkdtemp(prefix=f"trial-{name}-", dir=root))
            try:
                outcome = Nodes(TRIALS[name], programs, folder, arguments.examples).train()
            except RuntimeError as error:
                print(f"{name}: FAILED\n{error}", flush=True)
                status = 1
                continue
            print(f"{name}: {'passed' if outcome.has_passed else 'FAILED'}, {outcome}", flush=True)
            if not outcome.has_passed:
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())

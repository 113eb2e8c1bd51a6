"""Pretrain a transformer of GPT-2's size on your text. Start the same command on every machine.

    python pretrain.py MAILBOX --text corpus/*.txt                            one GPU
    torchrun --standalone --nproc-per-node gpu pretrain.py MAILBOX --text ...  all, as one node
    python pretrain.py MAILBOX --token-files train.bin                        your own tokens
    python pretrain.py runs/tiny --tiny                                       a minute on a CPU

MAILBOX is a folder that all machines reach, or a bucket such as s3://bucket/run. Machines may come
and go. After SIGTERM a node saves a checkpoint, hands in its last steps, and exits with 143; the
same command resumes.

The files of --text are uncompressed UTF-8. Their bytes are the tokens, so they need no tokenizer.
A file of tokens has no header, as numpy.array(ids, "uint16").tofile(path) writes it. A token has
16 bits, or 32 if --vocabulary is above 65,536, unless you pass --token-bits.
"""

import argparse
import bisect
import codecs
import copy
import functools
import itertools
import math
import os
import re
import signal
import sys
import sysconfig
import uuid
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset

import gradientmail as gm

RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))
GPT2 = {"width": 768, "depth": 12, "context": 1024, "accumulation": 8, "learning_rate": 6e-4}
TINY = {"width": 64, "depth": 1, "context": 32, "accumulation": 2, "learning_rate": 3e-3}
WARMUP_STEPS = 100
LOG_STEPS = 50
HELD_OUT_WINDOWS = 256
PRIME = 2**61 - 1
SAMPLE_BYTES = 2**16  # of each file, to check its format
SIGNATURES = {
    b"\x1f\x8b\x08": "gzip",
    b"BZh91AY": "bzip2",
    b"\xfd7zXZ": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\x03\x04": "zip or torch.save",
    b"\x93NUMPY": "numpy.save",
}

type Optimizers = dict[str, torch.optim.Optimizer]
"""By their keys in a checkpoint."""


def precision_on(device: torch.device) -> torch.dtype:
    """The dtype to compute in. Parameters stay float32, so all machines fit into one run."""
    if device.type != "cuda":
        return torch.float32
    # A T4 or a V100 only emulates bfloat16, slowly and in much more memory.
    is_native = torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.bfloat16 if is_native else torch.float16


class Block(nn.Module):
    """Causal attention with heads of 64 dimensions, then a feed-forward layer."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        self.feed = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, hidden: Tensor) -> Tensor:
        """Apply the block to ``hidden``, which has the shape ``(batch, time, width)``."""
        projections = self.attend(hidden).unflatten(2, (3, -1, 64))  # batch, time, 3, head, 64
        query, key, value = projections.transpose(1, 3).unbind(2)
        heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.project(heads.transpose(1, 2).flatten(2))
        return hidden + self.feed(hidden)


class Transformer(nn.Module):
    """Predicts the next token."""

    def __init__(self, width: int, depth: int, context: int, vocabulary: int = 256) -> None:
        super().__init__()
        self.embed = nn.Embedding(vocabulary, width)
        self.position = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(depth)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, vocabulary))
        for table in (self.embed, self.position):
            nn.init.normal_(table.weight, std=0.02)

    def forward(self, windows: Tensor) -> Tensor:
        """The mean loss on ``windows``, which have the shape ``(batch, context + 1)``."""
        tokens = windows.to(self.embed.weight.device).long()
        with torch.autocast("cuda", precision_on(tokens.device), enabled=tokens.is_cuda):
            embedded = self.embed(tokens[:, :-1]) + self.position.weight
            logits = self.head(self.blocks(embedded))
        return functional.cross_entropy(logits.float().flatten(0, 1), tokens[:, 1:].flatten())


def optimizers_for(model: Transformer, kind: str) -> Optimizers:
    """AdamW for all parameters, or Muon for the blocks' matrices and AdamW for the rest."""
    adamw = functools.partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.1)
    if kind == "adamw":
        return {"optimizer": adamw(model.parameters())}
    matrices = [tensor for tensor in model.blocks.parameters() if tensor.ndim == 2]
    rest = [tensor for tensor in model.parameters() if tensor not in set(matrices)]
    # With this adjustment, both take the same learning rate.
    muon = torch.optim.Muon(matrices, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    return {"optimizer": adamw(rest), "muon": muon}


@functools.lru_cache(maxsize=128)  # a map keeps its file open, and macOS allows 256 open files
def mapped(path: Path, bits: int) -> np.ndarray:
    """The file's tokens, as an array that stays on the disk."""
    dtype = f"uint{bits}"
    count = path.stat().st_size * 8 // bits
    tokens = np.memmap(path, dtype, "r", shape=count) if count else np.empty(0, dtype)
    has_mark = bits == 8 and tokens[:3].tobytes() == codecs.BOM_UTF8
    return tokens[3:] if has_mark else tokens


def check_text(start: bytes) -> None:
    """Raise ``ValueError`` unless a file that begins with ``start`` is text in UTF-8."""
    line = 1 if b"\0" in start.partition(b"\n")[0] else None  # UTF-16 can be valid UTF-8
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start)  # it may end within a character
    except UnicodeDecodeError as error:
        line = line or start.count(b"\n", 0, error.start) + 1
    if line:
        raise ValueError(
            f"line {line} is not UTF-8. Convert text, as with iconv -f ENCODING -t UTF-8, "
            "and pass tokens as --token-files"
        )


def check_tokens(path: Path, start: bytes, bits: int) -> None:
    """Raise ``ValueError`` unless the file, which begins with ``start``, has tokens of ``bits``."""
    size = path.stat().st_size
    if bits > 8 and re.fullmatch(rb"[\s -\xff]{1000,}", start):  # not one control character
        raise ValueError("it is text. Pass it as --text, or write its ids with numpy's tofile")
    if size * 8 % bits:
        raise ValueError(f"its {size:,} bytes are no whole number of {bits}-bit tokens")
    for wider in (width for width in (64, 32) if width > bits):
        tokens = mapped(path, wider)
        sample = tokens[len(tokens) // 2 :][: SAMPLE_BYTES * 8 // wider]
        parts = sample.view(f"uint{bits}")
        # A wider token has upper bits that are zero, or nearly so. Several tokens do not.
        if np.count_nonzero(sample) > 100 and int(sample.max()) < 64 * int(parts.max()):
            raise ValueError(f"its tokens have {wider} bits. Pass --token-bits {wider}")


class Windows(Dataset):
    """The files, joined and cut into windows of ``context + 1`` tokens."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.paths = options.token_files or options.text
        self.bits = options.token_bits if options.token_files else 8
        self.context = options.context
        self.vocabulary = options.vocabulary
        self.starts = [0]
        for path in self.paths:
            try:
                self.check_format(path, is_text=not options.token_files)
            except (OSError, ValueError) as error:
                sys.exit(f"{path}: {error}")
            self.starts.append(self.starts[-1] + len(mapped(path, self.bits)))

    def check_format(self, path: Path, is_text: bool) -> None:
        """Raise ``ValueError`` if a sample of the file shows that it would be misread."""
        with path.open("rb") as file:
            start = file.read(SAMPLE_BYTES)
        for signature, writer in SIGNATURES.items():
            if start.startswith(signature):
                raise ValueError(f"{writer} wrote it. Unpack it to plain text or bare tokens")
        if is_text:
            check_text(start)
        else:
            check_tokens(path, start, self.bits)
        self.read(path, 0, SAMPLE_BYTES * 8 // self.bits)  # a header rarely fits the vocabulary

    def read(self, path: Path, start: int, end: int) -> np.ndarray:
        """A range of the file's tokens. One that is outside the vocabulary ends the script."""
        tokens = mapped(path, self.bits)[start:end]
        if (largest := tokens.max(initial=0)) >= self.vocabulary:
            sys.exit(
                f"{path}: it has the token {largest}, if it has no header and --token-bits is "
                f"{self.bits}. If so, --vocabulary must be above that token"
            )
        return tokens.astype(np.int64)

    def __len__(self) -> int:
        return (self.starts[-1] - 1) // self.context

    def __getitem__(self, index: int) -> Tensor:
        # The factor scatters the windows, so that the first ones are a sample of all files.
        position = index * PRIME % len(self) * self.context
        end = position + self.context + 1
        parts = []
        while position < end:
            file = bisect.bisect(self.starts, position) - 1
            start = self.starts[file]
            parts.append(self.read(self.paths[file], position - start, end - start))
            position += len(parts[-1])
        return torch.from_numpy(np.concatenate(parts))


def loaders(options: argparse.Namespace) -> tuple[DataLoader, list[Tensor]]:
    """The training's batches, and held-out ones, which are the same on every machine."""
    data = Windows(options)
    least = (HELD_OUT_WINDOWS + RANKS) * options.context
    if data.starts[-1] <= least:
        sys.exit(f"the files have {data.starts[-1]:,} tokens; they need over {least:,}")
    held_out = Subset(data, range(HELD_OUT_WINDOWS))
    training = Subset(data, range(HELD_OUT_WINDOWS, len(data)))
    sampler = DistributedSampler(training, RANKS, RANK) if RANKS > 1 else None
    loader = DataLoader(training, options.batch_size, shuffle=RANKS == 1, sampler=sampler)
    return loader, list(DataLoader(held_out, batch_size=8))


@torch.no_grad()
def evaluate(
    session: gm.Session, model: Transformer, held_out: list[Tensor], round_number: int
) -> None:
    """Print the loss of a model that holds that round's commit, and tell `status` and `report`."""
    if RANK == 0:
        loss = torch.stack([model(batch) for batch in held_out]).mean()
        print(f"round {round_number}: held-out loss {loss:.3f}", flush=True)
        session.log_evaluation(metrics={"held_out_loss": loss}, commit=round_number)


def save(state: dict, path: Path) -> None:
    """Write the file whole or not at all, even if other nodes share its folder."""
    if RANK == 0:
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(f".{uuid.uuid4().hex}")
        torch.save(state, unfinished)
        unfinished.replace(path)


def resume(session: gm.Session, optimizers: Optimizers, path: Path) -> int:
    """Load the checkpoint, if there is one of this run, and return its step."""
    saved = None
    if RANK == 0 and path.exists():
        saved = torch.load(path, "cpu", weights_only=True)
    if RANKS > 1:
        objects = [saved]
        dist.broadcast_object_list(objects)
        saved = objects[0]
    if saved is None:
        return 0
    try:
        session.load_state_dict(saved["session"])
    except ValueError:
        print(f"{path} is of another run, and will be replaced", flush=True)
        return 0
    if ("muon" in saved) == ("muon" in optimizers):  # else --optimizer has changed
        for name, optimizer in optimizers.items():
            optimizer.load_state_dict(saved[name])
    print(f"resuming after step {saved['step']}", flush=True)
    return saved["step"]


def accumulate(model: nn.Module, batches: tuple[Tensor, ...], scaler: GradScaler) -> Tensor:
    """Sum the gradients of the batches, and return their mean loss. Ranks exchange only the sum."""
    mean = 0.0
    count = sum(map(len, batches))
    for batch in batches:
        defers_sync = RANKS > 1 and batch is not batches[-1]
        with model.no_sync() if defers_sync else nullcontext():
            loss = model(batch) * len(batch) / count
            scaler.scale(loss).backward()
        mean += loss.detach()
    return mean


def update(model: nn.Module, optimizers: Optimizers, scaler: GradScaler, rate: float) -> bool:
    """Apply the clipped gradients. If they have overflowed in float16, drop them and say False."""
    scale = scaler.get_scale()
    for optimizer in optimizers.values():
        scaler.unscale_(optimizer)
    norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    # The scaler would skip only an optimizer whose own gradients have overflowed.
    if not scaler.is_enabled() or norm.isfinite():
        for optimizer in optimizers.values():
            optimizer.param_groups[0]["lr"] = rate
            scaler.step(optimizer)
    scaler.update()
    model.zero_grad()
    return scaler.get_scale() >= scale


def train(options: argparse.Namespace, device: torch.device) -> int:
    """Train until the run ends or a signal comes, and return the exit status."""
    loader, held_out = loaders(options)
    torch.manual_seed(0)  # equal weights spare a node the download of a new run
    model = Transformer(options.width, options.depth, options.context, options.vocabulary)
    model.to(device)
    trained = nn.parallel.DistributedDataParallel(model) if RANKS > 1 else model
    optimizers = optimizers_for(model, options.optimizer)
    scaler = GradScaler(device.type, enabled=precision_on(device) == torch.float16)
    tokens = options.tokens or 20 * sum(parameter.numel() for parameter in model.parameters())
    step_tokens = options.batch_size * options.accumulation * options.context * RANKS
    total_steps = math.ceil(tokens / step_tokens)
    checkpoint = options.out / "checkpoint.pt"
    committed = copy.deepcopy(model)

    def save_checkpoint() -> None:
        state = {name: optimizer.state_dict() for name, optimizer in optimizers.items()}
        save(state | {"session": session.state_dict(), "step": step}, checkpoint)

    with gm.Session(
        trained,
        options.mailbox,
        optimizer=list(optimizers.values()),
        manual_lr=True,
        algorithm=gm.DiLoCo.auto(total_samples=tokens),
        learner_id=options.name,
        restart=options.restart,
        changes=options.change,
        stop_on=(signal.SIGTERM, signal.SIGHUP),
    ) as session:
        run_steps = session.steps(total_steps, samples=step_tokens, every=())
        evaluate(session, model, held_out, session.rounds_seen)
        step = resume(session, optimizers, checkpoint)
        data = itertools.batched(session.batches(loader), options.accumulation)
        for run_step in run_steps:
            step += 1
            warmup = min(step / WARMUP_STEPS, 1)  # by this node's steps, like its optimizer
            decay = 0.55 + 0.45 * math.cos(math.pi * run_step / total_steps)
            loss = accumulate(trained, next(data), scaler)
            has_stepped = update(model, optimizers, scaler, options.learning_rate * warmup * decay)
            if has_stepped:
                session.step(loss=loss)
            if step % LOG_STEPS == 0 and RANK == 0:
                print(f"step {step}: {session.progress:.1%} done, loss {loss:.3f}", flush=True)
            if step % options.save_every == 0 and not session.stopping:
                save_checkpoint()
                if RANK == 0:  # ``model`` is ahead of the commit by this node's newest steps
                    newest_round = gm.align(committed, options.mailbox)
                    evaluate(session, committed, held_out, newest_round)
        if session.progress < 1:
            save_checkpoint()  # before leaving, which may take all the time that is left
    if session.stop_signal:
        return 143
    evaluate(session, model, held_out, session.rounds_seen)
    save(model.state_dict(), options.out / "model.pt")
    return 0


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    stdlib = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    add = parser.add_argument
    add("mailbox", help="the run's folder or bucket")
    add("--text", type=Path, nargs="+", default=stdlib, help="files (default: Python's source)")
    add("--token-files", type=Path, nargs="+", help="files of token ids, in place of --text")
    add("--token-bits", type=int, choices=(8, 16, 32, 64), help="of each id (default: 16 or 32)")
    add("--vocabulary", type=int, default=256, help="of --token-files (default: 50304, for GPT-2)")
    add("--tiny", action="store_true", help="a model for a first try on a CPU")
    add("--tokens", type=int, help="of all nodes together (default: 20 for each parameter)")
    add("--batch-size", type=int, help="windows at once on a GPU (default: 16, or 4 to fit)")
    add("--accumulation", type=int, help="batches in a step (default: 8, or 32 to fit)")
    add("--optimizer", choices=("adamw", "muon"), default="adamw", help="muon needs PyTorch 2.9")
    add("--learning-rate", type=float, help="the highest one (default: 6e-4)")
    add("--save-every", type=int, default=500, help="steps between checkpoints and evaluations")
    add("--out", type=Path, default="out", help="gets checkpoint.pt and model.pt (default: out)")
    add("--node", "--name", dest="name", help="this node's name; reuse it after a restart")
    add("--restart", action="store_true", help="if the run is finished, save its model")
    add("--change", nargs="+", default=[], help="the settings that you have changed, such as lr")
    given = parser.parse_args()
    parser.set_defaults(**TINY if given.tiny else GPT2)
    if given.token_files:
        parser.set_defaults(vocabulary=50304, token_bits=32 if given.vocabulary > 2**16 else 16)
    # A large vocabulary needs more memory, and so does float32: make the same step in more parts.
    needs_more = given.token_files or not torch.cuda.is_available()
    if needs_more and not (given.tiny or given.batch_size or given.accumulation):
        parser.set_defaults(batch_size=4, accumulation=32)
    else:
        parser.set_defaults(batch_size=16)
    return parser.parse_args()


def main() -> int:
    """Choose the device, meet the other ranks of this node, and train."""
    options = parse_options()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    elif torch.backends.mps.is_available() and RANKS == 1:
        device = torch.device("mps")
    elif options.tiny:
        torch.set_num_threads(1)  # other nodes may share this machine
    print(f"training on {device} in {precision_on(device)}", flush=True)
    if RANKS == 1:
        return train(options, device)
    # After a restart by torchrun, the ranks must not read the addresses of the dead ones.
    store, *_ = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"), store)
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=RANK, world_size=RANKS)
    status = train(options, device)
    dist.destroy_process_group()
    return status


if __name__ == "__main__":
    sys.exit(main())

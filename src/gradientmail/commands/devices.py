"""``gradientmail doctor --device``: trains two nodes on a device and on the CPU, and compares them.

Both runs should give the same numbers. Each commit arrives exactly one step after its snapshots.
The gradients are elementwise, so devices differ only in their rounding.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.backend.torch.chunks import Tensor, torch
from gradientmail.commands.runs.records import read_records
from gradientmail.commands.stores.examining import MORE_TIME, Finding
from gradientmail.errors import SessionClosed
from gradientmail.events import Event, TaskFailed
from gradientmail.exchange.curves import LOSS
from gradientmail.exchange.exchange import Exchange
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.session.session import Session

ALGORITHM = DiLoCo(sync_every=4, fragments=2, overlap_steps=1, quorum_size=2, sync_warmup=0)
CASES = {
    "float32": (torch.float32, ALGORITHM),
    "bfloat16": (torch.bfloat16, ALGORITHM),
    "float16": (torch.float16, ALGORITHM),
    "4-bit": (torch.bfloat16, replace(ALGORITHM, delta_dtype="F4", commit_dtype="F4")),
}
SHAPES = {"matrix": (512, 512), "odd": (3,), "row": (1000,), "scalar": (), "wide": (3, 40_001)}
"""In a payload, a 16-bit tensor after one of odd length is not aligned to 4 bytes."""
ROUNDS = 4
STEPS = 9
"""The last step loads the last round's commit."""
RATE = 2.0**-4
TOLERANCE = 0.01
"""A result may differ from the CPU's by this share of its change in training."""
END_SECONDS = 5.0
"""An interrupted check gets this long to end: PyTorch aborts if the interpreter ends first."""

type Check = Callable[[], Awaitable[str]]


async def examine_device(name: str, seconds: float) -> list[Finding]:
    """Run all checks on the device ``name``. Raises ``ValueError`` if that is no device's name."""
    try:
        device = torch.device(name)
    except RuntimeError:
        raise ValueError(f"--device must be like cuda, cuda:1 or mps, not {name!r}") from None
    checks: dict[str, Check] = {
        "device": partial(_on_thread, partial(_reach, device)),
        "NaN": partial(_on_thread, partial(_find_nan, device)),
        **{case: partial(_compare, device, *options) for case, options in CASES.items()},
    }
    findings: list[Finding] = []
    deadline = asyncio.get_running_loop().time() + seconds
    for check, work in checks.items():
        findings.append(await _finding(check, work, deadline))
        is_reachable = findings[0].state == "ok"
        is_out_of_time = findings[-1].state == "skipped"
        if not is_reachable or is_out_of_time:
            break
    return findings


class _DeviceFault(Exception):
    """A check has failed; the message says how."""


async def _finding(check: str, work: Check, deadline: float) -> Finding:
    try:
        async with asyncio.timeout_at(deadline):
            return Finding(check, "ok", await work())
    except TimeoutError:
        return Finding(check, "skipped", "time ran out", MORE_TIME)
    except _DeviceFault as fault:
        return Finding(check, "fault", str(fault))
    except Exception as error:  # a device's errors have no common class
        return Finding(check, "fault", f"{type(error).__name__}: {error}".partition("\n")[0])


async def _on_thread[T](work: Callable[[], T], stop: Callable[[], None] = lambda: None) -> T:
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        stop()
        with suppress(Exception):
            await asyncio.wait_for(running, END_SECONDS)
        raise


def _reach(device: torch.device) -> str:
    there = torch.ones(1).to(device)
    there.add_(1).cpu()
    return f"{there.device}, PyTorch {torch.__version__}"


def _find_nan(device: torch.device) -> str:
    tensors = {"finite": 1.0, "infinity": -math.inf, "nan": math.nan}
    model = torch.nn.ParameterDict()
    for name, value in tensors.items():
        model[name] = torch.ones(5000).index_fill(0, torch.tensor(4321), value).to(device)
    found = TorchBackend().bind(model).not_finite()
    if found != ["infinity", "nan"]:
        raise _DeviceFault(f"of the tensors {list(tensors)}, {found} count as not finite")
    return "NaN and infinity are detected"


async def _compare(device: torch.device, dtype: torch.dtype, algorithm: DiLoCo) -> str:
    expected = await _TwoNodes(torch.device("cpu"), dtype, algorithm).results()
    found = await _TwoNodes(device, dtype, algorithm).results()
    errors = {
        what: float((found[what] - value).norm() / value.norm().clamp_min(1e-30))
        for what, value in expected.items()
    }
    if bad := [what for what, error in errors.items() if not error <= TOLERANCE]:
        more = f", and {len(bad) - 1} more of {len(errors)} results differ" if len(bad) > 1 else ""
        raise _DeviceFault(f"{bad[0]} differs from the CPU's by {errors[bad[0]]:.1%}{more}")
    return f"{ROUNDS} rounds with carry, within {max(errors.values()):.2%} of the CPU"


def _random_tensors(seed: int, dtype: torch.dtype) -> dict[str, Tensor]:
    draw = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=draw).to(dtype) for name, shape in SHAPES.items()}


@dataclass(frozen=True, slots=True)
class _Node:
    """A model that learns to equal its ``targets``."""

    model: torch.nn.ParameterDict
    targets: dict[str, Tensor]
    session: Session

    def step(self) -> None:
        errors = ((self.model[name] - target).float() for name, target in self.targets.items())
        loss = torch.stack([(error * error).sum() for error in errors]).sum() / 2
        loss.backward()
        with torch.no_grad():
            for parameter in self.model.parameters():
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad * RATE)
        self.model.zero_grad()
        self.session.step(samples=1, loss=loss)

    def changes(self, start: dict[str, Tensor], when: str) -> dict[str, Tensor]:
        return {
            f"{name!r} of node {self.session.learner_id} {when}": (
                self.model[name].detach().cpu().double() - first.double()
            )
            for name, first in start.items()
        }


class _TwoNodes:
    """Two nodes that take turns on one thread, since some devices allow no second one."""

    def __init__(self, device: torch.device, dtype: torch.dtype, algorithm: DiLoCo) -> None:
        self._device = device
        self._dtype = dtype
        self._algorithm = algorithm
        self._mailbox = MemoryMailbox()
        self._nodes: list[_Node] = []
        self._failure = ""

    async def results(self) -> dict[str, Tensor]:
        """How far each tensor has moved, and the recorded losses, by a description."""
        try:
            results = await _on_thread(self._train, self._leave)
        except SessionClosed:
            raise _DeviceFault(self._failure) from None
        records = await read_records(Exchange(self._mailbox), range(ROUNDS))
        losses = [
            dict(part.metrics).get(LOSS) or math.nan
            for record in records
            for part in sorted(record.participants, key=lambda part: part.learner)
        ]
        return results | {"the recorded loss": torch.tensor(losses)}

    def _train(self) -> dict[str, Tensor]:
        start = _random_tensors(0, self._dtype)
        results: dict[str, Tensor] = {}
        with ExitStack() as sessions:
            for seed, name in enumerate("ab", 1):
                model = torch.nn.ParameterDict(self._moved(_random_tensors(0, self._dtype)))
                targets = self._moved(_random_tensors(seed, self._dtype))
                session = sessions.enter_context(self._join(model, name))
                self._nodes.append(_Node(model, targets, session))
            for _ in range(STEPS):
                for node in self._nodes:
                    node.step()
            for node in self._nodes:
                results |= node.changes(start, "in training")
        for node in self._nodes:
            results |= node.changes(start, "after closing")
        return results

    def _moved(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        return {name: tensor.to(self._device) for name, tensor in tensors.items()}

    def _join(self, model: torch.nn.Module, name: str) -> Session:
        return Session(
            model,
            self._mailbox,
            algorithm=self._algorithm,
            learner_id=name,
            poll_interval=0.01,
            callbacks=[self._note],
            carry=0.5,
            scratch=None,
        )

    def _note(self, event: Event) -> None:
        if isinstance(event, TaskFailed):  # it would be retried for ever
            self._failure = self._failure or f"{event.task} failed: {event.error}"
            self._leave()

    def _leave(self) -> None:
        """Make the next step, or a waiting one, raise ``SessionClosed``."""
        for node in self._nodes:
            node.session.__exit__(BaseException, None, None)

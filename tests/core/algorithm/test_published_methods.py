"""The published methods against straight implementations of the published algorithms, to 1e-5.

The straight ones train all learners in turn in one loop, know nothing of rounds, records or
mailboxes, and are written from the papers: DiLoCo (arXiv 2311.08105), Streaming DiLoCo
(arXiv 2501.18512), local SGD (arXiv 1805.09767). The library runs one thread a learner.
"""

import threading
import time
from collections.abc import Callable, Mapping

import pytest
import torch
from tests.session.models import QUICK, parameters, together

import gradientmail as gm
from gradientmail.core.algorithm.partition import partition
from gradientmail.utils.schema import TensorSpec

pytestmark = pytest.mark.usefixtures("patient_sessions")

type Values = dict[str, torch.Tensor]

LEARNERS = 2


class Blocks(torch.nn.Module):
    """A small residual network whose blocks are numbered, as a transformer's are."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed = torch.nn.Linear(4, 6)
        self.blocks = torch.nn.ModuleList(torch.nn.Linear(6, 6) for _ in range(4))
        self.head = torch.nn.Linear(6, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.embed(x)
        for block in self.blocks:
            x = x + torch.tanh(block(x))
        return self.head(x)


def optimizer_of(model: torch.nn.Module) -> torch.optim.Optimizer:
    """The inner optimizer, whose state goes on from round to round."""
    return torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.01)


def inner_step(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, learner: int, step: int
) -> None:
    """One step on data of the learner's own."""
    draw = torch.Generator().manual_seed(7919 * learner + step)
    x = torch.randn(8, 4, generator=draw)
    loss = (model(x) - x[:, :2] * (1 + learner)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def load(model: torch.nn.Module, values: Mapping[str, torch.Tensor]) -> None:
    with torch.no_grad():
        for name, value in values.items():
            model.get_parameter(name).copy_(value)


def run_with_sessions(
    algorithm: gm.DiLoCo,
    steps: int,
    check: Callable[[int, int, Values], None],
    *,
    carry: float = 0.5,
) -> None:
    """Train in sessions, and ``check(learner, step, parameters)`` after every step of them."""
    box = gm.MemoryMailbox()
    ready = [False] * LEARNERS
    # In step, as the papers' learners are: who lags behind would publish early, when others have.
    lockstep = threading.Barrier(LEARNERS, timeout=90)
    models = [Blocks(0) for _ in range(LEARNERS)]  # not in the threads, which share a generator

    def life(learner: int) -> None:
        model = models[learner]
        optimizer = optimizer_of(models[learner])
        with gm.Session(
            model,
            algorithm=algorithm,
            mailbox=box,
            learner_id=f"n{learner}",
            carry=carry,
            **QUICK,
        ) as session:
            while not all(ready):  # both know of both, so that no round closes without one
                ready[learner] = ready[learner] or session.batch_size == 1
                time.sleep(0.005)
            for step in range(steps):
                inner_step(model, optimizer, learner, step)
                lockstep.wait()
                session.step(samples=8)
                check(learner, step, parameters(model))
                checked[learner] += 1

    checked = [0] * LEARNERS
    together(*(lambda learner=learner: life(learner) for learner in range(LEARNERS)))
    assert checked == [steps] * LEARNERS


class Straight:
    """All learners of a run, in one loop."""

    def __init__(self) -> None:
        self.models = [Blocks(0) for _ in range(LEARNERS)]
        self.optimizers = [optimizer_of(model) for model in self.models]
        self.theta = parameters(self.models[0])
        self.momentum = {name: torch.zeros_like(x) for name, x in self.theta.items()}

    def inner(self, step: int) -> None:
        for learner, (model, optimizer) in enumerate(
            zip(self.models, self.optimizers, strict=True)
        ):
            inner_step(model, optimizer, learner, step)

    def outer(self, names: list[str], lr: float, beta: float) -> Values:
        """The Nesterov step on the mean of the learners' moves; the new parameters."""
        for name in names:
            moves = [self.theta[name] - model.get_parameter(name) for model in self.models]
            gradient = sum(move.detach() for move in moves) / LEARNERS
            self.momentum[name] = beta * self.momentum[name] + gradient
            self.theta[name] = self.theta[name] - lr * (gradient + beta * self.momentum[name])
        return {name: self.theta[name] for name in names}


def diloco(steps: int, every: int, lr: float, beta: float) -> list[list[Values]]:
    """Every learner's parameters after every step; ``lr=1, beta=0`` is local SGD."""
    run = Straight()
    found: list[list[Values]] = []
    for step in range(steps):
        run.inner(step)
        if (step + 1) % every == 0:
            new = run.outer(list(run.theta), lr, beta)
            for model in run.models:
                load(model, new)
        found.append([parameters(model) for model in run.models])
    return found


def streaming_diloco(
    steps: int, every: int, plan: list[list[str]], *, overlap: int, mixing: float, carry: float
) -> list[list[Values]]:
    """One fragment after the other, its outer step applied ``overlap`` steps later.

    ``mixing`` keeps a share of the learner's parameters, ``carry`` one of its steps meanwhile.
    """
    run = Straight()
    found: list[list[Values]] = []
    on_its_way: list[tuple[int, Values, list[Values]]] = []
    gap = every // len(plan)
    for step in range(1, steps + 1):
        run.inner(step - 1)
        while on_its_way and on_its_way[0][0] == step:
            _, new, merged = on_its_way.pop(0)
            for model, before in zip(run.models, merged, strict=True):
                mine = parameters(model)
                moved = {n: carry * (mine[n] - before[n]) for n in new}
                load(
                    model,
                    {n: mixing * mine[n] + (1 - mixing) * x + moved[n] for n, x in new.items()},
                )
        if step % gap == 0:
            names = plan[(step // gap - 1) % len(plan)]
            merged = [parameters(model) for model in run.models]
            on_its_way.append((step + overlap, run.outer(names, 0.7, 0.9), merged))
        found.append([parameters(model) for model in run.models])
    return found


def compare(expected: list[list[Values]]) -> Callable[[int, int, Values], None]:
    def check(learner: int, step: int, values: Values) -> None:
        for name, value in values.items():
            error = float((value - expected[step][learner][name]).abs().max())
            assert error < 1e-5, f"step {step}, learner {learner}, {name}: off by {error}"

    return check


def test_standard_diloco_matches_a_plain_implementation() -> None:
    algorithm = gm.DiLoCo(
        sync_every=5,
        fragments=1,
        in_flight=1,
        overlap_steps=0,
        merge=gm.WeightedMean(),
        momentum_warmup=0,
        quorum_size=LEARNERS,
        global_batch_size=LEARNERS,
    )
    expected = diloco(30, 5, lr=0.7, beta=0.9)
    # Not what other settings give: learners apart between rounds, and momentum that matters.
    assert not torch.equal(expected[3][0]["head.weight"], expected[3][1]["head.weight"])
    plain = diloco(30, 5, lr=0.7, beta=0.0)[-1][0]["head.weight"]
    assert float((expected[-1][0]["head.weight"] - plain).abs().max()) > 1e-3
    run_with_sessions(algorithm, 30, compare(expected))


@pytest.mark.full_size
def test_local_sgd_matches_a_plain_implementation() -> None:
    algorithm = gm.DiLoCo(
        sync_every=4,
        fragments=1,
        in_flight=1,
        overlap_steps=0,
        merge=gm.WeightedMean(),
        momentum_warmup=0,
        outer_lr=1.0,
        outer_momentum=0.0,
        quorum_size=LEARNERS,
        global_batch_size=LEARNERS,
    )
    expected = diloco(24, 4, lr=1.0, beta=0.0)
    run_with_sessions(algorithm, 24, compare(expected))


@pytest.mark.parametrize(("mixing", "carry"), [(0.0, 0.0), (0.5, 0.0), (0.0, 0.5), (0.0, 1.0)])
@pytest.mark.one_case
def test_streaming_diloco_matches_a_plain_implementation(mixing: float, carry: float) -> None:
    """Fragments in strides of the depth, and an outer step that overlaps with training."""
    algorithm = gm.DiLoCo(
        sync_every=6,
        fragments=3,
        in_flight=2,
        overlap_steps=1,
        mixing=mixing,
        merge=gm.WeightedMean(),
        momentum_warmup=0,
        partition=gm.Strided(),
        quorum_size=LEARNERS,
        global_batch_size=LEARNERS,
    )
    specs = [TensorSpec(n, "F32", tuple(x.shape)) for n, x in parameters(Blocks(0)).items()]
    plan = [list(names) for names in partition(specs, algorithm.partition, 3)]
    # Blocks 0 and 3 are in the first fragment, 1 and 2 in the others.
    assert {n for n in plan[0] if n.startswith("blocks")} == {
        f"blocks.{i}.{kind}" for i in (0, 3) for kind in ("weight", "bias")
    }
    expected = streaming_diloco(36, 6, plan, overlap=1, mixing=mixing, carry=carry)
    run_with_sessions(algorithm, 36, compare(expected), carry=carry)

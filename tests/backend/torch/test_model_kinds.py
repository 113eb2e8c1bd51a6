"""Models as users have them: wrapped, frozen in part, with odd parameters, with buffers."""

import asyncio
import json
import sys
import threading
import types
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.algorithms._checkpoint.checkpoint_wrapper as checkpointing
from tests.lasting_runs import leave_lasting_run
from tests.session.models import (
    ALGORITHM,
    QUICK,
    Events,
    net,
    together,
    train_step,
)
from torch import nn
from torch.distributed import destroy_process_group, init_process_group
from torch.nn.parallel import DistributedDataParallel

import gradientmail as gm
from gradientmail import events
from gradientmail.backend import TorchBackend
from gradientmail.verification import verify


def session(box: gm.Mailbox, model: nn.Module, **changes: Any) -> gm.Session:
    """A session that is quick and silent; ``changes`` to its arguments."""
    given: dict[str, Any] = {"algorithm": ALGORITHM, "callbacks": [], **QUICK, **changes}
    return gm.Session(model, mailbox=box, **given)


def train(
    joined: gm.Session, step: Callable[[int], object], rounds: int = 2, most: int = 20_000
) -> None:
    """Train until so many more rounds were seen."""
    wanted = joined.rounds_seen + rounds
    for number in range(most):
        if joined.rounds_seen >= wanted:
            return
        step(number)
        joined.step(samples=6)
        threading.Event().wait(0.001)
    raise AssertionError("no round was committed")


def stepper(model: nn.Module, lr: float = 0.05) -> Callable[[int], None]:
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=lr)
    return lambda number: train_step(model, optimizer, number)


def manifest(box: gm.Mailbox) -> dict[str, Any]:
    return json.loads(bytes(asyncio.run(box.get("manifest.json")) or b""))


def names(box: gm.Mailbox) -> list[str]:
    return [row["name"] for row in manifest(box)["schema"]]


# Wrapped


@pytest.fixture
def gloo(tmp_path: Path) -> Generator[None]:
    """A process group of this process alone."""
    init_process_group("gloo", init_method=f"file://{tmp_path}/group", rank=0, world_size=1)
    yield
    destroy_process_group()


def in_place(model: nn.Module) -> nn.Module:
    model.compile(backend="eager")
    return model


def inside(model: nn.Module) -> nn.Module:
    assert isinstance(model, nn.Sequential)
    model[0] = checkpointing.checkpoint_wrapper(model[0])
    compiled: Any = torch.compile(model[2], backend="eager")
    model[2] = compiled
    return model


WRAPPERS: dict[str, Callable[[nn.Module], Any]] = {
    "plain": lambda model: model,
    "compile": lambda model: torch.compile(model, backend="eager"),
    "in place": in_place,
    "distributed": DistributedDataParallel,
    "distributed compiled": lambda model: DistributedDataParallel(
        torch.compile(model, backend="eager")
    ),
    "checkpointed": checkpointing.checkpoint_wrapper,
    "inside": inside,
}


@pytest.mark.usefixtures("gloo")
@pytest.mark.filterwarnings("ignore")  # of compilers and process groups; not what is tested
@pytest.mark.full_size
def test_wrapped_and_plain_nodes_are_one_run() -> None:
    """One after the other, each trains on through its wrapper from where the last one left."""
    box = gm.MemoryMailbox()
    seen = -1
    models = {name: net(i) for i, name in enumerate(WRAPPERS)}
    for name, wrap in WRAPPERS.items():
        wrapped = wrap(models[name])
        with session(box, wrapped, learner_id=name.replace(" ", "-")) as joined:
            assert joined.rounds_seen == seen, name
            before = [p.detach().clone() for p in models[name].parameters()]
            train(joined, stepper(wrapped))
        seen = joined.rounds_seen
        after = list(models[name].parameters())
        assert not any(torch.equal(a, b) for a, b in zip(before, after, strict=True)), name
        other = net(99)
        assert gm.align(other, mailbox=box) == seen
        pairs = zip(after, other.parameters(), strict=True)
        assert all(torch.equal(ours, theirs) for ours, theirs in pairs), name
    assert names(box) == ["0.bias", "0.weight", "2.bias", "2.weight"]


def test_sharding_without_dtensors_is_refused_with_a_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """By stand-ins: the real ones ask for several processes, and one takes long to import."""
    where = "torch.distributed.fsdp.fully_sharded_data_parallel"
    sharding = type("FullyShardedDataParallel", (nn.Module,), {})
    module = types.ModuleType(where)
    monkeypatch.setattr(module, "FullyShardedDataParallel", sharding, raising=False)
    monkeypatch.setitem(sys.modules, where, module)
    model = nn.Sequential(nn.Linear(2, 2), sharding())
    with pytest.raises(ValueError, match=r"module 1 is sharded.*FSDP1.*fully_shard"):
        session(gm.MemoryMailbox(), model)

    piece = nn.Linear(2, 2)
    kind = type("Sharded", (nn.Parameter,), {"__module__": "torch.distributed._shard"})
    piece.weight = kind(torch.zeros(2, 2))
    with pytest.raises(ValueError, match=r"'weight' is a piece .*not a DTensor.*FSDP2"):
        session(gm.MemoryMailbox(), piece)


# Odd parameters


class Odd(nn.Module):
    """Tied, transposed, channels-last, expanded, sliced, 0-d, empty and frozen parameters."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        draw = torch.Generator().manual_seed(seed)
        self.embed = nn.Embedding(5, 4)
        self.head = nn.Linear(4, 5, bias=False)
        self.head.weight = self.embed.weight
        self.transposed = nn.Parameter(torch.randn(4, 3, generator=draw).t())
        last = torch.randn(2, 1, 2, 2, generator=draw).to(memory_format=torch.channels_last)
        self.conv = nn.Conv2d(1, 2, 2)
        self.conv.weight = nn.Parameter(last)
        self.expanded = nn.Parameter(torch.randn(1, 4, generator=draw).expand(3, 4))
        self.sliced = nn.Parameter(torch.randn(8, generator=draw)[::2])
        self.scale = nn.Parameter(torch.randn((), generator=draw))
        self.empty = nn.Parameter(torch.zeros(0, 3))
        self.frozen = nn.Parameter(torch.arange(3.0) + seed, requires_grad=False)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        x = self.embed(words) * self.scale + self.sliced
        x = x + (x @ self.transposed.t() + self.frozen) @ self.expanded
        pixels = self.conv(x.view(-1, 1, 2, 2)).mean()
        return self.head(x).square().mean() + pixels.square() + self.empty.sum()


def test_odd_parameters_are_exchanged_and_keep_their_form() -> None:
    box = gm.MemoryMailbox()
    models = [Odd(1), Odd(2)]
    forms = [{n: (p.data_ptr(), p.stride()) for n, p in m.named_parameters()} for m in models]
    frozen = [model.frozen.detach().clone() for model in models]
    ready = threading.Barrier(2)

    def life(i: int) -> None:
        trained = [p for p in models[i].parameters() if p.requires_grad]
        able = [p for p in trained if 0 not in p.stride()]  # no optimizer writes an expanded one
        optimizer = torch.optim.SGD(able, lr=1e-4)

        def step(number: int) -> None:
            optimizer.zero_grad()
            models[i](torch.arange(5)).backward()
            optimizer.step()

        with session(box, models[i], learner_id=f"n{i}") as joined:
            ready.wait(90)
            train(joined, step, 4)

    together(lambda: life(0), lambda: life(1))
    assert "head.weight" not in names(box)
    assert "frozen" not in names(box)
    for i, model in enumerate(models):
        assert gm.align(model, mailbox=box) >= 3
        assert {n: (p.data_ptr(), p.stride()) for n, p in model.named_parameters()} == forms[i]
        assert model.head.weight is model.embed.weight
        assert any(torch.equal(model.frozen, creators) for creators in frozen)
    trained = [dict(model.named_parameters()) for model in models]
    assert all(torch.equal(p, trained[1][n]) for n, p in trained[0].items())


# Frozen in part


class Adapted(nn.Module):
    """A frozen base with a trained adapter, as LoRA has it."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.base = nn.Linear(4, 3).requires_grad_(requires_grad=False)
        self.down = nn.Linear(4, 2, bias=False)
        self.up = nn.Linear(2, 3, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + self.up(self.down(x))


def test_only_the_adapter_is_exchanged() -> None:
    box = gm.MemoryMailbox()
    model = Adapted(0)
    other = Adapted(1)
    base = other.base.weight.clone()
    with session(box, model) as joined:
        train(joined, stepper(model))
    assert names(box) == ["down.weight", "up.weight"]
    gm.align(other, mailbox=box, buffers="local")
    assert torch.equal(other.up.weight, model.up.weight)
    assert torch.equal(other.base.weight, base)


def idle(number: int) -> None:
    """Train nothing."""


# Buffers


class Normed(nn.Module):
    """Batch norm, a buffer that no checkpoint holds, one of whole numbers, one that is rebound."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.first = nn.Linear(4, 8)
        self.last = nn.Linear(8, 3)
        self.norm: Any = nn.BatchNorm1d(8)
        self.mean: torch.Tensor
        self.register_buffer("mean", torch.zeros(()))
        self.register_buffer("cache", torch.full((2,), -torch.inf), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean()
        return self.last(self.norm(self.first(x)))


FLOATING = ("mean", "norm.running_mean", "norm.running_var")


def test_local_buffers_are_not_in_the_run() -> None:
    box = gm.MemoryMailbox()
    model = Normed()
    with session(box, model, buffers="local") as joined:
        train(joined, stepper(model), 4)
    assert "averaged" not in manifest(box)
    assert set(names(box)).isdisjoint(FLOATING)
    other = Normed(1)
    gm.align(other, mailbox=box)
    assert torch.equal(other.norm.running_var, torch.ones(8))
    assert other.mean == 0


def test_averaged_buffers_are_part_of_the_run() -> None:
    box = gm.MemoryMailbox()
    models = [Normed(1), Normed(2)]
    heard = Events()
    ready = threading.Barrier(2)

    def life(i: int) -> None:
        with session(
            box, models[i], learner_id=f"n{i}", buffers="average", callbacks=[heard]
        ) as joined:
            ready.wait(90)
            train(joined, stepper(models[i]), 6)

    together(lambda: life(0), lambda: life(1))
    assert manifest(box)["averaged"] == list(FLOATING)
    assert set(FLOATING) <= set(names(box))
    assert not {"norm.num_batches_tracked", "cache"} & set(names(box))
    fresh = Normed(9)
    assert gm.align(fresh, mailbox=box, buffers="average") >= 5
    assert not torch.equal(fresh.norm.running_var, torch.ones(8))
    for model in models:
        gm.align(model, mailbox=box, buffers="average")
        assert all(torch.equal(getattr(model.norm, n), getattr(fresh.norm, n)) for n in RUNNING)
        assert torch.equal(model.mean, fresh.mean)
    report = asyncio.run(verify(box, backend=TorchBackend()))
    assert report.violations == ()
    assert report.recomputed + report.consistent > 0


RUNNING = ("running_mean", "running_var")


def test_a_commit_holds_the_buffers_mean_however_large_the_outer_step() -> None:
    """Momentum would carry a variance that falls from 1 to 0.01 below zero."""
    model = Normed()
    lowest = [1.0]
    algorithm = gm.DiLoCo(sync_every=4, fragments=1, in_flight=1, overlap_steps=0, outer_lr=1.0)
    with session(gm.MemoryMailbox(), model, algorithm=algorithm, buffers="average") as joined:
        for number in range(40):
            with torch.no_grad():
                model.norm.running_var.fill_(0.01)
                model.mean.fill_(number)
            joined.step(samples=1)
            lowest.append(model.norm.running_var.min().item())
            if number % 4 == 3:
                torch.testing.assert_close(model.mean, torch.tensor(float(number)))
    assert min(lowest) == pytest.approx(0.01)


def test_averaging_buffers_is_an_option_of_the_whole_run() -> None:
    with_buffers = gm.MemoryMailbox()
    without = gm.MemoryMailbox()
    leave_lasting_run(session(with_buffers, Normed(), buffers="average"))
    leave_lasting_run(session(without, Normed(), buffers="local"))
    for box, other in ((with_buffers, "local"), (without, "average")):
        session(box, Normed()).close()
        with pytest.raises(gm.SchemaMismatch, match=r"running_mean(?s:.)*Leave out buffers="):
            session(box, Normed(), buffers=other)
        with pytest.raises(gm.SchemaMismatch, match="Leave out buffers="):
            gm.align(Normed(), mailbox=box, buffers=other)


class Root(nn.Module):
    """Not finite below zero, where the outer step may lead."""

    def __init__(self) -> None:
        super().__init__()
        self.variance = nn.Parameter(torch.ones(2))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * self.variance.sqrt()


def test_a_commit_that_leads_to_nan_again_is_reported_as_a_repetition() -> None:
    model = Root()
    heard = Events()
    algorithm = gm.DiLoCo(sync_every=10, fragments=1, overlap_steps=0, momentum_warmup=0)
    joined = session(gm.MemoryMailbox(), model, algorithm=algorithm, callbacks=[heard])
    with pytest.raises(gm.TrainingIncomplete, match="again and again"), joined:  # noqa: PT012
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        for _ in range(200):
            loss = model(torch.linspace(-2, 2, 8)[:, None]).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            model.variance.data.clamp_(min=1e-4)
            joined.step(samples=8)
    told = heard.of(events.ParametersNotFinite)
    assert [event.again for event in told[:3]] == [False, True, True]


def test_a_model_whose_unknown_attributes_raise_a_key_error_trains_and_aligns():
    class Configured(nn.Linear):
        def __getattr__(self, name):
            try:
                return super().__getattr__(name)
            except AttributeError:
                raise KeyError(name) from None

    model = nn.Linear(2, 2)
    box = gm.MemoryMailbox()
    model.__class__ = Configured
    with session(box, model) as joined:
        train(joined, idle)
    assert gm.align(model, box) == joined.rounds_seen


def test_an_average_of_an_averaged_model_aligns():
    box = gm.MemoryMailbox()
    model = nn.Linear(2, 2)
    session(box, model).close()
    twice = torch.optim.swa_utils.AveragedModel(
        torch.optim.swa_utils.AveragedModel(nn.Linear(2, 2))
    )
    gm.align(twice, box)
    assert torch.equal(twice.module.module.weight, model.weight)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_scripted_part_is_refused_unless_it_is_frozen_and_its_buffers_stay_local():
    from torch.jit._script import script  # up to PyTorch 2.15, this is also torch.jit.script

    model = nn.Linear(2, 2)
    box = gm.MemoryMailbox()
    nn.utils.parametrize.register_parametrization(model, "weight", script(nn.Softplus()))
    model.norm = script(nn.BatchNorm1d(2))
    with pytest.raises(ValueError, match="the module norm is scripted"):
        session(box, model)
    for parameter in model.norm.parameters():
        parameter.requires_grad = False
    with session(box, model, buffers="average") as joined:
        train(joined, idle)
    assert names(box) == ["bias", "parametrizations.weight.original"]


@pytest.mark.parametrize(
    ("shapes", "in_flight"),
    [([()], 2), ([(2,), (3,)], 3), ([(0, 3), (0,), (0,)], 2)],
    ids=["one scalar", "two tensors", "no bytes at all"],
)
def test_a_model_with_fewer_tensors_than_fragments_goes_on(shapes, in_flight):
    """A fragment that was in flight twice would be stale, and its round stay open for good."""
    heard = Events()
    model = nn.ParameterList(map(torch.ones, shapes))
    algorithm = gm.DiLoCo(sync_every=4, fragments=4, in_flight=in_flight)
    with session(gm.MemoryMailbox(), model, algorithm=algorithm, callbacks=[heard]) as joined:
        train(joined, lambda _: [parameter.data.sub_(0.1) for parameter in model], 6)
    assert heard.of(events.SnapshotRejected) == heard.of(events.GaveUp) == []

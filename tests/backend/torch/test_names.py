"""Names are the model's own, whatever it is wrapped in."""

import asyncio
import json
import sys
from collections.abc import Callable
from types import ModuleType

import pytest
import torch
import torch.distributed.algorithms._checkpoint.checkpoint_wrapper as checkpointing
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

import gradientmail as gm
from gradientmail.backend.torch.names import places


def model() -> nn.Module:
    return nn.Sequential(
        nn.Linear(2, 3), nn.Sequential(nn.Linear(3, 3), nn.ReLU()), nn.Linear(3, 1)
    )


PLAIN = ["0.weight", "0.bias", "1.0.weight", "1.0.bias", "2.weight", "2.bias"]


def names(module: nn.Module) -> list[str]:
    return [place.name for place in places(module, "parameter")]


def wrapped_by_ddp(module: nn.Module) -> nn.Module:
    """As its constructor leaves it, without the process group that it asks for."""
    wrapper = DistributedDataParallel.__new__(DistributedDataParallel)
    nn.Module.__init__(wrapper)
    wrapper.module = module
    return wrapper


def compiled(module: nn.Module) -> nn.Module:
    """Wrapped for compilation; nothing is compiled before it runs."""
    wrapper = torch.compile(module)
    assert isinstance(wrapper, nn.Module)
    return wrapper


def by_fabric(module: nn.Module) -> nn.Module:
    """As Lightning Fabric wraps a module: it holds it twice."""
    wrapper = FabricModule()
    wrapper._forward_module = module
    wrapper._original_module = module
    return wrapper


class FabricModule(nn.Module):
    """Stands for Lightning's class, which is no dependency of the tests."""


def inside(_: nn.Module) -> nn.Module:
    """One submodule compiled with a checkpointed one in it, another the other way round."""
    first, middle, last = model().children()
    assert isinstance(middle, nn.Sequential)
    checkpointed = checkpointing.checkpoint_wrapper(middle[0])
    whole = nn.Sequential(checkpointed, middle[1])
    return nn.Sequential(first, compiled(whole), checkpointing.checkpoint_wrapper(compiled(last)))


WRAPPERS: dict[str, Callable[[nn.Module], nn.Module]] = {
    "compile": compiled,
    "data parallel": DataParallel,
    "distributed": wrapped_by_ddp,
    "checkpoint": checkpointing.checkpoint_wrapper,
    "compiled distributed": lambda module: compiled(wrapped_by_ddp(module)),
    "distributed compiled": lambda module: wrapped_by_ddp(compiled(module)),
    "inside": inside,
    "fabric": by_fabric,
    "average": AveragedModel,
    "average of a compiled one": lambda module: AveragedModel(compiled(module)),
}


@pytest.fixture(autouse=True)
def _fabric(monkeypatch: pytest.MonkeyPatch) -> None:
    package = ModuleType("lightning.fabric.wrappers")
    package.__dict__["_FabricModule"] = FabricModule
    monkeypatch.setitem(sys.modules, package.__name__, package)


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
@pytest.mark.one_case
def test_wrappers_do_not_change_the_names(wrap: Callable[[nn.Module], nn.Module]) -> None:
    wrapped = wrap(model())
    assert names(wrapped) == PLAIN
    assert {id(place.tensor) for place in places(wrapped, "parameter")} == {
        id(p) for p in wrapped.parameters()
    }


@pytest.mark.parametrize(
    ("wrap", "trace"), [(by_fabric, "_forward_module."), (AveragedModel, "module.")]
)
def test_a_run_whose_names_have_the_trace_of_a_wrapper_goes_on(
    wrap: Callable[[nn.Module], nn.Module], trace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Version 0.1.0 created the run from a wrapped model, so only wrapped models can join it."""
    mailbox = gm.MemoryMailbox()

    def train(net: nn.Module) -> None:
        algorithm = gm.DiLoCo(sync_every=1, fragments=1)
        with gm.Session(net, algorithm=algorithm, mailbox=mailbox, poll_interval=0.01) as session:
            for _ in range(3):
                session.step(samples=1)

    with monkeypatch.context() as patch:
        patch.setattr("gradientmail.backend.torch.names._LATER_WRAPPERS", ())
        train(wrap(model()))
    run = json.loads(bytes(asyncio.run(mailbox.get("manifest.json")) or b""))
    assert sorted(spec["name"] for spec in run["schema"]) == sorted(trace + name for name in PLAIN)
    train(wrap(model()))
    again = wrap(model())
    assert gm.align(again, mailbox=mailbox) >= 0
    with pytest.raises(gm.SchemaMismatch, match=r"0\.weight: F32\[3, 2\] here, not in the run"):
        train(model())
    with pytest.raises(gm.SchemaMismatch, match=r"\n  0\.weight: F32\[2, 2\] here, not in the run"):
        train(wrap(nn.Sequential(nn.Linear(2, 2))))


@pytest.mark.parametrize("name", ["module", "_orig_mod", "_checkpoint_wrapped_module"])
def test_a_users_own_attribute_is_left_alone(name: str) -> None:
    outer = nn.Module()
    outer.add_module(name, nn.Linear(2, 2))
    assert names(outer) == [f"{name}.weight", f"{name}.bias"]
    assert names(compiled(outer)) == [f"{name}.weight", f"{name}.bias"]


def test_shared_modules_and_parameters_come_once_under_their_first_name() -> None:
    shared = nn.Linear(2, 2)
    tied = nn.Linear(2, 2)
    tied.weight = shared.weight
    outer = nn.ModuleDict({"b": shared, "a": shared, "c": tied})
    assert names(outer) == ["b.weight", "b.bias", "c.bias"]
    assert names(outer) == [name for name, _ in outer.named_parameters()]


def test_names_that_collide_without_the_wrapper_are_an_error() -> None:
    wrapper = wrapped_by_ddp(nn.Linear(2, 2))
    wrapper.register_parameter("weight", nn.Parameter(torch.ones(1)))
    with pytest.raises(ValueError, match="'weight'"):
        gm.align(wrapper, gm.MemoryMailbox())

"""Which runs are fine-tunings, their options, and how the rate's factor follows the nodes."""

import asyncio
import json
import math

import numpy as np
import pytest
import torch
from tests.core.syncer.worlds import World
from tests.lasting_runs import leave_lasting_run
from tests.session.models import QUICK, Events
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.algorithm.merging.rate_factor import LARGEST
from gradientmail.commands import main
from gradientmail.features.recipes.node_rates import CHANGE


def network(init=None):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(48, 48) for _ in range(4)))
    for layer in model if init else ():
        init(layer.weight)
    return model


def trained():
    """It has learned a linear map of rank 3."""
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    for _ in range(60):
        inputs = torch.randn(32, 48)
        (model(inputs) - inputs[:, :3].repeat(1, 16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def adapted(size=0.0, rank=8):
    model = network().requires_grad_(False)
    model.down = torch.nn.Parameter(torch.randn(rank, 48))
    model.up = torch.nn.Parameter(size * torch.randn(48, rank))
    return model


def with_embedding_and_head():
    """Adapters beside two pretrained tables, which outweigh the frozen base."""
    torch.manual_seed(0)
    model = torch.nn.Module()
    model.base = torch.nn.Parameter(torch.randn(15000), requires_grad=False)
    model.tables = torch.nn.ParameterList(torch.randn(200, 4) @ torch.randn(4, 48) for _ in "ab")
    model.down = torch.nn.ParameterList(torch.randn(8, 48) for _ in range(8))
    model.up = torch.nn.ParameterList(torch.zeros(48, 8) for _ in range(8))
    return model


def with_moving_average():
    return torch.nn.ModuleList([network(), network().requires_grad_(False)])


def with_teacher():
    return torch.nn.ModuleList([network(), torch.nn.Linear(300, 300).requires_grad_(False)])


def beside_frozen(weights, *layers):
    return torch.nn.ModuleList([torch.nn.Embedding(weights, 1).requires_grad_(False), *layers])


def convolutions_with_teacher():
    kernels = (torch.nn.Conv2d(inputs, 16, 3) for inputs in (1, 16, 16))
    return beside_frozen(200_000, *kernels, torch.nn.Linear(16, 16))


def projector():
    return beside_frozen(200_000, torch.nn.Linear(32, 48), torch.nn.Linear(48, 48))


def convolutional_adapters():
    return beside_frozen(10_000, torch.nn.Conv2d(48, 8, 3), torch.nn.Conv2d(8, 48, 1))


def with_table_of_sines():
    model = network()
    model.table = torch.nn.Parameter((torch.arange(48)[:, None] / 1.2 ** torch.arange(48)).sin())
    return model


def run_of(model, store=None, **options):
    algorithm = gm.DiLoCo.auto(**{"total_samples": 1000} | options)
    session = gm.Session(model, store or gm.MemoryMailbox(), algorithm=algorithm, **QUICK)
    leave_lasting_run(session)
    return session.algorithm


MODELS = {
    "trained": (trained, True),
    "trained, in 16 bits": (lambda: trained().bfloat16(), True),
    "trained, in NumPy": (lambda: {k: v.numpy() for k, v in trained().state_dict().items()}, True),
    "adapters": (adapted, True),
    "large adapters": (lambda: adapted(size=10.0), True),
    "adapters of a high rank": (lambda: adapted(rank=24), True),
    "adapters with an embedding and a head": (with_embedding_and_head, True),
    "with a teacher": (with_teacher, False),
    "convolutions with a teacher": (convolutions_with_teacher, False),
    "a projector on a frozen body": (projector, True),
    "convolutional adapters": (convolutional_adapters, True),
    "new": (network, False),
    "orthogonal": (lambda: network(torch.nn.init.orthogonal_), False),
    "positive": (lambda: network(torch.nn.init.uniform_), False),
    "constant": (lambda: network(torch.nn.init.ones_), False),
    "with a moving average": (with_moving_average, False),
    "with a table of sines": (with_table_of_sines, False),
}


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("cut", [False, True])
@pytest.mark.each_value
def test_a_fine_tuning_is_not_flattened_and_makes_up_for_its_steps(kind, cut):
    new_model, is_fine_tuning = MODELS[kind]
    run = run_of(new_model(), cut_tensors=cut)
    expected = (gm.Sum(), "sqrt") if is_fine_tuning else (gm.Spectral(), None)
    assert (run.merge, run.rate_factor) == expected


def adam(rate, last=None):
    """Return a function that makes Adam. The model's last tensor may have a rate of its own."""

    def new(model):
        *body, head = (weight for weight in model.parameters() if weight.requires_grad)
        return torch.optim.AdamW([{"params": body}, {"params": [head], "lr": last or rate}], rate)

    return new


def warming_up(model):
    optimizer = adam(1e-2)(model)
    torch.optim.lr_scheduler.LinearLR(optimizer, 1e-3)
    return optimizer


def with_small_weights():
    model = trained()
    for weight in model.parameters():
        weight.data /= 10
    return model


RATES = {
    "high": (trained, adam(1e-2), {}, True),
    "high after a warmup": (trained, warming_up, {}, True),
    "high for small weights": (with_small_weights, adam(3e-4), {}, True),
    "usual": (trained, adam(3e-4), {}, False),
    "high only for the head": (trained, adam(1e-5, last=1e-2), {}, False),
    "adapters": (adapted, adam(0.1), {}, False),
    "a projector": (projector, adam(0.1), {}, False),
    "not Adam": (trained, lambda model: torch.optim.RMSprop(model.parameters()), {}, False),
    "stated": (trained, adam(1e-2), {"fine_tuning": True}, False),
}


@pytest.mark.parametrize("case", RATES)
def test_a_whole_model_at_a_high_rate_of_adam_is_not_summed(case):
    new_model, new_optimizer, options, is_high = RATES[case]
    model = new_model()
    algorithm = gm.DiLoCo.auto(total_samples=1000, **options)
    session = gm.Session(
        model, gm.MemoryMailbox(), optimizer=new_optimizer(model), algorithm=algorithm, **QUICK
    )
    run = session.algorithm
    session.close()
    expected = (gm.Spectral(), "measured", 0.5) if is_high else (gm.Sum(), "sqrt", 0.9)
    assert (run.merge, run.rate_factor, run.outer_momentum) == expected


@pytest.mark.parametrize(("new_model", "is_fine_tuning"), [(network, True), (adapted, False)])
def test_one_argument_sets_the_kind_of_job_which_is_logged_but_not_stored(
    new_model, is_fine_tuning, tmp_path
):
    events = Events()
    algorithm = gm.DiLoCo.auto(total_samples=1000, fine_tuning=is_fine_tuning)
    session = gm.Session(new_model(), tmp_path, algorithm=algorithm, callbacks=[events], **QUICK)
    leave_lasting_run(session)
    merge = gm.Sum() if is_fine_tuning else gm.Spectral()
    told = gm.events.JobClassified(fine_tuning=is_fine_tuning, merge=type(merge).__name__)
    assert events.of(gm.events.JobClassified) == [told]
    assert b"fine_tuning" not in (tmp_path / "manifest.json").read_bytes()
    assert run_of(new_model(), tmp_path, fine_tuning=not is_fine_tuning).merge == merge


@pytest.mark.parametrize(
    "options",
    [{"merge": gm.Rda()}, {"outer_momentum": 0.8}, {"rate_factor": 1}, {"total_samples": None}],
)
def test_options_that_were_tuned_for_an_average_keep_it(options):
    assert run_of(adapted(), **options).merge == gm.Rda()


def test_options_override_the_choice():
    assert run_of(adapted(), merge=gm.Spectral()).merge == gm.Spectral()
    assert run_of(adapted(), total_samples=None).rate_factor is None
    assert run_of(network(), rate_factor="sqrt").rate_factor == "sqrt"
    assert run_of(adapted(), rate_factor=np.float32(1.5)).rate_factor == 1.5


@pytest.mark.parametrize(("given", "stored"), [(None, "sqrt"), (2, 2.0), (1, None)])
@pytest.mark.one_case
def test_a_run_stores_its_factor_and_refuses_another(given, stored, tmp_path):
    run_of(adapted(), tmp_path, rate_factor=given)
    algorithm = json.loads((tmp_path / "manifest.json").read_bytes())["algorithm"]
    assert algorithm["rate_factor"] == (stored or 1)
    for joining in (None, given):
        assert run_of(adapted(), tmp_path, rate_factor=joining).rate_factor == stored
    with pytest.raises(gm.RunConfigMismatch, match="rate_factor"):
        run_of(adapted(), tmp_path, rate_factor=3)


def test_a_run_from_before_the_rules_for_fine_tuning_keeps_its_own_also_in_a_fork(tmp_path):
    run_of(adapted(), tmp_path / "old", merge=gm.Spectral(), rate_factor=1)  # as 0.6.0 stores it
    assert main(["fork", str(tmp_path / "old"), str(tmp_path / "new")]) == 0
    for name in ("old", "new"):
        run = run_of(adapted(), tmp_path / name)
        assert (run.merge, run.rate_factor) == (gm.Spectral(), None)


def factors(*nodes):
    """The first node's factor before each step. A node is its samples, and its steps' span."""
    world = World(gm.DiLoCo(4, 2, flush_on_close=True, rate_factor="sqrt"))
    seen = []

    def change(model, _):
        model["a"] += 1
        model["b"] += 1
        if model is world.nodes[0].training.model:
            seen.append(world.nodes[0].learner.run_state().rate_factor)

    async def live(node, start, stop):
        await asyncio.sleep(start)
        if stop is None:  # it holds a lease, and never trains
            await node.join()
            await asyncio.sleep(30)
            await node.kill()
        else:
            await train_together([node], stop - start)

    async def run():
        lives = (live(node, *span) for node, (_, *span) in zip(world.nodes, nodes, strict=True))
        await asyncio.gather(*lives)

    for number, (samples, *_) in enumerate(nodes):
        model = {name: np.zeros(4, np.float32) for name in "ab"}
        world.node(f"n{number}", model=model, change=change, samples=samples)
    run_virtual(run)
    return seen


@pytest.mark.parametrize(
    ("samples", "expected"),
    [([8] * 4, 2), ([8, 8], math.sqrt(2)), ([8, 2], math.sqrt(100 / 68)), ([8] * 12, LARGEST)],
)
@pytest.mark.one_case
def test_the_factor_counts_the_nodes_by_their_samples(samples, expected):
    assert factors(*((count, 0, 30) for count in samples))[-3] == pytest.approx(expected, rel=0.02)


def test_a_node_that_contributes_nothing_does_not_count():
    assert set(factors((8, 0, 30), (8, 0, None))) == {1}


@pytest.mark.full_size
def test_the_factor_changes_gently_and_is_1_again_for_a_lone_node():
    seen = factors((8, 0, 70), *[(8, 10, 40)] * 8)
    assert set(seen[:10]) == set(seen[-5:]) == {1}
    assert max(seen) > 2.9
    assert max(map(abs, np.diff(seen))) <= CHANGE + 1e-9


def test_a_node_says_once_that_it_scales_its_rate():
    events = Events()
    run = gm.DiLoCo(2, 1, rate_factor=1.5)
    with gm.Session(
        network(), gm.MemoryMailbox(), algorithm=run, callbacks=[events], **QUICK
    ) as session:
        for _ in range(3):
            assert session.rate_factor == 1.5
            session.step(samples=1)
    assert events.of(gm.events.RateScaled) == [gm.events.RateScaled(factor=1.5)]

"""What a session changes in each kind of optimizer, and what it chooses for it."""

import itertools
import time
from contextlib import ExitStack
from functools import partial

import pytest
import torch
import torch.distributed as dist
from tests.core.syncer.worlds import Archive, World
from tests.session.loop.scripts import ROWS, Script, together, values
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim import SGD, Adagrad, AdamW, RMSprop
from torch.optim.lr_scheduler import LinearLR, OneCycleLR
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.session.loop.rates import facts_of, scale_rates

needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs PyTorch 2.9")


class OwnMomentum(torch.optim.Optimizer):
    """Its settings do not tell that its momentum is a sum."""

    def __init__(self, parameters, momentum=0.9):
        super().__init__(parameters, {"lr": 0.01, "momentum": momentum})
        self.buffer = 0

    def step(self):
        (group,) = self.param_groups
        (weight,) = group["params"]
        self.buffer = group["momentum"] * self.buffer + weight.grad
        weight.data -= group["lr"] * self.buffer


def weights_after(new_optimizer, *, power=1, factor=1):
    weight = torch.nn.Parameter(torch.zeros(3, 3))
    optimizer = new_optimizer([weight])
    settings = dict(optimizer.param_groups[0], params=None)
    draw = torch.Generator().manual_seed(0)
    with ExitStack() as undo:
        scale_rates(optimizer, lambda: factor, undo, lambda: power)
        for _ in range(7):
            weight.grad = torch.randn(3, 3, generator=draw)
            optimizer.step()
    assert dict(optimizer.param_groups[0], params=None) == settings
    return weight.detach()


def plain_sgd(parameters, **settings):
    """Newer versions of PyTorch refuse a negative dampening, but only in the constructor."""
    optimizer = SGD(parameters, momentum=0.9)
    optimizer.param_groups[0].update(settings)
    return optimizer


def muon(parameters, **settings):
    return torch.optim.Muon(parameters, **settings)


@pytest.mark.parametrize(
    ("new_optimizer", "shortened"),
    [
        (AdamW, {"betas": (0.9**4, 0.999)}),
        pytest.param(muon, {"momentum": 0.95**4}, marks=needs_muon),
        (partial(RMSprop, momentum=0.9), {"momentum": 0.9**4, "lr": 0.1 * (1 - 0.9**4)}),
        (plain_sgd, {"momentum": 0.9**3, "dampening": 1 - 10 * (1 - 0.9**3)}),
        (OwnMomentum, {}),
        (Adagrad, {}),
    ],
)
def test_four_nodes_shorten_the_momentum_but_not_the_steps(new_optimizer, shortened):
    expected = weights_after(partial(new_optimizer, **shortened))
    torch.testing.assert_close(weights_after(new_optimizer, power=4), expected)


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters, lr=0.01, betas=(0.9, 0.99)):
        super().__init__(parameters, {"lr": lr, "betas": betas})
        self.mean = torch.zeros_like(self.param_groups[0]["params"][0])

    def step(self):
        (group,) = self.param_groups
        (weight,) = group["params"]
        mix, decay = group["betas"]
        weight.data -= group["lr"] * self.mean.lerp(weight.grad, 1 - mix).sign()
        self.mean.lerp_(weight.grad, 1 - decay)


@pytest.mark.parametrize(
    ("new_optimizer", "nodes", "settings"),
    [
        (Lion, 4, {"lr": 0.02}),
        (Lion, 9, {"lr": 0.03, "betas": (0.9**2.25, 0.99)}),
        pytest.param(muon, 4, {"lr": 0.002}, marks=needs_muon),
        (AdamW, 4, {"lr": 0.002, "betas": (0.9**4, 0.999)}),
    ],
)
def test_a_normalized_update_keeps_its_momentum_while_the_steps_fall_short(
    new_optimizer, nodes, settings
):
    found = weights_after(new_optimizer, power=nodes, factor=nodes**0.5)
    torch.testing.assert_close(found, weights_after(partial(new_optimizer, **settings)))


def fine_tuned(new_optimizer, nodes):
    """How far 800 steps with noisy batches move a layer towards its target, in virtual time."""
    draw = torch.Generator().manual_seed(0)
    target = torch.randn(24, 24, generator=draw) / 24**0.5
    world = World(gm.DiLoCo.auto(total_samples=800 * 8, fine_tuning=True))

    def add_node(name):
        def change(model, _):
            inputs = torch.randn(4, 24, generator=draw)
            outputs = inputs @ target.T + 6 * torch.randn(4, 24, generator=draw)
            optimizer.zero_grad()
            (model(inputs) - outputs).square().mean().backward()
            optimizer.step()

        def state():
            return node.learner.run_state()

        model = torch.nn.Linear(24, 24, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = new_optimizer(model.parameters())
        node = world.node(name, model=model, change=change)
        scale_rates(optimizer, lambda: state().rate_factor, undo, lambda: state().momentum_power)

    with ExitStack() as undo:
        for name in "abcd"[:nodes]:
            add_node(name)
        run_virtual(lambda: train_together(world.nodes, 800 // nodes))
    return float((world.nodes[0].training.model.weight.detach() * target).sum())


@pytest.mark.full_size
@pytest.mark.parametrize(
    ("new_optimizer", "share"),
    [
        (partial(Lion, lr=8e-5), 0.65),
        pytest.param(partial(muon, lr=8e-4, weight_decay=0), 0.85, marks=needs_muon),
    ],
)
def test_four_nodes_fine_tune_nearly_as_far_as_one_with_a_normalized_update(new_optimizer, share):
    assert fine_tuned(new_optimizer, 4) > share * fine_tuned(new_optimizer, 1)


class Sam(torch.optim.Optimizer):
    """It shares its groups with the optimizer that it steps."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base = AdamW(self.param_groups)
        self.param_groups = self.base.param_groups

    def step(self):
        self.base.step()


def test_optimizers_that_share_their_groups_are_adjusted_once():
    with ExitStack() as undo:

        def new_sam(parameters):
            sam = Sam(parameters)
            scale_rates(sam.base, lambda: 2, undo, lambda: 4)
            return sam

        found = weights_after(new_sam, factor=2, power=4)
    torch.testing.assert_close(found, weights_after(AdamW, factor=2, power=4))


def test_sgd_is_recognized_inside_a_zero_redundancy_optimizer(tmp_path):
    sharded = partial(ZeroRedundancyOptimizer, optimizer_class=SGD, lr=0.02, momentum=0.9)
    plain = partial(SGD, lr=0.02, momentum=0.9)
    dist.init_process_group("gloo", f"file://{tmp_path}/group", rank=0, world_size=1)
    try:
        assert facts_of([sharded([torch.nn.Parameter(torch.zeros(3))])]).kind == "high_rate_sgd"
        for factor, power in itertools.product((1, 2), (1, 4)):
            found = weights_after(sharded, factor=factor, power=power)
            torch.testing.assert_close(found, weights_after(plain, factor=factor, power=power))
    finally:
        dist.destroy_process_group()


def warming_up(scheduler, parameters):
    optimizer = SGD(parameters, lr=0.02, momentum=0.9)
    scheduler(optimizer)
    return optimizer


@pytest.mark.parametrize(
    ("classes", "expected"),
    [
        ([partial(AdamW, lr=1.0)], "ordinary"),
        pytest.param([muon, AdamW], "ordinary", marks=needs_muon),
        ([partial(SGD, lr=0.01, momentum=0.9)], "sgd"),
        ([partial(SGD, lr=0.1)], "sgd"),
        ([partial(AdamW, betas=(0.5, 0.999)), partial(AdamW, betas=(0.0, 0.99))], "adversarial"),
        ([partial(AdamW, betas=(0.5, 0.999))], "ordinary"),
        ([partial(AdamW, betas=(0.5, 0.999)), AdamW], "ordinary"),
        ([AdamW, partial(SGD, lr=0.02, momentum=0.9)], "high_rate_sgd"),
        ([partial(warming_up, LinearLR)], "high_rate_sgd"),
        ([partial(warming_up, partial(OneCycleLR, max_lr=0.02, total_steps=9))], "high_rate_sgd"),
        ([AdamW, OwnMomentum], None),
        ([], None),
    ],
)
def test_the_kind_of_a_scripts_optimizers(classes, expected):
    facts = facts_of(new([torch.nn.Parameter(torch.zeros(3, 3))]) for new in classes)
    assert (facts and facts.kind) == expected


def sgd(parameters, lr=0.02):
    return SGD(parameters, lr=lr, momentum=0.9, nesterov=True)


@pytest.mark.parametrize(
    ("new_optimizer", "options", "expected"),
    [
        (AdamW, {}, ("measured", gm.Spectral(), 0.9)),
        (sgd, {}, ("measured", gm.Spectral(), 0.9)),
        (AdamW, {"fine_tuning": True}, ("sqrt", gm.Sum(), 0.9)),
        (sgd, {"fine_tuning": True}, ("measured", gm.Spectral(), 0.5)),
        (sgd, {"fine_tuning": True, "rate_factor": "sqrt"}, ("sqrt", gm.Sum(), 0.9)),
        (partial(sgd, lr=0.01), {"fine_tuning": True}, ("sqrt", gm.Sum(), 0.9)),
        (AdamW, {"rate_factor": 1}, (None, gm.Spectral(), 0.9)),
        (AdamW, {"outer_lr": 0.5}, (None, gm.Spectral(), 0.9)),
        (OwnMomentum, {}, (None, gm.Spectral(), 0.9)),
    ],
)
@pytest.mark.parametrize("has_loop", [True, False])
def test_a_new_run_chooses_its_rule_by_the_optimizer(new_optimizer, options, expected, has_loop):
    script = Script()
    script.optimizer = new_optimizer(script.model.parameters())
    store = gm.MemoryMailbox()
    algorithm = gm.DiLoCo.auto(**options | ({} if has_loop else {"total_samples": 80}))
    with script.session(store, algorithm=algorithm) as session:
        if has_loop:
            next(session.steps(10, samples=8, every=()))
        run = session.algorithm
        with Script().session(store, algorithm=algorithm, learner_id="other") as other:
            assert other.algorithm == run
    assert (run.rate_factor, run.merge, run.outer_momentum) == expected


@pytest.mark.parametrize(("epochs", "repeats"), [(2, False), (12, True)])
def test_a_run_learns_that_a_sharded_loader_repeats_its_data(epochs, repeats):
    def train(script, session, meet):
        loader = session.shard(DataLoader(ROWS, 8, shuffle=True))
        for _ in session.epochs(epochs):
            for rows in loader:
                meet()
                script.step(rows)

    lockstep = {"sync_every": 2, "sync_warmup": 0, "overlap_steps": 0, "quorum_size": 2}
    algorithm = gm.DiLoCo.auto(fragments=1, **lockstep)
    together(train, Script(), Script(), store=(store := Archive()), algorithm=algorithm)
    snapshots = [ever[0] for key, ever in store.ever.items() if key.startswith("snapshots/")]
    assert any(b'"repeats":true' in snapshot for snapshot in snapshots) == repeats


@pytest.mark.parametrize(("rate_factor", "momenta"), [(None, {0.9, 0.81}), (1, {0.9})])
def test_two_nodes_square_their_momentum_and_say_so_once(rate_factor, momenta):
    def train(script, session, meet):
        def note(optimizer, *_):
            seen.add(round(optimizer.param_groups[0]["momentum"], 9))

        seen = set()
        script.optimizer.register_step_pre_hook(note)
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            for rows in loader:
                meet()
                script.step(rows)
        return seen

    scripts = Script(), Script()
    for script in scripts:
        script.optimizer = sgd(script.model.parameters())  # whose learning rate changes too
    lockstep = {"sync_every": 2, "sync_warmup": 0, "overlap_steps": 0, "quorum_size": 2}
    algorithm = gm.DiLoCo.auto(fragments=1, rate_factor=rate_factor, **lockstep)
    assert together(train, *scripts, algorithm=algorithm) == [momenta] * 2
    for script in scripts:
        assert script.events.count(gm.events.MomentumShortened()) == len(momenta) - 1
        assert script.optimizer.param_groups[0]["momentum"] == 0.9
        assert script.cautions() == []


def test_a_run_spares_a_normalized_momentum():
    def train(script, session, meet):
        def note(optimizer, *_):
            group = optimizer.param_groups[0]
            if not seen or group["lr"] == pytest.approx(1e-5 * 2**0.5):
                seen.add(round(group["betas"][0], 9))

        seen = set()
        script.optimizer.register_step_pre_hook(note)
        loader = session.shard(script.loader)
        for _ in session.epochs(4):
            for rows in loader:
                meet()
                script.step(rows)
        return seen

    scripts = Script(), Script()
    for script in scripts:
        script.optimizer = Lion([next(script.model.parameters())], lr=1e-5)
    lockstep = {"sync_every": 2, "sync_warmup": 0, "overlap_steps": 0, "quorum_size": 2}
    algorithm = gm.DiLoCo.auto(fragments=1, fine_tuning=True, **lockstep)
    assert together(train, *scripts, algorithm=algorithm) == [{0.9}] * 2


def test_a_lone_node_without_options_ends_with_the_plain_scripts_weights(tmp_path):
    plain, ported = Script(), Script()
    for _ in range(4):
        plain.epoch(plain.loader)
    with gm.Session(
        ported.model, tmp_path, optimizer=ported.optimizer, scheduler=ported.scheduler
    ) as session:
        loader = session.shard(ported.loader)
        for epoch in session.epochs(4):
            ported.epoch(paced(loader))
            if epoch == 2:
                commits = session.rounds_seen
    assert commits > 0
    torch.testing.assert_close(values(ported.model), values(plain.model))


def paced(loader):
    """Yield the batches slowly, so that commits arrive during training."""
    for batch in loader:
        time.sleep(0.03)
        yield batch


def test_an_optimizer_without_a_first_moment_keeps_its_betas():
    def new_optimizer(parameters):
        optimizer = SGD(parameters, lr=0.01)
        optimizer.param_groups[0]["betas"] = (None, 0.999)
        return optimizer

    assert torch.equal(weights_after(new_optimizer, power=4), weights_after(new_optimizer))

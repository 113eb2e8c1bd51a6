"""Pytrees, Equinox and Flax in sessions."""

import pickle
import signal
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from tests.backend.contract.parameters import BackendParameters
from tests.backend.contract.suite import BackendContract
from tests.frameworks.kit import DTYPES, NEVER, QUICK, X, Y, same

import gradientmail as gm
from gradientmail.backend import JaxBackend
from gradientmail.backend.jax import JaxParameters
from gradientmail.node.learner import ExtendedLearner


@pytest.mark.each_value
class TestTree(BackendContract):
    def make_backend(self):
        return JaxBackend()

    def make_model(self, tensors):
        return gm.Tree({n: jnp.array(x.astype(DTYPES[d])) for n, (d, x) in tensors.items()})

    def read_model(self, model):
        return {name: np.array(x, np.float32) for name, x in model.value.items()}


class TestNnx(BackendParameters):
    def make_backend(self):
        return JaxBackend()

    def make_model(self, tensors):
        model = nnx.Module()
        for name, x in TestTree().make_model(tensors).value.items():
            setattr(model, name, nnx.Param(x))
        return model

    def read_model(self, model):
        return {name: np.array(x[...], np.float32) for name, x in nnx.state(model).items()}


def new_params(dtype=np.float32):
    return {"w": jnp.zeros((4, 1), dtype), "b": jnp.zeros((), dtype)}


def loss_of(params):
    return ((X @ params["w"] + params["b"] - Y) ** 2).mean()


@jax.jit
def descend(params):
    return jax.tree.map(lambda x, g: x - 0.05 * g, params, jax.grad(loss_of)(params))


def names_of(model):
    return [spec.name for spec in JaxBackend().bind(model).schema]


def leaves(model):
    return jax.tree.leaves(model.value if isinstance(model, gm.Tree) else model)


def sharded(kind):
    mesh = jax.make_mesh((4,), ("x",), axis_types=(kind,))
    specs = {"w": NamedSharding(mesh, P("x", None)), "b": NamedSharding(mesh, P())}
    return jax.device_put(new_params(), specs)


PLACED = {
    "plain": new_params,
    "bfloat16": partial(new_params, jnp.bfloat16),
    "weak": lambda: {"w": jnp.full((4, 1), 0.0), "b": jnp.array(0.0)},
    "committed": lambda: jax.device_put(new_params(), jax.devices()[2]),
    "sharded": partial(sharded, AxisType.Auto),
    "explicit": partial(sharded, AxisType.Explicit),
    "in a mesh": partial(sharded, AxisType.Explicit),
}


@pytest.mark.parametrize("kind", PLACED)
@pytest.mark.parametrize("cut", [False, True])
def test_commits_never_recompile_a_step_that_donates(kind, cut):
    step = jax.jit(lambda tree: jax.tree.map(lambda x: 0.9 * x + 0.1, tree), donate_argnums=0)
    params = PLACED[kind]()
    with jax.set_mesh(params["w"].sharding.mesh) if kind == "in a mesh" else nullcontext():
        tree = gm.Tree(step(step(params)))
        compiled = step._cache_size()
        with gm.Session(tree, "run", algorithm=replace(QUICK, cut_tensors=cut)) as session:
            for _ in range(40):
                tree.value = step(tree.value)
                session.step(samples=1, loss=tree.value["b"])
    assert step._cache_size() == compiled
    assert np.array(tree.value["w"], np.float32) == pytest.approx(1, abs=0.1)
    other = gm.Tree(PLACED[kind]())
    assert gm.align(other, "run") == session.rounds_seen > 10
    assert same(leaves(other), leaves(tree))


@pytest.mark.parametrize("axes", [P("x"), P(None, "y"), P("x", "y"), P(("x", "y"))])
def test_a_slice_may_end_inside_a_shard(axes):
    mesh = jax.make_mesh((2, 2), ("x", "y"), axis_types=(AxisType.Explicit,) * 2)
    values = np.arange(48, dtype=np.float32).reshape(12, 4)
    tree = gm.Tree({"w": jax.device_put(values.copy(), NamedSharding(mesh, axes))})
    rows = np.zeros((7, 4), np.float32)
    with jax.set_mesh(mesh):
        parameters = JaxBackend().bind(tree)
        wait_for_copy = parameters.capture({"w[1:8]": rows})
        old = tree.value["w"]
        parameters.carry_over({"w[1:8]": -values[1:8]}, {"w[1:8]": values[1:8] - 2}, 0.5)
        old.delete()  # as a step that donates it would
        wait_for_copy()
    assert np.array_equal(rows, values[1:8])
    values[1:8] = 1 - rows
    assert np.array_equal(tree.value["w"], values)


def test_queued_steps_do_not_count_as_the_cost_of_copies(monkeypatch):
    """The learner's clock counts the steps that the device has finished."""
    results = []
    monkeypatch.setitem(
        ExtendedLearner.__init__.__kwdefaults__, "now", lambda: sum(x.is_ready() for x in results)
    )
    step = jax.jit(lambda x: jax.lax.fori_loop(0, 20, lambda _, x: jnp.tanh(x @ x), x))
    tree = gm.Tree(jnp.ones((256, 256)))
    with gm.Session(tree, "run", algorithm=gm.DiLoCo(3, 1, overlap_steps=1)) as session:
        while session.rounds_seen < 5:
            results.append(step(tree.value))
            tree.value = results[-1]
            session.step(samples=1)
        assert session._worker.shared_state.costs.load.copy_seconds == 0


def test_a_snapshot_outlives_a_donation():
    tree = gm.Tree({"w": jnp.ones(64)})
    out = np.zeros(64, np.float32)
    wait = JaxBackend().bind(tree).capture({"w": out})
    jax.jit(lambda x: x + 1, donate_argnums=0)(tree.value["w"]).block_until_ready()
    wait()
    assert (out == 1).all()


def test_a_commit_does_not_share_an_aligned_buffer():
    memory = np.ones(2048, np.float32)
    aligned = memory[-memory.ctypes.data % 64 // 4 :][:1024]
    parameters = JaxBackend().bind(tree := gm.Tree(jnp.zeros(1024)))
    parameters.apply(parameters.stage({"value": aligned}))
    memory[:] = 7
    assert (tree.value == 1).all()


def test_losses_are_summed_in_float32():
    parameters = JaxBackend().bind(gm.Tree(new_params()))
    total = None
    for value in [jnp.bfloat16(2)] * 1000:
        total = parameters.add_number(total, value)
    assert float(total) == 2000


def test_statistics_and_other_changed_arrays_are_in_the_run_and_a_new_array_is_refused():
    def make():
        rest = {"batch_stats": jnp.zeros(2), "teacher": jnp.zeros(2), "codes": jnp.zeros(2, int)}
        return gm.Tree({"w": jnp.zeros(2), "step": jnp.array(0), **rest}, trained="w")

    mailbox = gm.MemoryMailbox()
    algorithm = gm.DiLoCo.auto(sync_every=1, fragments=1, overlap_steps=0)
    with gm.Session(tree := make(), mailbox, algorithm=algorithm, poll_interval=0.01) as session:
        tree.value = jax.tree.map(lambda array: array + 1, tree.value)
        session.step(samples=1)
    gm.align(other := make(), mailbox)
    found = {name: int(array.max()) for name, array in other.value.items() if name != "w"}
    assert found == {"batch_stats": 1, "teacher": 1, "codes": 1, "step": 0}
    session = gm.Session(tree, mailbox, poll_interval=0.01)
    tree.value = {**tree.value, "w2": jnp.ones(2)}
    with pytest.raises(ValueError, match="w2"), session:
        session.step(samples=1)


@pytest.mark.parametrize(("own", "expected"), [(5.0, 4.0), (3.0, 2.0), (0.5, 0.5)])
def test_buffers_keep_their_later_steps_within_bounds(own, expected):
    tree = gm.Tree({"w": jnp.full(1, 5.0), "mean": jnp.full(1, own)}, buffers="mean")
    commit, origin = ({n: np.full(1, x, np.float32) for n in tree.value} for x in (2, 3))
    parameters = JaxBackend().bind(tree)
    parameters.select(parameters.defaults)
    parameters.carry_over(commit, origin, 0.5)
    assert tree.value == {"w": 3, "mean": expected}


# Loops that cannot work


def never_reads(tree, session, params):
    tree.value = descend(params)
    session.step(samples=1)


def reads_once(tree, session, params):
    params = tree.value
    for _ in range(20):
        tree.value = params = descend(params)
        session.step(samples=1)


def never_assigns(tree, session, params):
    for _ in range(20):
        descend(tree.value)
        session.step(samples=1)


def assigns_late(tree, session, params):
    for _ in range(20):
        params = descend(tree.value)
        session.step(samples=1)
        tree.value = params


def only_donates(tree, session, params):
    jax.tree.map(lambda x: x.delete(), tree.value)
    session.step(samples=1)


@pytest.mark.parametrize(
    "loop", [never_reads, reads_once, never_assigns, assigns_late, only_donates]
)
def test_a_loop_that_would_lose_commits_is_refused(loop):
    tree = gm.Tree(params := new_params())
    with (
        pytest.raises((RuntimeError, ValueError), match=r"tree\.value = "),
        gm.Session(tree, "run", algorithm=QUICK) as session,
    ):
        loop(tree, session, params)


@pytest.mark.parametrize("with_loss", [False, True])
def test_a_step_inside_jit_is_refused_and_not_counted(with_loss):
    with gm.Session(gm.Tree(new_params()), "run") as session:
        with pytest.raises(RuntimeError, match="inside jit"):
            jax.jit(lambda x: session.step(samples=1, loss=x if with_loss else None))(1.0)
        assert session.state_dict()["local_step"] == 0


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (new_params, r"gm\.Tree"),
        (lambda: linen.Dense(1), r"gm\.Tree"),
        (lambda: gm.Tree({"a.b": jnp.ones(1), "a": {"b": jnp.ones(1)}}), "both called 'a.b'"),
        (lambda: gm.Tree({"w": np.ones(1)}), "float64"),
        (lambda: gm.Tree(new_params(), trained="lora"), "trained='lora'"),
        (lambda: gm.Tree(new_params(), trained={"w": True}), "regular expression"),
    ],
)
def test_an_unusable_model_is_refused(make, message):
    with pytest.raises((TypeError, ValueError), match=message):
        gm.Session(make(), "run")


def test_leaves_are_found_by_name_and_must_keep_their_form():
    parameters = JaxBackend().bind(tree := gm.Tree(new_params()))
    tree.value = {"a": 7, **tree.value}
    parameters.apply({"b": np.ones((), np.float32)})
    assert (tree.value["a"], tree.value["b"]) == (7, 1)
    for changed in (new_params(jnp.bfloat16), {"w": tree.value["w"]}):
        tree.value = changed
        with pytest.raises(ValueError, match="'b'"):
            parameters.check()


# Leaving and coming back


def test_a_checkpoint_keeps_local_steps():
    tree = gm.Tree(new_params(jnp.bfloat16))
    with gm.Session(tree, "run", algorithm=NEVER) as session:
        tree.value = descend(tree.value)
        session.step(samples=1)
        saved = pickle.dumps((jax.device_get(tree.value), session.state_dict()))
    params, state = pickle.loads(saved)
    assert not same(leaves(tree), leaves(params))
    with gm.Session(tree, "run") as session:
        tree.value = jax.device_get(new_params(jnp.bfloat16))
        session.load_state_dict(state)
        assert same(leaves(tree), leaves(params))
        session.step(samples=1)


def test_a_signal_publishes_the_last_steps():
    tree = gm.Tree(new_params())
    with gm.Session(tree, "run", algorithm=NEVER, stop_on=[signal.SIGUSR1]) as session:
        while not session.stopping:
            tree.value = descend(tree.value)
            session.step(samples=1)
            signal.raise_signal(signal.SIGUSR1)
    assert loss_of(tree.value) < loss_of(new_params()) / 2


# Libraries


def test_only_the_parameters_of_a_train_state_travel():
    state = TrainState.create(apply_fn=None, params=new_params(), tx=optax.adam(0.1))
    rest = {"key": jax.random.key(0), "old": jax.random.PRNGKey(0), "rate": 0.1}
    tree = gm.Tree({"state": state, "batch_stats": {"mean": jnp.ones(2)}, **rest})
    assert names_of(tree) == ["state.params.b", "state.params.w"]
    parameters = JaxBackend().bind(tree)
    assert (parameters.defaults, parameters.fingerprints()) == ({"batch_stats.mean"}, {})


def test_equinox_trains():
    @eqx.filter_jit(donate="all")
    def step(model):
        loss, grads = eqx.filter_value_and_grad(lambda m: ((jax.vmap(m)(X) - Y) ** 2).mean())(model)
        return eqx.apply_updates(model, jax.tree.map(lambda g: -0.02 * g, grads)), loss

    tree, other = (gm.Tree(eqx.nn.MLP(4, 1, 8, 1, key=jax.random.key(n))) for n in range(2))
    assert names_of(tree)[:2] == ["layers.0.bias", "layers.0.weight"]
    with gm.Session(tree, "run", algorithm=QUICK) as session:
        for _ in range(40):
            tree.value, loss = step(tree.value)
            session.step(samples=len(X), loss=loss)
    gm.align(other, "run")
    assert step(other.value)[1] == step(tree.value)[1] < 1


class Net(nnx.Module):
    def __init__(self, seed):
        rngs = nnx.Rngs(seed)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.drop = nnx.Dropout(0.01, rngs=rngs)
        self.out = self.tied = nnx.LoRALinear(4, 1, lora_rank=1, rngs=rngs)

    def __call__(self):
        return ((self.tied(self.drop(self.norm(X))) - Y) ** 2).mean()


def test_an_nnx_module_trains_with_its_statistics():
    @nnx.jit
    def step(model, optimizer):
        optimizer.update(model, nnx.grad(Net.__call__)(model))

    model = Net(0)
    other = Net(1)
    events = []
    cached = nnx.cached_partial(step, model, nnx.Optimizer(model, optax.sgd(0.03), wrt=nnx.Param))
    with gm.Session(model, "run", algorithm=QUICK, buffers="average") as session:
        for _ in range(40):
            cached()
            session.step(samples=len(X))
    gm.Session(other, "run", buffers="average", callbacks=[events.append]).close()
    assert np.array(other.norm.mean[...]) == pytest.approx(X.mean(0), abs=0.01)
    model.eval(), other.eval()
    assert other() == model() < 1


def test_a_split_module_has_the_same_names_and_ties_count_once():
    names = names_of(Net(0))
    assert len(names) == 6
    assert names_of(gm.Tree(nnx.split(Net(0))[1])) == names


@pytest.mark.parametrize("trained", [nnx.LoRAParam, "lora", nnx.PathContains("lora")])
def test_a_filter_leaves_the_base_untrained_and_a_small_one_comes_from_the_run(trained):
    first = Net(0)
    second = Net(1)
    for model in (first, second):
        with gm.Session(gm.Tree(model, trained=trained), "run") as session:
            session.step(samples=1)
    assert same(leaves(first.out.lora), leaves(second.out.lora))
    assert (first.out.kernel[...] == second.out.kernel[...]).all()


def test_a_loop_queues_few_steps_while_it_awaits_a_commit(monkeypatch):
    waited_at = []
    monkeypatch.setattr("gradientmail.node.learner.QUEUED_SECONDS", 0)
    monkeypatch.setattr(JaxParameters, "finish_steps", lambda _: waited_at.append(step))
    tree = gm.Tree(new_params())
    never_commits = gm.DiLoCo(4, 1, quorum_size=2, sync_warmup=0)
    with suppress(KeyboardInterrupt), gm.Session(tree, "run", algorithm=never_commits) as session:
        for step in range(200):  # noqa: B007 - the patched method reads it
            tree.value = descend(tree.value)
            session.step(samples=1)
        raise KeyboardInterrupt  # closing would wait for that commit
    assert max(later - earlier for earlier, later in pairwise([*waited_at, 200])) <= 4

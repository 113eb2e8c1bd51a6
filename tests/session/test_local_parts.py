"""Tensors that a run does not carry are named if that matters, and only then."""

import numpy as np
import pytest
import torch
from tests.session.models import QUICK
from torch.nn.utils import prune

import gradientmail as gm
from gradientmail.backend.torch import untrained

EVERY_STEP = gm.DiLoCo(1, overlap_steps=0)


def heard_of(kind, model, box=None, steps=0, change=lambda: None):
    heard = []
    with gm.Session(
        model, box or gm.MemoryMailbox(), algorithm=EVERY_STEP, callbacks=[heard.append], **QUICK
    ) as session:
        for _ in range(steps):
            session.step(samples=1)
            change()
    return [event for event in heard if type(event).__name__ == kind]


def differing(*arguments):
    return [name for event in heard_of("UntrainedPartsDiffer", *arguments) for name in event.parts]


def between_seeds(make):
    box = gm.MemoryMailbox()
    assert differing(make(1), box) == differing(make(1), box) == []
    return differing(make(2), box)


def test_an_added_numpy_array_is_reported_once():
    model = {"w": np.zeros(2, "f")}
    more = {"head": np.zeros(2), "count": np.zeros(2, int), "note": "text"}
    (event,) = heard_of("ParametersStayLocal", model, None, 3, lambda: model.update(more))
    assert event.tensors == ("head",)


def test_an_unfrozen_mlx_parameter_is_reported_once():
    nn = pytest.importorskip("mlx.nn")
    model = nn.Sequential(nn.Linear(2, 2, bias=False).freeze(), nn.BatchNorm(2))
    (event,) = heard_of("ParametersStayLocal", model, None, 3, model.unfreeze)
    assert event.tensors == ("layers.0.weight",)


def test_private_scalar_and_complex_mlx_arrays_are_compared():
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")

    class Model(nn.Linear):
        def __call__(self, x):
            return self.pair, self._cache

    def make(seed):
        mx.random.seed(seed)
        model, draw = Model(2, 2), mx.random.normal
        model._preds, model._auc, model._output_proj = [draw((3,))], draw(()), draw((3,))
        model._wide = mx.broadcast_to(draw((2**16,)), (2**20, 2**16))
        model.scale, model.turn, model.pair = draw(()), 1j * draw((2000,)), (draw((2,)),)
        model._waves, model._cache, model.seen = draw((3,)), draw((3,)), mx.array(seed)
        model._tied, model.order = model.weight, np.arange(9)[::-seed]
        mx.compile(lambda x: model.__setitem__("_traced", x + 1) or x * 2)(mx.ones(2))
        return model.freeze(keys=["scale", "turn", "seen"], recurse=False)

    assert between_seeds(make) == [
        "_output_proj",
        "_waves",
        "_wide",
        "order",
        "pair.0",
        "scale",
        "turn",
    ]
    assert "turn" not in gm.backend.MlxBackend().bind(make(1)).fingerprints()  # the earlier key


def test_containers_and_sparse_buffers_of_pytorch_are_compared():
    class Model(torch.nn.LSTM):
        def forward(self, x):
            return self.helper(), self.scale, self.kv_cache, self.seen, self.views, self.lazy

        @torch.no_grad()
        def helper(self):
            return sum(layer(self.waves) for layer in self.hidden_layers)

        def validate(self):
            self.val_preds, self.auc = [torch.rand(3)], torch.rand(())

    def make(seed):
        torch.manual_seed(seed)
        model = Model(2, 2)
        model.validate()
        model.waves, model.scale = {"low": [torch.randn(3)]}, torch.rand(())
        model.hidden_layers = [torch.nn.Linear(2, 2, bias=False), model]
        model.register_buffer("graph", torch.eye(9).roll(seed, 0).to_sparse())
        model.kv_cache, model.seen = [torch.randn(3)], torch.tensor(seed)
        model.views = [one.detach()[1:] for one in model.parameters()]
        model.order, model.words = np.arange(9)[::-seed], np.array(["a"])
        model.lazy, model.cos_cached = [torch.nn.LazyLinear(2)], torch.arange(8.0 * seed)
        model._example_input_array = torch.randn(2)
        return model

    assert between_seeds(make) == [
        "graph",
        "hidden_layers[0]['weight']",
        "order",
        "scale",
        "waves['low'][0]",
    ]


def test_metrics_and_recomputed_buffers_are_not_compared():
    metric = type("Metric", (torch.nn.Module,), {"__module__": "torchmetrics.metric"})

    def make(seed):
        model, draw = torch.nn.Linear(2, 2), torch.rand
        model.r2 = type("R2Score", (metric,), {})()  # the real import takes seconds
        model.r2.residual = draw(2)
        model.register_buffer("inv_freq", draw(2), persistent=False)
        model.register_buffer("original_inv_freq", torch.arange(2.0) * seed, persistent=False)
        return model

    assert between_seeds(make) == ["original_inv_freq"]


@pytest.mark.filterwarnings("error")
def test_unusual_attributes_neither_raise_nor_warn():
    class Closed(list):
        def __iter__(self):
            raise OSError

    class Model(torch.nn.Linear):
        def forward(self, x):
            return self.rows

    def make(seed):
        model = Model(2, 2)
        model.rows, model.bounds = Closed(), np.array([1e300, 1e-300])
        model.output_proj = np.arange(3) * seed
        model.wide = torch.tensor([seed, 0]).expand(2**45, 2)
        return model

    def arrays(seed):
        return {"w": np.zeros(2, "f"), "wide": np.broadcast_to([seed, 0], (2**45, 2))}

    assert between_seeds(make) == ["output_proj", "wide"]
    assert between_seeds(arrays) == ["wide"]


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_scripted_modules_without_trainable_parameters_are_accepted():
    def make(seed):
        torch.manual_seed(seed)
        fixed = torch.nn.Linear(2, 2, bias=False).requires_grad_(requires_grad=False)
        scripted = map(torch.jit.script, (fixed, torch.nn.GELU()))
        return torch.nn.Sequential(*scripted, torch.nn.Linear(2, 2))

    assert between_seeds(make) == ["0.weight"]
    model = make(1)
    with pytest.raises(ValueError, match="unfrozen"):
        differing(model, None, 2, model[0].weight.requires_grad_)


@pytest.mark.parametrize(("start", "steps"), [(torch.zeros, 2), (torch.zeros, 0)])
def test_a_resumed_node_is_not_warned_of_what_training_changes(start, steps, caplog):
    box, model = gm.MemoryMailbox(), torch.nn.Linear(2, 2)
    model.register_buffer("center", start(4))
    model.register_buffer("waves", torch.randn(4))
    model.ema = torch.nn.Linear(2, 2).requires_grad_(requires_grad=False)
    differing(model, box, 1, lambda: model.center.add_(1))
    model.waves.neg_()
    if not steps:
        model.ema.weight.neg_()
    assert differing(model, box, steps, lambda: model.center.add_(1)) == ["waves"]
    if not steps:
        gm.align(model, box)
        assert "1 tensor (waves)" in caplog.text


def test_buffers_that_cannot_be_averaged_are_named_with_the_way_out(caplog):
    def join(buffer):
        model = torch.nn.Linear(2, 2)
        model.register_buffer("least", buffer)
        gm.Session(model, gm.MemoryMailbox(), buffers="average", **QUICK).close()

    for buffer in torch.eye(2).to_sparse(), torch.tensor(torch.nan):
        with pytest.raises(ValueError, match="persistent=False"):
            join(buffer)
    join(torch.tensor([0, -torch.inf]))
    assert not caplog.text
    join(torch.tensor(torch.inf))
    assert "(least); a run averages only the buffers that its creator" in caplog.text


def test_the_state_of_a_frozen_model_can_be_saved():
    model = torch.nn.Linear(2, 2)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=gm.DiLoCo(2, 1), **QUICK) as session:
        session.step(samples=1)
        model.requires_grad_(requires_grad=False)
        assert set(session.state_dict()["parameters"]) == {"weight", "bias"}
        with pytest.raises(ValueError, match="frozen"):
            session.step(samples=1)


@pytest.mark.parametrize("name", ["target", "ema"])
def test_a_fresh_joiner_is_warned_of_its_own_random_teacher(name):
    box, model = gm.MemoryMailbox(), torch.nn.Linear(2, 2)
    teacher = torch.nn.Parameter(torch.randn(4), requires_grad=False)
    model.register_parameter(name, teacher)
    differing(model, box, 1)
    teacher.normal_()
    assert differing(model, box, 2, lambda: teacher.add_(1)) == [name]


def test_a_node_that_loads_its_state_is_not_warned_of_its_teacher(caplog):
    box, model, state = gm.MemoryMailbox(), torch.nn.Linear(2, 2), None
    model.register_buffer("target", torch.randn(4))
    for _ in range(2):
        with gm.Session(model, box, algorithm=EVERY_STEP, **QUICK) as session:
            if state:
                session.load_state_dict(state)
            for _ in range(2):
                model.target.add_(1)
                session.step(samples=1)
            state = session.state_dict()
    assert "does not exchange" not in caplog.text


def test_attributes_are_compared_unless_they_come_from_the_models_parameters():
    def make(seed):
        torch.manual_seed(seed)
        model, parameter = torch.nn.Linear(2, 2), torch.nn.Parameter
        model.W, model.W_out = torch.randn(2), parameter(torch.ones(2))
        model.proj, model.proj_v = torch.randn(2), parameter(torch.ones(2))
        model.scaled = parameter(torch.randn(2)) * 0.1  # not a parameter any more
        model.converted = parameter(torch.randn(2)).double()
        model.features = model(torch.randn(2)).relu()
        model.row = model.weight.detach()[1]
        model.register_buffer("column", model.weight.detach()[:, 1])
        model.pruned = prune.identity(torch.nn.Linear(2, 2), "weight")
        with torch.no_grad():
            model.pruned(torch.ones(2))
        return model

    assert between_seeds(make) == ["W", "converted", "proj", "scaled"]


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_tensors_that_cannot_be_examined_hide_no_others():
    class Model(torch.nn.Linear):
        def forward(self, x):
            return self.copies

    def make(seed):
        torch.manual_seed(seed)
        model = Model(2, 2)
        model.first, model.second = model.weight.chunk(2)  # ``grad_fn`` raises after a write
        with torch.no_grad():
            model.weight.add_(1)
        model.lazy = torch.nn.LazyBatchNorm1d(affine=False)
        model.lazy.waves = torch.randn(2)
        model.moved = torch.randn(2, requires_grad=True).double()
        model.copies = [torch.nn.Parameter(torch.randn(2)).double(), model.bias * 2]
        model.normed = torch.nn.utils.weight_norm(torch.nn.Linear(2, 2))
        model.normed.load_state_dict(model.normed.state_dict(), assign=True)
        model.drawn, model.drawn_mu = torch.randn(2), torch.nn.Parameter(torch.zeros(2))
        return model

    assert between_seeds(make) == ["copies[0]", "lazy.waves", "moved"]


def test_activations_of_replaced_parameters_and_observers_are_not_compared():
    """FSDP replaces parameters after each forward pass, as ``assign=True`` does once."""
    observer = type("Observer", (torch.nn.Module,), {"__module__": "torch.ao.quantization.x"})

    def make(seed):
        torch.manual_seed(seed)
        model = torch.nn.Linear(2, 2, bias=False)
        model.features, model.both = model(torch.randn(2)), model.weight * model.weight.sum()
        model.load_state_dict(model.state_dict(), assign=True)
        model.observer = observer()
        model.observer.register_buffer("zero_point", torch.tensor([seed]))
        return model

    assert between_seeds(make) == []


class Forward:
    """Keeps results, as the annotated transformer does, beside constants that it also assigns."""

    def run(self, x, draw, *, keeps=True):
        self._attn = x * 2
        self._maps = []
        self._maps.append(self._attn)
        self._moved = self._moved * 1  # as with ``to(x.device)``
        if keeps:
            self._scores = x * 3
        if not hasattr(self, "_drawn"):
            self._drawn = draw()
        return self._attn + self._moved + self._drawn


def test_results_that_a_pytorch_model_keeps_are_not_compared():
    class Model(torch.nn.Linear, Forward):
        def forward(self, x):
            self.rounded = self.weight.round(decimals=2)  # a buffer, as in I-BERT
            return self.run(x, lambda: torch.randn(2))

    def make(seed):
        torch.manual_seed(seed)
        model = Model(2, 2)
        model.register_buffer("rounded", torch.zeros(2, 2))
        model._moved, model.other = torch.randn(2), torch.nn.Identity()
        model.other._attn = torch.randn(2)  # the same name in a module that does not assign it
        with torch.no_grad():
            model(torch.randn(2))
        return model

    assert between_seeds(make) == ["_drawn", "_moved", "other._attn"]


def test_results_that_an_mlx_model_keeps_are_not_compared():
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")

    class Model(nn.Linear, Forward):
        def __call__(self, x):
            return self.run(x, lambda: mx.random.normal((2,)))

    def make(seed):
        mx.random.seed(seed)
        model = Model(2, 2)
        model._moved = mx.random.normal((2,))
        model(mx.random.normal((2,)))
        return model

    assert between_seeds(make) == ["_drawn", "_moved"]


def test_numpy_views_of_parameters_and_the_flat_weights_of_an_lstm_are_not_compared():
    def make(seed):
        torch.manual_seed(seed)
        model = torch.nn.LSTM(2, 2)
        torch.nn.utils.parametrizations.weight_norm(model, "weight_hh_l0")
        with torch.no_grad():
            model(torch.ones(1, 2))
        model.view, model.own = model.bias_hh_l0.detach().numpy()[1:], torch.randn(2).numpy()
        return model

    assert between_seeds(make) == ["own"]


def test_a_module_that_peft_has_replaced_by_a_trained_copy_is_not_compared():
    def make(seed):
        torch.manual_seed(seed)
        model = torch.nn.Module()
        for name, copies in (("head", {"default": torch.nn.Linear(2, 2)}), ("unreplaced", {})):
            wrapper = torch.nn.Module()  # as PEFT's ModulesToSaveWrapper
            wrapper.original_module = torch.nn.Linear(2, 2, bias=False).requires_grad_(False)
            wrapper.modules_to_save = torch.nn.ModuleDict(copies)
            model.add_module(name, wrapper)
        frozen = (torch.nn.Linear(2, 2, bias=False).requires_grad_(False) for _ in range(2))
        model.lora_A = torch.nn.ModuleDict(zip(("default", "ref"), frozen, strict=True))  # as TRL
        return model

    assert between_seeds(make) == ["lora_A.default.weight", "unreplaced.original_module.weight"]


def statistics(model, change, steps=2):
    return [event.tensors for event in heard_of("StatisticsStayLocal", model, None, steps, change)]


def test_pytorch_statistics_outside_float_buffers_are_named_at_the_end():
    model = torch.nn.BatchNorm1d(2)  # its own statistics are named when it joins
    model.frozen = torch.nn.Linear(2, 2).requires_grad_(False)
    model.mean = torch.nn.Parameter(torch.zeros(2), requires_grad=False)
    model.register_buffer("counts", torch.zeros(2, dtype=torch.long))
    for name in ("scale", "never", "cached_table", "pos_embedding"):
        model.register_buffer(name, None)
    model.hidden = torch.zeros(2)

    def change():
        model(torch.randn(3, 2))
        for tensor in (model.mean, model.counts, model.hidden):
            tensor.add_(1)
        model.register_buffer("late", torch.rand(2))
        model.scale, model.cached_table, model.pos_embedding = torch.rand(3, 2)

    assert statistics(model, lambda: model.frozen.weight.mul_(1.001)) == []  # as by rounding
    assert statistics(model, change) == [("counts", "late", "mean", "scale")]


def test_mlx_and_numpy_statistics_are_named_at_the_end():
    arrays = {"w": np.zeros(2, np.float32), "counts": np.zeros(2, int), "ones": np.ones(2, int)}
    assert statistics(arrays, lambda: arrays["counts"].fill(3)) == [("counts",)]
    nn, mx = pytest.importorskip("mlx.nn"), pytest.importorskip("mlx.core")
    model = nn.Linear(2, 2)
    model.mean, model._scratch = mx.zeros(2), mx.zeros(2)
    model.freeze(keys=["mean"])

    def change():
        model.mean, model._scratch = mx.ones(2) * 2, mx.ones(2) * 2

    assert statistics(model, change) == [("mean",)]


@pytest.mark.parametrize(("trains", "named"), [(True, [("bias",)]), (False, [])])
def test_a_parameter_that_was_trained_only_after_the_last_snapshot_is_named(trains, named):
    model = torch.nn.Linear(2, 2)
    model.bias.requires_grad_(False)

    def unfreeze():
        model.bias.requires_grad_(True)
        model.bias.data.add_(float(trains))

    assert [e.tensors for e in heard_of("ParametersStayLocal", model, None, 1, unfreeze)] == named


def test_a_lost_tie_and_a_buffer_that_grows_get_their_way_out():
    def make():
        return torch.nn.Sequential(torch.nn.Embedding(3, 2), torch.nn.Linear(2, 3))

    box, tied = gm.MemoryMailbox(), make()
    tied[1].weight = tied[0].weight
    heard_of("", tied, box)
    with pytest.raises(gm.SchemaMismatch, match=r"frozen and tied .*to_empty"):
        gm.align(make(), box)
    tied.register_buffer("scale", torch.ones(1))
    with gm.Session(
        tied, gm.MemoryMailbox(), algorithm=EVERY_STEP, buffers="average", **QUICK
    ) as session:
        before, tied.scale = tied.scale, torch.ones(3)
        with pytest.raises(ValueError, match=r"run one batch.*persistent=False"):
            session.step(samples=1)
        tied.scale = before


def test_flushing_is_not_advised_to_a_session_that_flushes(caplog):
    model = {"a": np.zeros(2, np.float32), "b": np.zeros(2, np.float32)}
    algorithm = gm.DiLoCo(100, fragments=2, flush_on_close=True)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, **QUICK) as session:
        session.step(samples=1)
        model["a"][0], model["b"][0] = np.nan, 1
    assert "no round includes" in caplog.text
    assert "flush_on_close=True" not in caplog.text


def test_align_names_a_frozen_scalar_that_was_one_in_the_runs_creator(caplog):
    def make(value):
        model = torch.nn.Linear(2, 2)
        model.scale = torch.nn.Parameter(torch.tensor(value), requires_grad=False)
        return model

    box = gm.MemoryMailbox()
    differing(make(1.0), box, 1)
    gm.align(make(0.07), box)
    assert "(scale), and the values here differ" in caplog.text


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_the_statistics_of_a_scripted_batch_norm_are_named_at_the_end():
    model = torch.nn.Linear(2, 2)
    model.norm = torch.jit.script(torch.nn.BatchNorm1d(2).requires_grad_(False))
    found = statistics(model, lambda: model.norm(torch.randn(4, 2)))
    assert found == [("norm.running_mean", "norm.running_var")]


def test_sharded_modules_that_peft_has_replaced_are_not_sampled(monkeypatch):
    model = torch.nn.Module()
    model.base = torch.nn.Linear(2, 2, bias=False)
    model.original_module = torch.nn.Linear(2, 2, bias=False)
    model.modules_to_save = torch.nn.ModuleDict({"default": torch.nn.Linear(2, 2)})
    monkeypatch.setattr(untrained, "is_sharded", lambda _: True)
    found = untrained.sharded_samples(model, {"base.weight", "original_module.weight"})
    assert list(found) == ["base.weight"]


def test_the_statistics_of_a_module_that_is_made_at_the_first_batch_are_named_at_the_end():
    model = torch.nn.Linear(2, 2)
    norm = torch.nn.BatchNorm1d(2, affine=False)
    (found,) = statistics(model, lambda: model.add_module("norm", norm))
    assert found == ("norm.running_mean", "norm.running_var")


@pytest.mark.parametrize(("added", "named"), [(1, [("count",)]), (0, [])])
def test_the_integer_count_of_an_averaged_sum_is_named_if_it_changes(added, named):
    model, heard = torch.nn.BatchNorm1d(2), []
    model.register_buffer("count", torch.tensor(0))
    options = {"algorithm": EVERY_STEP, "buffers": "average", "callbacks": [heard.append], **QUICK}
    with gm.Session(model, gm.MemoryMailbox(), **options) as session:
        model(torch.randn(4, 2))
        model.count += added
        session.step(samples=1)
    assert [one.tensors for one in heard if type(one).__name__ == "StatisticsStayLocal"] == named


def test_a_wrapped_module_and_late_constants_are_no_statistics():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2))

    def change():
        model[0] = torch.nn.Sequential(model[0])
        model.criterion = torch.nn.CrossEntropyLoss(weight=torch.ones(2))
        layers = torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2, affine=False)
        model.judge = torch.nn.Sequential(*layers).requires_grad_(False)

    assert statistics(model, change, steps=1) == []


def test_a_shared_buffer_that_a_move_has_untied_is_named_as_the_cause():
    def make():
        model, table = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in "ab")), torch.ones(2)
        for layer in model:
            layer.register_buffer("table", table)
        return model

    box = gm.MemoryMailbox()
    gm.Session(make().double().float(), box, buffers="average").close()
    with pytest.raises(gm.SchemaMismatch, match="register a clone in each layer"):
        gm.align(make(), box, buffers="average")


def test_another_framework_is_told_how_to_load_a_run_with_averaged_buffers():
    box = gm.MemoryMailbox()
    gm.Session(torch.nn.BatchNorm1d(2), box, buffers="average").close()
    with pytest.raises(gm.SchemaMismatch, match="load the file that gradientmail export writes"):
        gm.align({name: np.zeros(2, np.float32) for name in ("weight", "bias")}, box)


@pytest.mark.parametrize(
    ("start", "end", "warns"),
    [
        (torch.ones(4, 4, dtype=torch.bool), torch.eye(4, dtype=torch.bool), True),
        (torch.tensor(0.5), torch.tensor(2.0), True),
        (torch.arange(1.0, 17).reshape(4, 4), torch.full((4, 4), 3.0), True),
        (torch.arange(1.0, 17), torch.arange(1.0, 17) * 1.02, True),
        (torch.arange(1.0, 17), torch.arange(1.0, 17) * 1.001, False),
        (torch.arange(1.0, 17).bfloat16(), torch.arange(1.0, 17) * 1.02, False),
    ],
)
def test_changed_state_is_named_whatever_it_began_as_unless_it_was_rounded(start, end, warns):
    model, heard = torch.nn.Linear(2, 2), []
    model.table = torch.nn.Parameter(start.clone(), requires_grad=False)
    with gm.Session(model, gm.MemoryMailbox(), callbacks=[heard.append]) as session:
        model.table.copy_(end)
        session.step(samples=1)
    named = [one.tensors for one in heard if isinstance(one, gm.events.StatisticsStayLocal)]
    assert named == [("table",)] * warns


@pytest.mark.parametrize(("size", "named"), [(8, []), (4, [("mask",)]), (2, [("mask",)])])
def test_a_mask_that_grows_is_a_table_and_one_that_is_pruned_is_not(size, named):
    model = torch.nn.Linear(2, 2)
    model.register_buffer("mask", torch.ones(4, 4, dtype=torch.bool))
    changed = torch.ones(size, size, dtype=torch.bool).tril()
    assert statistics(model, lambda: setattr(model, "mask", changed)) == named


def test_the_statistics_in_a_late_dict_of_parameters_are_named():
    model, mean = torch.nn.Linear(2, 2), torch.nn.Parameter(torch.ones(2), requires_grad=False)
    late = torch.nn.ParameterDict({"running_mean": mean, "log_var": model.bias})
    assert statistics(model, lambda: model.add_module("x", late)) == [("x.running_mean",)]


class Projects(torch.nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.basis, self.hidden = torch.full((2,), seed + 0.5), torch.full((2,), seed + 1.5)

    def forward(self, x):
        self.hidden = x * self.basis
        return self.hidden


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_attributes_of_scripted_parts_and_complex_arrays_are_compared():
    def make(seed):
        model = torch.nn.Linear(2, 2)
        model.part = torch.jit.script(torch.nn.Sequential(Projects(seed)))
        model.phases = np.array([1j * seed, 2])
        return model

    assert between_seeds(make) == ["part.0.basis", "phases"]


def test_mlx_modules_that_are_tied_in_a_session_are_refused():
    nn = pytest.importorskip("mlx.nn")
    model = nn.Module()
    model.a, model.b = nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False)
    with pytest.raises(ValueError, match=r"'.\.weight' and '.\.weight' were tied"):
        differing(model, None, 2, lambda: setattr(model, "b", model.a))

"""Every commit of the recorded runs, computed again from what it was computed from."""

import functools
import hashlib
from collections.abc import Mapping

import pytest
import torch
from safetensors.torch import save
from tests.backend.arrays import Placed, assert_near
from tests.core.algorithm.tensors import (
    RecordedRun,
    arrays,
    blank,
    encoded,
    merge_of,
    step_all,
    value_of,
)

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arithmetic.operations import subtract
from gradientmail.backend.base import Backend
from gradientmail.core.algorithm.merge import contribution_weight
from gradientmail.core.algorithm.outer import FragmentState, OuterStep, Transition, apply_update
from gradientmail.core.algorithm.partition import partition
from gradientmail.core.algorithm.precision import (
    delta_specs,
    outer_specs,
    update_specs,
)
from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.utils.schema import TensorSpec

RUNS = {name: RecordedRun(name) for name in ("f32-default", "bf16-f4-zstd")}
every_run = pytest.mark.parametrize("name", RUNS)
every_round = pytest.mark.parametrize(
    ("name", "round_"), [(name, r) for name, run in RUNS.items() for r in range(len(run.rounds))]
)


def algorithm_of(name: str) -> DiLoCo:
    return DiLoCo.from_json(RUNS[name].manifest["algorithm"])


def close(found: torch.Tensor, expected: torch.Tensor) -> None:
    """Within 1e-6 of the value, or of the least value that its tensor's rounding can tell."""
    scale = float(expected.abs().max())
    assert_near(found, expected, rtol=1e-6, atol=1e-7 * scale)


@functools.cache
def commit(
    backend: Backend, name: str, round_: int
) -> tuple[dict[str, Placed], dict[str, Placed], float | None]:
    """A round's new theta, its new outer state, and its cosine."""
    run = RUNS[name]
    algorithm = algorithm_of(name)
    specs = run.plan[round_ % len(run.plan)]
    deltas = (
        (
            encoded(payload, specs, algorithm.delta_dtype),
            contribution_weight(participant["tokens"], participant["steps"]),
        )
        for payload, participant in run.deltas(backend, round_)
    )
    merged, cosine = merge_of(backend, algorithm.merge, specs, deltas)
    theta = blank(backend, specs)
    outer = blank(backend, outer_specs(specs, commit_dtype=algorithm.commit_dtype))
    update = blank(backend, update_specs(specs, algorithm.commit_dtype))
    old_theta, old_outer = run.before(backend, round_)
    change = Transition(
        FragmentState(arrays(old_theta), arrays(old_outer)),
        merged,
        FragmentState(arrays(theta), arrays(outer)),
        encoded(update, specs, algorithm.commit_dtype),
        final=False,
    )
    step = OuterStep(algorithm.outer_lr, algorithm.outer_momentum, algorithm.commit_dtype)
    step_all(step, backend, specs, change)
    return theta, outer, cosine


def digest(tensors: Mapping[str, Placed]) -> str:
    """The sha256 of the payload that the safetensors library writes for them."""
    return hashlib.sha256(save({name: x.tensor() for name, x in tensors.items()})).hexdigest()


@every_run
def test_options_are_written_as_recorded(name: str) -> None:
    assert algorithm_of(name).to_json() == RUNS[name].manifest["algorithm"]


@every_run
def test_plan_is_the_recorded_one(name: str) -> None:
    run = RUNS[name]
    algorithm = algorithm_of(name)
    plan = partition(list(run.specs.values()), algorithm.partition, algorithm.fragments)
    assert plan == tuple(tuple(names) for names in run.manifest["plan"])


@every_round
def test_round_names_its_fragment_and_version(name: str, round_: int) -> None:
    run = RUNS[name]
    algorithm = algorithm_of(name)
    schedule = Schedule(algorithm.sync_every, len(run.plan))
    record = RUNS[name].rounds[round_]
    assert record["fragment"] == schedule.fragment(round_)
    assert record["version"] == schedule.version(round_)
    due = schedule.due_step(round_)
    assert record["step"] == max(p["local_step"] for p in record["participants"]) >= due


@every_round
def test_payloads_have_the_recorded_tensors(backend: Backend, name: str, round_: int) -> None:
    run = RUNS[name]
    algorithm = algorithm_of(name)
    specs = run.plan[round_ % len(run.plan)]
    record = run.rounds[round_]

    def shapes(specs: tuple[TensorSpec, ...]) -> dict[str, tuple[int, int]]:
        return {s.name: (s.nbytes, len(s.shape)) for s in specs}

    def found(payload: Mapping[str, Placed]) -> dict[str, tuple[int, int]]:
        return {n: (len(x.bytes()), len(x.spec.shape)) for n, x in payload.items()}

    for payload, _ in run.deltas(backend, round_):
        assert found(payload) == shapes(delta_specs(specs, algorithm.delta_dtype))
    outer = outer_specs(specs, commit_dtype=algorithm.commit_dtype)
    assert found(run.payload(backend, record["outer"])) == shapes(outer)
    assert found(run.payload(backend, record["theta"])) == shapes(tuple(specs))
    if record["update"]:
        update = run.payload(backend, record["update"]["payload"])
        assert found(update) == shapes(update_specs(specs, algorithm.commit_dtype))


@every_round
def test_weights_are_the_recorded_ones(backend: Backend, name: str, round_: int) -> None:
    for _, participant in RUNS[name].deltas(backend, round_):
        weight = contribution_weight(participant["tokens"], participant["steps"])
        assert weight == pytest.approx(participant["weight"], rel=1e-12)


@every_round
def test_cosine_is_the_recorded_one(backend: Backend, name: str, round_: int) -> None:
    """Up to its eighth digit, since the published version sums a tensor's products in fp32."""
    run = RUNS[name]
    algorithm = algorithm_of(name)
    _, _, cosine = commit(backend, name, round_)
    assert cosine == pytest.approx(run.rounds[round_]["cosine"], abs=1e-7)
    specs = run.plan[round_ % len(run.plan)]
    whole: list[torch.Tensor] = []
    for payload, _ in run.deltas(backend, round_):
        tensors = encoded(payload, specs, algorithm.delta_dtype)
        fp32 = {x.name: value_of(backend, [(1.0, tensors[x.name])], x.shape) for x in specs}
        whole.append(torch.cat([x.tensor().double().flatten() for x in fp32.values()]))
    exact = torch.nn.functional.cosine_similarity(*whole, dim=0, eps=0.0)
    assert cosine == pytest.approx(float(exact), abs=1e-7)


@every_round
def test_outer_state_is_the_recorded_one(backend: Backend, name: str, round_: int) -> None:
    _, outer, _ = commit(backend, name, round_)
    expected = RUNS[name].payload(backend, RUNS[name].rounds[round_]["outer"])
    assert outer.keys() == expected.keys()
    for tensor, placed in expected.items():
        close(outer[tensor].tensor(), placed.tensor())


@pytest.mark.parametrize("round_", range(len(RUNS["f32-default"].rounds)))
def test_theta_is_the_recorded_one(backend: Backend, round_: int) -> None:
    run = RUNS["f32-default"]
    theta, _, _ = commit(backend, "f32-default", round_)
    expected = run.payload(backend, run.rounds[round_]["theta"])
    assert theta.keys() == expected.keys()
    for tensor, placed in expected.items():
        close(theta[tensor].tensor(), placed.tensor())


@pytest.mark.parametrize("round_", range(len(RUNS["bf16-f4-zstd"].rounds)))
def test_update_is_the_recorded_one_byte_for_byte(backend: Backend, round_: int) -> None:
    """From the recorded master: what backends differ in, the last bits of it, is left out."""
    run = RUNS["bf16-f4-zstd"]
    record = run.rounds[round_]
    specs = run.plan[round_ % len(run.plan)]
    outer = run.payload(backend, record["outer"])
    theta, _ = run.before(backend, round_)
    master = {spec.name: outer[f"master.{spec.name}"].stored for spec in specs}
    update = blank(backend, update_specs(specs, "F4"))
    for name, out in encoded(update, specs, "F4").items():
        subtract(backend.device, master[name], theta[name].stored, out)
    recorded = run.payload(backend, record["update"]["payload"])
    assert recorded.keys() == update.keys()
    for name, placed in recorded.items():
        same = update[name].bytes() == placed.bytes()
        assert same, name


@pytest.mark.parametrize("round_", range(len(RUNS["bf16-f4-zstd"].rounds)))
def test_theta_is_rebuilt_from_the_recorded_update(backend: Backend, round_: int) -> None:
    run = RUNS["bf16-f4-zstd"]
    record = run.rounds[round_]
    specs = run.plan[round_ % len(run.plan)]
    update = run.payload(backend, record["update"]["payload"])
    theta, _ = run.before(backend, round_)
    rebuilt = blank(backend, specs)
    apply_update(
        backend.device, specs, arrays(theta), encoded(update, specs, "F4"), arrays(rebuilt)
    )
    for name, placed in run.payload(backend, record["theta"]).items():
        same = rebuilt[name].bytes() == placed.bytes()
        assert same, name
    assert digest(rebuilt) == record["update"]["theta_digest"]


@pytest.mark.parametrize("fragment", range(len(RUNS["bf16-f4-zstd"].plan)))
def test_every_theta_follows_from_the_first_by_updates_alone(
    backend: Backend, fragment: int
) -> None:
    """As a node that never fetches a whole version rebuilds them, one from the other."""
    run = RUNS["bf16-f4-zstd"]
    specs = run.plan[fragment]
    theta, _ = run.before(backend, fragment)
    for record in run.rounds[fragment :: len(run.plan)]:
        update = run.payload(backend, record["update"]["payload"])
        rebuilt = blank(backend, specs)
        apply_update(
            backend.device, specs, arrays(theta), encoded(update, specs, "F4"), arrays(rebuilt)
        )
        assert digest(rebuilt) == record["update"]["theta_digest"]
        theta = rebuilt

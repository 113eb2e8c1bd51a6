"""Work on tensors is spread over a node's threads, and its bytes do not depend on them."""

import gc
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch

import gradientmail as gm
from gradientmail.backend import TorchBackend
from gradientmail.core.algorithm import outer
from gradientmail.features.scratch.machine import cores, spare_cores
from gradientmail.utils.pool import PIECE, SMALL, Pool, each_tensor, spread
from gradientmail.utils.schema import TensorSpec


@pytest.fixture
def pool():
    made = Pool(3, "gradientmail-test")
    yield made
    made.others.shutdown()


def test_nested_work_uses_all_threads_and_no_more(pool):
    together = threading.Barrier(3, timeout=60)
    names = set()

    def part(number):
        names.add(threading.current_thread().name)
        together.wait()
        return number**2

    found = pool.run(partial(spread, lambda numbers: spread(part, numbers), [range(6), []]))
    assert found == [[0, 1, 4, 9, 16, 25], []]
    assert len(names) == 3


@pytest.mark.parametrize("on_the_caller", [True, False])
def test_an_error_ends_the_work_and_keeps_nothing_alive(pool, on_the_caller):
    together = threading.Barrier(3, timeout=60)
    caller = threading.get_ident()
    ended = []

    def part(item):
        together.wait()
        ended.append(item is not None)
        if (threading.get_ident() == caller) == on_the_caller:
            raise ZeroDivisionError

    items = [threading.Event() for _ in range(3)]
    alive = list(map(weakref.ref, items))
    gc.disable()
    try:
        with pytest.raises(ZeroDivisionError):
            pool.run(partial(spread, part, items))
        assert len(ended) == 3
        pool.others.shutdown()
        pool.others.join(time.monotonic() + 60)
        items.clear()
        assert [reference() for reference in alive] == [None] * 3
    finally:
        gc.enable()


def test_the_largest_tensors_begin_first():
    counts = {"a": 1, "b": SMALL, "c": 2 * SMALL, "d": 2}
    begun = []
    specs = [TensorSpec(name, "F32", (count,)) for name, count in counts.items()]
    found = each_tensor(lambda spec: begun.append(spec.name) or spec.count, specs)
    assert (list(found.items()), begun) == (list(counts.items()), list("cbad"))


@pytest.mark.parametrize("dtype", [None, "F4", "F8_E4M3"])
@pytest.mark.one_case
def test_commits_have_the_same_bytes_on_any_number_of_threads(dtype):
    shapes = {"tall": (PIECE // 100 + 7, 130), "wide": (70, 1001), "bias": (9,)}
    settings = {"quorum_size": 2, "overlap_steps": 0, "delta_dtype": dtype, "commit_dtype": dtype}
    options = gm.DiLoCo(1, 1, merge=gm.Spectral(), **settings)

    def train(mailbox, seed, threads, joined):
        model = {name: np.ones(shape, np.float32) for name, shape in shapes.items()}
        random = np.random.default_rng(seed)
        with gm.Session(
            model, mailbox, algorithm=options, learner_id=f"n{seed}", threads=threads
        ) as session:
            joined.wait()
            for _ in range(2):
                for array in model.values():
                    array[:] += random.random(array.shape, np.float32)
                session.step(samples=1 + seed)
        return b"".join(array.tobytes() for array in model.values())

    found = set()
    for threads in (1, 3):
        work = partial(
            train, gm.MemoryMailbox(), threads=threads, joined=threading.Barrier(2, timeout=60)
        )
        with ThreadPoolExecutor() as nodes:
            found.update(nodes.map(work, range(2)))
    assert len(found) == 1


@pytest.mark.parametrize(("backend", "kind"), [(None, np.ndarray), (TorchBackend(), torch.Tensor)])
def test_a_pytorch_model_on_the_cpu_is_merged_by_numpy_unless_pytorch_is_chosen(
    monkeypatch, backend, kind
):
    kinds = []
    step = outer.nesterov
    monkeypatch.setattr(
        outer, "nesterov", lambda *a, **k: kinds.append(type(a[0])) or step(*a, **k)
    )
    model = torch.nn.Linear(2, 2).bfloat16()
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, backend=backend) as session:
        model.weight.data += 1
        model.bias.data += 1
        session.step(samples=1)
    assert kinds == [kind, kind]


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/a", {"a/cpu.max": "max 100000"}, 12),
        ("0::/a/b", {"a/cpu.max": "450000 100000", "a/b/cpu.max": "900000 100000"}, 4),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("3:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": "300\n", "cpu/cpu.cfs_period_us": "100"}, 3),
        ("3:cpu:/x", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 12),
    ],
)
def test_cores_follow_the_affinity_and_the_quotas(tmp_path, monkeypatch, groups, files, expected):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(12), raising=False)
    monkeypatch.setattr("os.cpu_count", lambda: 12)
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cores(tmp_path) == expected


def test_a_node_spares_half_of_what_its_ranks_leave():
    cases = [(1, 1), (2, 1), (8, 1), (16, 8), (4, 8), (192, 8)]
    assert [spare_cores(*case) for case in cases] == [1, 1, 4, 4, 1, 8]

"""The quality benchmark: what is run, and that its defaults are the library's."""

import importlib
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest
import torch

from gradientmail.session.arguments import options_for
from gradientmail.syncer.settings import Settings

ROOT = Path(__file__).parents[2]


@pytest.fixture
def quality(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """``benchmarks/quality.py``, as its command imports it, on one thread as its command is."""
    monkeypatch.setattr(sys, "path", [str(ROOT / "benchmarks"), *sys.path])
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield importlib.import_module("quality")
    torch.set_num_threads(threads)


def test_the_cases_that_are_wanted_are_run(quality: ModuleType) -> None:
    cases = list(quality.cases(None))
    assert len(set(cases)) == len(cases)
    assert {case.batches for case in cases} == {3600}
    assert {case.learners for case in cases if case.reference} == {2, 4, 8}
    long = list(quality.cases("long"))
    assert {(case.learners, case.batches) for case in long} == {(m, 14_400) for m in (2, 4, 8)}
    assert len({quality.label(case, quality.VARIED["long"]) for case in long}) == len(long)
    assert len(quality.SEEDS) == 3


def test_the_defaults_are_the_librarys(quality: ModuleType) -> None:
    """But for the number of fragments, and the period, which is short as the runs are."""
    schema = quality.BACKEND.bind(quality.byte_lm.ByteModel(32, 1)).schema
    usual = replace(options_for(schema), sync_every=30, fragments=quality.FRAGMENTS)
    found = quality.BASE.algorithm()
    assert found.to_json() == usual.to_json()
    assert Settings("a").carry == quality.BASE.carry


def test_a_case_is_run_once_with_all_seeds_and_reported(
    quality: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def text(part: int | None) -> torch.Tensor:
        return torch.arange(400 + (part or 0)).byte()

    monkeypatch.setattr(quality, "text_of", text)
    monkeypatch.setattr(quality, "HELD_OUT", 32)
    late = quality.Case(learners=2, batches=40, sync_every=10, late=3, delta_dtype="F4")
    reference = quality.Case(learners=2, batches=40, reference=True)
    long = quality.Case(
        learners=2, batches=60, sync_every=10, sync_warmup=0, late=3, flush_on_close=True
    )
    studies = {"exchange": [reference, late], "long": [long]}
    monkeypatch.setattr(quality, "STUDIES", studies)
    path = tmp_path / "results.jsonl"
    quality.run(None, path)
    written = path.read_text("utf-8")
    found = quality.read(path)
    assert list(found) == [reference, late]
    assert all(len(set(losses)) == len(quality.SEEDS) for losses in found.values())
    quality.run(None, path)
    assert path.read_text("utf-8") == written
    rows = list(quality.rows(found))
    assert [row["case"] for row in rows] == [
        "2 learners, data parallel",
        "2 learners, merge rda, delta_dtype F4, commit_dtype None, sync_every 10",
    ]
    picture = quality.plot(rows)
    assert picture.startswith("<svg")
    assert picture.count("<circle") == 2
    quality.run("long", path)
    assert len(set(quality.read(path)[long])) == len(quality.SEEDS)

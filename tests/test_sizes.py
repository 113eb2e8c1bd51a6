"""A plain run and ``--full-size -m reduced`` together run every case at its full size."""

import re
import subprocess
import sys
from itertools import combinations, product
from pathlib import Path

import pytest
from tests.sizes import covering

CASES = """
import pytest

@pytest.mark.each_value
@pytest.mark.parametrize("letter", "ab")
@pytest.mark.parametrize("digit", "12")
def test_product(letter, digit):
    print(f"<{letter}{digit}>")

@pytest.mark.parametrize("name", ["usual", pytest.param("added", marks=pytest.mark.full_size)])
def test_cases(name):
    print(f"<{name}>")

def test_size(sized):
    print(sized("<small>", "<large>"))
"""


@pytest.mark.parametrize(("strength", "most"), [(1, 5), (2, 24), (5, 120)])
def test_few_rows_hold_all_combinations(strength, most):
    rows = list(product(range(5), range(4), range(3), range(2)))
    kept = [rows[index] for index in covering(rows, strength)]
    assert len(kept) <= most
    for columns in combinations(range(4), min(strength, 4)):
        found, wanted = (
            {tuple(row[c] for c in columns) for row in table} for table in (kept, rows)
        )
        assert found == wanted


@pytest.mark.full_size
def test_the_two_runs_leave_nothing_out(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    (tmp_path / "test_cases.py").write_text(CASES)
    (tmp_path / "pytest.ini").touch()

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-qs", "-p", "tests.conftest", *options]
        return re.findall(r"<(\w+)>", subprocess.check_output(command, cwd=tmp_path, text=True))

    plain = run()
    rest = run("--full-size", "-m", "reduced")
    assert (plain[2:], rest[2:]) == (["usual", "small"], ["added", "large"])
    assert sorted(plain[:2] + rest[:2]) == ["a1", "a2", "b1", "b2"]

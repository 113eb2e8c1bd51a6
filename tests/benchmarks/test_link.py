"""The link benchmark: its short form where namespaces can be made, and its report."""

import importlib
import json
import re
import signal
from pathlib import Path

import pytest
from tests.forked import script

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.soak
@pytest.mark.full_size
@pytest.mark.timeout(1000)
def test_the_short_form_trains_over_shaped_links(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    results = tmp_path / "link.jsonl"
    options = ["--short", "--methods", "gradientmail", "plain-ddp"]
    with script(BENCHMARKS / "link.py", *options, "--results", results) as process:
        try:
            status = process.wait(900)
        finally:
            process.send_signal(signal.SIGTERM)  # so that it removes its namespaces
            process.wait()
        if status == 77:
            pytest.skip(process.stderr)
        assert status == 0
    ours, ddp = map(json.loads, results.read_text().splitlines())
    assert ddp["steps"] == [50, 100]
    assert ours["steps"][0] < ours["steps"][1] < 200  # the nodes split the loader
    assert ours["distance"] == 0  # both end with the final model
    assert ours["losses"][-1] < 7.5  # an untrained model has 8
    assert ddp["losses"][-1] < 5
    sent, all_reduced = (result["used_mbit"] / result["steps_per_second"] for result in (ours, ddp))
    assert all_reduced == pytest.approx(32e-6 * ddp["parameters"], rel=0.3)
    assert 0 < sent < all_reduced / 3
    assert ddp["used_mbit"] < 21
    assert ddp["distance"] == 0
    assert list(Path("/run/netns").glob(f"gradientmail-{process.pid}-*")) == []


def result_line(method, losses, length="60 seconds"):
    case = {"method": method, "setup": "2 nodes", "length": length, "parameters": 1000}
    pace = {"steps_per_second": 4, "used_mbit": 1, "join_seconds": 2, "forward_ms": 9}
    curve = {"seconds": [20, 60], "steps": [80, 240], "losses": losses, "distance": 0}
    return json.dumps(case | pace | curve)


def test_the_report_compares_the_newest_results_of_one_setup(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    report = importlib.import_module("real_networks.report")
    lines = [
        result_line("gradientmail", [6, 5]),
        result_line("alone", [4, 3]),
        result_line("alone", [7, 6], length="4 seconds"),
        result_line("ddp", [5, 3.001]),
        result_line("gradientmail", [3.75, 2.75]),
    ]
    (tmp_path / "results").write_text("\n".join(lines))
    results = report.read(tmp_path / "results", repeats=1)
    assert report.table(results).splitlines()[2:] == [
        "| one machine | 1 | 3.000 | 60 s | 2.0 s | 4.0 | 1.0 |",
        "| GradientMail | 1 | 2.750 | 50 s | 2.0 s | 4.0 | 1.0 |",
        "| DDP, PowerSGD | 1 | 3.001 | not reached | 2.0 s | 4.0 | 1.0 |",
    ]
    labels = re.findall(r'y="(\d+)"[^>]*>3.00 (\w+)', report.plot(results))
    heights = {word: int(height) for height, word in labels}
    assert heights["one"] - heights["DDP"] == report.LABEL_HEIGHT


def test_the_report_has_the_median_and_the_range_of_repeated_runs(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    report = importlib.import_module("real_networks.report")
    lines = [result_line("gradientmail", [9, 9])]  # not among the newest three
    for alone, ours in ((3.4, 2.0), (3.0, 3.5), (2.9, 2.75)):
        lines += [result_line("alone", [4, alone]), result_line("gradientmail", [4, ours])]
    (tmp_path / "results").write_text("\n".join(lines))
    runs = report.read(tmp_path / "results", repeats=3)
    assert report.table(runs).splitlines()[-1] == (
        "| GradientMail | 3 | 2.750 (2.000 to 3.500) | 52 s (40 s to not reached) "
        "| 2.0 s | 4.0 | 1.0 |"
    )
    assert re.findall(r">(\d.\d\d) (?:one|Grad)", report.plot(runs)) == ["2.75", "3.00"]

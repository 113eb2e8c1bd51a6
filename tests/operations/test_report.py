"""The page of ``gradientmail report``: its numbers, and that a real browser draws it."""

import html
import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from tests.promises.test_recorded_programs import RECORDED
from tests.session.models import QUICK, net

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.operations import report
from gradientmail.operations.report import as_html

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
COUNT_COLORS = """<script>
document.title = JSON.stringify({
  pixels: [...document.querySelectorAll("canvas")].map(canvas => {
    const pixels = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data
    return new Set(new Uint32Array(pixels.buffer)).size
  }),
  labels, wide: document.documentElement.scrollWidth, window: innerWidth, ready: performance.now()
})
</script>"""
NOTE_LABELS = """<script>
const labels = []
CanvasRenderingContext2D.prototype.fillText = new Proxy(CanvasRenderingContext2D.prototype.fillText,
  { apply: (draw, pen, given) => { labels.push(given[0]); draw.apply(pen, given) } })
</script>"""
MARKUP = "</script><b onclick=x>&"


def data_of(page: str) -> dict[str, Any]:
    found = re.search(r'id="data">(.*?)</script>', page, re.DOTALL)
    assert found is not None
    return json.loads(found[1])


def drawn(page: str, folder: Path, width: int) -> dict[str, Any]:
    """What the page looks like in a window of this width."""
    if CHROMIUM is None:
        pytest.skip("there is no chromium here; .ci/run installs it")
    path = folder / "page.html"
    framed = folder / "frame.html"
    page = page.replace("<style>", NOTE_LABELS + "<style>", 1)
    path.write_text(page.replace("</html>", COUNT_COLORS + "</html>"), "utf-8")
    # A window of the browser has a least width; a frame has none.
    framed.write_text(
        f'<iframe src="page.html" style="width:{width}px;height:900px;border:0"></iframe><script>'
        'onload = () => { document.title = document.querySelector("iframe").contentDocument.title }'
        "</script>",
        "utf-8",
    )
    root = ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
    dumped = subprocess.run(
        [
            CHROMIUM,
            *FLAGS,
            *root,
            "--allow-file-access-from-files",
            f"--user-data-dir={folder / 'profile'}",
            "--virtual-time-budget=20000",
            "--dump-dom",
            framed.as_uri(),
        ],
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    ).stdout
    title = re.search(r"<title>(.*?)</title>", dumped, re.DOTALL)
    assert title is not None, dumped[:500]
    return json.loads(html.unescape(title[1]))


def long_run(rounds: int) -> dict[str, Any]:
    numbers = list(range(rounds))
    values = [2 + 3 / (1 + one / 100) for one in numbers]
    learners = [
        {
            "name": f"n{i}{MARKUP}",
            "presence": "1x0" * (rounds // 3) + "1" * (rounds % 3),
            "loss": values,
        }
        for i in range(8)
    ]
    columns = dict.fromkeys(
        ("loss", "rate", "cosine", "quorum", "grace", "sync", "up", "down"), values
    )
    return {
        "title": MARKUP,
        "about": MARKUP,
        "facts": [[MARKUP, MARKUP]],
        "rounds": numbers,
        "times": [1.8e9 + 10 * one for one in numbers],
        "presence_note": MARKUP,
        "learners": learners,
        "metrics": [[MARKUP * 5, values]],
        **columns,
    }


@pytest.mark.parametrize("width", [1400, 390])
def test_a_browser_draws_20000_rounds_on_a_laptop_and_on_a_phone(
    width: int, tmp_path: Path
) -> None:
    """Text of a run stays text, and nothing is wider than the window."""
    page = as_html(long_run(20_000))
    found = drawn(page, tmp_path, width)
    assert len(found["pixels"]) == 7
    assert min(found["pixels"]) > 3
    assert found["wide"] <= found["window"] <= width


def test_the_labels_of_a_narrow_range_differ(tmp_path: Path) -> None:
    metrics = [
        ["a", [20_000 + n for n in range(31)]],
        ["b", [1 + n / 100_000 for n in range(31)]],
    ]
    labels = drawn(as_html(long_run(31) | {"metrics": metrics}), tmp_path, 1400)["labels"]
    assert {"20.010k", "20.020k", "1.0001", "1.0002"} <= set(labels)


def test_the_page_has_what_the_records_say(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "run.html"
    algorithm = gm.DiLoCo(2, 2, overlap_steps=0)
    with gm.Session(
        net(), tmp_path / "run", algorithm=algorithm, learner_id="a", callbacks=(), **QUICK
    ) as session:
        for step in range(10):
            session.step(samples=4, loss=float(step), metrics={"accuracy": 0.5})
    assert main(["report", str(tmp_path / "run"), "-o", str(out)]) == 0
    assert "run.html" in capsys.readouterr().out
    data = data_of(out.read_text("utf-8"))
    assert data["rounds"] == list(range(10))
    assert data["loss"] == [float(step) for step in range(10)]
    assert [one["name"] for one in data["learners"]] == ["a"]
    assert data["learners"][0]["presence"] == "1" * 10
    assert all(rate > 0 for rate in data["rate"][1:])
    assert data["rate"][0] is None
    assert data["metrics"] == [["accuracy", [0.5] * 10]]
    assert data["down"] == [0] * 10
    assert len(data["times"]) == 10


def test_a_run_of_version_010_and_none_at_all(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "run.html"
    for path in RECORDED.glob("*/run"):
        assert main(["report", str(path), "-o", str(out)]) == 0
        data = data_of(out.read_text("utf-8"))
        assert data["rounds"]
        assert data["times"] is None
    out.unlink()
    assert main(["report", str(tmp_path), "-o", str(out)]) == 1
    assert "there is no run in" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_the_cost_is_that_of_the_runs_dtypes(tmp_path, monkeypatch):
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0, delta_dtype="F4", commit_dtype="F8_E4M3")
    with gm.Session(net().half(), tmp_path / "run", algorithm=algorithm, **QUICK) as session:
        for _ in range(4):
            session.step(samples=1)
    priced = Mock(wraps=report.monthly_dollars)
    monkeypatch.setattr(report, "monthly_dollars", priced)
    assert main(["report", str(tmp_path / "run"), "-o", str(tmp_path / "run.html")]) == 0
    plan = priced.call_args.args[0]
    assert (plan.dtype, plan.delta_dtype, plan.commit_dtype) == ("F16", "F4", "F8_E4M3")


def test_the_records_of_another_run_are_not_charted(tmp_path, capsys):
    for name in "ab":
        model, algorithm = net(), gm.DiLoCo(1, 1, overlap_steps=0)
        with gm.Session(model, tmp_path / name, algorithm=algorithm, poll_interval=0.01) as session:
            session.step(samples=1)
    (tmp_path / "b/rounds/0000000000.json").replace(tmp_path / "a/rounds/0000000000.json")
    assert main(["report", str(tmp_path / "a"), "-o", str(tmp_path / "a.html")]) == 0
    assert "1 record missing or damaged" in (tmp_path / "a.html").read_text()
    assert "warning: 1 record missing or damaged" in capsys.readouterr().err

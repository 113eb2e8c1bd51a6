"""The page of ``gradientmail report``: its numbers, and that a real browser draws it."""

import html
import json
import os
import re
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest
from tests.commands.histories import evaluate, history, plant
from tests.promises.test_recorded_programs import RECORDED

import gradientmail as gm
from gradientmail.commands.runs.charts import as_html
from gradientmail.features.departures.keys import DepartureKey, departure_key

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
  text: document.body.innerText,
  labels, strokes, rings,
  wide: document.documentElement.scrollWidth, window: innerWidth, ready: performance.now()
})
</script>"""
NOTE_LABELS = """<script>
const labels = []
CanvasRenderingContext2D.prototype.fillText = new Proxy(CanvasRenderingContext2D.prototype.fillText,
  { apply: (draw, pen, given) => { labels.push(given[0]); draw.apply(pen, given) } })
const strokes = [], rings = [], pens = CanvasRenderingContext2D.prototype
pens.stroke = new Proxy(pens.stroke,
  { apply: (draw, pen) => { strokes.push([pen.canvas.ariaLabel, pen.strokeStyle]); draw.apply(pen) }
})
pens.arc = new Proxy(pens.arc, { apply: (draw, pen, given) => {
  rings.push(given[0] + given[2] < pen.canvas.width ? "whole" : "cut"); draw.apply(pen, given) } })
</script>"""
MARKUP = "</script><b onclick=x>&"


def data_of(page: str) -> dict[str, Any]:
    found = re.search(r'id="data">(.*?)</script>', page, re.DOTALL)
    assert found is not None
    return json.loads(found[1])


def drawn(page: str, folder: Path, width: int, choice: str = "") -> dict[str, Any]:
    """What the page looks like in a window of this width, after the script ``choice``."""
    if CHROMIUM is None:
        pytest.skip("there is no chromium here; .ci/run installs it")
    path = folder / "page.html"
    framed = folder / "frame.html"
    page = page.replace("<style>", NOTE_LABELS + "<style>", 1)
    forget = "labels.length = strokes.length = rings.length = 0"
    chosen = f'<script>{choice}; {forget}; dispatchEvent(new Event("change"))</script>'
    path.write_text(page.replace("</html>", chosen + COUNT_COLORS + "</html>"), "utf-8")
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
    values = [2 + 3 / (1 + number / 100) for number in numbers]
    learners = [
        {
            "name": f"n{i}{MARKUP}",
            "presence": "1x0" * (rounds // 3) + "1" * (rounds % 3),
            "loss": values,
        }
        for i in range(8)
    ]
    columns = dict.fromkeys(("loss", "rate", "cosine", "quorum", "grace", "sync"), values)
    return {
        "title": MARKUP,
        "about": MARKUP,
        "facts": [[MARKUP, MARKUP]],
        "findings": [MARKUP],
        "table": [[MARKUP], [MARKUP]],
        "state": MARKUP,
        "timeline": [[1.8e9, 3, MARKUP, MARKUP, 12 * MARKUP]],
        "speed_unit": "samples/s",
        "rounds": numbers,
        "times": [1.8e9 + 10 * number for number in numbers],
        "samples": [1000 * (number + 1) for number in numbers],
        "presence_note": MARKUP,
        "learners": learners,
        "metrics": [[MARKUP * 5, values]],
        **columns,
    }


@pytest.mark.parametrize("width", [1400, 390])
@pytest.mark.full_size
def test_a_browser_draws_20000_rounds_on_a_laptop_and_on_a_phone(
    width: int, tmp_path: Path
) -> None:
    """Text of a run stays text, and nothing is wider than the window."""
    page = as_html(long_run(20_000))
    found = drawn(page, tmp_path, width)
    assert len(found["pixels"]) == 6
    assert min(found["pixels"]) > 3
    assert found["wide"] <= found["window"] <= width


@pytest.mark.full_size
def test_the_labels_of_a_narrow_range_differ(tmp_path: Path) -> None:
    metrics = [
        ["a", [20_000 + n for n in range(31)]],
        ["b", [1 + n / 100_000 for n in range(31)]],
    ]
    labels = drawn(as_html(long_run(31) | {"metrics": metrics}), tmp_path, 1400)["labels"]
    assert {"20.010k", "20.020k", "1.0001", "1.0002"} <= set(labels)


@pytest.mark.parametrize(
    ("choice", "ticks"),
    [
        ('axis.value = "rounds"', {"200", "400"}),
        ('axis.value = "samples"', {"200.0k", "400.0k"}),
        ("", {"20 min", "40 min"}),
        ("log.checked = true", {"0.001", "0.01", "0.1"}),
    ],
)
@pytest.mark.one_case
def test_the_axes_follow_the_choice(choice: str, ticks: set[str], tmp_path: Path) -> None:
    data = long_run(600) | {"loss": [10 ** (-number / 150) for number in range(600)]}
    script = f"with (document.forms[0]) {{ {choice} }}"
    assert ticks <= set(drawn(as_html(data), tmp_path, 1400, script)["labels"])


def test_the_last_loss_is_that_of_status(cli):
    history(4, loss=float)
    cli("report run")
    facts = dict(data_of(Path("run.html").read_text("utf-8"))["facts"])
    assert float(facts["training loss"]) == cli("status run --json").json["status"]["loss"] == 2.5


def test_the_page_has_the_figures_of_the_records(cli):
    history(4, learners=lambda number: "ab" if number % 2 else "a", loss=float)
    assert cli("report run").status == 0
    data = data_of(Path("run.html").read_text("utf-8"))
    assert data["rounds"] == data["loss"] == [0, 1, 2, 3]
    assert [(x["name"], x["presence"]) for x in data["learners"]] == [("a", "1111"), ("b", "0101")]
    assert data["rate"] == [8, 8, 12, 12]
    assert data["metrics"] == [["accuracy", [0.5] * 4]]
    assert [name for name, _ in data["facts"] if "AWS" in name] == []
    assert len(data["times"]) == 4
    assert data["samples"] == [80, 240, 320, 480]


@pytest.mark.parametrize(
    ("run", "state"),
    [
        ({"total": 16_000}, "The run is training, and is not finished: 40% done"),
        ({"total": 16_000, "live": ""}, "The run is paused, and is not finished: 40% done"),
        ({"total": 6_000, "live": ""}, "The run is finished"),
    ],
)
def test_the_page_says_whether_the_run_is_finished(run, state, cli):
    history(**run)
    cli("report run")
    assert data_of(Path("run.html").read_text("utf-8"))["state"] == state


def test_the_timeline_has_the_gaps_and_stays_small(cli):
    history(ago=lambda back: 1 + 10 * back + 290 * (back > 5))
    plant(departure_key(DepartureKey(1, "c", "0" * 16, "failed")), b"")
    for number in range(1000):
        name = DepartureKey(2, "spot", f"{number:016x}", "preempted")
        plant(departure_key(name), b"")
    cli("report run")
    data = data_of(Path("run.html").read_text("utf-8"))
    assert len(data["timeline"]) == 300
    assert [1, "c", "failed", ""] in [event[1:] for event in data["timeline"]]
    assert data["timeline"][-1][1:] == [34, "", "gap", "no round was committed for 5 min"]
    assert data["breaks"] == data["learners"][0]["breaks"] == [33.5]
    assert "older events" in data["notes"][0]


def test_the_cosine_is_that_of_the_period(cli):
    history(4, cosine=[0.8, 0.2, 0.8, 0.0].__getitem__)
    cli("report run")
    assert data_of(Path("run.html").read_text("utf-8"))["cosine"] == [0.5, 0.5, 0.4, 0.4]


@pytest.mark.full_size
def test_no_line_bridges_an_absence_and_the_last_commit_has_a_ring(cli, tmp_path):
    history(learners=lambda number: "b" if 10 <= number < 30 or number == 35 else "ab")
    evaluate({2: 3.0, 8: 2.8, 29: 2.5, 38: 2.4}, model="node")
    evaluate({39: 2.25})
    cli("report run")
    found = drawn(Path("run.html").read_text("utf-8"), tmp_path, 1400)
    lines = [["eval_loss", "#4477aa"], ["Training loss", "#4477aa"], ["Training loss", "#ee6677"]]
    assert [found["strokes"].count(line) for line in lines] == [2, 2, 1]
    assert found["rings"] == ["whole"]
    assert "last: 2.25" in found["text"]


def test_no_line_passes_through_a_period_without_values(cli, tmp_path):
    history(
        cosine=lambda number: None if number in (10, 11, 25) else 0.5,
        loss=lambda number: None if 20 <= number < 24 or number == 30 else 2.0,
    )
    cli("report run")
    strokes = drawn(Path("run.html").read_text("utf-8"), tmp_path, 1400)["strokes"]
    charts = [chart for chart, _ in strokes]
    assert charts.count("Agreement") == 2
    assert charts.count("Training loss") == 3 * 2  # of both nodes, and of all
    assert charts.count("accuracy") == 1


def test_a_restart_of_all_nodes_breaks_every_line(cli):
    history(made=lambda number: number % 25 + 1)
    cli("report run")
    assert data_of(Path("run.html").read_text("utf-8"))["breaks"] == [24.5]


@pytest.mark.full_size
def test_a_sample_of_a_long_run_gives_the_figures_of_the_whole(cli, monkeypatch):
    def reported(line):
        assert cli(line).status == 0
        return data_of(Path("run.html").read_text("utf-8"))

    history(600)
    for number in range(30):
        evaluate({20 * number: 1.0}, "grad_norm", model="")
    for number, loss in {99: 3.0, 449: 2.0, 599: 2.5}.items():
        evaluate({number: loss})
    whole = reported("report run")
    table = reported("report run run")["table"]

    monkeypatch.setattr("gradientmail.commands.runs.history.MOST_RECORDS", 150)
    monkeypatch.setattr("gradientmail.commands.runs.history.MOST_BATCHES", 2)
    keys = []
    get = gm.FilesystemMailbox.get
    monkeypatch.setattr(gm.FilesystemMailbox, "get", lambda box, x: keys.append(x) or get(box, x))
    sample = reported("report run")
    assert len(keys) < 165 + len(sample["timeline"])
    assert sample["rounds"] == [*range(50), *range(275, 325), *range(550, 600)]
    assert sample["facts"] == whole["facts"]
    assert set(sample["rate"]) - {None} == {16}
    merged = [data["learners"][0]["merged"] for data in (sample, whole)]
    assert merged == pytest.approx([0.5, 0.5], abs=0.02)
    assert sample["evaluations"][0][1][0]["points"] == [[49.221, 3], [99.553, 2], [149, 2.5]]
    assert (whole["notes"], "150 of its 600 rounds" in sample["notes"][0]) == ([], True)
    assert reported("report run run")["table"] == table


def test_text_from_the_run_is_escaped():
    page = as_html({"title": MARKUP})
    assert MARKUP not in page
    assert data_of(page) == {"title": MARKUP}


@pytest.mark.parametrize("recorded", RECORDED, ids=lambda path: "-".join(path.parts[-2:]))
@pytest.mark.one_case
def test_the_runs_of_releases_get_a_report(recorded, cli):
    assert cli(f"report {recorded / 'run'}").status == 0
    data = data_of(Path("run.html").read_text("utf-8"))
    assert data["rounds"]
    assert (data["times"] is None) == recorded.parent.name.endswith("0.1.0")


def test_the_page_is_written_through_links_and_pipes(recorded, cli):
    Path("link").symlink_to("page")
    os.mkfifo("pipe")
    read = []
    reader = threading.Thread(target=lambda: read.append(Path("pipe").read_bytes()), daemon=True)
    reader.start()
    for name in ("link", "pipe"):
        ended = cli(f"report run -o {name}")
        assert (ended.status, ended.out) == (0, "")
    reader.join()
    assert read == [Path("page").read_bytes()]

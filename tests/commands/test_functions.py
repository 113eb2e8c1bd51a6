"""The commands as functions of the package, also beside a running event loop as in a notebook."""

import asyncio
import html
import re
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import gradientmail as gm

RUN = "runs/<b>one"


def session(address, weights):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, total_samples=10)
    options = {"callbacks": (), "rescue_dir": None, "poll_interval": 0.01, "lease_every": 0.2}
    return gm.Session(weights, address, algorithm=algorithm, **options)


@pytest.fixture
def trained():
    weights = {"w": np.zeros(4, np.float32)}
    with session(RUN, weights) as node:
        for _ in range(10):
            weights["w"] += 1
            node.step(samples=1, loss=0.5)
    return weights["w"]


def without_ages(text):
    return re.sub(r"\S+ \w+ ago", "", text).split()


def test_a_status_has_values_and_displays_as_the_command_prints(trained, cli):
    async def cell():
        return gm.status(Path(RUN))

    status = asyncio.run(cell())
    assert (status.is_finished, status.progress, status.loss, status.problems) == (True, 1, 0.5, [])
    assert status.details["round"] == 4
    *shown, advice = repr(status).splitlines()
    *printed, _ = cli(f"status '{RUN}'").out.splitlines()
    assert without_ages("\n".join(shown)) == without_ages("\n".join(printed))
    eval(advice)
    assert load_file("model.safetensors")["w"].tolist() == trained.tolist()
    assert "<b>" not in status._repr_html_()
    # The page that nbconvert exports gives a bare <pre> the text's font, which shifts the columns.
    assert re.match(r"<pre [^>]*font-family: monospace", status._repr_html_())
    assert html.unescape(re.sub("<.*?>", "", status._repr_html_())) == repr(status)


def test_a_report_holds_the_commands_page_in_a_frame(trained, cli):
    report = gm.report(RUN)
    cli(f"report '{RUN}'")
    assert report.html[:2000] == Path("run.html").read_text("utf-8")[:2000]
    (framed,) = re.findall(r'srcdoc="([^"]*)"', report._repr_html_())
    assert html.unescape(framed) == report.html


def test_a_run_is_forked_listed_stopped_exported_and_deleted(trained, capsys):
    assert gm.fork(RUN, Path("runs/two"), set={"total_samples": 20}) == "runs/two"
    runs = gm.list("runs")
    assert {url: run.progress for url, run in runs.items()} == {RUN: 1, "runs/two": 0.5}
    assert [line.split()[0] for line in repr(runs).splitlines()] == ["run", RUN, "runs/two"]
    assert "after round 3" in gm.stop("runs/two", at_round=3)
    assert gm.status("runs/two").details["stop"] == ("round", 3)
    gm.stop("runs/two", cancel=True)
    assert gm.status("runs/two").details["stop"] is None
    path = gm.export("runs/two", "out")
    assert load_file(path / "model.safetensors")["w"].tolist() == trained.tolist()
    gm.delete(RUN)
    assert [*gm.list("runs")] == ["runs/two"]
    assert capsys.readouterr().out == ""


def test_a_run_with_a_live_node_is_not_deleted():
    with session(RUN, {"w": np.zeros(4, np.float32)}):
        with pytest.raises(gm.GradientMailError, match=re.escape(f"gm.stop({RUN!r})")):
            gm.delete(RUN)
        assert not gm.status(RUN).is_finished


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: gm.fork(RUN, "new"), "add new_job=True.*set={'total_samples': N}"),
        (lambda: gm.fork(RUN, "new", round=-1), "round must be"),
        (lambda: gm.export(RUN, "out", best=True, round=1), "only one"),
        (lambda: gm.export(RUN, "s3://bucket/out"), "local path"),
        (lambda: gm.stop(RUN, node="a", at_round=9), "node= stops"),
        (lambda: gm.stop(RUN, cancel=True, at_round=9), "only one"),
        (lambda: gm.report(RUN, metric="loss"), "metric= compares"),
    ],
)
def test_a_wrong_call_is_refused_in_the_words_of_python(trained, call, words):
    with pytest.raises(ValueError, match=words):
        call()
    assert [path.name for path in Path().iterdir()] == ["runs"]


def test_a_star_import_leaves_the_builtin_list_alone():
    names = {"status": 200}
    exec("from gradientmail import *", names)
    assert (names["status"], "list" in names) == (200, False)

"""What a node writes to standard error if the program has set up no logging."""

import asyncio
import logging
import re
import signal
import sys

import pytest
from tests.session.models import QUICK, Events, net
from tests.session.ranks.launch import until

import gradientmail as gm
from gradientmail import events
from gradientmail.commands import main
from gradientmail.core.syncer import run_discovery
from gradientmail.events import reporting
from gradientmail.features.diagnostics import progress

pytestmark = pytest.mark.usefixtures("patient_sessions")

LOGGER = logging.getLogger("gradientmail")


@pytest.fixture
def untouched(monkeypatch):
    """The handlers of pytest are out of reach."""
    monkeypatch.setattr(LOGGER, "parent", logging.RootLogger(logging.WARNING))
    yield
    LOGGER.setLevel(logging.NOTSET)


def node(store, name="a", **options):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True, total_samples=60)
    return gm.Session(net(), store, algorithm=algorithm, learner_id=name, **QUICK | options)


def train(session):
    for _ in session.batches([None]):
        session.step(samples=10)


@pytest.mark.usefixtures("untouched")
def test_a_healthy_node_prints_only_a_few_lines(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(run_discovery, "FIRST_REPORT_SECONDS", 1000.0)
    monkeypatch.setattr(progress, "FIRST_SECONDS", 1000.0)
    with node(tmp_path, "b", callbacks=()), node(tmp_path) as session:
        train(session)
    shown = capsys.readouterr()
    lines = [line for line in shown.err.splitlines() if line.startswith("gradientmail: ")]
    *first, last = sorted(lines, key=lambda line: "left" in line)
    assert sorted(line.split()[1:3] for line in first) == [["a", "joined"], ["b", "is"]]
    assert str(tmp_path) in "".join(first)
    assert [part for part in ("6 steps", "100%") if part not in last] == []
    assert len(last) < 100
    assert shown.out == ""


@pytest.mark.usefixtures("untouched")
def test_a_node_says_who_has_left_and_how_far_the_run_is(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress, "FIRST_SECONDS", 0.0)
    with node(
        tmp_path, callbacks=[events.log_events, seen := Events()], lease_timeout=1
    ) as session:
        with node(tmp_path, "b", callbacks=()):
            until(lambda: seen.of(events.LearnerAppeared))
        until(lambda: seen.of(events.LearnerLeft))
        train(session)
    shown = capsys.readouterr().err
    assert "gradientmail: b left the run: stopped\n" in shown
    assert "gradientmail: 33% done" in shown
    assert "session.step" not in shown


@pytest.mark.parametrize("verbose", [False, True])
def test_the_progress_line_fits_100_columns_and_has_details_only_under_v(
    verbose, capsys, monkeypatch
):
    monkeypatch.setattr(reporting._terminal, "level", logging.INFO if verbose else reporting.STORY)
    progress = events.TrainingProgress(
        round=1_234_567,
        learners=128,
        loss=0.0001234,
        samples_per_second=12_345_678,
        own_samples_per_second=123_456,
        exchange_share=0.123,
        period=1200,
        limit="the price of egress",
        progress=0.99,
        seconds_left=119 * 60,
    )
    events.log_events(progress)
    line = capsys.readouterr().err.strip()
    assert (len(line) <= 100) != verbose
    assert "99% done, 119 min left; 128 nodes, 12,345,678 samples/s" in line
    assert ("1,200 steps, limited by the price of egress" in line) == verbose


@pytest.mark.usefixtures("untouched")
def test_messages_show_a_folder_as_it_was_typed(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node("runs/first").close()
    shown = capsys.readouterr().err
    assert "created the run in runs/first: " in shown
    assert "a joined the run in runs/first before" in shown


@pytest.mark.parametrize(
    "url",
    [
        "s3://bucket/a/b",
        "s3://bucket/a?endpoint=http://127.0.0.1:1",
        "gs://bucket/a",
        "az://container/a?account=me",
        "ssh://me@127.0.0.1:1/~/a",
    ],
)
def test_messages_show_a_url_as_it_was_typed(url):
    assert reporting.shown_address(gm.open_mailbox(url, create=False)) == url


@pytest.mark.usefixtures("untouched")
def test_in_a_terminal_a_line_takes_the_place_of_the_bar(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    events.log_events(events.LearnerLeft(learner="b"))
    LOGGER.warning("careful")
    erase = "\r\x1b[K"
    expected = f"{erase}gradientmail: b left the run\n{erase}gradientmail: careful\n"
    assert capsys.readouterr().err == expected


@pytest.mark.skipif(sys.platform != "linux", reason="only there /dev/fd opens a file anew")
@pytest.mark.usefixtures("untouched")
def test_in_a_file_a_line_ends_the_bars_and_leaves_none_empty(tmp_path, monkeypatch):
    with (tmp_path / "log").open("w") as log:
        monkeypatch.setattr(sys, "stderr", log)
        LOGGER.warning("one")
        log.write("\r 10%")
        LOGGER.warning("two")
        LOGGER.warning("three")
    expected = b"gradientmail: one\n\r 10%\ngradientmail: two\ngradientmail: three\n"
    assert (tmp_path / "log").read_bytes() == expected


def test_the_last_event_has_the_speed_of_the_run_beside_that_of_the_node(tmp_path):
    """Only the session's own time counts: not the 20 samples before it."""
    with node(tmp_path, "b") as early:
        early.step(samples=20)
    with node(tmp_path, callbacks=[seen := Events()]) as session:
        session.step(samples=5)
        session.step(samples=5)  # it waits for the commit
        with node(tmp_path, "c") as other:
            other.step(samples=20)
    (closed,) = seen.of(events.Closed)
    assert closed.samples_per_second == pytest.approx(3 * closed.own_samples_per_second)
    assert re.search(r"samples/s \(\S+ here\)", str(closed))


@pytest.mark.usefixtures("untouched")
@pytest.mark.parametrize("setup", ["handler", "level", "callbacks"])
def test_a_program_that_has_set_up_its_own_reporting_gets_no_lines(setup, capsys, monkeypatch):
    if setup == "handler":
        monkeypatch.setattr(LOGGER, "handlers", [logging.NullHandler()])
    elif setup == "level":
        LOGGER.setLevel(logging.ERROR)
    with node(gm.MemoryMailbox(), **{"callbacks": ()} if setup == "callbacks" else {}) as session:
        train(session)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("reason", ["finished", "stopped", "signal", "program"])
def test_the_last_event_says_why_the_node_has_left(reason, tmp_path):
    with node(tmp_path, callbacks=[seen := Events()], stop_on=[signal.SIGUSR1]) as session:
        session.step(samples=1)
        if reason == "signal":
            signal.raise_signal(signal.SIGUSR1)
        elif reason == "stopped":
            main(["stop", str(tmp_path), "--at-round", "0"])
            session.step(samples=1)
            until(lambda: session.stopping)
        elif reason == "finished":
            train(session)
    (closed,) = seen.of(events.Closed)
    assert (closed.reason, closed.steps) == (reason, {"finished": 7, "stopped": 2}.get(reason, 1))
    assert bool(seen.of(events.RunUnfinished)) == (reason == "program")


def test_a_slow_first_upload_and_a_slow_close_show_how_far_they_are(monkeypatch):
    class Slow(gm.MemoryMailbox):
        async def put_if_absent(self, key, data):
            while key.startswith("blobs/init/001") and not sent():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            while key == "rounds/0000000001.json" and 1 not in left():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            return await super().put_if_absent(key, data)

    def sent():
        return {(x.sent_bytes, x.total_bytes) for x in seen.of(events.Uploading) if x.sent_bytes}

    def left():
        return [event.rounds_left for event in seen.of(events.Closing)]

    monkeypatch.setattr(run_discovery, "FIRST_REPORT_SECONDS", 0.02)
    algorithm = gm.DiLoCo(100, 2, flush_on_close=True)
    seen = Events()
    with gm.Session(net(), Slow(), algorithm=algorithm, callbacks=[seen], **QUICK) as session:
        session.step(samples=1)
    done, total = min(sent())
    assert 0 < done < total
    assert left() == sorted(left(), reverse=True)
    assert (max(left()) <= 2, left()[-1]) == (True, 1)

"""How the commands show nodes that have left, and treat their records."""

import asyncio
import re
import shlex
import time
from pathlib import Path

import pytest
from tests.commands.histories import history, lease, plant
from tests.commands.test_report import MARKUP, data_of, drawn
from tests.session.test_departures import fail

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Beat
from gradientmail.features.admission.keys import SETTINGS
from gradientmail.features.departures.causes import LEFT_LOOP
from gradientmail.features.departures.keys import (
    DEPARTURES,
    DepartureKey,
    JournalKey,
    departure_key,
)
from gradientmail.features.departures.node_histories import histories_of, successors_of
from gradientmail.features.departures.records import Departure, write_departure
from gradientmail.features.job.keys import stop_key
from gradientmail.node.records import ExtendedExchange, ExtendedManifest

TOKEN = "0" * 16


def depart(learner, reason, detail="", run_id=None):
    exchange = ExtendedExchange(gm.FilesystemMailbox("run"))
    manifest = ExtendedManifest.from_bytes(Path("run", layout.MANIFEST).read_bytes())
    exchange.run_id = run_id or manifest.run_id
    departure = Departure(learner, reason, 3, TOKEN, detail, time.time() - 600)
    asyncio.run(write_departure(exchange, departure))


def test_status_list_and_report_show_why_nodes_have_left(cli):
    history(live="a")
    depart("b", "stopped", "Ctrl-C")
    depart("c", "preempted", "SIGTERM")
    depart("d", "failed", "KeyError: 'x'")
    ended = cli("status run")
    rows = [line.split()[:3] for line in ended.out.splitlines() if re.match(r"\w  ", line)]
    assert [row[:2] for row in rows] == [
        ["a", "live"],
        ["b", "stopped"],
        ["c", "preempted"],
        ["d", "failed"],
    ]
    assert ended.status == 1
    assert "PROBLEM  Node d failed 10 min ago: KeyError: 'x'." in ended.out
    assert "1 (1 failed, 1 preempted)" in cli("list").out
    cli("report run")
    timeline = data_of(Path("run.html").read_text("utf-8"))["timeline"]
    assert timeline[-1][1:] == [3, "d", "failed", "KeyError: 'x'"]


def test_a_loop_that_may_have_crashed_is_not_called_fine(cli):
    history()
    depart("c", *LEFT_LOOP)
    ended = cli("status run")
    assert (ended.status, "nothing is wrong" in ended.out) == (0, False)
    assert LEFT_LOOP.detail in ended.out
    assert "c: check its log" in ended.out


def test_the_advice_can_be_pasted(cli):
    history()
    depart("c", "failed")
    Path("run").rename("my run's")
    status = "status " + shlex.quote("my run's")
    (advice,) = [line for line in cli(status).out.splitlines() if "gradientmail" in line]
    assert cli(advice.replace("gradientmail", "", 1)).status == 0
    assert cli(status).status == 0


def test_a_recorded_text_stays_text_in_the_terminal(cli):
    history()
    depart("c", "failed", "\x1b[2Jcleared\nnothing is wrong" + "x" * 1000)
    assert cli("status run").out.splitlines()[1].split(": ")[1].startswith("?[2Jcleared. ")


@pytest.mark.full_size
def test_a_recorded_text_stays_text_in_the_page(cli, tmp_path):
    history()
    depart("c", "failed", MARKUP)
    cli("report run")
    assert MARKUP in drawn(Path("run.html").read_text("utf-8"), tmp_path, 1400)["text"]


@pytest.mark.parametrize(("token", "is_problem"), [(TOKEN, True), ("another", False)])
def test_only_the_lease_of_another_process_shows_that_a_node_is_back(token, is_problem, cli):
    history(live="a")
    depart("b", "failed")
    plant(layout.beat_key("b", 1), Beat(token, at=time.time()).to_bytes())
    assert cli("status run").status == is_problem


def test_the_record_of_an_earlier_run_is_ignored_and_a_damaged_one_is_not(cli):
    history()
    depart("c", "failed", run_id="earlier")
    assert cli("status run").status == 0
    plant(departure_key(DepartureKey(3, "d", TOKEN, "failed")), b"\xff")
    assert cli("status run --json").json["problems"][0].startswith("Node d failed. ")


def test_many_failures_take_few_lines_and_few_requests(cli, monkeypatch):
    history()
    for number in range(200):
        depart(f"spot-{number}", "failed")
    keys = []
    get = gm.FilesystemMailbox.get
    monkeypatch.setattr(gm.FilesystemMailbox, "get", lambda box, x: keys.append(x) or get(box, x))
    lines = cli("status run").out.splitlines()
    assert "195 more nodes failed" in lines[11]
    assert len(lines) < 45
    assert len([key for key in keys if key.startswith(DEPARTURES)]) == 20


def test_list_and_status_agree_that_a_run_was_stopped(cli):
    history(live="", total=10**6)
    plant(stop_key("round", 38), b"{}")
    assert "stopped early" in cli("status run").out
    assert cli("list --json").json[0]["state"] == "stopped early"
    lease("a")
    assert cli("list --json").json[0]["state"] == "training"


@pytest.mark.usefixtures("patient_sessions")
def test_verify_fork_and_delete_know_the_records(cli):
    fail("run", "a", KeyError())
    plant(f"{SETTINGS}{'0' * 12}.json", b"{}")
    assert "ignores" not in cli("verify run").out
    assert cli("fork run fork --set total_samples=200k").status == 0
    forked = cli("status fork --json").json["status"]
    assert (forked["options"]["total_samples"], forked["learners"]) == (200_000, [])
    assert (cli("status fork").status, forked["phase"]) == (0, "new")
    assert cli("delete run --yes").status == 0
    assert not Path("run").exists()


@pytest.mark.parametrize(("last", "status"), [("stopped", 0), ("preempted", 1)])
def test_a_run_without_a_length_is_paused_if_its_last_node_was_preempted(last, status, cli):
    history(live="")
    depart("a", "preempted")
    plant(departure_key(DepartureKey(40, "b", TOKEN, last)), b"")
    assert cli("status run").status == status


def test_a_process_that_failed_before_recording_its_join_is_followed_by_the_next():
    failure = DepartureKey(0, "b", "1" * 16, "failed")
    stop = DepartureKey(0, "b", TOKEN, "stopped")
    join = JournalKey(0, 1, "b", "joined", TOKEN)
    assert histories_of([join], [stop, failure], {})["b"].departure == stop


@pytest.mark.parametrize("first", ["failed", "silent"])
@pytest.mark.parametrize("later", ["preempted", "stopped"])
def test_a_new_node_replaces_a_dead_one_before_one_that_has_left_since(first, later):
    departures = [DepartureKey(3, "b", TOKEN, "failed")] if first == "failed" else []
    departures.append(DepartureKey(5, "c", "1" * 16, later))
    silent = {"b": (3, 1)} if first == "silent" else {}
    joins = [JournalKey(8, 0, name, "joined", name * 16) for name in "de"]
    assert successors_of(joins[:1], departures, silent) == {"b": "d"}
    assert successors_of(joins, departures, silent).get("c") == {"preempted": "e"}.get(later)


def test_a_new_node_replaces_the_last_of_the_nodes_that_have_failed_before_it():
    failures = [DepartureKey(n, f"pod-{n}", str(n) * 16, "failed") for n in (3, 5, 9)]
    join = JournalKey(8, 0, "new", "joined", TOKEN)
    assert successors_of([join], failures, {}) == {"pod-5": "new"}

"""``gradientmail status --wait``: when it returns, and with which exit status."""

import asyncio
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import history, lease, plant
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Beat
from gradientmail.features.job.keys import END
from gradientmail.features.job.seals import SEAL


@pytest.fixture
def wait(cli, monkeypatch):
    """``wait(happen)`` returns the exit status, and the seconds that the command has waited.

    No time passes. Instead, ``happen(seconds)`` is called after each pause between two polls.
    """

    def call(happen=lambda _: None, flags=""):
        waited = 0

        async def sleep(seconds, real=asyncio.sleep):
            nonlocal waited
            if seconds >= 2:  # a retry pauses for less
                waited += seconds
                assert waited < 20_000
                happen(waited)
            await real(0)

        monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.0001)
        monkeypatch.setattr(asyncio, "sleep", sleep)
        return cli(f"status --wait run {flags}").status, waited

    return call


def finish():
    plant(END, b"{}")
    plant(layout.round_key(40), SEAL)
    for name in "ab":
        shutil.rmtree(f"run/leases/{name}", ignore_errors=True)


def beat(seconds, name="a"):
    """A heartbeat from a clock that is an hour behind."""
    plant(layout.beat_key(name, int(seconds)), Beat(at=time.time() - 3600).to_bytes())


def test_it_waits_for_a_run_that_does_not_exist_yet(wait):
    def happen(seconds):
        if seconds == 5000:
            Path("later").rename("run")
        if seconds == 5100:
            finish()

    history(total=16_000)
    Path("run").rename("later")
    assert wait(happen) == (0, 5100)


@pytest.mark.parametrize("has_merger", [False, True])
def test_it_waits_for_the_first_node_of_a_fork(has_merger, wait, cli):
    gm.Session({"w": np.zeros(3, np.float32)}, "parent", **QUICK).close()
    cli("fork parent run --set total_samples=100")
    if has_merger:
        lease("merge--1")
    assert wait(lambda seconds: seconds == 5000 and lease("a")) == (3, 5000 + 120 + 600)


@pytest.mark.parametrize(
    ("run", "flags", "expected"),
    [
        ({"total": 16_000, "live": ""}, "", (3, 600)),
        ({"total": 16_000, "live": ""}, "--patience 60", (3, 60)),
        ({"total": 16_000}, "", (3, 120 + 600)),  # the nodes were killed
        ({"total": None, "live": ""}, "", (0, 600)),
        ({"total": None}, "", (3, 120 + 600)),
        ({"total": 6_000, "live": ""}, "", (0, 600)),  # no node has closed the last round
    ],
)
def test_without_nodes_it_ends_after_its_patience(run, flags, expected, wait):
    history(**run)
    assert wait(flags=flags) == expected


def test_a_finished_run_is_awaited_until_its_model_is_final(wait):
    history(total=6_000, live="")
    assert wait(lambda seconds: seconds == 50 and finish()) == (0, 50)


def test_a_lease_that_a_killed_node_has_left_only_delays_the_end(wait):
    history(total=16_000)
    finish()
    lease("killed")
    assert wait(lambda seconds: beat(seconds, "merge--1")) == (0, 120)


def test_it_outlasts_a_restart_and_an_outage(wait, monkeypatch):
    async def away(*_, **__):
        raise gm.MailboxUnavailable("connection refused")

    def happen(seconds):
        if seconds == 500:
            lease("a")
        elif seconds == 600:
            monkeypatch.setattr(gm.FilesystemMailbox, "list", away)
        elif seconds == 2000:
            monkeypatch.setattr(gm.FilesystemMailbox, "list", listing)
        elif seconds == 2500:
            finish()

    listing = gm.FilesystemMailbox.list
    history(total=16_000, live="")
    assert wait(happen) == (0, 2500)


def test_heartbeats_without_rounds_and_an_endless_outage_end_it_after_an_hour(wait, monkeypatch):
    async def away(*_, **__):
        raise gm.MailboxUnavailable("connection refused")

    history(total=16_000)
    assert wait(beat) == (3, 3600)
    assert wait(lambda _: monkeypatch.setattr(gm.FilesystemMailbox, "list", away)) == (3, 3600)


def test_a_live_run_costs_two_listings_a_poll(wait, monkeypatch):
    def counted(name):
        method = getattr(gm.FilesystemMailbox, name)
        return lambda *given, **named: calls.append(name) or method(*given, **named)

    def happen(seconds):
        Path("run", layout.claim_key(40, int(seconds) + 1)).write_bytes(b'{"learner":"a"}')
        counts.append(len(calls))
        if seconds == 4000:
            finish()

    calls, counts = [], []
    history(total=16_000)
    for name in ("get", "list"):
        monkeypatch.setattr(gm.FilesystemMailbox, name, counted(name))
    assert wait(happen) == (0, 4000)
    assert calls[counts[0] : counts[-1]] == ["list"] * 2 * 399


def test_keys_that_never_worked_end_it_at_once(wait, monkeypatch):
    async def refuse(*_):
        raise gm.MailboxRefused("AccessDenied")

    history()
    monkeypatch.setattr(gm.FilesystemMailbox, "get", refuse)
    assert wait() == (1, 0)


def test_a_damaged_manifest_or_a_deleted_run_ends_it(wait):
    history(total=16_000)
    assert wait(lambda _: [shutil.rmtree(path) for path in Path("run").glob("*/")]) == (3, 600)
    plant(layout.MANIFEST, b"")
    assert wait() == (1, 0)


@pytest.mark.parametrize(("first", "second", "status"), [(None, 16_000, 3), (16_000, 6_000, 0)])
def test_it_judges_the_run_that_has_replaced_a_deleted_one(first, second, status, wait):
    def happen(seconds):
        if seconds == 100:
            shutil.rmtree("run")
            Path("run").mkdir()
        if seconds == 200:
            Path("second").replace("run")

    history(total=second, live="")
    Path("run").rename("second")
    history(total=first, live="")
    assert wait(happen)[0] == status


def test_a_run_without_a_length_is_not_finished_by_its_deletion(wait):
    def empty(_):
        shutil.rmtree("run")
        Path("run").mkdir()

    history()
    assert wait(empty) == (3, 600)

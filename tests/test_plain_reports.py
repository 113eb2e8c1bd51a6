"""Reports stay short, name the way out, and raise no false alarm."""

import asyncio
import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
from tests.node.worlds import World, happened

import gradientmail as gm
from gradientmail import events
from gradientmail.commands import main
from gradientmail.events import reporting
from gradientmail.mailbox.filesystem.os_errors import translate
from gradientmail.testing.virtual_time import run_virtual


@pytest.mark.parametrize(
    "make",
    [
        lambda n: events.ParametersNotFinite(tensors=("w",), round=n, again=True),
        lambda n: events.ParametersOutOfRange(tensors=("w",), round=n),
        lambda n: events.SnapshotRejected(round=n, learner="b", reason="stale", detail=f"at {n}"),
        lambda n: events.StoreUnavailable(operation="get", error=f"'a/{n}'", retry_seconds=n),
        lambda n: events.TaskFailed(task="sweep", error=f"blobs/{n} is locked", round=n),
    ],
)
def test_repetitions_reach_callbacks_but_do_not_flood_the_log(make, caplog):
    heard = []
    announce = reporting.Announcer((events.log_events, heard.append, lambda _: 1 / 0))
    for number in range(100):
        announce(make(number))
    assert (len(heard), len(caplog.records)) == (100, 2 * 7)
    assert caplog.messages[-2] == f"{make(63)} (31 similar lines omitted)"


def test_new_and_rare_warnings_are_always_logged(caplog):
    log = reporting.EventLog(lambda: now)
    for turn in range(3):
        now = turn * reporting.QUIET_SECONDS
        for learner in ("n1", "n2", "n3"):
            log(events.LearnerLost(learner=learner))
    assert len(caplog.records) == 9


def test_an_unreadable_folder_is_named_unless_it_is_hidden(tmp_path, monkeypatch):
    def scandir(path, real=os.scandir):
        if str(path).endswith("private/"):
            raise PermissionError(errno.EACCES, "denied", path)
        return real(path)

    box = gm.open_mailbox(tmp_path)
    monkeypatch.setattr(os, "scandir", scandir)
    (tmp_path / ".private").mkdir()
    assert not asyncio.run(box.list(""))
    (tmp_path / "private").mkdir()
    for prefix, named in ("", "/private"), (".private/", "/.private"):
        with pytest.raises(PermissionError, match=named):
            asyncio.run(box.list(prefix))


def test_defaults_make_room_for_given_options():
    assert gm.DiLoCo(in_flight=10) == gm.DiLoCo(100, 10, 10)
    assert gm.DiLoCo(fragments=128) == gm.DiLoCo(128, 128, 2)
    with pytest.raises(ValueError, match="in_flight=5 must be at most sync_every=3"):
        gm.DiLoCo(3, in_flight=5)
    assert type(gm.DiLoCo().sync_every) is int
    with pytest.raises(ValueError, match="in_flight=None"):
        replace(gm.DiLoCo(), fragments=1)
    assert replace(gm.DiLoCo(), fragments=1, in_flight=None) == gm.DiLoCo(fragments=1)


def test_a_denied_folder_is_told_the_mode_for_groups():
    assert "2770" in str(translate(OSError(errno.EACCES, ""), "putting", "run"))


def test_a_crowd_of_silent_leases_stops_counting_after_three_rounds():
    async def run():
        world, beat = World(gm.DiLoCo(2, 2)), b'{"after":[],"token":"x"}'
        for number in range(10):
            world.archive.plant(f"leases/spot-{number}/0000000001.json", beat)
        node = world.node("a", lease_timeout=1000.0)
        await node.join()
        assert node.handoff.live == 11
        await node.train(30)
        assert node.handoff.live == 1
        world.archive.plant("leases/spot-3/0000000002.json", beat)
        await node.train(15)
        assert node.handoff.live == 2
        assert not happened(node, events.LearnerLost)
        await node.close()

    run_virtual(run, limit_seconds=2000)


def test_deltas_of_one_element_are_not_called_parallel(tmp_path, capsys):
    heard, models = [], {name: {"w": np.zeros(1, "f")} for name in "ab"}
    options = {"algorithm": gm.DiLoCo(1, quorum_size=2, overlap_steps=0), "poll_interval": 0.01}
    sessions = [
        gm.Session(model, tmp_path, learner_id=name, callbacks=[heard.append], **options)
        for name, model in models.items()
    ]

    def train(session):
        with session:
            for _ in range(10):
                models[session.learner_id]["w"] += 1
                session.step(samples=1)

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, sessions))
    main(["status", str(tmp_path)])
    assert "direction" not in capsys.readouterr().out
    assert not [event for event in heard if isinstance(event, events.DeltasParallel)]


def test_a_folder_opens_though_the_locale_cannot_spell_it(tmp_path):
    folder = tmp_path / "läuf"
    program = f"""
import asyncio, gradientmail as gm
asyncio.run(gm.open_mailbox({folder.as_uri()!a}).put_if_absent("a", b"1"))
box = gm.FilesystemMailbox({str(folder)!a})
print(*asyncio.run(box.list("")))
asyncio.run(box.put_if_absent(chr(228), b"1"))
print(ascii(asyncio.run(box.list(chr(228)))))
"""
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=env, capture_output=True, text=True, check=False
    )
    assert done.stdout == "a\n['\\xe4']\n", done.stderr
    assert (folder / "a").exists()
    assert (folder / "ä").exists()


def test_a_thousand_stale_leases_do_not_fill_a_line():
    dead = tuple(f"n{number}" for number in range(1000))
    waits = events.RoundWaits(
        round=1, seconds=30, accepted=("a",), rejected=(), missing=dead, quorum_size=2
    )
    for event in waits, events.LeaseRenewed(beat=2, live=dead):
        assert "n8, n9 and 990 more" in str(event)

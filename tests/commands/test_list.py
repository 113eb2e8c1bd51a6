"""``gradientmail list``: which runs lie below a folder, and how far each has come."""

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.commands.histories import history, lease, plant
from tests.promises.test_recorded_programs import every_run

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.features.job.keys import END
from gradientmail.mailbox.browsing import url_below


def move_run(to):
    Path(to).parent.mkdir(parents=True, exist_ok=True)
    Path("run").rename(to)


def test_each_run_has_its_state_and_progress(cli):
    history(total=16_000)  # 6,400 samples
    lease("merge--1")
    move_run("runs/a")
    history(total=6_000, live="")
    move_run("runs/a/fork")
    history(3, live="")
    lease("killed", ago=200)
    move_run("runs/deep/er/b")
    history(total=16_000, live="")
    plant(END, b"{}")
    move_run("runs/ended")
    plant(layout.claim_key(None, 1), b'{"learner":"a"}')
    lease("a")
    move_run("runs/new")
    history(3, live="")
    Path("run", layout.MANIFEST).unlink()
    move_run("runs/torn")
    for name in (layout.MANIFEST, "blobs/init/notes.txt", "rounds/1.json"):
        plant(name, b"{}")
    move_run("runs/website")

    listed = cli("list runs --json").json
    assert [(x["url"], x["state"], x["nodes"], x["progress"], x["round"]) for x in listed] == [
        ("runs/a", "training", ["a", "b"], 0.4, 39),
        ("runs/a/fork", "finished", [], 1, 39),
        ("runs/deep/er/b", "idle", [], None, 2),
        ("runs/ended", "finished", [], 0.4, 39),
        ("runs/new", "starting", ["a"], None, None),
        ("runs/torn", "unreadable", [], None, None),
    ]
    _, first, *_ = cli("list").out.splitlines()
    assert first.split()[:5] == ["./runs/a", "training", "2", "40%", "39"]
    assert [x["url"] for x in cli("list runs/a --json").json] == ["runs/a", "runs/a/fork"]
    assert cli("list runs/website --json").json == []


@every_run
def test_the_size_is_near_that_of_the_files(recorded, cli):
    files = [path for path in (recorded / "run").rglob("*") if path.is_file()]
    (listed,) = cli(f"list {recorded / 'run'} --json").json
    assert listed["stored_bytes"] == pytest.approx(sum(x.stat().st_size for x in files), rel=0.2)


def test_the_rounds_of_a_long_run_are_neither_listed_nor_read(cli, monkeypatch):
    history(300)
    touched = []
    get = gm.FilesystemMailbox.get
    list_keys = gm.FilesystemMailbox.list

    async def listing(box, prefix, after=""):
        keys = await list_keys(box, prefix, after=after)
        touched.extend(keys)
        return keys

    monkeypatch.setattr(
        gm.FilesystemMailbox, "get", lambda x, key: touched.append(key) or get(x, key)
    )
    monkeypatch.setattr(gm.FilesystemMailbox, "list", listing)
    assert cli("list --json").json[0]["round"] == 299
    assert len(touched) < 36


def test_a_store_with_only_the_four_operations_is_searched_too(recorded, cli):
    store = gm.open_mailbox("memory://several")
    for path in recorded.rglob("*.*"):
        for folder in ("a", "b/c"):
            key = f"{folder}/{path.relative_to(recorded)}"
            asyncio.run(store.put_if_absent(key, path.read_bytes()))
    listed = cli("list memory://several --json").json
    assert [(x["url"], x["round"]) for x in listed] == [
        ("memory://several/a", 8),
        ("memory://several/b/c", 8),
    ]


def test_an_unreadable_folder_hides_no_other_run(recorded, cli, monkeypatch):
    shutil.copytree(recorded, "private/run")
    folders = gm.FilesystemMailbox.folders

    async def guarded(box, prefix):
        if prefix == "private/":
            raise PermissionError("not yours")
        return await folders(box, prefix)

    monkeypatch.setattr(gm.FilesystemMailbox, "folders", guarded)
    ended = cli("list --json")
    assert ([x["url"] for x in ended.json], "private" in ended.err) == (["./run"], True)


@pytest.mark.parametrize(
    ("url", "below"),
    [
        ("runs/", "runs/a b/50%"),
        ("file:///runs", "file:///runs/a%20b/50%25"),
        ("s3://bucket?region=auto", "s3://bucket/a%20b/50%25?region=auto"),
        ("gs://bucket/runs/", "gs://bucket/runs/a%20b/50%25"),
    ],
)
def test_the_address_of_a_listed_run_can_be_passed_on(url, below):
    assert url_below(url, "a b/50%") == below

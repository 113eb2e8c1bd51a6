"""The commands on damaged runs, with unusual outputs, and in other locales."""

import asyncio
import errno
import io
import os
import re
import shutil
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from gradientmail import FilesystemMailbox
from gradientmail.commands import doctor, main, status
from gradientmail.commands.checks import Examination
from gradientmail.commands.examining import cleaned
from gradientmail.exchange import layout
from gradientmail.operations import bill

WRITERS = [("export", "run"), ("report", "run", "-o")]


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(Path(__file__).parents[1] / "golden/f32-default", tmp_path / "run")


@pytest.mark.parametrize("line", ["status run", "report run", "export run out", "stop run"])
def test_a_lost_manifest_is_named(run, line, capsys):
    (run / layout.MANIFEST).unlink()
    assert main(line.split()) == 1
    assert "manifest.json is gone" in "".join(capsys.readouterr())


def test_status_prints_json_for_a_damaged_manifest(run, capsys):
    (run / layout.MANIFEST).write_text("")
    assert main(["status", "run", "--json"]) == 1
    assert '"problems": ["manifest.json' in capsys.readouterr().out


def test_stale_leases_do_not_fill_the_screen(run, capsys):
    for number in range(200):
        beat = run / layout.beat_key(f"gone-{number}", 1)
        beat.parent.mkdir(parents=True)
        beat.write_text("{}")
    main(["status", "run"])
    out = capsys.readouterr().out
    assert out.count("\n") < 40
    assert "--json lists all" in out


def test_the_report_counts_damaged_records(run):
    (run / layout.round_key(0)).unlink()
    (run / layout.round_key(1)).write_text("")
    assert main(["report", "run"]) == 0
    assert "2 records missing or damaged" in Path("run.html").read_text("utf-8")


def test_the_report_is_written_through_links_and_pipes():
    Path("link").symlink_to("page")
    os.mkfifo("pipe")
    read = []
    reader = threading.Thread(target=lambda: read.append(Path("pipe").read_bytes()), daemon=True)
    reader.start()
    assert main(["report", "run", "-o", "link"]) == main(["report", "run", "-o", "pipe"]) == 0
    assert Path("pipe").is_fifo()
    reader.join()
    assert read == [Path("page").read_bytes()]


@pytest.mark.parametrize("command", WRITERS)
def test_a_bucket_is_no_output(command, capsys):
    with pytest.raises(SystemExit):
        main([*command, "s3://bucket/out"])
    assert "local path" in capsys.readouterr().err


@pytest.mark.parametrize("command", WRITERS)
def test_an_unwritable_folder_is_named(command, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "access", lambda *_, **__: False)  # root may write anywhere
    assert main([*command, "out"]) == 1
    assert f"{tmp_path}: this user cannot write" in capsys.readouterr().err


@pytest.mark.parametrize("out", ["folder.safetensors", "run/manifest.json/a/b"])
def test_errors_name_no_temporary_file(out, capsys):
    Path("folder.safetensors").mkdir()
    assert main(["export", "run", out])
    assert ".gradientmail-export" not in capsys.readouterr().err


def test_closed_streams_are_no_error(monkeypatch):
    monkeypatch.setattr(sys, "stdout", None)
    monkeypatch.setattr(sys, "stderr", None)
    assert main(["report", "run"]) == 0


def test_a_path_is_printed_as_typed_in_the_c_locale(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "ascii"))
    main(["report", "run", "-o", "ä".encode().decode("ascii", "surrogateescape")])
    assert sys.stdout.buffer.getvalue().startswith("ä:".encode())


def test_the_doctor_does_not_wait_to_clean_a_store_that_it_never_reached():
    box = AsyncMock()
    assert asyncio.run(cleaned(Examination((box, box)))) == ()
    assert not box.mock_calls


@pytest.mark.parametrize(
    ("line", "seconds"),
    [("--watch run", 10), ("run --watch", 10), ("--watch 2 run", 2), ("--watch run --json", 10)],
)
def test_watch_may_stand_before_the_url(line, seconds, monkeypatch, capsys):
    clock = Mock(time=lambda: 0.0, sleep=Mock(side_effect=KeyboardInterrupt))
    monkeypatch.setattr("gradientmail.commands.status.time", clock)
    assert main(["status", *line.split()]) == 130
    clock.sleep.assert_called_once_with(seconds)
    assert "parameters" in capsys.readouterr().out


@pytest.mark.parametrize("line", ["", "--watch", "--watch 2", "run --watch often"])
def test_status_needs_one_url(line):
    with pytest.raises(SystemExit, match="2"):
        main(["status", *line.split()])


@pytest.mark.parametrize("command", WRITERS)
def test_a_mount_that_cannot_rename_is_refused_with_the_way_out(command, monkeypatch, capsys):
    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, Mock(side_effect=OSError(errno.ENOSYS, "not implemented")))
    assert main([*command, "out"]) != 0
    assert "write to a local disk, and copy" in capsys.readouterr().err
    assert [path.name for path in Path().iterdir()] == ["run"]
    with monkeypatch.context() as without_deletion:
        for name in ("unlink", "rmdir", "chmod"):
            without_deletion.setattr(os, name, Mock(side_effect=PermissionError(errno.EPERM, "no")))
        assert main([*command, "out"]) != 0
    assert "write to a local disk, and copy" in capsys.readouterr().err


def test_verify_does_not_trust_an_empty_listing_of_the_root(run, monkeypatch, capsys):
    """MinIO lists ``a/`` as empty if there is an object ``a``, but lists ``a/rounds/`` in full."""
    listed = FilesystemMailbox.list

    async def shadowed(self, prefix, **options):
        return await listed(self, prefix, **options) if "/" in prefix else []

    assert main(["verify", "run"]) == 0
    whole = capsys.readouterr().out
    monkeypatch.setattr(FilesystemMailbox, "list", shadowed)
    assert main(["verify", "run"]) == 0
    assert capsys.readouterr().out == whole


@pytest.mark.parametrize("verdict", ["PROBLEM  NaN.", "Nobody trains now.", "nothing is wrong"])
@pytest.mark.parametrize("rows", [5, 30])
def test_watching_shows_the_verdict_first_if_the_screen_is_too_low(
    rows, verdict, monkeypatch, capsys
):
    pytest.importorskip("rich")
    for name, value in {
        "LINES": "12",
        "COLUMNS": "80",
        "TTY_COMPATIBLE": "1",
        "TERM": "xterm",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("rich._console", None)
    with status._screen(in_place=True) as show:
        show("run\n" + "row\n" * rows + f"\n{verdict}")
        shown = capsys.readouterr().out
    shown = re.sub(r"\x1b\[[\d;]*m", "", shown)
    assert (shown.index(verdict) < shown.index("row")) == (rows > 12)


def test_watching_prints_on_a_dumb_terminal(monkeypatch, capsys):
    pytest.importorskip("rich")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setattr("rich._console", None)
    with status._screen(in_place=True) as show:
        show("nothing is wrong")
        assert capsys.readouterr().out == "nothing is wrong\n"


@pytest.mark.parametrize("total", [0, 10**9])
def test_a_mount_without_a_size_is_not_called_full(tmp_path, monkeypatch, total):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=total, free=0))
    assert (doctor._lack_of_room(str(tmp_path), bill.Plan()) is not None) == bool(total)

"""The command as a shell sees it: how it is started, what it returns, and where it prints."""

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.commands.histories import plant

import gradientmail as gm
from gradientmail.core.exchange import layout

READERS = ["status", "report", "export {} out", "stop", "verify --backend none"]


def command_line(url, command):
    return command.format(url) if "{}" in command else f"{command} {url}"


def test_the_script_is_installed():
    script = Path(sys.executable).with_name("gradientmail")
    shown = subprocess.run([script, "--version"], capture_output=True, text=True, check=True)
    assert shown.stdout == f"gradientmail {gm.__version__}\n"


@pytest.mark.parametrize(
    "line",
    [
        "",
        "nothing",
        "doctor",
        "doctor s3:/b/x",
        "doctor memory://x --nothing",
        "doctor --params many",
        "doctor --nodes 0",
        "doctor --dtype F8_E4M3",
        "doctor --step-seconds nan",
        "doctor --fragments 8 --sync-every 4",
        "doctor --params 1B --price-egress nan",
        "doctor --scratch run/manifest.json",
        "status",
        "status --watch 2",
        "status run --watch 0",
        "status run --watch often",
        "status run --watch --wait",
        "status run --patience 60",
        "status run --wait --patience nan",
        "verify run --since -4",
        "export run s3://bucket/out",
        "report run -o s3://bucket/out",
        "report run -o missing/run.html",
    ],
)
def test_a_wrong_command_line_is_refused(line, recorded, cli):
    ended = cli(line)
    assert (ended.status, ended.out) == (2, "")
    assert ended.err


@pytest.mark.parametrize("command", READERS)
def test_an_address_without_a_run_is_left_untouched(command, cli):
    Path("empty").mkdir()
    missing = cli(command_line("mistyped", command))
    empty = cli(command_line("empty", command))
    assert (missing.status, empty.status) == (1, 1)
    assert "mistyped" in missing.err
    assert "no run in empty" in empty.out + empty.err
    assert list(Path().rglob("*")) == [Path("empty")]


@pytest.mark.parametrize("command", READERS)
def test_a_run_that_is_being_created_is_worth_another_try(command, cli):
    plant(layout.claim_key(None, 1), b'{"learner":"node-1"}')
    ended = cli(command_line("run", command))
    assert ended.status == 1
    assert "try again later" in (ended.out + ended.err).lower()


def test_a_store_that_does_not_answer_is_reported_in_one_line(cli, monkeypatch):
    async def away(*_, **__):
        raise gm.MailboxUnavailable("connection refused")

    monkeypatch.setattr(gm.MemoryMailbox, "get", away)
    monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.001)
    ended = cli("status memory://away")
    assert (ended.status, ended.err.count("\n")) == (1, 1)
    assert "connection refused" in ended.err


def test_a_closed_pipe_ends_the_command_quietly(recorded):
    command = [sys.executable, "-m", "gradientmail", "status", "run"]
    pipe = subprocess.PIPE
    buffered = {**os.environ, "PYTHONUNBUFFERED": ""}
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True, env=buffered) as process:
        process.stdout.close()
        assert process.stderr.read() == ""
    assert process.returncode == 141


def test_closed_streams_are_no_error(recorded, cli, monkeypatch):
    with monkeypatch.context() as closed:
        closed.setattr(sys, "stdout", None)
        closed.setattr(sys, "stderr", None)
        assert cli("report run").status == 0


@pytest.mark.parametrize(("encoding", "shown"), [("latin-1", rb"\u0434"), ("utf-8", "д".encode())])
def test_the_command_prints_in_any_locale(encoding, shown, recorded, cli, monkeypatch):
    (recorded / "д").touch()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", out := io.TextIOWrapper(io.BytesIO(), encoding))
        assert cli("verify run --backend none").status == 0
    assert shown in out.buffer.getvalue()


@pytest.mark.parametrize("terminal", [True, False])
def test_only_a_terminal_shows_progress(terminal, recorded, cli, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    shown = cli("verify run --backend none").err
    assert ("records read" in shown, "payloads read" in shown, bool(shown)) == (terminal,) * 3

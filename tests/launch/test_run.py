"""``gradientmail run`` around plain programs. tests/integrations/test_run.py has real trainers."""

import json
import os
import pty
import select
import shutil
import signal
import subprocess
import sys
import venv
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
from tests.forked import PATIENCE

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.integrations.launch import supervisor

RUN = [sys.executable, "-m", "gradientmail", "run", "mailbox", "--"]
LAUNCHER = "import subprocess, sys; subprocess.run([sys.executable, '-uc', sys.argv[1]])"
"""Like ``accelerate launch``, it dies of SIGTERM without passing the signal on."""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_python(code, *arguments, flags=(), python=sys.executable):
    return main(["run", "mailbox", *flags, "--", python, "-c", code, *arguments])


@contextmanager
def started(*command, **options):
    options |= {"stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    with subprocess.Popen(command, **options) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("flags", [(), ("--set", "sync_every=20", "fragments=2")])
def test_the_arguments_and_the_status_pass_through(flags, capfd):
    arguments = ["--", "--node", "$HOME; *", "", "--", "-h"]
    code = "import json, sys; print(json.dumps(sys.argv[1:])); sys.exit(7)"
    assert run_python(code, *arguments, flags=flags) == 7
    output = capfd.readouterr()
    assert json.loads(output.out) == arguments
    assert output.err == ""


def test_a_killed_command_has_the_status_that_a_shell_gives():
    assert run_python("import os; os.kill(os.getpid(), 9)") == 137


def test_a_command_without_a_trainer_fails_and_imports_nothing(capfd):
    assert run_python("import sys; print({'gradientmail', 'torch'} & set(sys.modules))") == 1
    output = capfd.readouterr()
    assert output.out == "set()\n"
    assert "no trainer" in output.err


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("mailbox --node=", 2),
        ("mailbox --set sync_every=-1", 2),
        ("mailbox --set total_samples=5", 2),
        ("mailbox --stop-timeout 0", 2),
        ("mailbox --set poll_interval=0", 2),
        ("mailbox --set billed=perhaps", 2),
        ("mailbox --set backend=Backend", 2),
        ("memory://here", 2),
        ("mailbox/manifest.json/run", 1),
        ("mailbox --set outer_lr=0.1", 1),
        ("mailbox --total-samples 2k", 1),
    ],
)
@pytest.mark.one_case
def test_a_mistake_shows_before_the_command_starts(line, status):
    model = {"weight": np.zeros(4, np.float32)}
    with gm.Session(model, "mailbox", algorithm=gm.DiLoCo.auto(total_samples=1000)) as first:
        first.state_dict()  # or the run would count as a failed attempt
    assert main(["run", *line.split(), "--", "touch", "started"]) == status
    assert not Path("started").exists()
    main(["run", "mailbox", "--total-samples", "1k", "--", "touch", "started"])
    assert Path("started").exists()


@pytest.mark.parametrize("has_trainer", [False, True])
def test_steps_without_a_trainer_are_told_while_the_command_runs(has_trainer):
    """The command waits for its input to end, which the test closes only after the line."""
    code = f"""if True:
        import sys, time, torch
        from gradientmail.integrations.launch import trainings
        if {has_trainer}:
            trainings.begin()
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
        for _ in range(5):
            optimizer.step()
        print("ready")
        sys.stdin.read()
        time.sleep(0.3)
    """
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with started(*RUN, sys.executable, "-uc", code, **pipes) as node:
        if not has_trainer:
            line = next(filter(str.strip, node.stderr))
            assert line.startswith("gradientmail: the command trains alone")
            assert "gradientmail.Session" in line
        assert "alone" not in node.communicate(timeout=60)[1]
        assert node.returncode == (0 if has_trainer else 1)


STEPPING = """if True:
    import pathlib, signal, time, torch
    {}
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    for _ in range({}):
        optimizer.step()
        time.sleep(0.01)
    pathlib.Path("trained").touch()
"""


@pytest.mark.parametrize("setup", ["", "signal.signal(signal.SIGTERM, signal.SIG_IGN)"])
@pytest.mark.one_case
def test_a_command_that_goes_on_training_alone_is_ended(setup, monkeypatch, capfd):
    monkeypatch.setattr("gradientmail.integrations.launch.supervisor.ALONE_SECONDS", 0.1)
    monkeypatch.setattr("gradientmail.integrations.launch.supervisor.KILL_SECONDS", 0.5)
    assert run_python(LAUNCHER, STEPPING.format(setup, 6000)) == 1
    assert not Path("trained").exists()
    error = capfd.readouterr().err.splitlines()[-1]
    assert "was ended" in error
    assert "gradientmail.Session" in error
    assert "--allow-alone" in error


@pytest.mark.parametrize(
    ("setup", "flags"), [("", ["--allow-alone"]), ("from gradientmail import Session", [])]
)
@pytest.mark.one_case
def test_a_command_that_may_still_join_is_not_ended(setup, flags, monkeypatch):
    monkeypatch.setattr("gradientmail.integrations.launch.supervisor.ALONE_SECONDS", 0.1)
    run_python(STEPPING.format(setup, 100), flags=flags)
    assert Path("trained").exists()


def test_a_command_whose_steps_cannot_be_seen_is_told_once_after_a_while(monkeypatch, capfd):
    assert supervisor.LOADING_SECONDS < 60
    monkeypatch.setattr(supervisor, "LOADING_SECONDS", 0.0)
    run_python("import time; time.sleep(0.4)")
    assert capfd.readouterr().err.count("no trainer has joined the run yet") == 1


def test_a_forgotten_mailbox_makes_no_folder():
    assert main(["run", "--", "python", "train.py"]) == 2
    assert list(Path().iterdir()) == []


def test_an_existing_sitecustomize_still_runs(monkeypatch, tmp_path):
    Path("sitecustomize.py").write_text("STATUS = 5")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert run_python("import sys; sys.exit(sys.modules['sitecustomize'].STATUS)") == 5


@pytest.mark.parametrize("module", ["transformers.trainer_callback", "lightning.pytorch.trainer"])
def test_a_python_without_the_package_stops_when_it_imports_a_trainer(module, monkeypatch, capfd):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv.create("bare", symlinks=True)
    Path(*module.split(".")).mkdir(parents=True)
    assert run_python(f"import {module}; print('trained')", python="bare/bin/python") == 1
    output = capfd.readouterr()
    assert output.out == ""
    assert "bare/bin/python cannot import" in output.err


def test_sigterm_reaches_a_trainer_before_its_launcher():
    trainer = """if True:
        import os, signal, time
        from gradientmail.integrations.launch import trainings
        launcher = os.getppid()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        trainings.begin()
        print("ready")
        number = signal.sigwait([signal.SIGTERM])
        time.sleep(0.5)
        print("the launcher lives:", os.getppid() == launcher)
        trainings.end(number)
        print("the script goes on")
    """
    with started(*RUN, sys.executable, "-c", LAUNCHER, trainer) as node:
        node.terminate()
        assert node.communicate(timeout=60)[0] == "the launcher lives: True\n"
        assert node.returncode == 143


@pytest.mark.full_size
def test_sigterm_ends_a_process_that_is_still_loading():
    loading = "import time; print('ready'); time.sleep(200)"
    with started(*RUN, sys.executable, "-c", LAUNCHER, loading) as node:
        node.terminate()
        node.communicate(timeout=60)  # the pipe ends only with the last process
        assert node.returncode == 143


@pytest.mark.full_size
def test_ctrl_c_reaches_a_trainer_that_has_outlived_its_launcher():
    trainer = """if True:
        import contextlib, os, signal, time
        from gradientmail.integrations.launch import trainings
        signal.alarm(100)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        trainings.begin()
        launcher = os.getppid()
        with contextlib.suppress(ProcessLookupError):
            while True:  # until gradientmail run has seen it end
                os.kill(launcher, signal.SIGKILL)
                time.sleep(0.05)
        print("ready")
        print(signal.sigwait([signal.SIGINT]).name)
    """
    earlier = signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore it
    try:
        with started(*RUN, sys.executable, "-c", LAUNCHER, trainer) as node:
            node.send_signal(signal.SIGINT)
            assert node.communicate(timeout=60)[0] == "SIGINT\n"
    finally:
        signal.signal(signal.SIGINT, earlier)


def test_the_command_has_the_terminal_and_gets_no_second_ctrl_c():
    login = """if True:
        import fcntl, os, signal, sys, termios
        fcntl.ioctl(0, termios.TIOCSCTTY)
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.execv(sys.argv[1], sys.argv[1:])
    """
    command = """if True:
        import os, signal, sys, time
        signal.alarm(100)
        line = input()
        assert os.tcgetpgrp(0) == os.getpgrp()
        os.setpgrp()  # from here on, any Ctrl-C is a forwarded one
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        print(line)
        signal.sigwait([signal.SIGUSR1])
        time.sleep(0.5)
        sys.exit(11)
    """
    keyboard, terminal = pty.openpty()
    words = [sys.executable, "-c", login, *RUN, sys.executable, "-uc", command]
    with os.fdopen(keyboard, "r+b", buffering=0) as keys, os.fdopen(terminal) as stdin:
        keys.write(b"ready\n")
        with started(*words, stdin=stdin) as node:
            keys.write(b"\x03")
            while keys.read(1) != b"C":  # the terminal echoes ^C once it has sent the signal
                pass
            node.send_signal(signal.SIGUSR1)
            assert node.wait(60) == 11


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, only Python processes are found")
def test_killing_it_kills_all_processes_of_its_command():
    rank = "import os, time; os.setsid(); print('ready', flush=True); time.sleep(600)"
    command = ["sh", "-c", '(sleep 600 &); "$0" -c "$1"; sleep 600', sys.executable, rank]
    with started(*RUN, *command) as process:
        process.kill()
        assert select.select([process.stdout], [], [], PATIENCE / 4)[0], "a process lives on"
        assert process.stdout.read() == ""


def test_as_a_containers_first_process_it_reaps_orphans():
    container = ["unshare", "-rpf", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("this user cannot make a namespace of processes")
    # The entry in /proc lasts until the orphan is reaped.
    script = """orphan=$(sh -c 'sleep 0.1 > /dev/null & echo $!')
    for _ in $(seq 600); do [ -e /proc/$orphan ] || exit 7; sleep 0.05; done"""
    assert subprocess.run([*container, *RUN, "sh", "-c", script], check=False).returncode == 7

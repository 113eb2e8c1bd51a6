"""The shell recipes that start nodes pass SIGTERM on, and fail when a node fails.

Each recipe is taken from its page or file, and runs with stand-ins for the programs that it calls.
"""

import configparser
import os
import re
import shlex
import shutil
import signal
import subprocess
import textwrap
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import torch
from tests.docs.pages import PAGES, ROOT
from tests.forked import PATIENCE, script

import gradientmail as gm
from gradientmail.commands import main

RENTED = "rented-machines.md"
SLOW_TO_LEAVE = """
trap 'sleep 0.1; touch left-$$; exit 143' TERM
touch started-$$
while :; do sleep 0.02; done
"""


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}/node/bin:{os.environ['PATH']}")
    monkeypatch.setenv("ALERT_URL", "phone")
    for folder in ("job", "node/bin"):
        Path(folder).mkdir(parents=True)


def blocks(path):
    return re.findall(r"^```sh\n(.*?)^```$", path.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def block(page, text):
    (found,) = [each for each in blocks(ROOT / "docs" / page) if text in each]
    return found


def install(**programs):
    """Put these shell programs on the path. They note their command lines."""
    for name, body in programs.items():
        path = Path("node/bin", name)
        path.write_text(f'#!/bin/sh\necho {name} "$@" >> calls\n{body}\n')
        path.chmod(0o755)


def calls():
    return Path("calls").read_text().splitlines()


def run(code):
    return subprocess.run(["sh", "-c", code], check=False).returncode


def files(pattern):
    return len(list(Path().glob(pattern)))


@contextmanager
def running(command, nodes):
    """Start the command, and wait until that many of its programs have started."""
    with subprocess.Popen(command, process_group=0) as process:
        try:
            deadline = time.monotonic() + PATIENCE
            while files("started-*") < nodes:
                assert process.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.01)
            yield process
        finally:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises either
                os.killpg(process.pid, signal.SIGKILL)


def service():
    """The command that systemd would run on ``b``, after the page's ``start``."""
    Path("etc").mkdir()
    install(ssh='[ $1 != b ] || sh -c "$2"', systemctl="")
    for text in ("> job/gradientmail.service", "start()"):
        assert run(block(RENTED, text).replace("/etc/systemd/system", "etc")) == 0
    unit = configparser.ConfigParser(interpolation=None)
    unit.read("etc/gradientmail.service")
    assert unit["Service"]["KillMode"] == "mixed"  # it signals only the main process
    assert "network-online.target" in unit["Unit"]["After"]
    lines = Path(unit["Service"]["EnvironmentFile"].removeprefix("/root/")).read_text().splitlines()
    variables = dict(line.split("=", 1) for line in lines)
    assert variables["PATH"] == os.environ["PATH"]
    command = re.sub(r"\$\{(\w+)\}", lambda name: variables[name[1]], unit["Service"]["ExecStart"])
    return shlex.split(command)


def node_for_each_gpu():
    Path("nodes.sh").write_text(block("tools.md", "for gpu"))
    return ["bash", "nodes.sh"]


def skypilot():
    task = (ROOT / "examples/spot_skypilot.yaml").read_text("utf-8")
    return ["bash", "-c", textwrap.dedent(task.split("\nrun: |\n")[1])]


def slurm():
    install(srun='exec "$@"', scontrol="")
    variables = "SLURM_ARRAY_JOB_ID=7", "SLURM_ARRAY_TASK_ID=2"
    return ["env", *variables, "bash", ROOT / "examples/spot.sbatch", "run"]


def slurm_around_a_command():
    Path("train.sbatch").write_text(block("clusters.md", "#SBATCH"))
    return ["bash", "train.sbatch"]


FORWARDING = {
    slurm_around_a_command: 1,
    service: 1,
    node_for_each_gpu: 2,
    skypilot: 1,
}
"""The recipes whose main process gets the signal, and the number of their nodes."""


@pytest.mark.parametrize("recipe", FORWARDING)
@pytest.mark.parametrize("signals", [1, 2])
def test_sigterm_reaches_every_node_and_the_recipe_waits_for_them(recipe, signals):
    install(python=SLOW_TO_LEAVE, gradientmail=SLOW_TO_LEAVE)
    with running(recipe(), FORWARDING[recipe]) as process:
        for _ in range(signals):
            process.terminate()
            time.sleep(0.03)
        assert process.wait(PATIENCE) == 143
        assert files("left-*") == files("started-*") == FORWARDING[recipe]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_ctrl_c_or_a_hangup_leaves_no_node_in_the_background(number):
    install(python=SLOW_TO_LEAVE, gradientmail=SLOW_TO_LEAVE)
    with running(node_for_each_gpu(), 2) as process:
        process.send_signal(number)
        assert process.wait(PATIENCE) == 143
        assert files("left-*") == 2


@pytest.mark.parametrize("recipe", [*FORWARDING, slurm])
@pytest.mark.parametrize("status", [0, 3])
def test_a_recipe_exits_with_the_status_of_its_nodes(recipe, status):
    install(python=f"exit {status}", gradientmail=f"exit {status}", sleep="")
    assert subprocess.run(recipe(), check=False).returncode == status


@pytest.mark.parametrize("gpu", [0, 1])
def test_the_node_of_one_gpu_fails_the_script_and_the_other_finishes(gpu):
    install(gradientmail=f"[ $CUDA_VISIBLE_DEVICES != {gpu} ] || exit 3; sleep 0.1; touch done")
    assert subprocess.run(node_for_each_gpu(), check=False).returncode == 3
    assert files("done") == 1


def test_the_service_starts_a_node_that_retries(monkeypatch):
    monkeypatch.setattr("gradientmail.integrations.launch.supervisor.FIRST_PAUSE_SECONDS", 0.0)
    install(python='echo "$GRADIENTMAIL_NODE $GRADIENTMAIL_RESTART" >> nodes; exit 3')
    _, _, *arguments = service()
    arguments[arguments.index("ssh://a/~/run")] = "run"
    assert main(arguments) == 3
    assert Path("nodes").read_text() == "b 1\n" * 5


def test_a_shipped_edit_is_stated_for_one_start():
    install(scp="", ssh='[ $1 != b ] || sh -c "$2"', systemctl="")
    assert run(block(RENTED, "ship()")) == 0
    assert [call.split(" ", 1)[1] for call in calls() if call.startswith("systemctl")] == [
        "set-environment GRADIENTMAIL_CHANGES=code",
        "restart gradientmail",
        "unset-environment GRADIENTMAIL_CHANGES",
    ]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_has_no_objection_to_the_unit():
    service()
    command = ["systemd-analyze", "verify", "etc/gradientmail.service"]
    verdict = subprocess.run(command, capture_output=True, text=True, check=False)
    assert verdict.returncode == 0
    assert "gradientmail" not in verdict.stderr  # an unknown key is only a warning


@pytest.mark.parametrize("is_preempted", [True, False], ids=["preemption", "time limit"])
def test_the_slurm_job_outlives_its_node_and_is_requeued_once(is_preempted):
    install(python=SLOW_TO_LEAVE)
    with running(slurm(), 1) as process:
        (started,) = Path().glob("started-*")
        os.kill(int(started.name.removeprefix("started-")), signal.SIGTERM)  # as Slurm does
        if is_preempted:
            process.terminate()
        assert process.wait(PATIENCE) == 143
        assert files("left-*") == 1
    assert ("scontrol requeue 7_2" in calls()) != is_preempted


def test_the_rescued_weights_of_a_kubernetes_pod_are_on_its_volume():
    job = (ROOT / "examples/spot_kubernetes.yaml").read_text("utf-8")
    job = job.replace(re.search(r"mountPath: (.*)", job)[1], "volume").replace('"$(NODE)"', "0")
    lists = re.findall(r"^ +(?:command|args): \[(.*)\]$", job, re.MULTILINE)
    python, path, mailbox, *flags = ", ".join(lists).split(", ")
    assert python == "python"  # the main process, which gets SIGTERM
    with script(ROOT / path, mailbox, *flags, "--shards=10000", "--steps=5") as node:
        node.until(lambda: files("volume/*/node-0.pt"))
        node.send_signal(signal.SIGSTOP)  # so that it writes nothing before the new run exists
        gm.Session(torch.nn.Linear(1, 1), "another").close()
        Path(mailbox).rename("lost")
        Path("another").rename(mailbox)
        node.send_signal(signal.SIGCONT)
        assert node.wait() == 1
        assert "RunLost" in node.stderr
    assert files("volume/*/gradientmail-node-0-*.safetensors") == 1


@pytest.mark.parametrize(("failing", "shutdowns"), [("none", 3), ("status", 0), ("export", 0)])
def test_the_machines_stay_on_without_an_export_and_the_alert_always_comes(failing, shutdowns):
    install(gradientmail=f'[ "$1" != {failing} ]', ssh="", curl="")
    assert run(block(RENTED, "poweroff")) == (failing != "none")
    assert len([call for call in calls() if call.endswith("poweroff")]) == shutdowns
    assert calls()[-1].endswith("@status.txt phone")


@pytest.mark.parametrize("text", ["set_up()", "start()", "ship()"])
@pytest.mark.parametrize("failing", "abc")
def test_a_machine_that_cannot_be_prepared_fails_the_recipe(text, failing):
    install(scp="", ssh=f'[ $1 != {failing} ] || [ "$2" = gradientmail ]')
    assert run(block(RENTED, text)) == 1


def test_every_recipe_that_starts_a_background_process_is_tested_here():
    pages = [*PAGES, ROOT / "README.md", ROOT / "examples/README.md"]
    every = (each for page in pages for each in blocks(page))
    found = {each for each in every if re.search(r"(?<![&>])&(?!&)", each)}
    assert found == {block("tools.md", "for gpu")}

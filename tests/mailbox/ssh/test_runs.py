"""Runs and commands over ssh."""

import json
import sys

import numpy as np
from safetensors.numpy import load_file
from tests.processes.fleet import Fleet, check_folder

import gradientmail as gm
from gradientmail.commands import main


def test_a_run_with_a_local_node_outlives_kills_and_a_reboot_of_sshd(start_sshd, tmp_path):
    server = start_sshd()
    url = f"ssh://host{tmp_path}/run"
    with Fleet(tmp_path) as local, Fleet(tmp_path, url) as remote:

        def until_merged(*nodes):
            """Wait for a new round with exactly these nodes."""
            first = local.rounds()

            def is_merged():
                paths = sorted(local.root.glob("rounds/*.json"))[first:]
                records = (json.loads(path.read_bytes())["participants"] for path in paths)
                return any({x["learner"] for x in record} == set(nodes) for record in records)

            local.until(is_merged)

        remote.start("a")
        remote.joined("a")
        local.start("b")
        until_merged("a", "b")
        server.stop()
        until_merged("b")
        server.start()
        until_merged("a", "b")
        local.kill("b")
        until_merged("a")
        remote.kill("a")
        remote.start("c")
        until_merged("c")
    check_folder(local.root)
    assert main(["verify", url]) == 0


def test_the_commands_take_the_address(url, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["export", url, "model.safetensors"]) == 1
    assert "no run" in capsys.readouterr().err
    assert main(["doctor", url, "--json", "--large", "1", "--keys", "20", "--samples", "2"]) == 0
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert {finding["state"] for finding in findings} == {"ok"}

    model = {"w": np.zeros(2**16, "f4")}
    with gm.Session(model, url, algorithm=gm.DiLoCo(2, 1), poll_interval=0.02) as session:
        assert main(["status", url]) == 0
        while session.rounds_seen < 1:
            model["w"] += 1
            session.step(samples=1)
        assert main(["stop", url]) == 0
    assert main(["report", url]) == 0
    assert main(["fork", url, f"{url}-2"]) == 0
    assert main(["export", f"{url}-2", "model.safetensors"]) == 0
    aligned = {"w": np.zeros(2**16, "f4")}
    gm.align(aligned, tmp_path / "run")
    assert aligned["w"].all()
    assert (load_file("model.safetensors")["w"] == aligned["w"]).all()


def test_list_searches_the_home_folder(start_sshd, capsys):
    start_sshd()
    gm.Session({"w": np.zeros(4, "f4")}, "ssh://host/~/runs/first").close()
    for home in ("ssh://host/~/", "ssh://host/~"):
        assert main(["list", home, "--json"]) == 0
        assert [run["url"] for run in json.loads(capsys.readouterr().out)] == [
            "ssh://host/~/runs/first"
        ]


def test_run_refuses_an_unknown_host_before_the_command_starts(start_sshd, capsys):
    start_sshd().known_hosts.write_text("")
    assert main(["run", "ssh://host/~/run", "--", sys.executable, "-c", "raise SystemExit(9)"]) == 1
    assert "`ssh host`" in capsys.readouterr().err

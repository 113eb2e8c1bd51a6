"""A session without a ``with`` block leaves the run properly however its program ends."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from tests.forked import CONTEXT
from tests.session.loop.scripts import Script, commit, values

from gradientmail.commands import main


def program(folder, ending):
    """Train for two of four epochs. Writes the events, and the weights after the loop."""
    folder = Path(folder)

    def note(event):
        with (folder / "events").open("a") as file:
            print(type(event).__name__, getattr(event, "reason", ""), file=file)

    script = Script()
    session = script.session(folder / "run", scheduler=script.scheduler, callbacks=[note])
    loader = session.shard(script.loader)
    for epoch in session.epochs(4):
        script.epoch(loader)
        if epoch == 1 and ending == "exception":
            raise ZeroDivisionError
        if epoch == 1 and ending == "end_run":
            session.end_run()
        if epoch == 1:
            break
    if ending == "other weights":
        script.model[0].weight.data.fill_(1000)
    (folder / "weights").write_text(json.dumps(values(script.model).tolist()))


def run(folder, ending, how):
    if how == "child":
        process = CONTEXT.Process(target=program, args=(folder, ending))
        process.start()
        process.join(100)
        return process.exitcode
    code = f"from tests.session.loop.test_exit import program; program({str(folder)!r}, {ending!r})"
    return subprocess.run([sys.executable, "-c", code], check=False).returncode


@pytest.mark.parametrize("how", ["child", pytest.param("main", marks=pytest.mark.full_size)])
@pytest.mark.parametrize("ending", ["break", "end_run", "exception", "other weights"])
def test_the_node_leaves_at_the_programs_exit(ending, how, tmp_path):
    assert run(tmp_path, ending, how) == (ending == "exception")
    events = (tmp_path / "events").read_text().splitlines()
    reason = {"break": "early", "end_run": "ended"}.get(ending, "")
    assert events[-1] == f"Closed {reason}"
    assert ("NeverClosed " in events) == (ending == "other weights")
    assert not [path for path in tmp_path.glob("run/leases/[!_]*/*") if path.is_file()]
    assert commit(tmp_path / "run").max() < 100
    if reason:
        assert main(["status", str(tmp_path / "run")]) == 0
        records = (json.loads(path.read_text()) for path in tmp_path.glob("run/rounds/*.json"))
        assert max(record.get("samples", 0) for record in records) == 192
    if ending == "end_run":
        saved = json.loads((tmp_path / "weights").read_text())
        assert torch.equal(torch.tensor(saved), commit(tmp_path / "run"))

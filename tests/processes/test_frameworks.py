"""One PyTorch and one MLX node, two processes over one folder."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from tests.forked import script
from tests.processes.fleet import check_folder

NODE = Path(__file__).with_name("framework_node.py")
RUNS = ("float32-none-none", "bfloat16-none-none", "float32-F4-F4")
PATIENCE = 250.0


@pytest.mark.full_size
def test_torch_and_mlx_processes_contribute_close_rounds_and_end_equal(tmp_path: Path) -> None:
    folders = [str(tmp_path / name) for name in RUNS]
    # MLX gets a new interpreter, which has not imported PyTorch.
    with script(NODE, "torch", *folders) as twin:
        command = [sys.executable, NODE, "mlx", *folders]
        shown = subprocess.check_output(command, text=True, timeout=PATIENCE)
        assert twin.wait() == 0
        by_torch, by_mlx = ([*map(json.loads, text.splitlines())] for text in (twin.stdout, shown))
    assert [line["run"] for line in by_mlx] == list(RUNS)
    for number, name in enumerate(RUNS):
        before, again = by_torch[2 * number : 2 * number + 2]
        other = by_mlx[number]
        assert [line["failed"] for line in (before, again, other)] == [[], [], []]
        records = check_folder(tmp_path / name)
        assert before["closed"] == list(range(len(before["closed"])))
        assert other["closed"] == list(range(len(before["closed"]), len(records)))
        assert min(len(before["closed"]), len(other["closed"])) >= 8
        participants = [{part["learner"] for part in record["participants"]} for record in records]
        assert participants[:8] == [{"torch", "mlx"}] * 8
        assert participants[-6:] == [{"torch-again", "mlx"}] * 6
        assert again["seen"] == other["seen"] == len(records) - 1
        assert again["digest"] == other["digest"]

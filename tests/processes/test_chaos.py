"""Four learner processes over a real store, and everything that can happen to both of them.

Bounded here; for hours: ``uv run pytest tests/processes/test_chaos.py --timeout 0 --chaos-seconds
7200 --chaos-seed 5``. Afterwards every commit of the run is computed again from the deltas that it
lists, which the nodes kept aside when they deleted them.
"""

import asyncio
import time
from pathlib import Path

import pytest
from tests.mailbox.s3 import servers
from tests.processes.chaos import LEARNERS, Chaos, Folder, Store
from tests.processes.chaos_bucket import Bucket

from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.commands.verify import check
from gradientmail.core.exchange.layout import parse_round_key
from gradientmail.node.records import ExtendedManifest
from gradientmail.node.run import read_run
from gradientmail.verification import Violation, verify


def planted(violation: Violation, count: int) -> bool:
    """Whether it is the garbage that chaos puts far beyond the run's end."""
    number = parse_round_key(violation.key)
    return violation.invariant == "records" and number is not None and number >= count + 5_000


def suffer(folder: Path, store: Store, seed: int, seconds: float) -> None:
    """Run, and check what is left."""
    print(f"seed {seed}, {seconds:g} seconds")
    options = store.description.get("options", "")
    fragments = 4 if "auto" in options else 2
    with Chaos(folder, store, seed) as chaos:
        for learner in LEARNERS:
            chaos.start(learner)
        chaos.until_rounds(3)
        ends = time.monotonic() + seconds
        while time.monotonic() < ends:
            chaos.happen()
        # Quiet: every learner takes part again, and what crashes left behind is found.
        before = chaos.rounds()
        chaos.until_rounds(before + 4 * fragments + 2)
        for process in tuple(chaos.alive):
            chaos.kill(process)
        last = chaos.start("last", 4 * fragments + 2)
        assert last.wait() == 0
        count = chaos.rounds()
        print(f"{count} rounds, {chaos.count} processes", *chaos.log, sep="\n  ")
        backend = TorchBackend()
        now = asyncio.run(check(chaos.box, backend, pause=0.0))
        assert [violation for violation in now.violations if not planted(violation, count)] == []
        whole = asyncio.run(verify(chaos.history(), backend=backend, swept=False))
        assert whole.violations == ()
        assert whole.recomputed == count or "thin" in options


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.full_size
def test_a_run_in_a_folder_survives_chaos(
    tmp_path: Path, chaos_seed: int, chaos_seconds: float
) -> None:
    suffer(tmp_path, Folder(tmp_path / "run"), chaos_seed, chaos_seconds)


@pytest.mark.soak
@pytest.mark.full_size
@pytest.mark.timeout(900)
@pytest.mark.parametrize("options", ["thin", "auto", "auto-thin"])
def test_thin_and_adaptive_runs_survive_chaos(
    options: str, tmp_path: Path, chaos_seed: int, chaos_seconds: float
) -> None:
    store = Folder(tmp_path / "run")
    store.description["options"] = options
    suffer(tmp_path, store, chaos_seed, chaos_seconds)
    run = read_run(ExtendedManifest.from_bytes((store.folder / "manifest.json").read_bytes()))
    assert (run.algorithm.full_every == 4) == ("thin" in options)
    assert run.algorithm.adaptive == ("auto" in options)


@pytest.mark.soak
@pytest.mark.full_size
@pytest.mark.timeout(900)
def test_a_run_on_seaweedfs_survives_chaos(
    tmp_path: Path, chaos_seed: int, chaos_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", servers.KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", servers.SECRET)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with Bucket(tmp_path / "seaweedfs") as store:
        suffer(tmp_path, store, chaos_seed, chaos_seconds)

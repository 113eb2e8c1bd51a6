"""``gradientmail verify``: recorded runs, damaged ones, live ones; it writes nothing."""

import asyncio
import io
import json
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import override

import numpy as np
import pytest
from tests.exchange.wire import GOLDEN, RUNS
from tests.node.worlds import World

from gradientmail import FilesystemMailbox, Session
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.commands import base, main
from gradientmail.commands.verify import (
    REMEDIES,
    Progress,
    as_text,
    check,
    choose,
    was_never_swept,
)
from gradientmail.errors import MissingExtra
from gradientmail.exchange import layout
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.verification import INVARIANTS, Report, Violation
from gradientmail.verification.reading import FrozenMailbox


def tree(folder: Path) -> dict[str, tuple[int, int]]:
    """Every path below the folder, with its size and time."""
    return {
        str(path.relative_to(folder)): (path.stat().st_size, path.stat().st_mtime_ns)
        for path in sorted(folder.rglob("*"))
    }


@pytest.fixture
def copied(tmp_path: Path) -> Path:
    """A recorded run to damage."""
    return Path(shutil.copytree(GOLDEN / "f32-default", tmp_path / "run"))


@pytest.mark.parametrize("run", RUNS)
def test_a_recorded_run_holds_and_every_commit_is_computed_again(
    run: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["verify", str(GOLDEN / run), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["holds"] is True
    assert found["recomputed"] == found["rounds"] > 4
    assert (found["violations"], found["strays"]) == ([], [])


def test_it_reads_what_it_may_not_write_and_leaves_it_as_it_was(
    copied: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folders = [copied, *(path for path in copied.rglob("*") if path.is_dir())]
    before = tree(copied)
    for folder in folders:
        folder.chmod(stat.S_IRUSR | stat.S_IXUSR)
    try:
        assert main(["verify", str(copied)]) == 0
    finally:
        for folder in folders:
            folder.chmod(stat.S_IRWXU)
    assert tree(copied) == before
    assert capsys.readouterr().out.endswith("every invariant holds\n")


def test_a_folder_without_a_run_is_told_and_not_made(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0.0)
    assert main(["verify", str(tmp_path / "nothing")]) == 1
    assert "there is no such folder" in capsys.readouterr().err
    assert not (tmp_path / "nothing").exists()
    assert main(["verify", str(tmp_path)]) == 1
    shown = capsys.readouterr().out
    assert shown == (
        f"there is no run in {tmp_path}; pass the address that its sessions have, or start one: "
        "the first session creates it\n"
    )
    assert main(["verify", str(tmp_path), "--json"]) == 1
    told = json.loads(capsys.readouterr().out)
    assert [row["invariant"] for row in told["violations"]] == ["manifest"]
    assert list(tmp_path.iterdir()) == []


def test_a_run_whose_manifest_is_gone_is_damaged(
    copied: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0.0)
    (copied / "manifest.json").unlink()
    assert main(["verify", str(copied)]) == 1
    shown = capsys.readouterr().out
    assert "WRONG manifest: manifest.json: it is gone, although the run has rounds" in shown


def test_a_wrong_path_is_told_before_any_framework_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen: list[str] = []
    monkeypatch.setattr("gradientmail.commands.verify.choose", chosen.append)
    assert main(["verify", str(tmp_path / "nothing")]) == 1
    assert chosen == []


def test_a_violation_names_its_object_once() -> None:
    assert str(Violation("payloads", "a/b", "a/b: 3 bytes")) == "payloads: a/b: 3 bytes"
    assert str(Violation("payloads", "a/b", "a/bc is there")) == "payloads: a/b: a/bc is there"
    assert str(Violation("manifest", "a", "it does not exist")) == "manifest: a: it does not exist"


def test_damage_is_told_with_its_key_and_what_to_do(
    copied: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0.0)
    payload = min((copied / "blobs" / "rounds" / "0000000004").iterdir())
    payload.write_bytes(payload.read_bytes()[:-1] + b"\x7f")
    (copied / "rounds" / "0000000003.json").unlink()
    (copied / "rounds" / "notes.txt").write_text("not ours")
    assert main(["verify", str(copied)]) == 1
    shown = capsys.readouterr().out
    key = payload.relative_to(copied).as_posix()
    assert f"WRONG payloads: {key}: the bytes do not hash" in shown
    assert "WRONG records: rounds/0000000003.json: missing, though round 4 is there" in shown
    assert "what to do: put the object back from a copy of the mailbox" in shown
    assert "objects that every node ignores: 1: 'rounds/notes.txt'" in shown
    assert main(["verify", str(copied), "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["holds"] is False
    assert {row["what_to_do"] for row in found["violations"]} <= set(REMEDIES.values())
    assert {row["invariant"] for row in found["violations"]} >= {"payloads", "records"}


@pytest.mark.parametrize("far", [9, 10**10 - 1])
def test_garbage_beyond_the_last_round_is_one_fault_and_costs_no_memory(
    far: int, copied: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0.0)
    count = len(list((copied / "rounds").iterdir()))
    key = f"rounds/{count + far if far < 10 else far:010d}.json"
    with (copied / key).open("wb") as file:
        os.truncate(file.fileno(), 2**40)
    main(["verify", str(copied), "--json"])
    found = json.loads(capsys.readouterr().out)
    told = [row for row in found["violations"] if row["invariant"] == "records"]
    assert [row["key"] for row in told] == [key]


def test_it_says_which_commits_it_could_compute_again() -> None:
    def computed(recomputed: int, consistent: int) -> str:
        report = Report(9, 40, 20, recomputed, consistent, (), ())
        return as_text("u", "numpy", report).splitlines()[2]

    assert computed(9, 0) == "commits, with numpy: 9 computed again from their deltas"
    assert computed(0, 4) == (
        "commits, with numpy: 4 compared with the version before only, because their deltas are "
        "swept; 5 older, of which only the records remain"
    )


def test_it_says_so_if_it_could_check_no_commit() -> None:
    *_, computed, verdict = as_text("u", "numpy", Report(9, 40, 2, 0, 0, (), ())).splitlines()
    assert computed.startswith("no commit's arithmetic could be checked: the run swept")
    assert verdict == "every invariant that can be checked without arithmetic holds"
    new = as_text("u", "numpy", Report(0, 3, 2, 0, 0, (), ()))
    assert new.endswith("none yet\nevery invariant holds")


def test_every_invariant_has_a_remedy() -> None:
    assert REMEDIES.keys() == INVARIANTS.keys()


def test_backends_by_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert choose("none") == ("none", None)
    name, backend = choose("torch")
    assert name == "torch"
    assert isinstance(backend, TorchBackend)
    assert main(["verify", str(GOLDEN / RUNS[0]), "--backend", "none"]) == 0
    shown = capsys.readouterr().out
    assert "no arithmetic was checked" in shown
    assert shown.endswith("\nevery invariant that can be checked without arithmetic holds\n")


def test_a_backend_that_is_not_installed_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gradientmail.backend.mlx", None)
    with pytest.raises(MissingExtra, match=r"pip install.* .mlx"):
        choose("mlx")


class Paged(MemoryMailbox):
    """A listing that takes its time: what is committed meanwhile is in its later part only."""

    def __init__(self, inner: Mailbox, late: dict[str, bytes], gone: set[str]) -> None:
        super().__init__()
        self.inner, self.late, self.gone = inner, late, gone
        self.listings = 0

    @override
    async def get(self, key: str, /) -> bytes | None:
        if key in self.gone:
            return None
        data = await self.inner.get(key)
        return None if data is None else bytes(data)

    @override
    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        self.listings += 1
        keys = await self.inner.list(prefix, after=after)
        return [key for key in keys if self.listings > 1 or key not in self.late]

    @override
    async def delete(self, keys: Iterable[str], /) -> None:
        raise AssertionError(tuple(keys))


def test_what_only_a_live_run_shows_for_a_moment_is_looked_at_again() -> None:
    """A record that was created behind the listing's back, before one that it still saw."""

    async def main() -> tuple[Report, Report]:
        world = World(DiLoCo(sync_every=4, fragments=2))
        node = world.node("a")
        await node.join()
        await node.train(40)
        await node.close()
        late = f"rounds/{world.archive.rounds() - 2:010d}.json"
        first = Paged(world.archive, {late: b""}, set())
        torn = await check(first, TorchBackend(), pause=0.0)
        gone = world.archive.now("blobs/rounds/")[-1]
        lost = await check(Paged(world.archive, {}, {gone}), TorchBackend(), pause=0.0)
        assert [one.key for one in lost.violations][:1] == [gone]
        return torn, lost

    torn, lost = run_virtual(main, limit_seconds=900)
    assert torn.violations == ()
    assert not lost.holds


def test_a_live_run_is_read_again_and_again_without_a_false_alarm() -> None:
    """At every moment of a run of three nodes, sweeps and commits between any two reads."""

    async def main() -> int:
        world = World(DiLoCo(sync_every=4, fragments=2), seed=3)
        nodes = [world.node(name) for name in "abc"]
        for node in nodes:
            await node.join()
        training = [asyncio.ensure_future(node.train(60)) for node in nodes]
        slow = world.store.view()
        looks = 0
        while not all(one.done() for one in training):
            slow.connection = type(slow.connection)(latency_seconds=[0.0, 0.03, 0.3][looks % 3])
            report = await check(slow, TorchBackend(), pause=0.5)
            assert report.holds, report.violations
            looks += 1
        await asyncio.gather(*training)
        for node in nodes:
            await node.close()
        return looks

    assert run_virtual(main, limit_seconds=900) >= 5


def test_a_young_run_is_no_recording() -> None:
    keys = [f"rounds/{r:010d}.json" for r in range(3)]
    assert not was_never_swept(keys)
    assert not was_never_swept([])


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_it_prints_in_any_locale(encoding: str, copied: Path) -> None:
    """Names of files too, whatever characters they have."""
    for number in range(6):
        (copied / f"дата-{number}").touch()
    done = subprocess.run(
        [sys.executable, "-m", "gradientmail", "verify", str(copied), "--backend", "none"],
        capture_output=True,
        env={**os.environ, "PYTHONIOENCODING": encoding},
        check=True,
    )
    said = done.stdout.decode(encoding)
    shown = ("'дата-0'", "…") if encoding == "utf-8" else (r"'\u0434\u0430\u0442\u0430-0'", "...")
    assert all(part in said for part in shown)


class Terminal(io.StringIO):
    @override
    def isatty(self) -> bool:
        return True


def test_progress_is_shown_on_a_terminal_and_goes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "PROGRESS_SECONDS", -1.0)
    for stream, seen in ((Terminal(), True), (io.StringIO(), False)):
        with Progress(stream) as progress:
            progress.show(1_000, 20_000)
        assert stream.getvalue() == "\rrecords read: 1,000 of 20,000\r\x1b[K" * seen


def test_only_the_newest_part(copied: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", str(copied), "--since", "4", "--backend", "none"]) == 0
    assert "rounds from round 4 on in" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["verify", str(copied), "--since", "-4"])
    assert "not the number of a round" in capsys.readouterr().err


def test_options_that_check_less_are_explained(copied, capsys):
    assert main(["verify", str(copied), "--since", "9999", "--backend", "none"]) == 0
    shown = capsys.readouterr().out
    assert "--since 9999 is beyond the newest round" in shown
    assert "pip install" not in shown


class Counting(WrappedMailbox):
    """Counts listings, and the reads that began while no other was under way."""

    lists = lone_reads = running = 0

    @override
    async def around(self, call, act):
        self.lists += call.operation == "list"
        self.lone_reads += call.operation == "get" and not self.running
        self.running += 1
        try:
            await asyncio.sleep(0.01)
            return await act()
        finally:
            self.running -= 1


def test_a_pass_lists_once_and_reads_damaged_newest_records_in_parallel(copied):
    objects = {str(p.relative_to(copied)): p.read_bytes() for p in copied.rglob("*") if p.is_file()}
    objects |= {layout.round_key(number): b"" for number in range(100, 1100)}
    box = Counting(FrozenMailbox(objects))
    assert len(run_virtual(lambda: check(box, None)).violations) >= 1000
    assert box.lists == 2  # a second pass confirms the violations
    assert box.lone_reads < 200


def test_a_terminal_shows_that_the_mailbox_is_being_listed(copied, monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    main(["verify", str(copied), "--backend", "none"])
    assert sys.stderr.getvalue().startswith("listing the mailbox\r\x1b[K")


@pytest.mark.parametrize("since", [0, 10**6])
def test_a_run_that_could_never_delete_is_no_recording(since) -> None:
    class Keeps(WrappedMailbox):
        async def around(self, call, act):
            return None if call.operation == "delete" else await act()

    box, algorithm = Keeps(MemoryMailbox()), DiLoCo(1, 1, overlap_steps=0)
    model = {"w": np.zeros(2, np.float32)}
    with Session(model, box, algorithm=algorithm, poll_interval=0.002) as session:
        for _ in range(30):
            session.step(samples=1)
    report = asyncio.run(check(box, None, pause=0, since=since))
    assert [one.invariant for one in report.violations] == ["leftovers"]
    assert 0 < report.payloads < 10


def test_a_recording_has_its_newest_rounds_read_whatever_since_is(copied) -> None:
    assert asyncio.run(check(FilesystemMailbox(copied), None, since=10**6)).rounds > 0


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_backend_whose_import_fails_is_not_called_missing(tmp_path, monkeypatch, capsys, wrapped):
    def broken():
        error = ImportError("libcudnn.so.9: no such file")
        if wrapped:
            raise MissingExtra("torch", "torch") from error
        raise error

    monkeypatch.setattr("gradientmail.backend.TorchBackend", broken)
    assert main(["verify", str(tmp_path), "--backend", "torch"]) == 1
    assert "torch cannot be imported (libcudnn" in capsys.readouterr().err


def test_auto_goes_on_to_a_backend_that_has_bfloat16(monkeypatch, capsys):
    def lacking():
        raise MissingExtra("numpy", "ml_dtypes")

    for name, module in tuple(sys.modules.items()):
        if name.startswith("gradientmail.backend.numpy") and hasattr(module, "bfloat16"):
            monkeypatch.setattr(module, "bfloat16", lacking)
    run = str(Path(__file__).parents[1] / "golden/bf16-f4-zstd")
    assert main(["verify", run, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["backend"] == "torch"

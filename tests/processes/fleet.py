"""Starts, kills and awaits nodes as processes over one folder."""

import asyncio
import hashlib
import json
import re
import time
from collections.abc import Buffer, Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.forked import Forked
from tests.processes import node_process
from tests.processes.stores import store_at

from gradientmail.algorithm.older_versions import older_versions
from gradientmail.mailbox.base import Mailbox

PATIENCE = 100.0


class Fleet(ExitStack):
    """The processes of one run."""

    def __init__(self, folder: Path, url: str | None = None) -> None:
        super().__init__()
        self.root = folder / "run"
        self._where = str(self.root) if url is None else url
        self._box = store_at(self._where)
        self._nodes: dict[str, Forked] = {}

    def start(self, learner: str, rounds: int = 0) -> None:
        """Start a node; ``joined`` tells when it has joined."""
        node = Forked(node_process.main, self._where, learner, rounds)
        self._nodes[learner] = self.enter_context(node)

    def joined(self, learner: str) -> None:
        """Wait until a node has joined."""
        node = self._nodes[learner]
        node.until(lambda: "joined" in node.stdout)

    def kill(self, learner: str) -> None:
        """SIGKILL."""
        self._nodes[learner].kill()

    def ended(self, learner: str) -> list[str]:
        """Wait for a node to end well; its last line, split."""
        assert self._nodes[learner].wait() == 0
        lines = self._nodes[learner].stdout.splitlines()
        assert [line for line in lines if line.startswith("failed")] == []
        return lines[-1].split()

    def until(self, reached: Callable[[], bool]) -> None:
        """Poll until it is so."""
        ends = time.monotonic() + PATIENCE
        while not reached():
            assert time.monotonic() < ends, "nothing happens any more"
            time.sleep(0.2 if "://" in self._where else 0.01)

    def until_rounds(self, count: int) -> None:
        """Poll until so many rounds are committed."""
        self.until(lambda: self.rounds() >= count)

    def rounds(self) -> int:
        """How many rounds are committed."""
        return len([key for key in self._keys("rounds/") if re.fullmatch(RECORD, key)])

    def closer(self) -> str | None:
        """The claimant of the newest round."""
        keys = self._keys(f"claims/{self.rounds():010d}/")
        data = asyncio.run(_get(self._box, keys[-1])) if keys else None
        return None if data is None else json.loads(bytes(data))["learner"]

    def _keys(self, prefix: str) -> Sequence[str]:
        return asyncio.run(_list(self._box, prefix))

    def mirror(self) -> None:
        """Copy what is in a bucket to ``root``, to look at it there."""
        box = self._box
        for key in asyncio.run(_list(box, "")):
            data = asyncio.run(_get(box, key))
            if data is not None:
                path = self.root / key
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)


RECORD = r"rounds/\d{10}\.json"


async def _list(box: Mailbox, prefix: str) -> Sequence[str]:
    return await box.list(prefix)


async def _get(box: Mailbox, key: str) -> Buffer | None:
    return await box.get(key)


def record_names(folder: Path) -> list[str]:
    """Names of the round records, in order."""
    return sorted(p.name for p in folder.iterdir() if re.fullmatch(r"\d{10}\.json", p.name))


def check_folder(root: Path) -> list[dict[str, Any]]:
    """No gap, versions rise by one, and every payload that is there hashes to its ref."""
    names = record_names(root / "rounds")
    assert names == [f"{number:010d}.json" for number in range(len(names))]
    records = [json.loads((root / "rounds" / name).read_bytes()) for name in names]
    for number, record in enumerate(records):
        assert (record["round"], record["fragment"], record["version"]) == (
            number,
            number % 2,
            number // 2 + 1,
        )
        assert record["participants"]
        for kind in ("theta", "outer"):
            ref = record[kind]
            path = root / ref["key"]
            if number >= len(records) - 4:
                assert path.exists(), f"{kind} of round {number} of {len(records)} is gone"
            if path.exists():
                data = path.read_bytes()
                assert len(data) == ref["size"]
                assert hashlib.sha256(data).hexdigest() == ref["sha256"]
    return records


def left_behind(root: Path, fragments: int = 2) -> list[str]:
    """Objects that the last commit made unnecessary."""
    last = len(record_names(root / "rounds")) - 1
    found = []
    for path in sorted(root.rglob("*")):
        parts = path.relative_to(root).parts
        if not path.is_file():
            continue
        match parts:
            case ["snapshots" | "claims", number, _] if number.isdigit():
                gone = int(number) <= last
            case ["blobs", "snapshots", number, *_] if number.isdigit():
                gone = int(number) <= last
            case ["blobs", "rounds", number, _] if number.isdigit():
                version, fragment = divmod(int(number), fragments)
                kept = older_versions((last - fragment) // fragments + 1, None)
                record = json.loads(
                    (root / f"rounds/{min(int(number), last):010d}.json").read_bytes()
                )
                is_kept = version + 1 in kept and record["theta"]["key"] == "/".join(parts)
                gone = int(number) <= last - 2 * fragments and not is_kept
            case _:
                gone = False
        if gone:
            found.append("/".join(parts))
    return found

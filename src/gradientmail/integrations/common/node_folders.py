"""Gives each node its own checkpoint folder, even if all nodes are configured with the same one.

The first node of a run keeps the folder that its script names, the *root*. Every other node gets a
subfolder. A small file in each folder, the *claim*, names the run and the node. A node without a
``learner_id`` reuses the first folder of an unnamed node that no live process has locked.

A node claims a folder only when it first saves there, because many scripts refuse an output folder
that contains files but no checkpoint.

All these names start with an underscore, which excludes them from transformers' uploads.
"""

import fcntl
import itertools
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from gradientmail.integrations.common.log_claims import INNER
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.session.lookup import run_id_in

CLAIM = "_gradientmail-"
"""The prefix of a claim's file name. The run's id follows it."""

type AskFirstRank = Callable[[Callable[[], Any]], Any]
"""Calls a function on the trainer's first rank, and returns its result on all ranks."""


class NodeFolders:
    """Finds or claims this node's own checkpoint folders, for one ``fit`` call of a trainer.

    Nodes that share a file system then keep each other's checkpoints intact. Most methods are
    collective calls.
    """

    def __init__(self, arguments: CallbackOptions, ask: AskFirstRank) -> None:
        self._arguments = arguments
        self._ask = ask
        self._run: str | None = None
        self._own: dict[Path, Path] = {}
        """The node's folder for each root."""
        self._locks = ExitStack()
        weakref.finalize(self, self._locks.close)  # the training may end by an exception

    @property
    def run(self) -> str | None:
        """The run's id; None while the mailbox holds no run."""
        self._run = self._run or self._ask(partial(run_id_in, self._arguments.mailbox))
        return self._run

    def run_of(self, trainer_session: TrainerSession) -> str:
        """Return the run's id after joining, which may have created the run anew."""
        run = self._ask(trainer_session.find_run)
        if self._run not in (None, run):
            self._own.clear()
        self._run = run
        return self._run or ""

    def is_run(self, run: str) -> bool:
        """Whether ``run`` is the id that the property ``run`` returned. Not a collective call."""
        return run == self._run

    def claim_before_joining(self, root: Path, earlier: Sequence[Path] = ()) -> Path | None:
        """Return the node's folder, or None if no node of the run has used ``root`` yet.

        If the script uses a new root at each start, the node reuses its folder in an ``earlier``
        root.
        """
        is_used = self._ask(lambda: any(any(place.glob(f"{CLAIM}*")) for place in (root, *earlier)))
        if root not in self._own and is_used and self.run:
            found = self._ask(partial(self._find, earlier))
            if found is not None:
                self._own[root] = found
            elif self._ask(self._claim_in(root).exists):
                self.claim(root)
        return self._own.get(root)

    def claim(self, root: Path) -> Path:
        """Claim a folder in ``root`` for this node, and return it. The run must exist."""
        if root not in self._own and self.run:
            self._own[root] = self._ask(lambda: next(filter(self._take, self._candidates(root))))
        return self._own.get(root, root)

    def claimed_at(self, folder: Path) -> float:
        """Return when the node first claimed ``folder``, by that file system's clock."""
        return self._claim_in(folder).stat().st_mtime

    def notes_in(self, folder: Path) -> Path:
        """Return the path of a file for restart state that the checkpoints do not hold."""
        return folder / f"{CLAIM}{self._run}.notes"

    def of_all_nodes(self, root: Path) -> list[Path]:
        """The folders that the run's nodes have claimed in ``root``. Not a collective call."""
        folders = root, *sorted(root.glob(f"{INNER}*"))
        return [folder for folder in folders if self._claim_in(folder).exists()]

    def release(self) -> None:
        """Unlock an unnamed node's folders, so that the next unnamed node can reuse them."""
        self._locks.close()

    def _claim_in(self, folder: Path) -> Path:
        return folder / f"{CLAIM}{self._run}"

    def _find(self, roots: Sequence[Path]) -> Path | None:
        claimed = (folder for root in roots for folder in self.of_all_nodes(root))
        return next(filter(self._take, claimed), None)

    def _candidates(self, root: Path) -> Iterator[Path]:
        yield root
        if self._arguments.name:
            yield root / f"{INNER}{self._arguments.name}"
        for number in itertools.count(2):
            yield root / f"{INNER}{number}"

    def _take(self, folder: Path) -> bool:
        """Claim ``folder`` if it is free; return whether it belongs to this node."""
        claim = self._claim_in(folder)
        line = f"{self._arguments.name}\n"  # without its end, another node is still writing it
        folder.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError), claim.open("x") as file:
            file.write(line)
        return claim.read_text() == line and (bool(self._arguments.name) or self._lock(claim))

    def _lock(self, claim: Path) -> bool:
        """Lock ``claim``; False if another process holds it, True if locks are unsupported."""
        with suppress(OSError):
            try:
                file = self._locks.enter_context(claim.open("r+"))
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):  # POSIX allows either
                return False
        return True


def inner_name(folder: Path) -> str:
    """Return the name of a node's subfolder, or an empty string for a root."""
    return folder.name if folder.name.startswith(INNER) else ""

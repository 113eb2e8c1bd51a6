"""Records what a released version offers and what it writes; see tests/golden/README.md."""

import json
import pickle
import re
import sys
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from tests.promises.callbacks import record_callbacks
from tests.promises.checkpoints import record_checkpoints
from tests.promises.commands import record_command, tokens_of_files
from tests.promises.dealing import record_dealing
from tests.promises.exports import record_exports
from tests.promises.finished import record_finished
from tests.promises.interface import described, flags, to_implement
from tests.promises.loops import record_loops, record_sealed
from tests.promises.programs import (
    PROGRAMS,
    Program,
    as_node,
    interrupted_learner,
    take_units,
    two_learners,
)
from tests.promises.reading import record_reading
from tests.promises.values import values
from tests.recordings import ARCHIVES, pack

from gradientmail.commands import main
from gradientmail.features.admission import admission

MODULES: dict[str, tuple[str, ...]] = {
    "gradientmail": (),
    "gradientmail.backend": (),
    "gradientmail.errors": (),
    "gradientmail.events": (),
    "gradientmail.integrations.keras": ("GradientMailCallback",),
    "gradientmail.integrations.lightning": ("GradientMailCallback",),
    "gradientmail.integrations.pytorch_lightning": ("GradientMailCallback",),
    "gradientmail.integrations.transformers": ("GradientMailCallback",),
    "gradientmail.mailbox.base": ("Caution", "Cautious", "check_key", "check_size"),
    "gradientmail.mailbox.description": ("StoreDescription",),
    "gradientmail.patterns.barrier": ("Barrier",),
    "gradientmail.patterns.shared_queue": ("shared_queue",),
    "gradientmail.testing.mailbox_contract": ("MailboxContract",),
    "gradientmail.training_files": (),
    "gradientmail.verification": (),
}
"""The modules that the docs name, with the names to keep: by default all that are offered."""
NOT_THE_MANUAL = ("changelog", "contributing", "code-tour", "design-notes")


def documented() -> frozenset[str]:
    """Words in the code of the checkout's pages and examples."""
    pages = [Path("README.md"), *Path("docs").glob("*.md")]
    pages = [page for page in pages if page.stem not in NOT_THE_MANUAL]
    code = [part for page in pages for part in re.findall(r"`+([^`]+)`", page.read_text("utf-8"))]
    code += [example.read_text("utf-8") for example in Path("examples").glob("*.py")]
    return frozenset(re.findall(r"\w+", " ".join(code)))


def is_ours(value: object) -> bool:
    return getattr(value, "__module__", "gradientmail").startswith("gradientmail")


def names(words: frozenset[str]) -> Iterator[tuple[str, Any]]:
    """Every name to keep by its path, members of classes too."""
    for path, chosen in MODULES.items():
        module = import_module(path)
        public = words & set(getattr(module, "__all__", vars(module)))
        for name in chosen or sorted(public):
            value = getattr(module, name)
            if name.startswith("_") or not is_ours(value):
                continue
            yield f"{path}:{name}", described(value)
            if isinstance(value, type):
                own = {
                    attribute for base in value.__mro__ if is_ours(base) for attribute in vars(base)
                }
                kept = to_implement(value) | (own & words)
                for member in sorted(
                    attribute for attribute in kept if not attribute.startswith("_")
                ):
                    yield f"{path}:{name}.{member}", described(getattr(value, member))


def record_interface(file: Path) -> None:
    """Write a line of JSON for each name and each flag: where it is, and what it takes."""
    rows = list(names(documented()))
    path = "gradientmail.commands"
    rows += ((f"{path} {flag}", takes) for flag, takes in flags(path).items())
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


def record_run(program: Program, folder: Path) -> None:
    """Write a run, the state of a learner that was interrupted in it, and its values."""
    run = folder / "run"
    if program.fork_of:
        assert main(["fork", str(folder.parent / program.fork_of / "run"), str(run)]) == 0
    two_learners(program, run, rounds=4 if program.waits else 8 + 16 * bool(program.algorithm))
    state = as_node(program, interrupted_learner, run)
    torch.save(state, folder / "state.pt")
    reached = {"newest": program.aligned(run)}
    (folder / "reached.json").write_text(json.dumps(reached) + "\n")


def record_release(target: Path) -> None:
    """Write all recordings of the installed version into the folder ``target``."""
    for name, program in PROGRAMS.items():
        record_run(program, target / name)
    take_units(target / "queue", "node-0", 3)
    record_dealing(target / "dealing")
    record_finished(target / "finished")
    record_sealed(target / "sealed")
    record_loops(target / "loops")
    record_checkpoints(target / "checkpoints")
    record_reading(target / "reading")
    record_command(target / "command")
    (target / "training_files.json").write_text(json.dumps(tokens_of_files()) + "\n")
    record_interface(target / "interface.jsonl")
    (target / "values.pickle").write_bytes(pickle.dumps(list(values()), protocol=0))
    rows = [options.to_json() for options in values()]
    (target / "options.json").write_text(json.dumps(rows) + "\n")
    record_callbacks(target / "callbacks.pickle")
    record_exports(target)


if __name__ == "__main__":
    # The tests that continue these runs will have been edited, so their code is no part of a job.
    without_code = patch.object(admission, "project_sources", dict)
    with tempfile.TemporaryDirectory() as scratch, without_code:
        recorded = Path(scratch, f"version-{sys.argv[1]}")
        record_release(recorded)
        pack(ARCHIVES / f"{recorded.name}.tar.xz", recorded)

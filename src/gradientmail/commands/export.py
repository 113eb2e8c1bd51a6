"""``gradientmail export URL OUT``: the model of a run as safetensors files."""

import argparse
import asyncio
import shutil
import tempfile
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from gradientmail.backend.fingerprints import ALIAS, of_kind
from gradientmail.commands.base import (
    FINE,
    URL_HELP,
    Subcommands,
    cancelled_by_signals,
    find_run,
    local_path,
    open_exchange,
    round_number,
    warn,
)
from gradientmail.commands.models import target
from gradientmail.commands.models.commits import CommittedModel
from gradientmail.commands.models.contents import Contents
from gradientmail.commands.models.fingerprints import differs
from gradientmail.commands.models.like import (
    Like,
    WeightFile,
    adapter_advice,
    has_lora,
    other_files,
    read_like,
)
from gradientmail.commands.models.parts import ADAPTER_CONFIG, MODULE_LISTS
from gradientmail.commands.models.saved_names import SavedNames
from gradientmail.commands.models.tensor_match import untrained_of
from gradientmail.commands.runs.best import BEST_HELP, in_words, read_best
from gradientmail.errors import ProtocolError
from gradientmail.events.advice import option
from gradientmail.events.base import counted, shown_names
from gradientmail.features.model_state import model_files
from gradientmail.features.model_state.stored_state import StoredState
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import ExtendedRun
from gradientmail.upgrade.statistics import missing_statistics
from gradientmail.utils.safetensors_file import SavedTensor, TensorEntry, sharded, writing


def add_to(subcommands: Subcommands) -> argparse.ArgumentParser:
    """Add the parser of this subcommand."""
    parser = subcommands.add_parser(
        "export",
        help="export a run's model as safetensors",
        description="Write the latest merged parameters as safetensors, with the model's own "
        "names, shapes and dtypes. If a trainer of transformers has trained the run, a folder "
        "also gets the configuration and tokenizer. The command needs no framework, and holds one "
        "fragment in memory at a time. It never leaves a partial file.",
    )
    parser.add_argument("url", help=URL_HELP)
    parser.add_argument("out", type=local_path, help="a file NAME.safetensors, or a folder")
    state = parser.add_mutually_exclusive_group()
    state.add_argument("--best", action="store_true", help=BEST_HELP)
    state.add_argument(
        "--round",
        type=round_number,
        metavar="N",
        help="export the model as of this round, if the run still keeps it",
    )
    parser.add_argument(
        "--like",
        type=local_path,
        metavar="FOLDER",
        help="the folder of the run's starting model, as written by save_pretrained. Its "
        "untrained tensors and other files, such as the configuration and tokenizer, are "
        "copied so that from_pretrained can load OUT. For an adapter, pass the adapter's "
        "folder, not the base model's",
    )
    return parser


async def run(arguments: argparse.Namespace) -> int:
    """Write the files."""
    await export_model(
        arguments.url,
        arguments.out,
        best=arguments.best,
        number=arguments.round,
        like=arguments.like,
        tell=print,
    )
    return FINE


async def export_model(
    url: str,
    out: Path,
    *,
    best: bool,
    number: int | None,
    like: Path | None,
    tell: Callable[[str], None],
) -> None:
    """Write the ``best`` model, that of round ``number``, or else the newest.

    No file appears before all are complete. ``tell`` gets lines about the result.
    """
    exchange = await open_exchange(url)
    found = await find_run(exchange, url)
    chosen = await read_best(exchange, found) if best else None
    commits = CommittedModel(exchange, found, chosen.round if chosen else number)
    await commits.find()
    with tempfile.TemporaryDirectory(prefix="gradientmail-export-") as kept:
        lines = await _export(exchange, found, commits, out, given=like, kept=Path(kept))
    if chosen:
        tell(f"the best state is {in_words(chosen)}")
    for line in lines:
        tell(line)


async def _export(
    exchange: ExtendedExchange,
    found: ExtendedRun,
    commits: CommittedModel,
    out: Path,
    *,
    given: Path | None,
    kept: Path,
) -> list[str]:
    """Export like the ``given`` folder, if any, and return lines about the result.

    The model's files that the run has kept are unpacked into the folder ``kept``.
    """
    state = await commits.state()
    contents = Contents.of(found.manifest, state)
    is_one_file = out.suffix == ".safetensors"
    folder = out.parent if is_one_file else out
    source = given
    if source is not None:
        with suppress(ProtocolError):  # most models need none of the run's files
            model_files.unpack(await model_files.read(exchange.mailbox), kept)
        like = read_like(source, contents, SavedNames.read(kept))
    elif not is_one_file and (packed := await model_files.read(exchange.mailbox)):
        source = kept
        model_files.unpack(packed, kept)
        like = _with_the_runs_files(kept, contents, out)
    else:
        like = _without_like(contents, out, folder)
    target.check_target(out, folder, source)
    if is_one_file and len(like.weights) > 1:
        raise ValueError(f"{given} has several files of weights: export into a folder")
    changes = None if is_one_file else target.changes_to(folder, like)

    with cancelled_by_signals(), _staging(out, folder) as staging:
        if changes is None:
            tensors = _entries(like.weights[0], contents)
            files = {staging / out.name: tensors + _tied_copies(contents, tensors)}
            old_weights = {out}
        else:
            files = _lay_out(staging, like, changes, contents)
            old_weights = {
                path
                for file in like.weights
                for path in target.weight_files(folder / file.folder, file.stem)
            }
        await _write(files, commits, state, like, contents)
        backups = target.move_in(staging, folder, old_weights)

    tensors = [tensor for entries in files.values() for tensor in entries]
    if backups:
        names = shown_names([str(path.relative_to(folder)) for path in backups], 30)
        warn(f"existing files in {folder} were renamed to {names}")
    if changes and changes.kept:
        warn(f"{folder} keeps its own {shown_names([str(name) for name in changes.kept], 30)}")
    for warning in (*like.warnings, *sorted(commits.warnings)):
        warn(warning)
    when = f"as of round {commits.round}" if commits.round >= 0 else "from before the first round"
    count = sum(len(file.copied) for file in like.weights)
    copied = f", {count} of them from {given}" if count and given else ""
    lines = [f"{out}: {counted(len(tensors), 'tensor')} {when}{copied}"]
    configurations = "config.json", ADAPTER_CONFIG, *MODULE_LISTS
    has_config = any((out / name).exists() for name in configurations)
    if not is_one_file and not has_config and not has_lora(tensor.name for tensor in tensors):
        advice = f"pass a folder that has one as {option('like')}"
        lines.append(f"from_pretrained also needs a config.json: {advice}")
    return lines


def _with_the_runs_files(kept: Path, contents: Contents, out: Path) -> Like:
    """Take all files that the run has kept. For a plain module, those are only a tokenizer."""
    has_model = any(kept.rglob("*.safetensors")) or (kept / "config.json").exists()
    like = _like_the_runs_files(kept, contents) if has_model else _without_like(contents, out, out)
    return replace(like, files=other_files(kept, kept.rglob("*")))


def _like_the_runs_files(folder: Path, contents: Contents) -> Like:
    """Match the files that the run has kept. Raises ``ValueError`` unless they make a model."""
    advice = (
        f"Pass as {option('like')} a checkpoint, or the folder of the starting model. For the "
        "run's tensors alone, export to a file NAME.safetensors"
    )
    try:
        like = read_like(folder, contents, SavedNames())
    except (ValueError, ProtocolError) as error:
        reason = str(error).replace(str(folder), "the saved model").partition(". ")[0]
        raise ValueError(f"the run alone gives no model that loads: {reason}. {advice}") from None
    copied = (saved for file in like.weights for saved in file.copied)
    if lacking := shown_names([saved.tensor.name for saved in copied if not saved.is_whole]):
        raise ValueError(f"the run does not hold the frozen {lacking}. {advice}")
    return like


def _without_like(contents: Contents, out: Path, folder: Path) -> Like:
    replaced = target.weight_files(out, "model") if out == folder else [out]
    target.check_nothing_is_lost(contents, replaced)
    held = {spec.name for spec in contents.schema}
    warnings = list(map(str, missing_statistics(contents.untrained, held)))
    if has_lora(spec.name for spec in contents.schema):
        warnings.append(f"the export is a bare adapter, which PEFT cannot load. {adapter_advice()}")
    elif frozen := shown_names(untrained_of(contents)):
        lack = f"the export lacks the untrained {frozen}"
        warnings.append(
            f"{lack}. If loading does not rebuild them, copy them with {option('like')}"
        )
    names = {spec.name: spec.name for spec in contents.schema}
    return Like([WeightFile(Path(), "model", names)], warnings=warnings)


def _lay_out(
    staging: Path, like: Like, changes: target.Changes, contents: Contents
) -> dict[Path, list[TensorEntry]]:
    """Copy configuration and tokenizer into ``staging``, and return the files of weights to add."""
    for name, source in changes.copied.items():
        (staging / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, staging / name)
    files: dict[Path, list[TensorEntry]] = {}
    for file in like.weights:
        (staging / file.folder).mkdir(parents=True, exist_ok=True)
        files |= sharded(staging / file.folder, file.stem, _entries(file, contents))
    return files


def _entries(file: WeightFile, contents: Contents) -> list[TensorEntry]:
    """The tensors of a file. Each is a copy of its source, as names may repeat between files."""
    trained = [
        TensorEntry(file.names[spec.name], spec.dtype, spec.shape, spec.nbytes, copy_of=spec.name)
        for spec in contents.schema
        if spec.name in file.names
    ]
    return trained + [replace(saved.tensor, copy_of=_source(saved)) for saved in file.copied]


def _source(saved: SavedTensor) -> str:
    return f"{saved.path}:{saved.tensor.name}"


def _tied_copies(contents: Contents, tensors: list[TensorEntry]) -> list[TensorEntry]:
    """The tied tensors under their other names, which ``load_state_dict`` needs."""
    known = {tensor.name: tensor for tensor in tensors}
    return [
        replace(known[first], name=name)
        for name, first in of_kind(contents.untrained, ALIAS).items()
        if first in known and name not in known
    ]


@contextmanager
def _staging(out: Path, folder: Path) -> Generator[Path]:
    """A hidden folder on the disk of ``folder``, for the unfinished files."""
    nearest = next(path for path in (folder, *folder.absolute().parents) if path.exists()).resolve()
    prefix = ".gradientmail-export-"
    try:
        with tempfile.TemporaryDirectory(
            prefix=prefix, dir=nearest, ignore_cleanup_errors=True
        ) as name:
            yield Path(name)
    except OSError as error:
        if error.errno and (error.filename is None or prefix in str(error.filename)):
            error.filename = str(out)
        raise


async def _write(
    files: dict[Path, list[TensorEntry]],
    commits: CommittedModel,
    state: StoredState | None,
    like: Like,
    contents: Contents,
) -> None:
    """Write the run's tensors, and those of ``like``. Warn if these are of another model."""
    fingerprints = dict(contents.untrained)
    differing: list[str] = []
    with writing(files, {"format": "pt", target.ROUND_KEY: str(commits.round)}) as write:
        await commits.read(write)
        for spec in contents.schema:
            if state is not None and spec.name in state.digests:
                write(spec.name, state.payload.data(spec.name), 0)
        for file in like.weights:
            names_in_run = {exported: name for name, exported in file.names.items()}
            for saved in file.copied:
                tensor = saved.tensor
                data = await asyncio.to_thread(saved.read)
                write(_source(saved), data, 0)
                if differs(names_in_run.get(tensor.name, ""), tensor, data, fingerprints):
                    differing.append(tensor.name)
    if differing:
        warn(
            f"the untrained {shown_names(sorted(differing))} of {option('like')} had different "
            "values when the run was created. Pass the run's starting model, including its "
            "randomly initialized parts"
        )

"""Writes a run's model into files that other programs can load. It needs no framework."""

import json
import math
import shutil
import struct
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from errno import ENOTDIR
from pathlib import Path

from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events.base import shown_names
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import REPAIR, Exchange
from gradientmail.exchange.records import Ref
from gradientmail.exchange.sealing import Payload
from gradientmail.operations.model_folder import (
    DIFFUSERS,
    WEIGHTS,
    ModelFolder,
    read_folder,
    without_folder,
)
from gradientmail.operations.safetensors_file import Stored, Writer
from gradientmail.operations.stored_fingerprints import differs
from gradientmail.operations.target_folder import move_model, put_in_place, weight_files
from gradientmail.run import Fragment, Run
from gradientmail.schema import TensorSpec, is_spectral
from gradientmail.watching.progress import Progress

SHARD_BYTES = 5_000_000_000
"""An export to a folder is split into files with at most this many bytes of tensors."""
OTHER_VALUES = (
    "the untrained {} of --like had other values when the run was created. That is right only if "
    "training changes them, and a node saved that folder. Otherwise the export is not the run's "
    "model: pass the model that the run began with, including its random parts"
)


@dataclass(frozen=True, slots=True)
class Exported:
    """A summary of a finished export."""

    round: int
    """The export holds every commit up to this round. −1 means the run's initial parameters."""
    tensors: int
    taken_over: int
    """The number of tensors that were copied from the ``like`` folder."""
    warnings: tuple[str, ...]


async def export(
    exchange: Exchange, run: Run, out: Path, *, number: int | None = None, like: Path | None = None
) -> Exported:
    """Write the newest committed parameters, or those after round ``number``, to ``out``.

    ``out`` is a file if its name ends in ``.safetensors``, else a folder. ``like`` is the folder of
    the model that the run began with: its configuration, tokenizer and untrained tensors are
    copied. No file appears before all are complete. Raises ``ProtocolError`` for a damaged run, and
    ``PayloadCorrupt`` if the parameters are missing or have been swept.
    """
    is_file = out.suffix == ".safetensors"
    folder = out.parent if is_file else out
    _check_target(out, folder, like)
    if like is None:
        source = without_folder(run.manifest, [out] if is_file else weight_files(out, "model"))
    else:
        source = read_folder(like, run.manifest)
    commits = _Commits(exchange, run, number)
    await commits.find()
    tensors = [
        Stored(source.renamed.get(s.name, s.name), s.dtype, s.shape, s.nbytes) for s in run.schema
    ]
    tensors += [one.tensor for one in source.untrained]
    files = {out.name: tensors} if is_file else _shards(source.stem, tensors)
    nearest = next(one for one in (folder, *folder.absolute().parents) if one.exists())
    staging = Path(tempfile.mkdtemp(prefix=".gradientmail-export-", dir=nearest.resolve()))
    try:
        others = [await _write_tensors(staging, files, commits, source, run)]
        if is_file:
            folder.mkdir(parents=True, exist_ok=True)
            put_in_place(staging / out.name, out)
        else:
            _write_rest(staging, files, source)
            others += move_model(staging, folder, source.stem, source.files)
    except OSError as error:
        if error.errno is not None:  # a failed write names no file
            error.filename = error.filename or str(out)
        raise
    finally:
        shutil.rmtree(staging, ignore_errors=True)  # some mounts forbid deletion
    warnings = tuple(filter(None, (*source.warnings, *others, commits.warning)))
    return Exported(commits.round, len(tensors), len(source.untrained), warnings)


def _check_target(out: Path, folder: Path, like: Path | None) -> None:
    if folder.exists() and not folder.is_dir():
        raise NotADirectoryError(ENOTDIR, "not a folder, nor named *.safetensors", str(folder))
    if out != folder and out.is_dir():
        raise ValueError(f"{out} is a folder with the name of a file: choose another name")
    if out == folder and out.suffix in WEIGHTS:
        raise ValueError(f"export writes safetensors: name the file {out.stem}.safetensors")
    if like is not None and not like.is_dir():
        advice = "save_pretrained writes one, or save the model as FOLDER/model.safetensors"
        raise NotADirectoryError(ENOTDIR, f"not a folder: {advice}", str(like))
    for pattern in ("adapter_config.json", f"{DIFFUSERS}*.safetensors"):
        if (old := next(out.glob(pattern), None)) and not (like and any(like.glob(pattern))):
            way_out = "" if like else ", and pass this one as --like"
            raise ValueError(
                f"{out} holds {old.name}, so its library would not load just the export. Export "
                f"into another folder{way_out}"
            )
    if like is not None and like.resolve() == folder.resolve():
        raise ValueError(f"the export would overwrite the model in {like}: choose another folder")


class _Commits:
    """Reads the parameters of a run that may be committing and sweeping meanwhile."""

    def __init__(self, exchange: Exchange, run: Run, wanted: int | None) -> None:
        self._exchange, self._run, self._wanted = exchange, run, wanted
        exchange.run_id = run.manifest.run_id
        self._progress = Progress(exchange, len(run.fragments))
        self.round = -1
        self.warning = ""

    async def find(self) -> None:
        """Choose the round to export; ``ValueError`` if the requested one is not committed."""
        try:
            await self._progress.find_end()
        except ProtocolError as error:
            if self._wanted is None:
                raise
            self.round, self.warning = self._wanted, str(error)  # it may not need that record
            return
        newest = self._progress.next_round - 1
        self.round = newest if self._wanted is None else self._wanted
        if self.round > newest:
            raise ValueError(f"round {self.round} is not committed; the newest is {newest}")
        self.warning = await self._exchange.damage_of(newest + 1)

    async def read(self, write: Callable[[str, memoryview], None]) -> None:
        """Pass every tensor to ``write``. The oldest commit is read first: it is swept first."""
        names = {spec.name for spec in self._run.schema}
        vectors = {spec.name for spec in self._run.schema if spec.shape == (spec.count,) != (1,)}
        units = {name for name in vectors & self._run.averaged if is_spectral(name, names)}
        for number in range(self.round + 1 - len(self._run.fragments), self.round + 1):
            payload = await self._theta(number)
            for spec in self._run.fragments[number % len(self._run.fragments)].specs:
                data = payload.data(spec.name)
                write(spec.name, _normalized(data, spec) if spec.name in units else data)
                del data
            del payload  # before the next one is fetched

    async def _theta(self, number: int) -> Payload:
        """The parameters that round ``number`` committed, or the initial ones if it is negative."""
        count = len(self._run.fragments)
        fragment, ref = self._run.fragments[number % count], self._run.manifest.init[number % count]
        if number >= 0:
            if (record := await self._exchange.round(number)) is None:
                raise ProtocolError(f"{layout.round_key(number)} is missing. {REPAIR}")
            ref = record.theta
        while (payload := await self._fetch(ref, fragment, number)) is None:
            await self._progress.catch_up()
            newer = self._progress.newest(fragment.index)
            if newer is None or newer.theta == ref:
                damage = await self._exchange.damage_of(self._progress.next_round)
                raise PayloadCorrupt(f"{ref.key} is missing from the mailbox. {damage or REPAIR}")
            if self._wanted is not None:
                raise PayloadCorrupt(
                    f"round {self.round} is gone: parameters are kept for two rounds of each "
                    f"fragment, here from round {self._progress.next_round - 1 - count} on"
                )
            ref, self.warning = newer.theta, "the run went on: some fragments are of later rounds"
        return payload

    async def _fetch(self, ref: Ref, fragment: Fragment, number: int) -> Payload | None:
        try:
            return await self._exchange.fetch_surely(ref, fragment.theta)
        except PayloadCorrupt as error:
            is_newest = number >= max(self._progress.next_round - len(self._run.fragments), 1)
            earlier = f". --round {number - 1} exports the model before it" if is_newest else ""
            raise PayloadCorrupt(f"{error}. {REPAIR}{earlier}") from None


def _normalized(data: memoryview, spec: TensorSpec) -> memoryview:
    """A mean of unit vectors, scaled to length 1 as ``align`` does. BF16 is the top half of F32."""
    count, code = spec.count, "e" if spec.dtype == "F16" else "f"
    if spec.dtype == "BF16":
        widened = (bits << 16 for bits in struct.unpack(f"<{count}H", data))
        data = memoryview(struct.pack(f"<{count}I", *widened))
    values = struct.unpack(f"<{count}{code}", data)
    length = max(math.hypot(*values), 1e-12)
    scaled = struct.pack(f"<{count}{code}", *(value / length for value in values))
    if spec.dtype == "BF16":
        rounded = ((bits + 0x8000) >> 16 for bits in struct.unpack(f"<{count}I", scaled))
        scaled = struct.pack(f"<{count}H", *rounded)
    return memoryview(scaled)


def _shards(stem: str, tensors: Sequence[Stored]) -> dict[str, list[Stored]]:
    """The tensors by file name. Only a file with a single tensor may exceed ``SHARD_BYTES``."""
    shards: list[list[Stored]] = [[]]
    size = 0
    for one in sorted(tensors, key=lambda one: one.name):
        if shards[-1] and size + one.nbytes > SHARD_BYTES:
            shards.append([])
            size = 0
        shards[-1].append(one)
        size += one.nbytes
    if len(shards) == 1:
        return {f"{stem}.safetensors": shards[0]}
    return {
        f"{stem}-{index:05d}-of-{len(shards):05d}.safetensors": those
        for index, those in enumerate(shards, 1)
    }


async def _write_tensors(
    folder: Path,
    files: Mapping[str, list[Stored]],
    commits: _Commits,
    source: ModelFolder,
    run: Run,
) -> str:
    """Write the files. Return a warning if copied tensors differ from the run's; else nothing."""
    known = dict(run.manifest.untrained)
    names = {stored: name for name, stored in source.renamed.items()}
    other: list[str] = []
    metadata = {"format": "pt", "gradientmail.round": str(commits.round)}
    writers: dict[str, Writer] = {}

    def write(name: str, data: memoryview) -> None:
        name = source.renamed.get(name, name)
        writers[name].write(name, data)

    with ExitStack() as stack:
        for name, tensors in files.items():
            writer = Writer(stack.enter_context((folder / name).open("wb")), tensors, metadata)
            writers |= {one.name: writer for one in tensors}
        await commits.read(write)
        for one in source.untrained:
            name, data = one.tensor.name, one.read()
            writers[name].write(name, data)
            if differs(names.get(name, ""), one.tensor, data, known):
                other.append(name)
        for writer in set(writers.values()):
            writer.finish()
    return OTHER_VALUES.format(shown_names(sorted(other))) if other else ""


def _write_rest(folder: Path, files: Mapping[str, list[Stored]], source: ModelFolder) -> None:
    """Copy configuration and tokenizer, and write the index if there are several shards."""
    for name, path in source.files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        copy = shutil.copyfile(path, folder / name)
        if name.name.startswith(".") and not path.stat().st_mode & 0o077:  # it may hold secrets
            with suppress(OSError):  # some mounts have fixed modes
                copy.chmod(0o600)
    if len(files) > 1:
        index = {
            "metadata": {
                "total_size": sum(one.nbytes for those in files.values() for one in those)
            },
            "weight_map": {one.name: name for name, those in files.items() for one in those},
        }
        (folder / f"{source.stem}.safetensors.index.json").write_text(json.dumps(index, indent=2))

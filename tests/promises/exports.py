"""Digests of the weights that ``gradientmail export`` writes for recorded runs."""

import hashlib
import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import load_file

from gradientmail.commands import main


def exported(run: Path) -> dict[str, torch.Tensor]:
    with TemporaryDirectory() as folder:
        file = Path(folder, "model.safetensors")
        assert main(["export", str(run), str(file)]) == 0
        return {name: tensor.clone() for name, tensor in load_file(file).items()}


def digest_of(tensors: dict[str, torch.Tensor]) -> str:
    """A hash of each tensor's name, dtype, shape and bytes."""
    digest = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}".encode())
        digest.update(tensor.flatten().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()


def record_exports(folder: Path) -> None:
    """Write the digest of each run below ``folder``, by its path."""
    runs = sorted(path.parent for path in folder.rglob("manifest.json"))
    digests = {run.relative_to(folder).as_posix(): digest_of(exported(run)) for run in runs}
    (folder / "exports.json").write_text(json.dumps(digests, indent=1) + "\n")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        record_exports(Path(argument))

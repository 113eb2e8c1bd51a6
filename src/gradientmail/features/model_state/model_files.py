"""Packs what a saved model has besides its trained weights, so that a run can keep it.

The result is a ZIP file of the model's configuration and tokenizer. Each file of weights is cut off
after its header and its untrained tensors, so it still shows where the trained ones belong.
"""

import io
import re
import zipfile
import zlib
from collections.abc import Container
from pathlib import Path

from gradientmail.errors import ProtocolError
from gradientmail.features.model_state.keys import MODEL_FILES
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.utils.safetensors_file import header_of, tensors_in

LIMIT = 128 * 2**20
"""The most bytes of all files, before compression."""
UNTRAINED_LIMIT = 16 * 2**20
"""A model's untrained tensors are kept if together they have at most this many bytes."""
SAVED_NAMES = "gradientmail.names.json"
"""The packed file that says which tensors the model's library saves under other names."""
LEFT_OUT = re.compile(r".*\.(md|bin|pt|pth|pkl)")
"""A model card may quote the training data, and the others are pickles."""
CREDENTIAL = re.compile(
    r'"(token|(?:\w*_)?(?:(?:auth|access|api|hf|hub)_token|(?:api|access|secret)_?key|secret'
    r'|password|credentials?))":\s*"[^"]',
    re.IGNORECASE,
)
"""Matches a credential in a configuration, which may hold any argument that the script passed."""


def pack(folder: Path, untrained: Container[str]) -> bytes:
    """Pack a saved model with the tensors of these names.

    Raises ``ValueError`` if it is too large, or has a credential. Other files may repeat that one.
    """
    buffer = io.BytesIO()
    size = 0
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for path in sorted(filter(Path.is_file, folder.rglob("*"))):
            if LEFT_OUT.fullmatch(path.name):
                continue
            if path.match("*config.json") and (found := CREDENTIAL.search(path.read_text("utf-8"))):
                raise ValueError(f"{found[1]} in {path.name} may be a secret")
            outline = _outline(path, untrained) if path.suffix == ".safetensors" else None
            size += len(outline) if outline else path.stat().st_size
            if size > LIMIT:
                raise ValueError(f"they have more than {LIMIT // 2**20} MiB")
            archive.writestr(str(path.relative_to(folder)), outline or path.read_bytes())
    return buffer.getvalue()


async def read(mailbox: Mailbox) -> bytes:
    """Return the packed files of a run; empty if it has none."""
    return bytes(await get_at_most(mailbox, MODEL_FILES, 2 * LIMIT) or b"")


def unpack(data: bytes, folder: Path) -> None:
    """Write the files into ``folder``. Raises ``ProtocolError`` if they are damaged."""
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            if sum(member.file_size for member in archive.infolist()) > LIMIT:
                raise ProtocolError(f"{MODEL_FILES} is too large")
            archive.extractall(folder)
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise ProtocolError(f"{MODEL_FILES} is damaged: {error}") from None


def _outline(path: Path, untrained: Container[str]) -> bytes:
    saved = sorted(tensors_in(path), key=lambda each: each.tensor.name not in untrained)
    header, _ = header_of([each.tensor for each in saved])
    return header + b"".join(each.read() for each in saved if each.tensor.name in untrained)

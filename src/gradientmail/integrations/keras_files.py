"""Keeps the files that Keras's callbacks write apart from those of other nodes in the folder."""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import keras

from gradientmail.integrations.common.log_claims import suffix_for
from gradientmail.integrations.common.whole_files import staged
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.mailbox.base import Mailbox


def keep_files_apart(
    model: Any,
    callbacks: list[Any],
    mailbox: Mailbox | str | Path,
    node: str | None,
    undo: ExitStack,
) -> None:
    """Give ``node`` its own logs, and save checkpoints by a rename, until ``undo`` closes."""
    if any(isinstance(callback, keras.callbacks.ModelCheckpoint) for callback in callbacks):
        for name in ("save", "save_weights"):
            wrap(model, name, _save_whole, undo)
    for callback in callbacks:
        if isinstance(callback, keras.callbacks.CSVLogger):
            folder, name = os.path.split(callback.filename)
            stem, extension = os.path.splitext(callback.filename)  # noqa: PTH122 - or a URL
            suffix = suffix_for(folder, name, mailbox, node, undo)
            callback.filename = stem + suffix + extension
        elif isinstance(callback, keras.callbacks.TensorBoard) and (
            suffix := suffix_for(callback.log_dir, "", mailbox, node, undo)
        ):
            callback.log_dir += f"/{suffix}"


def _save_whole(method: Method, filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Overwrite a local file that other nodes may be writing or reading."""
    if not kwargs.get("overwrite") or "://" in str(filepath):
        return method(filepath, *args, **kwargs)
    path = Path(filepath)
    with staged(path.parent, path.parent) as folder:
        return method(str(folder / path.name), *args, **kwargs)

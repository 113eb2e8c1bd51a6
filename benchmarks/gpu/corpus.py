"""Makes training tokens from the source files of the installed packages, without a download."""

import random
import sysconfig
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

CHARACTERS_PER_TOKEN = 4
"""About this many characters are read for each token that is wanted."""
LONGEST_FILE = 30_000
"""A file is cut after this many characters, so that generated code does not dominate."""
PASSAGE = 4000
"""Passages of this many characters are shuffled, so that the held-out tokens span many files."""


def write_corpora(folder: Path, count: int, vocabulary: int) -> tuple[Path, Path]:
    """Write about ``count`` BPE tokens of Python, and as many of C and C++ headers.

    Return the two NumPy files. The tokenizer has learned from the Python alone.
    """
    python, headers = (
        _read_sources(glob, count * CHARACTERS_PER_TOKEN) for glob in ("*.py", "*.h")
    )
    tokenizer = _trained_tokenizer(python[: len(python) // 4 + 1], vocabulary)
    paths = folder / "python.npy", folder / "headers.npy"
    for path, texts in zip(paths, (python, headers), strict=True):
        passages = [
            text[at : at + PASSAGE] for text in texts for at in range(0, len(text), PASSAGE)
        ]
        random.Random(0).shuffle(passages)
        encodings = tokenizer.encode_batch_fast(passages)
        np.save(path, np.concatenate([np.array(each.ids, np.int32) for each in encodings]))
    return paths


def _read_sources(glob: str, characters: int) -> list[str]:
    paths = sorted(Path(sysconfig.get_path("purelib")).rglob(glob))
    random.Random(0).shuffle(paths)
    texts = []
    for path in filter(Path.is_file, paths):
        texts.append(path.read_text("utf-8", "replace")[:LONGEST_FILE])
        characters -= len(texts[-1])
        if characters <= 0:
            break
    return texts


def _trained_tokenizer(texts: list[str], vocabulary: int) -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=vocabulary, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    return tokenizer

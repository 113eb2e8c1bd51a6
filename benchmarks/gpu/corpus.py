"""Makes training tokens from the Python files of the installed packages, without a download."""

import random
import sysconfig
from itertools import batched
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

CHARACTERS_PER_TOKEN = 4
"""About this many characters are read for each token that is wanted."""
LONGEST_FILE = 200_000
"""A file is cut after this many characters, so that generated code does not dominate."""


def write_tokens(path: Path, count: int, vocabulary: int) -> int:
    """Write about ``count`` BPE tokens as a NumPy file, or all that there are. Return how many."""
    texts = _read_sources(count * CHARACTERS_PER_TOKEN)
    tokenizer = _trained_tokenizer(texts[: len(texts) // 20 + 1], vocabulary)
    parts = [
        np.array(encoding.ids, np.int32)
        for batch in batched(texts, 2000)
        for encoding in tokenizer.encode_batch_fast(list(batch))
    ]
    tokens = np.concatenate(parts)
    np.save(path, tokens)
    return len(tokens)


def _read_sources(characters: int) -> list[str]:
    paths = sorted(Path(sysconfig.get_path("purelib")).rglob("*.py"))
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

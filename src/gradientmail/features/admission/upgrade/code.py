"""Recognizes code by the hashes of 0.12.0, which were of a file's tokens and had eight digits."""

import hashlib
import tokenize
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gradientmail.features.admission.jobs import Job
from gradientmail.utils.project_sources import Source

DIGITS = 8
LAYOUT = {tokenize.NEWLINE: ";", tokenize.INDENT: "{", tokenize.DEDENT: "}"}


def with_todays_hashes(job: Job, sources: Mapping[str, Source]) -> Job:
    """Return ``job`` with today's hash in place of each old one that is of one of ``sources``."""
    code = dict(job.code)
    for module, source in sources.items():
        versions = code.get(module, ())
        if source.digest and any(len(version) == DIGITS for version in versions):
            with suppress(OSError, ValueError, SyntaxError, tokenize.TokenError):
                new = {_old_digest(source.file): source.digest}
                code[module] = tuple(dict.fromkeys(new.get(each, each) for each in versions))
    return replace(job, code=code)


def _old_digest(path: Path) -> str:
    with tokenize.open(path) as file:
        code = [
            LAYOUT.get(token.type, token.string)
            for token in tokenize.generate_tokens(file.readline)
            if token.type not in (tokenize.COMMENT, tokenize.NL)
        ]
    return hashlib.sha256(" ".join(code).encode()).hexdigest()[:DIGITS]

"""The progress of ``verify`` covers the payloads, which take most of its time."""

import asyncio
import io
import sys
from pathlib import Path

from gradientmail.commands import base, main
from gradientmail.mailbox.filesystem.store import FilesystemMailbox
from gradientmail.verification import verify

RUN = Path(__file__).parents[1] / "golden/f32-default"


def test_the_line_changes_before_the_first_payload(monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(base, "PROGRESS_SECONDS", 1e9)
    assert main(["verify", str(RUN), "--backend", "none"]) == 0
    assert "\rpayloads read: 0 of " in terminal.getvalue()


def test_records_and_payloads_are_counted_apart():
    records, payloads = [], []
    report = asyncio.run(
        verify(
            FilesystemMailbox(RUN, create=False),
            swept=False,
            on_progress=lambda *counts: records.append(counts),
            on_payload=lambda *counts: payloads.append(counts),
        )
    )
    assert records == [(read + 1, report.rounds) for read in range(report.rounds)]
    total = len(list(RUN.rglob("*.safetensors")))
    assert payloads == [(read, total) for read in range(report.payloads)]

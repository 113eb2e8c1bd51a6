"""What the functions ``status``, ``list`` and ``report`` return. Each displays itself."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from gradientmail.commands import listing
from gradientmail.commands import status as status_command
from gradientmail.commands.runs.problems import Problem
from gradientmail.commands.runs.state import Status
from gradientmail.commands.runs.summary import Summary

STYLES = {
    "bold": "font-weight: bold",
    "red": "color: #d93025",
    "green": "color: #1e8e3e",
    "yellow": "color: #b06f00",
}
"""These colors can be read on a light page and on a dark one."""


class RunStatus:
    """The state of a run at one moment. It displays as ``gradientmail status`` prints it.

    Attributes:
        is_finished: whether the run trains no more.
        progress: the share of the job that is done, 0 to 1; None if it has no length.
        loss: the newest training loss, if the nodes report one.
        problems: what is wrong, in sentences; empty for a healthy run.
        details: all that ``gradientmail status --json`` prints under ``status``.

    """

    def __init__(
        self, url: str, status: Status, problems: Sequence[Problem], now: float, *, verbose: bool
    ) -> None:
        fields = status_command.as_json(url, status, problems)
        self.is_finished = status.is_finished
        self.progress = status.progress
        self.loss = status.loss
        self.problems: list[str] = fields["problems"]
        self.details: dict[str, object] = fields["status"]
        self._lines = list(status_command.lines_of(url, status, problems, now, verbose=verbose))

    def __repr__(self) -> str:
        return "\n".join(line.text for line in self._lines)

    def _repr_html_(self) -> str:
        spans = (
            f'<span style="{STYLES.get(line.color or "", "")}">{escape(line.text)}</span>'
            for line in self._lines
        )
        return '<pre style="font-family: monospace">' + "\n".join(spans) + "</pre>"


class RunList(dict[str, Summary]):
    """The runs below a folder, by their addresses. It displays as a table."""

    def __repr__(self) -> str:
        return "\n".join(listing.table_of(self, time.time())) if self else "no runs"


@dataclass(frozen=True, repr=False)
class RunReport:
    """The page that ``gradientmail report`` writes. A notebook displays it.

    Attributes:
        html: the whole page, which needs no other file.

    """

    html: str

    def __repr__(self) -> str:
        return "<a report: display it in a notebook, or write its attribute html to a file>"

    def _repr_html_(self) -> str:
        """The frame keeps the page's styles and its script apart from the notebook's."""
        frame = 'sandbox="allow-scripts" style="width: 100%; height: 640px; border: 0"'
        return f'<iframe {frame} srcdoc="{escape(self.html)}"></iframe>'

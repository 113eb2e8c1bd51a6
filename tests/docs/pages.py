"""The pages of the manual, their snippets, and what a reader has before a snippet's first line."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [path for path in sorted((ROOT / "docs").glob("*.md")) if not path.is_symlink()]


def snippets(page: str) -> dict[str, list[str]]:
    """The blocks marked ``python`` of a page, by their section. The first section is ``""``."""
    parts = re.split(r"^## (.*)\n", (ROOT / page).read_text("utf-8"), flags=re.MULTILINE)
    pattern = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
    named = zip(["", *parts[1::2]], map(pattern.findall, parts[::2]), strict=True)
    return {heading: blocks for heading, blocks in named if blocks}


(SETUP,) = snippets("docs/training-loop.md")["Setup"]
"""The lines from which the manual's snippets continue. Tests give them no other names."""

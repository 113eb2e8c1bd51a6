"""Writes the signatures and docstrings into docs/api.md: ``uv run tests/docs/reference.py``.

The page marks an entry with ``<!-- api: NAME MEMBERS -->`` and ``<!-- end -->``. griffe reads the
source without importing it, so no framework need be installed.
"""

import re
import textwrap
from pathlib import Path

import griffe

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/api.md"
MARKED = re.compile(r"^(<!-- api: (.*?) -->\n).*?(?=^<!-- end -->)", re.MULTILINE | re.DOTALL)
WIDTH = 100
ARGUMENTS = re.compile(r"^Args:\n( +.*\n?)+", re.MULTILINE)
TRAINERS = re.compile(r"^## Trainers\n.*?(?=^## )", re.MULTILINE | re.DOTALL)
ITEM = re.compile(r"^- `\w+`:.*\n(?: +.*\n)*", re.MULTILINE)
ITEMS = re.compile(f"(?:{ITEM.pattern})+", re.MULTILINE)
ELSEWHERE = {"Session": "[Options](options.md#session) lists and explains all arguments.\n"}
"""What stands in place of the arguments that ``tables.py`` writes into another page."""


def current_page() -> str:
    """The page's text with its entries made anew."""
    package = griffe.load("gradientmail", search_paths=[ROOT / "src"], allow_inspection=False)

    def generated(found: re.Match) -> str:
        marker, names = found.groups()
        return f"{marker}\n{entry(package, *names.split())}\n\n"

    return without_repeats(MARKED.sub(generated, PAGE.read_text("utf-8")))


def without_repeats(page: str) -> str:
    """Leave out the arguments of a trainer's callback that an earlier one explains alike."""
    seen = set()

    def once(listed: re.Match) -> str:
        items = {tuple(item.split()): item for item in ITEM.findall(listed[0])}
        new = [item for words, item in items.items() if words not in seen]
        seen.update(items)
        rest = "- The others are those of transformers' callback.\n" * (len(new) < len(items))
        return "".join(new) + rest

    return TRAINERS.sub(lambda section: ITEMS.sub(once, section[0]), page)


def entry(package: griffe.Module, path: str, *members: str) -> str:
    """The entry of a public name, with the given members of a class, or with all for ``*``."""
    found = package[path.removeprefix("gradientmail.")]
    if found.is_module:  # its package exports the function of the same name in its place
        found = found[found.name]
    parts = [f"### `{path}`", *described(found)]
    if members == ("*",):
        documented = (name for name, member in found.members.items() if member.docstring)
        members = [name for name in documented if not name.startswith("_")]
    chosen = [found.all_members[name] for name in members]
    if attributes := [list_item(member) for member in chosen if member.is_attribute]:
        parts += ["**Attributes**", "\n".join(attributes)]
    for method in (member for member in chosen if not member.is_attribute):
        parts += [f"#### `{found.name}.{method.name}`", *described(method)]
    return "\n\n".join(parts)


def list_item(attribute: griffe.Object) -> str:
    """An attribute's name, type and docstring, as one item of a list."""
    text = " ".join(markdown(attribute.docstring.value).split())
    item = f"- `{signature(attribute)}`. {text}"
    return textwrap.fill(item, WIDTH, subsequent_indent="    ", break_on_hyphens=False)


def described(found: griffe.Object) -> list[str]:
    """The signature and the docstring, and what a constructor's adds after its first line."""
    texts = [found.docstring.value] if found.docstring else []
    constructor = found.all_members.get("__init__") if found.is_class else None
    if constructor and constructor.docstring:
        texts.append(constructor.docstring.value.partition("\n\n")[2])
    if found.name in ELSEWHERE:
        texts = [ARGUMENTS.sub(ELSEWHERE[found.name], text) for text in texts]
    return [f"```py\n{signature(found)}\n```", *(markdown(text) for text in texts if text)]


def signature(found: griffe.Object) -> str:
    if found.is_attribute:
        return f"{found.name}: {found.annotation}" if found.annotation else found.name
    start = f"async {found.name}" if "async" in found.labels else found.name
    end = f" -> {found.returns}" if found.is_function and found.returns else ""
    listed = arguments(found.parameters)
    if found.name in ELSEWHERE:
        listed = [*listed[: listed.index("*") + 1], "..."]
    line = f"{start}({', '.join(listed)}){end}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{start}(", *(f"    {argument}," for argument in listed), f"){end}"])


def arguments(parameters: griffe.Parameters) -> list[str]:
    kinds = griffe.ParameterKind
    by_kind = {kind: [] for kind in kinds}
    for parameter in parameters:
        if parameter.name in ("self", "cls"):
            continue
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(parameter.kind, "")
        text = stars + parameter.name
        if parameter.annotation:
            text += f": {parameter.annotation}"
        if parameter.default is not None and not stars:
            text += f" = {parameter.default}"
        by_kind[parameter.kind].append(text)
    if by_kind[kinds.positional_only]:
        by_kind[kinds.positional_only].append("/")
    if by_kind[kinds.keyword_only] and not by_kind[kinds.var_positional]:
        by_kind[kinds.var_positional].append("*")
    return [text for texts in by_kind.values() for text in texts]


def markdown(docstring: str) -> str:
    """A docstring in which sections such as ``Args:`` have become lists."""

    def as_list(section: re.Match) -> str:
        body = textwrap.dedent(section["body"])
        items = re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", body)
        return f"**{section['title']}**\n\n{items}"

    text = re.sub(r"(?<!`)``(?!`)", "`", docstring).replace("::\n", ":\n")
    return re.sub(r"(?m)^(?P<title>Args|Attributes|Raises):\n(?P<body>( +.*\n?)+)", as_list, text)


if __name__ == "__main__":
    PAGE.write_text(current_page(), "utf-8")

"""The pages agree with the code, and what they name exists."""

import ast
import re
import tomllib

import pytest
import torch
from tests.docs import reference
from tests.docs.pages import PAGES, ROOT
from tests.docs.tables import MARKED, PARTS, refreshed, shown

import gradientmail as gm

ALL = [*PAGES, *ROOT.glob("*.md"), *ROOT.glob("benchmarks/*.md"), *ROOT.glob("tests/**/*.md")]
each_page = pytest.mark.parametrize("page", ALL, ids=lambda path: str(path.relative_to(ROOT)))


def test_the_generated_parts_are_current():
    texts = {page.name: page.read_text("utf-8") for page in PAGES}
    stale = [name for name, text in texts.items() if refreshed(text) != text]
    assert not stale, "run: uv run tests/docs/tables.py"
    assert {name for text in texts.values() for _, name in MARKED.findall(text)} == PARTS.keys()


@pytest.mark.parametrize("width", [4, 2100], ids=["small", "quantized"])
def test_a_default_session_gets_the_defaults_of_the_options_page(width):
    page = (ROOT / "docs/options.md").read_text("utf-8")
    table, automatic = page.split("### A plain")[0].split("### Automatic options")
    model = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.Linear(width, 1))
    with gm.Session(model, gm.MemoryMailbox(), callbacks=()) as session:
        options = session.algorithm
    rows = re.findall(r"^\| (`.*?) \| (.*?) \|", table, re.MULTILINE)
    assert len(rows) > 20
    for names, defaults in rows:
        if defaults == "automatic":
            assert names in automatic or names == "`automatic`"
        else:
            values = (getattr(options, name) for name in re.findall(r"\w+", names))
            assert ", ".join(map(shown, values)) == defaults, names


def test_the_api_is_current():
    is_current = reference.current_page() == reference.PAGE.read_text("utf-8")
    assert is_current, "run: uv run tests/docs/reference.py"


def test_the_site_and_the_readme_lead_to_every_page():
    nav = str(tomllib.loads((ROOT / "zensical.toml").read_text("utf-8"))["project"]["nav"])
    readme = (ROOT / "README.md").read_text("utf-8")
    assert [page.name for page in PAGES if f"'{page.name}'" not in nav] == []
    assert [page.name for page in PAGES if f"(docs/{page.name})" not in readme] == ["index.md"]


def test_the_readme_has_the_two_commands():
    assert "\nuv run examples/byte_lm.py\nuv run pytest\n" in (ROOT / "README.md").read_text(
        "utf-8"
    )


@each_page
def test_the_files_that_are_named_exist(page):
    named = re.findall(r"\b(?:docs|tests|examples|benchmarks)/[\w/]+\.\w+", page.read_text("utf-8"))
    assert [name for name in named if not (ROOT / name).exists()] == []


@each_page
def test_links_lead_somewhere(page):
    def exists(target, anchor):
        path = page.parent / target if target else page
        if not anchor:
            return path.exists()
        headings = re.findall(r"^#+ (.*)", path.read_text("utf-8"), re.MULTILINE)
        return anchor in {re.sub(r"[^\w -]", "", x).lower().replace(" ", "-") for x in headings}

    links = re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", page.read_text("utf-8"))
    assert [link for link in links if not exists(*link)] == []


def test_the_package_cites_no_page():
    """An installed package has none."""
    cites = re.compile(r"\bdocs/|\w\.md\b")
    sources = (ROOT / "src").rglob("*.py")
    assert [path.name for path in sources if cites.search(path.read_text("utf-8"))] == []


def test_no_message_has_a_placeholder_that_looks_like_an_address():
    """A message has the run's real address, or says in words what belongs there."""

    def messages(path):
        nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        constants = (x for x in nodes if isinstance(x, ast.Constant) and x not in docstrings)
        return [x.value for x in constants if isinstance(x.value, str)]

    placeholder = re.compile(r"^URL$|NEW_URL|gradientmail \w+ URL")
    texts = (text for path in (ROOT / "src").rglob("*.py") for text in messages(path))
    assert list(filter(placeholder.search, texts)) == []

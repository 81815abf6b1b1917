"""The manual's structure: navigation, links, glossary and the list of methods."""

import re
from pathlib import Path

import pytest

from fedscale.methods import METHODS

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"\[([^\]]+)\]\((?!https?:)([^)#]*)#?([^)]*)\)")
GLOSSARY = [(term, page) for term, page, _ in LINK.findall((DOCS / "concepts.md").read_text())]


def prose(path):
    return re.sub(r"^```.*?^```", "", path.read_text(), flags=re.S | re.M)


def anchors(path):
    headings = re.findall(r"^#+ (.*)", prose(path), re.M)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in headings}


@pytest.mark.parametrize(("term", "page"), GLOSSARY)
def test_each_glossary_term_occurs_on_the_page_that_it_links_to(term, page):
    text = " ".join(prose(DOCS / page).lower().split())
    assert re.search(rf"\b{re.escape(term.lower())}", text), f"{page} never mentions {term!r}"


def test_links_lead_to_existing_pages_and_headings():
    broken = []
    for path in [*ROOT.glob("*.md"), *DOCS.rglob("*.md")]:
        for _, name, anchor in LINK.findall(prose(path)):
            target = path.parent / name if name else path
            if not target.is_file() or (anchor and anchor not in anchors(target)):
                broken.append(f"{path.relative_to(ROOT)}: {name}#{anchor}")
    assert not broken, "\n".join(broken)


def test_the_navigation_lists_every_page():
    listed = re.findall(r": (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.M)
    assert set(listed) == {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}


def test_every_method_is_documented():
    text = "".join(prose(DOCS / f"{page}.md") for page in ("dfrost", "ssdfl", "fedopal", "methods"))
    assert not [name for name in METHODS if f"`{name}`" not in text]

"""The manual's structure: navigation, links, glossary, and the lists of methods and settings."""

import re
from pathlib import Path

import pytest

from fedscale.config import help_texts, preset
from fedscale.config.methods import METHODS
from fedscale.config.settings import documented_choices
from fedscale.config.slots import BASES
from tools.manual import combinations

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"
LINK = re.compile(r"\[([^\]]+)\]\((?!https?:)([^)#]*)#?([^)]*)\)")
GLOSSARY = [(term, page) for term, page, _ in LINK.findall((REFERENCE / "concepts.md").read_text())]


def prose(path):
    return re.sub(r"^```.*?^```", "", path.read_text(), flags=re.S | re.M)


def anchors(path):
    headings = re.findall(r"^#+ (.*)", prose(path), re.M)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in headings}


@pytest.mark.slow
@pytest.mark.parametrize(("term", "page"), GLOSSARY)
def test_each_glossary_term_occurs_on_the_page_that_it_links_to(term, page):
    text = " ".join(prose(REFERENCE / page).lower().split())
    assert re.search(rf"\b{re.escape(term.lower())}", text), f"{page} never mentions {term!r}"


def test_links_lead_to_existing_pages_and_headings():
    broken = []
    readmes = [*ROOT.glob("[a-z]*/README.md"), *ROOT.glob("tools/manual/**/README.md")]
    for path in [*ROOT.glob("*.md"), *readmes, *DOCS.rglob("*.md")]:
        for _, name, anchor in LINK.findall(prose(path)):
            target = path.parent / name if name else path
            if not target.is_file() or (anchor and anchor not in anchors(target)):
                broken.append(f"{path.relative_to(ROOT)}: {name}#{anchor}")
    assert not broken, "\n".join(broken)


def test_the_navigation_lists_every_page():
    listed = re.findall(r"- .*: (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.M)
    assert set(listed) == {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}


def test_the_table_of_combinations_is_current():
    is_current = combinations.render_page() == combinations.PAGE.read_text(encoding="utf-8")
    assert is_current, "Run: python -m tools.manual.combinations"


def test_every_method_is_documented():
    text = "".join(
        prose(REFERENCE / f"{page}.md") for page in ("dfrost", "ssdfl", "fedopal", "methods")
    )
    assert not [name for name in METHODS if f"`{name}`" not in text]


@pytest.fixture(scope="module")
def settings():
    """Return the key, default and per-method exceptions of every setting with a description."""
    return re.findall(r"- `([\w.]+)=([^`]+)`(?: \((.*?)\))?: \S", help_texts.render_reference())


def test_the_settings_reference_describes_every_key(settings):
    keys = {"rounds", "backbone.image_size", "backbone.template"}
    for slot, base in BASES.items():
        for cls in documented_choices(base).values():
            keys |= {f"{slot}.{key}" for key in cls.model_fields if key not in cls.derived}
    assert not keys - {key for key, _, _ in settings}


@pytest.mark.parametrize("method", [*help_texts.MAIN_METHODS, "dpsgd", "fedavgm", "fedbn"])
def test_the_settings_reference_shows_effective_defaults(method, settings):
    shown = {}
    for key, default, exceptions in settings:
        exception = re.search(rf"\b{method}\b[^:;]*: ([^;]+)", exceptions)
        shown.setdefault(key, set()).add(exception[1] if exception else default)
    actual = preset(method).flat() | {"data.scale": "auto"}  # resolved for each dataset
    for key in shown.keys() & actual.keys():
        assert (str(actual[key]).lower().removesuffix(".0") or '""') in shown[key], key


def test_documented_batched_hooks_declare_that_they_work_on_any_chunk():
    pattern = r"^class (\w+)\(fs\.(?:Local|Merge|Optimizer|Head)\):\n((?:(?:    .*)?\n)*)"
    pages = [path.read_text() for path in (ROOT / "README.md", *DOCS.rglob("*.md"))]
    classes = [found for text in pages for found in re.findall(pattern, text, re.M)]
    assert len(classes) > 5
    assert not [name for name, body in classes if "cohort_aware = True" not in body]


@pytest.mark.parametrize("folder", ["sweeps", "benchmarks"])
def test_the_index_of_a_folder_lists_every_script(folder):
    index = (ROOT / folder / "README.md").read_text()
    scripts = [path.stem for path in (ROOT / folder).glob("*.py")]
    assert not [name for name in scripts if not re.search(rf"`{name}[`.]", index)]


def test_troubleshooting_quotes_messages_of_the_package():
    table = (REFERENCE / "troubleshooting.md").read_text().split("\n\n")[2]
    cells = [row.split("|")[1] for row in table.splitlines()]
    quoted = re.findall(r"`(.+?)`", " ".join(cells))
    source = "".join(path.read_text() for path in (ROOT / "fedscale").rglob("*.py"))
    source = re.sub(r'"\s*\n\s*f?"', "", source)  # Join the parts of long strings.
    assert len(quoted) >= 10 and not [text for text in quoted if text not in source]

"""Every exported name is in the API reference and has a docstring example that runs."""

import doctest
import re
from pathlib import Path

import pytest

import fedscale
from fedscale.config.methods import METHODS
from tools.manual import reference


@pytest.mark.slow
@pytest.mark.parametrize("name", fedscale.__all__)
def test_the_docstring_example_runs(name, tmp_path, monkeypatch, without_ray):
    monkeypatch.chdir(tmp_path)
    docstring = getattr(fedscale, name).__doc__ or ""
    test = doctest.DocTestParser().get_doctest(docstring, {"__name__": "example"}, name, None, 0)
    assert any(example.want for example in test.examples), "add a >>> example with its output"
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    report = []
    result = doctest.DocTestRunner(verbose=False, optionflags=flags).run(test, out=report.append)
    assert result.attempted and not result.failed, "".join(report)


@pytest.mark.parametrize("page", reference.PAGES)
def test_generated_pages_are_current(page):
    is_current = (reference.DOCS / page).read_text(encoding="utf-8") == reference.PAGES[page]()
    assert is_current, "Run: python -m tools.manual.reference"


@pytest.mark.slow
def test_the_reference_documents_every_name_hook_and_argument():
    assert not reference.undocumented()
    page = reference.render_api()
    assert not [
        name
        for name in fedscale.__all__
        if not re.search(rf"^fs\.{name}\b|`fs\.{name}`", page, re.M)
    ]
    assert "#### `check(run)`" in page, "a hook of every component"
    assert "- `correct`: " in page, "an argument of fit"


@pytest.mark.slow
def test_the_reference_uses_the_standard_names():
    page = reference.render_api()
    assert "#### `eval_parameters(clients)`" in page and "#### `sender_indices(place)`" in page
    assert not re.findall(
        r"[`(](me|near|facts|deploy|serve|survey|share|heard|slope|takes)\b", page
    )


def listed_members():
    return {
        (cls, entry.name.partition("=")[0])
        for cls in reference.public_objects()
        if isinstance(cls, type)
        for entry in reference.members(cls)
    }


@pytest.mark.slow
def test_every_hook_in_the_guides_has_an_entry():
    guides = {*reference.DOCS.glob("*.md")} - {reference.DOCS / "api.md"}
    text = "".join(page.read_text(encoding="utf-8") for page in guides)
    used = {*re.findall(r"def (\w+)\(self", text), *re.findall(r"`(\w+)\(", text)}
    classes = [cls for cls in reference.public_objects() if isinstance(cls, type)]
    hooks = {name for name in used if any(name in vars(cls) for cls in classes)}
    assert len(hooks) > 30
    assert not hooks - {name for _, name in listed_members()} - {"__init__", *fedscale.__all__}


def test_the_source_uses_the_names_of_the_guides():
    package = Path(fedscale.__file__).parent
    earlier = re.compile(
        r"\b(me|near)(\.[a-z_]+|: (Clients|Near))|\bfacts\[|(?<!kept)\.(slope|heard|takes)\b"
    )
    folders = ("algorithms", "engine", "heads", "local", "merge", "regimes", "tasks", "updates")
    files = [file for folder in folders for file in (package / folder).rglob("*.py")]
    assert not [file for file in files if earlier.search(file.read_text(encoding="utf-8"))]


@pytest.mark.slow
def test_a_missing_description_is_found(monkeypatch):
    monkeypatch.setattr(fedscale.metropolis, "__doc__", "Return the weights of `graph`.")
    monkeypatch.setattr(fedscale.Payload.only, "__doc__", None)
    assert {"fs.metropolis(lazy)", "fs.Payload.only"} <= {*reference.undocumented()}


def test_the_command_line_page_has_every_option_that_help_shows():
    sections = re.split(r"^## ", reference.render_cli(), flags=re.M)[1:]
    for context, section in zip(reference.commands(), sections, strict=True):
        flags = set(re.findall(r"^  (--[\w-]+)", context.get_help(), re.M)) - {"--help"}
        assert set(re.findall(r"^- `(--[\w-]+)", section, re.M)) == flags
    assert len(sections) > 10


def test_every_method_has_a_summary_and_a_paper():
    assert not [name for name, method in METHODS.items() if not method.summary]
    assert [name for name, method in METHODS.items() if not method.paper] == [
        "local",
        "centralized",
        "fedavg_prior",
        "local_only",
    ]

"""Every exported name is in the API reference and has a docstring example that runs."""

import doctest
from pathlib import Path

import pytest

import fedscale
from fedscale.methods import METHODS

REFERENCE = Path(__file__).parents[2] / "docs/reference.md"


@pytest.mark.parametrize("name", fedscale.__all__)
def test_the_docstring_example_runs(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    docstring = getattr(fedscale, name).__doc__ or ""
    test = doctest.DocTestParser().get_doctest(docstring, {"__name__": "example"}, name, None, 0)
    assert any(example.want for example in test.examples), "add a >>> example with its output"
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    report = []
    result = doctest.DocTestRunner(verbose=False, optionflags=flags).run(test, out=report.append)
    assert result.attempted and not result.failed, "".join(report)


def test_the_reference_lists_every_exported_name():
    exported = (getattr(fedscale, name) for name in fedscale.__all__)
    entries = {f"::: {value.__module__}.{value.__qualname__}" for value in exported}
    assert not entries - {*REFERENCE.read_text().splitlines()}


def test_every_method_has_a_summary_and_a_paper():
    assert not [name for name, method in METHODS.items() if not method.summary]
    assert [name for name, method in METHODS.items() if not method.paper] == [
        "local",
        "centralized",
    ]

"""The manual's tools keep their released names, and refuse to run without the repository."""

import runpy
from importlib import import_module
from pathlib import Path

import pytest

from analysis.manual import _checkout

FOLDER = Path(_checkout.__file__).parent
COMMANDS = [
    ".".join(path.relative_to(FOLDER).with_suffix("").parts)
    for path in sorted(FOLDER.rglob("*.py"))
    if '__name__ == "__main__"' in path.read_text(encoding="utf-8")
]


def test_the_tools_can_be_imported_under_their_released_names():
    assert FOLDER.parents[1] / "docs/results" == import_module("analysis.published").PAGES
    assert import_module("analysis.theory.mixing").__file__ == str(FOLDER / "theory/mixing.py")


def test_a_checkout_is_accepted():
    _checkout.require_checkout()
    assert (_checkout.ROOT / "pyproject.toml").is_file()


@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize("name", COMMANDS)
def test_an_installed_tool_stops_with_one_line_and_writes_nothing(
    name, tmp_path, monkeypatch, capsys
):
    import_module(f"analysis.manual.{name}")  # The modules that it imports keep the real root.
    monkeypatch.setattr(_checkout, "ROOT", tmp_path)
    with pytest.raises(SystemExit, match="2"):
        runpy.run_module(f"analysis.{name}", run_name="__main__")
    (line,) = capsys.readouterr().err.splitlines()
    assert "a clone of the repository" in line
    assert not list(tmp_path.iterdir())

"""A component's file imports from its own folder and from the working directory."""

import sys

import pytest

import fedscale as fs
from tests.support import tabular

METHOD = """import importlib
import fedscale as fs
{top}
class Mine(fs.Algorithm):
    kind: str = "plain"
    def initialize(self, server):
        {inner}
        server.state["value"] = chosen.VALUE
"""
STATEMENT = "import value_plain as chosen"
COMPUTED = "chosen = importlib.import_module('value_' + self.kind)"


@pytest.mark.parametrize(
    ("folder", "top", "inner"),
    [(".", STATEMENT, ""), (".", "", STATEMENT), (".", "", COMPUTED), ("methods", "", COMPUTED)],
)
def test_each_run_gets_the_current_module(folder, top, inner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    search_path = [entry for entry in sys.path if entry not in ("", ".")]
    monkeypatch.setattr(sys, "path", search_path.copy())
    (tmp_path / "methods").mkdir()
    (tmp_path / "methods/mine.py").write_text(METHOD.format(top=top, inner=inner))
    run_ids = set()
    for value in (1, 22):
        (tmp_path / folder / "value_plain.py").write_text(f"VALUE = {value}")
        run = fs.run(tabular.config("methods/mine.py:Mine", rounds=1))
        assert run.server_state() == {"value": value}
        run_ids.add(run.config.run_id)
    assert len(run_ids) == (1 if inner == COMPUTED else 2)
    assert not [entry for entry in sys.path if entry.startswith(str(tmp_path))]

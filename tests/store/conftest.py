import sys

import pytest


@pytest.fixture
def project(tmp_path, monkeypatch, without_ray):
    """Run the test in an empty project folder, whose modules are forgotten afterwards."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield folder
    for name in ("mine", "constants", "lab", "lab.mine", "lab.constants"):
        sys.modules.pop(name, None)

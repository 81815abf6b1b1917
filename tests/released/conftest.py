"""Fixtures that unpack what `record_release.py` stored."""

import json
import shutil
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.recorded_hashes import use_recorded_hashes


@pytest.fixture(scope="session")
def unpack_release(tmp_path_factory):
    """Return a function that copies a release's programs and results into a new folder."""

    def unpack(version):
        folder = tmp_path_factory.mktemp(version)
        shutil.copytree(Path(__file__).parent / version, folder, dirs_exist_ok=True)
        with tarfile.open(folder / "interrupted.tar.xz") as archive:
            archive.extractall(folder, filter="data")
        expected = json.loads((folder / "expected.json").read_text())
        return SimpleNamespace(version=version, folder=folder, **expected)

    return unpack


@pytest.fixture
def with_recorded_hashes(monkeypatch):
    """Let `fs.preset` give the recorded run IDs, which hash another Python's bytecode."""
    use_recorded_hashes(monkeypatch)


@pytest.fixture
def without_corrections(monkeypatch):
    """Let all stored runs count. The corrections suspect many, but have changed none of these."""
    monkeypatch.setattr("fedscale.store.migrations.corrections.CORRECTIONS", ())


@pytest.fixture
def without_figures(monkeypatch):
    """Skip the rendering of figures, which takes longer than these sweeps' training."""
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda *_, **__: None)

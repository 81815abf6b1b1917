"""Installation hints work without the package being on an index."""

import json
import shlex
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from fedscale.core import install

ROOT = Path(__file__).parents[2]


@pytest.fixture
def dist_info(tmp_path, monkeypatch):
    requirements = ["torch>=2", 'plotly>=6; extra == "plotly"', 'pytest; extra == "dev"']
    (tmp_path / "METADATA").write_text("".join(f"Requires-Dist: {r}\n" for r in requirements))
    monkeypatch.setattr(install, "_distribution", lambda: metadata.PathDistribution(tmp_path))
    return tmp_path


def test_an_extra_is_installed_by_its_libraries(dist_info, monkeypatch):
    command = shlex.split(install.install_command("plotly"))
    assert command == [sys.executable, "-m", "pip", "install", "plotly>=6"]
    (dist_info / "INSTALLER").write_text("uv\n")
    monkeypatch.setattr(install, "_has_pip", lambda: False)
    assert install.install_command("plotly").startswith("uv pip install 'plotly>=6' --python ")


@pytest.mark.slow
def test_looking_for_pip_leaves_setuptools_importable():
    code = "from fedscale.core import install; install._has_pip(); import setuptools"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


def test_an_uninstalled_checkout_is_installed_from_its_folder(monkeypatch):
    monkeypatch.setattr(install, "_distribution", lambda: None)
    assert shlex.split(install.install_command("plotly"))[-2:] == ["-e", f"{ROOT}[plotly]"]


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ({"url": "file:///my%20code", "dir_info": {"editable": True}}, "-e '/my code'"),
        ({"url": "file:///a.whl", "archive_info": {}}, "/a.whl"),
        (
            {"url": "file:///repo", "vcs_info": {"vcs": "git", "commit_id": "1a"}},
            "git+file:///repo@1a",
        ),
    ],
)
def test_reinstalling_uses_the_original_source(source, target, dist_info):
    (dist_info / "direct_url.json").write_text(json.dumps(source))
    assert install.reinstall_command().endswith(f"--no-deps {target}")


def test_no_hint_names_the_unpublished_distribution():
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("fedscale/**/*.py")]
    assert not [path for path in paths if f"{install.DISTRIBUTION}[" in path.read_text()]

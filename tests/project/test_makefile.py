"""The Makefile installs with uv or pip, and takes PyTorch's build from the index that is chosen.

Folders of empty wheels stand in for PyPI and for PyTorch's index.
"""

import os
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYPROJECT = """
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
"""
BACKEND = """
import pathlib, shutil

def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    wheel = next(pathlib.Path("built").rglob("*.whl"))
    shutil.copy(wheel, wheel_directory)
    return wheel.name
"""


def publish(index, name, version, *requirements):
    """Add an empty wheel to a package index in a folder."""
    stem = f"{name.replace('-', '_')}-{version}"
    file = index / name / f"{stem}-py3-none-any.whl"
    file.parent.mkdir(parents=True)
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in requirements]
    metadata += ["Provides-Extra: dev", "Provides-Extra: docs"]
    info = f"{stem}.dist-info"
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", "\n".join(metadata))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", f"{info}/METADATA,,\n{info}/WHEEL,,\n{info}/RECORD,,\n")
    (file.parent / "index.html").write_text(f'<a href="{file.name}">{file.name}</a>')


@pytest.fixture
def make(tmp_path):
    """Return a function that installs a mock project, and returns each package's installer."""
    pypi = tmp_path / "pypi"
    publish(pypi, "torch", "2.0", "cuda-toolkit==13", "sympy")
    publish(pypi, "torchvision", "1.0", "torch")
    publish(pypi, "cuda-toolkit", "13")
    publish(pypi, "sympy", "1")
    publish(tmp_path / "cpu", "torch", "2.0+cpu", "sympy")
    publish(tmp_path / "cpu", "torchvision", "1.0+cpu", "torch")
    publish(pypi, "pytest", "9")
    publish(pypi, "mkdocs", "1")
    extras = 'pytest; extra == "dev"', 'mkdocs; extra == "docs"'
    publish(tmp_path / "built", "project", "1", "torch", "torchvision", *extras)
    shutil.copy(ROOT / "Makefile", tmp_path)
    shutil.copy(ROOT / ".python-version", tmp_path)
    (tmp_path / "pyproject.toml").write_text(PYPROJECT)
    (tmp_path / "backend.py").write_text(BACKEND)
    (tmp_path / "constraints.txt").write_text("torch==2.0\ntorchvision==1.0\ncuda-toolkit==13\n")
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "uv").symlink_to(Path(sys.executable).with_name("uv"))
    environment = {
        "PATH": f"{tools}{os.pathsep}{os.defpath}",
        "HOME": str(tmp_path),
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_INDEX_URL": pypi.as_uri(),
        "UV_NO_CONFIG": "1",
        "UV_INDEX_URL": pypi.as_uri(),
        "TORCH_INDEX": (tmp_path / "cpu").as_uri(),
    }

    def run(*variables):
        command = [shutil.which("make"), "install", f"PYTHON={sys.executable}"]
        done = subprocess.run(
            [*command, *variables], cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return {
            folder.name.removesuffix(".dist-info"): (folder / "INSTALLER").read_text().strip()
            for folder in tmp_path.glob(".venv/lib/*/site-packages/*.dist-info")
            if not folder.name.startswith(("pip-", "setuptools-"))
        }

    return run


CPU_BUILD = ["project-1", "sympy-1", "torch-2.0+cpu", "torchvision-1.0+cpu"]


@pytest.mark.slow
def test_the_default_build_has_cuda_and_can_be_replaced(make):
    default_build = ["project-1", "sympy-1", "torch-2.0", "torchvision-1.0", "cuda_toolkit-13"]
    assert make() == dict.fromkeys(default_build, "uv")
    assert make("TORCH_BUILD=cpu") == dict.fromkeys([*CPU_BUILD, "cuda_toolkit-13"], "uv")
    assert make(".venv/dev-installed").keys() == {
        *CPU_BUILD,
        "cuda_toolkit-13",
        "pytest-9",
        "mkdocs-1",
    }


@pytest.mark.slow
def test_the_cpu_build_installs_no_cuda_and_survives_an_upgrade(make, tmp_path):
    venv.create(tmp_path / ".venv", symlinks=True)  # Installing pip would take seconds.
    assert make("TORCH_BUILD=cpu") == dict.fromkeys(CPU_BUILD, "uv")
    for index, version in (("pypi", "2.1"), ("cpu", "2.1+cpu")):
        shutil.rmtree(tmp_path / index / "torch")
        publish(tmp_path / index, "torch", version)
    (tmp_path / "constraints.txt").write_text("torch==2.1\n")
    assert "torch-2.1+cpu" in make()


@pytest.mark.slow
def test_an_environment_without_pip_is_completed_and_pip_replaces_uv(make, tmp_path):
    (tmp_path / "tools/uv").unlink()
    venv.create(tmp_path / ".venv", symlinks=True)  # Debian leaves this without python3-venv.
    (tmp_path / ".venv/created").touch()
    assert make("TORCH_BUILD=cpu") == dict.fromkeys(CPU_BUILD, "pip")


@pytest.mark.slow
def test_an_older_cuda_build_gets_its_own_version_and_cuda_packages(make, tmp_path):
    index = tmp_path / "cu126"
    publish(index, "torch", "1.9+cu126", "cuda-toolkit==12")
    publish(index, "torchvision", "1.0+cu126")
    shutil.rmtree(tmp_path / "pypi/cuda-toolkit")
    publish(tmp_path / "pypi", "cuda-toolkit", "12")
    venv.create(tmp_path / ".venv", symlinks=True)
    installed = make("TORCH_BUILD=cu126", f"TORCH_INDEX={index.as_uri()}")
    assert {"torch-1.9+cu126", "cuda_toolkit-12"} <= installed.keys()


def test_another_python_is_refused_with_a_remedy(make, tmp_path):
    with pytest.raises(AssertionError, match=r"needs Python 3\.14, which absent is not"):
        make("PYTHON=absent")
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").symlink_to(sys.executable)
    (tmp_path / ".venv/created").touch()
    with pytest.raises(AssertionError, match=r"\.venv has another Python .* make clean"):
        make()

"""The pinned versions can be installed together, here and on a cluster's machines."""

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]


def pins():
    """Return the version of each package that constraints.txt allows for this Python."""
    lines = [line.split("#")[0].strip() for line in (ROOT / "constraints.txt").open()]
    declared = [Requirement(line) for line in lines if line]
    assert all(str(pin.specifier).startswith("==") for pin in declared)
    return {
        canonicalize_name(pin.name): str(pin.specifier).removeprefix("==")
        for pin in declared
        if pin.marker is None or pin.marker.evaluate()
    }


@pytest.mark.slow
def test_pins_satisfy_the_requirements_of_installed_packages():
    pinned, conflicts = pins(), []
    for package in metadata.distributions():
        name = canonicalize_name(package.name)
        if pinned.get(name) != package.version:
            continue
        for text in package.requires or ():
            needs = Requirement(text)
            other = pinned.get(canonicalize_name(needs.name))
            wanted = needs.marker is None or needs.marker.evaluate({"extra": ""})
            if wanted and other and not needs.specifier.contains(other, prereleases=True):
                conflicts.append(f"{name} needs {needs}, pinned is {other}")
    assert not conflicts


def test_every_direct_dependency_is_pinned():
    """A new version of any of them would otherwise change what a clone installs."""
    declared = [Requirement(text) for text in metadata.requires("fedscale-sweeps")]
    pinned = pins()
    for needs in declared:
        wanted = [
            needs.marker is None or needs.marker.evaluate({"extra": e}) for e in ("dev", "docs")
        ]
        assert not any(wanted) or canonicalize_name(needs.name) in pinned, needs


def test_cluster_setup_uses_the_pinned_versions():
    commands = yaml.safe_load((ROOT / "cluster.yaml").read_text())["setup_commands"]
    declared = re.findall(
        r"([a-z0-9_.-]+)==([^ ]+)", next(c for c in commands if "-c constraints.txt" in c)
    )
    assert declared and all(
        pins()[canonicalize_name(name)] == version for name, version in declared
    )


def resolve(python, machine):
    """Return the resolver's error for a Python version on Linux, or "" if it succeeds."""
    uv = pytest.importorskip("uv").find_uv_bin()
    command = [uv, "pip", "compile", "--no-config", "--no-python-downloads", "--all-extras"]
    command += ["--python-version", python, "--python-platform", f"{machine}-unknown-linux-gnu"]
    command += ["--only-binary", ":all:", "--constraint", "constraints.txt", "pyproject.toml"]
    command += ["--no-binary", "rouge-score"]  # Pure Python, but published only as source.
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=250)
    if result.returncode and "No solution found" not in result.stderr:
        pytest.skip(f"needs the package index: {result.stderr[:300]}")
    return result.stderr if result.returncode else ""


@pytest.mark.slow
def test_pins_resolve_for_both_architectures():
    """Resolving with all extras also covers installations without them."""
    python = (ROOT / ".python-version").read_text().strip()
    assert python in metadata.metadata("fedscale-sweeps")["Requires-Python"]
    cases = [(python, machine) for machine in ("x86_64", "aarch64")]
    with ThreadPoolExecutor(4) as pool:
        reasons = dict(zip(cases, pool.map(resolve, *zip(*cases, strict=True)), strict=True))
    assert not any(reasons.values()), "\n".join(filter(None, reasons.values()))

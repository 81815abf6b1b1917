"""Locate the installed sweep scripts, and build the commands that install missing packages.

fedscale is not published on PyPI, so the commands name its dependencies, or the folder, wheel or
Git URL from which it was installed.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlparse

DISTRIBUTION = "fedscale-sweeps"
PACKAGE_FOLDER = Path(__file__).parents[1]
CHECKOUT = PACKAGE_FOLDER.parent
"""The repository's root, if fedscale runs from a checkout."""


def shipped_scripts() -> dict[str, Path]:
    """Return the paths of the sweep scripts that ship with fedscale, keyed by sweep name."""
    folders = (PACKAGE_FOLDER / "scripts", CHECKOUT / "sweeps")  # installed; in a checkout
    return {path.stem: path for folder in folders for path in sorted(folder.glob("*.py"))}


def install_command(extra: str) -> str:
    """Return a shell command that installs a group of optional dependencies.

    The command targets the running Python and names the libraries directly, so it works whether
    fedscale was installed from a checkout, a wheel or Git.

    Args:
        extra: an optional dependency group of pyproject.toml, such as "language".
    """
    marker = re.compile(rf"""extra\s*==\s*['"]{re.escape(extra)}['"]""")
    distribution = _distribution()
    requirements = (distribution.requires or []) if distribution else []
    libraries = [line.partition(";")[0].strip() for line in requirements if marker.search(line)]
    if not libraries:  # fedscale runs from a checkout that was never installed
        return pip_command("install", "-e", f"{CHECKOUT}[{extra}]")
    return pip_command("install", *libraries)


def reinstall_command() -> str:
    """Return a shell command that reinstalls this package from where it was installed."""
    # Installers record the origin of a package in this file (PEP 610).
    source = json.loads(_metadata_file("direct_url.json") or "{}")
    url = source.get("url", "")
    if vcs := source.get("vcs_info"):
        target = [f"{vcs['vcs']}+{url}@{vcs['commit_id']}"]
    elif url:
        location = unquote(urlparse(url).path) if url.startswith("file:") else url
        is_editable = source.get("dir_info", {}).get("editable")
        target = ["-e", location] if is_editable else [location]
    elif (CHECKOUT / "pyproject.toml").is_file():
        target = ["-e", str(CHECKOUT)]
    else:
        target = ["/path/to/your/checkout-or-wheel"]
    return pip_command("install", "--force-reinstall", "--no-deps", *target)


def pip_command(action: str, *arguments: str) -> str:
    """Return a pip command for the running Python, using uv if uv installed this package."""
    if _metadata_file("INSTALLER").strip() == "uv" and not _has_pip():
        return shlex.join(["uv", "pip", action, *arguments, "--python", sys.executable])
    return shlex.join([sys.executable, "-m", "pip", action, *arguments])


def _has_pip() -> bool:
    # Asking the import system for pip would make setuptools disable its own distutils. A later
    # import of setuptools, which torch.compile needs, would then fail.
    return any(metadata.distributions(name="pip"))


def _distribution() -> metadata.Distribution | None:
    # A checkout's egg-info directory may come first on the path, but names no installer.
    candidates = metadata.distributions(name=DISTRIBUTION)
    return max(candidates, key=lambda found: bool(found.read_text("INSTALLER")), default=None)


def _metadata_file(name: str) -> str:
    distribution = _distribution()
    if distribution is None:
        return ""
    return distribution.read_text(name) or ""

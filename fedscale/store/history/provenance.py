"""Provenance stored with each run: start time, package versions and git revision."""

from __future__ import annotations

import json
import platform
from datetime import UTC, datetime
from functools import lru_cache
from importlib import metadata

from fedscale.core.install import DISTRIBUTION, PACKAGE_FOLDER
from fedscale.core.version import __version__
from fedscale.store.history.invocation import git

OTHER_VERSIONS = "started with other versions"
"""The start of the warning that a run records when it resumes after an upgrade."""


def now() -> str:
    """Return the time in UTC, ISO 8601."""
    return datetime.now(UTC).isoformat(timespec="seconds")


@lru_cache(maxsize=1)
def versions() -> str:
    """Return the versions of Python and of the packages that affect results, as JSON."""
    names = ("torch", "ray", "timm", "numpy", "scipy", "scikit-learn", "optuna")
    installed = {"python": platform.python_version(), "machine": platform.machine()}
    installed[DISTRIBUTION] = __version__  # An editable install has stale metadata.
    for name in names:
        try:
            installed[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            installed[name] = "not installed"
    return json.dumps(installed, sort_keys=True)


def changed_versions(text: str) -> str:
    """List the package versions of a stored run that differ from the installed ones.

    `text` is the JSON saved with the run. The result looks like "numpy 1.26.4, torch 2.3.0".
    """
    now = json.loads(versions())
    stored = json.loads(text)
    return ", ".join(f"{name} {value}" for name, value in stored.items() if now.get(name) != value)


def has_other_python(text: str) -> bool:
    """Return whether a stored run's `versions` name another minor version of Python."""
    stored = json.loads(text).get("python", platform.python_version())
    return tuple(stored.split(".")[:2]) != platform.python_version_tuple()[:2]


@lru_cache(maxsize=1)
def revision() -> str:
    """Return the git revision of the source tree, or "" when it is not a checkout."""
    folder = str(PACKAGE_FOLDER)
    # An environment may lie inside the user's repository, whose commit is not that of fedscale.
    tracked = git("-C", folder, "ls-files", "--full-name", "__init__.py").strip()
    if tracked != "fedscale/__init__.py":
        return ""
    return git("-C", folder, "describe", "--always", "--dirty", "--abbrev=12").strip()

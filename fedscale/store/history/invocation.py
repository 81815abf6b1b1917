"""Describe how the user started this process, without credentials or environment variables."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from fedscale.core.credentials import HIDDEN, SECRET_NAME, public_value, without_credentials

_SECRET = rf"(?:{SECRET_NAME}|[-_.?&]key(?:_id)?)"
"""A command line identifies no run, so every kind of key can be hidden in it."""
_NOT_IGNORED = 1
"""The exit status of `git check-ignore` for a file that it does not ignore."""


def typed_arguments() -> list[str]:
    """Return `sys.argv` without the options that slurm.sh appends for the job's own cluster."""
    appended = ["--address", os.environ.get("RAY_ADDRESS"), "--shared-path"]
    is_slurm_job = "FEDSCALE_PROGRESS_FILE" in os.environ  # slurm.sh exports this variable.
    if is_slurm_job and sys.argv[-len(appended) :] == appended:
        return sys.argv[: -len(appended)]
    return list(sys.argv)


def command_line() -> str:
    """Return the command as one would type it on any machine, or "" for interactive code."""
    program, *arguments = typed_arguments() or [""]
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    module = spec.name.removesuffix(".__main__") if spec and spec.origin == program else ""
    if os.path.basename(program) == "fedscale" or module == "fedscale.cli":
        start = ["fedscale"]
    elif program in ("", "-", "-c") or not hasattr(main, "__file__"):
        return ""
    else:
        start = ["python", "-m", module] if module else ["python", os.path.relpath(program)]
    line = shlex.join([*start, *_without_credentials(arguments)])
    return line.encode(errors="replace").decode()


def _without_credentials(arguments: Sequence[str]) -> list[str]:
    cleaned = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        is_secret = re.fullmatch(rf"-[\w.-]*{_SECRET}", previous, re.IGNORECASE)
        word = without_credentials(argument)
        value = "[^&]*" if "://" in word else ".*"  # Further parameters of a URI are kept.
        key, _, setting = argument.partition("=")
        is_setting = re.fullmatch(r"\w+\.\w+", key)
        if is_setting and public_value(key, setting) == HIDDEN:
            word = f"{key}={HIDDEN}"
        elif not is_setting or "://" in word:  # Other settings are in the configuration anyway.
            word = re.sub(rf"(?i)({_SECRET})={value}", rf"\1={HIDDEN}", word)
        cleaned.append(HIDDEN if is_secret else word)
    return cleaned


def user_revision(source_paths: Sequence[str]) -> str:
    """Return the commit of the working directory, or "" if it is not in a git repository.

    The suffix "-dirty" says that a tracked file has changes, or that a source file in the
    repository is neither tracked nor ignored. `source_paths` are absolute.
    """
    status = git("status", "--porcelain=v2", "--branch", "--untracked-files=no")
    commit = re.search(r"^# branch\.oid ([0-9a-f]+)$", status, re.MULTILINE)
    if not commit:
        return ""
    has_changes = any(not line.startswith("#") for line in status.splitlines())
    is_dirty = has_changes or _has_untracked(source_paths)
    return commit[1] + ("-dirty" if is_dirty else "")


def _has_untracked(paths: Sequence[str]) -> bool:
    top = git("rev-parse", "--show-toplevel").rstrip("\n") if paths else ""
    inside = [
        f":(literal){path}" for path in map(os.path.realpath, paths) if path.startswith(f"{top}/")
    ]
    return bool(inside and git("ls-files", "--others", "--exclude-standard", "--", *inside))


class GitError(Exception):
    """Git cannot say whether a repository ignores a file."""


def is_git_ignored(path: str) -> bool:
    """Return whether the repository around a file, or around a link's target, ignores it.

    Raises:
        GitError: The file lies in a repository, but git is missing or fails there.
    """
    return any(map(_check_ignore, {Path(path), Path(path).resolve()}))


def _check_ignore(path: Path) -> bool:
    try:
        _run_git("-C", str(path.parent), "check-ignore", "--", f"./{path.name}")
    except subprocess.CalledProcessError as error:
        if error.returncode == _NOT_IGNORED:
            return False
        reason = error.stderr.decode(errors="replace").partition("\n")[0]
    except (OSError, subprocess.SubprocessError) as error:
        reason = str(error)
    else:
        return True
    # Git also fails outside a repository, with the same status.
    has_repository = any(os.path.lexists(folder / ".git") for folder in path.parents)
    if has_repository or "GIT_DIR" in os.environ:
        raise GitError(reason)
    return False


def git(*arguments: str) -> str:
    """Return the output of a git command that changes nothing, or "" if it fails."""
    try:
        return _run_git(*arguments)
    except OSError, subprocess.SubprocessError:
        return ""


def _run_git(*arguments: str) -> str:
    command = ["git", "--no-optional-locks", *arguments]
    process = subprocess.run(command, capture_output=True, timeout=10, check=True)
    return process.stdout.decode(errors="replace")

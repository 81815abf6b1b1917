"""A single-machine Ray session that makes no outside connections and cleans up after itself.

By default Ray listens on all interfaces, queries cloud metadata services and keeps its logs. This
session listens on the loopback interface only, omits the API server (which makes those queries and
is otherwise needed only for the dashboard), and deletes its directory on exit.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from fedscale.cluster import ray_internals
from fedscale.config import ConfigError
from fedscale.core.machine import cpu_count, local_gpus
from fedscale.core.signals import deferred_interrupt

BLOCKS_SIGNALS = sys.platform == "linux"
"""Whether Ray's processes block the termination signals that are meant for the driver."""
TERMINATION_SIGNALS = {signal.SIGTERM, signal.SIGHUP}
"""Signals that batch systems and closing terminals send to a whole process group."""
PREFIX = "fedscale-"
"""The start of a session directory's name."""
_RAY_FOLDER = "r"
"""Ray opens its folder to all users, so it gets one inside the private session directory."""
MAX_PATH_BYTES = 107 - len("/session_2026-01-01_00-00-00_000000_1234567/sockets/plasma_store")
"""The longest allowed path of a session directory.

A Unix socket's path can have at most 107 bytes, and Ray appends a path like the one above.
"""
MAX_DISK_USAGE = 0.95
"""Disk usage fraction above which Ray stops writing to a disk."""


@contextmanager
def session(**options: Any) -> Iterator[None]:
    """Start Ray on this machine for the duration of a `with` block; `options` go to `ray.init`.

    Raises:
        ConfigError: The session directory cannot be created, or Ray does not start in time.
    """
    # Ray's own count includes GPUs that PyTorch cannot use, such as that of Apple silicon.
    options |= {"num_cpus": cpu_count(), "num_gpus": local_gpus(), "include_dashboard": False}
    with _session_directory() as folder, _token():
        with loopback_only(), _block_termination_signals():
            _start(folder / _RAY_FOLDER, options)
        try:
            yield
        finally:
            with deferred_interrupt():
                _shutdown()


def _start(folder: Path, options: dict[str, Any]) -> None:
    """Start Ray's processes, and kill them again if they are not ready in time."""
    try:
        ray_internals.init_local(folder, **options)
    except Exception as error:  # Ray has no exception type for this failure.
        if "timed out during startup" not in str(error):
            raise
        import psutil  # bundled with Ray

        # The processes of this session are those whose command line mentions its directory.
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                if any(str(folder) in word for word in process.cmdline()):
                    process.kill()
        raise ConfigError(
            "Ray did not start within 30 seconds, probably because this machine is overloaded; "
            "close other programs and try again"
        ) from None


def root() -> Path:
    """Return the folder that holds Ray's temporary session files, such as `/tmp/ray`."""
    default = os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp"
    path = Path(os.path.abspath(default), "ray")
    # `mkdtemp` appends eight random characters.
    example_session = path / f"{PREFIX}12345678" / _RAY_FOLDER
    return path if len(os.fsencode(example_session)) <= MAX_PATH_BYTES else Path("/tmp/ray")


def disk_space_warning() -> str:
    """Return a warning if the disk for Ray's files is nearly full, otherwise ""."""
    existing = next(path for path in root().parents if path.is_dir())
    disk = shutil.disk_usage(existing)
    if disk.free > (1 - MAX_DISK_USAGE) * disk.total:
        return ""
    return (
        f"the disk of {existing} is {100 * (1 - disk.free / disk.total):.0f} % full "
        f"({decimal(disk.free)} left), so runs may fail; "
        "set RAY_TMPDIR to a folder on another disk"
    )


@contextmanager
def _session_directory() -> Iterator[Path]:
    """Provide a temporary directory for Ray's session files for the duration of the block.

    A file lock marks it as in use. Directories left by processes that have ended are removed first.
    """
    parent = root()
    try:
        if not parent.exists():
            parent.mkdir(parents=True, exist_ok=True)
            parent.chmod(0o1777)  # shared by all users, as when Ray creates it
        for old in parent.glob(f"{PREFIX}*"):
            _remove_if_abandoned(old)
        folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        # Another process deletes the folder if it finds an unlocked file named "lock" in it. The
        # file is therefore created under another name, and renamed once it is locked.
        lock = (folder / "new").open("w")
        fcntl.flock(lock, fcntl.LOCK_EX)
        (folder / "new").rename(folder / "lock")
    except OSError as error:
        raise ConfigError(
            f"{parent}: cannot create Ray's session directory ({error.strerror or error}); set "
            "RAY_TMPDIR to a writable folder"
        ) from None
    with lock:
        try:
            yield folder
        finally:
            with deferred_interrupt():
                _remove(folder)


def _remove_if_abandoned(folder: Path) -> None:
    """Delete a Ray session's temporary directory if it is this user's and no longer in use."""
    # `flock` raises an OSError while the session's owner holds the lock.
    with suppress(OSError):
        if folder.lstat().st_uid == os.getuid():
            with (folder / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder, ignore_errors=True)


def _remove(folder: Path) -> None:
    """Delete the temporary files of a Ray session.

    If Ray logged error events, that log is kept as `events.log` until the next session starts.
    """
    event_logs = folder.glob("**/session_[0-9]*/logs/events/event_RAYLET.log")
    nonempty_logs = [path for path in event_logs if path.stat().st_size]
    if nonempty_logs:
        with suppress(OSError):
            for path in nonempty_logs:
                path.rename(folder / "events.log")
            _remove_subfolders(folder)  # This leaves the log and the lock file.
        return
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(OSError):  # The folder is normally gone now. If it is not, try its contents.
        _remove_subfolders(folder)


def _remove_subfolders(folder: Path) -> None:
    """Delete the directories and symbolic links in `folder`, but not its regular files."""
    for path in folder.iterdir():
        if path.is_symlink():
            path.unlink()
        elif path.is_dir():
            shutil.rmtree(path, ignore_errors=True)


@contextmanager
def environment_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable inside a `with` block, and restore it afterwards."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before


@contextmanager
def _token() -> Iterator[None]:
    """Give the session a temporary authentication token, so Ray writes none to the home directory.

    The user's RAY_AUTH_MODE and token take precedence.
    """
    # Ray caches the mode and the token, and a stale token would make this process reject later
    # sessions. `reload_authentication` makes Ray read both again, and returns whether it has found
    # a token.
    user_has_token = ray_internals.reload_authentication()
    with ExitStack() as changes:
        # On exit, this callback runs last, so Ray reads the restored environment variables.
        changes.callback(ray_internals.reload_authentication)
        mode = os.environ.get("RAY_AUTH_MODE", "token")
        changes.enter_context(environment_variable("RAY_AUTH_MODE", mode))
        if not user_has_token:
            changes.enter_context(environment_variable("RAY_AUTH_TOKEN", secrets.token_hex(32)))
        ray_internals.reload_authentication()  # Ray now reads the session's values.
        yield


@contextmanager
def loopback_only() -> Iterator[None]:
    """Make Ray processes started inside a `with` block listen only on localhost."""
    with (
        ray_internals.isolated_nodes(),
        # Despite its name, this variable also turns off multi-node clusters on Linux.
        environment_variable("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0"),
    ):
        yield


@contextmanager
def _block_termination_signals() -> Iterator[None]:
    """Make Ray processes started in a `with` block ignore SIGTERM and SIGHUP (Linux only).

    Job schedulers send these signals to all processes at once, but Ray must stay alive until the
    sweep has stopped cleanly. On other operating systems, Ray needs SIGTERM for its cleanup.
    """
    if not BLOCKS_SIGNALS:
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, TERMINATION_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _shutdown() -> None:
    """Shut down Ray on this machine and kill any of its processes that are still running."""
    import psutil  # bundled with Ray
    import ray

    descendants = []
    # `prepare_shutdown` returns the IDs of the processes that `ray.shutdown` will stop. If they
    # block SIGTERM, they must be stopped by force. Their descendants are listed beforehand.
    for pid in ray_internals.prepare_shutdown(force=BLOCKS_SIGNALS):
        with suppress(psutil.Error):
            descendants += psutil.Process(pid).children(recursive=True)
    ray.shutdown()
    for process in descendants:
        with suppress(psutil.Error):
            process.kill()

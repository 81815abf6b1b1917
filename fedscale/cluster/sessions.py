"""Connect to a Ray cluster or start a local session, and check a run's resource request.

Ray waits for minutes, or forever, on a dead cluster, a wrong token or a worker that fits on no
node. This module detects these cases within seconds. It shuts down only sessions that it started.

A worker is a Ray process that simulates clients. A run without workers (`config.uses_ray` is false)
trains in the calling process.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from pathlib import Path
from typing import Any

from fedscale.cluster import local, ray_internals
from fedscale.cluster.capacity import Machine, check_fit
from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.core.lazy import quick_imports
from fedscale.core.machine import cpu_count, local_gpus
from fedscale.identity import serialization

# Defaults for Ray's environment variables; values that the user has set take precedence.
RAY_ENVIRONMENT = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_DEDUP_LOGS": "0",
    "RAY_SCHEDULER_EVENTS": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1",
    # Tune's own state is never read, so it is saved only at the start and the end.
    "TUNE_GLOBAL_CHECKPOINT_S": "inf",
    "TUNE_WARN_EXCESSIVE_EXPERIMENT_CHECKPOINT_SYNC_THRESHOLD_S": "0",
    "RAY_AIR_NEW_OUTPUT": "0",
    # Keep the working directory, as single runs do: custom code may use relative paths.
    "RAY_CHDIR_TO_TRIAL_DIR": "0",
}


class _Reply(Enum):
    """What happens when this machine connects to an address."""

    GRPC = auto()
    """A gRPC server answers, such as Ray's."""
    OTHER = auto()
    """The port is closed, or belongs to another kind of program."""
    SILENCE = auto()
    """The host cannot be reached, or is too busy to answer."""


def _probe_port(address: str) -> _Reply:
    """Return what answers at host:port. Ray itself waits minutes for anything but its server."""
    host, _, port = address.rpartition(":")
    settings_frame = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])  # an empty HTTP/2 SETTINGS frame
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout=2) as connection:
            if os.environ.get("RAY_USE_TLS") == "1":
                return _Reply.GRPC  # An encrypted server would not answer the plain text below.
            # An HTTP/2 client opens with this fixed preface, followed by a SETTINGS frame.
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings_frame)
            reply = b""
            while len(reply) < 4 and (more := connection.recv(len(settings_frame))):
                reply += more
    except ConnectionError, ValueError, OverflowError:
        return _Reply.OTHER
    except OSError:
        return _Reply.SILENCE
    # The fourth byte of a frame is its type. An HTTP/2 server answers with SETTINGS too.
    return _Reply.GRPC if reply[3:4] == settings_frame[3:4] else _Reply.OTHER


def _own_cluster() -> str:
    """Return the address of the cluster that was started on this machine, or "" if it has ended.

    Raises:
        ConfigError: The cluster cannot be joined.
    """
    root = os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp"
    address_file = Path(root, "ray", "ray_current_cluster")  # `ray start` writes it.
    try:
        address = address_file.read_text().strip()
    except OSError, ValueError:  # no cluster, or another user's
        return ""
    reply = _probe_port(address)
    # A killed Ray leaves its address behind. On a head node, its workers may still cost money.
    if reply is _Reply.OTHER and not _is_head_node():
        return ""
    restart = f"restart it, or delete {address_file} if it has ended"
    if problem := _diagnose(address, reply, restart):
        raise ConfigError(
            f"cannot join this machine's Ray cluster at {address}: {problem}; to train on this "
            "machine alone, pass --address=local"
        )
    return address


def _is_head_node() -> bool:
    """Return whether `ray up` has left a cluster's configuration on this machine."""
    bootstrap_file = Path.home() / "ray_bootstrap_config.yaml"
    return bootstrap_file.is_file() and bootstrap_file.stat().st_size > 0


def resolve(address: str) -> str:
    """Convert the user's `--address` option to "local" or the host:port of a usable Ray cluster.

    "auto" selects a running cluster if this machine belongs to one, and "local" otherwise.

    Raises:
        ConfigError: The address is malformed, or this machine cannot join the cluster.
    """
    if address != "auto":
        return _checked_address(address, key="address")
    from_environment = os.environ.get("RAY_ADDRESS") or "auto"
    if from_environment != "auto":
        return _checked_address(from_environment, key="RAY_ADDRESS")
    return _own_cluster() or "local"


def _checked_address(requested: str, key: str) -> str:
    """Return `requested` if it is "local" or a usable cluster, and raise ConfigError otherwise.

    `key` is the option or environment variable that gave the address, which the error names.
    """
    if requested == "local":
        return requested
    host, colon, port = requested.rpartition(":")
    has_valid_host = bool(colon and host) and "/" not in host
    has_valid_port = bool(re.fullmatch("[0-9]{1,5}", port)) and 0 < int(port) < 65536
    if not (has_valid_host and has_valid_port):
        raise ConfigError(
            f"{key}={requested}: this is not a Ray address; use auto, local or host:port"
        )
    remedy = f"run the command on the cluster's head node: {head_node_command()}"
    if cause_and_remedy := _diagnose(requested, _probe_port(requested), remedy):
        raise ConfigError(f"{key}={requested}: {cause_and_remedy}")
    return requested


def resolve_for_run(config: RunConfig, address: str) -> str:
    """Resolve the cluster address for a single run; a run without Ray workers is "local".

    Raises:
        ConfigError: The address is unusable, a run without workers names a cluster, or a custom
            component cannot be sent to the workers.
    """
    if config.uses_ray:
        cluster_address = resolve(address)
        # `parts` are the run's components, and `far` says that workers may be on other machines.
        serialization.check_serializable(config.parts, far=cluster_address != "local")
        return cluster_address
    if address not in ("auto", "local"):
        raise ConfigError(
            f"address={address}: with workers={config.workers}, training runs in this process and "
            "cannot use a cluster; set workers=1 or more, or omit the address"
        )
    return "local"


def _diagnose(address: str, reply: _Reply, remedy: str) -> str:
    """Return why this machine cannot use the cluster at host:port, or "" if it can."""
    if reply is not _Reply.GRPC:
        return f"no cluster answers there; {remedy}"
    import_ray()
    logging.getLogger("ray").setLevel(logging.ERROR)
    # A server answers, so Ray itself is asked next. The result is again a reason or "".
    return ray_internals.diagnose_cluster(address, remedy)


def head_node_command() -> str:
    """Return a `ray exec` command that runs this sweep script on the cluster's head node."""
    script = Path(sys.argv[0])
    # Outside a sweep script, one of the repository's scripts serves as the example.
    name = script.name if script.parent.name == "sweeps" else "dfrost_eps.py"
    return f"ray exec cluster.yaml 'cd ~/fedscale && python sweeps/{name} …'"


def unused_cluster_hint(address: str) -> str:
    """Return a hint on how to run the sweep on the user's cluster instead of locally.

    Return "" unless `address` is "local" and `ray up` has been run on this machine.
    """
    # `ray up` leaves files named ray-config-* in the temporary directory.
    if address != "local" or not list(Path(tempfile.gettempdir()).glob("ray-config-*")):
        return ""
    command = head_node_command()
    return f"running on this machine; to use the cluster that `ray up` started, run: {command}"


def import_ray() -> None:
    """Set the environment defaults that Ray reads on import, then import it."""
    os.environ.update({k: v for k, v in RAY_ENVIRONMENT.items() if k not in os.environ})
    with quick_imports():
        import ray  # noqa: F401


@contextmanager
def session(address: str) -> Iterator[None]:
    """Connect to the Ray cluster at `address` for the duration of a `with` block.

    The address "local" starts Ray on this machine. If the caller has already initialized Ray, that
    session is used and left running.

    Raises:
        ConfigError: The cluster refused the connection (for example, over a version mismatch), or
            the local session directory cannot be created.
    """
    import_ray()
    import ray

    if ray.is_initialized():
        yield
        return
    options: dict[str, Any] = {"logging_level": "ERROR", "log_to_driver": False}
    if shlex.quote(sys.executable) != sys.executable:
        # Ray puts the interpreter path into a shell command unquoted, then retries forever.
        options["runtime_env"] = {"py_executable": shlex.quote(sys.executable)}
    # Ray sets PYTHONBREAKPOINT to its own debugger, which fails once the session has ended. The
    # context below keeps the variable's current value, and restores it on exit.
    breakpoint_hook = os.environ.get("PYTHONBREAKPOINT", "")
    with local.environment_variable("PYTHONBREAKPOINT", breakpoint_hook):
        connection = local.session(**options) if address == "local" else _connect(address, options)
        with connection, ray_internals.brief_cluster_messages():
            yield


@contextmanager
def _connect(address: str, options: dict[str, Any]) -> Iterator[None]:
    """Connect to an existing cluster for the duration of a `with` block."""
    import ray

    try:
        ray.init(address=address, **options)
    except (ConnectionError, RuntimeError) as error:
        cause = " ".join(str(error).split())[:300]
        raise ConfigError(
            f"address={address}: the cluster refused the connection: {cause}; "
            "check that it is running with the same Ray and Python versions as this process"
        ) from None
    try:
        yield
    finally:
        ray.shutdown()


def preflight(config: RunConfig, address: str) -> float:
    """Check, before Ray starts, that this machine has enough CPUs and GPUs for a run.

    Returns:
        The number of GPUs to use if the run trains in this process, without Ray workers. For a run
        with workers, the GPUs are assigned later, once Ray has started.

    Raises:
        ConfigError: The run does not fit.
    """
    if address != "local" and config.uses_ray:
        return 0.0  # A cluster's resources are checked after connecting to it.
    trains_in_this_process = not config.uses_ray
    # Only Ray workers reserve CPUs, so a run without them fits on any number.
    cpus = float("inf") if trains_in_this_process else cpu_count()
    # `gpu_share` is the requested number of GPUs per worker, or -1 for "auto".
    requests_gpus = gpu_share(config.gpus_per_worker) > 0
    # Workers that request no GPUs, or "auto", fit with any number, so the GPUs are not counted.
    gpus = local_gpus() if requests_gpus or trains_in_this_process else 0
    return check_fit(config, [Machine(cpus, gpus)])  # This returns the GPUs per worker.

"""Every use of Ray's private interfaces. Review this module when upgrading Ray.

Each function falls back to Ray's default behaviour, with a warning, if the interface it needs is
missing. The tests check that the pinned Ray version needs no fallback.

The raylet is Ray's process on each node, and the GCS (Global Control Service) is the server on the
head node that knows all nodes. A Ray Tune trial executes one run of a sweep.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from fedscale.config import ConfigError

_REGISTRATION_S = 5.0
"""How long to poll for a new local node before leaving the wait to Ray."""
_REDUNDANT_MESSAGES = (
    "infeasible resource requests",
    "Raylet is terminated",
    "A worker died or was killed",
    "killed due to memory pressure",
)
"""Parts of Ray's messages that are not shown.

Every request is infeasible for a cluster without workers, although `capacity.admit` has checked
that it will fit. The other messages are about lost nodes and processes, which fedscale reports.
"""


@contextmanager
def _fallback(consequence: str) -> Iterator[None]:
    """Warn instead of failing if the block uses a private Ray API that has changed.

    `consequence` tells the user what happens because the rest of the block is skipped.
    """
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        warnings.warn(
            f"this Ray version is not supported ({error}), so {consequence}; install the Ray "
            "version that fedscale pins",
            RuntimeWarning,
            stacklevel=3,
        )


def init_local(directory: Path, **options: Any) -> None:
    """Start a local Ray session that keeps its files in `directory`."""
    import ray

    try:
        with _quick_start(options.get("log_to_driver", True)), _without_dashboard_agent():
            ray.init(address="local", _temp_dir=str(directory), **options)
    except (RuntimeError, TypeError) as error:
        if "_temp_dir" not in str(error):
            raise
        warnings.warn("this Ray version will leave its log files behind", RuntimeWarning, 2)
        ray.init(address="local", **options)


@contextmanager
def _override(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Replace an existing attribute inside a `with` block."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


@contextmanager
def _quick_start(forward_logs: bool) -> Iterator[None]:
    """Shorten the start of a single-machine session inside a `with` block.

    The autoscaler's process is omitted, and so is the one that forwards logs unless it is needed.
    Ray checks only once per second whether its node is ready, so the node is polled here first.
    """
    with ExitStack() as undo:
        with _fallback("a local session starts more slowly"):
            from ray._private.node import Node

            start_raylet = Node.start_raylet

            def start_and_wait(node: Any, *args: Any, **kwargs: Any) -> None:
                start_raylet(node, *args, **kwargs)
                deadline = time.monotonic() + _REGISTRATION_S
                with suppress(Exception):  # Ray's own wait follows, and reports any failure.
                    while time.monotonic() < deadline:
                        if node.get_gcs_client().get_all_node_info(timeout=_REGISTRATION_S):
                            break
                        time.sleep(0.05)

            undo.enter_context(_override(Node, "start_raylet", start_and_wait))
            # Ray calls the autoscaler's process the monitor.
            for name in ("start_monitor", *(() if forward_logs else ("start_log_monitor",))):
                undo.enter_context(_override(Node, name, lambda node: None))
        yield


@contextmanager
def _without_dashboard_agent() -> Iterator[None]:
    """Omit the process that collects a node's metrics for the dashboard, inside a `with` block."""
    with ExitStack() as undo:
        with _fallback("a local session starts an unused process"):
            from ray import _raylet
            from ray._private import services

            start_process = services.start_ray_process
            persist_port = _raylet.persist_port  # type: ignore[attr-defined]

            def start(command: list[str], process_type: str, **options: Any) -> Any:
                if process_type == "raylet":
                    flags = dict(word.split("=", 1) for word in command if "=" in word)
                    # The raylet waits for the agent's ports. -1 marks a service that is not in use.
                    for name in ("metrics_agent", "metrics_export", "dashboard_agent_listen"):
                        persist_port(flags["--session_dir"], flags["--node_id"], f"{name}_port", -1)
                    # The raylet refuses an empty command, but starts nothing for a blank one.
                    command = [*command, "--dashboard_agent_command= "]
                return start_process(command, process_type, **options)

            undo.enter_context(_override(services, "start_ray_process", start))
        yield


@contextmanager
def trials_without_runtime_env() -> Iterator[None]:
    """Make Ray Tune start its actors without a runtime environment inside a `with` block.

    Tune uses one to pass on some of the driver's environment variables, which a local session's
    processes inherit anyway. A process with a runtime environment starts Python and imports Ray
    twice.
    """
    with ExitStack() as undo:
        with _fallback("worker processes start more slowly"):
            from ray.tune.execution import class_cache

            undo.enter_context(_override(class_cache, "DEFAULT_ENV_VARS", {}))
            undo.enter_context(_override(class_cache, "ENV_VARS_TO_PROPAGATE", set()))
        yield


@contextmanager
def brief_cluster_messages() -> Iterator[None]:
    """Shorten the messages that a cluster sends to the driver inside a `with` block."""
    with ExitStack() as undo:
        with _fallback("Ray prints its own reports of lost nodes"):
            from ray._private import worker

            print_messages = worker.print_to_stdstream

            def print_briefly(data: dict[str, Any], ignore_prefix: bool) -> None:
                text = " ".join(data["lines"])
                if any(phrase in text for phrase in _REDUNDANT_MESSAGES):
                    return
                if lost := re.search(r"address: (\S+) .* has been marked dead", text):
                    print(f"node {lost[1]} was lost", file=sys.stderr)
                else:
                    print_messages(data, ignore_prefix)

            undo.enter_context(_override(worker, "print_to_stdstream", print_briefly))
        yield


@contextmanager
def memory_kills_as_deaths() -> Iterator[None]:
    """Make Ray Tune treat a process that Ray's memory monitor has killed like any other dead one.

    Tune ends its whole experiment on any error of a call besides RayActorError and RayTaskError,
    and the monitor's kill arrives as OutOfMemoryError.
    """
    with ExitStack() as undo:
        with _fallback("a shortage of memory ends the sweep"):
            from ray.air.execution._internal.actor_manager import RayActorManager
            from ray.exceptions import RayActorError, RayError, RayTaskError

            task_failed = RayActorManager._actor_task_failed

            def as_death(manager: Any, tracked_actor_task: Any, exception: Exception) -> None:
                is_known = isinstance(exception, RayActorError | RayTaskError)
                if isinstance(exception, RayError) and not is_known:
                    exception = RayActorError(error_msg=str(exception))
                task_failed(manager, tracked_actor_task, exception)

            undo.enter_context(_override(RayActorManager, "_actor_task_failed", as_death))
        yield


def reload_authentication() -> bool:
    """Make Ray reread its authentication mode and token; return whether it found a token.

    Raises:
        ConfigError: RAY_AUTH_TOKEN_PATH names no readable token.
    """
    with _fallback("a second session in this process may fail to authenticate"):
        from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]
        from ray.exceptions import AuthenticationError

        loader = AuthenticationTokenLoader.instance()
        Config.initialize("")
        loader.reset_cache()
        try:
            has_token = bool(loader.has_token(ignore_auth_mode=True))
        except AuthenticationError:
            raise ConfigError(
                f"RAY_AUTH_TOKEN_PATH={os.environ.get('RAY_AUTH_TOKEN_PATH')}: this file is "
                "missing, unreadable or empty; put the token there, or unset the variable"
            ) from None
        loader.reset_cache()  # the query above caches the token
        return has_token
    # This line is reached only if `_fallback` has caught an error.
    return "RAY_AUTH_TOKEN" in os.environ


@contextmanager
def isolated_nodes() -> Iterator[None]:
    """Keep Ray nodes started inside a `with` block off the network.

    The nodes listen only on localhost. Ray's API server is not started, because it would contact
    cloud metadata services.
    """
    with ExitStack() as undo:
        with _fallback("Ray may listen on all network interfaces"):
            from ray._private import ray_constants

            undo.enter_context(_override(ray_constants, "ENABLE_RAY_CLUSTER", value=False))
        with _fallback("Ray may query cloud metadata services"):
            from ray._private.node import Node
            from ray.experimental.internal_kv import _initialize_internal_kv

            gcs_client = Node.get_gcs_client

            def connect(node: Any, **_: Any) -> None:
                # Further nodes started by this process rely on this side effect of the API server.
                _initialize_internal_kv(gcs_client(node))

            undo.enter_context(_override(Node, "start_api_server", connect))
        yield


def prepare_shutdown(force: bool) -> list[int]:
    """Return the process IDs of the local Ray session, so they can be cleaned up at shutdown.

    Args:
        force: Make `ray.shutdown` kill them at once instead of trying SIGTERM for a second each.
    """
    with _fallback("shutting down takes longer"):
        from ray._private import worker

        node: Any = worker._global_node
        if node is not None:
            kill = node.kill_all_processes
            if force:
                node.kill_all_processes = lambda **kw: kill(**{**kw, "allow_graceful": False})
            return [
                info.process.pid for same_type in node.all_processes.values() for info in same_type
            ]
    return []


def diagnose_cluster(address: str, remedy: str) -> str:
    """Return why this machine cannot join the cluster at host:port, or "" if it can.

    Args:
        address: A host and port at which a gRPC server answers.
        remedy: Advice to append if the user is on the wrong machine.
    """
    with _fallback("a wrong cluster address or token is reported only after Ray's timeout"):
        from ray._private.services import find_node_ids
        from ray._raylet import GcsClient  # type: ignore[attr-defined]

        without_tokens = "if the cluster runs without tokens, set RAY_AUTH_MODE=disabled"
        needs_token = os.environ.get("RAY_AUTH_MODE", "token").lower() == "token"
        if needs_token and not reload_authentication():  # Ray's client would abort the process.
            return (
                "this machine has no authentication token; put the cluster's token in "
                f"~/.ray/auth_token or RAY_AUTH_TOKEN, or, {without_tokens}"
            )
        reply = _probe(GcsClient, address)
        if "token authentication disabled" in reply:
            return f"the cluster does not accept a token; {without_tokens}"
        if "InvalidAuthToken" in reply:
            return (
                "the cluster rejected the authentication token; put the cluster's token in "
                "~/.ray/auth_token or RAY_AUTH_TOKEN"
            )
        # `_probe` sends a wrong cluster ID, so this error is the reply of a working cluster.
        if "WrongClusterID" not in reply:
            return f"no Ray cluster answers there; {remedy}"
        try:
            nodes = GcsClient(address=address).get_all_node_info(timeout=5)
        except AttributeError, TypeError:  # the interface has changed
            raise
        except Exception as error:  # the cluster has just shut down
            return f"the cluster does not answer: {' '.join(str(error).split())[:200]}"
        if not {node.hex() for node in nodes} & set(find_node_ids()):
            return f"this machine is not a node of that cluster; {remedy}"
    return ""


def _probe(client_class: Any, address: str) -> str:
    """Test the connection to a Ray cluster quickly, and return the error text of its reply.

    The request deliberately has a wrong cluster ID, which Ray rejects immediately; the error shows
    whether the authentication token was accepted. A normal request with a bad token takes 20 s.
    """
    try:
        # A cluster ID has 28 bytes, written in hexadecimal.
        client_class(address=address, cluster_id="ab" * 28).check_alive([], timeout=3)
    except AttributeError, TypeError:  # the interface has changed
        raise
    except Exception as error:  # Ray raises several private exception types
        return str(error)
    return ""


def reset_failure_count(trial: Any) -> None:
    """Reset a Ray Tune trial's failure count, so that earlier crashes do not use up its retries."""
    with _fallback("all lost nodes count toward a run's retry limit, not only consecutive ones"):
        if trial.run_metadata.num_failures:
            trial.run_metadata.num_failures = 0


def forget_finished_trials(controller: Any) -> None:
    """Remove the trials that have ended without an error from Ray Tune's controller and disk.

    The controller scans all of its trials in every step, and saves them all in every snapshot.
    """
    with _fallback("large sweeps slow down and use more memory as they proceed"):
        finished = controller._stopped_trials
        controller._stopped_trials = set()
        controller._trials[:] = [trial for trial in controller._trials if trial not in finished]
        controller._trials_to_cache -= finished
        for trial in finished:
            controller._trial_metadata.pop(trial.trial_id, None)
            shutil.rmtree(trial.local_path, ignore_errors=True)


def omit_trials_from_snapshots(wrapper: Any) -> None:
    """Keep Ray Tune from writing the trials' pickled configurations, which may hold secrets."""
    with _fallback("Ray Tune's temporary files contain secret settings"):
        controller = wrapper._tune_controller  # A scheduler's `on_trial_add` gets a wrapper.
        if controller._get_trial_checkpoints is not dict:
            controller._get_trial_checkpoints = dict


@contextmanager
def synchronous_snapshots() -> Iterator[None]:
    """Make Ray Tune copy its snapshots in the calling thread inside a `with` block.

    Its background thread would outlive an interrupted experiment, and write into the experiment's
    temporary folder while that is being deleted.
    """
    with ExitStack() as undo:
        with _fallback("a second Ctrl-C may leave temporary files behind"):
            from ray.train._internal.syncer import _BackgroundSyncer

            def copy_now(syncer: Any, command: tuple[Callable[..., None], dict[str, Any]]) -> None:
                copy, arguments = command
                with suppress(OSError):  # Tune also continues after a failed copy.
                    copy(**arguments)

            undo.enter_context(_override(_BackgroundSyncer, "_launch_sync_process", copy_now))
        yield


def keep_idle_actors(controller: Any, trial: Any, count: int) -> None:
    """Make Ray Tune keep `count` more idle actors like that of `trial` until its experiment ends.

    By default, it keeps a single actor while no trial is waiting.
    """
    with _fallback("a search starts new worker processes more often"):
        controller._actor_cache.increase_max(trial.placement_group_factory, by=count)


def kill_actor(trial: Any) -> None:
    """End the process of a running Ray Tune trial, which Tune then reports as an error."""
    import ray

    with _fallback("a hung run cannot be ended"):
        ray.kill(trial.temporary_state.ray_actor)


def log_folder() -> Path:
    """Return the folder of Ray's logs on this node."""
    with _fallback("small files stay in the temporary folder"):
        from ray._private import worker

        node: Any = worker._global_node
        return Path(node.get_logs_dir_path())
    return Path(tempfile.gettempdir())


def put_value(key: str, value: str) -> None:
    """Store a small value in the GCS, where it outlives this process and needs no other one."""
    with _fallback("hung runs are not noticed"):
        from ray.experimental.internal_kv import _internal_kv_put

        _internal_kv_put(key, value)


def get_value(key: str) -> bytes | None:
    """Return what `put_value` has stored, or None."""
    with _fallback("hung runs are not noticed"):
        from ray.experimental.internal_kv import _internal_kv_get

        return _internal_kv_get(key)
    return None


def delete_value(key: str) -> None:
    """Remove what `put_value` has stored."""
    with _fallback("hung runs are not noticed"):
        from ray.experimental.internal_kv import _internal_kv_del

        _internal_kv_del(key)


def has_own_raylet_died() -> bool:
    """Return whether this process has started a raylet, which has since ended."""
    with _fallback("the end of the local Ray node is noticed late"):
        from ray._private import worker

        node: Any = worker._global_node
        return node is not None and any(kind == "raylet" for kind, _ in node.dead_processes())
    return False

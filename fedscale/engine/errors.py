"""Errors that end a run, with messages that name the round, the clients and the cause."""

from __future__ import annotations

from bdb import BdbQuit
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from fedscale.config.exits import exit_as_error
from fedscale.config.user_errors import locate_user_error
from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import ConfigError
from fedscale.store.io.files import describe_error


class ComponentError(ValueError):
    """Raised when a component, such as a custom aggregation rule, fails or returns invalid data."""


class DivergedError(RuntimeError):
    """A client's loss or parameters are no longer finite.

    Examples:
        >>> import fedscale as fs
        >>> small = {"data.name": "synthetic", "backbone.name": "mlp", "data.clients": 12}
        >>> try:
        ...     fs.run(fs.preset("fedavg", **small, **{"local.lr": 1e30}))
        ... except fs.DivergedError:
        ...     print("diverged")
        diverged
    """


class RunStoppedError(RuntimeError):
    """The user has stopped a sweep's run, which can resume from its last checkpoint."""


class ClientFailedError(RuntimeError):
    """Training, aggregation or evaluation raised an exception."""


class DenseLayoutError(ClientFailedError):
    """Raised when custom code needs all clients in one call but received only some of them.

    To save memory, clients are normally processed in small groups. After this error, the run
    repeats the work with all of a worker's clients in one group (the "dense layout").
    """


WORKER_ERRORS = (DivergedError, ClientFailedError, ConfigError, BdbQuit)
"""Errors with a complete message for the user, which workers pass on unchanged."""


@contextmanager
def error_context(activity: str, clients: Any) -> Iterator[None]:
    """Re-raise errors from a `with` block with a message that says where the run failed.

    The message names the `activity`, such as "round 3, aggregation", and the client IDs.

    Raises:
        DivergedError: a built-in component found non-finite values.
        ClientFailedError: any other exception was raised.
    """
    try:
        with failing_on_exit(activity, clients):
            yield
    except WORKER_ERRORS:
        raise
    except FloatingPointError as error:
        raise DivergedError(str(error)) from error
    except Exception as error:
        raise ClientFailedError(failure_text(activity, clients, error)) from error


def failing_on_exit(activity: str, clients: Any) -> AbstractContextManager[None]:
    """Return a context in which `sys.exit` raises a ClientFailedError that names the clients."""

    def make_error(text: str) -> ClientFailedError:
        return ClientFailedError(f"{activity}, {_name_clients(clients)}: {text}")

    return exit_as_error(make_error)


def failure_text(activity: str, clients: Any, error: Exception) -> str:
    """Format an exception as one line that names the failed stage and the affected clients.

    `activity` describes the stage, such as "round 3, aggregation". `clients` holds sorted IDs.
    """
    # Without `host=True`, `is_out_of_memory` recognizes only failed allocations on a GPU.
    if is_out_of_memory(error):
        advice = _memory_advice(activity)
        return f"{activity}, {_name_clients(clients)}: the GPU ran out of memory; {advice}"

    text = _describe_with_cause(error)
    if is_out_of_memory(error, host=True):
        text += "; main memory ran out, so lower local.batch_size or use smaller inputs or models"

    if text.startswith("client "):  # The text already names the one client that failed.
        return f"{activity}, {text}"
    if isinstance(error, ComponentError):
        # The text starts with the component and its method, which continue the location, as in
        # "round 3, clients 0–7, local.name=MyRule, train: ...".
        return f"{activity}, {_name_clients(clients)}, {text}"
    return f"{activity}, {_name_clients(clients)}: {text}"


def _name_clients(clients: Any) -> str:
    """Return a text such as "clients 0–7" or "client 3" for sorted client IDs."""
    return f"clients {clients[0]}–{clients[-1]}" if len(clients) > 1 else f"client {clients[0]}"


def _describe_with_cause(error: Exception) -> str:
    """Describe an exception and, if it has one, the exception that caused it."""
    if isinstance(error, ComponentError):  # Its message is already complete.
        return str(error)
    text = describe_error(error)  # This is the exception's type and message on one line.
    if error.__cause__ is None:
        return text
    return f"{text}: {describe_exception(error.__cause__)}"


def _memory_advice(activity: str) -> str:
    """Suggest settings for a run whose GPU ran out of memory during `activity`."""
    from fedscale.engine.devices import reserved_share  # This imports torch.

    gpu_share = reserved_share("cuda")  # Ray may reserve only a fraction of a GPU for a worker.
    if gpu_share < 1:
        return f"this worker may use {gpu_share:.0%} of it, so set gpus_per_worker=1"
    # The activity of local training is only the round, as in "round 3". Other stages add a name.
    is_local_training = activity.removeprefix("round ").isdigit()
    if is_local_training:
        return "lower local.batch_size, or set precision=bfloat16"
    return "set precision=bfloat16, or choose a smaller backbone"


def describe_exception(error: BaseException) -> str:
    """Describe an exception, with its location if it was raised in the user's code."""
    return locate_user_error(error) or describe_error(error)

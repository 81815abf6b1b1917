"""Errors that end a run, with messages that name the round, the clients and the cause."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from fedscale.config.user_errors import where
from fedscale.part import ConfigError
from fedscale.records.files import cause


class PartFailed(ValueError):
    """A component raised an exception or returned an invalid result."""


class Diverged(RuntimeError):
    """A client's loss or parameters are no longer finite."""


class ClientFailed(RuntimeError):
    """Training, aggregation or evaluation raised an exception."""


class DenseLayoutError(ClientFailed):
    """A custom hook cannot run on a chunk of clients; the run can continue with all clients."""


WORKER_ERRORS = (Diverged, ClientFailed, ConfigError)
"""Errors with a complete message for the user, which workers pass on unchanged."""


@contextmanager
def while_doing(activity: str, clients: Any) -> Iterator[None]:
    """Add the activity and the IDs of the clients to any exception raised in the block.

    Raises:
        Diverged: a built-in component found non-finite values.
        ClientFailed: any other exception was raised.
    """
    try:
        yield
    except WORKER_ERRORS:
        raise
    except FloatingPointError as error:
        raise Diverged(str(error)) from error
    except Exception as error:
        raise ClientFailed(failure_text(activity, clients, error)) from error


def failure_text(activity: str, clients: Any, error: Exception) -> str:
    """Format a one-line message from the activity, the sorted client IDs and the exception."""
    text = str(error) if isinstance(error, PartFailed) else cause(error)
    if error.__cause__ is not None and not isinstance(error, PartFailed):
        text += f": {reason(error.__cause__)}"
    if text.startswith("client "):
        return f"{activity}, {text}"
    who = f"clients {clients[0]}–{clients[-1]}" if len(clients) > 1 else f"client {clients[0]}"
    return f"{activity}, {who}{', ' if isinstance(error, PartFailed) else ': '}{text}"


def reason(error: BaseException) -> str:
    """Describe an exception, with its location if it was raised in the user's code."""
    return where(error) or cause(error)

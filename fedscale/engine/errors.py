"""What ends a run: errors that name the round, the client and the cause."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from fedscale.config.user_errors import where
from fedscale.records.files import cause


class PartFailed(ValueError):
    """A part raised, or returned what it may not; names the part, and a client if it can."""


class Diverged(RuntimeError):
    """A client's loss or payload is no longer finite; names round and client."""


class ClientFailed(RuntimeError):
    """Work on a block of clients raised; names round, clients and cause."""


@contextmanager
def while_doing(doing: str, clients: range) -> Iterator[None]:
    """Say of an error what was done and whose block it was.

    Raises:
        Diverged: a part of the package found numbers that are not finite.
        ClientFailed: something else was raised inside.
    """
    try:
        yield
    except (Diverged, ClientFailed):
        raise
    except FloatingPointError as error:
        raise Diverged(str(error)) from error
    except Exception as error:
        raise ClientFailed(failure_text(doing, clients, error)) from error


def failure_text(doing: str, clients: range, error: Exception) -> str:
    """Return what was done, whose clients it was for, and the cause."""
    text = str(error) if isinstance(error, PartFailed) else cause(error)
    if error.__cause__ is not None and not isinstance(error, PartFailed):
        text += f": {reason(error.__cause__)}"
    if text.startswith("client "):
        return f"{doing}, {text}"
    many = f"clients {clients.start}–{clients.stop - 1}"
    who = many if len(clients) > 1 else f"client {clients.start}"
    return f"{doing}, {who}{', ' if isinstance(error, PartFailed) else ': '}{text}"


def reason(error: BaseException) -> str:
    """Return where in a user's file an error was made, and its text; or its type and text."""
    return where(error) or cause(error)

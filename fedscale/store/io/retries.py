"""Let a process decide whether its failed requests to a store are repeated. By default, none is."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fedscale.core.containers.context import set_temporarily

Policy = Callable[[Exception, int], bool]
"""Takes a request's error and its number of failures so far, and returns whether to repeat it."""

_policies: list[Policy] = []
_is_disabled = ContextVar("_is_disabled", default=False)


@contextmanager
def retrying(policy: Policy) -> Iterator[None]:
    """Consult `policy` in all threads whenever a request fails, unless a file is just missing.

    The policy does any waiting. Its own requests are not repeated.
    """
    _policies.append(policy)
    try:
        yield
    finally:
        _policies.remove(policy)


@contextmanager
def disabled() -> Iterator[None]:
    """Do not repeat the requests of the current thread."""
    with set_temporarily(_is_disabled, value=True):
        yield


def should_retry(error: Exception, failures: int) -> bool:
    """Return the decision of the innermost policy."""
    if _is_disabled.get():
        return False
    with disabled():
        return any(policy(error, failures) for policy in _policies[-1:])

"""Turn `sys.exit` in custom code into an error, which fails the run and keeps its process alive."""

from __future__ import annotations

import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fedscale.config.user_errors import locate_user_error


@contextmanager
def exit_as_error(make_error: Callable[[str], Exception]) -> Iterator[None]:
    """Raise `make_error("FILE:LINE: SystemExit: TEXT")` if code in a `with` block calls `sys.exit`.

    The SystemExit with which a process answers SIGTERM passes unchanged.
    """
    try:
        yield
    except SystemExit as error:
        if _is_termination(error):
            raise
        # The caller may be a library, or a component from an installed package.
        caller = traceback.extract_tb(error.__traceback__)[-1]
        text = locate_user_error(error) or locate_user_error(error, caller.filename)
        raise make_error(text.removesuffix(": ")) from error


def _is_termination(error: SystemExit) -> bool:
    """Return whether Ray or a signal handler has raised `error`, in whichever code was running."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    package = frames[-1].f_globals.get("__name__", "").partition(".")[0]
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    handler_codes = {getattr(handler, "__code__", None) for handler in handlers}
    return package == "ray" or any(frame.f_code in handler_codes for frame in frames)

"""Summarize exceptions raised by custom code in one line, with their location."""

from __future__ import annotations

import traceback
from pathlib import Path

from pydantic.errors import PydanticUserError

from fedscale.core.part import ConfigError, Part
from fedscale.core.reserved_names import member_meant
from fedscale.identity.modules import is_users_file


def wrap_component_error(part: Part, error: Exception) -> ConfigError:
    """Convert an exception raised by a custom component to a ConfigError that names the component.

    A ValueError keeps its message. For other exceptions, the message includes the file and line in
    the user's code, if known.
    """
    prefix = f"{part.as_setting}: "
    text = str(error)
    if not isinstance(error, ValueError):
        text = locate_user_error(error) or repr(error)
    return ConfigError(prefix + text.removeprefix(prefix))


def locate_user_error(error: BaseException, file: str = "") -> str:
    """Return "FILE:LINE: CAUSE" for an exception, or "" if no user code was involved.

    Args:
        error: the exception.
        file: the user's file. By default, any file outside fedscale and installed packages.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f"{Path(error.filename).name}:{error.lineno}: SyntaxError: {error.msg}"
    text = str(error).splitlines()[0] if str(error) else ""
    if isinstance(error, PydanticUserError) and "non-annotated attribute" in text:
        # Pydantic's message quotes the assignment, as in `trim = 0.1`.
        assignment = text.split("`")[1]
        attribute = assignment.split()[0]
        text = f"{attribute} needs a type, as in `trim: float = 0.1`"
        if meant := member_meant(attribute):
            text += f"; to override {meant}, use that name instead"
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if frame.filename == file or (not file and is_users_file(frame.filename)):
            name = "notebook" if "ipykernel" in frame.filename else Path(frame.filename).name
            return f"{name}:{frame.lineno}: {type(error).__name__}: {text}"
    return ""

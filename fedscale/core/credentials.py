"""Remove the credentials from URIs, before they are stored or printed."""

from __future__ import annotations

import re
from typing import TypeVar, cast

Value = TypeVar("Value")

HIDDEN = "HIDDEN"
SECRET_NAME = (
    r"(?:token|secret|passw(?:or)?d|pwd|credentials?|signature|\bsig"
    r"|(?:api|access|account|auth|private|secret|subscription)[-_.]?key(?:_?id)?)"
)
"""The endings of the names of options and URI parameters whose values are secret."""

# A URI that was mistaken for a path has lost one of its two slashes.
_LOGIN = re.compile(
    r"""
    (?: (?<=s3://) | (?<=s3:/) | (?<=://) (?![^\s/:@]*:\d{2,5}[/?,]) )  # HOST:PORT is no login.
    [^\s"/?\#:\[]* : (?!//) [^\s"@]* @  # AWS's secret keys contain slashes.
    (?: [^\s"/?\#]* @ )?
    """,
    re.VERBOSE,
)
# In other schemes, a name without a password is part of the address, as in abfs://CONTAINER@HOST.
_TOKEN = re.compile(r"""((?:https?|s3)://)[^\s"/?#]*@""")
_AFTER_SCHEME = re.compile(r"""://[^\s"']+""")
# A short value, as in sort_key=name, selects data, and must keep runs apart.
_LONG_KEY = r"key(?==[\w%+-]{20})"
_PARAMETER = re.compile(rf"({SECRET_NAME}|{_LONG_KEY})=[^&,]*[^&,:;)]", re.IGNORECASE)


def without_credentials(value: Value) -> Value:
    """Return a text without the logins and secret parameters of its URIs; keep other values."""
    if not isinstance(value, str) or ":/" not in value:
        return value
    text = _TOKEN.sub(r"\1", _LOGIN.sub("", value))
    text = _AFTER_SCHEME.sub(lambda uri: _PARAMETER.sub(rf"\1={HIDDEN}", uri[0]), text)
    return cast(Value, text)

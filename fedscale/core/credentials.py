"""Remove secret settings and the credentials of URIs, before they are stored or printed."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import cast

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

_SECRET_SETTING = re.compile(rf"(?:{SECRET_NAME}|passphrase)$", re.IGNORECASE)
_MODEL_SIGNATURE = ("signature", "sig")
"""In a setting, these words describe clients or models, and not a signed URI."""
_SWITCHES = ("true", "false", "yes", "no")
"""A command line has texts for boolean settings such as `use_token`."""
_MODEL_TOKEN = re.compile(
    r"""
    (?:^|[._])
    (?: cls | class | pad | padding | bos | eos | sos | eot | eod | sep | separator | unk | unknown
      | mask | start | end | stop | special | blank | null | placeholder | trigger | target
      | prefix | suffix | prompt | init | image | reg | register | dist | pool | pooling | query
      | first | last | next | new | answer | label | yes | no | positive | negative )
    _?token$
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""The names of settings that hold a token of a model's vocabulary or input."""
_RANDOM_KEY = re.compile(r"(?=.*\d)[\w%+=-]{20,}")
_ASSIGNMENT = re.compile(r"""\b(\w+\.\w+)=([^\s"']*[^\s"',:;)])""")
_DISTINCTIVE = re.compile(r"(?=.*[^a-zA-Z]).{8,}|.{16,}")
"""A secret that is unlikely to occur in a text by chance."""

_known_secrets: set[str] = set()
"""The distinctive secrets that this process has seen."""


def is_secret(name: str, value: object) -> bool:
    """Return whether a setting, given by its name or dotted key, holds a secret."""
    if not isinstance(value, str) or value.lower() in ("", *_SWITCHES):
        return False
    if name.lower().endswith("key") and (value == HIDDEN or _RANDOM_KEY.fullmatch(value)):
        return True
    return _marks_secret(name)


@lru_cache(1024)
def _marks_secret(name: str) -> bool:
    if name.lower().endswith(_MODEL_SIGNATURE) or _MODEL_TOKEN.search(name):
        return False
    return bool(_SECRET_SETTING.search(name))


def is_placeholder(name: str, value: object) -> bool:
    """Return whether a setting's value stands for a secret that was not stored."""
    return isinstance(value, str) and value == HIDDEN and is_secret(name, value)


def public_value[Value](name: str, value: Value) -> Value:
    """Return a setting's value as it may be stored or printed, and remember it if it is secret."""
    if not isinstance(value, str):
        return value
    if not is_secret(name, value):
        return cast(Value, _without_uri_credentials(value))
    remember_secret(value)
    return cast(Value, HIDDEN)


def remember_secret(secret: str) -> None:
    """Keep a secret out of the messages, logs and source files that this process stores."""
    if _DISTINCTIVE.fullmatch(secret):
        _known_secrets.add(secret)


def contains_secret(content: bytes) -> bool:
    """Return whether a file's content has a secret that this process has seen."""
    return any(secret.encode(errors="replace") in content for secret in tuple(_known_secrets))


def without_credentials[Value](value: Value) -> Value:
    """Return a text without secret settings and the credentials of URIs; keep other values."""
    if not isinstance(value, str):
        return value
    text: str = value
    for secret in sorted(_known_secrets, key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    if "=" in text:
        text = _ASSIGNMENT.sub(_without_secret_value, text)
    return cast(Value, _without_uri_credentials(text))


def _without_secret_value(assignment: re.Match[str]) -> str:
    key, value = assignment.groups()
    return f"{key}={HIDDEN}" if is_secret(key, value) else assignment[0]


def _without_uri_credentials(text: str) -> str:
    if ":/" not in text:
        return text
    text = _TOKEN.sub(r"\1", _LOGIN.sub("", text))
    return _AFTER_SCHEME.sub(lambda uri: _PARAMETER.sub(rf"\1={HIDDEN}", uri[0]), text)

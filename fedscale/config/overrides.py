"""Parse KEY=VALUE arguments, tolerating spaces, brackets and pasted typographic characters."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence

from fedscale.config.methods import METHODS
from fedscale.config.run import check_key
from fedscale.config.settings import ConfigError, expand_integer

DASHES = "‐‑‒–—−－"
TO_ASCII = str.maketrans({**dict.fromkeys(DASHES, "-"), **dict.fromkeys("，‚､、", ","), "＝": "="})
"""Translates typographic dashes, commas and equals signs."""
QUOTES = {
    '"': '"',
    "'": "'",
    "`": "`'",
    "“": "”",
    "”": "”",
    "„": "“”",
    "‘": "’",
    "’": "’",
    "«": "»",
}
"""Maps each opening quotation mark to the marks that can close it."""
BRACKETS = {"[": "]", "(": ")", "{": "}"}
NUMBERS = re.compile(r"[\d.eE+,:-]+(:log)?")
"""Matches a number, or a list or range of numbers, such as 0.1,0.2 or 1e-4..1e-1:log."""

COMMON_KEY_NAMES = {
    "data": "data.name",
    "dataset": "data.name",
    "clients": "data.clients",
    "num_clients": "data.clients",
    "n_clients": "data.clients",
    "backbone": "backbone.name",
    "model": "backbone.name",
    "network": "backbone.name",
    "net": "backbone.name",
    "topology": "graph.name",
    "lr": "local.lr",
    "learning_rate": "local.lr",
    "epochs": "local.epochs",
    "local_epochs": "local.epochs",
    "batch_size": "local.batch_size",
    "num_rounds": "rounds",
    "n_rounds": "rounds",
    "eps": "merge.epsilon",
}
"""Maps setting names that are common in other tools to the keys that error messages suggest."""
FLAGS = ("seeds", "results", "name", "search", "num_samples", "address", "save", "track")
"""Command-line flags that users may mistake for settings."""


def normalize_flag(word: str) -> str:
    """Restore the two leading hyphens of a flag that an editor turned into a dash."""
    name = word.lstrip("-" + DASHES)
    leading_dashes = word[: len(word) - len(name)]
    if any(dash in DASHES for dash in leading_dashes):  # `DASHES` lacks the ASCII hyphen.
        return "--" + name
    return word


def parse_overrides(words: Iterable[str]) -> dict[str, str]:
    """Parse `key=value` command-line arguments into a dictionary of strings.

    Raises:
        ConfigError: an argument has no '=', or a key is unknown or repeated.
    """
    overrides: dict[str, str] = {}
    for word in join_split_arguments(list(words)):
        key, sign, value = word.partition("=")
        key = key.strip()
        value = normalize_value(value)
        if not sign or not key:
            raise ConfigError(f"{word!r}: {_advice(word)}")
        if key in overrides:
            raise ConfigError(
                f"{key}={value}: the key is given twice (first as {overrides[key]}); "
                "remove one of the two"
            )
        _check(key, value)
        overrides[key] = value
    return overrides


def join_split_arguments(words: Sequence[str]) -> list[str]:
    """Rejoin settings that the shell split at spaces, such as `lr = 0.1` or `lr=[0.1 0.2]`."""
    settings: list[str] = []
    for typed in words:
        word = _unquoted(typed.replace("＝", "=").strip())
        if settings and _continues(settings[-1], word):
            settings[-1] = _joined(settings[-1], word)
        else:
            settings.append(word)
    return settings


def _continues(setting: str, word: str) -> bool:
    """Return whether `word` is a further piece of `setting`, and not the start of a new one."""
    if word.startswith("="):  # as in "lr" followed by "=0.1"
        return True
    if "=" in word:  # The word has its own key.
        return False
    # The value is incomplete, as in "lr=[0.1", "lr=" or "lr=0.1,".
    return _has_open_list(setting) or setting.endswith(("=", ",", "，"))


def _joined(setting: str, word: str) -> str:
    """Append `word` to `setting`, with a comma if only a space separated two items of a list."""
    if _has_open_list(setting) and setting[-1] not in "[({,":
        return f"{setting},{word}"  # "lr=[0.1" and "0.2]" give "lr=[0.1,0.2]".
    return setting + word


def _has_open_list(setting: str) -> bool:
    """Return whether a setting's value starts with a bracket that is not yet closed."""
    return any(f"={start}" in setting and end not in setting for start, end in BRACKETS.items())


def _unquoted(text: str) -> str:
    """Remove one pair of enclosing quotation marks, unless they also occur inside."""
    if len(text) < 2:
        return text
    first, inside, last = text[0], text[1:-1], text[-1]
    is_quoted = first in QUOTES and last in QUOTES[first]
    # In `"a","b"`, the first and the last mark belong to different items.
    has_marks_inside = first in inside or last in inside
    return inside.strip() if is_quoted and not has_marks_inside else text


def normalize_value(text: str) -> str:
    """Clean up a pasted command-line value, so that `[0.1, 0.2]` becomes `0.1,0.2`, for example.

    Quotes and brackets are removed, and typographic commas and minus signs are converted to ASCII.
    """
    text = text.strip()
    if os.path.exists(os.path.expanduser(text)):
        return text  # an existing path is taken literally
    text = _without_brackets(_unquoted(text))
    if "," in text.translate(TO_ASCII):  # Each item of a list may have its own quotes.
        items = [_unquoted(item.strip()) for item in re.split("[,，‚､、]", text)]
        text = ",".join(items)
    return _normalize_numbers(text)


def _without_brackets(text: str) -> str:
    """Remove the brackets around a list, and put commas between numbers that have only spaces."""
    # A value such as {split}/{client} for `data.layout` has braces at both ends, but is no list.
    is_layout = re.match(r"\{(client|label|split)\b", text)
    is_bracketed = len(text) > 1 and BRACKETS.get(text[0]) == text[-1]
    if is_bracketed and not is_layout:
        text = text[1:-1].strip()
        if re.fullmatch(r"[\d.eE+-]+(\s+[\d.eE+-]+)+", text):  # as NumPy prints them
            text = ",".join(text.split())
    return text


def _normalize_numbers(text: str) -> str:
    """Write a number, list or range in ASCII without spaces; return any other text unchanged."""
    # Only the spaces around a separator are removed, so that "5 10" does not become 510.
    plain = re.sub(r"\s*(,|:|\.\.)\s*", r"\1", text.translate(TO_ASCII))
    if not NUMBERS.fullmatch(plain):
        return text
    return ",".join(expand_integer(word) for word in plain.split(","))


def _check(key: str, value: str) -> None:
    """Raise a ConfigError for an unknown setting key, suggesting the key or flag that was meant."""
    normalized = key.lower().replace("-", "_")
    if suggestion := COMMON_KEY_NAMES.get(normalized, ""):
        raise ConfigError(f"{key}={value}: unknown key; use {suggestion}={value}")
    if normalized in FLAGS:
        flag = normalized.replace("_", "-")
        raise ConfigError(f"{key}={value}: this is a flag, not a setting; use --{flag} {value}")
    try:
        check_key(key, value)  # This rejects an unknown key; the value only appears in its message.
    except ConfigError:
        # The key may differ from a valid one only in case or hyphens, as in Eval-Every.
        if _is_valid_key(normalized):
            raise ConfigError(f"{key}={value}: unknown key; did you mean {normalized}?") from None
        raise


def _is_valid_key(key: str) -> bool:
    try:
        check_key(key)
    except ConfigError:
        return False
    return True


def _advice(word: str) -> str:
    """Return advice for a command-line argument that is not of the form `key=value`."""
    if word in METHODS:
        return "separate methods with commas and no spaces, as in fedavg,dpsgd"
    if re.fullmatch(r"[\d.,eE+-]+", word):
        return "separate values with commas and no spaces, as in --seeds 0,1,2 or local.lr=0.1,0.2"
    if word.endswith((".yaml", ".yml", ".json", ".toml")):
        return "configuration files are not supported; pass settings such as merge.epsilon=0.1"
    key, colon, value = word.partition(":")
    if colon and re.fullmatch(r"[a-z_.]+", key):
        return f"settings need an equals sign; use {key}={value.strip()}"
    return "expected key=value, for example merge.epsilon=0.1"

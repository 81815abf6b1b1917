"""Parse KEY=VALUE arguments, tolerating spaces, brackets and pasted typographic characters."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence

from fedscale.config.run import check_key
from fedscale.config.settings import ConfigError
from fedscale.methods import METHODS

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
"""Opening quotation mark → the marks that can close it."""
BRACKETS = {"[": "]", "(": ")", "{": "}"}
NUMBERS = re.compile(r"[\d.eE+,:-]+(:log)?")
"""Matches a number, or a list or range of numbers, such as 0.1,0.2 or 1e-4:1e-1:log."""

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
"""Setting names common in other tools → the corresponding key, for error messages."""
FLAGS = ("seeds", "results", "name", "search", "num_samples", "address", "save", "track")
"""Command-line flags that users may mistake for settings."""


def normalize_flag(word: str) -> str:
    """Restore the two leading hyphens of a flag that an editor turned into a dash."""
    dashes = re.match(rf"[-{DASHES}]+", word)
    if dashes and dashes[0].strip("-"):  # Some of them are not ASCII hyphens.
        return "--" + word[dashes.end() :]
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
        previous = settings[-1] if settings else ""
        # The previous setting has opened a bracket and not yet closed it.
        in_list = any(
            f"={start}" in previous and end not in previous for start, end in BRACKETS.items()
        )
        awaits_value = in_list or previous.endswith(("=", ",", "，"))
        continues_previous = (awaits_value and "=" not in word) or word.startswith("=")
        if settings and continues_previous:
            if in_list and previous[-1] not in "[({,":  # Only a space separated the two items.
                settings[-1] += ","
            settings[-1] += word
        else:
            settings.append(word)
    return settings


def _unquoted(text: str) -> str:
    """Remove one pair of enclosing quotation marks, unless they also occur inside."""
    inside = text[1:-1]
    is_quoted = len(text) > 1 and text[-1] in QUOTES.get(text[0], ())
    return inside.strip() if is_quoted and not {text[0], text[-1]} & set(inside) else text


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
    is_pattern = re.match(r"\{(client|label|split)\b", text)  # as in data.layout={split}/{client}
    if len(text) > 1 and BRACKETS.get(text[0]) == text[-1] and not is_pattern:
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
    return ",".join(_expand_integer(word) for word in plain.split(","))


def _expand_integer(word: str) -> str:
    """Rewrite 1e3 as 1000 so that integer settings accept it."""
    if re.fullmatch(r"\d+(\.\d*)?[eE]\+?\d{1,2}", word) and float(word).is_integer():
        return str(int(float(word)))
    return word


def _check(key: str, value: str) -> None:
    """Raise a ConfigError for an unknown setting key, suggesting the key or flag that was meant."""
    normalized = key.lower().replace("-", "_")
    if suggestion := COMMON_KEY_NAMES.get(normalized, ""):
        raise ConfigError(f"{key}={value}: unknown key; use {suggestion}={value}")
    if normalized in FLAGS:
        flag = normalized.replace("_", "-")
        raise ConfigError(f"{key}={value}: this is a flag, not a setting; use --{flag} {value}")
    try:
        check_key(key, value)
    except ConfigError:
        if _is_valid_key(normalized) and normalized != key:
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

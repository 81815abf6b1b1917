"""Settings as people type and paste them: `lr = 0.1`, `[0.1, 0.2]`, quotes and dashes of a PDF."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence

from fedscale.config.run import check_key
from fedscale.config.settings import ConfigError
from fedscale.methods import METHODS

DASHES = "‐‑‒–—−－"
PLAIN = str.maketrans({**dict.fromkeys(DASHES, "-"), **dict.fromkeys("，‚､、", ","), "＝": "="})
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
"""Opening → what closes it."""
BRACKETS = {"[": "]", "(": ")", "{": "}"}
NUMBERS = re.compile(r"[\d.eE+,:-]+(:log)?")

USUAL = {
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
"""What settings are called elsewhere → their keys."""
FLAGS = ("seeds", "results", "name", "search", "num_samples", "address", "save", "track")


def plain_flag(word: str) -> str:
    """Return a flag with the two hyphens that an editor has made one dash."""
    dashes = re.match(rf"[-{DASHES}]+", word)
    if dashes is None or dashes[0].strip("-") == "":
        return word
    return "--" + word[dashes.end() :]


def parse_overrides(words: Iterable[str]) -> dict[str, str]:
    """Read `key=value` words as typed on a command line.

    Raises:
        ConfigError: a word without '=', an unknown key, or one given twice.
    """
    overrides: dict[str, str] = {}
    for word in joined([*words]):
        key, sign, value = word.partition("=")
        key, value = key.strip(), plain_value(value)
        if not sign or not key:
            raise ConfigError(f"{word!r}: {_advice(word)}")
        if key in overrides:
            raise ConfigError(f"{key}={value}: given twice (before: {overrides[key]})")
        _check(key, value)
        overrides[key] = value
    return overrides


def joined(words: Sequence[str]) -> list[str]:
    """Put together what spaces have parted: `lr = 0.1`, `lr=0.1, 0.2`, `lr=[0.1 0.2]`."""
    settings: list[str] = []
    for word in words:
        word = _unquoted(word.replace("＝", "=").strip())
        before = settings[-1] if settings else ""
        in_list = any(
            f"={start}" in before and end not in before for start, end in BRACKETS.items()
        )
        goes_on = "=" not in word and (in_list or before.endswith(("=", ",", "，")))
        if settings and (goes_on or word.startswith("=")):
            comma = "," * (in_list and before[-1] not in "[({,")
            settings[-1] += comma + word
        else:
            settings.append(word)
    return settings


def _unquoted(text: str) -> str:
    inside = text[1:-1]
    is_quoted = len(text) > 1 and text[-1] in QUOTES.get(text[0], ())
    return inside.strip() if is_quoted and not {text[0], text[-1]} & {*inside} else text


def plain_value(text: str) -> str:
    """Return a value without quotes and brackets around it; numbers with plain signs."""
    text = text.strip()
    if os.path.exists(os.path.expanduser(text)):
        return text  # a file may be called anything
    text = _unquoted(text)
    if len(text) > 1 and BRACKETS.get(text[0]) == text[-1]:
        text = text[1:-1].strip()
        if re.fullmatch(r"[\d.eE+-]+(\s+[\d.eE+-]+)+", text):  # as NumPy prints them
            text = ",".join(text.split())
    if "," in text.translate(PLAIN):
        parts = [_unquoted(part.strip()) for part in re.split("[,，‚､、]", text)]
        text = ",".join(parts)
    plain = re.sub(r"\s*(,|:|\.\.)\s*", r"\1", text.translate(PLAIN))  # 5 10 is not 510
    if not NUMBERS.fullmatch(plain):
        return text
    return ",".join(_whole(word) for word in plain.split(","))


def _whole(word: str) -> str:
    """Write 1e3 as 1000, which settings that count things take."""
    if re.fullmatch(r"\d+(\.\d*)?[eE]\+?\d{1,2}", word) and float(word).is_integer():
        return str(int(float(word)))
    return word


def _check(key: str, value: str) -> None:
    """Refuse a key that no run has, with the one that is meant."""
    usual = key.lower().replace("-", "_")
    if meant := USUAL.get(usual, ""):
        raise ConfigError(f"{key}={value}: type {meant}={value}")
    if usual in FLAGS:
        flag = usual.replace("_", "-")
        raise ConfigError(f"{key}={value}: is a flag; type --{flag} {value}")
    try:
        check_key(key, value)
    except ConfigError:
        try:
            check_key(usual)
        except ConfigError:
            usual = key
        if usual == key:
            raise
        raise ConfigError(f"{key}={value}: unknown key; did you mean {usual}?") from None


def _advice(word: str) -> str:
    """Say what to type in place of a word without '='."""
    if word in METHODS:
        return "several methods are typed with commas and no spaces, as fedavg,dpsgd"
    if re.fullmatch(r"[\d.,eE+-]+", word):
        return "lists are typed with commas and no spaces, as --seeds 0,1,2 or local.lr=0.1,0.2"
    if word.endswith((".yaml", ".yml", ".json", ".toml")):
        return "settings are typed, not read from files: KEY=VALUE, for example merge.epsilon=0.1"
    key, colon, value = word.partition(":")
    if colon and re.fullmatch(r"[a-z_.]+", key):
        return f"type {key}={value.strip()}"
    return "expected key=value, for example merge.epsilon=0.1"

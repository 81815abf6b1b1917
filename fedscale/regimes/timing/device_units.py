"""Convert the units in a CSV file of devices to those of a `Device`.

A `Device` has its speed in GFLOP/s, its bandwidths in Mbit/s, its latency in seconds, and its
availability as a fraction.
"""

from __future__ import annotations

import re

_PREFIXES = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2**10, "mi": 2**20, "gi": 2**30}
"""The factor of each decimal or binary prefix of a unit."""
_PER_SECOND = r"(?:ps|(?:/|per)?s(?:ec(?:ond)?)?)"
"""Matches the end of a rate's unit, such as "ps", "/s" or "persecond"."""
_TIME_UNITS = {
    r"s|secs?|seconds?": 1,
    r"ms|msecs?|millis(econds?)?": 1e-3,
    r"[uµμ]s|microseconds?": 1e-6,
}
"""The length in seconds of each unit of time, by the pattern of its names."""
_IMPOSSIBLE_SPEED = 1e7  # 10 PFLOP/s
_IMPOSSIBLE_BANDWIDTH = 1e6  # 1 Tbit/s


def unit_factor(name: str, unit: str) -> float | None:
    """Return the factor from `unit` to the default unit of the column `name`; None if unknown.

    For example, the column "latency" and the unit "ms" give 0.001, because its default is seconds.
    """
    unit = unit.replace(" ", "")
    lower = unit.lower()
    if not unit:
        return 1
    if name == "client":  # Client IDs have no unit.
        return None
    if name == "availability":
        return 0.01 if lower in ("%", "percent", "pct") else None
    if name in ("latency", "round trip"):
        return next(
            (factor for key, factor in _TIME_UNITS.items() if re.fullmatch(key, lower)), None
        )
    if name == "speed":
        flops = re.fullmatch(rf"([kmgt]?)flops?{_PER_SECOND}?", lower)
        return _PREFIXES[flops[1]] / 1e9 if flops else None
    return _bandwidth_factor(unit)  # The remaining columns are bandwidths.


def _bandwidth_factor(unit: str) -> float | None:
    """Return the factor from `unit` to Mbit/s; None if the unit is unknown or ambiguous."""
    lower = unit.lower()
    rate = re.fullmatch(rf"({'|'.join(_PREFIXES)})(bits?|bytes?|b){_PER_SECOND}", lower)
    if not rate:
        return None
    prefix, quantity = rate.groups()  # For "kbit/s", these are "k" and "bit".
    if quantity != "b":
        is_bytes = quantity.startswith("byte")
    elif _has_mixed_case(unit):
        # The case of the letter decides: "MB/s" means bytes, and "Mb/s" means bits.
        letter_as_written = unit[rate.start(2) : rate.end(2)]
        is_bytes = letter_as_written == "B"
    elif lower.endswith("ps"):  # "mbps" and "MBPS" are read as bits.
        is_bytes = False
    else:  # "mb/s" and "MB/S" may mean either.
        return None
    return _PREFIXES[prefix] * (8 if is_bytes else 1) / 1e6


def _has_mixed_case(text: str) -> bool:
    """Return whether a text has both capital and small letters."""
    return text not in (text.lower(), text.upper())


def is_impossible(name: str, value: float) -> bool:
    """Return whether no real device has this value of the rate `name`, in its default unit."""
    return value >= (_IMPOSSIBLE_SPEED if name == "speed" else _IMPOSSIBLE_BANDWIDTH)


def check_unit(name: str, value: float) -> None:
    """Raise a ValueError if a rate is impossible in its default unit, but not in FLOP/s or bit/s.

    A rate that is impossible in both is meant to take no time.
    """
    converted = value / (1e9 if name == "speed" else 1e6)
    if is_impossible(name, value) and not is_impossible(name, converted):
        unit = default_unit(name)
        other_unit = "FLOP/s" if name == "speed" else "bit/s"
        raise ValueError(
            f"no device has a {name} of {value:g} {unit}; if that is in {other_unit}, write "
            f"{converted:g}, and if it should take no time, write 1e20"
        )


def default_unit(name: str) -> str:
    """Return the default unit of the speed or of a bandwidth."""
    return "GFLOP/s" if name == "speed" else "Mbit/s"

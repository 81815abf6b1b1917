"""`regime.rule` with `regime.accept`, which together said what `regime.clustering` says today."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

BEFORE = ("rule", "accept", "split", "order")
NOW = ("clustering", "split", "order")
"""Settings of SSD-FL's regime, by name."""
GONE = ("regime.rule", "regime.accept")
TODAY = {
    ("sound", "by_rule"): ("planted", "by_rule", "by_rule"),
    ("sound", "first"): ("planted", "by_rule", "by_rule"),
    ("sound", "score"): ("paper", "cut", "cure"),
    ("sound", "cycle"): ("cycle", "by_rule", "by_rule"),
    ("literal", "by_rule"): ("paper", "by_rule", "by_rule"),
    ("literal", "score"): ("paper", "by_rule", "by_rule"),
    ("literal", "first"): ("planted", "maxmin", "literal"),
    ("literal", "cycle"): ("cycle", "maxmin", "literal"),
}
"""rule, accept → clustering, and what split and order then are where they were left open."""


def former(now: Mapping[str, Any]) -> dict[str, Any]:
    """Return the four settings that say the same as these three, by name."""
    for pair, said in sorted(TODAY.items(), key=lambda each: each[1].count("by_rule")):
        named = dict(zip(NOW, said, strict=True))
        closed = {name: value for name, value in named.items() if value != "by_rule"}
        if closed.items() <= now.items():
            others = {name: "by_rule" if name in closed else now[name] for name in BEFORE[2:]}
            return {**dict(zip(BEFORE, pair, strict=False)), **others}
    raise AssertionError(f"{now}: each clustering is in TODAY")


def today(before: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the three settings that say the same as these four; None for unknown words."""
    said = TODAY.get((before["rule"], before["accept"]))
    if said is None:
        return None
    given = {name: before[name] for name in BEFORE[2:] if before[name] != "by_rule"}
    return dict(zip(NOW, said, strict=True)) | given


def changed(own: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings, by name, without `rule` and `accept`; own: what they change, as `NOW`.

    Words that there never were stay, for today's code to refuse.
    """
    if settings.keys().isdisjoint(BEFORE[:2]):
        return {**settings}
    found = today({**former(own), **{name: settings[name] for name in BEFORE if name in settings}})
    others = {name: value for name, value in settings.items() if name not in BEFORE}
    return {**settings} if found is None else {**others, **found}


PLAIN = dict(zip(NOW, TODAY["sound", "by_rule"], strict=True))


def build(original: Any, values: Any, typed: Any, spare: Any = None) -> Any:
    """Take the earlier keys where clusters are formed."""
    if not typed.keys().isdisjoint(GONE):
        from fedscale.config.settings import find
        from fedscale.regimes.base import Regime
        from fedscale.regimes.ssdfl.cycles import SSDFL

        regime = typed.get("regime", values["regime"])
        kind = find(Regime, typed.get("regime.name", type(regime)))
        if issubclass(kind, SSDFL) and kind.model_fields.keys().isdisjoint(BEFORE[:2]):
            own = {name: getattr(regime, name, value) for name, value in PLAIN.items()}
            words = {key[7:]: value for key, value in typed.items() if key[:7] == "regime."}
            others = {key: value for key, value in typed.items() if key[:7] != "regime."}
            found = {f"regime.{name}": value for name, value in changed(own, words).items()}
            typed = {**others, **found}
    return original(values, typed, spare)


def part(original: Any, slot: str, written: Any, own: Any = None) -> Any:
    """Read the regimes of recorded configurations."""
    if slot == "regime" and isinstance(written, Mapping) and {*BEFORE} <= {*written}:
        written = changed(PLAIN, written)
    return original(slot, written, own)


def content(original: Any, run: Any) -> dict[str, Any]:
    """Let runs keep the names that they had with the earlier keys."""
    from fedscale.regimes.ssdfl.cycles import SSDFL

    found: dict[str, Any] = original(run)
    if isinstance(run.regime, SSDFL):
        own = {name: found[f"regime.{name}"] for name in NOW}
        del found["regime.clustering"]
        found |= {f"regime.{name}": value for name, value in former(own).items()}
    return found


def attribute(part: Any, name: str) -> Any:
    """Return an earlier setting of a regime, None if it has none."""
    own = {each: vars(part).get(each) for each in NOW}
    return former(own)[name] if name in BEFORE[:2] and None not in own.values() else None


def columns(rows: pa.Table) -> pa.Table:
    """Return the table of runs with the columns of today."""
    if not {*GONE} <= {*rows.column_names}:
        return rows
    keys = [f"regime.{name}" for name in ("clustering", *BEFORE)]
    there = {key: rows[key].to_pylist() for key in keys if key in rows.column_names}
    there.setdefault(keys[0], [None] * len(rows))
    for place, name in enumerate(map(str, rows["regime.name"].to_pylist())):
        before = {each: there[f"regime.{each}"][place] for each in BEFORE}
        if (found := today(before)) is None:
            continue  # a user's regime with such settings, or none of them
        # All runs of the first version had them; only some formed clusters.
        formed = name in ("ssdfl", "tthf") or ":" in name
        for key in keys:
            there[key][place] = found.get(key[7:]) if formed else None
    for key, values in there.items():
        if key in rows.column_names:
            rows = rows.drop_columns(key)
        if key not in GONE or any(value is not None for value in values):
            rows = rows.append_column(key, pa.array(values, None if key in GONE else pa.string()))
    return rows


def column(key: str, frame: Any) -> list[Any]:
    """Return an earlier column of a table that has those of today."""
    rows = frame[[f"regime.{name}" for name in NOW]].itertuples(index=False)
    owns = (dict(zip(NOW, row, strict=True)) for row in rows)
    known = {said[0] for said in TODAY.values()}
    return [former(own)[key[7:]] if own["clustering"] in known else None for own in owns]

"""The effects of a grid's settings, as the HTML report plots them."""

from __future__ import annotations

from typing import Any

from fedscale.report.effects.grids import value_text
from fedscale.report.effects.table import SweepEffects, changes_text, marked_names
from fedscale.report.figures import legends
from fedscale.report.html.values import json_value


def effects_data(found: SweepEffects) -> dict[str, Any]:
    """Return the effects, and the mean score at each setting's values, in the table's units."""
    estimated = [effect for effect in found.effects if effect.changes]
    names, _ = marked_names(estimated)
    contrasts = []
    means: dict[str, list[dict[str, Any]]] = {}
    for effect, name in zip(estimated, names, strict=True):
        grid = effect.grid
        factor = found.measure(grid).factor
        mean, half_width = effect.cell.difference
        prefix = f"{grid.title}: " if len(found.grids) > 1 else ""
        contrasts.append(
            {
                "label": f"{prefix}{name}, {changes_text(effect)}",
                "effect": json_value(found.sign * factor * mean),
                "interval": json_value(factor * half_width),
                "is_interaction": len(effect.keys) > 1,
                "significant": bool(effect.is_significant),
            }
        )
        key, *other_keys = effect.keys
        if not other_keys:
            scores = found.sign * factor * grid.part([key]).means([key]).mean(axis=1)
            values = [*map(value_text, grid.levels[key])]
            line = {"label": grid.title, "values": values, "scores": [*map(json_value, scores)]}
            means.setdefault(legends.name(key), []).append(line)
    return {"score": found.score_title, "contrasts": contrasts, "means": means}

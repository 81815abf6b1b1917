"""The effects of a grid's settings, as the HTML report plots them."""

from __future__ import annotations

from typing import Any

from fedscale.report.effects.grids import ordered, value_text
from fedscale.report.effects.lines import mean_lines
from fedscale.report.effects.table import SweepEffects, changes_text, marked_names
from fedscale.report.figures import legends
from fedscale.report.html.values import json_value
from fedscale.report.table.typesetting import for_page


def effects_table(found: SweepEffects) -> dict[str, object]:
    """Return the table of effects, with the runs of each grid as its groups for the filters."""
    groups = [
        sorted({run.run_id for cell in grid.cells for run in cell.runs}) for grid in found.grids
    ]
    row_groups = [found.grids.index(effect.grid) for effect in found.effects]
    table = for_page(found.table("Effects of the settings"))
    return table | {"run_groups": groups, "row_groups": row_groups}


def effects_data(found: SweepEffects) -> dict[str, Any]:
    """Return the effects, and the mean score at each setting's values, in the table's units."""
    estimated = [effect for effect in found.effects if effect.changes]
    names, _ = marked_names(estimated)
    contrasts = []
    for effect, name in zip(estimated, names, strict=True):
        grid = effect.grid
        factor = found.measure(grid).factor
        mean, half_width = effect.cell.difference
        prefix = f"{grid.title}: " if len(found.grids) > 1 else ""
        contrasts.append(
            {
                "grid": found.grids.index(grid),
                "label": f"{prefix}{name}, {changes_text(effect)}",
                "effect": json_value(found.sign * factor * mean),
                "interval": json_value(factor * half_width),
                "is_interaction": len(effect.keys) > 1,
                "significant": bool(effect.is_significant),
            }
        )
    keys = dict.fromkeys(effect.keys[0] for effect in estimated if len(effect.keys) == 1)
    means = {legends.name(key): _means_data(found, key) for key in keys}
    return {"score": found.score_title, "contrasts": contrasts, "means": means}


def _means_data(found: SweepEffects, key: str) -> dict[str, Any]:
    """Return the values on one setting's axis, and each grid's line over them."""
    lines = mean_lines(found, key)
    values = ordered(value for line in lines for value in line.values)
    drawn = [
        {
            "grid": found.grids.index(line.grid),
            "label": line.grid.title,
            "places": [*map(values.index, line.values)],
            "scores": [*map(json_value, line.scores)],
        }
        for line in lines
    ]
    return {"values": [*map(value_text, values)], "lines": drawn}

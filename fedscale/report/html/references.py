"""Tell the HTML report at which swept values a reference is drawn, and passes a filter."""

from __future__ import annotations

from typing import Any

import pandas as pd

from fedscale.report.html.values import setting_value
from fedscale.report.values import components, reference_places
from fedscale.report.values.view import SweepView


def places_data(view: SweepView) -> dict[str, dict[str, Any]]:
    """Return the fields `drawn_at` and `compared_at` of the references' runs, by run ID.

    Each has the values by swept key. It lacks the keys for whose whole axis the reference stands.
    """
    summary = view.summary
    rows = components.summary_with_none(summary.rows)
    runs = components.with_none(view.in_both_roles(view.runs))
    fields: dict[str, dict[str, Any]] = {}
    for row in rows.index[rows["reference"]]:
        run_ids = [run.run_id for run in summary.cells[row].runs]
        reference = runs[runs["run_id"].isin(run_ids)]
        drawn: dict[str, list[Any] | None] = {}
        compared: dict[str, list[Any] | None] = {}
        for key in summary.swept_keys:
            if pd.notna(value := rows[key][row]):  # The reference has a row per value.
                drawn[key] = compared[key] = [value]
            else:
                drawn[key] = reference_places.drawn_values(reference, runs, key)
                compared[key] = reference_places.compared_values(reference, runs, key)
        places = {"drawn_at": _as_json(drawn), "compared_at": _as_json(compared)}
        fields |= dict.fromkeys(run_ids, places)
    return fields


def _as_json(values_by_key: dict[str, list[Any] | None]) -> dict[str, list[Any]]:
    return {
        key: [*map(setting_value, values)]
        for key, values in values_by_key.items()
        if values is not None
    }

"""Store grids and searches with chosen scores, as training would."""

import numpy as np

import fedscale as fs
from fedscale.report import tables
from fedscale.report.search import tuning
from fedscale.store.parquet.attempt import Attempt
from fedscale.sweep.search.optuna_study import Study
from tests.support import records


def write(root, settings, seed, score, *, status="completed", sweep="s", label="", **columns):
    """Store a run of two rounds that ends with `score`. `settings` has dotted keys."""
    config = records.config(seed, rounds=2, method=settings.get("method", "dfrost"))
    for key, value in settings.items():
        slot, _, name = key.rpartition(".")
        (config.setdefault(slot, {}) if slot else config)[name] = value
    attempt = Attempt(str(root), sweep, records.run_id(config), False)
    rows = [records.round_row(number, score * number / 2, **columns) for number in (1, 2)]
    attempt.write_record(records.run_record(config, status, label, steps=2))
    attempt.write_rows("rounds", rows)


def search(root, space, score, trials, seeds=(0, 1, 2), sweep="s", fixed=None):
    """Store a search for the highest `score(point, seed)`, where None diverges with a penalty."""
    about = {"metric": "accuracy_mean", "seeds": [*seeds], **(fixed or {})}
    study = Study(root / sweep, space, "max", 0, about)
    for _ in range(trials):
        number = study.next()
        point = study.points[number]
        scores = [score(point, seed) for seed in seeds]
        for seed, value in zip(seeds, scores, strict=True):
            status = "diverged" if value is None else "completed"
            write(root, point | (fixed or {}), seed, value or 0.1, status=status, sweep=sweep)
        study.tell(number, 10.0 if None in scores else float(np.mean(scores)))
    return study


def assert_final_matches(folder, summary):
    """Check that the means of the table "final" are those of a sweep's summary."""
    final = fs.load(folder, "final")
    as_grid = tuning.as_grid(folder, fs.load(folder, "runs")).set_index("run_id")
    settings = as_grid.loc[final["run_id"]].reset_index()
    table = summary.rows
    columns = {score: f"{score}_mean" for score in summary.scores} | {"bytes_sent": "bytes_sent"}
    trained = table[~table["stored"]] if "stored" in table else table
    assert trained["runs"].sum() == final["round"].count()
    for _, row in trained[trained["runs"] > 0].iterrows():
        is_in_row = tables.run_names(settings) == row["name"]
        for key, value in row[summary.swept_keys].dropna().items():
            is_in_row &= settings[key] == value
        if not row["reference"]:
            lacking = [key for key in summary.swept_keys if row.isna()[key]]
            is_in_row &= settings[lacking].isna().all(axis=1)
        means = final.loc[is_in_row, [*columns.values()]].mean()
        np.testing.assert_allclose(means, row[[*columns]].astype(float), rtol=1e-12)

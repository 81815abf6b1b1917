"""A user's sweeps in Python, whose results and tables record_release.py stores."""

import fedscale as fs

SMALL = {
    "rounds": 2,
    "eval_every": 1,
    "data.name": "parts/patients.csv",
    "data.client": "site",
    "backbone.name": "linear",
    "regime.participation": 1,
    "local.batch_size": 8,
}
FOLDS = fs.Sweep(
    ["fedavg", "parts/mine.py:Mine"],
    name="folds",
    grid={"data.fold": [0, 1]},
    overrides=SMALL | {"data.folds": 2, "local.lr": 0.3},
    seeds=3,
)
GRID = fs.Sweep(
    "fedavg",
    name="grid",
    grid={"local.lr": [0.03, 0.3]},
    references={"proximal": ("fedprox", {})},
    overrides=SMALL,
    seeds=3,
)
SEARCH = fs.Sweep(
    "fedavg",
    name="search",
    grid={"local.epochs": fs.Axis(low=1, high=9)},
    overrides=SMALL | {"data.validation": 0},
    search=3,
    seeds=2,
)


def tables(results):
    """Run the sweeps, or reuse their stored runs, and return what the user reads."""
    for sweep in (FOLDS, GRID, SEARCH):
        sweep.run(address="local", workers=0, results=results)
    trials = fs.load_study(f"{results}/search").trials_dataframe()
    return {
        "table of folds": FOLDS.table(),
        "table of a grid": GRID.table(),
        "table of a search": SEARCH.table(),
        "methods": fs.compare(results, "folds").to_frame().reset_index(),
        "sites": fs.compare(results, "folds", columns="client").to_frame().reset_index(),
        "effects": fs.effects(f"{results}/grid"),
        "trials": trials.drop(columns=["datetime_start", "datetime_complete", "duration"]),
        "final": fs.load(f"{results}/grid", "final"),
        "rounds": fs.load(f"{results}/search"),
        "clients": fs.load(f"{results}/search", "clients"),
    }

"""A user's sweeps in Python, whose results and tables record_release.py stores."""

import runpy

import fedscale as fs

MODELS = runpy.run_path("parts/tabular.py", run_name="tabular")
SMALL = {
    "rounds": 2,
    "eval_every": 1,
    "data.name": "parts/patients.csv",
    "data.client": "site",
    "regime.participation": 1,
    "local.batch_size": 8,
}
LINEAR = SMALL | {"backbone.name": "linear"}
FOLDS = fs.Sweep(
    "fedavg",
    name="folds",
    grid={"data": {"fold": [0, 1]}},
    overrides=LINEAR | {"data.folds": 2, "local.lr": 0.3},
    seeds=2,
)
GRID = fs.Sweep(
    ["fedavg", "parts/mine.py:Mine"],
    name="grid",
    grid={"local": {"lr": [0.03, 0.3]}},
    references={"FedAvg": ("fedavg", {"local.lr": 0.3})},
    overrides=LINEAR,
    seeds=2,
)
SEARCH = fs.Sweep(
    "fedavg",
    name="search",
    grid={
        "backbone": [MODELS["narrow"], MODELS["wide"]],
        "local.epochs": fs.Axis(low=1, high=9, log=True),
    },
    overrides=SMALL | {"data.validation": 0},
    search=3,
    seeds=1,
)


def tables(results):
    """Run the sweeps, or reuse their stored runs, and return what the user reads."""
    for sweep in (FOLDS, GRID, SEARCH):
        sweep.run(address="local", workers=0, results=results)
    trials = fs.load_study(f"{results}/search").trials_dataframe()
    full_grid = fs.compare(results, "grid", rows="method", columns="local.lr")
    return {
        "mean of the folds": FOLDS.table(by_fold=False),
        "table by fold": FOLDS.table(by_fold=True),
        "table of a grid": GRID.table(),
        "table of a search": SEARCH.table(),
        "full grid": full_grid.to_frame().reset_index(),
        "effects": fs.effects(f"{results}/grid"),
        "swept runs": fs.load(f"{results}/grid", "final", where={"reference": False}),
        "trials": trials.drop(columns=["datetime_start", "datetime_complete", "duration"]),
    }

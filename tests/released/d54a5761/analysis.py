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
    "backbone.name": "linear",
}
COMPONENTS = fs.Sweep(
    "fedavg",
    name="components",
    grid={"local.lr": [0.03, 0.3]},
    references={"median": ("fedavg", {"merge": "median"})},
    overrides=SMALL | {"merge.name": "mean"},
    seeds=2,
)
CASES = fs.Sweep(
    ["fedavg", "parts/mine.py:Mine"],
    name="cases",
    grid={"optimizer.weight_decay": [3 * 0.1 - 0.3, 0.1]},
    cases={"iid": {"data": "iid", "algorithm.tau": 0.3}, "sites": {}},
    overrides=SMALL | {"data.clients": 3},
    seeds=1,
)
SEARCH = fs.Sweep(
    "fedavg",
    name="search",
    grid={
        "backbone": [MODELS["narrow"], MODELS["wide"]],
        "local.epochs": [1, 2],
        "local.batch_size": {"values": [4, 8]},
    },
    overrides=SMALL | {"data.validation": 0},
    search=3,
    seeds=1,
)


def tables(results):
    """Run the sweeps, or reuse their stored runs, and return what the user reads."""
    for sweep in (COMPONENTS, CASES, SEARCH):
        sweep.run(address="local", workers=0, results=results)
    trials = fs.load_study(f"{results}/search").trials_dataframe()
    return {
        "table of components": COMPONENTS.table(),
        "table of cases": CASES.table(),
        "table of a search": SEARCH.table(),
        "effects": fs.effects(f"{results}/cases"),
        "trials": trials.drop(columns=["datetime_start", "datetime_complete", "duration"]),
    }

"""Sweeps over folds of three hospitals' data, which record_release.py completes."""

import json

import pandas as pd

import fedscale as fs

SMALL = (
    "rounds=2 data.name=parts/patients.csv data.client=site backbone.name=linear data.folds=2 "
    "data.fold=0,1 regime.participation=1 local.batch_size=8 local.lr=0.3 "
    "metric.name=sklearn.metrics:roc_auc_score --workers 0"
)
COMMANDS = [
    f"sweep fedavg,local_only,parts/mine.py:Mine {SMALL} --seeds 0,1 --name folds",
    f"sweep fedavg {SMALL} privacy.name=dp_sgd privacy.epsilon=1,8 privacy.clip=0.1,1 "
    "privacy.randomness=seed --seeds 0-2 --name private",
]
AUC = "sklearn.metrics:roc_auc_score"
PATIENTS = pd.DataFrame({"a": [-1.0, 0.5], "b": [0.2, 0.0], "c": [1.0, -2.0]})


def values(table, columns, keys=("run_id",)):
    rows = table.astype({key: str for key in keys}).sort_values(list(keys))
    return json.loads(rows[[*keys, *columns]].to_json(orient="values"))


def read(results):
    """Return what a user's analysis reads from the results folder."""
    sites = fs.compare(results, "folds", columns="client", values="roc_auc_score").to_frame()
    final = fs.load(f"{results}/folds", "final")
    clients = fs.load(f"{results}/private", "clients").query("round == 2")
    effects = fs.effects(f"{results}/private")
    first_run = final.query("method == 'local_only' and seed == 0 and `data.fold` == 1")
    run = fs.load_run(f"{results}/folds", first_run["run_id"].item(), metric=AUC)
    return {
        "sites": json.loads(sites.to_json(orient="values")),
        "means over folds": json.loads(
            fs.compare(results, "folds").to_frame().to_json(orient="values")
        ),
        "final": values(final, ["data.fold", "accuracy_own_mean", "roc_auc_score_own_min"]),
        "clients": values(
            clients,
            ["privacy_epsilon", "privacy_noise", "roc_auc_score_own"],
            keys=("run_id", "client_name"),
        ),
        "effects": values(effects, ["effect", "effect_ci"], keys=("setting",)),
        "logits": fs.load_model(run, "oslo")(PATIENTS).tolist(),
    }

"""Synthetic run results for tests, written through the real store."""

import hashlib
import json

import numpy as np

from fedscale.store.parquet import schemas, store

LABEL = "index-wise mean"


def run_id(config):
    text = json.dumps(config, sort_keys=True)
    return f"{config['method']}-s{config['seed']}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"


def config(seed=0, rounds=6, method="dfrost", **merge):
    return {
        "method": method,
        "seed": seed,
        "rounds": rounds,
        "precision": "auto",
        "workers": 0,
        "data": {"name": "offline", "partition": "extreme", "clients": 4},
        "graph": {"name": merge.pop("graph", "ring")},
        "merge": {"name": "ot" if method == "dfrost" else "mean", "epsilon": 0.01, **merge},
    }


def run_record(config, status="completed", label="", **changes):
    return {
        "run_id": run_id(config),
        "method": config["method"],
        "label": label,
        "config": json.dumps(config, sort_keys=True),
        "seed": config["seed"],
        "status": status,
        "reason": "",
        "warnings": "",
        "steps": config["rounds"],
        "versions": "{}",
        "revision": "",
        "device": "cpu",
        "threads": 1,
        "precision": config["precision"].replace("auto", "float32"),
        "start": "2026-01-01T00:00:00+00:00",
        "seconds": 1.5,
        **changes,
    }


def round_row(number, accuracy=None, error=None, **changes):
    return {
        **dict.fromkeys(schemas.SCHEMAS["rounds"].names[1:]),
        "round": number,
        "phase": "gossip",
        "accuracy_mean": accuracy,
        "accuracy_min": accuracy,
        "accuracy_max": accuracy,
        "accuracy_std": None if accuracy is None else 0.0,
        "accuracy_own_mean": accuracy,
        "accuracy_averaged": accuracy,
        "loss": 1.0,
        "consensus_error": error,
        "cycle": 0,
        "rho": 0.5,
        "bytes_sent": 4000,
        "bytes_prompts": 1000,
        "train_seconds": 0.5,
        "merge_seconds": 0.01 * number,
        "active_clients": 4,
        **changes,
    }


def client_row(number, client, accuracy=0.5):
    return {
        "round": number,
        "client": client,
        "client_name": None,
        "domain": "digits",
        "samples": 10,
        "accuracy": accuracy,
        "accuracy_own": accuracy,
        "loss": 1.0,
        "prompts": 4,
    }


def clusters_row(clusters, chosen=True, **changes):
    return {
        "S": len(clusters),
        "clusters": clusters,
        **dict.fromkeys(("conductances", "lower_bounds", "thresholds", "score", "feasible")),
        "links": [[0, 1], [2, 3], [1, 2]],
        "optimizers": ["sgd", "prox", "momentum", "sgd"],
        "chosen": chosen,
        **changes,
    }


def write(
    root,
    sweep,
    config,
    status="completed",
    label="",
    upto=None,
    accuracy=0.5,
    error=1.0,
    links=True,
):
    """Write a run that is evaluated every second round, and return its ID.

    Accuracy and consensus error grow linearly to the given final values.
    """
    record = run_record(config, status, label)
    store.write_run(root, sweep, record)
    rounds = config["rounds"]
    for first in range(1, (rounds if upto is None else upto) + 1, 2):
        share = (first + 1) / rounds
        more = {"prompts_mean": 4.0 + first, "head_error": 0.5**first}
        rows = [round_row(first), round_row(first + 1, accuracy * share, error * share, **more)]
        store.write_rows(root, sweep, record["run_id"], "rounds", rows)
        clients = [client_row(first + 1, k, accuracy) for k in range(4)]
        store.write_rows(root, sweep, record["run_id"], "clients", clients)
    if links:
        formed = [clusters_row([[0, 1], [2, 3]], score=2.0)]
        store.write_rows(root, sweep, record["run_id"], "clusters", formed)
    return record["run_id"]


def write_sweep(root, sweep="eps", epsilons=(0.001, 0.01, 0.1, 1.0), seeds=(0, 1, 2)):
    """Write a sweep over ε with a reference; return {(ε or label, seed): (accuracy, error)}."""
    rng = np.random.default_rng(0)
    truth = {}
    for seed in seeds:
        for epsilon in epsilons:
            truth[epsilon, seed] = accuracy, error = rng.uniform(0.2, 0.8), rng.uniform(0.5, 2)
            write(root, sweep, config(seed, epsilon=epsilon), accuracy=accuracy, error=error)
        truth[LABEL, seed] = accuracy, error = rng.uniform(0.2, 0.8), rng.uniform(0.5, 2)
        mean = config(seed, method="davg_adam_pt")
        write(root, sweep, mean, label=LABEL, accuracy=accuracy, error=error)
    return truth

"""Helpers that run tiny configurations and return their models as flat vectors."""

import numpy as np

from tests.support import tabular
from tests.support.tiny_run import finish


def start(method="fedavg", **keys):
    """Start a tabular run in which everybody trains. A double underscore stands for a dot."""
    keys = {key.replace("__", "."): value for key, value in keys.items()}
    if method.startswith("fed") and "regime.clients_per_round" not in keys:
        keys = {"regime.participation": 1} | keys
    return tabular.start(tabular.config(method, **keys))


def train(method="fedavg", **keys):
    return finish(start(method, **keys))


def models(run, prefix=""):
    """Return all clients' trained parameters (M, P), or the state stored for them."""
    payload = run.payload()
    names = sorted(name for name in payload if not name.startswith(("kept.", "sent.")))
    rows = [payload[prefix + name].reshape(len(payload[name]), -1) for name in names]
    return np.concatenate(rows, axis=1).astype(np.float64)


def change(method="fedavg", **keys):
    """Return how far each client's model moves, by default in one round."""
    run = start(method, **{"rounds": 1} | keys)
    before = models(run)
    return models(finish(run)) - before


def local_updates(**keys):
    return change(regime__average="none", **keys)


def column(run, name):
    return [row[name] for row in run.tables["rounds"]]

"""A partition of saved sample indices is refused with its cause, and the remedies keep it."""

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.engine.problems import check_partition, partition_data
from tests.support.tabular import config

X = np.random.default_rng(0).normal(size=(100, 2)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
OWNERS = np.arange(100) % 2


class Saved(fs.Data):
    def split(self, labels, clients, rng):
        return [np.flatnonzero(client == OWNERS) for client in range(clients)]


def saved(data=((X, Y), (X[:20] + 1, Y[:20])), **keys):
    return config(clients=2, data=data, **{"data.partition": Saved} | keys)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"data.validation": 0.2}, "data.validation=0.2 .* set data.local_test"),
        ({"data.folds": 5}, "data.folds=5, .* column named client"),
        ({"data.public": 10}, "data.public=10,"),
        ({"data.train_size": 50}, "data.train_size=50,"),
        ({"data": (X, Y)}, "the test set that is drawn"),
    ],
)
def test_the_refusal_names_what_has_removed_samples(keys, cause):
    run = saved(**keys)
    with pytest.raises(fs.ConfigError, match=f"indices outside 0 .* because of {cause}"):
        check_partition(run, run.data.load())


def test_both_remedies_keep_each_clients_samples():
    table = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "client": OWNERS, "label": Y})
    validation = {"data.validation": 0.2}
    by_column = config(clients=2, data=table, **validation | {"data.partition": "natural"})
    for run in (saved(**validation | {"data.local_test": 0.2}), by_column):
        dataset = run.data.load()
        partition, _ = partition_data(run, dataset)
        for client in (0, 1):
            stored_rows = dataset.train.rows[partition[client]]
            assert {*dataset.train.images[0][stored_rows, 0]} <= {*X[client == OWNERS, 0]}

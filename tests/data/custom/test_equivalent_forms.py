"""Half-precision columns and lists of pairs give the same data as plain arrays."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from tests.support.tabular import config

pytestmark = pytest.mark.usefixtures("cache")

X = np.random.default_rng(0).normal(size=(60, 3)).astype(np.float16).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
TRAIN, TEST = (X[:40], Y[:40]), (X[40:], Y[40:])


def contents(data):
    dataset = config(clients=2, data=data).data.load()
    return [
        [array.tolist() for array in next(split.groups(np.arange(len(split))))[1:]]
        + split.labels.tolist()
        for split in (dataset.train, dataset.test)
    ]


def test_half_precision_columns_are_features(tmp_path):
    table = pd.DataFrame(X, columns=["a", "b", "c"]).assign(label=Y)
    table.loc[3, "a"] = np.nan
    table.astype(np.float16).to_parquet(tmp_path / "half.parquet")
    assert contents(pd.read_parquet(tmp_path / "half.parquet")) == contents(table)


@pytest.mark.parametrize(
    "pairs",
    [
        lambda x, y: list(zip(x, y, strict=True)),
        lambda x, y: tuple(zip(torch.tensor(x), torch.tensor(y), strict=True)),
        lambda x, y: [[row, label] for row, label in zip(x.tolist(), y.tolist(), strict=True)],
    ],
)
def test_lists_of_pairs_are_datasets(pairs):
    assert contents(pairs(X, Y)) == contents((X, Y))
    expected = contents((TRAIN, TEST))
    assert contents((pairs(*TRAIN), pairs(*TEST))) == expected
    assert contents({"train": pairs(*TRAIN), "test": TEST}) == expected


def test_samples_with_two_features_are_no_pairs():
    assert contents(([tuple(row) for row in X[:, :2]], list(Y))) == contents((X[:, :2], Y))


def test_other_nested_lists_name_the_supported_forms():
    pairs = list(zip(X, X[:, :2], strict=True))
    with pytest.raises(fs.ConfigError, match=r"parts of different shapes; pass \(samples, labels"):
        config(data=(pairs, pairs))

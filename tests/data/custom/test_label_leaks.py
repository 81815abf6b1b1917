"""The leak check reports a feature if it determines the class, and not conversely."""

import numpy as np
import pandas as pd
import pytest
from sklearn import datasets

from fedscale.data.custom import loading
from fedscale.data.custom.tables.label_leaks import leak_warnings

RNG = np.random.default_rng(0)
ROWS = np.arange(400)
NOISE = RNG.normal(size=400)
FOUR = ROWS % 4
CODES = RNG.integers(12, size=400)
PATIENTS = ROWS // 20


def leaks(features, labels, testing=ROWS % 5 == 0):
    table = np.column_stack(features).astype(float)
    names = [f"x{index}" for index in range(table.shape[1])]
    labels = np.asarray(labels, int)
    return " ".join(leak_warnings(table[~testing], labels[~testing], table[testing], names))


@pytest.mark.parametrize(
    ("feature", "labels"),
    [
        pytest.param(7 * FOUR, FOUR, id="copy"),
        pytest.param(ROWS, ROWS // 200, id="sorted ID"),
        pytest.param(-ROWS, ROWS >= 380, id="sorted ID, rare class"),
        pytest.param(ROWS, ROWS // 100 % 2, id="ID sorted within two sites"),
        pytest.param(FOUR + RNG.random(400), FOUR, id="binned score"),
        pytest.param(CODES, CODES % 3, id="finer code"),
    ],
)
def test_a_feature_that_determines_the_class_is_reported(feature, labels):
    assert leaks([NOISE, feature], labels).startswith("x1 alone determines the class")


@pytest.mark.parametrize(
    ("features", "labels"),
    [
        pytest.param([FOUR // 2], FOUR, id="symptom"),
        pytest.param([FOUR // 2, FOUR % 2], FOUR, id="two symptoms"),
        pytest.param([FOUR == 0], FOUR, id="symptom of one class"),
        pytest.param([ROWS], RNG.permutation(FOUR), id="shuffled ID"),
        pytest.param([FOUR % 2 + 0.25 * NOISE], FOUR % 2, id="strong feature"),
        pytest.param([*RNG.normal(size=(500, 400))], ROWS == 1, id="one positive"),
        pytest.param([NOISE[ROWS // 4]], FOUR[ROWS // 4], id="duplicates"),
        pytest.param([np.where(ROWS < 200, NOISE, NOISE[PATIENTS])], ROWS // 200, id="oversampled"),
        pytest.param([ROWS], 0 * ROWS, id="one class"),
    ],
)
def test_other_features_are_not_reported(features, labels):
    assert not leaks(features, labels)


def test_a_patients_constant_is_no_leak_if_other_patients_are_tested():
    assert not leaks([NOISE[PATIENTS]], PATIENTS % 2, testing=PATIENTS < 4)


@pytest.mark.parametrize("first", [0, 1])
def test_a_one_hot_copy_of_the_label_is_reported(first):
    indicators = [label == FOUR for label in range(first, 4)]
    assert "together determine the class" in leaks([NOISE, *indicators], FOUR)


@pytest.mark.usefixtures("cache")
def test_a_categorical_column_is_reported_as_a_whole():
    table = pd.DataFrame({"noise": NOISE, "ward": [f"w{c}" for c in CODES], "label": CODES % 3})
    metadata = loading.inspect_dataset(loading.register_dataset(table))
    assert "ward alone determines the class" in " ".join(metadata.warnings)


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "digits"])
def test_real_tables_raise_no_alarm(name):
    x, y = getattr(datasets, f"load_{name}")(return_X_y=True)
    assert not leaks(x.T, y, testing=np.arange(len(y)) % 5 == 0)

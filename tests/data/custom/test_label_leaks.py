"""Row numbers and copies of the label are left out of a table, and measurements stay."""

import json

import numpy as np
import pandas as pd
import pytest
from sklearn import datasets

from fedscale.data.custom import loading
from fedscale.data.custom.table import BadDataError

pytestmark = pytest.mark.usefixtures("cache")
RNG = np.random.default_rng(0)
ROWS = np.arange(400)
NOISE = RNG.normal(size=400)
FOUR = ROWS % 4
CODES = RNG.integers(12, size=400)
NUMBERS = np.sort(RNG.choice(10**6, 400, replace=False))
SHUFFLED = RNG.permutation(400)
TARGET = RNG.random(400) + 1


def read(data, **options):
    return loading.inspect_dataset(loading.register_dataset(data), loading.ReadOptions(**options))


def used(metadata):
    return [column["name"] for column in json.loads(metadata.preprocessing)["columns"]]


def table(features, labels):
    columns = {f"x{index}": values for index, values in enumerate(features)}
    return pd.DataFrame({"noise": NOISE, **columns, "label": labels})


@pytest.mark.parametrize(
    ("features", "labels"),
    [
        pytest.param([7 * FOUR], FOUR, id="copy"),
        pytest.param([np.array([*"abcd"])[FOUR]], FOUR, id="names of the classes"),
        pytest.param([np.where(ROWS % 7, FOUR, np.nan)], FOUR, id="copy with empty cells"),
        pytest.param([np.where(ROWS % 2, "yes", None)], ROWS % 2, id="filled for one class"),
        pytest.param([label == FOUR for label in range(4)], FOUR, id="one-hot"),
        pytest.param([label == FOUR for label in range(1, 4)], FOUR, id="dummies"),
        pytest.param([3 * TARGET - 1], TARGET, id="target in other units"),
        pytest.param([np.log(TARGET)], TARGET, id="logarithm of the target"),
    ],
)
def test_a_column_that_reveals_the_label_is_left_out_unless_it_is_kept(features, labels):
    rows = table(features, labels)
    metadata = read(rows)
    assert used(metadata) == ["noise"] and not metadata.warnings
    assert sum("x0" in note and "data.keep_columns" in note for note in metadata.notes) == 1
    assert "x0" in used(read(rows, keep_columns="x0"))
    assert used(read((rows[ROWS % 5 > 0], rows[::5]))) == ["noise"]


@pytest.mark.parametrize(
    ("features", "labels"),
    [
        pytest.param([FOUR + RNG.random(400)], FOUR, id="binned score"),
        pytest.param([CODES], CODES % 3, id="finer code"),
        pytest.param([ROWS // 7], (ROWS // 7 > 30) * 1, id="table sorted by age"),
        pytest.param([FOUR // 2, FOUR % 2], FOUR, id="two symptoms"),
        pytest.param([FOUR == 0], FOUR, id="symptom of one class"),
        pytest.param([NUMBERS], np.sort(TARGET) + 0.1 * NOISE, id="table sorted by population"),
        pytest.param([NUMBERS], RNG.permutation(FOUR), id="unrelated ID"),
        pytest.param([TARGET + 0.01 * NOISE], TARGET, id="strong feature"),
        pytest.param([*RNG.normal(size=(50, 400))], (ROWS < 2) * 1, id="two positives"),
    ],
)
def test_other_features_stay(features, labels):
    metadata = read(table(features, labels))
    assert len(used(metadata)) == 1 + len(features) and not metadata.warnings
    assert not metadata._column_question


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "digits"])
@pytest.mark.parametrize("classes", [2, 10])
def test_real_tables_keep_every_column_and_their_plain_split(name, classes):
    rows = getattr(datasets, f"load_{name}")(as_frame=True).frame
    rows = rows[rows.target < classes].reset_index(drop=True)
    metadata = read(rows)
    assert used(metadata) == list(rows.columns[:-1])
    assert not metadata._identity_names and "label" not in " ".join(metadata.warnings)


@pytest.mark.parametrize(
    ("numbers", "labels"),
    [
        pytest.param(NUMBERS, ROWS // 200, id="sorted"),
        pytest.param(NUMBERS[SHUFFLED], SHUFFLED // 200, id="shuffled rows"),
        pytest.param(-NUMBERS, (ROWS >= 380) * 1, id="rare class"),
        pytest.param(NUMBERS, ROWS // 100 % 2, id="sorted within two sites"),
        pytest.param(ROWS + ROWS // 2, np.sort(TARGET) + 0.1 * NOISE[::-1], id="counter with gaps"),
    ],
)
def test_distinct_integers_that_reveal_the_label_need_a_name_or_a_setting(numbers, labels):
    rows = table([numbers], labels)
    assert "data.keep_columns=x0" in read(rows)._column_question
    assert not read(rows, keep_columns="x0")._column_question
    named = read(rows.rename(columns={"x0": "accession"}))
    assert used(named) == ["noise"] and not named._column_question


def test_a_copy_of_the_label_beside_mere_noise_may_be_the_only_feature():
    rows = table([3 * TARGET], TARGET)
    assert "data.exclude_columns=x0" in read(rows)._column_question
    assert not read(rows.assign(noise=TARGET + NOISE / 5))._column_question
    assert not read(rows.rename(columns={"x0": "label_in_feet"}))._column_question


@pytest.mark.parametrize("name", ["NO", "index", "row", "pipe ID"])
def test_an_everyday_name_makes_an_id_only_of_a_counter(name):
    for values, is_feature in [(TARGET, True), (CODES, name != "pipe ID"), (2 * ROWS, False)]:
        rows = table([], FOUR[SHUFFLED]).assign(**{name: values})
        assert (name in used(read(rows))) == is_feature


def test_texts_are_not_replaced_by_the_names_of_their_classes():
    texts = [f"review number {row} of this product" for row in ROWS]
    rows = pd.DataFrame({"text": texts, "label_text": np.array([*"abcd"])[FOUR], "label": FOUR})
    assert read(rows).texts
    with pytest.raises(BadDataError, match=r"a copy of the label.*data\.keep_columns"):
        read(rows.drop(columns="text"))


def test_an_array_keeps_its_shape_and_is_reported():
    metadata = read((np.column_stack([NOISE, FOUR]), FOUR))
    assert metadata.shape == (2,) and "copy among the inputs (feature 2)" in metadata.warnings[0]

"""A loaded model encodes raw samples exactly as they were encoded for training."""

from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from scipy import sparse
from torch.utils.data import DataLoader, TensorDataset

import fedscale as fs
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert

pytestmark = pytest.mark.usefixtures("cache")

RNG = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {
        "id": range(60),
        "job": RNG.choice(["baker", "clerk", "007"], 60),
        "age": np.where(np.arange(60) % 7, RNG.integers(160, 560, 60) / 8, np.nan),
        "visit": pd.date_range("2024-03-01", periods=60).strftime("%d/%m/%Y"),
        "smoker": RNG.random(60) > 0.5,
        "label": np.arange(60) % 2,
    }
)
INPUTS = TABLE.drop(columns="label")


def fitted(source, **options):
    """Return a dataset's preprocessor and its converted samples."""
    data = convert(source, **options)
    description = {
        "kinds": [["int64" if data.metadata.texts else data.metadata.dtype, data.metadata.shape]],
        "black_white": data.metadata.black_white,
        "preprocessing": data.metadata.preprocessing,
        "side": options.get("side"),
    }
    return Preprocessor(description), data.items


def test_table_encoding_matches_pandas():
    preprocess, _ = fitted((TABLE[:40], TABLE[40:]))
    age = TABLE["age"].fillna(TABLE["age"][:40].mean())
    expected = np.column_stack([pd.get_dummies(TABLE["job"]), age, range(60), TABLE["smoker"]])
    assert np.allclose(preprocess(TABLE), expected)


def test_tables_in_every_form():
    preprocess, expected = fitted(TABLE)
    INPUTS.to_parquet("new.parquet")
    INPUTS.to_csv("new.csv", sep=";", decimal=",")
    TABLE.assign(label=[0] * 55 + [None] * 5).to_csv("partly_labelled.csv")
    for form in (
        INPUTS.iloc[:, ::-1],
        INPUTS.astype({"job": "category"}),
        INPUTS.to_numpy(),
        INPUTS.to_dict("records"),
        INPUTS.to_dict("list"),
        datasets.Dataset.from_pandas(TABLE),
        Path("new.parquet"),
        "new.csv",
        "partly_labelled.csv",
        expected,
        sparse.csr_matrix(expected),
    ):
        assert np.array_equal(preprocess(form), expected)


def test_single_rows_use_the_formats_of_the_training_file():
    TABLE.to_csv("t.csv", sep=";", decimal=",", index=False)
    preprocess, expected = fitted("t.csv")
    for row in range(15):
        INPUTS[row : row + 1].to_csv("row.csv", sep=";", decimal=",", index=False)
        for form in ("row.csv", INPUTS[row : row + 1]):
            assert np.array_equal(preprocess(form), expected[row : row + 1])


def test_headerless_columns_are_matched_by_position():
    table = TABLE[["label", "age"]].assign(size=np.arange(60) / 4)[1:]
    table.to_csv("t.csv", header=False, index=False)
    preprocess, expected = fitted("t.csv", label="1")
    raw = pd.read_csv("t.csv", header=None)
    for form in ("t.csv", raw, raw.drop(columns=0), raw.to_numpy()[:, 1:]):
        assert np.array_equal(preprocess(form), expected)


def test_unseen_categories_and_invalid_tables(caplog):
    preprocess, _ = fitted(TABLE)
    assert not preprocess(TABLE.assign(job="pilot"))[:, :3].any() and "pilot" in caplog.text
    for samples, message in (
        (TABLE.drop(columns="age"), "lacks column age"),
        (TABLE.assign(age="old"), "column age must contain numbers"),
        (TABLE.assign(visit=3), "column visit must contain dates"),
        (TABLE[:0], "no rows"),
        (np.zeros((2, 9)), "trained on 6 features"),
        ("missing.csv", "no such file"),
    ):
        with pytest.raises(BadDataError, match=message):
            preprocess(samples)


@pytest.mark.slow_except("png-255-0")
@pytest.mark.parametrize("side", [0, 8])
@pytest.mark.parametrize("extension, limit", [("png", 255), ("jpg", 255), ("png", 4095)])
def test_images_are_decoded_and_resized_as_in_training(side, extension, limit):
    paths = [Path(f"photos/{index // 5}/{index}.{extension}") for index in range(10)]
    for index, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        shape = (40, 64) if index else (70, 50)
        Image.fromarray(RNG.integers(limit, size=shape, dtype=np.min_scalar_type(limit))).save(path)
    preprocess, expected = fitted("photos", side=side)
    for form in ("photos", paths, [*map(str, paths)], [*map(Image.open, paths)]):
        assert np.array_equal(preprocess(form), expected)
    if extension == "png":
        assert np.array_equal(preprocess(np.asarray(Image.open(paths[0]))[None]), expected[:1])


def test_datasets_tokens_and_texts():
    tensors = TensorDataset(torch.tensor(RNG.normal(size=(20, 3))), torch.arange(20) % 2)
    preprocess, expected = fitted(tensors)
    for form in (tensors, DataLoader(tensors, 8), TensorDataset(tensors.tensors[0])):
        assert np.array_equal(preprocess(form), expected)
    table = pd.DataFrame({"tokens": [[3] * n for n in range(1, 21)], "label": [0, 1] * 10})
    preprocess, expected = fitted(table)
    for form in (table[:3], [*table["tokens"][:3]]):
        assert np.array_equal(preprocess(form), expected[:3])
    table = pd.DataFrame({"body": [f"text {n}" for n in range(20)], "label": [0, 1] * 10})
    assert fitted(table)[0](table, list) == [*table["body"]]


def test_saved_model_reproduces_the_test_accuracy_from_a_raw_table():
    table = TABLE.assign(label=(TABLE["job"] == "clerk").astype(int))
    keys = {"backbone.name": "mlp", "data.clients": 1, "rounds": 5, "local.epochs": 10}
    run = fs.run(fs.preset("fedavg", data=(table[:40], table[40:]), **keys))
    fs.save_model(run, "model.safetensors")
    predicted = fs.load_model("model.safetensors")(INPUTS[40:]).argmax(1).numpy()
    accuracy = (predicted == table["label"][40:]).mean()
    assert accuracy == pytest.approx(run.summary["accuracy_mean"]) and accuracy > 0.8

"""Every way to state a validation set, and to choose columns, gives the same data."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import TensorDataset

import fedscale as fs
from fedscale.cli.data_show import show_partition
from fedscale.data.custom import loading
from fedscale.data.custom.tables import table_files

pytestmark = pytest.mark.usefixtures("cache")
RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(RNG.normal(size=(96, 3)).round(3), columns=["a", "b", "c"]).assign(
    label=RNG.integers(0, 2, 96), split=["train"] * 60 + ["val"] * 16 + ["test"] * 20
)
PARTS = {name: ROWS[ROWS.split == name].drop(columns="split") for name in ("train", "val", "test")}
ARRAYS = {
    name: (rows[["a", "b", "c"]].to_numpy(), rows.label.to_numpy()) for name, rows in PARTS.items()
}
NAMED = {f"{role}_{name}": pair[role == "y"] for name, pair in ARRAYS.items() for role in "xy"}
USE = {"data.use_validation": True}
STOPPING = {"early_stopping.patience": 0}
TUNING = {"data.validation": 0.2}


def config(keys):
    usual = {"backbone.name": "linear", "data.partition": "iid", "data.clients": 2, "rounds": 2}
    return fs.preset("fedavg", cpus_per_worker=1, **usual | {"regime.participation": 1} | keys)


def halves(rows):
    return rows[: len(rows) // 2], rows[len(rows) // 2 :]


def forms():
    Path("parts").mkdir()
    for name, rows in PARTS.items():
        rows.to_csv(f"parts/{name}.csv", index=False)
    shutil.make_archive("parts", "zip", "parts")
    ROWS.to_csv("all.csv", index=False)
    np.savez("all.npz", **NAMED)
    north, south = zip(*map(halves, PARTS.values()), strict=True)
    return [
        {"data.name": "parts", "data.layout": "{split}.csv"},
        *({"data.name": name} | USE for name in ("parts", "parts.zip", "all.csv", "all.npz")),
        *({"data": data} | USE for data in (ROWS, PARTS, ARRAYS, NAMED)),
        {"data": tuple(ARRAYS.values())},
        {"data": tuple(ROWS[ROWS.split == name] for name in PARTS)},
        {"data": tuple(TensorDataset(*map(torch.tensor, pair)) for pair in ARRAYS.values())},
        {"data": {"north": north, "south": south}},
        {"data": tuple(list(halves(rows)) for rows in PARTS.values())},
        {
            "data": {
                "north": ROWS.loc[pd.concat(north).index],
                "south": ROWS.loc[pd.concat(south).index],
            }
        }
        | USE,
    ]


def inputs(split):
    return next(split.groups(np.arange(len(split))))[1]


def assert_holds(split, name):
    x, y = ARRAYS[name]
    np.testing.assert_array_equal(inputs(split), x.astype(np.float32))
    np.testing.assert_array_equal(split.labels, y)


def test_all_forms_give_the_same_three_splits():
    for keys in forms():
        run = config(keys)
        trial = run.replace(TUNING).data.load()
        assert_holds(trial.train, "train")
        assert_holds(trial.test, "val")
        assert_holds(run.data.load().test, "test")
        assert not run.data.dataset_metadata.warnings


def labels_of_kind(kind, rng):
    return {
        "classes": rng.integers(0, 2, 34),
        "numbers": rng.normal(size=34).astype(np.float32),
        "several numbers": rng.normal(size=(34, 2)).astype(np.float32),
        "indicators": rng.integers(0, 2, (34, 3)),
        "masks": (rng.random((34, 8, 8)) < 0.2).astype(np.uint8),
    }[kind]


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize("kind", ["classes", "numbers", "several numbers", "indicators", "masks"])
def test_each_split_keeps_its_samples_with_every_kind_of_label(kind, in_file):
    rng = np.random.default_rng(0)
    images, labels = rng.integers(0, 256, (34, 8, 8, 3), np.uint8), labels_of_kind(kind, rng)
    rows = {"train": slice(20), "val": slice(20, 26), "test": slice(26, 34)}
    arrays = {f"x_{name}": images[part] for name, part in rows.items()}
    arrays |= {f"y_{name}": labels[part] for name, part in rows.items()}
    np.savez("all.npz", **arrays)
    name = "all.npz" if in_file else loading.register_dataset(arrays)
    options = loading.ReadOptions(amounts="numbers" in kind, use_validation=True, validation=True)
    metadata = loading.inspect_dataset(name, options)
    dataset = loading.load(name, metadata.sha256, options)
    trial = dataset.validating(0.2)
    splits = {"train": trial.train, "val": trial.test, "test": dataset.test}
    for name, split in splits.items():
        np.testing.assert_array_equal(split.images[0][split.rows], images[rows[name]])
        actual = split.labels if kind == "classes" else split.targets
        np.testing.assert_array_equal(np.squeeze(actual), labels[rows[name]])


def test_runs_that_validated_on_test_masks_are_not_reused():
    masks = np.zeros((6, 8, 8), np.uint8)
    masks[:, :3, :3] = 1
    images = np.random.default_rng(0).integers(0, 256, (3, 6, 8, 8, 3), np.uint8)
    arrays = {f"x_{name}": part for name, part in zip(PARTS, images, strict=True)}
    np.savez("all.npz", **arrays, **{f"y_{name}": masks for name in PARTS})
    options = loading.ReadOptions(use_validation=True)
    without_validation = loading.inspect_dataset("all.npz", options)
    with_validation = loading.inspect_dataset("all.npz", options._replace(validation=True))
    released = "f2bc256a3061"  # Release 0.11 gave this hash to both readings.
    assert without_validation.sha256.startswith(released)
    assert not any(sha.startswith(released) for sha in with_validation._hashes)


@pytest.mark.slow
def test_all_forms_give_the_same_weights_and_validation_scores():
    first, *others = (fs.run(config(keys | STOPPING)) for keys in forms())
    assert first.client_stats["samples"].sum() == 60
    for run in others:
        np.testing.assert_array_equal(run.payload["head.weight"], first.payload["head.weight"])
        assert run.rounds["validation_value"].equals(first.rounds["validation_value"])


@pytest.mark.slow
def test_hugging_face_splits():
    import datasets

    splits = {
        name: datasets.Dataset.from_dict(rows.to_dict("list")) for name, rows in PARTS.items()
    }
    datasets.DatasetDict(splits).save_to_disk("saved")
    for keys in ({"data": splits}, {"data": tuple(splits.values())}, {"data.name": "hf:saved"}):
        assert_holds(config(keys | USE | TUNING).data.load().test, "val")


def test_one_reading_parses_each_file_once(monkeypatch):
    run = config(forms()[0])
    read, paths = table_files.read_table, []
    monkeypatch.setattr(
        table_files, "read_table", lambda *args: paths.append(args[0]) or read(*args)
    )
    run.replace(TUNING)
    assert len(paths) == 3


def test_without_the_setting_a_validation_set_changes_nothing(caplog):
    pair = config({"data": (ARRAYS["train"], ARRAYS["test"])} | TUNING)
    assert config({"data": ARRAYS} | TUNING).run_id == pair.run_id
    assert "data.use_validation=true" in caplog.text
    with pytest.raises(fs.ConfigError, match="both a validation and a test set"):
        pair.replace(USE)


def test_objects_that_differ_only_in_their_validation_set_stay_apart():
    train, (x, y), test = ARRAYS.values()
    first, second = (config({"data": (train, (x + shift, y), test)}) for shift in (0, 1))
    assert first.replace(TUNING).run_id != second.replace(TUNING).run_id
    assert_holds(first.replace(TUNING).data.load().test, "val")


def test_errors_name_the_validation_set():
    train, validation, test = PARTS.values()
    for rows in (validation.drop(columns="b"), validation.assign(label=2)):
        with pytest.raises(fs.ConfigError, match="the validation set"):
            config({"data": (train, rows, test)} | TUNING)


VISITS = ROWS.drop(columns="split").rename(columns={"label": "outcome"})
VISITS = VISITS.assign(ward_id=RNG.integers(1, 5, 96), user=RNG.integers(0, 3, 96))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, "a, b, c;"),
        ({"data.keep_columns": "Ward ID"}, "a, b, c, ward_id;"),
        ({"data.exclude_columns": ["a", "c"], "data.client": "none"}, "b, user;"),
        ({"data.group_by": "a"}, "b, c;"),
    ],
)
def test_a_data_frame_takes_the_column_settings_of_its_file(keys, expected):
    VISITS.to_csv("visits.csv", index=False)
    keys = keys | {"data.label": "outcome"}
    file, frame = (
        config(data | keys).data for data in ({"data.name": "visits.csv"}, {"data": VISITS})
    )
    assert f"used: {expected}" in frame.dataset_metadata.about
    np.testing.assert_array_equal(inputs(file.load().test), inputs(frame.load().test))


def test_an_excluded_column_is_never_parsed():
    odd = PARTS["train"].assign(tags=[[1, 2]] * 60, size=np.inf, hospital=None)
    keys = {"data": (odd, PARTS["test"]), "data.exclude_columns": "tags+size+hospital"}
    assert_holds(config(keys).data.load().train, "train")


@pytest.mark.parametrize("key", ["label", "group_by", "keep_columns", "exclude_columns"])
def test_an_unknown_column_is_refused(key):
    with pytest.raises(fs.ConfigError, match=f"data.{key}=a.d: no column matches 'd'; choose"):
        config({"data": ROWS, f"data.{key}": "a+d"})
    for data in ({"data": ARRAYS}, {"data.name": "fashion"}):
        with pytest.raises(fs.ConfigError, match=f"data.{key}=a: "):
            config(data | {f"data.{key}": "a"})


@pytest.mark.slow
def test_data_show_takes_the_task(capsys):
    PARTS["train"].assign(label=3 * np.arange(60)).to_csv("prices.csv", index=False)
    with pytest.raises(fs.ConfigError, match=r"task\.name=regression"):
        show_partition("prices.csv", ["data.clients=2"], 0, None)
    show_partition("prices.csv", ["data.clients=2", "task.name=regression"], 0, None)
    assert "bins of the regression target" in capsys.readouterr().out

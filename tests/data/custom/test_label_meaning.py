"""Labels are read as they are meant, and doubtful ones are refused."""

import tracemalloc

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_diabetes

import fedscale as fs
from fedscale.data.custom.labels import encode_clients, encode_labels
from fedscale.data.custom.python.objects import to_array

LINEAR = {"backbone.name": "linear", "data.clients": 2}


def with_features(labels):
    return np.random.default_rng(0).normal(size=(len(labels), 3)), np.asarray(labels)


@pytest.mark.parametrize("long", ["some text." * 1000, b"some text." * 1000], ids=type)
def test_a_long_label_does_not_widen_the_others(long):
    short = [f"class {row % 1000}" for row in range(5000)]
    labels = np.array([*(map(str.encode, short) if type(long) is bytes else short), long], object)
    tracemalloc.start()
    encoded = encode_labels(labels, None)
    encode_clients(labels, None)
    to_array([*short, "some text." * 1000])
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 10e6  # Padding only the distinct labels would take 40 MB.
    assert encoded.names[encoded.numbers[-1]] == "some text." * 1000
    assert all(len(note) < 300 for note in encoded.notes)


def test_spellings_of_a_label_are_one_class():
    labels = np.array(["yes", "Yes", "yes", "NOT sure", "not_sure", "not_sure"])
    encoded = encode_labels(labels, np.array(["YES"]))
    assert encoded.names == ("not_sure", "yes")
    assert encoded.numbers.tolist() == [1, 1, 1, 0, 0, 0, 1]
    assert "data.exact_labels=true" in encoded.notes[0]
    assert encoded.revision


@pytest.mark.parametrize(
    "names", [["A", "a", "b"], ["AA", "Aa", "aa"], ["CM7", "Cm7"], ["A", "A+", "A-"]]
)
def test_letters_and_signs_stay_apart(names):
    encoded = encode_labels(np.array(names * 2), None)
    assert (encoded.names, encoded.notes, encoded.revision) == (tuple(names), (), 0)


@pytest.mark.parametrize(
    ("counts", "is_clear"),
    [
        ({"cat": 60, "Cat": 2, "dog": 40}, True),
        ({"Y": 20, "y": 20, "N": 20, "n": 20}, True),
        ({"CM7": 30, "Cm7": 30, "G": 30}, False),
        ({"CM7": 5, "Cm7": 100, "G": 8}, False),
        ({"NO": 30, "No": 30, "CO": 30}, False),
    ],
)
def test_labels_that_differ_in_case_are_merged_only_if_that_is_clear(counts, is_clear):
    keys = LINEAR | {"data": with_features(np.repeat([*counts], [*counts.values()]))}
    if not is_clear:
        with pytest.raises(fs.ConfigError, match=r"exact_labels=true .*merge_labels=true"):
            fs.preset("fedavg", **keys)
        keys["data.merge_labels"] = True
    merged = fs.preset("fedavg", **keys).replace({"data.clients": 3})
    assert len(merged.data.dataset_metadata.classes) == 2
    exact = merged.replace({"data.exact_labels": True, "data.merge_labels": False})
    assert len(exact.data.dataset_metadata.classes) == len(counts)


def test_integer_targets_need_a_task():
    data = load_diabetes(return_X_y=True)
    with pytest.raises(fs.ConfigError, match=r"task.name=regression or task.name=classification"):
        fs.preset("fedavg", data=data, **LINEAR)
    regression = fs.preset("fedavg", data=data, **LINEAR, **{"task.name": "regression"})
    assert regression.data.labels_are == "numbers"
    classes = fs.preset("fedavg", data=data, **LINEAR, **{"task.name": "classification"})
    assert len(classes.replace({"data.clients": 3}).data.dataset_metadata.classes) == 214


@pytest.mark.parametrize(
    "labels", [np.repeat(np.arange(18, 80), 6), np.repeat(["0.5", "1.5", "2.25"], 10)]
)
def test_ages_and_numbers_in_strings_need_a_task(labels):
    with pytest.raises(fs.ConfigError, match="may be quantities or classes"):
        fs.preset("fedavg", data=with_features(labels), **LINEAR)


@pytest.mark.parametrize(
    "labels",
    [
        np.repeat(np.arange(40), 10),
        np.repeat(np.arange(3, 10), 10),
        np.repeat(["007", "008"], 10),
        np.repeat(np.arange(150), 25),
    ],
)
def test_numbered_classes_need_no_task(labels):
    config = fs.preset("fedavg", data=with_features(labels), **LINEAR)
    assert len(config.data.dataset_metadata.classes) == len(set(labels))
    assert not config.data.dataset_metadata.warnings


def test_exact_labels_keeps_spellings_apart(tmp_path):
    features, labels = with_features(["yes", "Yes", "no"] * 10)
    table = pd.DataFrame(features).add_prefix("f").assign(label=labels)
    table.to_csv(tmp_path / "a.csv", index=False)
    merged = fs.preset("fedavg", **LINEAR, **{"data.name": str(tmp_path / "a.csv")})
    exact = merged.replace({"data.exact_labels": True})
    assert len(merged.data.dataset_metadata.classes) == 2
    assert exact.data.dataset_metadata.classes == ("Yes", "no", "yes")
    assert not merged.data.dataset_metadata.warnings
    assert merged.data.sha256 != exact.data.sha256


def coordinates(columns):
    return pd.DataFrame(np.random.default_rng(0).normal(size=(40, 3)), columns=[*columns])


def test_a_coordinate_is_not_taken_for_the_label(tmp_path):
    table = coordinates("xyz").assign(activity=["sit", "walk"] * 20)
    table.to_csv(tmp_path / "a.csv", index=False)
    for source in ({"data": table}, {"data.name": str(tmp_path / "a.csv")}):
        with pytest.raises(fs.ConfigError, match=r"data.label=y, .* data.label=activity"):
            fs.preset("fedavg", **source, **LINEAR)
        for label, kind in (("activity", "classes"), ("y", "numbers")):
            config = fs.preset("fedavg", **source, **LINEAR, **{"data.label": label})
            assert config.data.labels_are == kind


@pytest.mark.parametrize("columns", ["xzy", "yab", "xyw"])
def test_an_ordinary_column_y_is_the_label(columns):
    metadata = fs.preset("fedavg", data=coordinates(columns), **LINEAR).data.dataset_metadata
    assert "labels in column y are not integers" in metadata.notes[0]

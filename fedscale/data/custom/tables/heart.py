"""Read the four hospitals of UCI Heart Disease with FLamby's features and splits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np

from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.table import BadDataError, RawSplit


def read(files: Sequence[File], pooled: bool = False) -> tuple[RawSplit, RawSplit]:
    """Read the files processed.HOSPITAL.data as a training and a test set.

    The training set is standardized per hospital, or jointly if `pooled` is true. The test set is
    always standardized with the statistics of the whole training set.
    """
    x, x_test, y, y_test = zip(*(_split_hospital(file.path) for file in files), strict=True)
    reference = np.concatenate(x)
    train = [_standardize(hospital, reference if pooled else hospital) for hospital in x]
    test = [_standardize(hospital, reference) for hospital in x_test]
    return _join(files, train, y), _join(files, test, y_test)


def read_unsplit(files: Sequence[File]) -> tuple[RawSplit, None]:
    """Read all patients with unscaled features, which each fold then standardizes itself."""
    x, y = zip(*(_read_hospital(file.path) for file in files), strict=True)
    return _join(files, [hospital.astype(np.float32) for hospital in x], y), None


def _join(
    files: Sequence[File], features: Sequence[np.ndarray], labels: Sequence[np.ndarray]
) -> RawSplit:
    names = [file.name.split(".")[1] for file in files]
    clients = np.repeat(names, list(map(len, labels)))
    return RawSplit(np.concatenate(features), np.concatenate(labels), clients)


def _read_hospital(path: str) -> tuple[np.ndarray, np.ndarray]:
    """Return a hospital's features and labels."""
    import pandas as pd

    with _reporting_damage(path):
        table = pd.read_csv(path, header=None, na_values="?", dtype=float)
        if table.shape[1] != 14:
            raise ValueError(f"it has {table.shape[1]} columns instead of 14")
        # FLamby drops the columns slope, ca and thal, which most patients lack.
        rows = table.drop(columns=[10, 11, 12]).dropna().to_numpy()
        # The two categorical columns become one-hot features without their first category.
        chest_pain = rows[:, [2]] == (2, 3, 4)
        ecg = rows[:, [6]] == (1, 2)
        # The others are age, sex, blood pressure, cholesterol, blood sugar, maximum heart rate,
        # exercise-induced angina and ST depression.
        x = np.hstack([rows[:, [0, 1, 3, 4, 5, 7, 8, 9]], chest_pain, ecg])
        y = (rows[:, -1] > 0).astype(np.int64)  # The diagnosis is 0 for healthy patients.
    return x, y


def _split_hospital(path: str) -> list[np.ndarray]:
    """Return a hospital's training features, test features, training labels and test labels."""
    from sklearn.model_selection import train_test_split

    x, y = _read_hospital(path)
    with _reporting_damage(path):
        strata = y if np.bincount(y).min() > 2 else None  # Switzerland has one healthy patient.
        # The fraction and the seed are FLamby's.
        return list(train_test_split(x, y, train_size=0.66, random_state=43, stratify=strata))


@contextmanager
def _reporting_damage(path: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise BadDataError(f"{path} is damaged ({error}); replace it with UCI's file") from None


def _standardize(x: np.ndarray, reference: np.ndarray) -> np.ndarray:
    return ((x - reference.mean(0)) / (reference.std(0, ddof=1) + 1e-9)).astype(np.float32)

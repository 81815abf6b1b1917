"""Prepare the data of the `flamby_heart` sweep: `python -m analysis.flamby_heart FOLDER`.

FOLDER holds the four `processed.*.data` files of the UCI Heart Disease dataset (Janosi, Steinbrunn,
Pfisterer and Detrano; CC BY 4.0). Features and splits follow github.com/owkin/FLamby.
"""

import argparse
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.model_selection import train_test_split

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")


def read_hospital(path: Path) -> list[np.ndarray]:
    """Return a hospital's training features, test features, training labels and test labels."""
    table = pd.read_csv(path, header=None, na_values="?", dtype=float)
    if table.shape[1] != 14:
        raise ValueError(f"{path} has {table.shape[1]} columns instead of 14")
    rows = table.drop(columns=[10, 11, 12]).dropna().to_numpy()
    chest_pain, ecg = rows[:, [2]] == (2, 3, 4), rows[:, [6]] == (1, 2)
    x = np.hstack([rows[:, [0, 1, 3, 4, 5, 7, 8, 9]], chest_pain, ecg])
    y = (rows[:, -1] > 0).astype(np.int64)
    strata = y if np.bincount(y).min() > 2 else None  # Switzerland has one healthy patient.
    return train_test_split(x, y, train_size=0.66, random_state=43, stratify=strata)


def _standardize(x: np.ndarray, reference: np.ndarray) -> np.ndarray:
    return ((x - reference.mean(0)) / (reference.std(0, ddof=1) + 1e-9)).astype(np.float32)


def prepare(folder: Path) -> None:
    """Write heart.npz and heart_pooled.npz to the working directory.

    Their training sets are standardized per hospital and jointly, respectively. Both have the
    pooled test set, standardized with the pooled training statistics.
    """
    hospitals = [read_hospital(folder / f"processed.{name}.data") for name in HOSPITALS]
    x, x_test, y, y_test = zip(*hospitals, strict=True)
    pooled = np.concatenate(x)
    separate = np.concatenate([_standardize(each, each) for each in x])
    for name, train in (("heart", separate), ("heart_pooled", _standardize(pooled, pooled))):
        np.savez(
            name,
            x=train,
            y=np.concatenate(y),
            client=np.repeat(range(4), [*map(len, y)]),
            x_test=_standardize(np.concatenate(x_test), pooled),
            y_test=np.concatenate(y_test),
            client_test=np.repeat(range(4), [*map(len, y_test)]),
        )
        print(f"wrote {name}.npz: {len(train)} training and {sum(map(len, y_test))} test patients")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="folder with the processed.*.data files")
    try:
        prepare(parser.parse_args().folder)
    except (OSError, ValueError) as error:
        parser.exit(2, f"error: {error}; pass the folder with UCI's four processed.*.data files\n")

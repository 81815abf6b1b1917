"""Prepare the data of the `flamby_heart` sweep: `python -m analysis.flamby_heart FOLDER`.

FOLDER holds the four `processed.*.data` files of the UCI Heart Disease dataset (Janosi, Steinbrunn,
Pfisterer and Detrano; CC BY 4.0). Features and splits follow github.com/owkin/FLamby.
"""

import argparse
from pathlib import Path

import numpy as np

from analysis.common import heart_arrays


def prepare(folder: Path) -> None:
    """Write heart.npz and heart_pooled.npz to the working directory.

    Their training sets are standardized per hospital and jointly, respectively. Both have the
    pooled test set, standardized with the pooled training statistics.
    """
    for name, pooled in (("heart", False), ("heart_pooled", True)):
        arrays = heart_arrays(folder, pooled=pooled)
        np.savez(name, **arrays)
        num_train = len(arrays["client"])
        num_test = len(arrays["client_test"])
        print(f"wrote {name}.npz: {num_train} training and {num_test} test patients")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="folder with the processed.*.data files")
    try:
        prepare(parser.parse_args().folder)
    except (OSError, ValueError) as error:
        parser.exit(2, f"error: {error}; pass the folder with UCI's four processed.*.data files\n")

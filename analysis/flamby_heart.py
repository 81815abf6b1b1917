"""Prepare the data of the `flamby_heart` sweep: `python -m analysis.flamby_heart FOLDER`.

FOLDER holds the four `processed.*.data` files of the UCI Heart Disease dataset (Janosi, Steinbrunn,
Pfisterer and Detrano; CC BY 4.0). Features and splits follow github.com/owkin/FLamby.
"""

import argparse
from pathlib import Path

import numpy as np

from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.custom.folders.listing import File
from fedscale.data.custom.tables import heart


def prepare(folder: Path) -> None:
    """Write heart.npz and heart_pooled.npz to the working directory.

    Their training sets are standardized per hospital and jointly, respectively. Both have the
    pooled test set, standardized with the pooled training statistics.
    """
    files = [File(name, str(folder / name), 0, 0) for name in SOURCES["heart"].forms[0]]
    for name, pooled in (("heart", False), ("heart_pooled", True)):
        train, test = heart.read(files, pooled)
        client, client_test = (
            np.unique(np.asarray(s.clients), return_inverse=True)[1] for s in (train, test)
        )
        np.savez(
            name,
            x=train.items,
            y=train.labels,
            client=client,
            x_test=test.items,
            y_test=test.labels,
            client_test=client_test,
        )
        print(f"wrote {name}.npz: {len(client)} training and {len(client_test)} test patients")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="folder with the processed.*.data files")
    try:
        prepare(parser.parse_args().folder)
    except (OSError, ValueError) as error:
        parser.exit(2, f"error: {error}; pass the folder with UCI's four processed.*.data files\n")

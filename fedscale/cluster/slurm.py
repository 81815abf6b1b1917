"""Locate the batch script that starts Ray on a Slurm cluster."""

from __future__ import annotations

from fedscale.core.install import CHECKOUT, PACKAGE_FOLDER


def slurm_script() -> str:
    """Return the text of clusters/slurm.sh, from the installed package or the checkout."""
    # Depth 1 is the `fedscale` package, and depth 2 is the root of a checkout.
    paths = (folder / "clusters" / "slurm.sh" for folder in (PACKAGE_FOLDER, CHECKOUT))
    return next(path for path in paths if path.is_file()).read_text(encoding="utf-8")

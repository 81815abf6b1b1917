"""Discover the packages, and install sweeps/ as fedscale/scripts and the Slurm script."""

from setuptools import find_namespace_packages, setup

setup(
    packages=[
        *find_namespace_packages(include=["fedscale*", "analysis"]),
        "fedscale.scripts",
        "fedscale.clusters",
    ],
    package_dir={"fedscale.scripts": "sweeps", "fedscale.clusters": "clusters"},
)

"""Discover the packages, and install the sweeps/ folder as fedscale/scripts."""

from setuptools import find_namespace_packages, setup

setup(
    packages=[
        *find_namespace_packages(include=["fedscale*", "analysis", "analysis.reexports"]),
        "fedscale.scripts",
    ],
    package_dir={"fedscale.scripts": "sweeps"},
)

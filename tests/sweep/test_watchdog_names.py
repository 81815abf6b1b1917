"""The files and functions by which the watchdog recognizes a wait exist."""

import ast
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

import pytest

from fedscale.sweep.execution import watchdog

PACKAGES = ("fedscale", "huggingface_hub", "torch", "torchvision")


@pytest.mark.parametrize("place", [*chain(*watchdog._WAITS.values()), *watchdog._WORKER_CALL])
def test_the_watchdog_names_existing_code(place):
    file, _, function = place.partition(":")
    package = file.split("/")[1]
    if package in PACKAGES:
        paths = [Path(find_spec(package).origin).parents[1] / file.lstrip("/")]
    else:
        paths = list(Path(find_spec("fedscale").origin).parent.glob(f"**{file}"))
    (path,) = paths
    assert path.exists()
    if function:
        nodes = ast.walk(ast.parse(path.read_text()))
        assert function in {node.name for node in nodes if isinstance(node, ast.FunctionDef)}

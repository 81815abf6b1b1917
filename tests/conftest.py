"""What all tests share."""

import os

os.environ["OMP_NUM_THREADS"] = "1"  # before numpy and torch read it: threads of tests beside
# each other wait for one another, and small tensors then cost ten times as much

import pytest
from safetensors.numpy import save_file

from fedscale.data.custom import loading
from fedscale.engine import api
from fedscale.models import registry, weights
from fedscale.models.registry import Network
from fedscale.sweep import duration


def pytest_configure(config):
    """Give a run one CPU where each has a process of its own that runs tests.

    A dry run tries no rounds, and no address of a cloud is asked for keys to an object store.
    """
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    os.fsync = lambda handle: None  # waits for the disk, and no test cuts the power
    duration.BUDGET = 0.0
    if hasattr(config, "workerinput"):  # pytest -n
        api.MOST_CPUS = 1


@pytest.fixture(scope="module")
def small_transformers(tmp_path_factory):
    """Have the shipped transformers be of two narrow blocks, drawn at random, in this process."""
    from fedscale.models.prompted.shipped import Shipped  # and torch, which takes seconds

    file = tmp_path_factory.mktemp("small") / "weights.safetensors"

    def small(name):
        return Network(name, lambda _: Shipped(width=32, depth=2, heads=2), 32, file=str(file))

    save_file(weights.arrays(weights.drawn(small("small"))), file)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(registry.LIBRARIES, registry.OURS, small)
        registry.find.cache_clear()
        yield
    registry.find.cache_clear()


@pytest.fixture
def cache(monkeypatch, tmp_path):
    """Give users' data a cache of the test's own, which is returned; the test is in its folder."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    for name, nothing in (("held", {}), ("_looked", {}), ("_said", set())):
        monkeypatch.setattr(loading, name, nothing)
    return tmp_path / "cache"

"""Moving or renaming a definition breaks neither old imports nor run IDs."""

import json
import runpy
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.compat import aliases, locations
from fedscale.compat.renames import RENAMED_MODULES, RENAMED_NAMES
from fedscale.local.cohort import CohortData
from fedscale.part import ConfigError

HERE = Path(__file__).parent
pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


@pytest.fixture(
    scope="module",
    params=[
        "ad9028a",
        "24fd958",
        "1cc4646e",
        "326b504d",
        "fd0c20b2",
        "dade2ebb",
        "d17800a2",
        "a3e8e23f",
        "b1f9b944",
        "d6ddcbca",
        "a083a885",
        "d54a5761",
    ],
)
def release(request, unpack_release):
    return unpack_release(request.param)


@pytest.mark.slow
def test_custom_components_keep_their_run_ids(release, monkeypatch):
    if not release.same_ids:
        pytest.skip("the run IDs were recorded with another Python version")
    monkeypatch.chdir(release.folder)
    actual = {}
    for command in release.run_ids:
        method, setting = command.split()
        actual[command] = fs.preset(method, "offline", dict([setting.split("=")]), []).run_id
    assert actual == release.run_ids
    fewest = {"326b504d": 20, "fd0c20b2": 4, "dade2ebb": 10, "d17800a2": 10}
    fewest |= {"a3e8e23f": 4, "b1f9b944": 4, "d6ddcbca": 4, "a083a885": 4}
    assert len(actual) > fewest.get(release.version, 50)


@pytest.mark.slow_except("24fd958")
def test_released_definitions_are_importable_and_hashed_under_their_old_names(release):
    removed = {
        name for file in HERE.glob("*/removed_internals.txt") for name in file.read_text().split()
    }
    hashed_names = getattr(release, "hashed_names", {})
    problems = []
    for module, names in release.definitions.items():
        for name in (name for name in names if f"{module}.{name}" not in removed):
            try:
                value = getattr(import_module(module), name)
            except (ImportError, AttributeError):
                problems.append(f"{module}.{name} is missing")
                continue
            hashed_as = locations.stable_name(value.__module__, value.__qualname__)
            if hashed_as != hashed_names.get(f"{module}.{name}", f"{module}.{name}"):
                problems.append(f"{module}.{name} is hashed as {hashed_as}")
    assert not problems, "add these to fedscale/compat/renames.py:\n" + "\n".join(problems)


def test_every_alias_resolves():
    pairs = [path.rsplit(".", 1) for path in aliases.NAMES]
    for module, name in (key.split(":") for key in RENAMED_NAMES):
        pairs += [(module, name), (RENAMED_MODULES.get(module, module), name)]
    assert not [(m, name) for m, name in pairs if not hasattr(import_module(f"fedscale.{m}"), name)]
    for targets in aliases.MODULES.values():
        for target in targets.split():
            import_module(f"fedscale.{target}")


def test_a_star_import_still_gives_the_functions_that_nothing_calls():
    names = {}
    exec("from fedscale.report.build import *", names)
    assert {"report", "ROWS", "compare_report", "best_rows"} <= names.keys()


@pytest.fixture
def renamed_twice(monkeypatch):
    """Pretend that `part.ConfigError` was moved from `records.claim` and then renamed."""
    caches = locations.successors, locations._predecessors
    monkeypatch.setitem(RENAMED_NAMES, "records.claim:Ancient", "part:Old")
    monkeypatch.setitem(RENAMED_NAMES, "part:Old", "part:ConfigError")
    for cache in caches:
        cache.cache_clear()
    yield
    for cache in caches:
        cache.cache_clear()


def test_renames_chain_through_every_path(renamed_twice):
    assert fs.records.claim.Ancient is fs.records.lock.Ancient is ConfigError
    assert fs.claim.Ancient is ConfigError, "the path of release a9610d0"
    assert fs.config.Old is ConfigError, "a re-export"
    assert not hasattr(fs.records.claim, "Unheard")
    assert (
        locations.stable_name("fedscale.part", "ConfigError.f")
        == "fedscale.records.claim.Ancient.f"
    )


def test_the_functional_api_computes_what_it_did():
    expected = json.loads((HERE / "a9610d0/functional.json").read_text())
    actual = runpy.run_path(str(HERE / "a9610d0/functional.py"))["results"]()
    assert actual.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(actual[name], values, atol=1e-6, err_msg=name)


class IdentityFeatures:
    width, device = 2, "cpu"

    def features(self, payload, inputs, client):
        yield slice(None), inputs


@pytest.mark.parametrize("method", ["afl", "fedcgs", "fedpft"])
def test_the_functional_heads_separate_two_clusters(method):
    config, labels = fs.preset(method), np.arange(48) % 2
    points = 5 * np.eye(2)[labels] + np.random.default_rng(0).normal(0, 0.3, (48, 2))
    data = CohortData(torch.tensor(points).float(), torch.tensor(labels), [np.arange(48)])
    block = fs.heads.describe_data(config, IdentityFeatures(), {}, data, 2, range(1))
    assert all(key.startswith("stats.") for key in block)
    head = fs.heads.deploy(config, block, 1) | fs.heads.learn(config, None, block, [48])
    assert ((points @ head["head.weight"][0].T + head["head.bias"][0]).argmax(1) == labels).all()


def test_dense_blocks_can_still_be_joined_and_averaged():
    blocks = [{"x": np.ones((1, 1))}, None, {"x": np.full((1, 2), 3.0)}]
    joined = fs.blocks.join([range(1), range(1, 2), range(2, 3)], blocks)
    assert joined["x"].tolist() == [[1, 0], [0, 0], [3, 3]]
    assert fs.blocks.average(joined)["x"].tolist() == [[4 / 3, 1]]
    assert fs.blocks.sent({"x": 0, "head.w": 0, "kept.y": 0}, ["head."]) == ["x"]

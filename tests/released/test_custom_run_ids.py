"""Custom components keep their run IDs, even if a definition that they use moves."""

import json
from importlib import import_module
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.identity.hashed_names import HASHED_AS, stable_name
from tests.support.recorded_hashes import use_hashes_of

HERE = Path(__file__).parent


def hashed_name(path):
    module, _, name = path.rpartition(".")
    definition = getattr(import_module(f"fedscale.{module}"), name)
    return stable_name(definition.__module__, definition.__qualname__).removeprefix("fedscale.")


def test_every_key_of_the_hashed_names_is_the_home_of_a_definition():
    assert {path: hashed_name(path) for path in HASHED_AS} == HASHED_AS


def test_public_definitions_and_built_in_components_keep_their_hashed_names():
    """After a move, give the definition an entry in `HASHED_AS`, and leave the pins unchanged."""
    pinned = json.loads((HERE / "hashed_names.json").read_text())
    paths = {name: path for path, name in HASHED_AS.items()}
    assert [hashed_name(paths.get(name, name)) for name in pinned] == pinned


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
        "940e61d4",
    ],
)
def release(request, unpack_release):
    return unpack_release(request.param)


@pytest.mark.slow
def test_custom_components_keep_their_run_ids(release, monkeypatch):
    use_hashes_of(release, monkeypatch)
    monkeypatch.chdir(release.folder)
    actual = {}
    recorded = {  # Components that use removed names are no longer kept.
        command: run_id
        for command, run_id in release.run_ids.items()
        if Path(command.split("=")[1].split(":")[0]).exists()
    }
    for command in recorded:
        method, setting = command.split()
        overrides = dict([setting.split("=")])
        if setting.endswith(":normalized"):  # This is the changelog's step for BatchNorm.
            overrides["local.drop_tiny_batch"] = False
        actual[command] = fs.preset(method, "offline", overrides, []).run_id
    assert actual == recorded
    fewest = {"326b504d": 20, "fd0c20b2": 4, "dade2ebb": 10, "d17800a2": 10}
    fewest |= {"a3e8e23f": 4, "b1f9b944": 4, "d6ddcbca": 4, "a083a885": 4, "940e61d4": 10}
    assert len(actual) > fewest.get(release.version, 30)

"""Installed code is hashed by its name, and is not searched for a user's functions."""

import pytest
from torch.nn.attention import SDPBackend

import fedscale as fs
from fedscale.algorithms import per_fedavg
from fedscale.config import loading
from fedscale.core.introspection.bytecode import is_installed
from fedscale.identity.fingerprint import identify
from fedscale.identity.walk import Walk


def test_fedscales_own_functions_are_installed():
    assert all(map(is_installed, (fs.preset, fs.average, fs.Algorithm.client_update)))
    assert is_installed(pytest.approx)
    assert not is_installed(test_fedscales_own_functions_are_installed)


def test_a_copy_of_per_fedavg_has_the_same_hash_in_every_process(tmp_path, monkeypatch):
    copy = tmp_path / "copied.py"
    with open(per_fedavg.__file__) as original:
        copy.write_text(original.read())
    copied = loading.load(f"{copy}:PerFedAvg", fs.Algorithm)
    first = identify(copied)
    monkeypatch.setattr("fedscale.identity.walk.PROCESS", "another process")
    assert not first.strange and identify(copied).code == first.code


def test_the_members_of_a_compiled_enumeration_have_different_hashes():
    assert Walk().hash([SDPBackend.MATH]) != Walk().hash([SDPBackend.FLASH_ATTENTION])

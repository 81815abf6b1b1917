"""After the user has replaced the removed names in a class, its stored runs still load."""

import runpy
from pathlib import Path

import numpy as np
import pytest
from record_release import COLUMNS

import fedscale as fs

RENAMED = Path(__file__).with_name("renamed")
FOLDER = "results/interrupted"


@pytest.mark.slow_except("ad9028a-custom state-*")
@pytest.mark.parametrize(
    ("version", "label", "name", "settings"),
    [
        ("ff312ef", "custom scale", "Lognormal", {"spread": 0.5, "scale": "none"}),
        ("ad9028a", "custom state", "Control", {}),
        ("ad9028a", "custom sampling", "FirstFew", {"count": 3, "clients_per_round": 0}),
        ("24fd958", "10,000 clients with state", "Control", {}),
    ],
)
def test_a_run_loads_with_the_edited_class_and_trains_to_the_same_results(
    version, label, name, settings, unpack_release, monkeypatch
):
    release = unpack_release(version)
    monkeypatch.chdir(release.folder)
    expected = release.runs[label]
    component = runpy.run_path(str(RENAMED / f"{name.lower()}.py"))[name](**settings)
    own = {component.slot: component}
    if label == "custom state":
        own["backbone"] = "parts/tiny.py:make"
    with pytest.warns(UserWarning, match="changed since the run"):
        stored = fs.load_run(FOLDER, expected["run_id"], **own)
    assert fs.load_model(stored).trained
    rounds = fs.run(stored.config).rounds[COLUMNS].to_numpy(float)
    np.testing.assert_allclose(rounds, np.array(expected["rounds"], float), 1e-4)

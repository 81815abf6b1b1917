"""Tables average the instances of one model, and say which completed runs they leave out."""

import json

import pytest
from torch import nn

import fedscale as fs
from fedscale.config.recording import recording
from tests.support import records
from tests.support.edited_project import fedscale


def save(root, sweep, accuracy, **settings):
    config = fs.preset("fedavg", rounds=2, **settings)
    with recording(root / sweep, [config], list):
        records.write(root, sweep, json.loads(config.json_text()), accuracy=accuracy)


@pytest.mark.slow
def test_a_table_averages_the_instances_from_several_sweeps(tmp_path):
    for seed, accuracy in enumerate([0.2, 0.4]):
        save(tmp_path, f"seed{seed}", accuracy, backbone=nn.Linear(9, 8), seed=seed)
    assert fs.compare(tmp_path).to_frame().to_numpy(float).item() == pytest.approx(30)


@pytest.mark.slow
def test_tables_and_watch_count_the_runs_that_they_leave_out(tmp_path, capsys):
    for interval in (1, 2):
        save(tmp_path, "s", 0.5, eval_every=interval)
    assert "leaves out 1 superseded run" in repr(fs.compare(tmp_path))
    assert fedscale(f"watch {tmp_path} --once") == 0
    assert "1 left out of the tables" in capsys.readouterr().out

"""A tuned sweep on a two-node cluster survives SIGKILL, and `--fresh` reproduces its results."""

import subprocess
import sys

import numpy as np
import pytest

import fedscale as fs
from fedscale.placement import local
from fedscale.records import tuning
from tests.support import tabular
from tests.support.cluster import SMALL_NODE, private_cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def address():
    """Start a head without CPUs and one worker node, both on the loopback interface."""
    with local.loopback_only(), private_cluster(num_cpus=0) as cluster:
        cluster.add_node(num_cpus=1, **SMALL_NODE)
        yield cluster.address


def test_a_killed_sweep_resumes_with_the_results_of_a_fresh_one(address, tmp_path, cache, capsys):
    (x, y), _ = tabular.dataset(200)
    np.savez("table.npz", x=x, y=y)
    words = ["data.name=table.npz", "data.clients=4", "backbone.name=linear", "rounds=4"]
    flags = f"--tune 4 --seeds 0 --workers 0 --name t --shared-path --address {address}".split()
    command = [sys.executable, "-u", "-m", "fedscale.cli", "sweep", "fedavg,fedadam"]
    with subprocess.Popen([*command, *words, *flags], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any(line.startswith("run 3/8") for line in process.stdout)
        finally:
            process.kill()
    assert not tuning.read(tmp_path / "results/t")

    overrides = dict(word.split("=") for word in words)
    sweep = fs.Sweep(["fedavg", "fedadam"], tune=4, seeds=1, name="t", overrides=overrides)
    outcomes = []
    for fresh in (False, True):
        sweep.run(address=address, workers=0, shared_path=True, fresh=fresh)
        output = capsys.readouterr().out
        assert ("of 8 trials are complete" in output, "run 8/8" in output) == (not fresh, fresh)
        assert "run 2/2" in output
        trials = fs.load(tmp_path / "results/t-validation").sort_values(["run_id", "round"])
        assert len(trials) == 8 * 4
        selections = tuning.read(tmp_path / "results/t")
        outcomes.append((selections, [*trials["loss"]], [*sweep.table()["accuracy"]]))
    assert outcomes[0] == outcomes[1]

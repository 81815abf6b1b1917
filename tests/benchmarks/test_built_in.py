"""Every built-in benchmark is valid for its baselines, and trains on a miniature of its dataset."""

import math

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import benchmarks
from fedscale.data.builtin import sources
from fedscale.sweep.options import run_command
from tests.support import named_datasets, tiny_datasets

NAMES = benchmarks.names()
SMALL = {"data.train_size": 100, "data.test_size": 100}
FEW = {"data.clients": 4, "data.min_size": 4, "local.epochs": 1}
SMALLER = {
    "mnist": SMALL,
    "niid-fmnist": SMALL | FEW,
    "niid-cifar10": SMALL | FEW,
    "fmnist-server-v3": SMALL | FEW,
    "fmnist-ring-v3": SMALL | FEW,
    "fmnist-personal-v3": SMALL | FEW | {"data.local_test": 0.5},
    "cifar10-server": SMALL | FEW,
    "ring-cifar10": SMALL | FEW | {"local.steps": 1, "local.batch_size": 4},
    "personal-cifar100": SMALL | FEW,
    "cifar100": SMALL | FEW | {"regime.clients_per_round": 2, "backbone.width": 8},
    "femnist": {"regime.clients_per_round": 2},
    "shakespeare": {"regime.clients_per_round": 2, "backbone.width": 16},
    "pacs": {"backbone.weights": "random", "data.image_size": 40, "local.steps": 1},
    "heart": {},
}
"""The overrides that fit each benchmark to its miniature."""


def write_miniature(root, name):
    if name in ("mnist", "fmnist"):
        tiny_datasets.mnist(root / name, per_class=10)
    elif name in ("cifar10", "cifar100"):
        tiny_datasets.cifar(root / name, int(name.removeprefix("cifar")), per_batch=100)
    else:
        named_datasets.write(root, name)


@pytest.mark.slow_except("fmnist-ring-v3")
@pytest.mark.parametrize("name", NAMES)
def test_a_round_on_a_miniature(name, cache, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path))
    monkeypatch.setattr(sources, "size_problem", lambda *_: "")  # true only of the miniature
    benchmark = benchmarks.find(name)
    write_miniature(tmp_path, benchmark.settings["data.name"])
    runs = [fs.preset(method, benchmark=name) for method in benchmark.baselines]
    for run in runs:
        assert benchmarks.conditions(run) == benchmarks.conditions(runs[0]), run.method
        assert not (run.data.train_size or run.data.test_size or run.overridden)
        assert not benchmark.settings.keys() & run.ignored_settings.keys()
    result = fs.run(runs[0].replace({**SMALLER[name], "rounds": 1, "cpus_per_worker": 1}))
    assert result.summary["status"] == "completed"
    assert not result.summary["warnings"]
    (row,) = result.rounds.to_dict("records")
    score = row[benchmark.objective or runs[0].task.main_measure.mean]
    assert math.isfinite(row["loss"]) and 0 <= score <= 1


@pytest.mark.parametrize("name", [name for name in NAMES if name.startswith("fmnist-")])
def test_a_leaderboard_has_at_least_eight_methods(name):
    assert len({*benchmarks.find(name).baselines}) >= 8


@pytest.mark.slow
def test_the_list_and_the_details_need_no_data(capsys, monkeypatch):
    monkeypatch.setattr(fs.RunConfig, "__init__", None)  # A configuration may start a download.
    assert run_command(cli, ["benchmarks"]) == 0
    rows = {line.split()[0]: line for line in capsys.readouterr().out.splitlines() if line}
    for benchmark in map(benchmarks.find, NAMES):
        assert run_command(cli, ["benchmarks", benchmark.name]) == 0
        details = capsys.readouterr().out
        was_run = benchmark.file.exists() or benchmark.name == "heart"
        assert ("never run in full" in rows[benchmark.name]) != was_run
        assert f"rounds={benchmark.settings['rounds']}" in details and "data licence" in details
        assert all(str(value) in details for value in benchmark.published.values())

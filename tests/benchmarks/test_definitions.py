"""A user's benchmark: misspelt methods, and paths that are relative to its file."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import benchmarks
from fedscale.config.benchmark_methods import check_methods
from fedscale.sweep.options import run_command

SETTINGS = {"data.name": "fashion", "backbone.name": "linear", "local.lr": 0.1, "rounds": 1}
VALUES = {"hyperparameters": {"local.lr": 0.5}, "ranges": {"local.lr": "0.1..1"}}


class Damped(fs.Algorithm):
    pass


@pytest.mark.parametrize("argument", VALUES)
@pytest.mark.parametrize(
    "key, method",
    [("FedPROX", "fedprox"), ("fedprx", "fedprox"), ("damped", Damped), ("a.py:Damped", Damped)],
)
def test_a_misspelt_method_is_refused_in_its_runs_and_reported_in_others(argument, key, method):
    benchmark = fs.Benchmark("ours", SETTINGS, **{argument: {key: VALUES[argument]}})
    message = f"{argument} names the unknown method {key}; did you mean"
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset(method, benchmark=benchmark)
    with pytest.warns(UserWarning, match=message):
        fs.preset("scaffold", benchmark=benchmark)


def test_a_misspelt_baseline_and_a_class_that_is_not_loaded_are_reported():
    with pytest.warns(UserWarning, match="baselines names .* scafold; did you mean scaffold"):
        fs.preset("scaffold", benchmark=fs.Benchmark("ours", SETTINGS, baselines=["scafold"]))
    values = {"FedAvgPlus": {"local.lr": 0.5}}
    with pytest.warns(UserWarning, match="FedAvgPlus"):
        fs.preset("fedavg", benchmark=fs.Benchmark("ours", SETTINGS, hyperparameters=values))


def test_hyperparameters_without_a_method_are_refused():
    with pytest.raises(fs.ConfigError, match=r"has local\.mu=5, but its keys are methods"):
        fs.Benchmark("ours", SETTINGS, hyperparameters={"local.mu": 5})


@pytest.mark.filterwarnings("error:benchmark=")
def test_known_methods_get_their_values_without_a_warning():
    values = {name: {"local.lr": 0.5} for name in ("fedprox", "Damped", "Elsewhere")}
    benchmark = fs.Benchmark("ours", SETTINGS, baselines="b.py:Elsewhere", hyperparameters=values)
    rates = [fs.preset(m, benchmark=benchmark).local.lr for m in ("fedprox", Damped, "fedavg")]
    assert rates == [0.5, 0.5, 0.1]
    for name in benchmarks.names():
        check_methods(benchmarks.find(name), "fedavg")


LAB = """
import fedscale as fs

settings = {"data.name": "table.npz", "data.clients": 3, "backbone.name": "net.py:make"}
settings |= {"regime.name": "push_sum", "graph.name": "edge_list", "graph.file": "edges.txt"}
settings |= {"local.lr": 0.1, "rounds": 1}
OURS = fs.Benchmark("ours", settings, baselines=["mine.py:Mine"], file="kept.jsonl")
BUILT_IN = fs.Benchmark("other", settings | {"data.name": "fashion"})
"""
NET = "import torch\n\ndef make(num_classes):\n    return torch.nn.Linear(4, num_classes)\n"


@pytest.fixture
def lab(cache, tmp_path):
    """A folder, inside the working folder, with a benchmark and the files that it names."""
    folder = tmp_path / "lab"
    (folder / "fashion").mkdir(parents=True)
    files = {"lab.py": LAB, "net.py": NET, "edges.txt": "0 1\n1 2\n2 0\n", "mine.py": ""}
    for name, text in (files | {"kept.jsonl": ""}).items():
        (folder / name).write_text(text)
    np.savez(folder / "table.npz", x=np.random.rand(60, 4), y=np.arange(60) % 2)
    return folder


def test_paths_are_found_beside_the_benchmark(lab, monkeypatch):
    benchmark = benchmarks.find("lab/lab.py:OURS")
    assert benchmark.baselines == (f"{lab}/mine.py:Mine",) and benchmark.file == lab / "kept.jsonl"
    assert benchmarks.find("lab/lab.py:BUILT_IN").settings["data.name"] == "fashion"
    (lab / "kept.jsonl").unlink()
    outside = fs.preset("sgp", benchmark=benchmark).run_id
    monkeypatch.chdir(lab)
    monkeypatch.setattr("fedscale.config.loading._files", {})
    assert benchmarks.find("lab.py:OURS").settings["data.name"] == "table.npz"
    assert fs.preset("sgp", benchmark="lab.py:OURS").run_id == outside


def test_the_working_folder_takes_precedence_with_a_warning(lab, tmp_path):
    (tmp_path / "edges.txt").write_text("0 2\n2 1\n1 0\n")
    with pytest.warns(UserWarning, match="edges.txt is read from the working folder"):
        assert benchmarks.find("lab/lab.py:OURS").settings["graph.file"] == "edges.txt"


@pytest.mark.slow
def test_an_ablation_of_a_benchmark_keeps_its_name(cache, without_ray, capsys):
    def folder(words):
        assert run_command(cli, ["sweep", "fedprox", *words.split(), "--dry-run"]) == 0
        return capsys.readouterr().out.split("results would be saved in ")[1].split()[0]

    small = {"data.name": "synthetic", "data.clients": 4, "backbone.name": "linear", "rounds": 1}
    small |= {"regime.participation": 1}
    fs.Sweep("fedprox", benchmark="mnist", tune=1, seeds=1, name="main", overrides=small).run()
    assert folder("local.mu=0,1 --from results/main --name ablation") == "results/ablation"
    assert folder("local.mu=0,1 --from results/main") == "results/fedprox-local.mu-mnist"
    fs.Sweep("fedprox", start_from="results/main", name="ablation").run(dry_run=True)
    assert "would be saved in results/ablation\n" in capsys.readouterr().out

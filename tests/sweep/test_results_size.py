"""Previews state the size of the results, which agrees with what a sweep then stores."""

import re
import shlex
from types import SimpleNamespace

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.engine import measured_sizes, memory
from fedscale.engine.problems import load_problem
from fedscale.papers.reproduce.command import reproduce_
from fedscale.sweep.estimates import duration, state_sizes, storage
from fedscale.sweep.estimates.schedule import Wave
from fedscale.sweep.options import run_command

SMALL = {"data.name": "fashion", "data.train_size": 100, "data.test_size": 10, "data.clients": 10}
SMALL |= {"data.partition": "iid", "local.steps": 1, "local.batch_size": 2, "rounds": 2}
MLP = {"backbone.name": "mlp", "backbone.width": 200}
METHODS = {
    "fedavg": MLP,
    "scaffold": MLP | {"regime.participation": 0.5},
    "ssdfl": MLP | {"regime.tau_a": 1, "regime.tau_r": 1},
    "dfrost": {"merge.steps": 1},
    "fedopal": {"rounds": 1},
}
UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


def stated_bytes(output):
    ((number, unit),) = re.findall(r"size of the results: about ([\d.,]+) (\w+)", output)
    return float(number.replace(",", "")) * UNITS[unit]


@pytest.fixture
def untimed(monkeypatch):
    monkeypatch.setattr(duration, "_estimate_for_dry_run", lambda *_: ([], "not timed"))
    monkeypatch.setattr(duration, "BUDGET", 8)


@pytest.mark.slow_except("fedavg")
@pytest.mark.usefixtures("without_ray", "untimed")
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.final_table(computed=False)
def test_the_preview_is_within_a_factor_of_the_stored_size(method, tmp_path, capsys):
    sweep = fs.Sweep(method, seeds=2, overrides=SMALL | METHODS[method])
    sweep.run(results=str(tmp_path), dry_run=True)
    stated = stated_bytes(capsys.readouterr().out)
    sweep.run(results=str(tmp_path))
    stored = sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())
    assert 1 / 1.5 < stated / stored < 1.5, (stated, stored)

    sweep.run(results=str(tmp_path), dry_run=True)
    assert "size of the results" not in capsys.readouterr().out


@pytest.mark.slow_except("fedavg-cnn")
@pytest.mark.parametrize(
    "method, backbone",
    [
        ("fedavg", "cnn"),
        ("fedavg", "linear"),
        ("ssdfl", "mlp"),
        ("dfrost", "skills"),
        ("fedopal", "nano"),
    ],
)
def test_the_counted_state_equals_the_measured_one(method, backbone):
    run = fs.preset(method, **SMALL | {"backbone.name": backbone, "rounds": 1})
    measured = memory._measure_payload(run, load_problem(run))
    counted = state_sizes.counted(run)
    for field in ("total", "private", "_optimizer"):
        assert getattr(counted, field) == getattr(measured, field)


def test_the_papers_cnn_on_30_devices_is_sized_without_data():
    run = fs.preset("ssdfl", "paper", **{"data.name": "fmnist", "data.clients": 30})
    model_bytes = 2_233_896  # the size of a stored model
    assert storage.estimate([Wave(run, 250)]).total == pytest.approx(
        250 * 31 * model_bytes, rel=0.01
    )


@pytest.mark.parametrize("free_bytes, warns", [(10**9, True), (10**13, False)])
def test_a_reproduction_warns_if_the_disk_is_smaller(
    monkeypatch, tmp_path, capsys, free_bytes, warns
):
    monkeypatch.setattr(storage.shutil, "disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    words = [
        "ssdfl",
        "figure2",
        "--scale",
        "paper",
        "--dry-run",
        "--results",
        str(tmp_path / "new"),
    ]
    assert run_command(reproduce_, words) == 0
    output = capsys.readouterr().out
    assert stated_bytes(output) > 1e9 and "status=completed" in output
    assert ("has 1.0 GB free" in output) == warns


@pytest.mark.usefixtures("untimed")
def test_searches_and_tuning_count_their_trials(tmp_path, capsys):
    def preview(**options):
        sweep = fs.Sweep("dpsgd", seeds=2, overrides=SMALL | MLP, **options)
        sweep.run(results=str(tmp_path), dry_run=True)
        return stated_bytes(capsys.readouterr().out)

    two_runs = preview()
    grid = {"local.lr": fs.Axis(low=0.01, high=1)}
    assert preview(grid=grid, search=5) == pytest.approx(5 * two_runs, rel=0.05)
    assert preview(grid=grid, tune=6, tuner="tpe") == pytest.approx(4 * two_runs, rel=0.05)


def test_a_bucket_gets_no_warning_and_an_unknown_model_no_guess(monkeypatch):
    monkeypatch.setattr(storage.shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    known = Wave(fs.preset("fedavg"), 1)
    unknown = Wave(fs.preset("fedavg", backbone=lambda: 1 / 0), 1)
    monkeypatch.setattr(measured_sizes, "measured", {})
    assert len(storage.describe([known], "s3://bucket/results")) == 1
    assert "at least" in storage.describe([known, unknown], "s3://bucket/results")[0]
    assert "can be estimated once" in storage.describe([unknown], "results")[0]


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
@pytest.mark.final_table(computed=False)
def test_the_advised_command_frees_the_disk_between_two_parts(monkeypatch, tmp_path, capsys):
    def run(seeds):
        fs.Sweep("fedavg", seeds=seeds, name="s", overrides=SMALL).run(results=str(tmp_path))
        return capsys.readouterr().out

    monkeypatch.setattr(storage.shutil, "disk_usage", lambda _: SimpleNamespace(free=0, total=1))
    (command,) = re.findall(r"the results need about .* `fedscale (.*)`", run(1))
    assert run_command(cli, [*shlex.split(command), "--yes"]) == 0
    assert "1 runs, 2 rounds in total" in run(2)
    assert len(fs.load(tmp_path / "s", "final")) == 2
    assert len([*tmp_path.glob("s/_state/*.safetensors")]) == 1

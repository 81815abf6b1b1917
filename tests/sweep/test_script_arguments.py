"""A script takes other grids from the command line, and its preview begins with the cost."""

import io
import re
import sys

import pytest
from rich.console import Console
from scipy import stats

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.cluster import output
from fedscale.report import declare
from fedscale.sweep import shipped
from fedscale.sweep.estimates import downloads
from fedscale.sweep.execution import running, unfinished
from fedscale.sweep.options import run_command


@pytest.fixture
def plan_of(monkeypatch, tmp_path):
    plans = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(running, "run", plans.append)

    def plan(arguments, sweep=None):
        sweep = sweep or shipped.load(shipped.find("dfrost_eps"))
        monkeypatch.setattr(sys, "argv", ["script.py", "--address=local", *arguments.split()])
        with pytest.raises(SystemExit, match="0"):
            sweep.main()
        return plans.pop()

    return plan


@pytest.mark.parametrize("scale", ["offline", "paper"])
def test_lists_replace_and_add_axes(plan_of, scale):
    plan = plan_of(f"merge.epsilon=0.02,0.05 merge.lam=0.001,0.01 --name mine --scale {scale}")
    points = {(run.merge.epsilon, run.merge.lam) for run, label in plan.grid if not label}
    assert points == {(0.02, 0.001), (0.02, 0.01), (0.05, 0.001), (0.05, 0.01)}
    assert plan.count == 15 and plan.folder.endswith("/mine")


def test_one_value_selects_runs_of_the_full_grid(plan_of):
    selected = plan_of("merge.epsilon=0.1")
    assert selected.count == 6 and selected.run_ids < plan_of("").run_ids


def test_ranges_are_searched_or_tuned(plan_of):
    ranges = "merge.epsilon=0.01..1:log merge.lam=0..0.5"
    axes = {"merge.epsilon": fs.Axis(low=0.01, high=1, log=True), "merge.lam": fs.Axis(high=0.5)}
    search = plan_of(f"{ranges} --search optuna --num-samples 1e1")
    assert search.space.axes == axes and search.samples == 10
    tuned = plan_of(f"{ranges} --tune 4 --name mine")
    assert tuned.sweep.axes | tuned.request.ranges == axes and tuned.sweep.name == "mine"


def test_a_components_name_replaces_the_axis_of_its_slot(plan_of):
    sweep = fs.Sweep("fedavg", grid={"merge": ["mean", "trimmed"]})
    assert list(plan_of("merge.name=mean,median", sweep).sweep.axes) == ["merge.name"]
    assert list(sweep.axes) == ["merge"]


class Layered(fs.Algorithm):
    sizes: str = "8"


def test_a_text_setting_keeps_its_commas(plan_of):
    plan = plan_of("algorithm.sizes=8,8 local.lr=0.1,1", fs.Sweep(Layered, seeds=1))
    assert [run.algorithm.sizes for run, _ in plan.grid] == ["8,8", "8,8"]


def test_the_preview_begins_with_hours_runs_and_downloads(monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(downloads, "pending", lambda runs: ["svhn: 246 MB"])

    def preview(*words):
        assert not run_command(cli, ["sweep", "dfrost_eps", "--scale=paper", "--dry-run", *words])
        text = "\n".join(capsys.readouterr().out.splitlines()[:12])
        return text, float(re.search(r"24 runs: (\d+) GPU-hours", text)[1])

    text, hours = preview()
    assert 100 < hours < 140 and "svhn: 246 MB" in text and "T4 and V100" in text
    assert f"7 comparisons, the table's intervals are ±{stats.t.isf(0.025 / 7, 2):.1f}" in text
    setting, percent = re.search(r"(data.eval_size=\d+) would save about (\d+) %", text).groups()
    assert preview(setting)[1] == pytest.approx(hours * (1 - int(percent) / 100), abs=1.5)


@pytest.mark.parametrize(("options", "runs"), [("", 24), ("--search optuna --num-samples 5", 18)])
def test_a_long_sweep_begins_with_its_hours(plan_of, monkeypatch, capsys, options, runs):
    monkeypatch.setattr(downloads, "pending", lambda runs: [])
    unfinished.select(plan_of(f"--scale paper {options}"), Console(soft_wrap=True))
    assert f"estimated computing for {runs} runs" in capsys.readouterr().out


def test_python_sweeps_use_the_results_variable(plan_of, monkeypatch, tmp_path):
    monkeypatch.setenv("FEDSCALE_RESULTS", "chosen")
    sweep = fs.Sweep("fedavg")
    sweep.run(address="local")
    assert sweep._plan.folder == str(tmp_path / "chosen/fedavg")
    sweep.run(address="local", results="results")
    assert sweep._plan.folder == str(tmp_path / "results/fedavg")


def test_unbuffered_output_appears_at_once(monkeypatch, tmp_path):
    with io.TextIOWrapper(io.FileIO(tmp_path / "log", "w"), write_through=True) as unbuffered:
        monkeypatch.setattr(sys, "stderr", unbuffered)
        with output.tolerate_write_errors():
            print("Listening", file=sys.stderr)
            assert (tmp_path / "log").read_text() == "Listening\n"


def test_integers_may_have_an_exponent():
    run = fs.preset("fedavg", overrides={"rounds": "3e2", "local.steps": "1e1", "case": "1e1"})
    assert (run.rounds, run.local.steps, run.case) == (300, 10, "1e1")


@pytest.mark.slow
def test_a_tuned_axis_is_not_shown_with_its_untuned_value(without_ray, tmp_path):
    small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}
    grid = {"local.lr": fs.Axis(low=0.5, high=1)}
    fs.Sweep("fedavg", name="t", seeds=1, tune=1, grid=grid, **small).run(results=str(tmp_path))
    declare("local.lr")(str(tmp_path), "t")
    assert "local.lr" not in (tmp_path / "figures/t.csv").read_text().splitlines()[0].split(",")

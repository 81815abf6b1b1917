"""`fedscale reproduce`, from its arguments to its report."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.cluster import capacity, sessions
from fedscale.engine import problems
from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.papers.report.selection import with_columns
from fedscale.sweep import tune_runner
from fedscale.sweep.options import run_command

TINY = "--scale offline --seeds 0 data.test_size=10 local.steps=1"


@pytest.fixture
def reproduce(cache, monkeypatch, capsys):
    monkeypatch.setenv("RAY_ADDRESS", "local")
    monkeypatch.setattr(sessions, "local_gpus", lambda: 0)
    for module in ("data.builtin.download", "models.pretrained.hub"):  # A dry run would ask.
        monkeypatch.setattr(f"fedscale.{module}.download_size", lambda *_: 10**6)

    def run(line):
        status = run_command(cli, ["reproduce", *line.split()])
        return status, "".join(capsys.readouterr())

    return run


def keep(monkeypatch, paper, *names, columns=None):
    """Reduce a paper to some items and their first columns, because all would take seconds."""
    items = [item for item in PAPERS[paper].items if item.name in names]
    items = [with_columns(item, [*item.columns][:columns]) for item in items]
    monkeypatch.setitem(PAPERS, paper, replace(PAPERS[paper], items=items))


def report(paper, results="results", extension="md"):
    (path,) = Path(results).glob(f"reproduce/{paper}-offline/report-*/report.{extension}")
    return path.read_text()


@pytest.mark.slow_except("fedavg-*", "dfrost -*")
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("fedavg", "choose from dfrost, ssdfl, fedopal"),
        ("dfrost table9", "no such experiment; choose from table2"),
        ("rounds=2", "need a paper"),
        ("dfrost table3 graph.name=ring", "table3 varies this setting"),
        ("dfrost table4 seed=1", "--seeds"),
        ("dfrost table4 local.lrr=1", "local.lrr"),
        ("dfrost table4 regime.tau_a=2", "regime.tau_a"),
        ("D-FROST tableII", "the limit is 14 days; use --scale cpu or offline"),
        ("dfrost --rows FedAvg", 'no such label; choose from "D-PSGD-PT"'),
        ("dfrost figure2 --columns extreme", "no columns to choose"),
        ("dfrost figure10 pfpt", "another item"),
        ("dfrost fedavg", "another protocol"),
        ("dfrost table3 dac", "its preset fixes graph.name"),
        ("dfrost missing.py:Mine", "missing.py"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(reproduce, line, message):
    status, output = reproduce(line)
    assert status == 2 and message in output.splitlines()[-1]
    assert not Path("results").exists()


@pytest.mark.slow
def test_the_cost_includes_the_nodes_of_the_autoscaler(reproduce, without_ray, monkeypatch):
    monkeypatch.setattr(sessions, "resolve", lambda address: "the head node")
    monkeypatch.setattr(capacity, "autoscaler_nodes", lambda _: [capacity.Machine(16, 4)] * 2)
    status, output = reproduce("dfrost table2 --dry-run")
    assert status == 0 and "on 8 GPUs" in output and "21 hours" in output
    assert "svhn: " in output and not Path("results").exists()


@pytest.mark.slow
def test_an_interrupted_table_ends_with_the_same_report(reproduce, without_ray, monkeypatch):
    from fedscale.sweep.trial import Trial

    keep(monkeypatch, "ssdfl", "table1", "figure13", columns=1)
    line = f"ssdfl {TINY} rounds=2 eval_every=1 data.train_size=60"
    steps = []
    step = Trial.step

    def interrupted(trial):
        steps.append(trial)
        if len(steps) == 4:  # in the middle of the second run
            raise KeyboardInterrupt
        return step(trial)

    monkeypatch.setattr(Trial, "step", interrupted)
    assert reproduce(line)[0] == 130
    status, output = reproduce(f"{line} --no-train")
    assert status == 0 and "4 of 5 runs are not complete" in " ".join(output.split())
    assert "4 of 5 runs are not complete" in report("ssdfl")
    assert reproduce(line)[0] == reproduce(f"{line} --results whole")[0] == 0
    assert report("ssdfl") == report("ssdfl", "whole") and "not complete" not in report("ssdfl")
    experiments = Experiments(
        PAPERS["ssdfl"], "offline", [0], dict(re.findall(r"(\S+)=(\S+)", line))
    )
    values = Results.load(experiments, "results/reproduce/ssdfl-offline").values
    best = {
        run: value["best_clusters"] for run, value in values.items() if "best_clusters" in value
    }
    feasible = fs.load("results/reproduce/ssdfl-offline", "clusters").query("feasible == True")
    assert len(best) == 3 and best.items() <= {*zip(feasible["run_id"], feasible["S"], strict=True)}
    resumed, whole = (fs.load(f"{root}/reproduce/ssdfl-offline") for root in ("results", "whole"))
    assert resumed["loss"].equals(whole["loss"])


@pytest.mark.slow
def test_a_missing_dataset_stops_only_its_table(
    reproduce, without_ray, small_transformers, monkeypatch
):
    keep(monkeypatch, "dfrost", "table2", "table1", "table4", "figure9")
    load = problems.load_problem

    def without_fashion(run):
        if run.data.name == "fashion":
            raise fs.ConfigError("fashion: not found")
        return load(run)

    monkeypatch.setattr(problems, "load_problem", without_fashion)
    status, output = reproduce(f"dfrost {TINY} rounds=1")
    assert status == 1 and "15 runs were skipped" in output
    assert report("dfrost").count("15 of 15 runs are not complete") == 1
    rows = fs.load("results/reproduce/dfrost-offline", where={"method": "dfrost"})
    expected = 100 * rows.sort_values("data.alpha", ascending=False)["accuracy_mean"]
    shown = re.search(r"^\| D-FROST \|.*", report("dfrost"), re.M)[0]
    assert re.findall(r"[\d.]+", shown) == [f"{value:.2f}" for value in expected]
    monkeypatch.setattr(tune_runner, "execute", None)
    assert reproduce(f"dfrost table1 {TINY} rounds=1")[0] == 2


@pytest.mark.slow
def test_a_table_of_fedopal_is_written_in_all_formats(reproduce, without_ray, small_transformers):
    line = f"fedopal table1 {TINY} data.train_size=20 merge.epochs=1 local.batch_size=4"
    assert reproduce(line)[0] == 0
    row = re.search(r"^\| DENSE ᵃ \|.*", report("fedopal"), re.M)[0]
    values = re.findall(r"[\d.]+", row)
    assert len(values) == 6
    for extension in ("html", "tex"):
        text = report("fedopal", extension=extension)
        assert re.search(r"\D+".join(["DENSE", *values[:4]]), text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("paper", "selection"),
    [
        ("dfrost", "--rows D-FROST --columns extreme"),
        ("ssdfl", "--rows ssdfl --columns mild,tau_r=3"),
        ("fedopal", "--rows FedOPAL --columns CIFAR-10,alpha=0.5 data.train_size=40"),
    ],
)
def test_the_guides_method_joins_a_table_whose_runs_are_reused(
    paper, selection, reproduce, without_ray, small_transformers
):
    (guide,) = Path(fs.__file__).parents[1].glob("docs/*/algorithms.md")
    Path("proximal.py").write_text(re.search(r"(# proximal.py.*?)```", guide.read_text(), re.S)[1])
    folder = Path(f"results/reproduce/{paper}-offline")
    line = f"{paper} {selection} {TINY} rounds=1"
    assert reproduce(line)[0] == 0
    before = fs.load(folder, "runs").set_index("run_id")["start"]
    status, output = reproduce(f"{line} proximal.py:Proximal algorithm.mu=0.5")
    assert status == 0, output
    runs = fs.load(folder, "runs").set_index("run_id")
    assert len(runs) == 2 and runs["start"][before.index].equals(before)
    assert runs["algorithm.mu"].dropna().tolist() == [0.5]
    assert re.search(r"run \d+/\d+: \w+ algorithm.name=\S*Proximal", output)
    texts = [path.read_text() for path in folder.glob("report-*/report.md")]
    row = re.compile(r"^\| Proximal ᵃ \| \W*(\d|never)", re.M)
    assert sorted(bool(row.search(text)) for text in texts) == [False, True]

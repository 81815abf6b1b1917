"""The pandas recipes of records.md give the numbers of the sweeps' own tables."""

import copy
import re
import runpy
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.store.parquet.attempt import Attempt
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Request
from tests.support import grids, records
from tests.support.summaries import summary_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cache")]

ROOT = Path(__file__).parents[2]
BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/reference/records.md").read_text(), re.S)
ADDED_VALUES = {
    "dfrost_eps": 0.03,
    "ssdfl_taua": 2,
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_recipe(start, sweep="dfrost_eps"):
    (code,) = [block for block in BLOCKS if block.startswith(start)]
    variables = {}
    exec(code.replace("dfrost_eps", sweep), variables)
    return variables


def store(sweep, seeds, stored, **overrides):
    """Store a random score for each planned run that is not among those already `stored`."""
    request = Request(address="local", seeds=seeds, overrides=overrides, train=False)
    plan = Plan.make(sweep, request)
    rng = np.random.default_rng(len(stored))
    for run, label in plan.grid:
        if run.run_id not in stored:
            stored.add(run.run_id)
            record = records.run_record(records.config(run.seed, 1, run.method), label=label)
            attempt = Attempt("results", sweep.name, run.run_id, False)
            attempt.write_record(record | {"run_id": run.run_id, "config": run.json_text()})
            attempt.write_rows("rounds", [records.round_row(1, rng.random())])


def assert_recipe_matches_table(name):
    means = run_recipe("import fedscale\n\nfinal", name)["means"].reset_index()
    place = f"results/{name}"
    table = summary_of(place).rows
    table = table[~table["reference"]].rename(columns={"name": "method"})
    keys = [key for key in means.columns[:-3] if key != "label"]
    paired = means.merge(table, on=keys, validate="1:1")
    assert len(paired) == len(means) == len(table)
    np.testing.assert_allclose(paired["mean"], paired["accuracy"])
    assert paired["count"].tolist() == paired["runs"].tolist()
    return len(paired)


@pytest.mark.parametrize("name", ADDED_VALUES)
def test_the_recipe_equals_the_table_after_a_trial_an_added_value_and_added_seeds(name):
    sweep = runpy.run_path(str(ROOT / f"sweeps/{name}.py"))["SWEEP"]
    sweep.methods = sweep.methods[:2]
    sweep.cases = dict([*sweep.cases.items()][:2])
    stored = set()
    store(sweep, (0,), stored)
    configurations = assert_recipe_matches_table(name)

    trial = copy.copy(sweep)
    trial.methods = sweep.methods[:1]
    store(trial, (0,), stored, **{"data.train_size": 400})
    with_trial = assert_recipe_matches_table(name)
    assert with_trial > configurations

    (key,) = sweep.axes
    wider = copy.copy(sweep)
    wider.axes = {key: fs.Axis((ADDED_VALUES[name],))}
    store(wider, (0,), stored)
    assert assert_recipe_matches_table(name) > with_trial

    store(sweep, (0, 1), stored)
    assert_recipe_matches_table(name)


def test_the_short_view_has_the_varying_settings_and_the_main_scores():
    for seed, epsilon in [(0, 0.1), (1, 0.1), (0, 0.5)]:
        grids.write("results", {"merge.epsilon": epsilon}, seed, epsilon)
    short = fs.load("results/s", "final", short=True)
    assert [*short] == [
        *("method", "label", "merge.epsilon", "reference", "seed", "status", "round"),
        *("accuracy_mean", "accuracy_own_mean", "run_id"),
    ]
    assert short.equals(fs.load("results/s", "final")[[*short]])
    assert "merge.epsilon" in fs.load("results/s", "final").columns[:4]
    assert "merge.epsilon" in fs.load("results/s", where={"merge.epsilon": 0.5}, short=True)
    assert fs.load("results/s", "final", {"seed": 7}, short=True).empty
    grids.write("results", {"merge.epsilon": 0.1}, 0, 0.1, sweep="t")
    for places in ("results", ["results/s", "results/t"]):
        keys = fs.load(places, "runs", short=True).attrs["keys"]
        assert keys == ["sweep", "method", "label", "merge.epsilon"]


def test_learning_curves_skip_the_rounds_without_an_evaluation():
    for seed, epsilon in np.ndindex(2, 2):
        config = records.config(seed, rounds=4, epsilon=0.1 + epsilon)
        attempt = Attempt("results", "s", records.run_id(config), False)
        attempt.write_record(records.run_record(config))
        scores = {1: None, 2: 0.2 * seed, 3: None, 4: 0.5 * epsilon}
        attempt.write_rows("rounds", [records.round_row(*item) for item in scores.items()])
    lines = run_recipe("# learning_curves.py", "s")["axes"].lines
    assert [line.get_xydata().tolist() for line in lines] == [
        [[2, 0.1], [4, 0]],
        [[2, 0.1], [4, 0.5]],
    ]


@pytest.fixture
def made_up_scores(monkeypatch):
    monkeypatch.setattr(fs.Sweep, "run", lambda sweep: store(sweep, (0, 1, 2), set()))


def test_leaving_one_component_out_gives_the_tables_differences(made_up_scores):
    differences = run_recipe("# leave_one_out.py")["differences"]
    place = "results/components"
    table = summary_of(place).rows
    expected = table[~table["reference"]].set_index("case")["difference"]
    assert differences.mean().to_dict() == pytest.approx(expected.to_dict())


def test_the_grid_of_periods_has_the_tables_means(made_up_scores):
    means = run_recipe("# periods.py")["means"]["accuracy_averaged"].stack()
    table = fs.compare("results", "periods", rows="regime.tau_a", columns="regime.tau_r")
    assert 100 * means.to_numpy() == pytest.approx(table.to_frame().to_numpy().ravel())


@pytest.mark.usefixtures("without_ray")
def test_tuned_settings_do_not_divide_a_configuration():
    keys = {"data.name": "synthetic", "data.clients": 2, "backbone.name": "linear", "rounds": 1}
    fs.Sweep("fedavg", name="tuned", seeds=3, tune=2, tuner="tpe", tune_repeats=3, **keys).run()
    final = fs.load("results/tuned", "final", short=True)
    assert final.attrs["keys"] == ["method", "label"] and len(final) == 3
    assert final.filter(like="local.").nunique().max() > 1

"""A sweep refuses misspelled keys, and its command line selects methods, cases and folds."""

import shlex
from itertools import cycle

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.sweep import shipped
from fedscale.sweep.command import sweep_
from fedscale.sweep.execution import running
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan
from tests.support import languages

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}


@pytest.fixture
def plan_of(monkeypatch, capsys, tmp_path):
    """Return the plan of a `fedscale sweep` command, or the message with which it is refused."""
    plans = []

    def keep(plan):
        if plan.request.tune:
            TuningPlan.of(plan)
        plans.append(plan)
        return 0

    def make(command):
        words = [*shlex.split(command), "--seeds", "0", "--dry-run"]
        status = run_command(sweep_, words)
        assert status in (0, 2)
        return capsys.readouterr().err if status else plans.pop()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(running, "run", keep)
    return make


def make_plan(sweep):
    return Plan.make(sweep, sweep._request())


def local_inputs(script, folder):
    """Write the files that a script needs, and return the arguments that select them."""
    rows = np.arange(200)
    for file in ("heart.npz", "heart_pooled.npz"):
        np.savez(file, x=np.outer(rows, np.ones(13)), y=rows % 2, client=rows // 50)
    if script not in ("dolly", "language_prompts"):
        return ""
    # Their data and models would be downloaded.
    texts = {"text": [f"a line of text, number {row}" for row in rows], "category": rows % 2}
    pd.DataFrame(texts | {"client": rows // 25}).to_csv("texts.csv", index=False)
    model = languages.write_architecture(folder / "model", "llama")
    return f"data.name=texts.csv data.label=category backbone.name={model} backbone.length=8"


@pytest.mark.slow_except("dfrost_eps")
@pytest.mark.parametrize("script", shipped.scripts())
def test_every_script_refuses_an_unknown_key(plan_of, script, cache, tmp_path):
    message = plan_of(f"{script} local.lrr=0.02,0.05 {local_inputs(script, tmp_path)}")
    assert "local.lrr=" in message and "did you mean local.lr?" in message


OTHER_COMPONENTS = {
    "graph": {"graph.name": "ring"},
    "merge": {"merge.name": "median"},
    "data": {"data.name": "table.csv", "backbone.name": "mlp"},
}


@pytest.mark.slow_except("ssdfl_periods-*", "ssdfl_server-*", "ssdfl_size-*")
@pytest.mark.parametrize(
    ("script", "component"), list(zip(sorted(shipped.scripts()), cycle(OTHER_COMPONENTS)))
)
def test_every_script_takes_other_components_or_names_the_typed_one(
    plan_of, script, component, cache, tmp_path
):
    inputs = local_inputs(script, tmp_path)
    if inputs and component == "data":  # These inputs replace the data already.
        component = "merge"
    if component == "data":
        rows = np.arange(8000)
        table = {"x": np.sin(rows), "label": rows % 10, "client": rows // 800}
        pd.DataFrame(table).to_csv("table.csv", index=False)
    settings = OTHER_COMPONENTS[component]
    words = " ".join(f"{key}={value}" for key, value in settings.items())
    plan = plan_of(f"{script} {words} {inputs}")
    if isinstance(plan, str):
        cause = plan.splitlines()[-1].partition(";")[0]
        assert any(value in cause for value in settings.values())
    else:
        assert any(settings.items() <= run.flat().items() for run in plan.every)


@pytest.mark.parametrize(
    "command, hint",
    [
        ("dfrost_eps merge.eps=0.02,0.05 --scale paper", "did you mean merge.epsilon?"),
        ("dfrost_eps merge.eps=0.02", "did you mean merge.epsilon?"),
        ("dfrost_eps merge.lambda=0.02,0.05", "did you mean merge.lam?"),
        ("dfrost_eps merge.eps=0.02..0.05 --search optuna", "did you mean merge.epsilon?"),
        ("dfrost_eps merge.eps=0.02..0.05 --tune 2", "did you mean merge.epsilon?"),
        ("dfrost_eps optimizer.rho=0.1,0.2", "rho belongs to optimizer.name=sam"),
        ("dfrost,dpsgd_pt merge.eps=0.02,0.05", "did you mean merge.epsilon?"),
        ("fedavg,dpsgd graph.name=regular graph.degre=2,3", "did you mean graph.degree?"),
        ("dfrost merge.name=mean merge.epsilon=0.1,1", "epsilon belongs to merge.name="),
        ("ssdfl_taua method=fedavg", "choose from 'ssdfl', 'sdfl'"),
        ("ssdfl_taua case=mlid", "choose from 'mild', 'extreme'"),
        ("ssdfl_taua data.labels_per_client=1", "select a case, as in case=mild"),
        ("fedavg data.folds=5 data.fold=4-0", "write data.fold=0-4"),
        ("fedavg data.folds=5 data.fold=0-5", "choose a value from 0 to 4"),
    ],
)
def test_a_refusal_names_the_remedy(plan_of, command, hint):
    assert hint in plan_of(command)


@pytest.mark.parametrize(
    "options",
    [
        {"grid": {"local.lrr": [0.1, 1]}, "references": {"plain": "fedavg"}},
        {"cases": {"fast": {"local.lrr": 1}, "usual": {}}},
        {"references": {"fast": ("fedavg", {"local.lrr": 1})}},
        {"offline": {"local.lrr": 1}},
    ],
)
def test_a_misspelled_key_is_refused_anywhere_in_a_definition(options):
    with pytest.raises(fs.ConfigError, match=r"did you mean local\.lr\?"):
        make_plan(fs.Sweep("fedprox", overrides=SMALL, **options))


def test_a_command_may_leave_a_scripts_own_axis_without_effect(plan_of):
    plan = plan_of("dfrost_eps merge.name=mean")
    assert "merge.epsilon does not apply to merge.name=mean and is ignored there" in plan.notes


def test_a_search_drops_a_scripts_ranges_for_components_that_it_lacks(plan_of):
    plan = plan_of("joint method=fedprox")
    assert list(plan.space.axes) == list(plan.sweep.axes) == ["local.mu"]
    assert "head.lam applies to no run of this command and is not searched" in plan.notes
    assert "merge.lam=" in plan_of("joint method=fedprox merge.lam=0.1..1")


@pytest.mark.parametrize(
    "words, methods, cases",
    [
        ("method=ssdfl case=extreme", {"ssdfl"}, {"extreme"}),
        ("method=cstc,sdfl 'case=mild, same SGD'", {"sdfl", "cstc"}, {"mild, same SGD"}),
        ("method=ssdfl 'case=mild,mild, same SGD'", {"ssdfl"}, {"mild", "mild, same SGD"}),
    ],
)
def test_a_command_selects_methods_and_cases(plan_of, words, methods, cases):
    plan = plan_of(f"ssdfl_taua {words}")
    assert {(run.method, run.case) for run, _ in plan.grid} == {
        (method, case) for method in methods for case in cases
    }
    assert plan.run_ids < plan_of("ssdfl_taua").run_ids


@pytest.mark.parametrize(
    "sweep, text, folds",
    [
        ("fedavg", "0-2", {0, 1, 2}),
        ("fedavg", "1-1", {1}),
        ("dfrost_eps merge.epsilon=0.1", "0,3-4", {0, 3, 4}),
    ],
)
def test_folds_are_listed_like_seeds(plan_of, sweep, text, folds):
    plan = plan_of(f"{sweep} data.folds=5 data.fold={text}")
    for label in {label for _, label in plan.grid}:
        assert {run.data.fold for run, own in plan.grid if own == label} == folds


@pytest.mark.parametrize("sweep", ["fedavg", "dfrost_eps merge.epsilon=0.1"])
def test_the_number_of_folds_alone_tests_every_fold(plan_of, sweep):
    implied = plan_of(f"{sweep} data.folds=3")
    stated = plan_of(f"{sweep} data.folds=3 data.fold=0-2")
    assert [run.run_id for run, _ in implied.grid] == [run.run_id for run, _ in stated.grid]
    assert implied.notes == stated.notes
    assert {run.data.fold for run, _ in plan_of(f"{sweep} data.folds=3 data.fold=0").grid} == {0}


def test_each_number_of_folds_gets_its_own_folds(plan_of):
    folds = {run.data._fold for run, _ in plan_of("fedavg data.folds=0,2,3").grid}
    assert folds == {(0, 0), (2, 0), (2, 1), (3, 0), (3, 1), (3, 2)}


def test_a_search_must_choose_its_fold(plan_of):
    search = "fedavg data.folds=3 local.lr=0.01..1"
    assert "a search would use only one fold" in plan_of(f"{search} --search optuna")
    assert plan_of(f"{search} data.fold=0 --search optuna").base.data.folds == 3
    assert {run.data.fold for run, _ in plan_of(f"{search} --tune 16").grid} == {0, 1, 2}


class Rotated(fs.Data):
    shift: int = 0

    def split(self, labels, clients, rng):
        return np.array_split(np.roll(np.arange(len(labels)), self.shift), clients)


def test_only_cross_validation_repeats_the_references():
    def references(grid, **overrides):
        sweep = fs.Sweep("fedprox", grid=grid, references={"plain": "fedavg"}, seeds=1, **overrides)
        return [(run.data.folds, run.data.fold) for run, label in make_plan(sweep).grid if label]

    assert references({"data.shift": [0, 1, 2]}, data=Rotated()) == [(0, 0)]
    assert references({"data.fold": [0, 1]}, **{"data.folds": 2}) == [(2, 0), (2, 1)]
    both = references({"data.folds": [2, 3], "data.fold": [0, 1]})
    assert both == [(2, 0), (2, 1), (3, 0), (3, 1)]


def test_the_search_spaces_of_tune_and_optuna_are_axes():
    from optuna import distributions
    from ray import tune

    logarithmic = fs.Axis(low=1e-4, high=0.1, log=True)
    equivalents = [
        (tune.loguniform(1e-4, 0.1), logarithmic),
        (tune.uniform(0, 0.9), fs.Axis(low=0, high=0.9)),
        (tune.randint(1, 6), fs.Axis(low=1, high=5)),
        (tune.choice(["sgd", "adam"]), fs.Axis(("sgd", "adam"))),
        (tune.grid_search([0.1, 1]), fs.Axis((0.1, 1))),
        (distributions.FloatDistribution(1e-4, 0.1, log=True), logarithmic),
        (distributions.IntDistribution(1, 5), fs.Axis(low=1, high=5)),
    ]
    for space, axis in equivalents:
        assert fs.Sweep("fedavg", grid={"local.lr": space}).axes == {"local.lr": axis}
    for space in (
        tune.randn(),
        tune.quniform(0, 1, 0.1),
        distributions.IntDistribution(0, 8, step=2),
    ):
        with pytest.raises(fs.ConfigError, match=r"fs\.Axis\(low="):
            fs.Sweep("fedavg", grid={"local.lr": space})

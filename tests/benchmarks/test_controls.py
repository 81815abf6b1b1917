"""`--store` adds controls and second searches, and the second leaderboards allow all of them."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.config import benchmarks
from fedscale.report.options import DEFAULTS
from fedscale.store.searches import caveats
from fedscale.sweep.leaderboards import (
    board_table,
    board_text,
    control_rows,
    leaderboard,
    second_search,
)
from fedscale.sweep.planning.request import Request
from fedscale.sweep.tuning import tuning_stage
from fedscale.sweep.tuning.tuning_space import TuningSpace
from tests.benchmarks.test_stored import command, score, store
from tools.manual import leaderboards

pytestmark = pytest.mark.final_table

LAB = """
import fedscale as fs
from fedscale.report.notes import footnotes

SETTINGS = {
    "data.name": "fashion",
    "data.train_size": 200,
    "data.test_size": 20,
    "data.clients": 4,
    "data.alpha": 1.0,
    "data.local_test": 0.25,
    "regime.participation": 0.5,
    "backbone.name": "linear",
    "local.lr": 0.0002,
    "local.batch_size": 8,
    "rounds": 2,
}
RANGES = {"local.lr": "0.0002..0.05:log"}
OURS = fs.Benchmark("ours", SETTINGS, baselines=["fedavg", "fedprox"], ranges=RANGES, tuner="tpe")
"""
STORE = "benchmarks lab.py:OURS --store --tune 2 --seeds 3"
RIVALS = ["fedavg with momentum", "fedavg with clipping", "fedavg with label counts"]
REFERENCES = ["fedavg with IID clients", "centralized training"]


@pytest.fixture(scope="module")
def stored_folder(tmp_path_factory):
    """Store a board with a command that is interrupted in its last stage, and then repeated."""
    folder = tmp_path_factory.mktemp("lab")
    (folder / "lab.py").write_text(LAB)
    copy_searches = tuning_stage.copy_searches

    def interrupt(plan, console):
        if "second" in plan.sweep.name:
            raise KeyboardInterrupt
        copy_searches(plan, console)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tuning_stage, "copy_searches", interrupt)
        store(folder, STORE, complete=True, expected=130)
    assert not (folder / "ours.baselines.jsonl").exists()
    assert store(folder, STORE, complete=True).count("trials are complete and are reused") == 6
    return folder


@pytest.fixture
def lab(stored_folder, tmp_path, monkeypatch, without_ray):
    for name in ("lab.py", "ours.baselines.jsonl"):
        shutil.copy(stored_folder / name, tmp_path)
    monkeypatch.chdir(tmp_path)
    return benchmarks.find("lab.py:OURS")


@pytest.mark.slow
def test_each_control_is_a_tuned_run_of_what_its_name_says(lab):
    stored = lab._stored(with_runs=True)
    assert [*stored.scores] == ["fedavg", "fedprox", *RIVALS, *REFERENCES]
    samples = np.mean(stored.runs[0]["rounds"]["gradient_samples"])
    definitions = [
        ("fedavg", {}, "optimizer.momentum"),
        ("fedavg", {}, "optimizer.max_grad_norm"),
        ("fedavg_prior", {}, "algorithm.tau"),
        ("fedavg", {"data.partition": "iid"}, "local.lr"),
        ("centralized", {"local.steps": round(samples / 8)}, "local.lr"),
    ]
    for name, (method, changes, tuned) in zip(stored.controls, definitions, strict=True):
        selection = stored.selections[name]
        assert len(selection["best"]) == 2 and selection["chosen"][tuned] > 0
        run = fs.run(fs.preset(method, benchmark=lab, seed=3, **changes, **selection["chosen"]))
        assert [score(run)] == pytest.approx(stored.scores[name]), name
    assert run.rounds["gradient_samples"].mean() == pytest.approx(samples, abs=4)
    assert "control: centralized training" in command("benchmarks lab.py:OURS")[1]
    page = leaderboards.render(leaderboards.load([lab]))
    assert "| FedAvg with IID clients" in page and "| Second search |" in page


@pytest.mark.slow
def test_a_second_search_tries_other_values_on_the_same_validation_data(lab, stored_folder):
    first, second = (
        fs.load(stored_folder / f"results/ours-{stage}-tuned-validation", where={"round": 2})
        for stage in ("baselines", "second")
    )
    assert {*second["seed"]} == {*first["seed"]} and second["data.validation"].all()
    assert {*second["local.lr"]} & {*first["local.lr"]} == {0.0002}
    before, after = (rows.groupby("method")["accuracy_mean"].max() for rows in (first, second))
    assert lab._stored().second_gains == pytest.approx((after - before).to_dict())
    assert not (stored_folder / "results/ours-second-tuned").exists()


@pytest.mark.slow
def test_a_users_table_has_the_rivals_as_rows_and_the_other_controls_in_its_caption(lab):
    sweep = fs.Sweep("scaffold", benchmark=lab, baselines="stored")
    sweep.run()
    table = sweep.table().set_index("name")
    assert {*table.index} == {"scaffold", "fedavg", "fedprox", *RIVALS}
    scores = lab._stored().scores
    assert [*table.loc[RIVALS, "accuracy"]] == pytest.approx([scores[name][0] for name in RIVALS])
    text = fs.compare("results").to_markdown()
    sentence = f"centralized training scores {100 * scores['centralized training'][0]:.2f}"
    assert "| FedAvg with clipping" in text and sentence in text
    assert sentence in sweep._view(sweep.rounds, DEFAULTS).summary.stored_remarks[0]


@pytest.mark.slow
def test_training_another_baseline_again_keeps_the_controls(lab):
    before = lab.file.read_text()
    store(".", f"{STORE} --only fedprox", complete=True)
    assert lab.file.read_text() == before and not Path("results/ours-iid-tuned").exists()


def test_a_control_that_the_method_does_not_allow_is_named(monkeypatch):
    settings = {"data.name": "fashion", "backbone.name": "linear", "local.lr": 0.1, "rounds": 1}
    benchmark = fs.Benchmark("ours", settings)
    simplest = fs.preset("mime", benchmark=benchmark)
    momentum = next(control_rows.controls(simplest, "accuracy_mean"))
    monkeypatch.setattr(control_rows, "controls", lambda *_: [momentum])
    checks = leaderboard._Checks(benchmark, {"mime": "mime"}, Request(tune=2), simplest)
    board = benchmarks.find("fmnist-server-v3")._stored(with_runs=True)
    stored = checks.add_controls(replace(board, controls={}, notes=[]))
    assert not stored.controls and "'mime with momentum' cannot run here" in stored.notes[0]


def test_a_second_search_is_reported_from_half_a_point():
    stored = benchmarks.find("fmnist-ring-v3")._stored()
    simplest, *others = second_search.checked_methods(stored)
    assert simplest == "dpsgd" and len(others) == 2
    stored = replace(stored, second_gains={"dpsgd": 0.0049, "d2": 0.0051, "tracking": -0.02})
    (note,) = board_text.undertuned_notes(stored)
    assert note == "A second search improved d2 by 0.51 points on validation data."


@pytest.mark.slow
def test_a_row_whose_loss_exploded_is_named():
    stable = benchmarks.find("fmnist-server-v3")._stored(with_runs=True).rows(["fedadam"])
    assert "unstable" not in " ".join(board_table.table(stable).printed().notes)
    warning = f"{caveats.EXPLODED_LOSS} 1e4"
    exploded = replace(stable, runs=[run | {"warnings": warning} for run in stable.runs])
    notes = " ".join(board_table.table(exploded).printed().notes)
    assert f"spiked or diverged in {len(stable.seeds)} of {len(stable.seeds)} test runs" in notes


@pytest.mark.slow_except("fmnist-ring-v3")
@pytest.mark.parametrize("name", ["fmnist-ring-v3", "fmnist-server-v3", "fmnist-personal-v3"])
def test_every_row_of_a_board_searches_the_learning_rate_and_a_momentum(name):
    benchmark = benchmarks.find(name)._without_stored()
    runs = [fs.preset(method, benchmark=benchmark) for method in benchmark.baselines]
    for control in control_rows.controls(runs[0], "accuracy_mean"):
        changes = {**control.changes, **control.start}
        runs.append(fs.preset(control.method, benchmark=benchmark, **changes))
    for run in runs:
        keys = TuningSpace.around(run, {}, {}, benchmark).axes.keys()
        assert "local.lr" in keys, run.method
        assert len(keys & {"optimizer.momentum", "algorithm.beta"}) == 1, run.method
        assert not run.optimizer.weight_decay

"""What a sweep prints counts the runs that earlier commands and other sweeps have stored."""

import re

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.report.values import swept_references
from fedscale.sweep.command import sweep_
from fedscale.sweep.options import run_command
from fedscale.sweep.planning import reuse
from tests.models.test_kept_classifier import ROTATED, configure, export

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 1}
SMALL |= {"data.synthetic_samples": 120}
WORDS = " ".join(f"{key}={value}" for key, value in SMALL.items())


@pytest.fixture
def command(without_ray, cache, capsys):
    def run(text):
        assert run_command(sweep_, text.split()) == 0
        return capsys.readouterr().out

    return run


class Forgetful(fs.Algorithm):
    mu: float = 0.1


def test_notes_and_the_best_score_describe_the_whole_table(command):
    start = f"{__file__}:Forgetful {WORDS} --seeds 0 --name main"
    first = command(f"{start} algorithm.mu=1,2 local.lr=0.5")
    second = command(f"{start} algorithm.mu=1 local.lr=1e-6")
    assert "algorithm.mu had no effect, because 1, 2 gave" in second
    best = r"best (accuracy \S+)"
    assert re.findall(best, second) == re.findall(best, first)[-1:]


class Fragile(fs.Local):
    def train(self, clients):
        assert self.lr < 1, "too large"
        return super().train(clients)


@pytest.mark.slow
def test_an_earlier_failure_is_explained_but_does_not_fail_the_command(command, capsys):
    start = f"fedavg local.name={__file__}:Fragile {WORDS} --seeds 0 --name main"
    assert run_command(sweep_, f"{start} local.lr=0.1,2".split()) == 1
    (failure,) = re.findall(r".*: failed: .*too large.*", capsys.readouterr().out)
    said = command(f"{start} local.lr=0.1")
    assert "1 failed" in said and failure in said and "resume with" not in said


@pytest.mark.slow
def test_the_transport_note_covers_the_values_of_an_earlier_command(command, small_transformers):
    words = "rounds=2 local.steps=1 data.clients=4 graph.degree=2 data.train_size=40 merge.steps=5"
    words += " data.test_size=20 data.eval_size=0 backbone.weights=random --seeds 0 --name eps"
    command(f"dfrost {words} merge.epsilon=0.01,0.5")
    said = command(f"dfrost {words} merge.epsilon=0.01")
    assert "collapsed the prompts at merge.epsilon=0.5" in said


@pytest.mark.final_table(computed=False)
def test_a_dry_run_counts_the_runs_that_it_would_copy(command, tmp_path):
    command(f"fedavg {WORDS} local.lr=0.03 --seeds 0 --name first")
    second = f"fedavg {WORDS} local.lr=0.03,0.1 --seeds 0 --name second"
    assert "1 of the runs are already complete" in command(f"{second} --dry-run")
    assert "0 of the runs are already complete" in command(f"{second} --dry-run --fresh")
    assert not (tmp_path / "results/second").exists()
    assert "1 runs were copied" in command(second)


@pytest.mark.parametrize("tuner", ["tpe", pytest.param("race", marks=pytest.mark.slow)])
@pytest.mark.final_table(computed=False)
def test_a_dry_run_counts_the_tuning_trials_that_it_would_copy(command, tuner, tmp_path):
    start = f"fedavg {WORDS} --tune 2 --tuner {tuner} --seeds 0"
    assert re.search(r"[1-9] validation runs", command(f"{start} --name second --dry-run"))
    command(f"{start} --name first")
    said = command(f"{start} --name second --dry-run")
    assert "\n0 validation runs and 0 test runs remain" in said
    assert not list(tmp_path.glob("results/second*"))
    assert "tuning trials were copied" in command(f"{start} --name second")


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
def test_a_run_that_two_searches_propose_is_printed_once(command):
    said = command(f"fedavg,{__file__}:Forgetful {WORDS} --tune 2 --tuner race --seeds 0")
    lines = re.findall(r"run (\d+)/(\d+): (.*seed=10\d\d):", said)
    assert [int(number) for number, _, _ in lines] == list(range(1, len(lines) + 1))
    stored = fs.load("results/fedavg-Forgetful-tuned-validation", "runs")
    assert len(lines) == len(stored)


def test_a_reference_that_is_a_grid_point_is_declared(without_ray, cache):
    options = {"references": {"usual": ("fedavg", {"local.lr": 0.1})}, "name": "main", **SMALL}
    sweep = fs.Sweep("fedavg", grid={"local.lr": [0.1, 0.5]}, seeds=2, **options)
    sweep.run()
    both = dict.fromkeys(sweep.runs.query("label == 'usual'")["run_id"], "")
    assert len(both) == 2 and swept_references.read("results/main") == both
    assert len(sweep.effects()) == 1
    shifted = fs.Sweep("fedavg", grid={"local.lr": [0.5, 0.7]}, seeds=2, **options)
    shifted.run()
    assert swept_references.read("results/main") == both
    scores = shifted.table().query("name == 'fedavg'")["accuracy"]
    assert shifted.effects()["effect"].abs().tolist() == pytest.approx([np.ptp(scores)])


@pytest.mark.parametrize("search", [0, 2])
def test_an_earlier_point_or_a_trial_stays_swept_as_a_reference(without_ray, cache, search):
    options = {"name": "main", "seeds": 1, "search": search, **SMALL}
    if not search:
        fs.Sweep("fedavg", grid={"local.lr": [0.1]}, **options).run()
    grid = {"local.lr": [0.1, 0.5] if search else [0.5]}
    references = {"usual": ("fedavg", {"local.lr": 0.1})}
    fs.Sweep("fedavg", grid=grid, references=references, **options).run()
    swept = fs.load("results/main", "final", {"reference": False})
    assert sorted(swept["local.lr"]) == [0.1, 0.5]


@pytest.mark.slow
def test_a_corrected_model_is_not_called_edited(tmp_path, cache):
    export(tmp_path, ROTATED)
    run = configure(tmp_path)
    label = run.flat()["backbone.code"]
    assert label.startswith("corrected")
    before = {"run_id": ["before"], "config": [run.json_text().replace(label, "")]}
    assert reuse.describe_code_changes([(run, "")], pd.DataFrame(before)) == []

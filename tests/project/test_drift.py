"""The measurements and the design of the drift experiment in analysis/drift."""

import numpy as np
import pandas as pd
import pytest
import torch
from scipy.stats import ttest_rel

import fedscale as fs
from analysis.drift import components, data, experiment, figure, publish
from fedscale.merge.transport import ot_merge
from tests.support.tiny_run import config, finish, orchestrator


def test_drift_is_measured_in_units_of_the_initial_spread():
    start = torch.tensor([[2.0, 0.0], [-2.0, 0.0]])
    shifts = torch.tensor([[[0.0, 8.0]], [[0.0, 2.0]]])  # Each is 3 from their mean.
    assert components.drift(start + shifts, start) == pytest.approx(3 / 2)


@pytest.mark.parametrize("factor, collapses", [(0.95, False), (1.05, True)])
def test_nearly_equal_prompts_collapse_only_above_the_critical_epsilon(factor, collapses):
    prompts = torch.randn(6, 4, 16, dtype=torch.float64)
    start = prompts.mean((0, 1)) + 1e-3 * torch.randn(4, 16)
    epsilon = factor * components.critical_epsilon(prompts)
    merged = ot_merge(prompts.flatten(0, 1), start, epsilon=epsilon, lam=0, steps=300)
    assert bool(merged.phi.std(0).max() < 1e-4) == collapses


def test_each_client_has_five_classes_of_one_domain():
    labels = np.arange(90) % 30
    parts = components.DomainClasses().split(labels, 6, np.random.default_rng(0))
    assert sorted(np.concatenate(parts)) == [*range(90)]
    assert [{*labels[rows] // 10} for rows in parts] == [{0}, {0}, {1}, {1}, {2}, {2}]
    assert all(len({*labels[rows]}) == 5 for rows in parts)


@pytest.mark.slow
@pytest.mark.parametrize(
    "method, keys", [("dfrost", {}), ("davg_adam_pt", {"merge": components.MeasuredMean()})]
)
def test_the_server_equals_gossip_on_a_complete_graph(method, keys, small_transformers):
    short = {"rounds": 2, "local.steps": 1}
    server = {key: experiment.SETTINGS[key] for key in ("regime.name", "regime.average")}
    expected = finish(orchestrator(config(method, **short, **{"graph.degree": 7}))).payload()
    actual = finish(orchestrator(config(method, **short, **server, **keys))).payload()
    for name in ("prompts", "head.weight"):
        np.testing.assert_allclose(actual[name], expected[name], atol=1e-4)


def test_leads_are_paired_by_rate_and_seed():
    rng = np.random.default_rng(0)
    scores = rng.random((2, 2, 3))
    levels = [0.1, 1.0], [figure.BASELINE, "transport"], range(3)
    index = pd.MultiIndex.from_product(levels, names=[figure.RATE, "rule", "seed"])
    runs = pd.DataFrame({"accuracy_mean": scores.ravel()}, index).reset_index()
    shuffled = runs.reindex(columns=figure.COLUMNS).sample(frac=1, random_state=rng)
    last = figure.summarize(shuffled).iloc[-1]
    low, high = ttest_rel(100 * scores[1, 1], 100 * scores[1, 0]).confidence_interval()
    assert (last["lead"], last["interval"]) == pytest.approx(((low + high) / 2, (high - low) / 2))


def test_the_method_table_pairs_final_scores_and_counts_diverged_runs():
    rows = [
        ("davg_adam_pt", 0, 2, "completed", 0.5),
        ("davg_adam_pt", 1, 2, "completed", 0.7),
        ("dfrost", 0, 2, "completed", 0.6),
        ("dfrost", 0, 1, "completed", 0.2),
        ("dfrost", 1, 1, "diverged", 0.1),
    ]
    rounds = pd.DataFrame(rows, columns=["method", "seed", "round", "status", "accuracy_mean"])
    rounds[["local.lr", "local.prompt_lr"]] = 0.1
    row = experiment.method_table(rounds, 2).loc["dfrost"]
    assert [*row[["accuracy", "lead", "diverged"]]] == pytest.approx([60, 10, 1])


def test_the_manual_shows_the_stored_results_of_the_default_design():
    text = publish.PAGE.read_text()
    assert "| D-FROST |" in publish.BLOCK.search(text)[0] and publish.render_page(text) == text
    runs = pd.read_csv(publish.FOLDER / publish.RUNS_FILE)
    assert {*runs[figure.RATE]} == {*experiment.PROMPT_RATES}
    assert runs["rule"].nunique() == 2 + len(experiment.EPSILON_FACTORS)
    assert (runs.groupby([figure.RATE, "rule"])["accuracy_mean"].count() == 3).all()


def test_a_folder_without_the_images_is_refused(tmp_path):
    with pytest.raises(fs.ConfigError, match=r"give a folder with cifar10\.parquet"):
        data.prepare(tmp_path, tmp_path / "joined.npz")


@pytest.mark.slow
def test_the_pilot_sets_the_epsilons_of_the_drift_sweep(tmp_path, without_ray, small_transformers):
    images = np.random.default_rng(0).integers(256, size=(150, 32, 32, 3), dtype=np.uint8)
    np.savez(tmp_path / "images.npz", x=images, y=np.arange(150) % 30)
    small = {"backbone.name": "nano", "rounds": 2, "local.steps": 1}
    settings = experiment.SETTINGS | small | {"data.name": str(tmp_path / "images.npz")}
    del settings["backbone.image_size"]
    stages = experiment.Experiment(settings, [11], tmp_path)
    critical = stages.critical_epsilons(0.01, [0.01])
    runs = stages.vary_drift(0.01, critical)
    expected = [0.01, *(factor * critical[0.01] for factor in experiment.EPSILON_FACTORS)]
    assert sorted(runs["merge.epsilon"].dropna()) == pytest.approx(sorted(expected))
    assert runs["drift"].count() == 1 and runs["merge_transported"].count() == len(expected)

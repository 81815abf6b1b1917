"""Tables average folds within each seed, and each fold is tuned without its test rows."""

import numpy as np
import pandas as pd
import pytest
from matplotlib.collections import PolyCollection
from scipy import stats
from sklearn.metrics import roc_auc_score

import fedscale as fs
from fedscale.report import fold_means_table
from fedscale.report.dispatch import report_all
from fedscale.report.options import ReportOptions
from tests.support.inline_tune import without_figures

pytestmark = pytest.mark.usefixtures("cache")
KEYS = {"data.name": "rows.csv", "data.client": "site", "data.folds": 2, "rounds": 1}
KEYS |= {"backbone.name": "linear", "regime.participation": 1, "cpus_per_worker": 1}
FOLDS = {"data.fold": [0, 1]}


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(140, 3))).add_prefix("f")
    table["site"] = ["bern"] * 120 + ["oslo"] * 20
    table["label"] = [*(table.f0[:120] > rng.normal(size=120)), True, *[False] * 19]
    table.to_csv("rows.csv", index=False)
    return table


def train(fold, seed, keys):
    config = fs.preset("fedavg", seed=seed, **KEYS | {"data.fold": fold} | keys)
    return config, fs.run(config, results="results")


def test_a_table_by_site_averages_the_folds_of_complete_seeds(rows):
    scores = {"bern": [], "oslo": []}
    for seed, fold in [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0)]:
        config, run = train(fold, seed, {"metric.name": "sklearn.metrics:roc_auc_score"})
        for site, own in rows.iloc[config.data.load().test.rows].groupby("site"):
            if seed < 2 and own.label.any():
                scores[site].append(
                    roc_auc_score(own.label, fs.load_model(run)(own).softmax(1)[:, 1])
                )
    table = fs.compare("results", columns="client", values="roc_auc_score_own")
    by_seed = np.array([np.reshape(values, (2, -1)).mean(1) for values in scores.values()])
    np.testing.assert_allclose(table.to_frame().iloc[0, :2], by_seed.mean(1), atol=1e-6)
    np.testing.assert_allclose(table.to_frame("std").iloc[0, :2], by_seed.std(1, ddof=1), atol=1e-6)
    assert table.to_frame().iloc[0, 2] == pytest.approx(by_seed.mean())
    for text in ("over 2 seeds", "mean over 2 cross-validation folds", "in only 1 of 2 folds"):
        assert text in table.to_markdown()


@pytest.mark.slow
def test_intervals_cover_the_folds_and_bands_count_seeds():
    scores = np.empty((2, 3, 2))
    for rate, seed, fold in np.ndindex(scores.shape):
        _, run = train(fold, seed, {"local.lr": [0.01, 1][rate]})
        scores[rate, seed, fold] = 100 * run.summary["accuracy_mean"]
    slow, fast = scores.mean(2)
    table = fs.compare("results", rows="local.lr", versus="0.01")
    low, high = stats.ttest_rel(fast, slow).confidence_interval()
    over_folds = stats.t.ppf(0.975, 1) * np.diff(scores, axis=0)[0].mean(0).std(ddof=1) * 1.5**0.5
    expected = max((high - low) / 2, over_folds)
    assert table._table.data["accuracy_difference_ci"][1] == pytest.approx(expected)
    band = table.figure(x="round").axes[0].findobj(PolyCollection)[0]
    assert np.ptp(band.get_paths()[0].vertices[:, 1]) == pytest.approx(2 * slow.std(ddof=1))
    train(0, 0, {"local.lr": 0.5})
    assert "incomplete" in fs.compare("results", rows="local.lr").to_markdown()
    assert "**" not in fs.compare("results", rows="data.fold", where={"local.lr": 1}).to_markdown()


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
def test_tuning_never_sees_the_test_rows_of_its_fold(rows, without_ray, capsys):
    tested = fs.preset("fedavg", **KEYS).data.load().test.rows
    rows.loc[tested, ["f0", "f1"]] *= -50
    rows.to_csv("changed.csv", index=False)
    losses = []
    for name in ("rows", "changed"):
        keys = KEYS | {"data.name": f"{name}.csv"}
        fs.Sweep("fedavg", grid=FOLDS, name=name, seeds=[0], tune=2, **keys).run()
        trials = fs.load(f"results/{name}-validation").query("round == 1")
        by_fold = trials.sort_values("local.lr").groupby("data.fold")
        losses.append([each[["loss", "accuracy_mean"]].to_numpy().tolist() for _, each in by_fold])
    assert losses[0][0] == losses[1][0] and losses[0][1] != losses[1][1]
    with without_figures():
        report_all("results", "rows")
    assert "from 2 searches" in capsys.readouterr().out
    assert fs.compare("results", "rows").to_frame("seeds").iloc[0, 0] == 1

    later = {"seeds": [0], "start_from": "results/rows"}
    references = {"long": ("fedavg", {"rounds": 2})}
    same = fs.Sweep("fedavg", grid=FOLDS, name="same", references=references, **later)
    same.run()
    assert same.table(by_fold=False)["runs"].tolist() == [1, 1]
    assert fs.compare("results", "same").to_frame("seeds").iloc[:, 0].tolist() == [1, 1]
    with pytest.raises(fs.ConfigError, match="has seen test samples"):
        fs.Sweep("fedavg", grid=FOLDS, **later, **{"data.folds": 3}).run()


@pytest.mark.slow
def test_a_later_sweep_averages_folds_that_have_inherited_different_values(without_ray):
    for fold, rate in enumerate((0.2, 0.4)):
        grid = {"data.fold": [fold], "local.lr": fs.Axis(low=rate, high=1.5 * rate)}
        fs.Sweep("fedavg", grid=grid, name="tuned", seeds=[0], tune=1, **KEYS).run()
    grid = FOLDS | {"local.epochs": [1, 9]}
    later = fs.Sweep("fedavg", grid=grid, name="later", seeds=[0], start_from="results/tuned")
    later.run()
    final = fs.load("results/later", "final")
    assert final["local.lr"].nunique() == 2
    expected = final.groupby("local.epochs")["accuracy_mean"].mean()
    np.testing.assert_allclose(later.table(by_fold=False)["accuracy"], expected)
    np.testing.assert_allclose(later.effects()["effect"], expected.diff()[9])
    exported = fs.compare("results", "later", rows="local.epochs", versus="1")
    np.testing.assert_allclose(exported.to_frame().iloc[:, 0], 100 * expected)
    assert "omit the variation from tuning" not in exported.to_markdown()
    assert len(later.figure().axes[0].containers) == 1


@pytest.mark.parametrize(
    ("axes", "options", "cause"),
    [
        ({"data.fold": fs.Axis(low=0, high=1)}, {"tune": 2}, "easiest fold"),
        (FOLDS, {"search": 2}, "easiest fold"),
        (FOLDS, {"tune": 2, "tune_overrides": {"data.fold": 0}}, "would see the test samples"),
    ],
)
def test_a_search_cannot_choose_the_fold(axes, options, cause, without_ray):
    with pytest.raises(fs.ConfigError, match=cause):
        fs.Sweep("fedavg", grid=axes, **options, **KEYS).run()


def test_a_search_over_a_custom_setting_named_fold_keeps_its_references():
    grid = {"data.fold": fs.Axis(low=0, high=3)}
    sweep = fs.Sweep("fedavg", grid=grid, search=2, references={"plain": "fedavg"})
    assert [point.label for point in sweep.reference_points()] == ["plain"]


@pytest.mark.slow
def test_the_mean_over_folds_follows_a_requested_objective():
    losses = [train(fold, 0, {})[1].rounds["loss_own_max"].iloc[-1] for fold in (0, 1)]
    options = ReportOptions(objective="loss_own_max")
    table = fold_means_table.table("results", "runs", [], options=options)
    assert table.data["loss_own_max"][0] == pytest.approx(np.mean(losses))

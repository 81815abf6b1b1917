"""A search's study, figure and importances."""

import shlex

import numpy as np
import pytest
from click.testing import CliRunner
from optuna.distributions import CategoricalDistribution, FloatDistribution
from scipy import linalg, stats

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report import build
from fedscale.report.html import html_report
from fedscale.report.search import searches, signal
from fedscale.report.search.figure import search_figure
from fedscale.report.search.optuna_plots import study_figures
from tests.support import grids
from tests.support.summaries import figures_of

SPACE = {f"merge.{name}": FloatDistribution(0.1, 0.9) for name in ("epsilon", "lam", "x")}


def test_the_signal_test_is_an_anova_with_the_huynh_feldt_correction():
    rng = np.random.default_rng(0)
    scores = rng.normal(size=(6, 4)) + np.outer(range(6), rng.normal(1, 1, 4))
    contrasts = linalg.helmert(6) @ scores
    eigenvalues = np.linalg.eigvalsh(np.cov(contrasts))
    box = eigenvalues.sum() ** 2 / (5 * (eigenvalues**2).sum())
    epsilon = (4 * 5 * box - 2) / (5 * (3 - 5 * box))
    ratio = 4 * scores.mean(axis=1).var(ddof=1) / eigenvalues.mean()
    assert epsilon < 1
    expected = stats.f.sf(ratio, 5 * epsilon, 15 * epsilon)
    assert signal._repeated_measures(scores) == pytest.approx(expected)


@pytest.mark.parametrize("seeds", [(0,), pytest.param((0, 1, 2), marks=pytest.mark.slow)])
def test_noise_gets_no_importances(tmp_path, seeds):
    rng = np.random.default_rng(0)
    search = grids.search(tmp_path, SPACE, lambda *_: rng.normal(0.5, 0.01), 8, seeds)
    assert search.findings()[-1].startswith("no importances: ")


@pytest.mark.slow
def test_a_single_setting_gets_no_importance(tmp_path):
    space = {"merge.epsilon": SPACE["merge.epsilon"]}
    search = grids.search(tmp_path, space, lambda point, _: point["merge.epsilon"], 10, (0,))
    (line,) = search.findings()
    assert line.startswith("best of the search: ")


@pytest.mark.slow
def test_a_search_has_a_panel_per_setting_and_no_penalty_wins(tmp_path):
    def score(point, seed):
        return None if point["merge.lam"] > 0.8 else point["merge.epsilon"] + seed / 100

    search = grids.search(tmp_path, SPACE, score, 10)
    *_, shares, remark = search.findings()
    assert shares.startswith("  all: merge.") and "diverged trial" in remark
    folder = tmp_path / "s"
    study = fs.load_study(folder)
    means = fs.load(folder, "final").groupby("trial")["accuracy_mean"].mean()
    assert means.isna().any() and study.best_value == pytest.approx(means.max())
    assert study.best_trial.user_attrs["trial"] == means.idxmax()

    history, *panels = search_figure(study, fs.load(folder), fs.load(folder, "runs")).axes
    assert [axes.get_xlabel() for axes in panels] == [*SPACE]
    (best,) = [line for line in history.lines if line.get_label() == "best so far"]
    np.testing.assert_allclose(best.get_ydata(), 100 * means.dropna().cummax())
    build.report(tmp_path, "s", "merge.epsilon", over_rounds=False)
    assert {path.stem for path in tmp_path.glob("figures/*")} == {"s"}
    assert "best so far" in (tmp_path / "figures/s.svg").read_text()
    note = f"which have no point: {means.isna().sum()} failed or diverged."
    assert note in searches.search_sections(tmp_path, ["s"], {})
    assert [plot.data[0].type for plot in figures_of(study)].count("contour") == 3


@pytest.mark.slow
def test_the_table_numbers_the_trials_and_prints_no_intervals_for_them(tmp_path):
    rng = np.random.default_rng(0)
    grids.search(tmp_path, SPACE, lambda *_: rng.uniform(0.4, 0.6), 5)
    means = fs.load(tmp_path / "s", "final").groupby("trial")["accuracy_mean"].mean()
    page = html_report.sweep_data(tmp_path / "s", "s")
    table = page["comparison"]
    columns = dict(zip(table["headers"], zip(*table["rows"], strict=True), strict=True))
    trials = [int(cell["text"]) for cell in columns["trial"]]
    assert trials == means.sort_values(ascending=False).index.tolist()
    assert not any("±" in cell["text"] for cell in columns["difference"])
    assert page["keys"] == [*SPACE]


@pytest.mark.slow
@pytest.mark.parametrize("last", ["512", "full"])
def test_a_contour_plot_orders_numeric_choices_by_size(tmp_path, last):
    choices = ["8", "32", "128", last]
    space = {
        "merge.epsilon": SPACE["merge.epsilon"],
        "merge.size": CategoricalDistribution(choices),
    }
    grids.search(tmp_path, space, lambda point, _: 0.5, 12, (0,))
    study = fs.load_study(tmp_path / "s")
    figures = study_figures(study, searches._as_in_tables(study, "test"), 4)
    (contour,) = [figure for figure in figures if figure.data[0].type == "contour"]
    if last == "full":
        assert [*contour.layout.yaxis.categoryarray] == choices
    else:
        assert contour.data[0].y[1:-1] == (8, 32, 128, 512)


@pytest.mark.slow
@pytest.mark.final_table
@pytest.mark.usefixtures("without_ray")
@pytest.mark.parametrize("more", ["", "local.batch_size=4..9"])
def test_the_printed_command_confirms_the_best_trial(tmp_path, monkeypatch, more):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedscale.report.dispatch.report_of", lambda *_: lambda *_: [])
    command = (
        "sweep fedavg data.name=synthetic backbone.name=linear data.clients=2 rounds=1 "
        "data.synthetic_samples=100 data.validation=0.2 local.lr=0.01..1:log --name s --seeds 4 "
        f"--search optuna --num-samples 2 {more}"
    )
    output = CliRunner().invoke(cli, command.split(), catch_exceptions=False).output
    (line,) = [line for line in output.splitlines() if line.startswith("confirm the best")]
    for words in map(shlex.split, line.split(" && ")):
        CliRunner().invoke(cli, words[words.index("sweep") :], catch_exceptions=False)
    final = fs.load("results/s-confirm", "final")
    assert sorted(final["seed"]) == sorted(2 * [5, 6, 7, 8, 9])
    assert final["data.validation"].eq(0).all()
    best = fs.load_study("results/s").best_params
    defaults = fs.preset("fedavg").flat()
    tested = {*final[list(best)].itertuples(index=False, name=None)}
    assert tested == {tuple(best.values()), tuple(defaults[key] for key in best)}

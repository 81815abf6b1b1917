"""The summary table and figure of runs with `data.local_test`."""

from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.report import build
from fedscale.report.figures.client_scores import client_figure
from fedscale.report.sweep_figures import tradeoffs
from tests.support.summaries import summary_of

KEYS = {"backbone.name": "linear", "data.clients": 12, "data.min_size": 8, "data.train_size": 400}
KEYS |= {"data.local_test": 0.25, "data.unseen_clients": 2, "rounds": 2, "data.test_size": 20}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """Return a results folder and its runs by (method, alpha, seed)."""
    folder, runs = tmp_path_factory.mktemp("results"), {}
    for alpha, seed in ((0.1, 0), (0.1, 1), (5.0, 0)):
        keys = KEYS | {"data.alpha": alpha, "seed": seed}
        alone = fs.preset("ditto", "offline", keys | {"local.lam": 0, "regime.participation": 1})
        for config in (
            fs.preset("fedavg", "offline", keys),
            alone.replace({"method": "local_only"}),
        ):
            runs[config.method, alpha, seed] = fs.run(config, results=str(folder))
    return folder, runs


@pytest.mark.slow
def test_the_final_score_is_plotted_beside_the_total_upload(results):
    folder, runs = results
    figure = tradeoffs.score_and_bytes(fs.load(folder / "runs"), "data.alpha")
    row = [label.get_text() for label in figure.axes[0].get_yticklabels()].index("fedavg")
    score, uploaded = (axes.lines[0].get_xdata()[row] for axes in figure.axes)
    ours = [runs["fedavg", 0.1, seed] for seed in (0, 1)]
    assert score == pytest.approx(100 * np.mean([run.summary["accuracy_mean"] for run in ours]))
    assert uploaded == pytest.approx(np.mean([r.rounds["bytes_sent"].sum() for r in ours]) / 1e6)


@pytest.mark.slow
def test_clients_are_paired_with_local_only_by_data_seed_and_client(results):
    folder, runs = results
    table = summary_of(folder / "runs").rows
    table = table.set_index(["name", "data.alpha"])
    for alpha, seeds in ((0.1, (0, 1)), (5.0, (0,))):
        ours, alone = ([runs[name, alpha, s] for s in seeds] for name in ("fedavg", "local_only"))
        pairs = zip(ours, alone, strict=True)
        wins = np.mean([a.clients["accuracy"] > b.clients["accuracy"] for a, b in pairs])
        row = table.loc["fedavg", alpha]
        assert row["clients.beat_local_only"] == pytest.approx(wins)
        assert row["accuracy"] == pytest.approx(np.mean([r.summary["accuracy_mean"] for r in ours]))
        for name in ("worst_tenth", "unseen", "averaged"):
            expected = np.mean([run.summary[f"accuracy_{name}"] for run in ours])
            assert row[f"clients.{name}"] == pytest.approx(expected)
    assert table.loc["fedavg", "clients.beat_local_only"].nunique() == 2
    assert (
        table.loc["local_only", ["clients.beat_local_only", "clients.averaged"]]
        .isna()
        .all(axis=None)
    )


@pytest.mark.slow
def test_the_report_shows_the_columns_and_draws_the_clients(results, capsys):
    written = build.report(results[0], "runs", over_rounds=False)
    text = " ".join(capsys.readouterr().out.split())
    assert "on the per-client test set" in text and "local_only" in text
    assert r"Beat local\_only: the clients" in Path(written[1]).read_text()
    assert any(path.endswith("runs_clients.png") for path in written)


@pytest.mark.slow
def test_without_local_only_the_figure_shows_the_worst_tenth(results):
    folder = results[0] / "runs"
    figure = client_figure(folder, fs.load(folder, where={"method": "fedavg"}), [])
    assert "worst tenth" in figure.axes[1].get_ylabel()
    assert len(figure.axes[0].lines) == 2

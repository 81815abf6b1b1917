"""The data embedded in the HTML report. `test_browser` checks how it is displayed."""

import json
import re
from itertools import product

import pytest
from plotly.offline import get_plotlyjs

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.report.html import html_report
from fedscale.report.options import checked_options
from fedscale.store.searches.journal import load_study as read_study
from fedscale.sweep.options import run_command
from tests.support import grids, records
from tests.support.summaries import sweep_table


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    root = tmp_path_factory.mktemp("page")
    records.write_sweep(root, epsilons=(0.1, 1.0))
    records.write(root, "other", records.config(0, epsilon=0.5))
    records.write(root, "other", records.config(1), status="failed", upto=0)
    assert run_command(cli, ["report", str(root), "--html"]) == 0
    return root / "report.html"


def write_journal(root):
    """Write the journal of a two-parameter search with one pruned and one running trial."""
    log = {"log": True, "step": None}
    axis = {"name": "FloatDistribution", "attributes": {"low": 0.001, "high": 1.0, **log}}
    events = []
    for number in range(12):
        value = 0.5 + 0.02 * number
        point = {"merge.epsilon": 0.01 * (number + 1), "merge.lam": 0.5 / (number + 1)}
        events.append(["ask", number, point])
        if number < 11:
            events.append(["report", number, [2, value]])
            events.append(["prune" if number == 3 else "tell", number, value])
    space = {"merge.epsilon": axis, "merge.lam": axis}
    about = {"mode": "max", "metric": "accuracy_mean", "space": space}
    (root / "_search.json").write_text(json.dumps({"about": about, "events": events}))


@pytest.mark.slow
def test_search_adds_optuna_plots(tmp_path):
    records.write(tmp_path, "eps", records.config(0))
    write_journal(tmp_path / "eps")
    study = read_study(tmp_path / "eps")
    assert [t.state.name for t in study.trials].count("PRUNED") == 1 and len(study.trials) == 11
    assert study.best_params["merge.epsilon"] == 0.11
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    page = tmp_path / "report.html"
    assert page.read_text().count("plotly-graph-div") >= 5


def test_dashboard_needs_a_search(tmp_path, capsys):
    pytest.importorskip("optuna_dashboard")
    records.write(tmp_path, "eps", records.config(0))
    assert run_command(cli, ["dashboard", str(tmp_path / "eps")]) == 2
    assert "no hyperparameter search" in capsys.readouterr().err


def data(page):
    return json.loads(re.search(r'id="data">(.*?)</script>', page.read_text())[1])


def test_embedded_data_matches_the_results(page):
    eps, other = data(page)["sweeps"]
    assert (eps["name"], len(eps["runs"]), eps["keys"]) == ("eps", 9, ["merge.epsilon"])
    run = next(run for run in eps["runs"] if run["own"].get("merge.epsilon") == 0.1)
    assert run["rounds"]["round"] == [2, 4, 6] and run["rounds"]["bytes"] == [8000, 16000, 24000]
    stored = fs.load(page.parent / "eps", where={"run_id": run["id"]})["accuracy_mean"].dropna()
    assert run["metrics"]["accuracy_mean"] == pytest.approx(stored.tolist(), abs=1e-6)
    # Only every second round is evaluated.
    assert run["losses"] == {"round": [1, 2, 3, 4, 5, 6], "loss": [1.0] * 6}
    assert len(run["clients"]) == 4 and eps["common"]["data.partition"] == "extreme"
    assert [run["status"] for run in other["runs"]].count("failed") == 1


@pytest.mark.slow
def test_running_run_shows_its_stored_clusters(tmp_path):
    run = fs.preset("ssdfl", **{"data.clients": 4, "graph.degree": 2})
    records.write(tmp_path, "s", json.loads(run.json_text()), status="running", upto=2)
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    (result,) = data(tmp_path / "report.html")["sweeps"][0]["runs"]
    assert result["network"]["clusters"] == [[0, 1], [2, 3]]


class CustomMerge(fs.Merge):
    """A custom component, whose code the results do not store."""

    def merge(self, near):
        return near.mean()


@pytest.mark.slow
def test_gossip_topology_is_rebuilt_from_settings(tmp_path):
    run = fs.preset("dpsgd", **{"data.clients": 6, "graph.degree": 2, "rounds": 2})
    for config in (run, run.replace({"local.lr": 0.5}), run.replace({"merge": CustomMerge()})):
        records.write(tmp_path, "s", json.loads(config.json_text()), links=False)
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    one, *others = (run["network"] for run in data(tmp_path / "report.html")["sweeps"][0]["runs"])
    assert others == [one, one] and one["clusters"] == [[*range(6)]]
    links = {frozenset(pair) for pair in one["links"]}
    assert links == {frozenset(pair) for pair in run.graph.network(run, 1).edges}


def test_plotted_means_follow_the_options_of_the_table(page):
    folder = page.parent / "eps"
    options = checked_options(last=2)
    shown = html_report.sweep_data(folder, "eps", options=options)
    table = sweep_table(fs.load(folder), options=options)
    table = table.sort_values(["reference", "accuracy"], ascending=[True, False])
    for statistic, column in {"mean": "accuracy", "std": "accuracy_std"}.items():
        plotted = [row[statistic]["final"]["accuracy_mean"] for row in shown["rows"]]
        assert plotted == pytest.approx(table[column].tolist(), rel=1e-5)


def test_the_lines_of_an_effects_chart_average_over_the_same_cells(tmp_path):
    rates = {0.01: 0.3, 0.1: 0.5, 1000.0: 0.1}
    for method, rate, alpha, seed in product(("fedavg", "scaffold"), rates, (0.1, 1.0), (0, 1)):
        status = "diverged" if (method, rate, alpha) == ("scaffold", 1000, 0.1) else "completed"
        score = rates[rate] + alpha / 10 + (method == "scaffold") / 5
        settings = {"method": method, "local.lr": rate, "data.alpha": alpha}
        grids.write(tmp_path, settings, seed, score, status=status)
    chart = html_report.sweep_data(tmp_path / "s", "s")["effect_charts"]["means"]["data.alpha"]
    assert chart["values"] == ["0.1", "1"]
    scores = {line["label"]: line["scores"] for line in chart["lines"]}
    assert scores == {"fedavg": [41, 50], "scaffold": [61, 70]}


def test_report_loads_no_external_resources(page):
    # `test_browser` checks that Plotly sends no request.
    text = page.read_text().replace(get_plotlyjs(), "")
    assert not re.search(r"https?://|<link|src=|@import", text)


def test_stored_text_is_not_executed(tmp_path):
    text = "</script><script>alert(1)</script>"
    records.write(tmp_path, "s", records.config(extra=text))
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0
    result = tmp_path / "report.html"
    assert text not in result.read_text()
    assert data(result)["sweeps"][0]["common"]["merge.extra"] == text


@pytest.mark.slow
def test_search_with_only_failed_trials(tmp_path):
    records.write(tmp_path, "s", records.config(), status="failed", upto=0)
    search = {"about": {"mode": "min", "space": {}}, "events": [["ask", 0, {}], ["fail", 0, None]]}
    (tmp_path / "s" / "_search.json").write_text(json.dumps(search))
    assert [trial.state.name for trial in read_study(tmp_path / "s").trials] == ["FAIL"]
    assert run_command(cli, ["report", str(tmp_path), "--html"]) == 0

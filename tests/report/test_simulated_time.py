"""Time to a target, and the figures of runs with a clock."""

from pathlib import Path

import pytest

import fedscale as fs
from fedscale.report import simulated_time
from fedscale.report.dispatch import report_of
from fedscale.report.html import html_report
from fedscale.report.notes import evidence
from fedscale.report.options import DEFAULTS
from fedscale.report.table.typesetting import for_terminal
from fedscale.report.times_table import keys_of, times_table
from tests.regimes.timing.support import three
from tests.report.test_browser import browser, open_tab  # noqa: F401
from tests.support.tabular import start
from tests.support.tiny_run import finish


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    root = tmp_path_factory.mktemp("timed")
    for seed in range(3):
        finish(start(three("fedavg", seed=seed, eval_every=1), root))
    finish(start(three("ditto", devices="none", eval_every=1), root))
    return root


def test_table_and_curve_follow_each_seed(results):
    rounds = fs.load(results / "tiny")
    rounds["accuracy_mean"] = (rounds["seed"] + rounds["round"]) / 4
    table = simulated_time.time_to_target(rounds, [0.75, 2])
    assert table[["name", "reached", "runs"]].values.tolist() == [
        ["fedavg", 2, 3],
        ["fedavg", 0, 3],
    ]
    shown = for_terminal(times_table(table, keys_of(table), rounds, simulated_time.MAX_ROWS))
    cells = [next(each.cells) for each in shown.columns]
    assert [*map(str, cells)] == ["fedavg", "16.5 ± 7.8 (2 of 3)", "–"]
    (line,) = simulated_time.time_curve(rounds).axes[0].lines
    assert line.get_xydata().ravel() == pytest.approx([11, 50, 22, 75])


def test_a_paper_gets_the_caveats_without_their_remedies(results, monkeypatch):
    caveat = "Times may be too long; more clients shorten them."
    monkeypatch.setattr(
        evidence, "CHECKS", [lambda found: dict.fromkeys(found.runs["run_id"], caveat)]
    )
    found = evidence.Evidence(fs.load(results / "tiny"), fs.load(results / "tiny", "runs"))
    table = simulated_time.annotated_table(found, DEFAULTS)
    assert table.printed().notes == [f"‡ {caveat}"]
    assert table.for_paper().printed().notes == ["‡ Times may be too long."]


@pytest.mark.slow
def test_reports_show_simulated_time(results):
    names = {Path(path).name for path in report_of("tiny", lambda *_: [])(str(results), "tiny")}
    assert {"tiny_time.csv", "tiny_time.png", "tiny_activity.png"} <= names
    page = html_report.sweep_data(results / "tiny", "tiny")
    run = next(run for run in page["runs"] if run["name"] == "fedavg")
    assert run["rounds"]["sim_seconds"] == [11, 22] and len(page["times"]["rows"]) == 1
    intervals = simulated_time.load_timeline(results / "tiny", run["id"]).intervals
    ends = [end for client, _, _, end in intervals if client == 2]
    assert ends == pytest.approx([1.5, 9.5, 11, 12.5, 20.5, 22])


@pytest.mark.slow
def test_browser_draws_the_time_axis(browser, results):  # noqa: F811
    with open_tab(browser, Path(html_report.write(results, ["tiny"])).as_uri()) as tab:
        tab.get_by_label("learning curves by").select_option("sim_seconds")
        assert "simulated seconds" in tab.locator("svg text").all_text_contents()
        assert "Simulated seconds to a target" in tab.locator("#comparison").text_content()

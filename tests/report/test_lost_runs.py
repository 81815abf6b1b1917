"""Every view ranks a row that has lost seeds as the table does, and names the lost runs."""

import pytest

import fedscale as fs
from fedscale.report import tables
from fedscale.report.figures import curves
from fedscale.report.html import html_report
from fedscale.report.summary.shortening import shorten
from tests.support import grids

NOTE = "not completed, not drawn: 2 diverged (FedAvg, local.lr=9); 3 failed (FedAvg, local.lr=0.5)"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The only run that completes at the rate 9 has the best score, and none completes at 0.5."""
    root = tmp_path_factory.mktemp("lost")
    for seed in range(3):
        statuses = {0.5: "failed", 9: "diverged" if seed else "completed"}
        for rate in (0.5, 1, 2, 3, 9):
            status = statuses.get(rate, "completed")
            settings = {"method": "fedavg", "local.lr": float(rate)}
            grids.write(root, settings, seed, rate / 10 + seed / 100, status=status)
    return root / "s"


def legend_of(figure):
    (legend,) = figure.legends
    title = legend.get_title().get_text().replace("\n", " ")
    return title, [text.get_text() for text in legend.get_texts()]


def test_the_best_rows_have_all_their_seeds(folder):
    best, _ = shorten(tables.sweep_summary(fs.load(folder)), "s", 2)
    assert best.rows["local.lr"].tolist() == [3, 2]


@pytest.mark.slow
def test_the_best_curves_have_all_their_seeds_and_the_note_covers_the_others(folder, monkeypatch):
    monkeypatch.setattr(curves, "MAX_LINES", 4)
    title, entries = legend_of(curves.rounds_curve(fs.load(folder)))
    assert entries == ["local.lr=3 (3 runs)", "local.lr=2 (3 runs)"]
    assert title.lower().endswith(NOTE.lower())


@pytest.mark.slow
def test_the_page_and_the_export_have_the_order_and_the_note_of_the_table(folder):
    page = html_report.sweep_data(folder, "s")
    rates = [page["runs"][row["runs"][0]]["own"]["local.lr"] for row in page["rows"]]
    assert rates == [3, 2, 1, 9]
    assert [row[1]["text"] for row in page["comparison"]["rows"]] == ["3", "2", "1", "9", "0.5"]
    assert [(row["rank"], row["lost"]) for row in page["rows"]][2:] == [(2, ""), (3, "2 diverged")]
    texts = [entry["text"] for entry in page["lost"]["entries"]]
    assert f"{page['lost']['heading']}: {'; '.join(texts)}".lower() == NOTE.lower()
    caption = fs.compare(folder, rows="local.lr")._plot((), "", "").caption()
    assert "Not completed, not drawn: 2 diverged (" in caption and "; 3 failed (" in caption


@pytest.mark.slow
@pytest.mark.parametrize(("completed", "lost"), [(False, True), (0.0, 1.0)])
def test_a_figure_is_drawn_if_only_the_value_zero_has_a_result(tmp_path, completed, lost):
    grids.write(tmp_path, {"merge.x": completed}, 0, 0.5)
    grids.write(tmp_path, {"merge.x": lost}, 0, 0.5, status="failed")
    title, _ = legend_of(curves.sweep_curve(fs.load(tmp_path / "s"), "merge.x"))
    assert "1 failed" in title

"""The HTML report and the documentation site in Chromium."""

import json
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.store.parquet import store
from fedscale.store.searches import baselines, tuning
from fedscale.sweep.options import run_command
from tests.report.test_html_report import write_journal
from tests.support import grids, records

ROOT = Path(__file__).parents[2]
LABEL = "<b>prox</b> & co"
BROWSERS = ("chromium-headless-shell", "chromium", "google-chrome")
PAGES = ("index", "guide/compare", "reference/methods", "reference/api", "results/leaderboards")
"""The manual's first page, and those with the most images, code and wide tables."""
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def browser():
    playwright = pytest.importorskip("playwright.sync_api")
    # The headless shell is the same engine, but starts no browser window for each page.
    path = next(filter(None, map(shutil.which, BROWSERS)), None)
    if path is None:
        pytest.skip("needs Chromium on PATH")
    local_only = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--disable-quic"]
    with playwright.sync_playwright() as started:
        yield started.chromium.launch(executable_path=path, args=[*local_only, "--disable-gpu"])


def is_remote(address):
    return address.startswith("http") and not address.startswith("http://127.0.0.1")


def listen(tab):
    """Return a list that collects a tab's errors and its requests to other hosts."""
    errors = []
    tab.on("pageerror", lambda error: errors.append(str(error)))
    tab.on("console", lambda log: errors.append(log.text) if log.type == "error" else None)
    tab.on("request", lambda sent: errors.append(sent.url) if is_remote(sent.url) else None)
    tab.set_default_timeout(180_000)  # Plotly is slow to start beside other test processes.
    return errors


@contextmanager
def open_tab(browser, address, width=1280):
    """Open a page, and check that it fits the viewport and logs no errors."""
    with browser.new_page(viewport={"width": width, "height": 900}) as tab:
        errors = listen(tab)
        tab.goto(address)
        assert tab.evaluate("document.documentElement.scrollWidth") <= width, address
        yield tab
    assert errors == [], address


GO_TO_VIEW = """(view) => {
  history.pushState(null, "", `#${view}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
  scrollTo(0, 0);
}"""


@pytest.fixture(scope="module")
def show(browser):
    """Return a function like `open_tab` that keeps one tab per report, because Plotly loads slowly.

    The address holds all that the user has chosen, so going to it undoes an earlier test's steps.
    """
    loaded = {}

    @contextmanager
    def show_view(report, view="", width=1280, scheme="light"):
        if report not in loaded:
            tab = browser.new_page()
            loaded[report] = tab, listen(tab)
            tab.goto(report)
        tab, errors = loaded[report]
        tab.set_viewport_size({"width": width, "height": 900})
        tab.emulate_media(media="screen", color_scheme=scheme)
        tab.evaluate(GO_TO_VIEW, view)
        assert tab.evaluate("document.documentElement.scrollWidth") <= width, report
        try:
            yield tab
            assert errors == [], report
        finally:
            errors.clear()

    yield show_view
    for tab, _ in loaded.values():
        tab.close()


def build_report(root):
    assert run_command(cli, ["report", str(root), "--html"]) == 0
    return (root / "report.html").as_uri()


def table_rows(tab, section):
    headers = tab.locator(f"{section} th").all_text_contents()
    cells = np.reshape(tab.locator(f"{section} td").all_text_contents(), (-1, len(headers)))
    return pd.DataFrame(cells, columns=headers)


def traces(tab, chart, section="#charts"):
    """Return the traces of a Plotly chart that have hover texts."""
    plot = tab.locator(f"{section} .js-plotly-plot").nth(chart)
    return [trace for trace in plot.evaluate("(plot) => plot.data") if trace["hoverinfo"] == "text"]


def last_lines(trace):
    return [text.rpartition("<br>")[2] for text in trace["hovertext"]]


def mean_std(values):
    return f"{100 * values.mean():.1f} ± {100 * values.std():.1f}"


@pytest.mark.usefixtures("without_ray")
def test_displayed_values_match_the_parquet_files_of_a_real_sweep(browser, tmp_path):
    settings = {"backbone.name": "mlp", "data.clients": 4, "rounds": 2, "eval_every": 1}
    settings |= {"data.train_size": 200, "data.test_size": 97, "regime.participation": 1}
    fs.Sweep(
        "fedavg",
        name="s",
        grid={"local.lr": [0.01, 0.1]},
        references={LABEL: ("fedprox", {})},
        overrides={**settings, "metric.name": "sklearn.metrics:roc_auc_score"},
        seeds=2,
    ).run(address="local", workers=0, results=str(tmp_path))
    runs = pd.read_parquet(tmp_path / "s/runs")
    rounds = pd.read_parquet(tmp_path / "s/rounds").merge(runs, on="run_id")
    groups = [rows for _, rows in rounds.groupby(["label", "local.lr"])]
    final = [mean_std(rows.query("round == 2")["accuracy_mean"]) for rows in groups]
    with open_tab(browser, build_report(tmp_path)) as tab:
        assert tab.locator("main > *").first.get_attribute("id") == "comparison"
        table = table_rows(tab, "#comparison")
        assert table["method"].tolist() == ["FedAvg", "FedAvg", LABEL]
        by_rate = dict(zip(table["local.lr"], table["accuracy %"], strict=True))
        assert by_rate == dict(zip(["0.01", "0.1", "–"], final, strict=True))
        swept, reference = traces(tab, 0)
        assert last_lines(swept) == final[:2] and last_lines(reference)[0] == final[2]
        means = [100 * rows.query("round == 2")["accuracy_mean"].mean() for rows in groups]
        np.testing.assert_allclose([*swept["y"], reference["y"][0]], means, atol=1e-3)
        assert sorted(map(last_lines, traces(tab, 1))) == sorted(
            [
                f"round {n}: {mean_std(values)}"
                for n, values in rows.groupby("round")["accuracy_mean"]
            ]
            for rows in groups
        )
        assert LABEL in tab.locator("#charts .legendtext").all_text_contents()
        plot = tab.locator("#charts .js-plotly-plot").first
        plot.evaluate("(plot) => Plotly.Fx.hover(plot, [{curveNumber: 1, pointNumber: 0}])")
        assert LABEL in plot.locator(".hovertext").text_content()
        stored = rounds.query("round == 2").set_index("run_id")
        for column, header, factor in [
            ("accuracy_mean", "final test accuracy (%)", 100),
            ("roc_auc_score", "final roc_auc_score", 1),
        ]:
            tab.get_by_label("metric").first.select_option(column)
            table = table_rows(tab, "#runs")
            assert len(table) == 6
            values = table[header].astype(float) / factor
            np.testing.assert_allclose(values, stored.loc[table["run"], column], atol=5e-4)


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    """A report with a large sweep, equal scores, a reference, a search and a failed sweep."""
    root, rng = tmp_path_factory.mktemp("report"), np.random.default_rng(0)
    for number in range(210):
        config = records.config(number % 3, 2, epsilon=0.001 * (1 + number // 3))
        records.write(root, "eps", config, accuracy=rng.uniform(0.4, 0.6), links=False)
    for seed in range(3):  # The mean of three times 0.7 is not exactly 0.7.
        records.write(root, "equal", records.config(seed, 2), accuracy=0.7)
    records.write(root, "failed", records.config(), status="failed", upto=0)
    records.write_sweep(root, "other", epsilons=(0.1, 1.0))
    write_journal(root / "other")
    return build_report(root)


def test_filters_change_the_charts(report, show):
    with show(report, width=390, scheme="dark") as tab:
        tab.get_by_text("show 10 more").click()
        assert tab.locator("#runs tbody tr").count() == 210
        others, *best = traces(tab, 1)
        assert (others["name"], others["visible"]) == ("64 others (click to show)", "legendonly")
        table = table_rows(tab, "#comparison")
        assert [last_lines(trace)[-1] for trace in best] == [
            f"round 2: {text}" for text in table["accuracy %"][:6]
        ]
        tab.get_by_label("filter merge.epsilon").select_option(index=2)
        assert len(traces(tab, 1)) == 1
        assert tab.locator("#runs tbody tr").count() == 3
        tab.get_by_label("filter merge.epsilon").select_option("")
        tab.get_by_label("compare with").select_option(label="other")
        assert tab.locator("#charts section").count() == 2
        tab.get_by_label("group by").select_option("method")
        curves = traces(tab, 1, "#charts section:last-child")
        assert sum(trace["showlegend"] for trace in curves) == 2


TRY_EVERY_OPTION = """() => {
  const fields = () => document.querySelectorAll("#filters select, #controls select"), pages = [];
  for (let i = 0; i < fields().length; i++) {
    const first = fields()[i].value, values = [...fields()[i].options].map((o) => o.value);
    for (const value of [...values.filter((other) => other !== first), first]) {
      fields()[i].value = value;
      fields()[i].dispatchEvent(new Event("change"));
      const sections = document.querySelectorAll("#comparison, #charts, #runs");
      pages.push([...sections].map((section) => section.innerHTML).join());
    }
  }
  return pages;
}"""


def test_every_control_works(report, show):
    with show(report) as tab:
        for name in ("failed", "equal", "other"):
            tab.locator("#sweeps select").first.select_option(label=name)
            pages = tab.evaluate(TRY_EVERY_OPTION)
            assert len(pages) >= 10
            for page in pages:
                assert "NaN" not in page and "undefined" not in page
                assert name == "failed" or page.count("js-plotly-plot") >= 3
        for index in (0, 4):
            tab.locator("#runs input").nth(index).click()
        tab.locator("#runs th button").last.click()
        assert table_rows(tab, "#runs")["run"].is_monotonic_increasing
        leading = table_rows(tab, "#chosen > .settings")
        assert leading["setting"].tolist()[:2] == ["seed", "merge.epsilon"]
        assert tab.locator("[data-search] .js-plotly-plot:visible").count() == 5
        history = tab.locator("[data-search] .js-plotly-plot").first
        assert history.evaluate("(plot) => plot.data[0].x") == [1, 2, 3, *range(5, 12)]


@pytest.fixture(scope="module")
def unstable(tmp_path_factory):
    """A grid with a reference at one α and a lone best seed, and a sweep with local scores."""
    root = tmp_path_factory.mktemp("unstable")
    for alpha, rate, seed in product((0.1, 10.0), (0.1, 1.0), range(3)):
        is_lost = (alpha, rate) == (10, 1) and seed > 0
        settings = {"method": "scaffold", "data.alpha": alpha, "local.lr": rate}
        score = 0.3 + alpha / 50 + rate / 10 + seed**2 / 100
        status = "diverged" if is_lost else "completed"
        grids.write(root, settings, seed, score, status=status, loss=1e9 if is_lost else 1.0)
    for seed in range(3):
        settings = {"method": "fedavg", "data.alpha": 0.1, "local.lr": 0.5}
        grids.write(root, settings, seed, 0.2, label="base")
        run_id = records.write(root, "t", records.config(seed, 2), links=False)
        clients = [records.client_row(3, k) | {"accuracy_own": k / 4} for k in range(4)]
        store.write_rows(root, "t", run_id, "clients", clients)
    for name, seed in product(("none", "topk"), range(2)):
        settings = {} if name == "none" else {"compression.name": name, "compression.fraction": 0.1}
        grids.write(root, settings, seed, 0.6725 if name == "none" else -0.5, sweep="u")
        grids.write(root, {"method": "fedavg"}, seed, 0.4, sweep="u", label="base")
    return build_report(root)


def test_runs_without_a_component_are_the_value_none(unstable, show):
    with show(unstable) as tab:
        tab.locator("#sweeps select").first.select_option(label="u")
        table = table_rows(tab, "#comparison")
        assert table["compression.name"].tolist() == ["none", "topk", "–"]
        plot = tab.locator("#charts .js-plotly-plot").first
        assert plot.evaluate("(plot) => plot.layout.xaxis.ticktext") == ["none", "topk"]
        assert last_lines(traces(tab, 0)[0]) == table["accuracy %"][:2].tolist()
        tab.get_by_label("y axis").select_option("log")
        assert "1 value of 0 or less" in tab.locator("#charts figcaption").first.text_content()
        tab.get_by_label("filter compression.name").select_option("none")
        assert [trace["mode"] for trace in traces(tab, 0)] == ["markers"] * 2


def test_a_ticked_row_and_its_curves_are_both_in_the_window(report, show):
    with show(report) as tab:
        for index in (0, 100, -1):
            box = tab.locator("#runs input").nth(index)
            box.click()
            row = box.bounding_box()
            plot = tab.locator("#chosen .js-plotly-plot").first.bounding_box()
            assert 0 <= row["y"] < tab.locator("#chosen").bounding_box()["y"] - row["height"]
            assert plot["y"] + plot["height"] <= tab.viewport_size["height"]


def test_charts_mark_lost_runs_and_keep_a_reference_on_its_data(unstable, show):
    def reference_x():
        return [trace["x"] for trace in traces(tab, 0) if trace["name"].startswith("base")]

    with show(unstable) as tab:
        note = "not completed, not drawn: 2 diverged (SCAFFOLD, data.alpha=10, local.lr=1)"
        assert note in tab.locator("#charts figcaption").first.text_content()
        assert traces(tab, 0)[0]["marker"]["symbol"] == ["circle", "circle-open"]
        assert reference_x() == [[0.1]]
        assert tab.locator("#comparison figcaption", has_text="Effects of").count() == 1
        tab.get_by_label("filter local.lr").select_option("0.1")
        assert reference_x() == [[0.1]] and tab.locator("#charts .warning").count() == 0
        tab.get_by_label("filter data.alpha").select_option("10")
        assert reference_x() == []


def test_a_diverged_run_is_listed_last_and_has_its_own_curves(unstable, show):
    with show(unstable) as tab:
        for _ in ("as in the table", "ascending", "descending"):
            assert table_rows(tab, "#runs")["status"].tolist()[-2:] == ["diverged"] * 2
            tab.get_by_role("button", name="final test accuracy").click()
        tab.locator("#runs input").last.click()
        tab.get_by_label("y axis").select_option("log")
        (scores,), (losses,) = traces(tab, 0, "#chosen"), traces(tab, 1, "#chosen")
        assert scores["y"] == pytest.approx([32, 64])
        assert (losses["x"], losses["y"]) == ([1, 2], [1e9, 1e9])
        for plot in tab.locator("#chosen .js-plotly-plot").all():
            assert plot.evaluate("(plot) => plot.layout.yaxis.type") == "log"


def test_each_sweep_starts_with_its_own_metric_which_the_clients_box_follows(unstable, show):
    with show(unstable) as tab:
        metric = tab.locator("#controls select").first
        metric.select_option("loss")
        tab.locator("#sweeps select").first.select_option(label="t")
        assert metric.input_value() == "accuracy_mean"
        box = tab.locator("#charts figure", has_text="of the clients").locator(".js-plotly-plot")
        assert box.count() == 0
        metric.select_option("accuracy_own_mean")
        assert box.evaluate("(plot) => plot.data[0].x") == [0, 25, 50, 75] * 3


def test_a_print_from_dark_mode_has_dark_labels_and_names_its_filters(unstable, show):
    with show(unstable, scheme="dark") as tab:
        tab.get_by_label("filter seed").select_option("0")
        tab.emulate_media(media="print")
        assert tab.get_by_text("filtered by seed=0").is_visible()
        # Plotly is replacing the labels, so one call must both find a label and read its colour.
        fill = tab.evaluate("getComputedStyle(document.querySelector('#charts .ytick text')).fill")
        assert fill == "rgb(27, 31, 36)"


@pytest.mark.usefixtures("without_ray")
def test_the_searches_of_a_tuned_sweep_are_drawn_when_opened(browser, tmp_path):
    settings = {"data.name": "synthetic", "data.synthetic_samples": 100, "data.clients": 2}
    settings |= {"backbone.name": "linear", "rounds": 1}
    sweep = fs.Sweep(["fedavg", "fedprox"], name="s", overrides=settings, seeds=1, tune=3)
    sweep.run(address="local", workers=0, results=str(tmp_path))
    first_seed = {"method": "fedprox", "seed": 1000}
    trials = fs.load(tmp_path / "s-validation", "final", first_seed).sort_values("trial")
    with open_tab(browser, build_report(tmp_path)) as tab:
        search = tab.locator("[data-tuned] details", has_text="FedProx: trial")
        search.locator("summary").click()
        history = search.locator(".js-plotly-plot").first.evaluate("(plot) => plot.data[0]")
        assert history["x"] == [1, 2, 3]
        assert history["y"] == pytest.approx((100 * trials["accuracy_mean"]).tolist())

        table = table_rows(tab, "#comparison > section:last-child")
        winners = table[table["result"].str.startswith("won")]
        selections = tuning.read(tmp_path / "s")
        assert winners["trial"].tolist() == [str(each.trial + 1) for each in selections]
        assert len(table) == 6 and tab.locator("#comparison .unfollowed").count() == 0
        tab.get_by_role("link", name="curves and commands").click()
        tab.get_by_role("link", name="on the test set").wait_for()
        assert table_rows(tab, "#comparison").equals(table)
        runs = table_rows(tab, "#runs")
        assert runs["trial"].str.contains("(winner)", regex=False).sum() == 2
        candidates = runs[runs["trial"].str.startswith("trial")]
        assert (candidates.groupby(["method", "trial"])["local.lr"].nunique() == 1).all()
        tab.go_back()
        tab.get_by_role("link", name="curves and commands").wait_for()


def test_the_view_survives_a_comparison_and_says_what_ignores_it(unstable, show):
    with show(unstable, width=390) as tab:
        score = tab.get_by_role("button", name="final test accuracy").bounding_box()
        assert score["x"] + score["width"] < 390
        tab.get_by_label("filter seed").select_option("1")
        tab.get_by_label("metric").first.select_option("loss")
        assert tab.locator("#comparison .unfollowed").count() == 3  # two tables, and the effects
        tab.get_by_label("compare with").select_option("u")
        assert tab.get_by_label("filter seed").input_value() == "1"
        tab.go_back()
        tab.wait_for_function("!state.beside && state.measure == 'loss'")
        tab.locator("#failed input").click()
        tab.get_by_role("button", name="copy").press("Enter")
        tab.wait_for_function("getSelection().toString().startsWith('fedscale run scaffold')")
        tab.locator("#runs input").first.click()
        assert tab.locator("#chosen").evaluate("(panel) => panel.scrollTop") == 0


def layout_of(tab, section, chart=0):
    plot = tab.locator(f"{section} .js-plotly-plot").nth(chart)
    return plot.evaluate("(plot) => plot.layout")


def test_the_tables_follow_the_filters(unstable, show):
    with show(unstable) as tab:
        whole = table_rows(tab, "#comparison > section:first-child")
        tab.get_by_label("filter local.lr").select_option("0.1")
        shown = table_rows(tab, "#comparison > section:first-child")
        expected = whole[(whole["local.lr"] == "0.1") | (whole["method"].str.startswith("base"))]
        assert len(shown) == 3 and shown.values.tolist() == expected.values.tolist()
        comparison, effects = tab.locator("#comparison .filtered").all_text_contents()
        assert comparison.startswith("3 of 5 rows match local.lr=0.1. Comparisons")
        assert "still include the runs that the filters exclude" in effects
        tab.get_by_label("filter method").select_option("base")
        assert tab.locator("#comparison tbody tr").count() == 1
        assert tab.locator("#comparison .js-plotly-plot").count() == 0


def test_a_filter_finds_the_rows_that_a_long_table_omits(report, show):
    with show(report) as tab:
        listed = {*table_rows(tab, "#comparison")["merge.epsilon"]}
        values = tab.get_by_label("filter merge.epsilon").locator("option").all_text_contents()
        omitted = next(value for value in values[1:] if value not in listed)
        tab.get_by_label("filter merge.epsilon").select_option(label=omitted)
        assert table_rows(tab, "#comparison")["merge.epsilon"].tolist() == [omitted]


def test_the_address_keeps_the_view(unstable, show):
    def view():
        menus = [menu.input_value() for menu in tab.locator("select").all()]
        return menus, tab.locator("#runs").inner_html(), tab.locator("#chosen pre").count()

    with show(unstable) as tab:
        tab.locator("#sweeps select").first.select_option(label="u")
        tab.get_by_label("compare with").select_option("s")
        tab.get_by_label("filter seed").select_option("1")
        for index in (0, 1, 2, 4):
            tab.locator("#runs input").nth(index).click()
        heading = tab.get_by_role("button", name="final test accuracy")
        heading.press("Enter")
        tab.keyboard.press("Enter")  # The heading has kept the focus.
        tab.get_by_label("metric").first.select_option("loss")
        assert tab.locator("[aria-sort=descending]").text_content() == "final training loss"
        before = view()
        assert before[-1] == 4
        tab.reload()
        assert view() == before
        tab.evaluate("location.hash = 'sweep=gone&metric=x&only.seed=9&only.y=1&run=s/z&scale=w'")
        tab.wait_for_function("location.hash === '#sweep=s'")
        assert tab.locator("#runs tbody tr").count() == 15


RATE = 0.012345678912


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """Folds, a search on validation data with failed and pruned runs, and stored baselines."""
    root = tmp_path_factory.mktemp("mixed")
    for method, fold, seed in product(("fedavg", "scaffold"), range(3), range(2)):
        settings = {"method": method, "data.folds": 3, "data.fold": fold}
        grids.write(root, settings, seed, 0.5 + fold / 10 + seed / 50, sweep="folds")
    statuses = ("completed", "completed", "failed", "pruned", "stopped")
    for number, status in enumerate(statuses):
        settings = {"method": "fedavg", "data.validation": 0.2, "local.lr": RATE * (number + 1)}
        grids.write(root, settings, 0, 0.3 + number / 10, sweep="search", status=status)
    write_journal(root / "search")
    stored = baselines.read(ROOT / "fedscale/benchmarks", "mnist.baselines.jsonl").rows(["fedavg"])
    for seed in stored.seeds:
        config = json.loads(fs.preset("fedprox", "mnist", seed=seed, rounds=2).json_text())
        records.write(root, "stored", config, accuracy=0.9, links=False)
    baselines.write(root / "stored", baselines.NAME, stored)
    return build_report(root)


def test_every_score_has_the_name_of_its_own_split(mixed, show):
    with show(mixed, "sweep=search&compare=folds") as tab:
        table = table_rows(tab, "#runs").set_index("sweep")
        for sweep, own, other in [
            ("search", "validation", "test"),
            ("folds", "test", "validation"),
        ]:
            assert (table.loc[sweep, f"final {other} accuracy (%)"] == "–").all()
            assert (table.loc[sweep, f"final {own} accuracy (%)"] != "–").any()
        for section, split in [("first", "validation"), ("last", "test")]:
            captions = tab.locator(f"#charts section:{section}-child figcaption")
            assert f"Final {split} accuracy" in captions.first.text_content()
        boxes = tab.locator("#runs input")
        boxes.first.click()
        assert layout_of(tab, "#chosen")["yaxis"]["title"]["text"] == "validation accuracy (%)"
        boxes.last.click()
        assert layout_of(tab, "#chosen", 1)["yaxis"]["title"]["text"] == "test accuracy (%)"
        assert [len(traces(tab, chart, "#chosen")) for chart in range(3)] == [1, 1, 2]


def test_any_number_of_runs_are_compared_with_their_exact_settings(mixed, show):
    with show(mixed, "sweep=search") as tab:
        assert {*tab.locator("#failed td:nth-child(2)").all_text_contents()} == {
            "failed",
            "pruned",
            "stopped",
        }
        for box in range(5):
            tab.locator("#runs input").nth(box).click()
        names = [trace["name"] for trace in traces(tab, 0, "#chosen")]
        assert len({*names}) == 5 and all(name.startswith("FedAvg, local.lr=") for name in names)
        first = table_rows(tab, "#chosen > .settings").iloc[0].tolist()
        assert (first[0], first[-1]) == ("local.lr", "0.05")
        assert sorted(map(float, first[1:-1])) == [RATE * number for number in range(1, 6)]
        assert f"local.lr={RATE} " in " ".join(tab.locator("#chosen pre").all_text_contents())
        tab.get_by_role("button", name="close").click()
        assert tab.locator("#chosen > *").count() == tab.locator("#runs :checked").count() == 0


def test_folds_and_stored_baselines_have_the_values_of_their_tables(mixed, show):
    with show(mixed, "sweep=folds") as tab:
        assert table_rows(tab, "#comparison")["accuracy %"].tolist() == ["61.0 ± 1.4"] * 2
        assert [last_lines(trace) for trace in traces(tab, 0)] == [["61.0 ± 1.4"]] * 2
        assert (
            len(table_rows(tab, "#runs")[["method", "seed", "data.fold"]].drop_duplicates()) == 12
        )
        tab.locator("#sweeps select").first.select_option(label="stored")
        tab.get_by_label("filter method").select_option("FedAvg (stored)")
        (cell,) = table_rows(tab, "#comparison")["accuracy %"]
        assert last_lines(traces(tab, 0)[0])[0] == cell
        tab.locator("#runs input").first.click()
        assert "--benchmark mnist --run-id fedavg-" in tab.locator("#chosen pre").text_content()


@pytest.fixture(scope="module")
def exploding(tmp_path_factory):
    """Completed runs whose loss is huge between two evaluations, and whose errors differ widely."""
    root = tmp_path_factory.mktemp("exploding")
    for epsilon, seed in product((0.1, 1.0), range(3)):
        config = records.config(seed, 4, epsilon=epsilon)
        run_id = records.write(root, "s", config, upto=2, error=100.0**seed, links=False)
        rows = [records.round_row(3, loss=1.8e22), records.round_row(4, 0.5, 100.0**seed)]
        store.write_rows(root, "s", run_id, "rounds", rows)
    return build_report(root)


def test_an_exploding_loss_is_drawn_in_every_round_on_a_logarithmic_axis(exploding, show):
    with show(exploding, "metric=loss") as tab:
        assert [trace["y"] for trace in traces(tab, 1)] == [[1, 1, 1.8e22, 1]] * 2
        assert layout_of(tab, "#charts", 1)["yaxis"]["type"] == "log"
        assert {*table_rows(tab, "#runs")["status"]} == {"completed, but its loss exploded"}
        assert {*table_rows(tab, "#comparison")["loss exploded"]} == {"3 runs"}
        tab.locator("#runs input").first.click()
        assert layout_of(tab, "#chosen")["yaxis"]["type"] == "log"
        tab.get_by_label("metric").first.select_option("consensus_error")
        tab.get_by_label("y axis").select_option("log")
        assert tab.locator("#charts .warning").count() == 0  # Only the bands reach below 0.


def test_legends_answer_to_keys_and_labels_follow_the_theme(exploding, show):
    with show(exploding) as tab:
        plot = tab.locator("#charts .js-plotly-plot").nth(1)
        plot.locator(".legend .traces").first.focus()
        for num_hidden in (2, 0):  # A curve and its band
            tab.keyboard.press("Enter")
            is_done = (
                "([plot, n]) => plot.data.filter((t) => t.visible == 'legendonly').length == n"
            )
            tab.wait_for_function(is_done, arg=[plot.element_handle(), num_hidden], timeout=30_000)
        tab.emulate_media(color_scheme="dark")
        is_light = "(plot) => getComputedStyle(plot.querySelector('.ytick text')).fill == COLOUR"
        is_light = is_light.replace("COLOUR", "'rgb(232, 234, 237)'")
        tab.wait_for_function(is_light, arg=plot.element_handle(), timeout=30_000)


def test_on_a_phone_a_swipe_scrolls_and_optunas_plots_have_room(mixed, browser):
    phone = {"viewport": {"width": 390, "height": 800}, "has_touch": True, "is_mobile": True}
    with browser.new_page(**phone) as tab:
        tab.set_default_timeout(180_000)
        tab.goto(f"{mixed}#sweep=search")
        plots = tab.locator(".js-plotly-plot:visible").all()
        assert {plot.evaluate("(plot) => plot.layout.dragmode") for plot in plots} == {False}
        areas = tab.locator("[data-search] .nsewdrag:visible").all()
        assert areas and min(area.bounding_box()["width"] for area in areas) > 200
        assert tab.evaluate("document.documentElement.scrollWidth") <= 390


class SiteHandler(SimpleHTTPRequestHandler):
    """Serves the full search index only to index pages, because processing it takes seconds."""

    def translate_path(self, path):
        if not self.headers.get("Referer", "").endswith("/index.html"):
            path = path.replace("/search_index.json", "/short_index.json")
        return super().translate_path(path)

    def log_message(self, *_):
        pass


@pytest.fixture
def site(tmp_path):
    """Build and serve the documentation, and yield its URL."""
    pytest.importorskip("mkdocs")
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "-d", str(tmp_path)]
    subprocess.run(build, cwd=ROOT, check=True)
    assert len(list(tmp_path.rglob("*.html"))) > 15
    index = json.loads((tmp_path / "search/search_index.json").read_text())
    short = json.dumps(index | {"docs": index["docs"][:1]})
    (tmp_path / "search/short_index.json").write_text(short)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SiteHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_documentation_pages_open(browser, site):
    for page in PAGES:
        address = f"{site}/{page}.html"
        with open_tab(browser, address, 390) as tab:
            assert tab.locator("h1").count(), address
            assert tab.evaluate("[...document.images].every((i) => i.naturalWidth > 0)"), address
            tab.set_viewport_size({"width": 1280, "height": 900})
            # The theme animates its layout after a resize.
            tab.wait_for_function("document.documentElement.scrollWidth <= 1280")

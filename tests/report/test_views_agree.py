"""Every view of a sweep shows the table that SciPy gives, from the terminal to the analyses.

The sweeps are drawn at random and stored without training. `FEDSCALE_TEST_EXAMPLES=200` tries more.
"""

import io
import math
import os
import re
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import replace
from functools import lru_cache
from itertools import combinations, product
from statistics import fmean
from types import SimpleNamespace
from unittest import mock

import pandas as pd
import pytest
from matplotlib.figure import Figure
from rich.console import Console

import fedscale as fs
from analysis.ablation import ablation
from analysis.communication import communication
from analysis.sensitivity import sensitivity
from fedscale.report import build, dispatch
from fedscale.report.figures import curves, legends
from fedscale.report.html import html_report
from fedscale.report.summary import shortening
from fedscale.report.values.view import SweepView
from tests.support import expected_tables, planted_sweeps, shown_tables
from tests.support.planted_sweeps import (
    COMPONENT,
    CONDITIONS,
    LABEL,
    METHODS,
    NAME,
    RATE,
    UNSWEPT_ALPHA,
    draw,
)

TITLES = {
    "fedavg": "FedAvg",
    "fedprox": "FedProx",
    "scaffold": "SCAFFOLD",
    "fashion": "Fashion-MNIST subset",
    "mnist": "MNIST",
    "topk": "top-k",
}
NUM_EXAMPLES = int(os.environ.get("FEDSCALE_TEST_EXAMPLES", "0"))
RATES = tuple(number / 100 for number in range(1, shortening.ROWS + 5))
LARGE = planted_sweeps.Design("grid", ("fedavg",), {RATE: RATES}, None, 2, num_lost=5, seed=1000)
"""It has more rows than the tables and the learning curves show."""
PLAIN = planted_sweeps.Design("grid", METHODS, {}, {"method": "fedavg"}, 3, num_lost=0, seed=1001)
"""Methods without a grid, of which one is declared as the reference."""
PAIR = planted_sweeps.Design(
    "grid",
    ("fedavg",),
    {COMPONENT: ("none", "topk")},
    {"method": "fedavg", COMPONENT: "none"},
    3,
    num_lost=0,
    seed=1003,
)
"""An axis of two values, one of which is the reference."""
TWO_AXES = {RATE: (0.01, 0.03, 0.1), "data.alpha": (0.1, 1.0)}
DIVERGING = planted_sweeps.Design("grid", METHODS, TWO_AXES, None, 2, num_lost=2, seed=1005)
"""A grid of two settings, in which only some methods lose cells."""
DATASETS = replace(draw(0), axes={"data.name": CONDITIONS["data.name"], RATE: (0.01, 0.03)})
"""One method without a reference, whose rows compete within each dataset."""
LOST_FOLDS = replace(
    draw(7), seeds=4, axes={RATE: (0.01, 0.03)}, reference={"method": "scaffold", RATE: 0.03}
)
"""A cross-validation in which some seeds lack a fold."""
MAIN_DESIGNS = [
    replace(draw(4), seeds=3),
    PAIR,
    draw(5),
    draw(2),
    replace(draw(11), methods=("fedprox",)),
    DATASETS,
]
"""Each kind of sweep, which suffices for the views that only build on the sweep's table."""
DESIGNS = [
    *MAIN_DESIGNS,
    draw(1),  # a search whose first trial is the reference
    draw(6),  # a tuned sweep without a reference, and with lost runs
    LOST_FOLDS,
    LARGE,
    PLAIN,
    DIVERGING,
    *map(draw, range(12, 12 + NUM_EXAMPLES)),
]
pytestmark = pytest.mark.slow_except("grid-4", "grid-1003")


def name_of(design):
    return f"{design.kind}-{design.seed}"


# These designs lead `DESIGNS`, because pytest shares a fixture between cases of the same index.
for_main_designs = pytest.mark.parametrize("sweep", MAIN_DESIGNS, ids=name_of, indirect=True)


@pytest.fixture(scope="module", params=DESIGNS, ids=name_of)
def sweep(request, tmp_path_factory):
    """Store a sweep and write its report, with the figures kept in place of their images."""
    design = request.param
    root = tmp_path_factory.mktemp("results")
    expected = expected_tables.Table(design, planted_sweeps.store(design, root))
    drawn = []

    def keep(figure, file, **_):
        file.write(str(len(drawn)).encode())
        drawn.append(figure)

    console = Console(file=io.StringIO(), width=400)
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()):
        patch.setattr(Figure, "savefig", keep)
        patch.setattr(build, "terminal", lambda: console)
        dispatch.report_all(str(root))
    rows, notes = shown_tables.terminal_table(console.file.getvalue())
    return SimpleNamespace(
        design=design,
        root=root,
        expected=expected,
        rows=rows,
        notes=notes,
        figures={path.stem: drawn[int(path.read_text())] for path in root.glob("figures/*.png")},
    )


@pytest.fixture(scope="module")
def program(sweep):
    """A `Sweep` that takes the stored runs for its own."""
    design = sweep.design
    folder = str(sweep.root / NAME)
    program = fs.Sweep([*design.methods], grid=design.axes, name=NAME)
    run_ids = {*fs.load(folder, "runs", replaced=True)["run_id"]}
    is_search = design.kind == "search"
    program._plan = SimpleNamespace(folder=folder, run_ids=run_ids, ranking="", space=is_search)
    return program


def exactly(expected):
    return pytest.approx(expected, abs=1e-6, nan_ok=True)


def as_printed(expected):
    return pytest.approx(expected, abs=0.0501, nan_ok=True)


def is_shown_as(value, shown):
    """Return whether a setting has this title or these leading digits."""
    if isinstance(value, str):
        return " ".join(shown.split()) in (value, TITLES.get(value))
    return float(shown) == pytest.approx(value, rel=1e-3)


def has_settings(settings, shown):
    return all(is_shown_as(value, shown[key]) for key, value in settings.items())


def row_named(expected, name, settings):
    """Return the one configuration with this name and these settings."""
    if name == LABEL:
        return expected.reference
    (row,) = (
        row
        for row in expected.swept
        if is_shown_as(row.name, name) and has_settings(row.settings, settings)
    )
    return row


def row_drawn(sweep, point, x_key=""):
    """Return the configuration with a point's mean, which is random. Its label decides a tie."""
    rows = [row for row in sweep.expected.rows if row.mean == exactly(point.y)]
    assert rows, f"{point} is the mean of no configuration"
    if len(rows) == 1:
        return rows[0]
    name = re.split("[ ,]", point.label)[0]
    if name == LABEL:
        return sweep.expected.reference
    if number := re.search(r"trial (\d+)", point.label):
        return next(row for row in rows if row.trial == int(number[1]))
    shown = dict(re.findall(r"(\S+)=([^, ]+)", point.label)) | ({x_key: point.x} if x_key else {})
    (row,) = (
        row
        for row in rows
        if ("=" in name or is_shown_as(row.method, name))
        and has_settings({key: row.settings[key] for key in shown}, shown)
    )
    return row


def printed_order(sweep):
    return [row_named(sweep.expected, cells["method"].split()[0], cells) for cells in sweep.rows]


def in_both_roles(sweep):
    """Return the rows of a view of the whole grid, which repeats a reference in the grid."""
    return sweep.expected.rows + [sweep.expected.reference] * sweep.design.has_swept_reference


def test_the_terminal_has_the_expected_cells(sweep):
    expected = sweep.expected
    for row, cells in zip(printed_order(sweep), sweep.rows, strict=True):
        score = cells.get("accuracy %") or cells["test accuracy %"]
        assert shown_tables.numbers(score) == as_printed((row.mean, row.std)), row
        assert int(cells.get("runs") or cells["seeds"]) == row.seeds, row
        assert cells.get("not completed", "") == ", ".join(row.lost), row
        difference, half_width = expected.difference(row)
        if sweep.design.kind == "search":  # A search has chosen its trials by their scores.
            half_width = math.nan
        text = cells.get("difference", "")
        assert shown_tables.numbers(text) == as_printed((difference, half_width)), row
        assert text.startswith("*") == (abs(difference) > half_width), row
        if sweep.design.kind == "search" and not row.is_reference:
            assert cells["trial"] == str(row.trial), row


def test_the_terminal_ranks_rows_with_lost_runs_last(sweep):
    expected = sweep.expected
    order = printed_order(sweep)
    if expected.reference:
        assert order.pop() is expected.reference
    best = expected.best(shortening.ROWS)
    assert sorted(row.rank for row in order) == [row.rank for row in best]
    assert len({*order}) == len(order)
    for group in expected.rankings:
        shown = [row for row in order if row in group]
        start = order.index(shown[0])
        assert order[start : start + len(shown)] == shown, "competing rows stand together"
        assert [row.rank for row in shown] == sorted(row.rank for row in shown)


def test_the_csv_file_has_every_row_with_six_digits(sweep):
    assert_has_every_row(pd.read_csv(sweep.root / f"figures/{NAME}.csv"), sweep.expected)


@for_main_designs
def test_the_python_table_has_every_row(sweep, program):
    assert_has_every_row(program.table(by_fold=False), sweep.expected)


def records_of(table):
    """Return the rows of a DataFrame, in which a run without the component has a null."""
    return table.astype(object).fillna({COMPONENT: "none"}).to_dict("records")


def assert_has_every_row(frame, expected):
    table = records_of(frame)
    rows = [row_named(expected, cells["name"], cells) for cells in table]
    assert len(rows) == len({*rows}) == len(expected.rows)
    for row, cells in zip(rows, table, strict=True):
        columns = ("accuracy", "accuracy_std", "difference", "difference_ci")
        shown = [100 * cells[column] for column in columns]
        values = [row.mean, row.std, *expected.difference(row)]
        assert shown == pytest.approx(values, 1e-5, nan_ok=True), row


def assert_is_labelled(point, row, keys):
    """Check that a legend entry names a row's method, if any, and its settings `keys`."""
    name = re.split("[ ,]", point.label)[0]
    if name == LABEL:
        assert row.is_reference, point
        return
    assert "=" in name or is_shown_as(row.method, name), (row, point)
    settings = dict(re.findall(r"(\S+)=([^, ]+)", point.label))
    assert has_settings({key: row.settings[key] for key in keys}, settings), (row, point)


def assert_notes_lost_runs(figure, rows):
    """Check that a figure's legend lists or counts the rows that have lost runs."""
    heading = shown_tables.legend_heading(figure)
    listed = re.findall(r"((?:\d+ (?:diverged|failed)(?:, )?)+) \(", heading)
    num_unlisted = sum(map(int, re.findall(r"(\d+) more", heading)))
    lost = [", ".join(row.lost) for row in rows if row.lost]
    assert len(listed) + num_unlisted == len(lost), heading
    assert not Counter(listed) - Counter(lost), heading


def test_the_figure_draws_each_row_where_it_ran(sweep):
    assert_draws_each_row(sweep.figures[NAME], sweep)


@for_main_designs
def test_the_python_figure_draws_each_row_where_it_ran(sweep, program):
    assert_draws_each_row(program.figure(), sweep)


def assert_draws_each_row(figure, sweep):
    design, expected = sweep.design, sweep.expected
    if design.kind == "search":
        assert_draws_the_trials(figure.axes[0], expected)
        return
    axes = figure.axes[0]
    x_key = next((key for key in design.keys if key in axes.get_xlabel()), "")
    assert x_key or not design.keys, axes.get_xlabel()
    drawn = []
    for point in shown_tables.points(axes):
        row = row_drawn(sweep, point, x_key)
        drawn.append(row)
        assert_is_labelled(point, row, [key for key in design.keys if key != x_key])
        if point.x is None:
            assert row.is_reference and x_key != design.condition, point
            if row.settings.get(design.condition, UNSWEPT_ALPHA) != UNSWEPT_ALPHA:
                assert f"{design.condition}=" in point.label, "a level names its own data"
            continue
        assert point.spread == exactly(row.std if row.seeds > 1 else 0), row
        if x_key:
            assert is_shown_as(row.settings[x_key], point.x), (row, point)
    assert Counter(drawn) == Counter(row for row in in_both_roles(sweep) if row.seeds)
    assert_notes_lost_runs(figure, in_both_roles(sweep))


def assert_draws_the_trials(axes, expected):
    """Check a search's history, in which only a trial with all its seeds has a score."""
    lines = {line.get_label(): line.get_xydata() for line in axes.lines}
    trials = {row.trial: row for row in expected.rows if row.trial}
    means = {number: row.mean for number, row in trials.items() if not row.lost}
    assert dict(lines["trial"]) == exactly(means)
    best = min((trials[number] for number in means), key=lambda row: row.rank)
    assert lines["best trial"][0].tolist() == exactly([best.trial, best.mean])
    assert {x for x, _ in lines.get("failed or diverged", [])} == trials.keys() - means.keys()
    is_drawn = expected.reference and not expected.reference.lost
    levels = [level.y for level in shown_tables.levels(axes)]
    assert levels == exactly([expected.reference.mean] if is_drawn else [])


def test_the_learning_curves_end_at_the_means_of_the_best_rows(sweep):
    expected = sweep.expected
    figure = sweep.figures[f"{NAME}_rounds"]
    is_shortened = len(expected.swept) > curves.MAX_LINES
    kept = expected.best(curves.MAX_LINES // 2) if is_shortened else expected.swept
    kept = [*kept, *filter(None, [expected.reference])]
    ends = shown_tables.curve_ends(figure.axes[0])
    rows = [row_drawn(sweep, end) for end in ends]
    assert Counter(rows) == Counter(row for row in kept if row.seeds)
    for row, end in zip(rows, ends, strict=True):
        if number := re.search(r"trial (\d+)", end.label):
            assert int(number[1]) == row.trial, row
        else:
            assert_is_labelled(end, row, sweep.design.keys)
    if not is_shortened:
        assert_notes_lost_runs(figure, expected.rows)


@pytest.fixture(scope="module")
def page(sweep):
    place = str(sweep.root / NAME)
    with legends.use_legend(place, fs.load(place, "runs", replaced=True)):
        return html_report.sweep_data(place, NAME)


def test_the_page_has_the_terminals_table_and_notes(sweep, page):
    table = page["comparison"]
    rows = shown_tables.page_table(table)
    headings = sweep.rows[0].keys()
    assert [{key: cells[key] for key in headings} for cells in rows] == sweep.rows
    assert table["findings"] == sweep.notes[: len(table["findings"])]
    (legend, *_) = sweep.notes[len(table["findings"]) :]
    assert legend.startswith(("Mean ±", "One seed")), "the terminal has no further note"
    assert_qualifies_tuning(sweep, table["caption"], sweep.expected.difference)


def assert_qualifies_tuning(sweep, text, difference):
    """Check that a caption says whether the intervals of a tuned sweep cover the tuning."""
    has_intervals = any(difference(row)[1] > 0 for row in sweep.expected.rows)
    is_qualified = has_intervals and sweep.design.kind == "tuned"
    is_repeated = sweep.design.repeats > 1
    assert ("omit the variation from tuning" in text) == (is_qualified and not is_repeated)
    assert ("include the tuning" in text) == (is_qualified and is_repeated)


def test_the_pages_charts_have_the_means_in_the_order_of_the_table(sweep, page):
    expected = sweep.expected
    order = []
    for shown in page["rows"]:
        runs = [page["runs"][position] for position in shown["runs"]]
        mean = shown.get("mean", runs[0])["final"]["accuracy_mean"]
        run_ids = {run["id"] for run in runs}
        (row,) = (row for row in expected.rows if run_ids <= {*row.runs["run_id"]})
        std = shown.get("std", {}).get("final", {}).get("accuracy_mean") or math.nan
        assert [100 * mean, 100 * std] == pytest.approx([row.mean, row.std], 1e-3, nan_ok=True)
        assert shown["seeds"] == row.seeds, row
        assert len(runs) == row.scores.size, row
        assert shown["lost"] == ", ".join(row.lost), row
        order.append(row)
    assert Counter(order) == Counter(row for row in expected.rows if row.seeds)
    printed = [row for row in printed_order(sweep) if row.seeds]
    assert [row for row in order if row in printed] == printed
    places = [shown["rank"] for shown in page["rows"]]
    by_place = [row.rank for _, row in sorted(zip(places, order, strict=True))]
    assert by_place == sorted(by_place)


def test_the_page_knows_every_run_and_where_the_reference_ran(sweep, page):
    expected = sweep.expected
    planted = pd.concat([row.runs for row in expected.rows])
    statuses = {run["id"]: run["status"] for run in page["runs"]}
    assert statuses == dict(zip(planted["run_id"], planted["status"], strict=True))
    noted = {
        frozenset(page["runs"][position]["id"] for position in entry["runs"]): entry["text"]
        for entry in page["lost"]["entries"]
    }
    assert {run_ids: text.split(" (")[0] for run_ids, text in noted.items()} == {
        frozenset(row.runs["run_id"]): ", ".join(row.lost) for row in expected.rows if row.lost
    }
    if COMPONENT in sweep.design.keys:
        components = {run["id"]: run["own"][COMPONENT] for run in page["runs"]}
        assert components == dict(zip(planted["run_id"], planted[COMPONENT], strict=True))
    assert {*page["keys"]} == {*sweep.design.keys}
    if sweep.design.axes:
        assert page["axis"] in sweep.figures[NAME].axes[0].get_xlabel()
    key = sweep.design.condition
    for run in page["runs"]:
        if run["reference"] and key:
            assert run["drawn_at"][key] == [expected.reference.settings[key]]


def export(sweep):
    """Export the sweep against its reference, or else against its first row."""
    design, expected = sweep.design, sweep.expected
    baseline = expected.reference or expected.rows[0]
    has_columns = design.condition and baseline.settings[design.condition] != UNSWEPT_ALPHA
    columns = [design.condition] if has_columns else []
    keys = [key for key in design.keys if key not in columns]
    versus = ",".join([baseline.name, *(str(baseline.settings[key]) for key in keys)])
    comparison = fs.compare(sweep.root, rows=["method", *keys], columns=columns, versus=versus)

    # The baseline's row of the export has one cell per column.
    namesakes = [row for row in expected.rows if row.name == baseline.name]
    (cells,) = (group for group in expected_tables.split(namesakes, keys) if baseline in group)
    baselines = {
        row: cell
        for group in expected_tables.split(expected.rows, columns)
        for cell, row in product(cells, group)
        if cell in group and row is not cell
    }
    return comparison, baselines


def exported_cells(comparison):
    """Yield the settings, the text and the statistics of each cell of an export."""
    lines = comparison.to_markdown().splitlines()
    texts = [line.split("|")[1:-1] for line in lines if line.startswith("| ")][1:]
    frames = [comparison.to_frame(statistic) for statistic in ("mean", "std", "seeds")]
    index, columns = frames[0].index.to_frame(), frames[0].columns.to_frame()
    for i, j in product(range(len(index)), range(len(columns))):
        settings = {**index.iloc[i], **columns.iloc[j]}
        text = texts[i][index.shape[1] + j].strip()
        if text != "–":
            yield settings, text, [frame.iat[i, j] for frame in frames]


def test_the_export_has_the_tables_cells_intervals_and_caveats(sweep):
    design, expected = sweep.design, sweep.expected
    comparison, baselines = export(sweep)
    if expected.reference:
        assert baselines == expected.baselines, "the export makes the table's comparisons"
    lines = comparison.to_markdown().splitlines()
    notes = " ".join(comparison._summary.author_notes())
    printed = dict(zip(printed_order(sweep), sweep.rows, strict=True))

    def difference(row):
        if row not in baselines:
            return math.nan, math.nan
        common_seeds = row.scores.index.intersection(baselines[row].scores.index)
        if len(common_seeds) < expected_tables.MIN_SEEDS and design.kind != "folds":
            return math.nan, math.nan  # An export gives no difference without an interval.
        return expected_tables.difference(row, baselines[row], len(baselines))

    shown = []
    bold = set()
    for settings, text, (mean, std, seeds) in exported_cells(comparison):
        if design.has_swept_reference and has_settings(design.reference, settings):
            row = expected.reference  # This is its second role, as a point of the grid.
        else:
            row = row_named(expected, settings["method"], settings)
        shown.append(row)
        assert [mean, std] == exactly([row.mean, row.std]), row
        if row.seeds:
            assert seeds == row.seeds, row
            assert f"(n={row.seeds})" in text or not row.lost, row
        else:
            assert text.split()[0] in " ".join(row.lost), row
        in_parentheses = "".join(re.findall(r"\(([+−].*?)\)", text))
        assert shown_tables.numbers(in_parentheses) == as_printed(difference(row)), (row, text)
        if row in printed:
            caveats = shown_tables.footnotes(printed[row]["method"], sweep.notes)
            in_paper = shown_tables.footnotes(text, lines)
            for_author = {caveat for caveat in caveats if caveat in notes}
            assert in_paper == caveats - for_author, row
        if text.startswith("**"):
            bold.add(row)

    assert Counter(shown) == Counter(in_both_roles(sweep) if design.keys else expected.rows)
    assert not any(row.lost for row in bold)
    if not design.condition:
        best = min(row.rank[:3] for row in expected.rows)
        assert {row for row in expected.rows if row.rank[:3] == best} <= bold
    assert_qualifies_tuning(sweep, comparison.to_markdown(), difference)


load_once = lru_cache(maxsize=1)(SweepView.load)


def analysed(sweep, analyse):
    with mock.patch.object(SweepView, "load", load_once):  # The analyses share one summary.
        return records_of(analyse(str(sweep.root / NAME)))


@for_main_designs
def test_the_ablation_ranks_the_rows_as_the_table_does(sweep):
    expected = sweep.expected
    table = analysed(sweep, ablation)
    rows = [row_named(expected, cells["name"], cells) for cells in table]
    assert Counter(rows) == Counter(row for row in expected.rows if row.seeds)
    for group in expected_tables.split(rows, [*filter(None, [sweep.design.condition])]):
        assert [row.rank[:3] for row in group] == sorted(row.rank[:3] for row in group)
        swept = [row.rank for row in group if not row.is_reference]
        assert swept == sorted(swept)
        for row in group:
            shown = [100 * table[rows.index(row)][name] for name in ("mean", "std", "gap")]
            assert shown == exactly([row.mean, row.std, row.mean - group[0].mean]), row


@for_main_designs
def test_the_sensitivity_covers_the_whole_grid(sweep):
    design = sweep.design
    table = analysed(sweep, sensitivity)
    rows = sweep.expected.rows
    rows = [row for row in rows if design.has_swept_reference or not row.is_reference]
    wanted = []
    for key, method in product(design.keys, design.methods):
        own = [row for row in rows if row.method == method]
        for group in expected_tables.split(own, [other for other in design.keys if other != key]):
            means = [row.mean for row in group if row.seeds]
            if len(group) > 1 and means:
                best = min(group, key=lambda row: row.rank[:3])
                is_tied = sum(row.rank[:3] == best.rank[:3] for row in group) > 1
                spread = max(means) - min(means) if len(means) > 1 else math.nan
                wanted.append((spread, key, method, None if is_tied else best))
    assert len(table) == len(wanted)
    for spread, key, method, best in wanted:
        assert any(
            (cells["setting"], cells["name"]) == (key, method)
            and 100 * cells.get("range", math.nan) == exactly(spread)
            and (best is None or cells["best"] == best.settings[key])
            for cells in table
        ), (key, best)


def test_the_lines_of_the_effects_average_the_same_cells(sweep):
    design = sweep.design
    figure = sweep.figures.get(f"{NAME}_effects")
    assert figure or design is not DIVERGING
    if not figure or "data.name" in design.keys:  # Each dataset then has its own lines.
        return
    rows = [row for row in sweep.expected.rows if row.method in design.methods]
    for key in design.keys:
        (other,) = {*design.keys} - {key}
        panels = [axes for axes in figure.axes if axes.get_xlabel() == key]
        candidates = [
            averaged
            for count in range(1, len(design.axes[other]) + 1)
            for averaged in combinations(design.axes[other], count)
        ]
        for axes in panels:
            assert any(draws_means(axes, rows, key, other, values) for values in candidates), key
        assert panels or design is not DIVERGING


def draws_means(axes, rows, key, other, averaged):
    """Return whether every point of a panel is its method's mean over these values of `other`."""
    ticks = [label.get_text() for label in axes.get_xticklabels()]
    lines = [line for line in axes.lines if not line.get_label().startswith("_")]
    assert lines
    for line in lines:
        for x, y in line.get_xydata():
            cells = [
                row
                for row in rows
                if is_shown_as(row.method, line.get_label())
                and is_shown_as(row.settings[key], ticks[int(x)])
                and row.settings[other] in averaged
            ]
            if any(row.lost for row in cells) or y != exactly(fmean(row.mean for row in cells)):
                return False
    return True


@for_main_designs
def test_the_communication_curves_end_at_the_means(sweep):
    table = analysed(sweep, communication)
    ends = [cells for cells in table if cells["round"] == planted_sweeps.ROUNDS]
    means = {row_named(sweep.expected, cells["name"], cells): 100 * cells["mean"] for cells in ends}
    assert means == exactly({row: row.mean for row in sweep.expected.rows if row.seeds})

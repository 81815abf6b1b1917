"""Published tables follow from their commands, and the pages show what the summaries store."""

import json
import re
import shlex
import subprocess

import numpy as np
import pytest

import fedscale
from fedscale.config.methods import METHODS
from tests.support import named_datasets, records
from tests.support.recorded_hashes import use_recorded_hashes
from tools.manual import dfrost_warm_start, headline, leaderboards, published, reproductions
from tools.manual.heads import experiment as heads
from tools.manual.published import Cell, Summary

NAMES = sorted(path.stem for path in published.SUMMARIES.glob("*.json"))
PAGES = {path.name: path.read_text() for path in published.pages()}
CUSTOM_CODE = {"flamby_heart", "flamby_tuned"}
"""Their run IDs hash the bytecode of a custom model, and were recorded with Python 3.11."""


@pytest.fixture
def hospitals(cache, monkeypatch):
    """Plan with four made-up hospitals, then insert the real files' hashes."""
    hashes = {
        "heart_pooled.npz": "ae8f012e1128ca40c33cc373bb91bb626e8f822ce485902a76306c84e605a2b3",
        "heart.npz": "a4aa1aa51037829858880b8a13c5b3b0f0aaec6c4be0e636791f9b41f860ee95",
    }
    rng = np.random.default_rng(0)
    for name in hashes:
        x = rng.standard_normal((200, 13), np.float32)
        np.savez(name, x=x, y=np.arange(200) % 2, client=np.arange(200) // 50)
    use_real_hashes(monkeypatch, hashes)


@pytest.fixture
def named_hospitals(cache, tmp_path, monkeypatch):
    """Do the same for `data.name=heart`."""
    named_datasets.write(tmp_path / "data", "heart")
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    real_hash = "58f1a68f7924d995a3efb9d9bc8a0130e9a57090b6b4752b780226cc64643fc2"
    use_real_hashes(monkeypatch, {"heart": real_hash})


def use_real_hashes(monkeypatch, hashes):
    content = fedscale.RunConfig.content

    def with_real_hash(config):
        return content(config) | {"data.sha256": hashes[config.data.name]}

    monkeypatch.setattr(fedscale.RunConfig, "content", with_real_hash)


def run_ids(cells):
    return {(cell.row, cell.column): cell.run_ids for cell in cells}


@pytest.mark.slow_except("compression_bytes", "fedopal_mu")
@pytest.mark.parametrize("name", NAMES)
def test_commands_resolve_to_the_recorded_run_ids(name, request, monkeypatch):
    if name in CUSTOM_CODE:
        use_recorded_hashes(monkeypatch)
    if name.startswith("flamby"):
        request.getfixturevalue("hospitals")
    if name == "privacy_hospitals":
        request.getfixturevalue("named_hospitals")
    summary = published.load_summary(name)
    assert summary.hardware and all(len(c.scores) == len(c.run_ids) for c in summary.cells)
    planned, recorded = run_ids(published.plan_cells(summary)), run_ids(summary.cells)
    assert planned.keys() == recorded.keys()
    assert planned == recorded, "See 'Publishing a result' in CONTRIBUTING.md."


def test_a_changed_default_is_detected(monkeypatch):
    monkeypatch.setitem(METHODS["fedopal"].at["offline"], "local.lr", 0.5)
    summary = published.load_summary("fedopal_mu")
    assert run_ids(published.plan_cells(summary)) != run_ids(summary.cells)


@pytest.mark.parametrize("page", PAGES)
def test_pages_are_up_to_date(page):
    text = PAGES[page]
    assert published.render_page(text) == text, "Run: python -m tools.manual.published render"


def test_the_table_of_heads_shows_the_stored_scores():
    text = PAGES[heads.PAGE.name]
    assert heads.BLOCK.search(text)
    assert heads.render_page(text) == text


def test_each_summary_is_shown_once():
    shown = [match[2] for text in PAGES.values() for match in published.BLOCK.finditer(text)]
    added = [name for host in shown for name in published.load_summary(host).added_rows]
    assert sorted([*shown, *added]) == NAMES


def test_an_added_row_is_paired_with_the_baseline_of_its_column():
    summary = published.load_summary("dfrost_matched")
    (baseline,) = (c for c in summary.cells if (c.row, c.column) == ("davg_adam_pt", "per_client"))
    (added,) = published.load_summary("dfrost_lower_rates").cells
    seeds = [[run_id.split("-")[1] for run_id in cell.run_ids] for cell in (baseline, added)]
    assert seeds[0] == seeds[1]
    deficit = np.mean(baseline.scores) - np.mean(added.scores)
    mean, deviation = np.mean(added.scores), np.std(added.scores, ddof=1)
    row = f"| D-FROST, second search |  | {mean:.1f} ± {deviation:.1f} (−{deficit:.1f} ± "
    assert row in published.render_summary(summary)


def test_no_page_has_a_handwritten_mean_and_deviation():
    readmes = published.ROOT / "README.md", published.SIDE_EXPERIMENTS
    for path in [*readmes, *published.ROOT.glob("docs/**/*.md")]:
        prose = published.BLOCK.sub("", leaderboards.BLOCK.sub("", path.read_text()))
        for generated in dfrost_warm_start, headline, heads, reproductions:
            prose = generated.BLOCK.sub("", prose)
        prose = reproductions.SCORES_BLOCK.sub("", prose)
        assert not re.findall(r"\d\.\d ± \d+\.\d (?:%|points|\|)", prose), path.name


def test_differences_are_paired_by_seed():
    def rendered(baseline, other):
        pairs = ("a", baseline), ("b", other)
        cells = [Cell(row=row, run_ids=["id"] * 3, scores=scores) for row, scores in pairs]
        return published.render_summary(Summary(commands=[], rows=[], baseline="a", cells=cells))

    expected = "| a | **20.0 ± 10.0** |\n| b | 18.0 ± 9.0 (−2.0 ± 2.5) |"  # 4.303 / √3
    assert expected in rendered([10, 20, 30], [9, 18, 27])
    assert "| b | 9.0 ± 0.0 (−1.0) |" in rendered([10] * 3, [9] * 3)


def test_a_table_of_differences_omits_the_scores_and_the_baseline():
    scores = {"a": [10, 20, 30], "b": [9, 18, 27]}
    cells = [Cell(row=row, run_ids=["id"] * 3, scores=s) for row, s in scores.items()]
    summary = Summary(commands=[], rows=[], baseline="a", differences_only=True, cells=cells)
    text = published.render_summary(summary)
    assert "| b | −2.0 ± 2.5 |" in text and "| a |" not in text


def test_a_method_that_lacks_a_case_has_empty_cells():
    values = {"run_ids": ["id"], "scores": [50], "metrics": {"MB sent": [2]}}
    cells = [Cell(row=row, column=column, **values) for row, column in ("ax", "ay", "bx")]
    layout = {"rows": ["method"], "columns": ["case"], "metrics": ["MB sent"]}
    text = published.render_summary(Summary(commands=[], cells=cells, **layout))
    assert "| b | **50.0** |  | **2.0** |  |" in text


def test_a_reference_without_the_setting_of_the_columns_gets_no_column_of_its_own():
    scores = {("plain", ""): 70, ("private", "a"): 50, ("private", "b"): 60}
    cells = [Cell(row=r, column=c, run_ids=["id"], scores=[s]) for (r, c), s in scores.items()]
    text = published.render_summary(Summary(commands=[], rows=[], columns=["case"], cells=cells))
    assert "| plain | **70.0** | **70.0** |\n| private | 50.0 | 60.0 |" in text


def test_the_plot_shows_the_mean_and_every_seed():
    cells = [Cell(row=row, run_ids=[], scores=s) for row, s in (("a", [1, 3]), ("b", [4, 8]))]
    (axes,) = published.plot_summary(Summary(commands=[], rows=["method"], cells=cells)).axes
    assert [list(line.get_ydata()) for line in axes.lines] == [[2, 6], [1, 4], [3, 8]]


def test_methods_are_lines_over_the_setting_in_the_columns():
    cells = [Cell(row="a", column=x, run_ids=[], scores=[y]) for x, y in (("1", 3), ("5", 7))]
    summary = Summary(commands=[], rows=["method"], columns=["regime.tau_a"], cells=cells)
    (axes,) = published.plot_summary(summary).axes
    assert axes.get_xlabel() == "regime.tau_a" and axes.lines[0].get_label() == "a"
    assert list(axes.lines[0].get_ydata()) == [3, 7]


@pytest.mark.slow
def test_recording_requires_every_run_and_stores_final_scores(tmp_path, monkeypatch):
    command = "fedscale sweep fedavg rounds=2 --seeds 0,1 --name trial"
    summary = Summary(commands=[command], rows=["method"], metrics=["MB sent", "round"])
    summary.metrics.append("accuracy_mean")
    for config, _ in published.resolve_command(command).grid:
        with pytest.raises(fedscale.ConfigError, match="missing or incomplete"):
            published.record_scores(summary, tmp_path, "CPU")
        settings = json.loads(config.json_text())
        monkeypatch.setattr(records, "run_id", lambda _, run_id=config.run_id: run_id)
        records.write(tmp_path, "trial", settings, accuracy=0.3 + 0.2 * config.seed)
    (cell,) = published.record_scores(summary, tmp_path, "CPU").cells
    assert cell.scores == cell.metrics["accuracy_mean"] == [30, 50]
    rounds = fedscale.load(tmp_path / "trial").query("seed == 0")
    assert cell.metrics["MB sent"][0] == pytest.approx(rounds["bytes_sent"].sum() / 1e6, abs=1e-4)
    assert cell.metrics["round"] == [rounds["round"].max()] * 2


@pytest.mark.slow
def test_a_recorded_table_marks_unequal_effort(tmp_path):
    command = "fedscale sweep fedavg,ditto backbone.name=linear rounds=1 --seeds 0 --name trial"
    for config, _ in published.resolve_command(command).grid:
        fedscale.run(config.replace({"workers": 0}), results=tmp_path)
    next(tmp_path.glob("*/runs")).parent.rename(tmp_path / "trial")
    summary = published.record_scores(Summary(commands=[command], rows=["method"]), tmp_path, "CPU")
    text = published.render_summary(Summary.model_validate_json(summary.model_dump_json()))
    assert "| Ditto ᵃ" in text and "ᵃ 2.0 times the gradient computations" in text


def test_different_configurations_cannot_share_a_cell():
    summary = Summary(commands=["fedscale sweep fedavg local.lr=0.1,0.2"], rows=["method"])
    with pytest.raises(fedscale.ConfigError, match="share the cell"):
        published.plan_cells(summary)


def test_a_summary_without_results_shows_its_command():
    text = published.render_summary(Summary(commands=["fedscale sweep fedavg"], rows=["method"]))
    assert "fedscale sweep fedavg\n\nNo results have been recorded." in text


def test_a_shell_expands_the_shared_arguments_to_the_recorded_commands():
    commands = published.load_summary("fedopal_clip").commands
    text = published.render_summary(Summary(commands=commands, rows=[]))
    script = 'fedscale() { printf "%s\\n" fedscale "$@"; }' + text.partition("\n\n")[0]
    printed = subprocess.check_output(["bash", "-c", script], text=True)
    assert printed.splitlines() == shlex.split(" ".join(commands))
    assert text.count("--seeds") == 1

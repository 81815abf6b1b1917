"""A robust rule is judged by the attack strength that harms it most."""

import pytest

import fedscale as fs
from fedscale.report import build
from fedscale.report.figures import legends
from fedscale.report.html import html_report
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS
from fedscale.report.summary import worst_case
from fedscale.report.values import objective
from tests.support import records

ACCURACY = {  # (rule, attack, scale): the weak attack harms Krum and the strong one the mean.
    ("krum", "ipm", 0.1): 0.1,
    ("krum", "ipm", 2.0): 0.6,
    ("mean", "ipm", 0.1): 0.7,
    ("mean", "ipm", 2.0): 0.3,
    ("mean", "alie", 1.5): 0.5,
}


def worst(folder, rows, named=False, diverged=()):
    for (rule, attack, scale), accuracy in rows.items():
        for seed in (0, 1):
            config = records.config(seed, 2, name=rule)
            config |= {
                "attack": {"name": attack, "scale": scale},
                "case": f"{attack} {scale}" * named,
            }
            records.write(folder, "s", config, accuracy=accuracy + 0.02 * seed, links=False)
    rounds, runs = fs.load(folder / "s"), fs.load(folder / "s", "runs")
    for table in (rounds, runs):
        table.loc[table["attack.scale"].isin(diverged) & (table["seed"] == 1), "status"] = (
            "diverged"
        )
    summary = worst_case.table(Evidence(rounds, runs), DEFAULTS)
    return summary and summary.rows


@pytest.mark.slow_except("False")
@pytest.mark.parametrize("named", [False, True])
def test_each_rule_has_its_own_worst_strength(tmp_path, named):
    table = worst(tmp_path, ACCURACY, named).set_index(
        ["merge.name", "attack.name", "attack.scale"]
    )
    expected = {("krum", "ipm", 0.1): 0.11, ("mean", "ipm", 2.0): 0.31, ("mean", "alie", 1.5): 0.51}
    assert table["accuracy"].to_dict() == pytest.approx(expected)
    assert table["difference"].isna().all()


@pytest.mark.slow
def test_the_terminal_ranks_the_rules_under_each_attack(tmp_path, capsys):
    worst(tmp_path, ACCURACY)
    view = build.SweepView.load(tmp_path / "s")
    with legends.use_legend(tmp_path / "s", view.runs):
        written = build._show_worst_cases_and_claims(tmp_path, "s", view)
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("│ D-FROST")]
    assert [row.split(" ±")[0].split()[-1] for row in rows] == ["51.0", "31.0", "11.0"]
    assert any(path.endswith("s_worst_case.csv") for path in written)


@pytest.mark.slow
def test_divergence_is_the_worst_outcome(tmp_path):
    table = worst(tmp_path, ACCURACY, diverged=[2.0]).query("`attack.name` == 'ipm'")
    assert table["attack.scale"].tolist() == [2, 2] and table["diverged"].tolist() == [1, 1]


@pytest.mark.slow
def test_one_strength_per_attack_gives_no_table(tmp_path):
    assert worst(tmp_path, {key: 0.5 for key in ACCURACY if key[2] > 1}) is None


@pytest.mark.slow_except("settings0-True")
@pytest.mark.parametrize(
    ("settings", "warns"),
    [({}, True), ({"attack.scale": 0.1}, False), ({"merge.name": "mean"}, False)],
)
def test_a_robust_rule_at_the_default_strength_gets_a_warning(settings, warns):
    keys = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 5, "rounds": 1}
    keys |= {"regime.participation": 1, "merge.name": "krum", "attack.name": "ipm", **settings}
    warnings = fs.run(fs.preset("fedavg", **keys)).summary["warnings"]
    assert ("attack.scale=0.1,0.5,2,10" in warnings) == warns


@pytest.mark.slow
def test_the_html_report_chooses_the_worst_strengths_by_the_saved_objective(tmp_path):
    worst(tmp_path, ACCURACY)
    objective.save(tmp_path / "s", "accuracy:min")
    table = html_report.sweep_data(tmp_path / "s", "s")["worst_case"]
    rows = [" ".join(cell["text"] for cell in row) for row in table["rows"]]
    assert len(rows) == 3 and any("krum" in row and "61.0" in row for row in rows)

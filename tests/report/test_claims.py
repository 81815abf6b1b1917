"""Comparisons with published claims, cycles to a threshold, and cost figures."""

import numpy as np
import pandas as pd
import pytest

from fedscale.core.install import shipped_scripts
from fedscale.report import claims, progress, tables
from fedscale.report.figures import lines
from fedscale.report.options import ReportOptions
from fedscale.report.sweep_figures import costs, cycles


def rounds(methods, cases=("",), seeds=2, count=4, **columns):
    """Build a `rounds` table in which accuracy increases with round, method and seed."""
    rows = []
    for number, method in enumerate(methods):
        for place, case in enumerate(cases):
            for seed in range(seeds):
                for step in range(1, count + 1):
                    rows.append(
                        {
                            "run_id": f"{method}-{place}-{seed}",
                            "method": method,
                            "label": "",
                            "case": case,
                            "scale": "offline",
                            "data.name": "fashion" if "ssdfl" in methods else "scenes",
                            "seed": seed,
                            "status": "completed",
                            "round": step,
                            "cycle": step,
                            "accuracy_mean": 0.1 * step + 0.05 * number + 0.01 * seed,
                            "merge_seconds": 1.0,
                            "train_seconds": 3.0,
                            "bytes_sent": 1000.0,
                            "active_clients": 2,
                            "prompts_mean": 2.0**step,
                            "head_error": 0.5**step,
                            "rho": 0.5,
                            **columns,
                        }
                    )
    return pd.DataFrame(rows)


def test_claims_and_queries_are_consistent():
    table = claims.load()
    assert len(table) == table["id"].nunique() and set(claims.QUERIES) <= set(table["id"])
    assert {*table["verdict"]} <= {"reproduces", "does not", "not tested"}
    # Every verdict names the setting in which it was reached, or that a test would need.
    assert table["setting_tested"].ne("").all()
    assert {query.sweep for query in claims.QUERIES.values()} <= {*shipped_scripts()}
    assert {*table.loc[table["id"].isin(claims.QUERIES), "unit"]} == {"accuracy %"}


def test_measured_and_published_values_are_listed():
    records = rounds(("fedavg", "scaffold"), ("3 labels each",), **{"data.name": "cifar10"})
    result = claims.compare(records, "niid_bench")
    assert result[["id", "claimed"]].values.tolist() == [["N10", "58.1"], ["N12", "60.0"]]
    assert result["measured"].tolist() == pytest.approx([40.5, 45.5])
    first, _ = claims.claims_table(result, "paper", "test").rows
    assert [cell.text for cell in first[2:5]] == ["fedavg", "58.1", "40.5"]
    assert claims.compare(records.assign(**{"data.name": "scenes"}), "niid_bench").empty


def test_a_sweep_gives_no_verdict_on_the_three_papers():
    records = rounds(("sdfl", "pdfl", "ssdfl"), ("extreme",), 3, **{"regime.tau_a": 5})
    assert claims.compare(records, "ssdfl_taua").empty


def test_runs_with_other_settings_are_listed_apart():
    slow = rounds(("dpsgd",), rounds=10, **{"local.lr": 0.1})
    fast = slow.assign(accuracy_mean=0.9, run_id=slow["run_id"] + "-fast", **{"local.lr": 0.2})
    result = claims.compare(pd.concat([slow, fast]), "ring_cifar")
    assert result["setting"].str.rpartition(", ")[2].tolist() == ["local.lr=0.1", "local.lr=0.2"]
    assert result["measured"].tolist() == pytest.approx([40.5, 90])


@pytest.mark.slow
def test_different_settings_get_separate_lines():
    more = rounds(("pfpt_dec", "dfrost")).assign(**{"local.lr": 0.1, "graph.name": "ring"})
    other = more.assign(**{"local.lr": 0.2})
    other["run_id"] += "-other"
    both = pd.concat([more, other])
    lines = costs.head_error_curve(both, "method").axes[0].get_legend_handles_labels()[1]
    assert len(lines) == 4 and "pfpt_dec, local.lr=0.2" in lines[2].replace(" (2 runs)", "")


def test_a_method_has_one_colour_in_both_panels_of_cycles():
    first = rounds(("ssdfl", "sdfl", "pdfl"), **{"regime.tau_a": 1})
    last = rounds(("ssdfl", "sdfl", "pdfl"), **{"regime.tau_a": 5})
    last["run_id"] += "-5"
    panels = cycles.cycles_curve(
        pd.concat([first, last[last["method"] != "sdfl"]]), "regime.tau_a"
    ).axes
    colors = [{line.get_label(): line.get_color() for line in axes.lines} for axes in panels]
    assert colors[0] == colors[1] and len(set(colors[0].values())) == 3


def test_curves_thresholds_and_claims_follow_the_objective_of_the_average_model():
    records = rounds(("ssdfl", "stc"), ("extreme",), seeds=1, **{"regime.tau_a": 5})
    records["accuracy_averaged"] = 2 * records["accuracy_mean"]
    ring = records[records["method"] == "ssdfl"].assign(method="dpsgd", rounds=10)
    options = ReportOptions(objective="accuracy_averaged")
    panel = cycles.cycles_curve(records, "regime.tau_a", options=options).axes[0]
    assert max(line.get_ydata()[-1] for line in panel.lines) == pytest.approx(90)
    assert "average model" in panel.get_ylabel()
    assert cycles.cycles_to(records, 0.55, options=options).tolist() == [3, 3]
    assert (
        cycles.threshold_table(records, ["regime.tau_a"], options=options)["threshold"].min()
        == 0.72
    )
    claim = claims.compare(ring, "ring_cifar", options=options).iloc[0]
    assert claim["measured"] == pytest.approx(80) and "average model" in claim["setting"]
    options = ReportOptions(objective="accuracy", saved_objective="accuracy_averaged")
    assert claims.compare(ring, "ring_cifar", options=options).iloc[0]["measured"] == pytest.approx(
        40
    )


def test_cycles_to_a_threshold_count_the_seeds_that_reach_it():
    records = rounds(("ssdfl", "sdfl"), ("extreme",), count=4, **{"regime.tau_a": 1})
    first = cycles.cycles_to(records[records["method"] == "ssdfl"], 0.305)
    assert first.tolist() == [4, 3]
    table = cycles.threshold_table(records, ["regime.tau_a"])
    selected = table[
        (table["method"] == "ssdfl") & (table["threshold"] == table["threshold"].max())
    ]
    assert selected["reached"].item() == 0 and np.isnan(selected["cycles"].item())
    other = table[(table["method"] == "sdfl") & (table["threshold"] == table["threshold"].min())]
    assert other["reached"].item() == 2


def test_seeds_that_diverge_count_as_not_having_reached_it():
    records = rounds(("ssdfl", "sdfl"), ("extreme",), 3, **{"regime.tau_a": 1})
    records["accuracy_mean"] = 0.1 * records["round"]
    bad = records["method"].eq("ssdfl") & records["seed"].gt(0)
    records.loc[bad, "status"] = "diverged"
    runs = records.drop_duplicates("run_id")[["run_id", "method", "status", "seed", "regime.tau_a"]]
    early = records["method"].eq("ssdfl") & records["seed"].eq(2)  # before its first record
    finished = tables.finished_rounds(records[~early], runs)
    table = cycles.threshold_table(finished, ["regime.tau_a"]).set_index("method")
    assert set(table.loc["ssdfl", "reached"]) == {1} and set(table.loc["ssdfl", "runs"]) == {3}
    assert set(table.loc["sdfl", "reached"]) == set(table.loc["sdfl", "runs"]) == {3}
    result = progress.progress_table(finished).set_index("method")
    assert result["runs"].to_dict() == {"ssdfl": 3, "sdfl": 3}
    assert result["reached"].to_dict() == {"ssdfl": 1, "sdfl": 3}


def test_bytes_between_two_measurements_are_interpolated():
    records = rounds(("costly", "cheap"), seeds=1, count=4)
    records["accuracy_mean"] = 0.1 * records["round"]
    records.loc[records["method"] == "costly", "bytes_sent"] = 3e6
    records.loc[records["method"] == "cheap", "bytes_sent"] = 1.5e6
    result = progress.progress_table(records).set_index("method")["accuracy_then"]
    assert result.to_dict() == pytest.approx({"costly": 0.2, "cheap": 0.4})
    records.loc[(records["method"] == "costly") & (records["round"] == 2), "accuracy_mean"] = None
    records.loc[records["method"] == "costly", "accuracy_mean"] *= 2  # 0.2, -, 0.6, 0.8
    result = progress.progress_table(records).set_index("method")["accuracy_then"]
    assert result["costly"] == pytest.approx(0.4)


def test_scales_are_not_averaged():
    both = rounds(("dpsgd",), rounds=10)
    both.loc[both["seed"] == 0, "scale"] = "paper"
    result = claims.compare(both, "ring_cifar")
    assert len(result) == 2 and result["setting"].str.contains("scale=").all()


def test_methods_are_compared_at_equal_accuracy_and_at_equal_bytes():
    records = rounds(("costly", "cheap"), count=4)
    records.loc[records["method"] == "costly", "bytes_sent"] = 2e6
    records.loc[records["method"] == "cheap", "bytes_sent"] = 1e6
    costly, cheap = progress.progress_table(records).to_dict("records")
    # costly ends at 0.40 and 0.41: both are to reach 0.95 of 0.405.
    assert costly["accuracy"] == cheap["accuracy"] == pytest.approx(0.38475)
    assert (costly["rounds"], costly["sent"], costly["reached"]) == (4, 8, 2)
    assert (cheap["rounds"], cheap["sent"], cheap["reached"]) == (4, 4, 2)
    assert costly["budget"] == cheap["budget"] == 4
    assert costly["accuracy_then"] == pytest.approx(0.205)
    assert cheap["accuracy_then"] == pytest.approx(0.455)
    figure = progress.progress_curve(records)
    x = [list(line.get_xdata()) for axes in figure.axes for line in axes.lines]
    assert x == [[1, 2, 3, 4], [1, 2, 3, 4], [2, 4, 6, 8], [1, 2, 3, 4]]


def test_baseline_without_a_setting_matches_all_its_values():
    swept = [
        rounds(("ssdfl",), **{"regime.tau_a": 1, "regime.accept": rule}) for rule in ("cycle", "x")
    ]
    baseline = rounds(("ssdfl", "sdfl"), **{"regime.tau_a": 1, "regime.accept": None})
    records = pd.concat([*swept, baseline[baseline["method"] == "sdfl"]])
    table = cycles.threshold_table(records, ["regime.tau_a", "regime.accept"])
    assert set(zip(table["regime.accept"], table["method"], strict=True)) == {
        (rule, method) for rule in ("cycle", "x") for method in ("ssdfl", "sdfl")
    }
    panels = cycles.cycles_curve(records, "regime.accept").axes
    assert [[line.get_label() for line in axes.lines] for axes in panels] == [["ssdfl", "sdfl"]] * 2


def test_cases_never_share_a_line():
    records = rounds(("ssdfl",), ("mild", "extreme"))
    drawn = lines.lines(records, "method")
    assert [name for _, name, _ in drawn] == ["ssdfl, case=mild", "ssdfl, case=extreme"]
    assert [name for _, name, _ in lines.lines(records, "case")] == ["mild", "extreme"]


def test_figures_show_every_method():
    records = rounds(("ssdfl", "sdfl"), ("mild", "extreme"), **{"regime.tau_a": 1})
    figure = cycles.cycles_curve(records, "regime.tau_a")
    assert [line.get_label() for line in figure.axes[0].lines] == ["ssdfl", "sdfl"]
    errors = costs.head_error_curve(records.assign(**{"graph.name": "ring"}))
    assert errors.axes[0].get_yscale() == "log"


@pytest.mark.parametrize("draw", [costs.head_error_curve, progress.progress_curve])
def test_missing_data_raises(draw):
    records = rounds(("dfrost",)).assign(status="failed", head_error=np.nan)
    with pytest.raises(ValueError, match="nothing to draw"):
        draw(records)


def test_decay_rate_is_fitted_on_later_rounds():
    rounds = np.arange(1, 13)
    error = pd.Series(0.8**rounds + 5 * 0.3**rounds, index=rounds)
    assert costs.decay_rate(error) == pytest.approx(0.8, rel=0.01)
    assert np.isnan(costs.decay_rate(pd.Series(1e-8, index=rounds)))

"""Comparisons with published claims, cycles to a threshold, and cost figures."""

import numpy as np
import pandas as pd
import pytest

from fedscale.papers import claims
from fedscale.report import progress, tables
from fedscale.report.figures import lines
from fedscale.report.results import objective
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
    assert {*table["verdict"]} <= {"", *claims.VERDICTS}
    # Every verdict names the setting in which it was reached.
    assert (table["verdict"] == "").equals(table["setting_tested"] == "")


def test_measured_and_published_values_are_listed():
    records = rounds(("dfrost", "davg_adam_pt", "dpsgd_pt", "dfedsam_pt"), ("extreme",))
    result = claims.compare(records, "dfrost_baselines").set_index("id")
    assert list(result.index) == ["F3"]
    row = result.loc["F3"]
    assert row["claimed"] == "70.46" and row["against_claimed"] == "51.89"
    assert row["measured"] == pytest.approx(40.5)
    # dfedsam_pt is the best of the paper's baselines, which exclude davg_adam_pt.
    assert row["against"] == "dfedsam_pt" and row["against_measured"] == pytest.approx(55.5)
    text = claims.render(result.reset_index(), "offline")
    assert len(text.rows) == 1
    assert claims.compare(records, "dfrost_eps").empty


def test_a_sweep_is_judged_by_its_own_runs_and_dataset():
    def judged(methods, dataset):
        records = rounds(methods, ("extreme",), 3, **{"regime.tau_a": 5, "data.name": dataset})
        table = claims.compare(records, "ssdfl_taua")
        return [(row.id, row.claimed, row.verdict) for row in table.itertuples()]

    weakest_first = ("sdfl", "pdfl", "cstc", "stc", "ssdfl")
    assert judged(weakest_first, "cifar10") == [("S3", "35", "direction holds")]
    assert judged(("ssdfl", "stc"), "cifar10") == [("S3", "35", "does not hold")]
    assert judged(("stc", "ssdfl"), "mnist") == []


@pytest.mark.slow_except("weakest_first0-*")
@pytest.mark.parametrize(
    ("weakest_first", "verdict"),
    [
        (("sdfl", "pdfl", "ssdfl"), "direction holds"),
        (("sdfl", "ssdfl", "pdfl"), "does not hold"),
        (("sdfl", "ssdfl"), "none: a baseline has not run"),
    ],
)
def test_a_claim_is_judged_against_all_its_rivals(weakest_first, verdict):
    records = rounds(weakest_first, ("extreme",), 3, **{"regime.tau_a": 5})
    assert claims.compare(records, "ssdfl_taua").set_index("id").loc["S2", "verdict"] == verdict


def test_baselines_on_another_backbone_give_no_verdict():
    records = rounds(("fedopal", "fedcgs"), ("alpha 0.01",), 3)
    assert claims.compare(records, "fedopal_alpha")["verdict"].item().startswith("none")


def test_only_seeds_that_both_methods_have_are_compared():
    """The weaker method lacks the seed in which all are weak."""
    records = rounds(("dfrost", "dpsgd_pt", "dfedsam_pt"), ("extreme",))
    records.loc[records["seed"] == 0, "accuracy_mean"] -= 0.3
    records = records[~((records["method"] == "dpsgd_pt") & (records["seed"] == 0))]
    row = claims.compare(records, "dfrost_baselines").iloc[0]
    assert row["against"] == "dfedsam_pt"
    assert row["against_measured"] - row["measured"] == pytest.approx(10)
    alone = records[records["method"] != "dfedsam_pt"]
    row = claims.compare(alone, "dfrost_baselines").iloc[0]
    assert row["against_measured"] - row["measured"] == pytest.approx(5)


@pytest.mark.slow
def test_different_settings_get_separate_lines():
    more = rounds(("pfpt_dec", "dfrost")).assign(**{"local.lr": 0.1, "graph.name": "ring"})
    other = more.assign(**{"local.lr": 0.2})
    other["run_id"] += "-other"
    both = pd.concat([more, other])
    for draw in (costs.prompts_curve, costs.head_error_curve):
        lines = draw(both, "method").axes[0].get_legend_handles_labels()[1]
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
    with objective.use("accuracy_averaged"):
        panel = cycles.cycles_curve(records, "regime.tau_a").axes[0]
        assert max(line.get_ydata()[-1] for line in panel.lines) == pytest.approx(90)
        assert "average model" in panel.get_ylabel()
        assert cycles.cycles_to(records, 0.55).tolist() == [3, 3]
        assert cycles.threshold_table(records, ["regime.tau_a"])["threshold"].min() == 0.72
        claim = claims.compare(records, "ssdfl_taua").iloc[0]
        assert claim["measured"] == pytest.approx(80) and "average model" in claim["setting"]
    with objective.use("accuracy", default="accuracy_averaged"):
        assert claims.compare(records, "ssdfl_taua").iloc[0]["measured"] == pytest.approx(40)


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
    both = rounds(("fedopal", "fedcgs"), ("alpha 0.01", "CIFAR-100, alpha 0.01"))
    both.loc[both["case"].str.startswith("CIFAR"), "scale"] = "paper"
    result = claims.compare(both, "fedopal_alpha")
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
    bars = costs.cost_bars(records)
    heights = [patch.get_height() for patch in bars.axes[0].patches]
    assert heights[:2] == pytest.approx([1.5, 1.5]) and heights[2:] == pytest.approx([0.5, 0.5])
    growth = costs.prompts_curve(rounds(("pfpt_dec",)))
    assert list(growth.axes[0].lines[0].get_ydata()) == [2, 4, 8, 16]
    errors = costs.head_error_curve(records.assign(**{"graph.name": "ring"}))
    assert errors.axes[0].get_yscale() == "log"


@pytest.mark.parametrize(
    "draw", [costs.cost_bars, costs.prompts_curve, costs.head_error_curve, progress.progress_curve]
)
def test_missing_data_raises(draw):
    records = rounds(("dfrost",)).assign(status="failed", prompts_mean=np.nan, head_error=np.nan)
    with pytest.raises(ValueError, match="nothing to draw"):
        draw(records)


def test_decay_rate_is_fitted_on_later_rounds():
    rounds = np.arange(1, 13)
    error = pd.Series(0.8**rounds + 5 * 0.3**rounds, index=rounds)
    assert costs.decay_rate(error) == pytest.approx(0.8, rel=0.01)
    assert np.isnan(costs.decay_rate(pd.Series(1e-8, index=rounds)))


@pytest.mark.parametrize(("scale", "verdict"), [("paper", "does not hold"), ("offline", "none: ")])
def test_a_reduced_sweep_cannot_judge_a_claim_on_prompts(scale, verdict):
    records = rounds(("dfrost", "dfedsam_pt"), ("extreme",), 3).assign(scale=scale)
    assert claims.compare(records, "dfrost_baselines")["verdict"].item().startswith(verdict)

"""Only experiments that could confirm a claim judge it, and their tables say what ran."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.papers import PAPERS, tuned
from fedscale.papers.declaration import FROZEN_PROMPTS, FROZEN_ROW
from fedscale.papers.report import tables, verdict_tables, verdicts
from fedscale.papers.report.experiments import Experiments, _cached_preset
from fedscale.papers.report.results import Results
from fedscale.report.table.typesetting import markdown
from tests.models.test_hub import KNOWN, cache, drawn  # noqa: F401
from tests.papers.test_verdicts import TABLE2, invent, judged
from tools.manual.published import resolve_command
from tools.manual.reproductions import Summary


@pytest.fixture
def tiny_dinov2(cache):  # noqa: F811
    """Replace the model of FedOPAL's `cpu` scale, which would be downloaded."""
    cache("facebook/dinov2-small", KNOWN["dinov2"]["config"], drawn(KNOWN["dinov2"]["shapes"]))
    _cached_preset.cache_clear()
    yield
    _cached_preset.cache_clear()


def headline_verdict(results):
    paper = results.experiments.paper
    tested_leads = verdicts._count_tested_leads(results)
    return verdicts.judge(results, paper.items[0], paper.headline_claim, tested_leads)


def released_results(experiments):
    recorded = json.loads(Path(__file__).with_name(f"{experiments.name}-0.8.json").read_text())
    return Results(experiments, recorded["values"])


@pytest.mark.slow
def test_fedopals_recorded_runs_get_no_verdict():
    results = released_results(Experiments(PAPERS["fedopal"], "cpu"))
    outcomes = verdicts.judge_all(results, results.experiments.reported_items)
    assert {verdict.text for *_, verdict in outcomes} == {verdicts.UNTESTABLE}


@pytest.mark.parametrize("options", [{"scale": "offline"}, {"overrides": {"rounds": "5"}}])
def test_frozen_prompts_must_lose_in_the_column_of_the_claim(options):
    results, item = invent([*TABLE2[:2], [20, 30, 40, 60, 50, 60]], noise=0, **options)
    assert "direction holds" in judged(results, item)["F1"]
    verdict = headline_verdict(results)
    assert verdict.text == verdicts.UNTESTABLE
    assert verdict.interval.estimate == pytest.approx(20, abs=0.3)
    assert "no trained row beats frozen" in markdown(verdict_tables.verdict_table(results, [item]))


def test_the_papers_own_setting_needs_no_control():
    results, _ = invent([*TABLE2[:2], [20, 30, 40, 30, 50, 60]])
    assert headline_verdict(results).direction == verdicts.FAILS


@pytest.mark.parametrize(
    ("scores", "is_testable"),
    [((40, 50, 45), True), ((40, 50, None), True), ((50, 50, 45), False), ((40, 50), False)],
    ids=["peak", "divergence above", "plateau", "edge"],
)
def test_every_rate_needs_a_worse_one_on_both_sides(scores, is_testable, tmp_path, monkeypatch):
    rates = zip((0.001, 0.01, 0.1), scores, strict=False)
    trials = [
        {"values": {"local.lr": 0.01, "local.prompt_lr": rate}, "score": score}
        for rate, score in rates
    ]
    trials += [
        {"values": {"local.lr": lr, "local.prompt_lr": 0.01}, "score": 9} for lr in (1e-3, 1)
    ]
    rows = [tuning.rows[0] for tuning in PAPERS["dfrost"].scales["cpu"].tunings]
    searches = {row: {"chosen": trials[1]["values"], "trials": trials} for row in rows}
    monkeypatch.setattr(tuned, "FILE", tmp_path / "tuning.json")
    tuned.FILE.write_text(json.dumps({"dfrost": searches}))
    results, _ = invent(TABLE2, scale="cpu")
    expected = "at reduced scale: direction holds" if is_testable else verdicts.UNTESTABLE
    assert headline_verdict(results).text == expected

    if is_testable:
        results, _ = invent(TABLE2, scale="cpu", overrides={"local.lr": 0.5})
        assert headline_verdict(results).objection == "the command replaces the tuned local.lr"

        paper = PAPERS["dfrost"]
        flawed = replace(paper.scales["cpu"], objection="the prompts cannot move")
        monkeypatch.setitem(PAPERS, "dfrost", replace(paper, scales={"cpu": flawed}))
        results, _ = invent(TABLE2, scale="cpu")
        assert headline_verdict(results).objection == "the prompts cannot move"


@pytest.mark.parametrize("scale", ["paper", "cpu", "offline"])
@pytest.mark.parametrize("name", ["dfrost", "fedopal"])
def test_neither_a_scale_nor_an_override_lets_frozen_prompts_train(name, scale, tiny_dinov2):
    table = PAPERS[name].items[0]
    experiments = Experiments(PAPERS[name], scale, overrides={"local.prompt_lr": 0.1})
    cell = experiments.cell(table, (FROZEN_ROW, *next(iter(table.columns))))
    assert FROZEN_PROMPTS.items() <= cell.config.flat().items()


def test_the_reference_of_the_mu_sweep_stays_frozen():
    plan = resolve_command("fedscale sweep fedopal_mu local.prompt_lr=0.1 --seeds 0")
    (reference,) = [run for run, label in plan.grid if label]
    assert FROZEN_PROMPTS.items() <= reference.flat().items()


def test_frozen_prompts_stay_in_place_while_the_head_trains(small_transformers):
    paper = PAPERS["dfrost"]
    experiments = Experiments(paper, "offline", overrides={"data.name": "fashion"})
    rounds = fs.run(experiments.cell(paper.items[0], (FROZEN_ROW, "α = 0.5")).config).rounds
    np.testing.assert_allclose(rounds["prompt_norm"], rounds["prompt_norm"].iloc[0], rtol=1e-6)
    assert rounds["loss"].iloc[-1] < rounds["loss"].iloc[0]


def test_a_table_names_the_data_and_model_that_ran(tiny_dinov2):
    results = released_results(Experiments(PAPERS["fedopal"], "cpu"))
    text = markdown(tables.item_table(results, results.experiments.reported_items[0]))
    assert "| CIFAR-10 in place of CIFAR-100, α = 0.01 |" in text
    assert "FedAvg (dinov2-small in place of CLIP)" in text and "FedAvg (ResNet)" in text


def test_the_papers_rival_stands_beside_our_best():
    results = Summary.load("ssdfl", "cpu").results()
    paper = results.experiments.paper
    table = paper.items[0]
    best, named = verdicts.rival_leads(results, table, paper.headline_claim)
    assert (best.pair[1][0], best.published) == ("sDFL", None)
    assert (named.pair[1][0], named.published) == ("pDFL", pytest.approx(0.95))

    ours, rival = (results.experiments.cell(table, position) for position in named.pair)
    test = stats.ttest_rel([*results.counted(rival).values()], [*results.counted(ours).values()])
    assert named.interval[1:] == pytest.approx(test.confidence_interval())

    for cell, sent in ((ours, 3000), (rival, 1500)):
        for run_id in cell.run_ids.values():
            results.values[run_id]["bytes_sent"] = sent
    assert r"\[+0.95\] | 3.0 / 1.5 |" in markdown(verdict_tables.rival_table(results, [table]))

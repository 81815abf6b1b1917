"""Every cell resolves without a network, to the settings that its paper states."""

import json
import socket
from dataclasses import asdict

import pytest

import fedscale as fs
from fedscale.engine.problems import check_partition
from fedscale.models.prompted.text import Text
from fedscale.papers import PAPERS
from fedscale.papers.report.experiments import Experiments
from fedscale.sweep.estimates import model_cost, operations
from tests.support.fake_gpu import simulated_gpu
from tools.manual import model_costs
from tools.manual.published import resolve_command

STATED = {
    "dfrost": "data.name=five data.clients=50 data.partition=dirichlet data.alpha=0.1 rounds=40 "
    "backbone.name=vit_b32 prompts.count=10 prompts.pool=20 local.lr=0.0001 local.prompt_lr=0.0 "
    "local.batch_size=16 local.epochs=5 local.decay=1.0 optimizer.name=adam graph.name=regular "
    "graph.degree=5 graph.resample=True graph.link_drop=0.0 regime.participation=1.0 "
    "merge.epsilon=0.01 merge.lam=0.001 merge.sigma2=1.0 merge.steps=50 data.eval_clients=0",
    "ssdfl": "data.name=fmnist data.clients=30 data.partition=labels_per_client rounds=20 "
    "backbone.channels=32-64-128-128-256 optimizer.name=mixed graph.name=erdos_renyi "
    "graph.probability=0.1 graph.attachments=1 graph.radius=0.2 graph.neighbours=3 "
    "graph.rewiring=0.2 regime.tau_a=3 regime.tau_r=1 regime.tolerance=10.0 "
    "regime.clustering=paper",
    "fedopal": "data.clients=10 data.partition=dirichlet data.alpha=0.1 backbone.name=clip_b16 "
    "rounds=1 local.mu=0.1 regime.restat=False",
}
"""From D-FROST's appendix C, SSD-FL's section VI and FedOPAL's section IV-A."""
EXCEPTIONS = {
    "dfrost": {
        "table1 figure7": "data.name=four data.clients=40 graph.degree=4",
        "figure5": "data.name=fmnist data.clients=20 graph.degree=4 rounds=3",
        "figure10 figure12": "data.partition=extreme",
        "dpsgd_pt dpsgd_pp": "optimizer.name=sgd optimizer.momentum=0.0 local.epochs=1",
        "dfedavgm_pt dfedavgm_pp": "optimizer.name=sgd optimizer.momentum=0.99",
        "dfedsam_pt dfedsam_pp": "optimizer.name=sam optimizer.rho=0.01",
    },
    "ssdfl": {
        "table1 table2 table3 table4 table5 table6": "data.clients=10 regime.tau_a=1 eval_every=1",
        "figure2 figure3 figure10": "data.clients=10 eval_every=1",
        "figure13 figure14": "data.clients=10 rounds=0",
        "table2 table5 table6 figure3 figure5 figure7": "data.name=cifar10",
        "table4 table6 figure9 figure10 figure11 figure12 figure14": "optimizer.name=sgd",
    },
    "fedopal": {"fedopal": "local.epochs=5 head.lam=1e-06"},
}
"""The stated settings of particular items and methods."""
COUNTS = {"dfrost": 4 + 12, "ssdfl": 6 + 13, "fedopal": 3}


def parse(text):
    return dict(word.split("=") for word in text.split())


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("name", PAPERS)
def test_every_cell_has_the_stated_settings(name, monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("used the network"))
    experiments = Experiments(PAPERS[name], seeds=(0,))
    assert len({item.name for item in experiments.paper.items}) == COUNTS[name]
    seen = set()
    for item in experiments.paper.items:
        cells = {position: experiments.cell(item, position) for position in item.positions}
        assert len({(cell.run_ids[0], cell.quantity) for cell in cells.values()}) == (
            len(cells) - (8 if (name, item.name) == ("dfrost", "figure4") else 0)
        ), "only the three panels of D-FROST's figure 4 share a point"
        assert {*item.published, *(at for c in item.claims for at in c.positions)} <= cells.keys()
        for position, cell in cells.items():
            actual = cell.config.flat()
            seen |= actual.keys()
            stated = parse(f"{STATED[name]} data.train_size=0 data.test_size=0 local.steps=0")
            for names, text in EXCEPTIONS[name].items():
                if {item.name, actual["method"]} & {*names.split()}:
                    stated |= parse(text)
            varied = item.varied(position)
            for key in stated.keys() & actual.keys() - varied.keys():
                assert str(actual[key]) == stated[key], (item.name, position, key)
            for key in varied.keys() - {"measure", "threshold"}:
                assert actual[key] == varied[key], (item.name, position, key)
            assert cell.has_paper_settings and cell.has_paper_dataset
            assert cell.has_paper_model == (actual["method"] not in ("dense", "coboosting"))
    # A misspelled key would be ignored.
    assert {*parse(STATED[name]), *experiments.paper.settings} - seen == {"measure"}


def test_tables_share_their_runs_and_spend_little_on_evaluation():
    experiments = Experiments(PAPERS["dfrost"], seeds=(7,))
    names = ("table2", "table4", "figure1", "figure2", "figure9")
    runs = experiments.runs(item for item in experiments.paper.items if item.name in names)
    configs = [config.replace({"seed": seed}) for config, seed in runs.values()]
    assert len(runs) == 18 and [config.run_id for config in configs] == [*runs]
    training = sum(map(operations.training_passes, configs))
    # 3 partitions, 40 rounds, 100,000 images, 1 + 5 + 2 × 5 + 3 × 5 epochs, forward and backward
    assert training == 3 * 40 * 100_000 * 31 * 2
    assert sum(map(operations.evaluation_passes, configs)) < 0.03 * training


@pytest.mark.slow
@pytest.mark.parametrize("name", PAPERS)
def test_the_miniature_has_enough_data_for_every_partition(name):
    runs = Experiments(PAPERS[name], "offline").runs(PAPERS[name].items).values()
    distinct = {(config.data, type(config.head), seed): config for config, seed in runs}
    for (data, _, seed), config in distinct.items():
        check_partition(config.replace({"seed": seed}), data.load())


@pytest.mark.slow
def test_sweeps_that_name_a_table_run_its_methods():
    def runs(name):
        plan = resolve_command(f"fedscale sweep {name} --scale paper --seeds 0")
        return [run for run, _ in plan.grid]

    assert "fedopal" in {run.method for run in runs("fedopal_mu")}
    assert {r.regime.clustering for r in runs("ssdfl_taur") if r.method == "ssdfl"} == {"paper"}


@pytest.mark.slow
@pytest.mark.parametrize("name", PAPERS)
def test_the_headline_table_completes_a_round_on_a_gpu(name, small_transformers):
    small = {"rounds": 1, "data.train_size": 120 if name == "fedopal" else 20}
    small |= {"data.test_size": 10, "local.steps": 1, "merge.steps": 2}
    if name == "ssdfl":
        small |= {"backbone.name": "cnn", "backbone.channels": "4", "data.train_size": 60}
    experiments = Experiments(PAPERS[name], "offline", overrides=small)
    table = experiments.paper.items[0]
    for position in table.positions[: len(table.rows)]:  # The other columns have the same code.
        with simulated_gpu():
            summary = fs.run(experiments.cell(table, position).config).summary
        assert (summary["status"], summary["device"]) == ("completed", "simulated")


def test_the_cost_follows_the_limits_on_evaluated_clients_and_student_steps():
    def evaluation(clients):
        keys = {"data.clients": 10, "data.eval_clients": clients}
        return operations.evaluation_passes(fs.preset("dfrost", "paper", keys))

    def training(steps):
        return operations.training_passes(
            fs.preset("dense", "paper", {"merge.student_steps": steps})
        )

    assert evaluation(5) < evaluation(10) == evaluation(20)
    assert training(5) < training(1000) == training(0)


def test_the_cost_counts_the_operations_of_the_model():
    def flops(method, settings):
        cost = model_cost.of(fs.preset(method, "paper", settings))
        return cost.preparation_flops + cost.forward_flops

    narrow = flops("ssdfl", {"backbone.channels": "8-16"})
    assert narrow == 18 * (1 * 8 * 28**2 + 8 * 16 * 14**2) + 2 * 16 * 7**2 * 10
    assert flops("ssdfl", {}) > 35 * narrow


@pytest.mark.slow
def test_the_costs_of_the_papers_models_are_recorded():
    """After a failure, run `python -m tools.manual.model_costs`."""
    recorded = json.loads(model_cost.RECORD.read_text())
    runs = model_costs.runs_by_name()
    assert recorded.keys() == runs.keys()
    for model in ("cnn", "timm:resnet18", "vit_b32"):
        name = next(name for name in runs if f"backbone.name={model} " in name)
        assert asdict(model_cost.measure(runs[name])) == pytest.approx(recorded[name], rel=0.05)
    # The blocks of ViT-B/32 have 85 million float32 weights, some of which are held twice.
    assert 4 * 85e6 < recorded[name]["frozen_bytes"] < 4 * 100e6


def test_other_kinds_of_prompts_do_not_get_the_recorded_cost(monkeypatch):
    class Mine(fs.Prompts):
        pass

    monkeypatch.setattr(model_cost, "_results", {})
    monkeypatch.setattr(model_cost, "_try_to_measure", lambda run: "measured")
    run = fs.preset("fedopal", "paper")
    assert model_cost.of(run)
    custom = run.replace({"prompts": Mine(count=run.prompts.count)})
    text = run.model_copy(update={"prompts": Text(count=run.prompts.count)})
    for other in (custom, text):
        assert model_cost.why_unknown(other) == "measured"


@pytest.mark.slow_except("dfrost")
@pytest.mark.parametrize("name", PAPERS)
def test_the_cpu_scale_tests_the_headline_claim_with_fresh_seeds(name):
    paper = PAPERS[name]
    experiments = Experiments(paper, "cpu")
    table = experiments.chosen_items[0]
    assert paper.headline_claim in table.claims
    for cell in experiments.claim_cells(table, paper.headline_claim).values():
        assert cell.has_paper_dataset and not cell.has_paper_settings
        assert model_cost.of(cell.config)
    rows = {row for item in (table, *paper.items) for row in item.rows}
    for tuning in paper.scales["cpu"].tunings:
        assert {*tuning.rows} <= rows
    ids = [claim.id for item in paper.items for claim in item.claims]
    assert len(ids) == len({*ids})

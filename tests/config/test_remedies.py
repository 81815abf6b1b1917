"""The settings that a message advises are accepted, and end the message."""

import logging

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from tests.support.remedies import advised

TINY = "rounds=1 cpus_per_worker=1 data.train_size=80 data.test_size=20 backbone.name=linear"
TABLE = "rounds=1 cpus_per_worker=1 backbone.name=linear data.clients=2 data.partition=iid"
SITES = "rounds=1 cpus_per_worker=1 backbone.name=linear data.name=sites.csv data.client=site"
VIT = "backbone.name=timm:vit_tiny_patch16_224"
EDGES = "graph.name=edge_list graph.edges=0-1"

SETTINGS = [
    f"fedavg {VIT} prompts.count=2",
    f"fedavg {VIT} merge.name=ot",
    "fedavg prompts.count=2",
    "fedavg merge.name=ot",
    "dfrost backbone.name=cnn",
    "dfrost prompts.count=0",
    "dfrost merge.schedule=anneal merge.tolerance=0.1",
    "dfrost server.name=sgd",
    "pfpt_pp optimizer.weight_decay=0.1",
    "dfrost regime.name=server merge.start=previous prompts.init=per_client",
    "dpsgd_pt backbone.name=mlp",
    "fedopal regime.participation=0.5",
    "fedopal regime.average=samples",
    "fedopal merge.name=median",
    "fedopal_gossip regime.train_rounds=2",
    "fedcgs privacy.name=gaussian",
    "ssdfl graph.resample=true",
    "ssdfl local.name=fedprox",
    "ssdfl diagnostics=true local.decay=0.9",
    "ssdfl privacy.name=gaussian",
    "ssdfl privacy.name=dp_sgd",
    "stc graph.link_drop=0.1",
    "tthf regime.tau_r=2",
    "tthf diagnostics=true",
    f"dpsgd {EDGES}",
    "dpsgd graph.name=erdos_renyi graph.probability=0.001 graph.connect=resample",
    "dpsgd regime.lazy=true merge.name=median",
    "ntkdfl merge.head=local",
    "ntkdfl compression.name=topk",
    "dense merge.head=local",
    "fedbuff merge.name=pfpt backbone.name=skills",
    "fedavg regime.name=fedbuff",
    "fedavg merge.name=ntk",
    "fedavg merge.name=dense",
    "dpsgd local.name=d2",
    "fedavg local.name=feddyn",
    "fedavg backbone.name=mlp merge.name=products",
    "fedavg backbone.name=mlp backbone.rank=2",
    "fedprox local.on=prompts",
    "fedavg data.fold=1",
    "fedavg data.rotation=30",
    "fedavg data.rotation=30 data.client_groups=4",
    "fedavg data.rotation=180 data.client_groups=4 data.local_test=0.2",
    "fedavg data.unseen_clients=2",
    "fedavg data.partition=natural",
    "fedavg data.scale=standard",
    "fedavg merge.name=median privacy.name=gaussian",
    "fedavg merge.name=median privacy.name=adaptive",
    "dpsgd privacy.name=adaptive",
    "scaffold privacy.name=gaussian",
    "ditto privacy.name=dp_sgd",
    "fedavg privacy.name=dp_sgd optimizer.name=sam",
    "fedavg privacy.name=gaussian backbone.init=per_client",
    "fedasync backbone.init=per_client",
    "fedexp privacy.name=adaptive privacy.noise=1",
    "fedexp regime.name=gossip",
    "fedproto regime.name=sdfl",
    "fednova backbone.init=per_client",
    "fedsam optimizer.name=sam",
    "dfedsam optimizer.name=sam",
    "dfedsam regime.name=server",
    "fedlc local.name=fedprox",
    "fedlc regime.name=centralized",
    "fltrust merge.name=median",
    "fednova merge.head=local",
    "dense early_stopping.patience=2",
    "dense --benchmark=fmnist-server-v3 regime.participation=1 backbone.name=cnn data.scale=auto",
]
"""Commands whose settings are refused."""

RUNS = [
    f"fedavg {TABLE} data.name=numbers.csv task.name=classification",
    f"fedavg {TABLE} data.name=words.csv task.name=regression",
    f"fedavg {TABLE} data.name=words.csv backbone.name=cnn",
    f"fedavg {TABLE} data.name=pixels.csv backbone.name=cnn",
    f"fedavg {TABLE} data.name=words.csv data.scale=center",
    f"fedavg {TABLE} data.name=negative.csv",
    f"fedavg {TABLE} data.name=words.csv",
    f"fedavg {TABLE} data.name=splits.csv",
    f"fedavg {TABLE} data.name=folds.csv",
    f"fedavg {TABLE} data.name=counts.csv",
    f"fedavg {SITES} data.partition=iid",
    f"fedavg {SITES} data.partition=natural",
    f"fedavg {SITES} data.partition=natural data.clients=2",
    f"fedavg {SITES} data.partition=natural data.train_size=20",
    f"fedavg {SITES} data.partition=natural data.test_client=oslo data.local_test=0.2",
    # A process mentions each subset once, so this size must be one that no other test uses.
    f"fedavg {TINY} data.clients=4 data.test_size=130",
    f"fedavg {TINY} data.clients=4 data.partition=iid backbone.name=mlp merge.name=fedbn",
    f"fedavg {TINY} backbone.name=mlp backbone.batch_norm=true privacy.name=gaussian",
    f"fedavg {TINY} backbone.name=mlp backbone.batch_norm=true privacy.name=dp_sgd",
    f"dpsgd {TINY} data.clients=3 {EDGES} graph.directed=false",
    f"dpsgd {TINY} data.clients=6 graph.name=regular graph.degree=3 graph.resample=true "
    "compression.name=topk",
    f"relaysgd {TINY} data.clients=3 {EDGES} graph.directed=false",
]
"""Commands that are refused, or warned about, only once their data is read."""


def configure(command, changes):
    method, *words = command.split()
    settings = dict(word.split("=") for word in words)
    benchmark = settings.pop("--benchmark", None)
    # Like the command line, this has no tolerance for the unused settings of older programs.
    return fs.preset.__wrapped__(method, overrides=settings | changes, benchmark=benchmark)


@pytest.mark.parametrize("command", SETTINGS)
def test_refused_settings_are_accepted_with_each_remedy(command):
    with pytest.raises(fs.ConfigError) as refusal:
        configure(command, {})
    remedies = advised(str(refusal.value))
    assert remedies, refusal.value
    for remedy in remedies:
        configure(command, remedy)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("fednova privacy.name=gaussian", "remove the privacy settings"),
        ("fedpft regime.name=sdfl regime.mix_after=batch", "needs regime.name=server"),
    ],
)
def test_the_first_message_names_the_conflict_that_no_other_setting_resolves(command, cause):
    with pytest.raises(fs.ConfigError, match=cause):
        configure(command, {})


@pytest.fixture
def tables(cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = np.arange(120)
    features = np.random.default_rng(0).normal(50, 20, (120, 784))
    table = pd.DataFrame(features[:, :3], columns=[*"abc"]).assign(label=rows % 2)
    variants = {
        "numbers": table.assign(label=rows / 7),
        "counts": table.assign(label=rows // 3 * 7),
        "negative": table.assign(label=rows % 5 - 3),
        "words": table.assign(label=np.where(rows % 2, "yes", "no")),
        "splits": table.assign(part=np.where(rows < 90, "train", "test")),
        "folds": table.assign(fold=rows // 40),
        "sites": table.assign(site=np.array(["bern", "oslo", "rome"])[rows // 40]),
        "pixels": pd.DataFrame(features.clip(0, 255).astype(int)).assign(label=rows % 2),
    }
    for name, variant in variants.items():
        variant.to_csv(f"{name}.csv", index=False)


@pytest.mark.slow
@pytest.mark.usefixtures("tables")
@pytest.mark.parametrize("command", RUNS)
def test_a_run_completes_with_each_remedy(command, caplog):
    def messages(changes):
        caplog.clear()
        fs.run(configure(command, changes))
        return [text for text in caplog.messages if advised(text)]

    caplog.set_level(logging.INFO)
    try:
        before = messages({})
    except fs.ConfigError as refusal:
        before = [str(refusal)]
    assert before
    for text in before:
        assert advised(text), text
        for remedy in advised(text):
            assert text not in messages(remedy)

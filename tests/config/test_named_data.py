"""A preset's sizes, partition and participation give way to the dataset that the user names."""

import logging
import pickle

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.config.rerun import command_for
from fedscale.data.base import Dirichlet
from fedscale.data.custom import loading


def sizes(config):
    return config.data.train_size, config.data.test_size


def site_table(sites, rows=200, column="hospital"):
    rng = np.random.default_rng(sites)
    table = pd.DataFrame(rng.normal(size=(rows, 2)), columns=["a", "b"])
    table["label"] = (table["a"] + table["b"] > 0).astype(int)
    table[column] = [f"site{row % sites}" for row in range(rows)]
    return table


def on_table(table, method="fedavg", **keys):
    settings = {key.replace("__", "."): value for key, value in keys.items()}
    return fs.preset(method, data=table, **{"backbone.name": "linear"} | settings)


@pytest.mark.parametrize(
    "overrides",
    [
        {"data.name": "mnist"},
        {"data.name": "five"},
        {"data": {"name": "cifar10"}},
        {"data": "iid", "data.name": "cifar10"},
        {"data": Dirichlet(name="cifar10")},
    ],
)
def test_a_named_dataset_is_used_whole(overrides):
    assert sizes(fs.preset("fedavg", **overrides)) == (0, 0)
    assert sizes(fs.preset("fedavg").replace(overrides)) == (0, 0)
    assert sizes(fs.preset("fedper", **overrides)) == (0, 0)


@pytest.mark.parametrize("name", ["fashion", "scenes", "offline"])
def test_bundled_datasets_keep_the_sizes_of_the_preset(name):
    assert sizes(fs.preset("fedavg", **{"data.name": name})) == (2000, 500)


def test_stated_sizes_stay():
    stated = {"data.train_size": 2000}
    assert sizes(fs.preset("fedavg", **stated, **{"data.name": "mnist"})) == (2000, 0)
    assert sizes(fs.preset("fedavg", **stated).replace({"data.name": "mnist"})) == (2000, 0)


def test_the_command_of_a_run_on_a_subset_states_its_sizes():
    keys = {"data.name": "mnist", "data.train_size": 2000, "data.test_size": 500}
    assert command_for(fs.preset("fedavg", **keys)).split()[3:] == [
        f"{key}={value}" for key, value in keys.items()
    ]


def test_a_few_sites_are_kept_and_all_train(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(loading, "_logged", set())
    site_table(5).to_csv(tmp_path / "sites.csv", index=False)
    keys = {"data.name": str(tmp_path / "sites.csv"), "backbone.name": "linear", "rounds": 1}
    with caplog.at_level(logging.WARNING):
        config = fs.preset("fedavg", **keys)
    assert "set data.partition=dirichlet" in caplog.text
    assert "set regime.participation=0.25" in caplog.text
    stated = {"data.partition": "natural", "regime.participation": 1}
    assert config.run_id == fs.preset("fedavg", **keys, **stated).run_id
    assert config.run_id == fs.preset("fedavg").replace(keys).run_id
    assert pickle.loads(pickle.dumps(config)).replace({"seed": 0}).run_id == config.run_id

    run = fs.run(config)
    assert len(run.client_stats["samples"]) == 5
    assert not run.summary["warnings"]


@pytest.mark.parametrize(
    ("keys", "clients"),
    [
        ({"data__partition": "dirichlet"}, 20),
        ({"data__alpha": 1.0}, 20),
        ({"data__train_size": 100}, 20),
        ({"data__clients": 8}, 8),
        ({"data__clients": 1}, 1),
        ({"data__client": "none"}, 20),
    ],
)
def test_settings_of_simulated_clients_keep_the_simulation(keys, clients):
    config = on_table(site_table(5), **keys)
    assert (config.data.key, config.data.clients) == ("dirichlet", clients)
    assert config.regime.participation == 0.25
    assert config.replace({"data.validation": 0.2}).data.key == "dirichlet"


def test_the_number_of_sites_may_be_stated():
    assert on_table(site_table(5), data__clients=5).data.key == "natural"


@pytest.mark.parametrize("sites", [1, 200])
def test_one_site_or_an_id_per_row_makes_no_clients(sites):
    assert on_table(site_table(sites, column="user_id")).data.key == "dirichlet"


def test_stated_sampling_and_many_clients_are_sampled():
    assert on_table(site_table(5), regime__participation=0.25).regime.participation == 0.25
    assert on_table(site_table(5), regime__clients_per_round=2).regime.participation == 0.25
    many = on_table(site_table(11))
    assert (many.data.clients, many.regime.participation) == (11, 0.25)
    synthetic = {"data.name": "synthetic", "data.clients": 4, "backbone.name": "linear"}
    assert fs.preset("fedavg", **synthetic).regime.participation == 0.25


def test_an_algorithm_keeps_the_participation_that_it_declares():
    class Half(fs.Algorithm):
        protocol = "server"
        preset = {"regime.participation": 0.5}  # noqa: RUF012

        def client_loss(self, client, outputs, y):
            return outputs.logits.sum()

    assert on_table(site_table(4), Half).regime.participation == 0.5


@pytest.mark.parametrize("method", ["fedprox", "scaffold", "fedper", "dpsgd", "fedbuff", "ssdfl"])
def test_other_methods_run_on_three_sites(method):
    config = on_table(site_table(3), method)
    assert config.data.clients == 3
    assert getattr(config.regime, "participation", 1) == 1


def test_a_benchmark_keeps_the_clients_of_its_data(tmp_path):
    site_table(4).to_csv(tmp_path / "sites.csv", index=False)
    settings = {"data.name": str(tmp_path / "sites.csv"), "backbone.name": "linear"}
    settings |= {"rounds": 1, "local.lr": 0.1}
    config = fs.preset("fedavg", benchmark=fs.Benchmark("mine", settings))
    assert (config.data.key, config.data.clients) == ("natural", 4)

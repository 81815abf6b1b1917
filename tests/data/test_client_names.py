"""Natural clients keep their names in results, messages, edge lists, models and tables."""

from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.data.custom import conversion
from fedscale.data.partition.client_names import NameIndex
from fedscale.data.show import PartitionSummary
from fedscale.report.html.html_report import sweep_data
from fedscale.sweep.tuning import validation_split

SIZES = {"New York": 30, "client_10": 40, "client_2": 50, "saint-malo": 60}


def table(name, split):
    size = SIZES[name] if split == "train" else SIZES[name] // 2
    x = np.random.default_rng(size).normal(SIZES[name] / 100, size=(size, 3)).round(3)
    return pd.DataFrame(x, columns=[*"abc"]).assign(label=(x[:, size % 3] > 0.4).astype(int))


@pytest.fixture(autouse=True)
def sites(cache, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in SIZES:
        Path("sites", name).mkdir(parents=True)
        for split in ("train", "test"):
            table(name, split).to_csv(f"sites/{name}/{split}.csv", index=False)


def config(method="fedavg", **keys):
    base = {"data.partition": "natural", "backbone.name": "linear", "regime.participation": 1}
    source = {} if "data" in keys else {"data.name": "sites"}
    return fs.preset(method, rounds=2, eval_every=1, cpus_per_worker=1, **base | source | keys)


def gossip(text, **keys):
    Path("edges.csv").write_text(text)
    graph = {"graph.name": "edge_list", "graph.file": "edges.csv", "graph.directed": False}
    return config("dpsgd", **graph | keys)


def edges(run):
    return sorted(run.graph.network(run).edges)


def accuracy(model, rows):
    return (model(rows).argmax(1).numpy() == rows["label"]).mean()


@pytest.mark.slow_except("keys0")
@pytest.mark.parametrize(
    "keys",
    [
        {"data.clients": 2},
        {"data.unseen_clients": 2, "data.local_test": 0.2},
        {"data.test_client": "client_10"},
    ],
)
def test_names_follow_the_selected_clients(keys):
    rows = fs.run(config(**keys)).clients
    sizes = rows["samples"] + rows.get("held_out_samples", 0)
    assert sizes.tolist() == rows["client_name"].map(SIZES).tolist()


def test_the_table_has_the_score_of_each_named_model_on_its_own_test_file():
    run = fs.run(config("local_only"), results="results")
    fs.save_model(run, "model.safetensors")
    order = ["New York", "client_2", "client_10", "saint-malo"]
    frame = fs.compare("results", columns="client").to_frame()["accuracy_own"]
    assert [*frame] == [*order, "mean of clients"]
    for source in (run, "model.safetensors"):
        scores = [
            100 * accuracy(fs.load_model(source, name), table(name, "test")) for name in order
        ]
        assert frame.iloc[0].tolist() == pytest.approx([*scores, np.mean(scores)])
    chosen = fs.compare("results", rows="client", where={"client": "client_2"}, last=2)
    curve = 100 * run.clients.query("client_name == 'client_2'")["accuracy_own"]
    assert chosen.to_frame().to_numpy().item() == pytest.approx(curve.mean())
    assert chosen.figure(x="round").axes[0].lines[0].get_ydata() == pytest.approx([*curve])
    with pytest.raises(fs.ConfigError, match="not recorded per client"):
        fs.compare("results", columns="client", values="bytes_sent")
    with pytest.raises(fs.ConfigError, match="no client is named 'oslo'; choose from New York"):
        fs.load_model(run, "oslo")


@pytest.mark.slow
def test_the_table_has_each_models_evaluation_loss():
    run = fs.run(config("local_only").replace({"rounds": 4, "eval_every": 2}), results="results")
    comparison = fs.compare("results", columns="client", values="loss", last=2)
    expected = run.clients.query("round > 0").groupby("client_name")["loss"].mean()
    assert [*comparison.to_frame()["loss"].iloc[0][expected.index]] == pytest.approx([*expected])
    assert "Evaluation loss ↓" in comparison.to_markdown()


@pytest.mark.slow
def test_a_held_out_clients_score_is_not_shown_under_other_names():
    fs.run(config(**{"data.test_client": "client_2"}), results="results")
    for rows in ("method", "data.test_client"):
        with pytest.raises(fs.ConfigError, match=r"use --columns data\.test_client"):
            fs.compare("results", rows=rows, columns="client")


@pytest.mark.slow
def test_the_caption_states_the_attack():
    attack = {"attack.fraction": 0.25, "attack.scale": 3, "attack.first_round": 2}
    fs.run(config(**attack), results="results")
    text = fs.compare("results", columns="client").to_markdown()
    assert "flip attack (faulty fraction 0.25, scale 3, from round 2)." in text
    fs.run(config(**attack | {"attack.scale": 5}), results="results")
    fs.run(config(), results="results")
    text = fs.compare("results", rows="attack.name,attack.scale").to_markdown()
    assert "flip attack (faulty fraction 0.25, from round 2) in some runs." in text


@pytest.mark.slow
def test_other_partitions_have_no_names():
    run = fs.run(config(**{"data.partition": "iid", "data.clients": 4}))
    assert run.clients["client_name"].isna().all()
    with pytest.raises(fs.ConfigError, match="saved no names"):
        fs.load_model(run, "client_2")


def test_messages_and_figures_name_the_clients():
    with pytest.raises(fs.DivergedError, match=r"client 0 \(New York\)"):
        fs.run(config(**{"local.lr": 1e30, "backbone.name": "mlp"}))
    summary = PartitionSummary.of(config().data, 0)
    assert [tick.get_text() for tick in summary.figure().axes[0].get_xticklabels()] == [*SIZES]


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("validation", [0, 0.2])
def test_holding_out_a_client_equals_moving_its_files(validation):
    Path("moved").mkdir()
    for name in SIZES.keys() - {"client_10"}:
        table(name, "train").to_csv(f"moved/{name}.csv", index=False)
    held_out = pd.concat([table("client_10", "train"), table("client_10", "test")])
    held_out.to_csv("moved/test.csv", index=False)
    keys = {"data.scale": "standard", "data.validation": validation}
    expected = fs.run(config(**keys, **{"data.name": "moved"}))
    run = fs.run(config(**keys).replace({"data.test_client": "client_10"}))
    columns = ["client_name", "samples", "accuracy", "loss"]
    pd.testing.assert_frame_equal(run.clients[columns], expected.clients[columns])
    if not validation:
        score = accuracy(fs.load_model(run), held_out)
        assert run.summary["accuracy_own_mean"] == pytest.approx(score)
    assert run.config.replace({"data.test_client": "client_2"}).run_id != run.config.run_id
    assert run.config.replace({"data.test_client": ""}).run_id == config(**keys).run_id


def test_tuning_sees_no_sample_of_the_held_out_client():
    final = config(**{"data.test_client": "client_10", "data.scale": "none"})
    dataset = validation_split.hold_out(final, {}).data.load()
    train, validation = (
        {*map(tuple, next(split.groups(np.arange(len(split))))[1])}
        for split in (dataset.train, dataset.test)
    )
    others = pd.concat(table(name, "train") for name in SIZES.keys() - {"client_10"})
    assert validation and validation.isdisjoint(train)
    assert train | validation == {*map(tuple, others[[*"abc"]].to_numpy(np.float32))}


@pytest.mark.parametrize("limit", [0, 10**9])
def test_numbered_clients_of_arrays_are_held_out(limit, monkeypatch):
    monkeypatch.setattr(conversion, "MAX_COPIED_BYTES", limit)
    owners = np.arange(40) % 4 + 1
    x = np.c_[owners, np.arange(40) / 40].astype(np.float32)
    labels = np.arange(40) // 4 % 2
    data = (x[:24], labels[:24], owners[:24]), (x[24:], labels[24:], owners[24:])
    dataset = config(data=data, **{"data.test_client": "3+1", "data.scale": "none"}).data.load()
    assert np.array_equal(next(dataset.test.groups(np.arange(20)))[1], x[::2])
    train = next(dataset.train.groups(np.arange(12)))[1]
    assert np.array_equal(dataset.client_names[dataset.train.clients], train[:, 0])


@pytest.mark.slow_except("oslo-*")
@pytest.mark.parametrize(
    ("names", "keys", "message"),
    [
        ("oslo", {}, "no client is named 'oslo'"),
        ("New York+new_york", {}, "listed twice"),
        ("+".join(SIZES), {}, "no client would train"),
        ("client_2", {"data.local_test": 0.2}, "would score the training clients"),
        ("0", {"data.name": "synthetic"}, "has no named clients"),
    ],
)
def test_a_wrong_test_client_is_refused(names, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        config(**keys, **{"data.test_client": names})


PATH = "client_2,client_10\nsaint-malo,client_2\nNew York,saint-malo\n"


@pytest.mark.slow
def test_edges_may_name_the_clients():
    expected = [(0, 3), (1, 2), (2, 3)]
    for text in (PATH, f"\ufeffsource,target\n{PATH.upper()}", "2 1\n3 2\n0 3\n"):
        assert edges(gossip(text)) == expected
    graph = nx.Graph([line.split(",") for line in PATH.splitlines()])
    assert edges(config("dpsgd", graph=graph)) == expected
    run = fs.run(gossip(PATH).replace({"data.test_client": "client_2"}), results="results")
    assert "connects client 0 (New York) and client 1 (client_10)" in run.summary["warnings"]
    assert sweep_data("results/runs", "runs")["runs"][0]["network"]["links"] == [[0, 2]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        (f"client_1,client_2\n{PATH}", {}, "line 1 has 'client_1', which is no client's name"),
        (f"{PATH}0,client_2", {}, "line 4 has '0'"),
        ("0,1\n1,7\n2,3", {}, "line 2 must have two client IDs"),
        ("oslo,rome\nrome,bern", {}, "no line names two clients"),
        (PATH, {"data.clients": 3}, "each seed trains another 3 of the 4"),
        (PATH, {"data.partition": "iid"}, "set data.partition=natural"),
        (PATH, {"graph.directed": True}, "needs symmetric weights; .*graph.directed=false"),
    ],
)
def test_wrong_names_in_an_edge_list_are_refused(text, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        gossip(text, **keys)


def test_a_held_out_client_that_breaks_a_directed_ring_is_named():
    ring = nx.cycle_graph(SIZES, nx.DiGraph)
    keys = {"data.name": "sites", "data.partition": "natural", "backbone.name": "linear"}
    with pytest.raises(fs.ConfigError, match=r"not strongly .* data.test_client removes client_2"):
        fs.preset("sgp", graph=ring, **keys, **{"data.test_client": "client_2"})


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(3))
def test_named_devices_follow_the_clients_that_train(seed):
    rows = "".join(f"{name},{size},1,1,0,1\n" for name, size in SIZES.items())
    Path("devices.csv").write_text(f"client,speed,upload,download,latency,availability\n{rows}")
    keys = {"data.unseen_clients": 1, "data.local_test": 0.5, "devices.file": "devices.csv"}
    run = config(seed=seed, **keys, **{"devices.name": "csv"})
    summary = PartitionSummary.of(run.data, seed)
    devices = run.devices._for_dataset(run, summary.dataset)
    speeds = np.array([devices.device(client, None).speed for client in range(3)])
    assert speeds / speeds[0] == pytest.approx(summary.parts.sizes / summary.parts.sizes[0])


def test_a_name_that_fits_several_clients_selects_none():
    index = NameIndex(["St. Olav", "st-olav", "007", "7", "08"])
    spellings = ["St. Olav", "ST_OLAV.", "ST.OLAV", "007", "7.0", "07", "8"]
    assert [*map(index.find, spellings)] == [0, None, None, 2, 3, None, 4]


def test_all_settings_match_names_alike():
    data = dict(zip(["007", "A+E", "St. Olav"], (table(n, "train") for n in SIZES), strict=False))
    for text, remaining in [("A+E", ["007", "St. Olav"]), ("7+A+E", ["St. Olav"])]:
        run = config(data=data, **{"data.test_client": text})
        assert run.data.load().client_names.tolist() == remaining
        assert run.data.clients == len(remaining)
    assert edges(gossip("st olav,7\na+e,st olav\n", data=data)) == [(0, 2), (1, 2)]
    rows = "st olav,3,1,1,0,1\n7,1,1,1,0,1\na+e,2,1,1,0,1\n"
    Path("devices.csv").write_text(f"client,speed,upload,download,latency,availability\n{rows}")
    run = config(data=data, **{"devices.name": "csv", "devices.file": "devices.csv"})
    devices = run.devices._for_dataset(run, run.data.load())
    speeds = np.array([devices.device(client, None).speed for client in range(3)])
    assert speeds / speeds[0] == pytest.approx([1, 2, 3])


def test_a_list_that_is_also_a_name_holds_out_the_listed_clients_and_warns():
    data = dict(zip(["A", "A+E", "E", "Z"], (table(n, "train") for n in SIZES), strict=True))
    for text, remaining in [("A+E", ["A+E", "Z"]), ("A_E", ["A", "E", "Z"])]:
        summary = PartitionSummary.of(config(data=data, **{"data.test_client": text}).data, 0)
        assert summary.dataset.client_names.tolist() == remaining
        assert any("write A_E" in line for line in summary.lines()) == (text == "A+E")


@pytest.mark.slow
def test_the_report_draws_the_graph_if_a_held_out_name_has_a_plus_sign():
    data = dict(zip(["A", "A+E", "Y", "Z"], (table(n, "train") for n in SIZES), strict=True))
    run = gossip("A,Z\nZ,Y\nY,A+E\n", data=data, **{"data.test_client": "A+E"})
    fs.run(run, results="results")
    assert sweep_data("results/runs", "runs")["runs"][0]["network"]["links"] == [[0, 2], [1, 2]]

"""Chunking, workers, spilling and sharding change the cost of a run, but not its result."""

import copy
import tracemalloc

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.core import machine
from fedscale.core.steps.step import Step
from fedscale.engine import memory, orchestrator, scheduling
from fedscale.engine.problems import load_problem
from fedscale.store.checkpoints import checkpoint, state
from tests.engine import test_methods
from tests.support.resuming import whole_and_resumed
from tests.support.tabular import assert_close, config, dataset, start
from tests.support.tiny_run import finish, same, untimed

COHORT = {"regime.clients_per_round": 5}


class Median(fs.Merge):
    def merge(self, near):
        return near.each(lambda values: values.quantile(0.5, 0))


class ByLoss(fs.Merge):
    def merge(self, near):
        return near.mean(by=near.loss + near.loss.mean())


class ById(fs.Merge):
    def merge(self, near):
        return 0.5 * (near.mean() + near.received.trained.at(list(near.ids)))


class Interpolated(fs.Merge):
    def merge(self, near):
        return 0.5 * (near.mean() + near.trained)


class CohortAware(fs.Merge):
    cohort_aware = True

    def merge(self, near):
        return near.mean(near.received.trained, by=near.senders + near.loss)


class Prox(fs.Local):
    def train(self, me):
        return me.fit(me.trained, lambda g, p, w: g + 0.1 * (p - w), w=me.trained).params


class CountsInPlace(fs.Local):
    def initial(self, me):
        return {"kept.count": torch.tensor([float(client > 6) for client in me.ids])}

    def train(self, me):
        me.payload["kept.count"] += torch.from_numpy(me.active)
        return me.fit().params


class SlicesLate(fs.Local):
    def train(self, me):
        if me.step.round > 2:
            assert me.ids.stop - me.ids.start >= 4
        return me.fit().params


class Noisy(fs.Local):
    def train(self, me):
        return {k: v + 0.01 * torch.randn_like(v) for k, v in me.fit().params.items()}


class MarksFirst(fs.Local):
    def initial(self, me):
        return {"kept.marked": torch.arange(len(me.ids)) < 3}


class MarksAtRandom(fs.Local):
    def initial(self, me):
        return {"kept.marked": torch.from_numpy(np.random.rand(len(me.ids)) < 0.1)}


class AgesInTrain(fs.Local):
    def initial(self, me):
        return {"kept.age": torch.zeros(len(me.ids))}

    def train(self, me):
        me.payload["kept.age"] += 1
        return me.fit().params


class AgesInMerge(fs.Merge):
    initial = AgesInTrain.initial

    def merge(self, near):
        near.payload["kept.age"] += 1
        return {}


class SlicingOptimizer(fs.Optimizer):
    def init(self, params, me=None):
        return fs.Payload(size=torch.tensor(me.client_stats["samples"][me.ids.start : me.ids.stop]))

    def update(self, params, grads, moments, rates, step):
        for name, value in params.items():
            value.sub_(grads[name], alpha=rates[name])


CASES = {
    **{name: (name, COHORT) for name in ("fedavg", "scaffold", "feddyn", "ditto", "fedadam")},
    **{name: (name, {}) for name in ("dpsgd", "tracking", "d2")},
    **{
        name: (name, {"rounds": 2, "eval_every": 1, "regime.tau_a": 2}) for name in ("cstc", "tthf")
    },
    "sampled gossip": ("dpsgd", COHORT),
    "carried Adam": ("fedavg", COHORT | {"optimizer.name": "adam", "optimizer.carry": True}),
    "personal heads": ("fedavg", COHORT | {"backbone.name": "mlp", "merge.head": "local"}),
    "individual models": ("fedavg", COHORT | {"backbone.init": "per_client"}),
    **{
        f"{method} {kind.__name__}": (method, COHORT | {kind.slot: kind()})
        for method in ("fedavg", "dpsgd")
        for kind in (Median, ByLoss, Interpolated, CohortAware)
    },
    "dpsgd ById": ("dpsgd", COHORT | {"merge": ById()}),
    "fedavg CountsInPlace": ("fedavg", COHORT | {"local": CountsInPlace()}),
    "fedavg SlicesLate": ("fedavg", COHORT | {"local": SlicesLate(), "rounds": 4}),
}
DENSE = {"dpsgd ByLoss", "fedavg Interpolated"}
DENSE |= {name for name in CASES if name.endswith(("ById", "SlicesLate", "CountsInPlace"))}


def shrink_budgets(monkeypatch):
    monkeypatch.setattr(scheduling, "MAX_CLIENTS", 2)
    monkeypatch.setattr(state, "MEMORY_BUDGET", 0)
    monkeypatch.setattr(state, "SHARD_BYTES", 200)


def assert_same_tables(actual, expected):
    for table in ("rounds", "clients"):
        frames = (untimed(pd.DataFrame(run.tables[table])) for run in (actual, expected))
        pd.testing.assert_frame_equal(*frames, atol=1e-4)


@pytest.mark.slow_except("scaffold")
@pytest.mark.parametrize("case", CASES)
def test_small_chunks_on_three_workers_equal_the_dense_layout(case, monkeypatch, tmp_path):
    method, keys = CASES[case]
    keys = {"rounds": 3, "local.epochs": 1} | keys
    with monkeypatch.context() as patch:
        patch.setattr(orchestrator, "dense_reason", lambda run: "forced")
        dense = finish(start(config(method, **keys)))
    shrink_budgets(monkeypatch)
    run = config(method, workers=3, **keys)
    chunked, resumed = whole_and_resumed(run, tmp_path)
    assert bool(chunked.past["dense"]) == (case in DENSE)
    assert_close(chunked.payload(), dense.payload(), 2e-5)
    assert_same_tables(chunked, dense)

    assert same(resumed.payload(), chunked.payload())
    assert same(checkpoint.read(tmp_path / "resumed/tiny", run.run_id).payload, resumed.payload())


@pytest.mark.slow_except("Noisy")
@pytest.mark.parametrize("kind", [Noisy, MarksFirst, MarksAtRandom, SlicingOptimizer])
def test_hooks_that_depend_on_their_chunk_get_all_clients(kind, monkeypatch):
    run = config(**COHORT, **{kind.slot: kind()})
    monkeypatch.setattr(scheduling, "MAX_CLIENTS", 4)
    detected = finish(start(run))
    assert kind.__name__ in detected.past["dense"]
    monkeypatch.setattr(orchestrator, "dense_reason", lambda run: "forced")
    assert same(detected.payload(), finish(start(run)).payload())


def test_random_layers_and_cohort_aware_noise_stay_chunked():
    class AwareNoisy(Noisy):
        cohort_aware = True

    nn = torch.nn
    model = nn.Sequential(nn.Linear(6, 8), nn.RReLU(), nn.Dropout(), nn.Linear(8, 3))
    for keys in ({"backbone": model, "local": Prox()}, {"local": AwareNoisy()}):
        assert not finish(start(config(**COHORT, **keys))).past["dense"]


@pytest.mark.slow_except("AgesInTrain-fedavg")
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
@pytest.mark.parametrize("kind", [AgesInTrain, AgesInMerge])
def test_in_place_updates_reach_every_client(method, kind):
    run = finish(start(config(method, workers=2, **COHORT, **{kind.slot: kind()})))
    assert run.payload()["kept.age"].tolist() == [4] * 12


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize(
    "method, keys",
    [
        ("dfrost", {"merge.start": "sample"}),
        ("pfpt_dec", {"merge.loops": 2}),
        ("fedopal_gossip", {"head.lam": 1}),
        ("ntkdfl", {}),
    ],
)
def test_built_in_rules_find_their_senders_in_a_chunk(method, keys, monkeypatch):
    run = test_methods.short_config(method, **keys)
    whole = finish(test_methods.run(run)).payload()
    shrink_budgets(monkeypatch)
    assert_close(finish(test_methods.run(run)).payload(), whole, 1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"merge": Median()}, {"local": Prox()}])
def test_a_round_allocates_nothing_per_client(keys):
    run = start(config(clients=200_000, per_client=1, **COHORT, **keys))
    run.advance()
    tracemalloc.start()
    run.executor.collect(run.executor.submit(next(run.steps)))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 200_000 and not run.pool.workers[0].state.private
    assert run.tables["rounds"][-1]["evaluated_clients"] == len(run.tables["clients"]) == 1000


@pytest.mark.slow
def test_checkpoints_append_changed_clients_and_stay_compact(monkeypatch, tmp_path):
    shrink_budgets(monkeypatch)
    run = start(
        config("scaffold", 40, rounds=24, eval_every=1, **COHORT, **{"backbone.name": "mlp"}),
        tmp_path,
    )
    folder = tmp_path / f"tiny/_state/{run.config.run_id}~{run._attempt.id}.shards"
    written, before = [], set()
    while not run.done:
        run.advance()
        files = set(folder.iterdir())
        written.append(len(files - before))
        assert len(files) <= 2 * 40 + 1
        before = files
    assert np.median(written) == 5 and max(written) > 20
    loaded = fs.load_run(tmp_path / "tiny", run.config.run_id)
    assert same(copy.deepcopy(loaded.payload), run.payload())
    before.pop().unlink()
    assert start(run.config, tmp_path, resume=True).committed == 0
    checkpoint.remove(str(tmp_path), "tiny", run.config.run_id)
    assert not list(folder.glob("*"))


def test_sampled_evaluation_is_a_fixed_subset_of_the_full_one():
    full = fs.run(config("dpsgd"))
    part = finish(start(config("dpsgd", workers=4, **{"data.eval_clients": 2})))
    clients = pd.DataFrame(part.tables["clients"]).set_index(["round", "client"])["accuracy"]
    assert clients.unstack().shape == (2, 2)
    assert clients.equals(full.clients.set_index(["round", "client"])["accuracy"][clients.index])
    for column in ("accuracy_averaged", "disagreement"):
        assert part.last()[column] == pytest.approx(full.summary[column], rel=1e-4)


@pytest.mark.slow
def test_saved_models_store_untrained_clients_once(monkeypatch, tmp_path):
    shrink_budgets(monkeypatch)
    run, path = fs.run(config("ditto", 200, **COHORT)), tmp_path / "models.safetensors"
    fs.save_model(run, path)
    assert path.stat().st_size < run.payload["head.weight"].nbytes
    (x, y), final = dataset(2000)[1], run.clients.tail(200).drop_duplicates("accuracy").head(3)
    for row in final.itertuples():
        for source in (run, path):
            predicted = fs.load_model(source, row.client)(x).argmax(1).numpy()
            assert (predicted == y).mean() == pytest.approx(row.accuracy)


def test_gossip_groups_shrink_only_where_that_saves_memory():
    def size(graph):
        links = nx.to_numpy_array(graph, range(600)) + np.eye(600)
        mixing = Step(round=1, weights=links / links.sum(1, keepdims=True)).mixing
        return scheduling.receivers_at_once(mixing, range(600), chunk=40)

    assert size(nx.random_regular_graph(4, 600, seed=0)) == 10
    assert size(nx.cycle_graph(600)) == size(nx.gnp_random_graph(600, 0.3, seed=0)) == 40


def test_cohorts_are_balanced_by_sample_count():
    samples, layout = np.array([9, 1, 4, 4, 7, 7, 7, 7]), [range(4), range(4, 8)]
    shares = scheduling.balance(np.arange(4), samples, layout, max_moves=9)
    assert [share.tolist() for share in shares] == [[1, 2, 3], [0]]


@pytest.mark.slow
def test_a_run_that_cannot_fit_is_refused_with_advice(monkeypatch):
    keys = {"clients": 5000, "per_client": 1, "backbone.name": "mlp", "backbone.width": 50_000}
    gossip, server = config("dpsgd", **keys), config(**keys, **COHORT)
    assert memory.estimate(server, load_problem(server)).total_bytes < 1e9
    assert 20e9 < memory.estimate(gossip, load_problem(gossip)).total_bytes < 22e9
    monkeypatch.setattr(machine, "memory_limit", lambda: 8 * 10**9)
    with pytest.raises(fs.ConfigError, match=r"only 8\.0 GB are available; lower data\.clients"):
        fs.run(gossip)


def test_cohort_larger_than_the_population_is_refused():
    with pytest.raises(fs.ConfigError, match="there are only 4 clients"):
        config(clients=4, **COHORT)


def test_model_paths_may_start_with_a_tilde(monkeypatch, tmp_path):
    run = fs.run(config())
    monkeypatch.setenv("HOME", str(tmp_path))
    fs.save_model(run, "~/model.safetensors")
    assert (tmp_path / "model.safetensors").is_file()
    assert fs.load_model("~/model.safetensors").backbone == "linear"

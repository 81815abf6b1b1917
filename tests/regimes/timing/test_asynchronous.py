"""Batched asynchronous protocols equal plain event loops, and resume bit for bit."""

import numpy as np
import pytest

import fedscale as fs
from fedscale.local import cohort
from fedscale.regimes.timing.async_gossip import AsyncGossipClock
from tests.engine import test_methods
from tests.regimes.timing.support import assert_models, column, execute, models, train
from tests.support.tabular import assert_close, config, start
from tests.support.tiny_run import finish, same

VARIED = {"devices.name": "lognormal", "devices.sample_flops": 1e9}


class Staggered(fs.Devices):
    """Client u's round trip takes 1.37^u seconds, all but a negligible part of it latency."""

    def device(self, client, rng):
        return fs.Device(1e20, 1e20, 1e20, 1.37**client / 2)


class Maximum(fs.Merge):
    def merge(self, near):
        return near.each(lambda values: values.amax(0))


class MeanById(fs.Merge):
    def merge(self, near):
        assert near.weights.shape[1] == 12
        return near.mean()


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"server.name": "adam"},
        {"local.name": "ditto"},
        {"compression.name": "topk"},
        {"merge.name": "median", "attack.name": "alie"},
        {"backbone.name": "mlp", "backbone.batch_norm": True},
    ],
)
def test_fedbuff_with_everyone_in_the_buffer_is_uniform_fedavg(more):
    keys = {"devices.name": "uniform", "local.batch_size": 4, "data.partition": "dirichlet", **more}
    buffered = execute(config("fedbuff", **keys, **{"regime.buffer": 12, "regime.concurrency": 12}))
    plain = execute(config(**keys, **{"regime.participation": 1, "regime.average": "uniform"}))
    assert_close(buffered.payload(), plain.payload(), 2e-5)
    assert column(buffered) == pytest.approx(column(plain))
    assert column(buffered, "bytes_sent") == column(plain, "bytes_sent")


@pytest.mark.slow_except("fedbuff-keys0-<lambda>-3", "fedasync-keys2-<lambda>-3")
@pytest.mark.parametrize("workers", [0, 3])
@pytest.mark.parametrize(
    ("method", "keys", "weight"),
    [
        ("fedbuff", {"regime.buffer": 4}, lambda age: (1 + age) ** -0.5),
        (
            "fedbuff",
            {"regime.buffer": 4, "regime.staleness": "constant", "server.lr": 2},
            lambda age: 2,
        ),
        ("fedasync", {"regime.updates": 4}, lambda age: 0.6 * (1 + age) ** -0.5),
        (
            "fedasync",
            {"regime.updates": 4, "regime.staleness": "hinge"},
            lambda age: 0.6 if age <= 4 else 0.6 / (0.5 * (age - 4) + 1),
        ),
    ],
)
def test_server_equals_a_plain_event_loop(method, keys, weight, workers):
    keys = keys | {"regime.concurrency": 8, "workers": workers}
    session = start(config(method, 8, rounds=10, devices=Staggered(), **keys))
    model, version, buffer = models(session)[0], 0, {}
    running = {u: (1.37**u, 0, model) for u in range(8)}
    for _ in range(40):
        client = min(running, key=lambda u: running[u][0])
        now, base, old = running.pop(client)
        update = train(session, client, old) - (old if method == "fedbuff" else model)
        buffer[client] = weight(version - base) * update
        if len(buffer) == keys.get("regime.buffer", 1):
            model, version = model + np.mean([*buffer.values()], 0), version + 1
            running |= {u: (now + 1.37**u, version, model) for u in buffer}
            buffer = {}
    assert_models(finish(session), model)
    assert session.clock.now == pytest.approx(now)
    assert {*session.executor.versions} == {base for _, base, _ in running.values()} - {version}


@pytest.mark.pairwise
@pytest.mark.slow_except("mean-pair-3")
@pytest.mark.parametrize("workers", [0, 3])
@pytest.mark.parametrize("exchange", ["pair", "pull"])
@pytest.mark.parametrize("merge", ["mean", Maximum(), MeanById()], ids=["mean", "max", "dense"])
def test_gossip_equals_a_plain_event_loop(merge, exchange, workers, monkeypatch):
    events, batch = [], AsyncGossipClock._group_into_waves
    monkeypatch.setattr(
        AsyncGossipClock, "_group_into_waves", lambda c, m: events.extend(m) or batch(c, m)
    )
    keys = {"regime.exchange": exchange, "graph.name": "ring", "workers": workers, **VARIED}
    session = start(config("adpsgd", merge=merge, **keys))
    current, read = models(session), models(session)
    finish(session)
    for client, partners, _ in events[-48:]:
        assert len(partners) == (1 if exchange == "pair" else 2)
        current[client] += train(session, client, read[client]) - read[client]
        group = [client, *partners]
        merged = (np.max if isinstance(merge, Maximum) else np.mean)(current[group], 0)
        current[group if exchange == "pair" else client] = read[client] = merged
    assert_models(session, current)
    assert column(session, "bytes_sent") == [12 * 2 * 84] * 4
    assert len(batch(session.clock, events[-12:])) < 12


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize("method", ["dfrost", "pfpt_dec"])
def test_prompt_rules_do_not_depend_on_batching(method, monkeypatch):
    keys = {"regime.name": "async_gossip", "devices.name": "lognormal", "graph.name": "ring"}
    keys |= {"merge.loops": 2} if method == "pfpt_dec" else {}
    run = test_methods.config(method, rounds=1, **keys, **{"local.batch_size": 64})
    monkeypatch.setattr(fs.Step, "seed_round", property(lambda step: step.round))
    batched = finish(test_methods.run(run))
    monkeypatch.setattr(
        AsyncGossipClock, "_group_into_waves", lambda _, events: [[e] for e in events]
    )
    assert_close(batched.payload(), finish(test_methods.run(run)).payload(), 1e-3)


@pytest.mark.slow_except("fedasync")
@pytest.mark.parametrize("method", ["fedasync", "adpsgd"])
def test_repeated_updates_in_a_round_get_new_batches(method, monkeypatch):
    keys = {"regime.updates": 12} if method == "fedasync" else {}
    session, seen, streams = start(config(method, 6, **keys, **VARIED)), [], cohort.client_streams

    def record(seed, purpose, round, clients):
        seen.extend((purpose, round, client) for client in clients)
        return streams(seed, purpose, round, clients)

    monkeypatch.setattr(cohort, "client_streams", record)
    finish(session)
    assert len(seen) == len({*seen}) >= 24


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedbuff", {"server.momentum": 0.5, "devices.server_bandwidth": 0.001}),
        ("fedasync", {"compression.name": "topk"}),
        ("adpsgd", {"optimizer.momentum": 0.5, "optimizer.carry": True}),
        ("adpsgd", {"merge.name": "median"}),
        ("sgp", {"graph.link_drop": 0.3}),
        ("fedavg", {"devices.deadline": 1, "devices.late": "partial", "devices.over_selection": 2}),
    ],
)
def test_resuming_after_every_commit_is_bit_for_bit(method, keys, tmp_path):
    noisy = {"devices.jitter": 0.3, "devices.availability": 0.5, "devices.period": 1}
    run = config(method, rounds=4, workers=2, **VARIED, **noisy, **keys, **{"local.batch_size": 3})
    whole, times = execute(run), []
    while not (session := start(run, tmp_path, resume=True)).done:
        session.advance()
        times += column(session)
    assert times == column(whole)
    assert same(session.payload(), whole.payload())


def test_fedbuff_visits_only_the_clients_that_it_starts():
    keys = {"regime.concurrency": 100, "regime.buffer": 10, "data.eval_clients": 1}
    session = execute(config("fedbuff", 100_000, 1, **keys))
    assert session.clock.fleet.device.cache_info().currsize <= 141
    assert not session.pool.workers[0].state.private


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedbuff", {"devices.name": "none"}, "needs a clock"),
        ("fedbuff", {"regime.buffer": 13}, "regime.buffer=13: there are only 12"),
        ("fedbuff", {"devices.deadline": 1}, "no server that waits"),
        ("fedbuff", {"local.name": "scaffold"}, "scaffold: .* does not work with"),
        ("fedbuff", {"privacy.noise": 1}, "privacy.*fedbuff"),
        ("fedavg", {"privacy.noise": 1, "devices.deadline": 1}, "privacy.*deadline"),
        ("fedasync", {"merge.name": "median"}, "median"),
        ("adpsgd", {"compression.name": "topk"}, "compression.*async_gossip"),
        ("sgp", {"attack.name": "alie"}, "attack.*push_sum"),
    ],
)
def test_unsupported_combinations_are_refused_by_name(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        config(method, **keys)

"""Clock values worked out by hand, stragglers, availability and the time budget."""

import numpy as np
import pytest
import torch
from pytest import approx

import fedscale as fs
from fedscale.core.torch_internals import onednn_linear
from fedscale.regimes.base import Groups
from fedscale.regimes.ssdfl.cycles import SDFL
from fedscale.regimes.timing.fleet import Fleet
from fedscale.regimes.timing.flops import count_flops
from fedscale.regimes.tthf import TTHF
from fedscale.store.parquet import reading
from tests.engine import test_methods
from tests.regimes.timing.support import (
    MESSAGE,
    PATH,
    assert_models,
    column,
    execute,
    models,
    three,
    train,
)
from tests.support.tabular import config, start
from tests.support.tiny_run import finish, same


class TwoClusters(SDFL):
    def clusters(self, run):
        return [[0, 1], [2]]


class TwoClustersWithServer(TTHF):
    def needs_survey(self, run):
        return False

    def groups(self, run, facts):
        return Groups([[0, 1], [2]], [])


CYCLE = {**PATH, "rounds": 1, "regime.tau_a": 1, "optimizer.name": "sgd"}
BY_HAND = {
    # Client 2 needs 1 + 0.5 for the download, 8 to train and 1 + 0.5 for the upload.
    "server": ("fedavg", {}, [11, 22]),
    "two models": ("ditto", {}, [19, 38]),
    "two gradients": ("fedavg", {"optimizer.name": "sam"}, [19, 38]),
    "three of four steps": ("fedavg", {"local.steps": 3}, [9, 18]),
    "no communication": ("fedavg", {"regime.average": "none"}, [8, 16]),
    # The server needs 2 s per message, and client 2 is third in line: 6.5 + 8 + 2.5.
    "slow server": ("fedavg", {"devices.server_bandwidth": MESSAGE / 2}, [17, 34]),
    "deadline": ("fedavg", {"devices.deadline": 5}, [5, 10]),
    "generous deadline": ("fedavg", {"devices.deadline": 50}, [11, 22]),
    # Client 2 has 4.5 s to train, which is enough for two steps of 2 s.
    "partial work": ("fedavg", {"devices.deadline": 7.5, "devices.late": "partial"}, [7, 14]),
    "over-selection": (
        "fedavg",
        {"regime.clients_per_round": 2, "devices.over_selection": 1.5},
        [4.5, 9],
    ),
    # Client 2 never waits, so it sends every 9 s, and its message takes another 0.5 s.
    "gossip": ("dpsgd", PATH, [9.5, 18.5]),
    # A message has 88 bytes with the weight, and the latency from client 2 to 0 is 0.75 s.
    "push-sum": ("sgp", {"graph.name": "directed_ring"}, [8.75 + 88 / 84, 16.75 + 176 / 84]),
    # Sending overlaps with training. All wait for client 2; then client 1 sends two copies.
    "one cluster": ("sdfl", CYCLE, [8, 12.5]),
    "two clusters": ("sdfl", {"regime": TwoClusters(), **CYCLE}, [8, 9.5]),
    "clusters and server": ("tthf", {"regime": TwoClustersWithServer(), **CYCLE}, [8, 11]),
    # Clients 0 and 1 fill two buffers; the third has client 2 (11 s) and client 0 (9 + 3 s).
    "fedbuff": (
        "fedbuff",
        {"regime.concurrency": 3, "regime.buffer": 2, "rounds": 3},
        [4.5, 9, 12],
    ),
    "fedasync": (
        "fedasync",
        {"regime.concurrency": 3, "regime.updates": 1, "rounds": 6},
        [3, 4.5, 6, 9, 9, 11],
    ),
    # The server needs 2 s per message, and this seed starts the clients in the order 0, 2, 1.
    # Client 1 gets its model at 6 s and uploads from 8 to 10 s. Client 0 waits for that link.
    "fedasync with a slow server": (
        "fedasync",
        {
            "regime.concurrency": 3,
            "regime.updates": 1,
            "rounds": 3,
            "devices.server_bandwidth": MESSAGE / 2,
        },
        [5.5, 10, 12.25],
    ),
    # Every exchange needs client 1's upload link for 2 s. Client 0 finishes at 3.25, 7.25 and
    # 11.5 s, client 1 at 5.25 and 9.5 s, and client 2 at 8 s. A round has three updates.
    "pairs": ("adpsgd", {**PATH, "graph.edges": "0-1"}, [7.25, 11.5]),
    # The clients finish every 3.25, 3.5 and 10.5 s.
    "pull": ("adpsgd", {**PATH, "regime.exchange": "pull"}, [6.5, 10.5]),
}


@pytest.mark.slow_except("server", "deadline", "two clusters")
@pytest.mark.parametrize("case", BY_HAND)
def test_clock_matches_hand_calculation(case):
    method, overrides, expected = BY_HAND[case]
    assert column(execute(three(method, **overrides))) == approx(expected)


def test_clients_wait_only_for_their_neighbours_and_cluster():
    assert execute(three("dpsgd", **PATH)).clock.ready == approx([15.75, 18.5, 18])
    clusters = execute(three("sdfl", regime=TwoClusters(), **CYCLE | {"regime.tau_r": 0}))
    assert clusters.clock.ready == approx([2.25, 2.25, 8])


def test_incoming_messages_share_the_download_link():
    keys = {"graph.name": "complete", "devices.download": MESSAGE, "devices.latency": 0}
    session = execute(config("dpsgd", 5, 5, **keys, **{"devices.sample_flops": 1e9}))
    assert column(session) == approx([5, 10, 15, 20])  # 1 s of training and four messages


@pytest.mark.parametrize("method", ["fedavg", "fedbuff"])
def test_compression_shortens_the_upload(method):
    keys = {"regime.concurrency": 3, "regime.buffer": 3} if method == "fedbuff" else {}
    session = execute(three(method, **keys, **{"compression.name": "quantize"}))
    share = column(session, "bytes_sent")[0] / (3 * 84)
    assert share < 0.5
    assert column(session) == approx([10 + share, 20 + 2 * share])


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize("method", ["scaffold", "fedbn", "dfrost", "ssdfl", "fedopal", "afl"])
def test_clock_changes_no_model(method):
    plain = finish(test_methods.run(test_methods.config(method)))
    timed = finish(test_methods.run(plain.config.replace({"devices.name": "lognormal"})))
    assert same(plain.payload(), timed.payload())
    assert column(plain, "accuracy_mean") == column(timed, "accuracy_mean")
    assert (np.diff([0, *column(timed)]) > 0).all()
    assert "sim_seconds" not in plain.tables["rounds"][0]


@pytest.mark.usefixtures("small_transformers")
def test_one_shot_pays_for_cached_features_and_for_its_statistics():
    keys = {"devices.name": "uniform", "data.clients": 3, "data.partition": "iid"}
    session = finish(test_methods.run(test_methods.config("afl", **keys)))
    flops = session.clock.workload.forward_flops
    size = column(session, "bytes_sent")[0] + column(session, "bytes_downloaded")[0]
    transfer = size / 3 * 8 / 10e6
    assert flops > 1e5
    assert column(session) == approx(
        [0.04 + transfer + session.client_stats["samples"].max() * flops / 1e10]
    )


def test_flops_match_the_textbook_formulas():
    workload = start(config(devices="uniform")).clock.workload
    assert workload.gradient_flops == 2 * (2 * 6 * 3)  # the forward pass and the weight gradient
    x, lstm = torch.zeros(1, 2, 5, 8), torch.nn.LSTM(8, 4)
    attention = torch.nn.functional.scaled_dot_product_attention
    assert count_flops(lambda: attention(x, x, x)) == 2 * 2 * (2 * 5 * 5 * 8)
    assert count_flops(lambda: lstm(x[0])) == 10 * 2 * (8 + 4) * 16
    assert count_flops(lambda: onednn_linear(x[0, 0], torch.ones(3, 8))) == 2 * 5 * 8 * 3


@pytest.mark.parametrize(("late", "steps"), [("drop", [4, 4]), ("partial", [4, 4, 2])])
def test_late_clients_are_dropped_or_send_partial_work(late, steps):
    keys = {"local.batch_size": 8, "local.epochs": 4, "devices.sample_flops": 0.25e9}
    session = start(three("fedavg", **keys, **{"devices.deadline": 7.5, "devices.late": late}))
    model = models(session)[0]
    for _ in range(2):
        model = np.mean([train(session, u, model, count) for u, count in enumerate(steps)], 0)
    assert_models(finish(session), model)
    assert column(session, "late_clients") == [1, 1]
    assert column(session, "bytes_sent") == [84 * len(steps)] * 2


@pytest.mark.slow_except("fedavgm")
@pytest.mark.parametrize("method", ["fedavgm", "scaffold", "feddyn"])
def test_round_in_which_everyone_is_late_keeps_the_model(method):
    keys = {"regime.clients_per_round": 1, "devices.deadline": 7, "rounds": 8, "eval_every": 1}
    session, empty = start(three(method, **keys)), 0
    while not session.done:
        before, time, row = session.payload(), session.clock.now, session.advance()
        if not row["active_clients"]:
            empty += row["round"] > 2
            assert same(before, session.payload())
            assert (row["sim_seconds"], row["bytes_sent"]) == approx((time + 7, 0))
    assert empty


def test_unreachable_deadline_names_the_fastest_client():
    with pytest.raises(fs.ConfigError, match=r"deadline=2.9: no client can meet it.* needs 3 s"):
        start(three("fedavg", **{"devices.deadline": 2.9}))
    assert column(execute(three("fedavg", **{"devices.deadline": 3})), "active_clients") == [1, 1]


def test_availability_is_the_share_of_online_periods():
    fleet = Fleet(config(**{"devices.availability": 0.3, "devices.period": 0.1}), np.ones(12))
    times = (np.arange(2000) + 0.5) / 10
    online = np.array([fleet.next_online(3, time) for time in times])
    assert (online == times).mean() == approx(0.3, abs=0.03)
    assert all(fleet.next_online(3, time) == time for time in online)


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "fedbuff", "dpsgd", "adpsgd"])
def test_clients_start_only_while_they_are_online(method):
    session = execute(config(method, **{"devices.availability": 0.05, "devices.period": 0.03}))
    first = 0 if session.config.regime.server else 1  # receiving or computing
    starts = [(u, time) for u, kind, time, _ in session.clock.timeline.intervals if kind == first]
    assert len(starts) >= 4
    assert all(session.clock.fleet.next_online(u, time) == time for u, time in starts)


def test_budget_ends_the_run_with_a_full_evaluation(tmp_path):
    keys = {"eval_every": 50, "data.eval_size": 7}
    run = three("fedavg", rounds=100, **keys, **{"devices.budget": 30})
    session, short = finish(start(run, tmp_path)), execute(three("fedavg", rounds=3, **keys))
    assert column(session) == approx([11, 22, 33])
    assert column(session, "accuracy_mean") == column(short, "accuracy_mean")
    assert reading.completed_run_ids(str(tmp_path), "tiny") == {run.run_id}
    assert start(run, tmp_path, resume=True).done

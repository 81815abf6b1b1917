"""The weighted mean, as a server accumulates it and as gossip clients mix it."""

import networkx as nx
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedscale.core.payload import Payload, mean_merge
from fedscale.merge.mean import SEQUENTIAL_SUM, Mean
from fedscale.regimes.graphs import mixing, topology
from tests.support import tabular
from tests.support.tiny_run import finish


@given(st.integers(1, 8), st.lists(st.integers(0, 4), max_size=3), st.integers(0, 1000))
@settings(deadline=None, max_examples=40)
def test_mean_merge_is_the_weighted_sum_over_clients(clients, shape, seed):
    rng = np.random.default_rng(seed)
    weights = rng.dirichlet(np.ones(clients), size=3)
    received = rng.normal(size=(clients, *shape))
    merged = mean_merge(weights, torch.from_numpy(received))
    expected = sum(
        weights[:, u].reshape(-1, *[1] * len(shape)) * received[u] for u in range(clients)
    )
    assert merged.shape == (3, *shape)
    assert np.allclose(merged.numpy(), expected, atol=1e-13)


def test_idle_and_isolated_clients_keep_their_state_bit_for_bit():
    torch.manual_seed(0)
    graph = nx.cycle_graph(6)
    active = np.array([True, False, True, True, False, True])
    weights = mixing.metropolis(topology.induced(graph, active))
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        received = (torch.randn(6, 3, 5) * 1e3).to(dtype)
        merged = mean_merge(weights, received)
        assert merged.dtype == dtype
        for client in (1, 4):
            assert torch.equal(merged[client], received[client])


def test_gossip_keeps_the_average_and_the_complete_graph_reaches_it():
    received = torch.randn(7, 4, dtype=torch.float64)
    for graph in (nx.cycle_graph(7), nx.gnp_random_graph(7, 0.5, seed=3)):
        weights = mixing.metropolis(graph)
        assert torch.allclose(mean_merge(weights, received).mean(0), received.mean(0), atol=1e-14)
    complete = mixing.metropolis(nx.complete_graph(7))
    merged = mean_merge(torch.from_numpy(complete), received)
    assert torch.allclose(merged, received.mean(0).expand(7, 4), atol=1e-14)


def test_blockwise_aggregation_matches_the_full_result():
    weights = mixing.metropolis(nx.path_graph(12))
    received = torch.randn(12, 5)
    whole = mean_merge(weights, received)
    parts = torch.cat([mean_merge(weights[:5], received), mean_merge(weights[5:], received)])
    assert torch.allclose(whole, parts, atol=1e-6)


def test_invalid_weights_and_values_are_rejected():
    received = torch.zeros(3, 2)
    with pytest.raises(ValueError, match=r"shape \(2, 2\) do not match .* \(3, 2\)"):
        mean_merge(np.eye(2), received)
    with pytest.raises(ValueError, match=r"row 1 sums to 1\.5, not to 1"):
        mean_merge(np.diag([1.0, 1.5, 1.0]), received)
    with pytest.raises(ValueError, match="row 0 sums to nan"):
        mean_merge(np.full((1, 3), np.nan), received)
    for bad in (float("nan"), float("inf")):
        received[2, 1] = bad
        with pytest.raises(ValueError, match="client 2 is not finite"):
            mean_merge(np.eye(3), received)


@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("chunk_size", [3, SEQUENTIAL_SUM, SEQUENTIAL_SUM + 1])
def test_a_server_adds_every_chunk_of_every_worker(chunk_size, exact):
    workers, chunks = 2, 3
    rng = np.random.default_rng(0)
    models = rng.normal(size=(workers, chunks, chunk_size, 4, 2)).astype(np.float32)
    weights = rng.random((workers, chunks, chunk_size))
    weights /= weights.sum()

    sums = [{} for _ in range(workers)]
    for worker, chunk in np.ndindex(workers, chunks):
        payload = Payload(w=torch.from_numpy(models[worker, chunk]))
        Mean._accumulate(sums[worker], payload, weights[worker, chunk], exact)

    expected = np.average(models.reshape(-1, 4, 2), axis=0, weights=weights.ravel())
    np.testing.assert_allclose(Mean._total(sums)["w"], expected[None], atol=1e-6)


def test_the_mean_of_a_large_cohort_is_that_of_two_clients_with_the_same_samples():
    """With one full-batch step, FedAvg is gradient descent, however the samples are divided."""
    keys = {"rounds": 1, "local.epochs": 1, "data.partition": "iid", "regime.participation": 1}

    def global_weight(clients):
        run = tabular.config("fedavg", clients, 1100 // clients, **keys)
        return finish(tabular.start(run)).payload()["head.weight"][0]

    np.testing.assert_allclose(global_weight(1100), global_weight(2), atol=1e-6)


@pytest.mark.parametrize("shape", [(5,), (3, 1024)], ids=["one piece", "three pieces"])
@pytest.mark.parametrize(
    "weights",
    [[[0.2, 0.3, 0.5]], [[0, 0.25, 0.75], [1, 0, 0]]],
    ids=["one receiver", "unequal degrees"],
)
def test_both_ways_of_mixing_give_the_matrix_product(weights, shape):
    weights, received = torch.tensor(weights, dtype=torch.float64), torch.randn(3, *shape)
    expected = np.tensordot(weights.numpy(), received.numpy(), 1)
    np.testing.assert_allclose(Mean._mix("w", weights, received), expected, atol=1e-6)
    np.testing.assert_allclose(Mean._mix_rows(weights, received), expected, atol=1e-6)

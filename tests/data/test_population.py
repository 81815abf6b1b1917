"""Large populations: the CSR partition, vectorized helpers, log-normal sizes and figures."""

import io
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

import fedscale as fs
from fedscale.core import seeds
from fedscale.data.base import IID, Dirichlet, Extreme, LabelsPerClient, LogNormal, Natural
from fedscale.data.catalogue import Split
from fedscale.data.partition import partitioning
from fedscale.data.partition.partitioning import Partition
from fedscale.data.show import PartitionSummary

ROWS = [[4, 1], [], [0], [2, 3, 5], []]


def as_lists(parts):
    return [rows.tolist() for rows in parts]


def random_split(clients, per_client=20):
    rng, size = np.random.default_rng(0), clients * per_client
    return Split(
        (), rng.integers(10, size=size), np.zeros(size, int), rng.permutation(size) % clients
    )


def test_partition_indexes_like_a_list():
    parts = Partition.of(ROWS)
    assert Partition.of(parts) is parts and as_lists(parts) == ROWS
    assert parts.sizes.tolist() == [2, 0, 1, 3, 0]
    assert parts[np.int32(-2)].tolist() == ROWS[-2] and np.shares_memory(parts[0], parts.indices)
    for key in np.s_[1:4, 3:1, ::-2, 9:, -2:]:
        assert as_lists(parts[key]) == ROWS[key]
    for key in ([], [3, 3, -5], range(1, 4), np.array([4, 2])):
        assert as_lists(parts[key]) == [ROWS[client] for client in key]
    assert as_lists(parts[parts.sizes > 1]) == [ROWS[0], ROWS[3]]
    with pytest.raises(IndexError):
        parts[5]


@pytest.mark.parametrize("chunk", [1, 7, 1000])
def test_chunked_helpers_match_plain_loops(chunk, monkeypatch):
    monkeypatch.setattr(partitioning, "_CHUNK", chunk)
    rng = np.random.default_rng(0)
    labels = rng.integers(3, size=90)
    rows = np.split(rng.permutation(90), np.sort(rng.integers(90, size=40)))
    table = [np.bincount(labels[part], minlength=3) for part in rows]
    assert np.array_equal(partitioning.count_labels(labels, rows, 3), table)
    homes = [row.argmax() if row.any() else -1 for row in table]
    assert partitioning.majority_domains(rows, labels).tolist() == homes
    assert as_lists(partitioning.sort_rows(Partition.of(rows))) == [sorted(part) for part in rows]


@pytest.mark.parametrize("seed", range(5))
def test_top_up_matches_moving_one_sample_at_a_time(seed):
    table = np.random.default_rng(seed).geometric(0.2, (30, 3)) - 1
    floor, expected = table.sum() // 30 - seed, table.copy()
    while (sizes := expected.sum(axis=1)).min() < floor:
        expected[[sizes.argmax(), sizes.argmin()], expected[sizes.argmax()].argmax()] += [-1, 1]
    assert np.array_equal(partitioning.top_up(table, floor), expected)


@pytest.mark.parametrize("scheme", [IID, Dirichlet, Extreme, LabelsPerClient, LogNormal, Natural])
def test_builtin_schemes_create_no_array_per_client(scheme, monkeypatch):
    monkeypatch.setattr(Partition, "__iter__", lambda self: pytest.fail("iterated over clients"))
    split = random_split(30_000, 4)
    parts = scheme(clients=30_000).partition_of(split, 0)
    assert len(parts) == 30_000 and parts.sizes.min() >= 1
    assert np.array_equal(np.sort(parts.indices), np.arange(len(split)))


@pytest.mark.parametrize("hook", ["of", "rows", "deal"])
def test_overridden_hooks_are_used_and_receive_lists(hook):
    def reverse(self, *args):
        rows = getattr(Dirichlet, hook)(self, *args)
        rows.reverse()
        return rows

    custom = type("Reversed", (Dirichlet,), {hook: reverse, "__module__": __name__})
    split = random_split(5)
    expected = as_lists(Dirichlet(clients=5).of(split, 1))[::-1]
    assert as_lists(custom(clients=5).partition_of(split, 1)) == expected


def test_lognormal_sizes_follow_sigma_and_min_size():
    split = random_split(1000, 300)
    sizes = LogNormal(clients=1000, sigma=0.7, min_size=0).partition_of(split, 0).sizes
    assert stats.kstest(np.log(sizes), stats.norm(np.log(300) - 0.7**2 / 2, 0.7).cdf).pvalue > 0.01
    assert set(LogNormal(clients=1000, sigma=0).partition_of(split, 0).sizes) == {300}
    assert LogNormal(clients=1000, sigma=1e9, min_size=7).partition_of(split, 0).sizes.min() == 7


@pytest.mark.parametrize("scheme", ["iid", "dirichlet", "extreme"])
def test_huge_population_on_a_small_dataset_is_rejected(scheme):
    keys = {"data.partition": scheme, "data.allow_empty": True}
    assert fs.preset("fedavg", **keys, **{"data.clients": 3000}).data.clients == 3000
    with pytest.raises(fs.ConfigError, match="almost all clients would be empty"):
        fs.preset("fedavg", **keys, **{"data.clients": 10**6})


def test_figure_draws_names_as_text_and_samples_large_populations():
    shares = PartitionSummary.of(Natural(name="synthetic", clients=3), 0)
    names, dataset = ("$", "$$", r"$\x$"), replace(shares.dataset, name="$$.csv")
    figure = PartitionSummary(shares.data, dataset, np.ones((10**6, 3), int), names).figure()
    figure.savefig(io.BytesIO())
    axes = figure.axes[0]
    assert tuple(label.get_text() for label in axes.get_yticklabels()) == names
    assert axes.images[0].get_array().shape == (3, 1000) and axes.get_xlim()[1] > 999_999


@pytest.mark.parametrize("seed", [0, 7, 2**32 - 1, 2**32, 2**62])
@pytest.mark.parametrize("client", [0, np.int64(999_999), 2**40])
def test_client_streams_match_numpy_spawn_keys(seed, client):
    expected = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(2, 5, client)))
    assert seeds.stream(seed, "batches", 5, client).bytes(32) == expected.bytes(32)

"""Partitioning schemes: exact cover, reproducibility and the promised distributions."""

import hashlib
import logging
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.stats import ks_2samp

from fedscale.config import ConfigError, preset
from fedscale.config.settings import choices
from fedscale.data.base import Data
from fedscale.data.partition import partitioning

ROOT = Path(__file__).parents[2]
quick = settings(deadline=None, max_examples=60)


@st.composite
def cases(draw):
    """Labels that are neither contiguous nor balanced, and a number of clients."""
    values = draw(st.lists(st.integers(-50, 900), min_size=1, max_size=8, unique=True))
    sizes = draw(st.lists(st.integers(1, 40), min_size=len(values), max_size=len(values)))
    labels = np.repeat(values, sizes)
    np.random.default_rng(0).shuffle(labels)
    return labels, draw(st.integers(1, 2 * len(labels))), draw(st.integers(0, 2**32))


def partition(name, labels, clients, seed, **settings):
    """Partition a single domain with the named scheme."""
    scheme = choices(Data)[name](clients=clients, **settings)
    return scheme.rows(labels, np.zeros(len(labels), int), seed)


def assert_exact_cover(parts, total):
    assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(total))
    assert all(
        component.dtype == np.int64 and np.all(np.diff(component) > 0) for component in parts
    )


@quick
@given(cases(), st.sampled_from([1e-320, 1e-3, 0.01, 0.5, 1e3, 1e30]), st.integers(0, 4))
def test_dirichlet_places_every_sample_once_and_no_client_below_min_size(case, alpha, least):
    labels, clients, seed = case
    if clients * max(1, least) > len(labels):
        with pytest.raises(ValueError, match=str(len(labels))):
            partition("dirichlet", labels, clients, seed, alpha=alpha, min_size=least)
        parts = partition("dirichlet", labels, clients, seed, alpha=alpha, allow_empty=True)
    else:
        parts = partition("dirichlet", labels, clients, seed, alpha=alpha, min_size=least)
        assert min(map(len, parts)) >= max(1, least)
    assert len(parts) == clients
    assert_exact_cover(parts, len(labels))


@quick
@given(cases())
def test_extreme_and_iid_place_every_sample_once(case):
    labels, clients, seed = case
    for name in ("extreme", "iid"):
        if clients > len(labels):
            with pytest.raises(ValueError, match=f"{clients} clients .* {len(labels)} samples"):
                partition(name, labels, clients, seed)
        parts = partition(name, labels, clients, seed, allow_empty=clients > len(labels))
        assert len(parts) == clients
        assert_exact_cover(parts, len(labels))
        if clients <= len(labels):
            assert min(map(len, parts)) >= 1


@quick
@given(cases(), st.integers(1, 8))
def test_labels_per_client_places_every_sample_once_with_k_labels_each(case, k):
    labels, clients, seed = case
    sizes = np.unique(labels, return_counts=True)[1]
    possible = k <= len(sizes) <= clients * k and np.minimum(sizes, clients).sum() >= clients * k
    if clients > len(labels) or not possible:
        with pytest.raises(ValueError, match=r"^data\."):
            partition("labels_per_client", labels, clients, seed, labels_per_client=k)
        return
    parts = partition("labels_per_client", labels, clients, seed, labels_per_client=k)
    assert_exact_cover(parts, len(labels))
    table = counts(labels, parts)
    assert np.all((table > 0).sum(axis=1) == k)
    for column in table.T:  # shards of a class are equal to within one
        assert np.ptp(column[column > 0]) <= 1


def counts(labels, parts):
    """How many samples of each label every client has; labels may be any integers."""
    names, places = np.unique(labels, return_inverse=True)
    return partitioning.count_labels(places, parts, len(names))


@pytest.mark.parametrize(("clients", "k"), [(20, 3), (10, 1), (30, 1), (10, 10), (50, 2)])
def test_labels_per_client_is_equal_in_size_when_shards_come_out_even(clients, k):
    labels = np.repeat(np.arange(10), 600)
    parts = partition("labels_per_client", labels, clients, 3, labels_per_client=k)
    assert {len(component) for component in parts} == {6000 // clients}


@pytest.mark.parametrize("clients", [1, 3, 5, 10, 20, 25, 40])
def test_extreme_gives_99_percent_of_a_class_to_its_owners(clients):
    labels = np.repeat(np.arange(10) * 7 - 3, 600)
    parts = partition("extreme", labels, clients, 5)
    table = counts(labels, parts)
    owned = table >= 100  # 594 shared by at most four, against 6 spread over the others
    if clients == 1:
        assert table.tolist() == [[600] * 10]
        return
    assert np.all((table * owned).sum(axis=0) == 594)
    assert np.all(owned.sum(axis=1) >= 1)
    most, least = owned.sum(axis=1).max(), owned.sum(axis=1).min()
    assert (most, least) == (-(-10 // clients), max(1, 10 // clients))
    for column, holders in zip(table.T, owned.T, strict=True):
        assert holders.sum() in (max(1, clients // 10), -(-clients // 10))
        assert np.ptp(column[holders]) <= 1
    assert not np.array_equal(table, counts(labels, partition("extreme", labels, clients, 6)))


def test_dirichlet_profiles_follow_alpha():
    labels = np.repeat(np.arange(10), 600)

    def largest_share(alpha):
        table = counts(labels, partition("dirichlet", labels, 10, 1, alpha=alpha))
        return (table.max(axis=1) / table.sum(axis=1)).mean()

    assert largest_share(1000) < 0.12 < 0.3 < largest_share(0.5) < largest_share(0.05)


def test_dirichlet_shares_a_class_in_proportion_to_the_profiles():
    """Compare with direct arithmetic on the same stream, at an alpha that does not underflow."""
    sizes, clients, alpha = np.array([1000, 500, 70]), 6, 2.0
    table = partitioning.dirichlet_counts(sizes, clients, alpha, np.random.default_rng(9))
    rng = np.random.default_rng(9)
    uniform = 1 - rng.random((clients, 3))
    gamma = rng.standard_gamma(alpha + 1, (clients, 3)) * uniform ** (1 / alpha)
    profiles = gamma / gamma.sum(axis=1, keepdims=True)
    expected = sizes * profiles / profiles.sum(axis=0)
    assert np.all(table.sum(axis=0) == sizes)
    assert np.abs(table - expected).max() < 1


@pytest.mark.slow_except("0.05")
@pytest.mark.parametrize("alpha", [0.05, 0.3, 3.0])
def test_log_space_sampling_matches_numpy_dirichlet(alpha):
    sizes, clients, draws = np.full(4, 10**6), 3, 1500
    rng = np.random.default_rng(4)
    ours = [
        partitioning.dirichlet_counts(sizes, clients, alpha, rng)[0] / 10**6 for _ in range(draws)
    ]
    profiles = rng.dirichlet(np.full(4, alpha), (draws, clients)) + 1e-300
    theirs = profiles[:, 0] / profiles.sum(axis=1)
    for column in range(4):
        first, second = np.array(ours)[:, column], theirs[:, column].round(6)
        assert ks_2samp(first, second).pvalue > 1e-3


def test_dirichlet_with_100_clients_at_alpha_001():
    labels = np.repeat(np.arange(10), 60)
    parts = partition("dirichlet", labels, 100, 0, alpha=0.01)
    assert_exact_cover(parts, 600)
    assert min(map(len, parts)) >= 2
    table = counts(labels, parts)
    assert np.median(table.max(axis=1) / table.sum(axis=1)) > 0.95


def test_dirichlet_tops_up_small_clients_with_a_warning(caplog):
    labels = np.repeat(np.arange(10), [582] + [2] * 9)  # nine classes too small for their clients
    with caplog.at_level(logging.WARNING):
        parts = partition("dirichlet", labels, 100, 0, alpha=0.01)
    assert_exact_cover(parts, 600)
    assert min(map(len, parts)) == 2
    assert "data.min_size=2" in caplog.text and "moved" in caplog.text
    with_holes = partition("dirichlet", labels, 100, 0, alpha=0.01, allow_empty=True)
    assert min(map(len, with_holes)) == 0
    assert_exact_cover(with_holes, 600)


def test_a_good_draw_is_not_redrawn_and_logs_nothing(caplog):
    labels = np.repeat(np.arange(10), 600)
    with caplog.at_level(logging.INFO):
        parts = partition("dirichlet", labels, 10, 2, alpha=0.5)
    free = partition("dirichlet", labels, 10, 2, alpha=0.5, allow_empty=True)
    assert not caplog.records
    assert all(np.array_equal(a, b) for a, b in zip(parts, free, strict=True))


SETTINGS = {
    "dirichlet": {"alpha": 0.1},
    "dirichlet_per_class": {"alpha": 0.1},
    "extreme": {},
    "labels_per_client": {"labels_per_client": 4},
    "iid": {},
    "lognormal": {},
}


def component(name, clients=14, **settings):
    return choices(Data)[name](clients=clients, **{**SETTINGS[name], **settings})


def labelled_domains():
    return np.repeat(np.arange(40), 35), np.repeat(np.arange(4), 350)


def _digest(name):
    assigned = component(name).rows(*labelled_domains(), 11)
    return hashlib.sha256(b"|".join(rows.tobytes() for rows in assigned)).hexdigest()


def test_every_partition_is_tested():
    data_defined = {"natural"}  # Tested with custom and synthetic data.
    assert set(SETTINGS) | data_defined == set(choices(Data))


@pytest.mark.slow
def test_the_same_seed_gives_the_same_parts_in_a_fresh_process():
    code = "from tests.data import test_partition as t; print([t._digest(n) for n in t.SETTINGS])"
    run = [sys.executable, "-c", code]
    fresh = subprocess.run(run, capture_output=True, text=True, check=True, cwd=ROOT)
    assert fresh.stdout.strip() == str([_digest(name) for name in SETTINGS])


@pytest.mark.parametrize("name", SETTINGS)
def test_another_seed_gives_other_parts(name):
    ours, other = (component(name).rows(*labelled_domains(), seed) for seed in (11, 12))
    assert any(not np.array_equal(a, b) for a, b in zip(ours, other, strict=True))


@pytest.mark.parametrize("name", ["dirichlet", "extreme", "labels_per_client"])
def test_clients_lie_within_contiguous_blocks_of_domains(name):
    labels, domains = labelled_domains()
    order = np.random.default_rng(0).permutation(len(labels))  # domains need not be sorted
    labels, domains = labels[order], domains[order]
    parts = component(name).rows(labels, domains, 11)
    assert_exact_cover(parts, len(labels))
    homes = partitioning.majority_domains(parts, domains)
    assert homes.tolist() == [0] * 4 + [1] * 4 + [2] * 3 + [3] * 3
    assert all(len(set(domains[rows])) == 1 for rows in parts)


def per_class_reference(sizes, clients, alpha, min_size, rng):
    """Return counts (clients, classes) by the procedure of NIID-Bench and PFLlib."""
    while True:
        table = np.zeros((clients, len(sizes)), int)
        for label, size in enumerate(sizes):
            shares = rng.dirichlet([alpha] * clients) * (table.sum(1) < sum(sizes) / clients)
            cuts = (np.cumsum(shares / shares.sum()) * size).astype(int)
            table[:, label] = np.diff([0, *cuts[:-1], size])
        if table.sum(1).min() >= min_size:
            return table


@pytest.mark.slow
@pytest.mark.parametrize("alpha", [0.1, 0.5])
def test_the_per_class_dirichlet_partition_is_distributed_like_its_sources(alpha):
    def statistics(table):
        sizes = table.sum(1)
        return sizes.max(), sizes.min(), (table.max(1) / sizes).mean(), (table[:, -1] > 5).sum()

    labels, rng = np.arange(3000) % 10, np.random.default_rng(0)
    scheme = component("dirichlet_per_class", 10, alpha=alpha, min_size=10)
    draws = (scheme.rows(labels, 0 * labels, seed) for seed in range(150))
    ours = np.array([statistics(counts(labels, parts)) for parts in draws])
    theirs = np.array(
        [statistics(per_class_reference([300] * 10, 10, alpha, 10, rng)) for _ in ours]
    )
    assert all(ks_2samp(a, b).pvalue > 0.005 for a, b in zip(ours.T, theirs.T, strict=True))


@pytest.mark.parametrize("alpha", [1e-300, 1e-4, 1e9])
def test_the_per_class_dirichlet_partition_covers_the_data_at_any_concentration(alpha):
    labels = np.arange(200) % 4
    parts = component("dirichlet_per_class", 9, alpha=alpha).rows(labels, 0 * labels, 0)
    assert_exact_cover(parts, len(labels))
    assert min(map(len, parts)) >= 2


def test_domains_do_not_share_a_stream():
    labels, domains = np.tile(np.repeat(np.arange(5), 40), 2), np.repeat([0, 1], 200)
    parts = component("dirichlet", 8, alpha=0.3).rows(labels, domains, 0)
    first, second = counts(labels, parts)[:4], counts(labels, parts)[4:]
    assert not np.array_equal(first, second)


def test_iid_ignores_domains_and_works_with_fewer_clients_than_domains():
    labels, domains = labelled_domains()
    parts = component("iid", 3).rows(labels, domains, 0)
    assert_exact_cover(parts, len(labels))
    assert np.ptp([len(rows) for rows in parts]) <= 1
    assert len(set(domains[parts[0]])) == 4


def test_home_domain_is_the_majority_or_minus_one():
    parts = [np.array([0, 3, 4]), np.array([], np.int64), np.array([1, 2])]
    assert partitioning.majority_domains(parts, np.array([0, 0, 0, 2, 2])).tolist() == [2, -1, 0]


@pytest.mark.parametrize(
    ("name", "change", "key"),
    [
        ("dirichlet", {"clients": 3}, "data.clients=3: .* 4 domains"),
        ("dirichlet", {"clients": 2000}, "data.clients: 500 clients .* 350 samples"),
        ("dirichlet", {"clients": 800}, "data.min_size=2: 200 clients .* 400 samples.* 350"),
        ("labels_per_client", {"labels_per_client": 11}, "data.labels_per_client=11"),
        ("labels_per_client", {"labels_per_client": 1}, "4 clients .* 4 of 10 classes"),
    ],
)
def test_infeasible_partition_error_names_the_key(name, change, key):
    with pytest.raises(ValueError, match=key) as caught:
        component(name, **change).rows(*labelled_domains(), 11)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"partition": "shuffled"}, "data.partition=shuffled.*dirichlet_per_class, extreme"),
        ({"alpha": 0.0}, "data.alpha=0.0"),
        ({"alpha": float("nan")}, "data.alpha=nan"),
        ({"alpha": float("inf")}, "data.alpha=inf"),
        ({"min_size": -1}, "data.min_size=-1"),
        ({"partition": "labels_per_client", "labels_per_client": 0}, "data.labels_per_client=0"),
        ({"partition": "iid", "clients": 0}, "data.clients=0"),
    ],
)
def test_invalid_setting_error_names_the_key(change, key):
    with pytest.raises(ConfigError, match=key) as caught:
        preset("dfrost", "paper", {f"data.{name}": value for name, value in change.items()})
    assert "\n" not in str(caught.value)


@quick
@given(
    st.integers(0, 500),
    st.lists(st.floats(0, 1e6), min_size=1, max_size=30).filter(lambda w: sum(w) > 1e-6),
)
def test_apportion_is_exact_and_within_one_of_the_quota(total, weights):
    weights = np.array(weights)
    given_out = partitioning.apportion(total, weights)
    assert given_out.sum() == total
    assert np.abs(given_out - total * weights / weights.sum()).max() < 1 + 1e-9


@quick
@given(cases(), st.integers(1, 30))
def test_balanced_subsets_are_balanced_and_nested(case, per_class):
    labels, _, _ = case
    sizes = np.unique(labels, return_counts=True)[1]
    small, large = (
        partitioning.balanced_subset(labels, per_class * len(sizes)),
        partitioning.balanced_subset(labels, 2 * per_class * len(sizes)),
    )
    assert np.all(np.unique(labels[small], return_counts=True)[1] == np.minimum(sizes, per_class))
    assert set(small) <= set(large)
    assert np.all(np.diff(small) > 0)

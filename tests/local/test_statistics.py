import functools
import math
import weakref

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedscale.config.settings import choices
from fedscale.data import catalogue
from fedscale.data.base import Data
from fedscale.data.partition.partitioning import count_labels
from fedscale.local import statistics
from fedscale.models.prompted.learner import normalise


@functools.cache
def pooled_images(size=6):
    """Four domains' training images (N, size²) float32, labels and domains."""
    train = catalogue.load("offline", 200, 50).train
    grey = [torch.from_numpy(images).float().mean(-1, keepdim=True) for images in train.images]
    pooled = [torch.nn.functional.adaptive_avg_pool2d(g.movedim(3, 1), size) for g in grey]
    return torch.cat(pooled).flatten(1) / 255, train.labels, train.domains


partitions = st.fixed_dictionaries(
    {
        "partition": st.sampled_from(sorted(choices(Data).keys() - {"natural"})),
        "clients": st.integers(4, 24),
        "alpha": st.sampled_from([0.01, 0.1, 1.0, 10.0]),
        "labels_per_client": st.just(10),
        "seed": st.integers(0, 999),
        "allow_empty": st.booleans(),
    }
)


def partition_rows(keys):
    """Partition the images and return each client's sample indices, in a seeded order."""
    kind = choices(Data)[keys["partition"]]
    known = {key: value for key, value in keys.items() if key in kind.model_fields}
    parts = kind(**known).rows(*pooled_images()[1:], keys["seed"])
    order = np.random.default_rng(keys["seed"]).permutation(len(parts))
    return [torch.from_numpy(parts[client]) for client in order]


def stacked_statistics(h, y, rows, chunk=400):
    """Return the statistics of each client, stacked along a leading dimension."""
    actual = [
        statistics.client_statistics(((h[part], y[part]) for part in value.split(chunk)), 36, 40)
        for value in rows
    ]
    return statistics.Statistics(*(torch.stack(each) for each in zip(*actual, strict=True)))


@settings(deadline=None, max_examples=40)
@given(
    n=st.integers(0, 60),
    d=st.integers(1, 9),
    k=st.integers(1, 5),
    parts=st.integers(1, 7),
    seed=st.integers(0, 999),
)
def test_partial_sums_add_up_to_the_total(n, d, k, parts, seed):
    rng = np.random.default_rng(seed)
    h = torch.from_numpy(rng.normal(size=(n, d)).astype(np.float32))
    y = torch.from_numpy(rng.integers(0, k, n))
    R, C = statistics.sufficient_statistics(h, y, k)
    assert R.dtype == C.dtype == torch.float64
    order = torch.from_numpy(rng.permutation(n))
    cuts = sorted(rng.integers(0, n + 1, parts - 1).tolist())
    pieces = [
        statistics.sufficient_statistics(h[rows], y[rows], k) for rows in order.tensor_split(cuts)
    ]
    torch.testing.assert_close(sum(r for r, _ in pieces), R, rtol=1e-12, atol=1e-12)
    torch.testing.assert_close(sum(c for _, c in pieces), C, rtol=1e-12, atol=1e-12)
    x, one = h.double().numpy(), np.eye(k)[y.numpy()]
    np.testing.assert_allclose(R.numpy(), x.T @ x, atol=1e-12)
    np.testing.assert_allclose(C.numpy(), x.T @ one, atol=1e-12)


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(keys=partitions, chunk=st.integers(1, 400))
def test_client_sums_match_pooled_sums_for_every_partition(keys, chunk):
    h, labels, _ = pooled_images()
    y = torch.from_numpy(labels)
    rows = partition_rows(keys)
    actual = stacked_statistics(h, y, rows, chunk)
    R, C = statistics.sufficient_statistics(h, y, 40)
    assert actual.gram.shape == (keys["clients"], 36 * 37 // 2)
    pooled = statistics.unpack_symmetric(actual.gram.sum(0))
    torch.testing.assert_close(pooled, R, rtol=1e-12, atol=1e-12)
    torch.testing.assert_close(actual.sums.sum(0), C, rtol=1e-12, atol=1e-12)
    np.testing.assert_array_equal(
        actual.counts, count_labels(labels, [r.numpy() for r in rows], 40)
    )
    last = statistics.sufficient_statistics(h[rows[-1]], y[rows[-1]], 40)
    value = statistics.unpack_symmetric(actual.gram[-1])
    torch.testing.assert_close(value, last[0], rtol=1e-12, atol=1e-12)
    torch.testing.assert_close(actual.sums[-1], last[1], rtol=1e-12, atol=1e-12)


def test_one_chunk_is_held_at_a_time():
    alive = []

    def chunks():
        for _ in range(6):
            assert sum(reference() is not None for reference in alive) <= 1
            h = torch.ones(5, 3)
            alive.append(weakref.ref(h))
            yield h, torch.zeros(5, dtype=torch.int64)

    statistics.client_statistics(chunks(), 3, 1)
    assert len(alive) == 6


@pytest.mark.parametrize("d", [1, 2, 7, 30])
def test_packing_round_trips(d):
    x = torch.randn(3, d, d, dtype=torch.float64)
    x = x + x.mT
    packed = statistics.pack_symmetric(x)
    assert packed.shape == (3, d * (d + 1) // 2) == (3, statistics.packed_size(d))
    assert torch.equal(statistics.unpack_symmetric(packed), x)


def test_packing_commutes_with_averaging():
    weights = torch.tensor([[0.5, 0.5, 0.0], [0.25, 0.5, 0.25]], dtype=torch.float64)
    x = torch.randn(3, 4, 4, dtype=torch.float64)
    x = x + x.mT
    mixed = statistics.unpack_symmetric(weights @ statistics.pack_symmetric(x))
    torch.testing.assert_close(mixed, torch.einsum("uv,vij->uij", weights, x))


@pytest.mark.parametrize("scale", [1e-30, 1e-20, 1.0, 1e20, 1e30])
def test_any_float32_scale_is_exact_to_rounding(scale):
    h, y = torch.randn(20, 4), torch.randint(0, 3, (20,))
    large = h * scale
    R, C = statistics.sufficient_statistics(large, y, 3)
    ratio = float(torch.tensor(scale)) if scale != 1 else 1.0
    one = statistics.sufficient_statistics(large.double() / ratio, y, 3)
    torch.testing.assert_close(R / ratio**2, one[0], rtol=1e-12, atol=1e-14)
    torch.testing.assert_close(C / ratio, one[1], rtol=1e-12, atol=1e-14)
    unit = normalise(large)
    torch.testing.assert_close(unit.norm(dim=1), torch.ones(20))
    torch.testing.assert_close(unit, torch.nn.functional.normalize(h), rtol=1e-5, atol=1e-6)


def test_normalise_keeps_zeros():
    assert torch.equal(normalise(torch.zeros(2, 3)), torch.zeros(2, 3))


def test_absent_classes_one_sample_and_no_sample():
    h, y = torch.tensor([[1.0, 2.0]]), torch.tensor([6])
    R, C = statistics.sufficient_statistics(h, y, 9)
    assert R.tolist() == [[1, 2], [2, 4]]
    assert C[:, 6].tolist() == [1, 2] and C.count_nonzero() == 2
    actual = statistics.client_statistics([(h, y)], 2, 9)
    assert actual.gram.tolist() == [1, 2, 4]
    assert actual.counts.nonzero().tolist() == [[6]]
    nothing = statistics.client_statistics([], 2, 9)
    assert not nothing.gram.any() and nothing.sums.shape == (2, 9)


H, Y = torch.ones(3, 2), torch.tensor([0, 1, 5])


@pytest.mark.parametrize(
    ("h", "y", "k", "message"),
    [
        (torch.tensor([[1.0], [math.inf]]), Y[:2], 6, r"features\[1\]: .* contains NaN"),
        (torch.tensor([[math.nan], [1.0]]), Y[:2], 6, r"features\[0\]: .* contains NaN"),
        (H.double() * 1e200, Y, 6, "up to 1e.200 are too large to square"),
    ],
)
def test_invalid_features_give_a_one_line_error(h, y, k, message):
    with pytest.raises(ValueError, match=message) as caught:
        statistics.sufficient_statistics(h, y, k)
    assert "\n" not in str(caught.value)

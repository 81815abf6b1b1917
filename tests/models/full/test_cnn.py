"""The batched CNN must match one ordinary PyTorch model per client."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from fedscale.core import seeds
from fedscale.local import cohort
from fedscale.local.base import Train
from fedscale.local.optimizers import SGD
from fedscale.models.builtin.cnn import CHUNK_VALUES, Cnn

POOLED = {28: [1, 1, 1, 0, 0], 32: [1, 1, 1, 1, 0], 8: [1, 1, 0], 5: [1, 0], 3: [0], 1: [0]}
"""Which convolutions are followed by pooling, by image size."""
FAST = settings(max_examples=25, deadline=None)
SMALL = {"num_classes": 5, "image_size": 8, "widths": (6, 16, 7)}


def small(dtype=torch.float64, channels=3):
    return Cnn(**SMALL, channels=channels, dtype=dtype)


def torch_model(cnn, values):
    """Build an ordinary PyTorch model with one client's parameters."""
    layers, before, side = [], cnn.channels, cnn.image_size
    for width, pooled in zip(cnn.widths, POOLED[cnn.image_size], strict=False):
        layers += [nn.Conv2d(before, width, 3, padding=1), nn.ReLU()]
        if pooled:
            layers.append(nn.MaxPool2d(2))
            side //= 2
        before = width
    layers += [nn.Flatten(), nn.Linear(before * side**2, cnn.num_classes)]
    model = nn.Sequential(*layers).to(cnn.dtype)
    with torch.no_grad():
        for parameter, value in zip(model.parameters(), values.values(), strict=True):
            parameter.copy_(value)
    return model


def one(payload, client):
    return {name: value[client] for name, value in payload.items()}


def pick(payload, clients):
    return {name: value[list(clients)] for name, value in payload.items()}


def problem(cnn, total, clients, seed=0):
    rng = torch.Generator().manual_seed(seed)
    side = cnn.image_size
    inputs = torch.rand(total, cnn.channels, side, side, generator=rng).to(cnn.dtype) * 2 - 1
    labels = torch.randint(cnn.num_classes, (total,), generator=rng)
    return cnn.initial(range(clients), seed=seed, init="per_client"), inputs, labels


def expected(cnn, payload, inputs, labels, counts):
    """Compute reference gradients and losses with one ordinary model per client."""
    grads = {name: torch.zeros_like(value) for name, value in payload.items()}
    losses = []
    for c, (x, y) in enumerate(zip(inputs.split(counts), labels.split(counts), strict=True)):
        model = torch_model(cnn, one(payload, c))
        loss = F.cross_entropy(model(x), y)
        actual = torch.autograd.grad(loss, list(model.parameters()))
        for name, g in zip(payload, actual, strict=True):
            grads[name][c] = g
        losses.append(loss.detach())
    return grads, torch.stack(losses)


def assert_close(actual, reference, tolerance):
    for name in reference:
        for c, value in enumerate(reference[name]):
            error = (actual[name][c] - value).norm()
            assert error <= tolerance * value.norm() + 1e-30, f"{name}, client {c}: {error:.1e}"


@pytest.mark.pairwise
@pytest.mark.slow_except("f64-3-28", "f32-1-28")
@pytest.mark.parametrize("size", [28, 32])
@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 1e-5)], ids=["f64", "f32"]
)
def test_gradients_match_torch_for_the_paper_architecture(size, channels, dtype, tolerance):
    cnn = Cnn(10, size, channels, dtype=dtype)
    counts = [2, 2, 1, 3]
    payload, inputs, labels = problem(cnn, sum(counts), len(counts), seed=1)
    actual, losses = cnn.gradients(payload, inputs, labels, counts)
    reference, mean = expected(cnn, payload, inputs, labels, counts)
    assert list(actual) == list(payload)
    assert_close(actual, reference, tolerance)
    torch.testing.assert_close(losses, mean, rtol=tolerance, atol=0)


@pytest.mark.slow
@FAST
@given(
    counts=st.lists(st.integers(1, 5), min_size=1, max_size=6),
    chunk=st.one_of(st.none(), st.integers(1, 12)),
    size=st.sampled_from([8, 5, 3, 1]),
    channels=st.sampled_from([1, 3]),
)
def test_unequal_batches_work_with_any_pass_size(counts, chunk, size, channels):
    widths = (3, 16, 5)[: len(POOLED[size])]
    cnn = Cnn(4, size, channels, widths, dtype=torch.float64)
    payload, inputs, labels = problem(cnn, sum(counts), len(counts))
    actual, losses = cnn.gradients(payload, inputs, labels, counts, pad=5, chunk=chunk)
    reference, mean = expected(cnn, payload, inputs, labels, counts)
    assert_close(actual, reference, 1e-10)
    torch.testing.assert_close(losses, mean, rtol=1e-12, atol=0)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("chunk", [None, 1, 3, 100])
def test_evaluation_matches_a_plain_loop(channels, chunk):
    cnn = small(channels=channels)
    payload, inputs, labels = problem(cnn, 23, 6)
    reference, loss = cnn.evaluate(payload, inputs, labels, chunk=chunk)
    for c in range(6):
        logits = torch_model(cnn, one(payload, c))(inputs).detach()
        assert torch.equal(reference[c], logits.argmax(1) == labels)
        assert float(loss[c]) == pytest.approx(float(F.cross_entropy(logits, labels)), rel=1e-12)
    assert len({tuple(values) for values in reference.tolist()}) > 1


def test_evaluation_without_images_gives_nan():
    cnn = small()
    payload, inputs, labels = problem(cnn, 0, 2)
    reference, loss = cnn.evaluate(payload, inputs, labels)
    assert reference.shape == (2, 0)
    assert torch.isnan(loss).all()


def test_an_epoch_matches_a_plain_loop_per_client():
    cnn = small(torch.float32)
    sizes, batch, rate = [13, 8, 1, 13], 4, 0.05
    payload, inputs, labels = problem(cnn, sum(sizes), len(sizes))
    rows = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    trained = cohort.train(
        cnn,
        payload,
        cohort.CohortData(inputs, labels, rows),
        Train(lr=rate, epochs=1, batch_size=batch),
        SGD(),
        seed=7,
        round=2,
        clients=[3, 4, 5, 6],
        active=np.ones(4, dtype=bool),
    ).params
    for c, selected in enumerate(rows):
        model = torch_model(cnn, one(payload, c))
        order = torch.from_numpy(
            selected[seeds.stream(7, "batches", 2, 3 + c).permutation(len(selected))]
        )
        for chosen in order.split(batch):
            loss = F.cross_entropy(model(inputs[chosen]), labels[chosen])
            grads = torch.autograd.grad(loss, list(model.parameters()))
            with torch.no_grad():
                for parameter, g in zip(model.parameters(), grads, strict=True):
                    parameter -= rate * g
        for name, parameter in zip(payload, model.parameters(), strict=True):
            torch.testing.assert_close(trained[name][c], parameter.data, rtol=1e-5, atol=1e-6)
            assert not torch.equal(trained[name][c], payload[name][c])


@pytest.mark.parametrize(("size", "channels"), [(28, 1), (32, 3)])
def test_results_do_not_depend_on_other_clients(size, channels):
    """The tolerance allows for kernels whose rounding depends on the number of groups."""
    cnn = Cnn(10, size, channels, (16, 32, 16))
    counts = [3, 3, 3, 2, 3, 2]
    payload, inputs, labels = problem(cnn, sum(counts), 6)
    bounds = np.cumsum([0, *counts])
    together, losses = cnn.gradients(payload, inputs, labels, counts)
    score = cnn.evaluate(payload, inputs, labels)
    for clients in ([0], [3], [1, 2], [5, 4, 0], [0, 1, 2, 4]):
        selected = np.concatenate([np.arange(bounds[c], bounds[c + 1]) for c in clients])
        values = pick(payload, clients)
        actual, loss = cnn.gradients(
            values, inputs[selected], labels[selected], [counts[c] for c in clients]
        )
        assert_close(actual, pick(together, clients), 1e-5)
        torch.testing.assert_close(loss, losses[clients], rtol=1e-6, atol=0)
        alone = cnn.evaluate(values, inputs, labels)
        assert torch.equal(alone[0], score[0][clients])
        torch.testing.assert_close(alone[1], score[1][clients], rtol=1e-6, atol=0)


def test_only_large_batches_are_split(monkeypatch):
    cnn = Cnn(3, 8, 1, (4,), dtype=torch.float64)
    monkeypatch.setitem(CHUNK_VALUES, "cpu", 4 * 64 * 5)
    seen, plain_logits = [], Cnn.logits
    monkeypatch.setattr(
        Cnn, "logits", lambda self, p, x: seen.append(x.shape[:2]) or plain_logits(self, p, x)
    )
    counts = [2, 2, 2, 12, 5, 1, 1, 1]
    payload, inputs, labels = problem(cnn, sum(counts), len(counts))
    actual, losses = cnn.gradients(payload, inputs, labels, counts)
    assert seen == [(2, 2), (1, 2), (1, 5), (1, 5), (1, 2), (1, 5), (3, 1)]
    reference, mean = expected(cnn, payload, inputs, labels, counts)
    assert_close(actual, reference, 1e-10)
    torch.testing.assert_close(losses, mean)


def test_a_diverged_client_does_not_affect_others():
    cnn = small(torch.float32)
    payload, inputs, labels = problem(cnn, 12, 3)
    reference, losses = cnn.gradients(payload, inputs, labels, [4, 4, 4])
    score = cnn.evaluate(payload, inputs, labels)
    broken = {name: value.clone() for name, value in payload.items()}
    broken["conv2.weight"][1, 0, 0, 0, 0] = torch.nan
    broken["head.weight"][1, 0] = torch.inf
    actual, after = cnn.gradients(broken, inputs, labels, [4, 4, 4])
    assert not torch.isfinite(after[1])
    for c in (0, 2):
        assert all(torch.equal(actual[name][c], reference[name][c]) for name in reference)
        assert after[c] == losses[c]
    reference, loss = cnn.evaluate(broken, inputs, labels)
    assert torch.equal(reference[[0, 2]], score[0][[0, 2]])
    assert torch.equal(loss[[0, 2]], score[1][[0, 2]])


@pytest.mark.parametrize("clients", [1, 3])
@pytest.mark.parametrize("trained", [True, False])
def test_logits_are_differentiable_in_the_images(clients, trained):
    cnn = small()
    payload, inputs, _ = problem(cnn, 4, clients)
    payload = {name: value.requires_grad_(trained) for name, value in payload.items()}
    models = [
        torch_model(cnn, {k: v.detach() for k, v in one(payload, c).items()})
        for c in range(clients)
    ]
    shared = inputs.clone().requires_grad_()
    logits = cnn.logits(payload, shared)
    reference = torch.stack([model(shared) for model in models])
    torch.testing.assert_close(logits, reference, rtol=1e-10, atol=1e-12)
    (a,) = torch.autograd.grad(logits.sin().sum(), shared, retain_graph=True)
    (b,) = torch.autograd.grad(reference.sin().sum(), shared)
    torch.testing.assert_close(a, b, rtol=1e-10, atol=1e-12)
    values = inputs.repeat(clients, 1, 1, 1, 1).mul(
        torch.arange(1, clients + 1).view(-1, 1, 1, 1, 1)
    )
    reference = torch.stack([model(values[c]) for c, model in enumerate(models)])
    torch.testing.assert_close(cnn.logits(payload, values), reference, rtol=1e-10, atol=1e-12)


def test_initial_weights_are_seeded_and_bounded():
    cnn = Cnn(10, 28, 1)
    selected = cnn.initial([4, 0, 9], seed=3, init="per_client")
    alone = cnn.initial([9], seed=3, init="per_client")
    shared = cnn.initial([4, 0, 9], seed=3)
    other = cnn.initial([4, 0, 9], seed=4, init="per_client")
    previous = 0.0
    for name, value in selected.items():
        assert value.shape == (3, *cnn.shapes[name])
        assert value.dtype == torch.float32
        assert torch.equal(alone[name][0], value[2])
        assert torch.equal(shared[name], value[1:2].expand_as(value))
        assert not torch.equal(value[0], value[1])
        assert not torch.equal(value, other[name])
        if name.endswith("weight"):
            previous = value[0, 0].numel() ** -0.5
        assert value.abs().max() <= previous
        deviation = float(value.std()) / (previous / 3**0.5)
        assert abs(deviation - 1) < 5 / value.numel() ** 0.5


def test_initial_weights_have_the_range_of_torch_layers():
    """The largest initial weight is close to that of torch.nn.Conv2d and Linear."""
    cnn = Cnn(10, 32, 3)
    model = torch_model(cnn, one(cnn.initial([0], seed=0), 0))
    for layer in model:
        if hasattr(layer, "weight"):
            drawn = float(layer.weight.detach().abs().max())
            layer.reset_parameters()
            assert drawn == pytest.approx(float(layer.weight.detach().abs().max()), rel=0.02)


def test_image_preprocessing():
    rng = np.random.default_rng(0)
    grey = np.repeat(rng.integers(0, 256, (5, 28, 28, 1), dtype=np.uint8), 3, axis=3)
    grey[0, 0, :3, :] = [[0], [51], [255]]
    grey.flags.writeable = False
    x = Cnn(10, 28, 1).inputs(grey, batch=2)
    assert x.shape == (5, 1, 28, 28)
    assert x.dtype == torch.float32
    torch.testing.assert_close(x[0, 0, 0, :3], torch.tensor([-1.0, -0.6, 1.0]))
    for channel in range(3):
        torch.testing.assert_close(Cnn(10, 28, 3).inputs(grey)[:, channel], x[:, 0])
    colour = np.zeros((1, 2, 2, 3), np.uint8)
    colour[..., 1] = 255
    assert Cnn(2, 4, 3, (4,)).inputs(colour)[0].unique(dim=1).shape[1] == 1
    assert Cnn(2, 4, 3, (4,)).inputs(colour)[0, :, 0, 0].tolist() == [-1, 1, -1]
    torch.testing.assert_close(
        Cnn(2, 2, 1, (4,)).inputs(colour).flatten(), torch.full((4,), -1 / 3)
    )
    stripes = np.zeros((1, 12, 12, 3), np.uint8)
    stripes[:, ::2] = 255
    assert Cnn(2, 4, 1, (4,)).inputs(stripes).abs().max() < 0.2  # antialiased: grey, not black
    assert Cnn(2, 7, 3, (4,), dtype=torch.float64).inputs(colour[:0]).shape == (0, 3, 7, 7)


def test_pooling_stops_at_two_pixels():
    assert Cnn(10, 28).sides == (14, 7, 3, 3, 3)
    assert Cnn(10, 32).sides == (16, 8, 4, 2, 2)


def test_in_bfloat16_sums_and_parameters_stay_in_float32():
    exact, half = (Cnn(5, 8, 3, (6, 16, 7), half=value) for value in (False, True))
    payload, inputs, labels = problem(exact, 64, 2)
    reference, actual = (cnn.gradients(payload, inputs, labels, [40, 24]) for cnn in (exact, half))
    assert {value.dtype for value in actual[0].values()} == {torch.float32}
    assert 0 < (actual[1] - reference[1]).abs().max() < 0.01
    error, size = (
        torch.cat([value.flatten() for value in each.values()]).norm()
        for each in (actual[0] - reference[0], reference[0])
    )
    assert 0 < error < 0.1 * size
    logits = [cnn.logits(payload, inputs) for cnn in (exact, half)]
    assert logits[1].dtype == torch.float32
    torch.testing.assert_close(*logits, rtol=0, atol=0.02)

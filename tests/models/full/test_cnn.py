"""The built-in CNN must match an independent implementation, and keep its stored names."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from fedscale.core.payload import Payload
from fedscale.merge import dense
from fedscale.models.builtin.cnn_sizes import pooled_sides
from fedscale.models.builtin.convnet import initial_weights
from tests.support.cnn import ReferenceCnn, cnn_learner

PAPER = (32, 64, 128, 128, 256)
SMALL = 5, 8, 3, (6, 16, 7)


def problem(architecture, samples, clients):
    reference = ReferenceCnn(*architecture)
    classes, side, channels, _ = architecture
    models = reference.initial(range(clients), seed=1, init="per_client")
    rng = torch.Generator().manual_seed(1)
    inputs = torch.rand(samples, channels, side, side, generator=rng) * 2 - 1
    return reference, models, inputs, torch.randint(classes, (samples,), generator=rng)


def single(models):
    return Payload({name: rows.float() for name, rows in models.items()})


@pytest.mark.slow_except("small", "one pixel")
@pytest.mark.parametrize(
    "architecture",
    [(10, 28, 1, PAPER), (10, 32, 3, PAPER), SMALL, (4, 5, 1, (3, 16)), (4, 1, 3, (3,))],
    ids=["grey", "colour", "small", "odd", "one pixel"],
)
def test_gradients_and_scores_match_the_reference(architecture):
    counts = [2, 2, 1, 3]
    reference, models, inputs, labels = problem(architecture, sum(counts), len(counts))
    learner = cnn_learner(*architecture)
    assert not learner.plain_reason
    grads, losses = learner.gradients(single(models), inputs, labels, counts)
    assert list(grads) == list(models)
    for client, (x, y) in enumerate(zip(inputs.split(counts), labels.split(counts), strict=True)):
        own = {name: rows[[client]].requires_grad_() for name, rows in models.items()}
        loss = F.cross_entropy(reference.logits(own, x.double())[0], y)
        assert float(losses[client]) == pytest.approx(loss.item(), rel=1e-5)
        for name, grad in zip(own, torch.autograd.grad(loss, [*own.values()]), strict=True):
            assert (grads[name][client] - grad[0]).norm() <= 1e-5 * grad.norm(), name
    scores, _ = learner.evaluate(single(models), inputs, labels)
    assert torch.equal(scores, reference.logits(models, inputs.double()).argmax(2) == labels)


def test_a_diverged_client_does_not_affect_others():
    _, models, inputs, labels = problem(SMALL, 12, 3)
    learner, models = cnn_learner(*SMALL), single(models)
    expected, losses = learner.gradients(models, inputs, labels, [4, 4, 4])
    scores, _ = learner.evaluate(models, inputs, labels)
    models["conv2.weight"][1, 0, 0, 0, 0] = torch.nan
    models["head.weight"][1, 0] = torch.inf
    actual, after = learner.gradients(models, inputs, labels, [4, 4, 4])
    assert not after[1].isfinite() and torch.equal(after[::2], losses[::2])
    assert all(torch.equal(actual[name][::2], expected[name][::2]) for name in expected)
    assert torch.equal(learner.evaluate(models, inputs, labels)[0][::2], scores[::2])


@pytest.mark.parametrize("architecture", [SMALL, (4, 16, 1, (8, 8)), (3, 32, 3, (16, 8))])
@pytest.mark.parametrize("clients", [1, 3])
def test_distillation_can_differentiate_the_logits(architecture, clients):
    reference, models, inputs, _ = problem(architecture, 4, clients)
    results = []
    for cnn in (dense.Cnn(cnn_learner(*architecture)), reference):
        x = inputs.to(cnn.dtype).requires_grad_()
        own = {name: rows.to(cnn.dtype).detach().requires_grad_() for name, rows in models.items()}
        logits = cnn.logits(own, x)
        results.append((logits, torch.autograd.grad(logits.sin().sum(), [x, *own.values()])))
    torch.testing.assert_close(*results, check_dtype=False, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("init", ["shared", "per_client"])
@pytest.mark.parametrize(("conv_init", "gain"), [("pytorch", 1), ("he", 6**0.5)])
def test_initial_weights_follow_the_seed_and_the_client(init, conv_init, gain):
    learner = cnn_learner(*SMALL, **{"backbone.conv_init": conv_init})
    expected = ReferenceCnn(*SMALL).initial([4, 0, 9], seed=3, init=init)
    for layer in (1, 2, 3):
        expected[f"conv{layer}.weight"] *= gain
    actual = initial_weights(learner, [4, 0, 9], seed=3, init=init)
    assert list(actual) == list(expected)
    torch.testing.assert_close(dict(actual), dict(single(expected)), rtol=0, atol=0)


def test_image_preprocessing():
    def preprocessed(images, side, channels):
        learner = cnn_learner(2, side, channels, (4,))
        return learner.ready(learner.inputs(images))

    grey = np.repeat(
        np.random.default_rng(0).integers(256, size=(5, 8, 8, 1), dtype=np.uint8), 3, 3
    )
    grey[0, 0, :3, :] = [[0], [51], [255]]
    grey.flags.writeable = False
    x = preprocessed(grey, 8, 1)
    assert x.shape == (5, 1, 8, 8) and x.dtype == torch.float32
    torch.testing.assert_close(x[0, 0, 0, :3], torch.tensor([-1.0, -0.6, 1.0]))
    torch.testing.assert_close(preprocessed(grey, 8, 3), x.expand(-1, 3, -1, -1))
    colour = np.zeros((1, 2, 2, 3), np.uint8)
    colour[..., 1] = 255
    assert preprocessed(colour, 4, 3)[0, :, 0, 0].tolist() == [-1, 1, -1]
    torch.testing.assert_close(preprocessed(colour, 2, 1).flatten(), torch.full((4,), -1 / 3))
    stripes = np.zeros((1, 12, 12, 3), np.uint8)
    stripes[:, ::2] = 255
    assert preprocessed(stripes, 4, 1).abs().max() < 0.2  # antialiased: grey, not black


def test_pooling_stops_at_two_pixels():
    assert pooled_sides(28, 5) == (14, 7, 3, 3, 3)
    assert pooled_sides(32, 5) == (16, 8, 4, 2, 2)


def test_in_bfloat16_sums_and_parameters_stay_in_float32():
    _, models, inputs, labels = problem(SMALL, 64, 2)
    learners = (cnn_learner(*SMALL, precision=name) for name in ("float32", "bfloat16"))
    exact, half = (cnn.gradients(single(models), inputs, labels, [40, 24]) for cnn in learners)
    assert {value.dtype for value in half[0].values()} == {torch.float32}
    assert 0 < (half[1] - exact[1]).abs().max() < 0.01
    error, size = (
        torch.cat([value.flatten() for value in each.values()]).norm()
        for each in (half[0] - exact[0], exact[0])
    )
    assert 0 < error < 0.1 * size

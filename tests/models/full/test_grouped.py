"""Small convolutional networks on a CPU, compared with their plain modules."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.engine.problems import load_problem
from fedscale.models.fast.kernels import Kernels
from tests.models.full.test_direct import CLASSES, COUNTS, Viewing, convolutional, prepare


def depthwise_first():
    """All clients share its input in evaluation, and its convolutions have their own groups."""
    first = nn.Upsample(8), Twice(), nn.Conv2d(2, 4, 3, groups=2, padding="same", dilation=2)
    second = nn.GroupNorm(2, 4), nn.MaxPool2d(3, 2, 1), nn.Conv2d(4, 2, 1, groups=2)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(32, CLASSES))


class Twice(nn.Module):
    def forward(self, x):
        return torch.cat([x, x.square()], 1)


def frozen_convolutions():
    first = nn.MaxPool2d(2), nn.Conv2d(1, 3, 3, padding=1).requires_grad_(False)
    second = nn.Conv2d(3, 1, 2), nn.Tanh(), nn.Conv2d(1, 2, 2).requires_grad_(False)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(8, CLASSES))


@pytest.mark.parametrize("make", [convolutional, Viewing, depthwise_first, frozen_convolutions])
def test_grouped_gradients_and_logits_equal_those_of_plain_modules(make):
    learner, payload, x, y = prepare(make)
    assert "grouped convolutions" in learner._describe_path()
    models = [learner.one(payload.at([client])) for client in range(len(COUNTS))]
    expected = torch.stack([model(learner.ready(x)) for model in models])
    torch.testing.assert_close(learner.logits(payload, x), expected)
    torch.testing.assert_close(learner.logits(payload.at([1]), x)[0], expected[1])
    grads, losses = learner.gradients(payload, x, y, COUNTS)
    batches = zip(models, learner.ready(x).split(COUNTS), y.split(COUNTS), strict=True)
    for client, (model, inputs, labels) in enumerate(batches):
        loss = F.cross_entropy(model.requires_grad_().train(len(labels) > 1)(inputs), labels)
        loss.backward()
        torch.testing.assert_close(losses[client], loss.detach())
        for name, key in learner.network._trained_paths.items():
            torch.testing.assert_close(grads[name][client], model.get_parameter(key).grad)


@pytest.mark.parametrize("shape", [(6, 4), (7, 4), (6, 5)])
@pytest.mark.parametrize(
    "options",
    [{}, {"stride": 1}, {"stride": 2, "padding": 1}, {"dilation": 2}, {"ceil_mode": True}],
)
def test_pooling_without_gradients_equals_that_of_pytorch(shape, options):
    images = torch.randn(2, 3, *shape)
    images[0, 0, 1, 1] = torch.nan
    with Kernels({}):
        pooled = F.max_pool2d(images, 2, **options)
    expected = F.max_pool2d(images, 2, **options)
    torch.testing.assert_close(pooled, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(
    ("model", "shape", "path"),
    [
        ("lenet", (28, 28), "grouped convolutions"),
        ("lenet", (32, 32, 3), "faster CPU kernels"),
        ("resnet20", (16, 16), "faster CPU kernels"),
    ],
)
def test_convolutions_are_grouped_only_where_that_is_faster(model, shape, path):
    split = torch.randint(256, (20, *shape), dtype=torch.uint8).numpy(), [0, 1] * 10
    keys = {"backbone.name": model, "data.clients": 2, "data.partition": "iid"}
    config = fs.preset("fedavg", data=(split, split), **keys)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert path in learner._describe_path()

"""The operations that the clock charges for each type of layer, against counts made by hand."""

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.regimes.timing.flops import count_flops
from tests.regimes.timing.support import column, execute
from tests.support.tabular import config, start


class Around(nn.Module):
    """A layer between two linear ones, so that it needs the gradients of its weights and input."""

    def __init__(self, layer, call, shape, outputs):
        super().__init__()
        self.first, self.last = nn.Linear(6, int(np.prod(shape))), nn.Linear(outputs, 3)
        self.layer, self.call, self.shape = layer, call, shape

    def forward(self, x):
        hidden = self.first(x).view(len(x), *self.shape)
        return self.last(self.call(self.layer, hidden).reshape(len(x), -1))


def plain(layer, x):
    return layer(x)


def first(layer, x):
    return layer(x)[0]


def attend(layer, x):
    return layer(x, x, x, need_weights=False)[0]


def pair(layer, x):
    return layer(x, x.flip(1))


def matrix_vector(layer, x):
    return x @ layer.weight[0]


def each_sample(layer, x):
    return torch.stack([torch.addmv(layer.bias, layer.weight, row) for row in x])


# Layer, call, input shape, outputs, and the multiply-adds of the forward and backward pass. These
# are three times those of the forward pass, unless a comment says otherwise.
LAYERS = {
    "conv1d": (nn.Conv1d(4, 6, 3), plain, (4, 7), 30, 3 * 30 * 4 * 3),
    "strided": (nn.Conv2d(2, 4, 3, stride=2), plain, (2, 7, 7), 36, 3 * 36 * 2 * 9),
    "grouped": (nn.Conv2d(4, 6, 3, groups=2), plain, (4, 5, 5), 54, 3 * 54 * 2 * 9),
    "depthwise": (nn.Conv2d(8, 8, 3, groups=8), plain, (8, 4, 4), 32, 3 * 32 * 9),
    "conv3d": (nn.Conv3d(2, 4, 2, groups=2), plain, (2, 3, 3, 3), 32, 3 * 32 * 8),
    # Each of the 36 inputs is spread over 2 × 2 positions of the 3 channels of its group.
    "transposed": (nn.ConvTranspose2d(4, 6, 2, 2, groups=2), plain, (4, 3, 3), 216, 3 * 36 * 12),
    # Five steps; the initial hidden state needs no gradient.
    "lstm": (nn.LSTM(8, 4, batch_first=True), first, (5, 8), 20, 3 * 5 * 16 * 12 - 16 * 4),
    "gru": (nn.GRU(8, 4, batch_first=True), first, (5, 8), 20, 3 * 5 * 12 * 12 - 12 * 4),
    # Four projections of five tokens, their scores, and the weighted sum of the values.
    "attention": (
        nn.MultiheadAttention(8, 2, batch_first=True),
        *(attend, (5, 8), 40, 3 * (4 * 5 * 8 * 8 + 2 * 5 * 5 * 8)),
    ),
    # The weight and both inputs need a gradient.
    "bilinear": (nn.Bilinear(7, 7, 5), pair, (7,), 5, 4 * 5 * 7 * 7),
    "matrix-vector": (nn.Linear(8, 1, bias=False), matrix_vector, (5, 8), 5, 3 * 5 * 8),
    "vector by vector": (nn.Linear(8, 5), each_sample, (8,), 5, 3 * 5 * 8),
}


@pytest.mark.slow_except("conv1d", "lstm")
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_costs_its_multiply_adds(name):
    layer, call, shape, outputs, expected = LAYERS[name]
    network = Around(layer, call, shape, outputs)
    around = 2 * 6 * np.prod(shape) + 3 * outputs * 3
    workload = start(config(clients=2, backbone=network, devices="uniform")).clock.workload
    assert workload.gradient_flops / 2 - around == expected


def test_lora_skips_the_gradients_of_frozen_weights():
    network = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 32), nn.Linear(32, 3))
    keys = {"backbone.train": "lora", "backbone.rank": 2, "devices": "uniform"}
    workload = start(config(clients=2, backbone=network, **keys)).clock.workload
    # The first layer needs no gradient of its input, and the last one is trained in full.
    frozen, adapters = 6 * 16 + 2 * 16 * 32, 2 * 6 * 2 + 3 * 2 * (16 + 16 + 32)
    assert workload.gradient_flops == 2 * (frozen + adapters + 3 * 32 * 3)


def test_in_place_products_are_counted():
    result, left, right = torch.zeros(2, 3, 5), torch.ones(2, 3, 4), torch.ones(2, 4, 5)
    assert count_flops(lambda: result.baddbmm_(left, right)) == 2 * (2 * 3 * 4 * 5)


class OneBatch(fs.Algorithm):
    def client_update(self, client, message):
        model = client.model
        inputs, targets = next(iter(client.loader()))
        nn.functional.cross_entropy(model(inputs), targets).backward()
        return {"model": model.state_dict()}


@pytest.mark.parametrize("method", ["fedavg", "fedasync"])
def test_an_algorithm_pays_for_the_batches_that_it_uses(method):
    keys = {"devices.speed": 1e-9, "devices.bandwidth": 1e20, "devices.latency": 0, "rounds": 2}
    keys |= {"devices.name": "uniform", "local.batch_size": 2}
    run = config(method, 2, 8, algorithm=OneBatch(), **keys)
    batch = 2 * 2 * (2 * 6 * 3)
    assert column(execute(run)) == pytest.approx([batch, 2 * batch])


class OwnDevices(fs.Devices):
    def device(self, client, rng):
        return fs.Device(speed=1)


def timed_cnn(**settings):
    small = {"data.train_size": 20, "data.test_size": 10, "data.clients": 2}
    return fs.preset("fedavg", "offline", small | {"data.partition": "iid"} | settings)


def test_each_layer_of_the_cnn_counts_once():
    run = timed_cnn(**{"backbone.channels": "2-3", "devices.name": "uniform"})
    context = start(run).pool.workers[0].context
    first, second, head = 28**2 * 9 * 2, 14**2 * 9 * 2 * 3, 7**2 * 3 * 10
    # The first layer needs no gradient of its input.
    assert context.flops_per_sample[0] == 2 * (2 * first + 3 * second + 3 * head)


def test_only_runs_that_count_the_cnn_have_a_corrected_id():
    def corrected_slots(run):
        return [key for key, value in run.flat().items() if "convolution counts" in str(value)]

    timed = timed_cnn(**{"devices.name": "uniform"})
    assert corrected_slots(timed) == ["devices.code"]
    assert corrected_slots(timed_cnn(devices=OwnDevices())) == ["backbone.code"]
    assert not corrected_slots(timed_cnn())
    assert not corrected_slots(timed.replace({"devices.sample_flops": 1e6}))
    assert not corrected_slots(timed.replace({"backbone.name": "mlp"}))

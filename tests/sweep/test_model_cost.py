"""The preview counts the operations and the GPU memory of any model, without downloads."""

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import fedscale as fs
from fedscale.sweep.estimates import computing, gpu_memory, model_cost, rates
from fedscale.sweep.estimates.schedule import Wave


def network():
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 30 * 30, 10))


def broken():
    raise RuntimeError("no such layer")


def on_cifar(backbone, **settings):
    return fs.preset("fedavg", backbone=backbone, **{"data.name": "cifar10"}, **settings)


def test_a_custom_model_is_priced_without_its_data():
    module = network()
    with FlopCounterMode(display=False) as counter:
        outputs = module(torch.zeros(1, 3, 32, 32))
        forward_flops = counter.get_total_flops()
        outputs.sum().backward()
    state = torch.get_rng_state()
    cost = model_cost.of(on_cifar(network))
    assert torch.equal(state, torch.get_rng_state())
    assert (cost.forward_flops, cost.gradient_flops) == (forward_flops, counter.get_total_flops())
    assert cost.client_bytes == sum(weight.nbytes for weight in module.parameters())
    assert cost.activation_bytes == pytest.approx(4 * (3 * 32**2 + 8 * 30**2), rel=0.01)

    run = on_cifar(network, rounds=1000, **{"regime.participation": 1, "local.epochs": 1})
    hours, memory, *_ = computing.describe([Wave(run, 6)])
    steps = 6 * 1000 * 50_000 / run.local.batch_size
    assert f"6 runs: {computing._rounded(steps * rates.GPU_STEP_SECONDS / 3600)} GPU-hours" in hours
    assert f"; {rates.CORES_PER_GPU} runs will share a GPU" in memory


@pytest.mark.parametrize(
    ("share", "num_runs", "text"),
    [("0.5", 6, "2 runs will share"), ("1", 6, "will not share"), ("auto", 3, "3 runs will")],
)
def test_sharing_follows_the_setting_and_the_number_of_runs(share, num_runs, text):
    assert text in gpu_memory.describe([on_cifar(network, gpus_per_worker=share)], num_runs)


def test_a_model_that_cannot_be_built_is_named():
    (line,) = computing.describe([Wave(on_cifar(broken), 1)], only_if_long=False)
    assert "GPU-hours are unknown" in line and "no such layer" in line


@pytest.mark.slow
@pytest.mark.parametrize("train", ["all", "head"])
def test_resnet18_has_its_published_cost(train):
    settings = {"backbone.name": "timm:resnet18", "backbone.train": train, "data.name": "dtd"}
    cost = model_cost.of(fs.preset("fedavg", **settings))
    # It is known to need 1.8 billion multiply-adds, which a frozen model spends only once.
    flops = cost.forward_flops if train == "all" else cost.preparation_flops
    assert flops == pytest.approx(2 * 1.8e9, rel=0.02)
    assert (cost.gradient_flops > 2.9 * flops) == (train == "all")

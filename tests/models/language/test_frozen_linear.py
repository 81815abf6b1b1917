"""The faster products with frozen weights, compared with PyTorch's own linear layer."""

import copy
import platform

import pytest
import torch
from torch import nn

from fedscale.models.fast import processor
from fedscale.models.language import frozen_linear


@pytest.fixture(autouse=True)
def slow_mkl(monkeypatch):
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: platform.machine() == "x86_64")
    frozen_linear._onednn_works.cache_clear()
    yield
    frozen_linear._onednn_works.cache_clear()


@pytest.mark.parametrize("shape", [(0, 24), (3, 24), (70, 24), (2, 3, 17, 24)])
def test_outputs_and_two_derivatives_match_pytorch(shape):
    torch.manual_seed(0)
    layers = nn.Linear(24, 40, bias=False), nn.ReLU(inplace=True), nn.Linear(40, 9), nn.Tanh()
    plain = nn.Sequential(*layers).requires_grad_(False)
    fast = copy.deepcopy(plain)
    fast.device, fast.dtype = torch.device("cpu"), torch.float32
    frozen_linear.accelerate(fast)
    x, results = torch.randn(shape[::-1]).permute(*reversed(range(len(shape)))), []
    for model in (plain, fast):
        output = model(x.requires_grad_())
        (grad,) = torch.autograd.grad(output.sum(), x, create_graph=True)
        results.append((output, grad, *torch.autograd.grad(grad.square().sum(), x)))
    torch.testing.assert_close(*results)


def test_the_pinned_pytorch_has_the_operator():
    assert frozen_linear._prefers_onednn() == (platform.machine() == "x86_64")


@pytest.mark.parametrize("operator", [None, lambda x, weight: x @ weight], ids=["gone", "changed"])
def test_a_missing_or_changed_operator_is_not_used(monkeypatch, operator):
    monkeypatch.setattr(frozen_linear, "onednn_linear", operator)
    x, weight = torch.randn(64, 8), torch.randn(8, 8)
    torch.testing.assert_close(frozen_linear.product(x, weight), x @ weight.T)

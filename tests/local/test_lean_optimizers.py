"""The optimizers of `client.optimizer()` behave exactly like those of `torch.optim`."""

import copy
import math
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from fedscale.local import lean_optimizers

OPTIMIZERS = [
    ("SGD", {}),
    ("SGD", {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}),
    ("Adam", {"weight_decay": 0.01}),
    ("AdamW", {"weight_decay": 0.01}),
]


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(50, 30), nn.ReLU(), nn.Linear(30, 3))


def backward(model):
    loss = model(torch.randn(8, 50, dtype=model[0].weight.dtype)).square().mean()
    loss.backward()
    return loss


def train(optimizer_class, options):
    """Train with a scheduler, a closure, an added group, a restored state and a copy."""
    model = new_model()
    optimizer = optimizer_class(model[0].parameters(), lr=0.1, **options)
    optimizer.add_param_group({"params": model[2].parameters(), "lr": 0.01})
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    losses = []
    for set_to_none in True, False, True:
        optimizer.zero_grad(set_to_none)
        losses.append(optimizer.step(closure=lambda: backward(model)))
        scheduler.step()
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    optimizer.zero_grad()
    assert all(parameter.grad is None for parameter in model.parameters())
    return model.state_dict(), losses, copy.deepcopy(optimizer).state_dict()


@pytest.mark.parametrize(("name", "options"), OPTIMIZERS)
def test_training_equals_that_of_pytorch(name, options):
    *expected, expected_state = train(getattr(torch.optim, name), options)
    *actual, state = train(getattr(lean_optimizers, name), options)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    torch.testing.assert_close(state["state"], expected_state["state"], rtol=0, atol=0)
    assert state["param_groups"] == expected_state["param_groups"]


@pytest.mark.parametrize("optimizer_class", [torch.optim.SGD, lean_optimizers.SGD])
def test_each_hook_is_called_once_and_can_replace_the_arguments(optimizer_class):
    optimizer = optimizer_class(new_model().parameters())
    calls = []

    def recorder(name):
        return lambda *_: calls.append(name)

    def add_closure(optimizer, args, kwargs):
        return args, {"closure": recorder("closure")}

    optimizer.register_step_pre_hook(recorder("before"))
    optimizer.register_step_pre_hook(add_closure)
    optimizer.register_step_post_hook(recorder("after"))
    with (
        register_optimizer_step_pre_hook(recorder("before all")),
        register_optimizer_step_post_hook(recorder("after all")),
    ):
        optimizer.step()
    assert calls == ["before all", "before", "closure", "after", "after all"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("relative_limit", [0.01, 0.999, 1, 1.001, 1.02, 100, math.inf])
@pytest.mark.parametrize("has_nan", [False, True])
def test_clipping_equals_that_of_pytorch(dtype, relative_limit, has_nan):
    def clipped(clip):
        model = new_model().to(dtype)
        backward(model)
        parameters = list(model.parameters())
        grads = [parameter.grad for parameter in parameters]
        limit = relative_limit * nn.utils.get_total_norm(grads).item()
        if has_nan:
            grads[-1][0] = math.nan
        unused = nn.Parameter(torch.ones(1))
        clip([*parameters, unused], limit)
        return grads

    expected = clipped(nn.utils.clip_grad_norm_)
    actual = clipped(lean_optimizers.clip_gradients)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.slow
def test_training_does_not_import_the_compiler():
    program = """
import sys, torch
from fedscale.local.lean_optimizers import SGD, Adam, AdamW
weight = torch.ones(1, requires_grad=True)
for optimizer_class in SGD, Adam, AdamW:
    optimizer = optimizer_class([weight])
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
assert "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)

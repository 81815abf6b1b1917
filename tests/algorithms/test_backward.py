"""A loss has the same measured effort as a function and as a module, or else has none."""

import copy
import math
import types

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedscale as fs
from fedscale.algorithms.runtime import backward
from fedscale.algorithms.runtime.effort import Effort
from fedscale.report.notes import effort
from tests.algorithms.examples import OwnLoop, Plain
from tests.algorithms.test_effort import KEYS, SAMPLES, WEIGHTS
from tests.algorithms.test_results import column, run
from tests.support import tabular

BATCH = 5


def functional(model, x):
    return F.linear(F.linear(x, *model[0].parameters()).tanh(), *model[2].parameters())


def adversarial(model, other, x):
    for _ in range(5):
        x = x.detach().requires_grad_()
        x = x + torch.autograd.grad(model(x).sum(), x)[0]
    return model(x.detach())


def distillation(model, other, x):
    with torch.no_grad():
        target = other(x)
    return model(x) - target


def second_order(model, other, x):
    weights = dict(model.named_parameters())
    grads = torch.autograd.grad(model(x).square().sum(), weights.values(), create_graph=True)
    adapted = {name: weights[name] - grad for name, grad in zip(weights, grads, strict=True)}
    return torch.func.functional_call(model, adapted, x)


def shared_learned_input(model, other, x):
    x = x + torch.zeros(6, requires_grad=True)
    return model(x) + other(x)


# Each loss has its number of backward passes per sample, and its number of trained models.
WHOLE_MODELS = {
    "adversarial": (adversarial, 6, 1),
    "distillation": (distillation, 1, 1),
    "second order": (second_order, 3, 1),
    "shared learned input": (shared_learned_input, 2, 2),
    "two views": (lambda model, other, x: model(x) - model(-x), 2, 1),
    "joined views": (lambda model, other, x: model(torch.cat([x, -x])), 2, 1),
    "mapped views": (lambda model, other, x: torch.vmap(model)(torch.stack([x, -x])), 2, 1),
    "learned view": (lambda model, other, x: model(x) - model(x + model[0].weight[0]), 2, 1),
    "functional view": (lambda model, other, x: model(x) - functional(model, -x), 2, 1),
    "detached view": (lambda model, other, x: model(x) - model(-x).detach(), 1, 1),
    "two models": (lambda model, other, x: model(x) - other(x), 2, 2),
    "class means": (lambda model, other, x: torch.ones(3, BATCH) @ model(x), 1, 1),
    "proximal": (lambda model, other, x: model(x) + model[2].bias - other[2].bias, 1, 1),
    "checkpoint": (lambda model, other, x: checkpoint(model, x, use_reentrant=False), 1, 1),
}


class Loss(nn.Module):
    def __init__(self, function, *held):
        super().__init__()
        self.function, self.held = function, nn.ModuleList(held)

    def forward(self, *arguments):
        return self.function(*arguments).square().mean()


def measure(function, style="function", declared=True):
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    other = copy.deepcopy(backward.declare_model(model) if declared else model)
    loss = {
        "function": Loss(function).forward,
        "module": Loss(function),
        "module with weights": Loss(function, nn.Linear(2, 2)),
        "module with the models": Loss(function, model, other),
    }[style]
    effort = Effort()
    with backward.measuring():
        backward.use_meter(backward.BackwardMeter(effort, has_read_data=True))
        loss(model, other, torch.randn(BATCH, 6)).backward()
    return effort.samples / BATCH, effort.weights / WEIGHTS


@pytest.mark.parametrize("name", WHOLE_MODELS)
def test_a_module_around_the_model_counts_like_a_function(name):
    function, *expected = WHOLE_MODELS[name]
    for style in "function", "module", "module with weights", "module with the models":
        assert [*measure(function, style)] == expected, style


@pytest.mark.parametrize("name", WHOLE_MODELS)
def test_a_model_that_the_hook_has_built_is_counted_rightly_or_not_at_all(name):
    function, *expected = WHOLE_MODELS[name]
    for style in "function", "module":
        assert [*measure(function, style, declared=False)] == expected, style
    assert math.isnan(measure(function, "module with the models", declared=False)[0])


@pytest.mark.parametrize(
    "function",
    [
        lambda model, other, x: torch.einsum("bi,oi->bo", x, model[0].weight),
        lambda model, other, x: model[0].weight @ x.T,
        lambda model, other, x: (x[:, None] * model[0].weight).sum(2),
        lambda model, other, x: checkpoint(model, x.requires_grad_(), use_reentrant=True),
    ],
)
def test_a_pass_through_unknown_operators_is_not_measured(function):
    assert math.isnan(measure(function)[0])


@pytest.mark.slow
@pytest.mark.parametrize("source", ["model", "new_model"])
def test_a_run_declares_its_models(source):
    class Adversarial(fs.Algorithm):
        def client_update(self, client, message):
            model = client.model if source == "model" else client.new_model()
            loss = Loss(adversarial, model)
            client.train(model, lambda model, x, y: loss(model, None, x))
            return {"model": model.state_dict()}

    assert column(run(Adversarial, **KEYS), "gradient_samples") == [6 * SAMPLES] * 2


@pytest.mark.parametrize("method", ["fedrod", "pfedhn"])
def test_a_personal_head_or_a_hypernetwork_adds_no_samples(method):
    assert column(run(method, **KEYS), "gradient_samples") == [SAMPLES] * 2


def train_with_einsum(client):
    client.train(client.model, lambda m, x, y: torch.einsum("bi,oi->bo", x, m[0].weight).mean())
    return client.model


class UnknownTraining(fs.Algorithm):
    def client_update(self, client, message):
        return {"model": train_with_einsum(client).state_dict()}


class UnknownFineTuning(Plain):
    def eval_model(self, client, message):
        return train_with_einsum(client)


def check_not_measured(method):
    result = fs.run(tabular.config(method, **KEYS))
    (totals,) = effort._totals(result.rounds.assign(status="completed")).itertuples()
    assert math.isnan(totals.gradients) and totals.trained_weights == WEIGHTS
    assert result.rounds["gradient_steps"].tolist() == [12, 12]


@pytest.mark.parametrize("method", [UnknownTraining, UnknownFineTuning])
def test_an_unknown_pass_leaves_the_run_without_a_total(method):
    check_not_measured(method)


def test_runs_continue_if_pytorch_lacks_the_wrapped_function(monkeypatch):
    namespace = dict(vars(torch.autograd))  # PyTorch's own functions still find it here.
    for function in torch.autograd.backward, torch.autograd.grad:
        moved = types.FunctionType(function.__code__, namespace, argdefs=function.__defaults__)
        monkeypatch.setattr(torch.autograd, function.__name__, moved)
    monkeypatch.delattr(torch.autograd, "_engine_run_backward")
    check_not_measured(OwnLoop)

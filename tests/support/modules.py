"""Compares a single-client module with the batched learner that it stands for."""

import copy

import numpy as np
import torch

import fedscale as fs
from fedscale.core.payload import DRAWS, Payload
from fedscale.core.torch_internals import tree_leaves
from fedscale.engine.problems import load_problem
from fedscale.models.modules import features, output_layer


def setup(config, precision="float32", device="cpu"):
    """Return a learner, its module factory, one client's perturbed payload and a batch."""
    problem = load_problem(config)
    data, learner = problem.dataset, config.backbone.learner(config, problem, precision, device)
    if config.prompts:
        patch, classes = config.backbone.patch, config.task.outputs(data)
        options = {"count": config.prompts.held, "patch": patch, "num_classes": classes}
        payload = learner.initial([0], init="shared", seed=0, **options)
    else:
        payload = learner.initial([0], init="shared")
    torch.manual_seed(0)
    payload = Payload({name: value.to(device) for name, value in payload.items()})
    payload |= {k: v + 0.05 * torch.randn_like(v) for k, v in payload.trained.items()}
    batch = data.train.at(torch.arange(5).numpy())
    ((_, images),) = batch.groups(torch.arange(5).numpy())
    y = torch.tensor(config.task.targets(batch, data), device=device)
    return learner, learner.modules(payload.at(0)), payload, learner.inputs(images), y


def assert_module_matches_learner(config, precision="float32", device="cpu", head=True):
    learner, factory, payload, stored, y = setup(config, precision, device)
    tolerance = 1e-4 if precision == "float32" else 0.1

    def close(actual, expected):
        assert actual.shape == expected.shape
        assert (actual - expected).norm() <= tolerance * expected.norm() + 1e-5

    model = factory.build()
    assert not model.load_state_dict(factory.to_state(payload.at(0)), strict=False).unexpected_keys
    state, other = model.state_dict(), factory.build().state_dict()
    assert factory.keys.keys() == payload.keys() == factory.to_entries(state).keys()
    assert all(state[key].data_ptr() == other[key].data_ptr() for key in factory.frozen)
    own = [key for key in factory.keys.values() if state[key].numel()]
    assert all(state[key].data_ptr() != other[key].data_ptr() for key in own)

    with torch.no_grad():
        expected = learner.outputs(payload, stored[None])
    for each in (model, copy.deepcopy(model)):
        outputs = factory.call(each.eval(), factory.inputs(stored))
        assert all(value.dtype == torch.float32 for value in tree_leaves(outputs))
        close(factory.logits(outputs), expected.logits[0])
        if head:
            close(features(each, factory.inputs(stored))[0].flatten(1), expected.features[0])
            assert output_layer(each).weight.ndim == 2

    if learner.random:
        payload[DRAWS] = torch.zeros(1, dtype=torch.int64)
    gradients, losses = learner.gradients(payload, stored, y, [len(y)])
    model = copy.deepcopy(model).train().requires_grad_()
    loss = factory.loss(factory.call(model, factory.inputs(stored)), y)
    loss.backward()
    close(loss.detach(), losses[0])
    trainable = {name: value for name, value in model.named_parameters() if value.requires_grad}
    assert trainable.keys() == {factory.keys[name] for name in gradients}
    for name, value in factory.to_entries(model.state_dict()).items():
        if name not in gradients:
            close(value, payload[name][0])
        elif (gradient := trainable[factory.keys[name]].grad) is not None:
            close(gradient, gradients[name][0])
        else:
            assert not gradients[name].any()
    factory.check_frozen()


class PlainFedAvg(fs.Algorithm):
    """FedAvg on ordinary modules, through the default hooks."""


def assert_algorithm_matches_fedavg(config):
    keys = {"local.batch_size": 64, "local.epochs": 2, "local.lr": 0.05, "optimizer.name": "sgd"}
    config = config.replace(keys | {"rounds": 2})
    batched, plain = fs.run(config), fs.run(config.replace({"algorithm": PlainFedAvg()}))
    for name in batched.payload:
        np.testing.assert_allclose(plain.payload[name], batched.payload[name], atol=2e-4)
    np.testing.assert_allclose(plain.rounds["loss"], batched.rounds["loss"], rtol=1e-3)
    assert plain.rounds["bytes_sent"].tolist() == batched.rounds["bytes_sent"].tolist()

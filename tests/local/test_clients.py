"""The members of a hook's argument, after training has changed the model."""

from typing import ClassVar

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.models.full.preprocessing import InputTransform
from fedscale.models.modules import features
from tests.models.test_modules import IMAGES, LABELS, Unusual, convolutional
from tests.support.fake_gpu import simulated_gpu

CHECKED = []


@torch.no_grad()
def check_members(clients):
    """Compare the clients' features, losses and inputs with those of ordinary modules."""
    factory, losses = clients.model.modules(clients.payload.at(0)), clients.losses()
    for place, client in enumerate(clients.ids):
        model = factory.build().eval()
        model.load_state_dict(factory.to_state(clients.payload.at(place)), strict=False)
        rows = torch.as_tensor(clients.data.rows[place])
        x, y = clients.data.inputs[rows], clients.data.labels[rows]
        targets = clients.run.task.targets(clients.dataset.train, clients.dataset)
        assert np.array_equal(y, targets[clients.rows[place]])
        assert np.array_equal(clients.rows[place], clients.partition[client])
        assert clients.client_stats["samples"][client] == len(y) <= clients.max_samples

        outputs = model(x)
        batched = clients.model.outputs(clients.payload.at(slice(place, place + 1)), x[None])
        torch.testing.assert_close(batched.logits[0], factory.logits(outputs), atol=1e-4, rtol=1e-3)
        loss, task = factory.loss(outputs, y), clients.run.task
        if (tokens := task.targets_per_sample(y)) is not None:
            loss = (task.losses(outputs, y) * tokens).sum() / tokens.sum()
        assert float(losses[place]) == pytest.approx(float(loss), rel=1e-3)
        z, labels = map(torch.cat, zip(*clients.features(place), strict=True))
        assert torch.equal(labels, y)
        assert z.shape == (len(y), clients.model.width)
        if "head.weight" in clients.payload or clients.run.backbone.texts:
            torch.testing.assert_close(z, features(model, x)[0].flatten(1), atol=1e-4, rtol=1e-3)
    CHECKED.append(clients.step.round)


class CheckedLocal(fs.Local):
    cohort_aware = True

    def train(self, clients):
        check_members(clients)
        assert clients.active.all()
        fit = clients.fit()
        assert not torch.allclose(clients.losses(fit.params), clients.losses())
        assert fit.steps.tolist() == [-(-len(r) // self.batch_size) for r in clients.rows]
        return fit.params


class CheckedMerge(fs.Merge):
    columns: ClassVar = ("checked",)

    def merge(self, near):
        check_members(near)
        for name, value in near.trained.items():
            assert torch.equal(near.received[name][near.ids], value)
        assert any(not torch.equal(near.before[name], v) for name, v in near.trained.items())
        assert near.senders[near.sender_indices(0)].tolist() == [0, 1]
        assert (near.loss > 0).all()
        assert near.participation_weight.tolist() == [1, 1]
        mean = {k: v.mean(0, keepdim=True).expand_as(v) for k, v in near.received.trained.items()}
        torch.testing.assert_close(near.each(lambda values: values.mean(0)), mean)
        torch.testing.assert_close(near.choose(lambda _: 1).at(0), near.received.trained.at(1))
        torch.testing.assert_close(near.mean(by=1 / near.weights), mean)
        near.log("checked", torch.ones(2))
        return near.mean()


def assert_members_follow_the_model(config):
    CHECKED.clear()
    local = CheckedLocal(lr=0.1, epochs=1, batch_size=4)
    run = fs.run(config.replace({"local": local, "merge": CheckedMerge(), "rounds": 2}))
    assert {*CHECKED} == {1, 2}
    assert run.rounds["checked"].iloc[-1] == 1


def configure(method="fedavg", **keys):
    data = (IMAGES[:16], LABELS[:16]), (IMAGES[16:], LABELS[16:])
    small = {"data.clients": 2, "data.partition": "iid", "regime.participation": 1, "rounds": 1}
    return fs.preset(method, data=data, precision="float32", cpus_per_worker=1, **small | keys)


MODELS = {
    "mlp": {"backbone": "mlp"},
    "cnn": {"backbone": "cnn", "backbone.channels": "4-4"},
    "batch_norm": {"backbone": convolutional},
    "custom_loss": {"backbone": Unusual},
    "lora": {"backbone": convolutional, "backbone.train": "lora"},
    "head": {"backbone": convolutional, "backbone.train": "head"},
    "prompts": {"backbone": "nano"},
    "text_prompts": {"method": "promptfl", "backbone": "nano"},
}


@pytest.mark.slow_except("cnn")
@pytest.mark.parametrize("model", MODELS)
def test_members_follow_the_model(model, small_transformers):
    assert_members_follow_the_model(configure(**MODELS[model]))


@pytest.mark.parametrize("limit", [2**30, 10_000, 100], ids=["tensor", "bytes", "on_demand"])
def test_inputs_are_normalized_whether_or_not_they_are_cached(limit, monkeypatch):
    monkeypatch.setattr("fedscale.local.ondemand.MAX_CACHE_BYTES", limit)
    seen = []

    class Reader(fs.Local):
        def train(self, clients):
            rows = torch.as_tensor(clients.data.rows[0])
            seen.append((clients.data.inputs[rows], IMAGES[clients.rows[0]]))
            return clients.fit().params

    fs.run(configure(backbone="mlp", local=Reader()))
    inputs, images = seen[-1]
    torch.testing.assert_close(inputs, torch.tensor(images).permute(0, 3, 1, 2) / 127.5 - 1)


class Contrastive(fs.Local):
    cohort_aware = True

    def train(self, clients):
        return clients.fit(loss=self.loss).params

    def loss(self, own, labels):
        z = F.normalize(own.features, dim=1)
        return F.cross_entropy(own.logits, labels, reduction="none") + (z @ z.T).logsumexp(1)


class ContrastiveOneByOne(Contrastive):
    batched = False


def test_a_custom_loss_sees_only_the_samples_of_one_client():
    together, alone = (
        fs.run(configure(backbone="mlp", local=kind(lr=0.1, batch_size=4))).payload
        for kind in (Contrastive, ContrastiveOneByOne)
    )
    for name, value in alone.items():
        np.testing.assert_allclose(together[name], value, atol=1e-5)


class Normalized(fs.Local):
    cohort_aware = True

    def train(self, clients):
        fit = clients.fit()
        factor = fit.loss / fit.steps / fit.effective_steps
        return {k: v * factor.view(-1, *[1] * (v.ndim - 1)) for k, v in fit.params.items()}


class Debiased(fs.Optimizer):
    def update(self, params, grads, moments, rates, step):
        for name, value in params.items():
            t = step.view(-1, *[1] * (value.ndim - 1)) if torch.is_tensor(step) else step
            value.sub_(rates[name] * grads[name] / (1 - 0.5**t))


def test_training_results_and_step_counts_are_on_the_gpu():
    config = configure(backbone="mlp", local=Normalized(), optimizer=Debiased(carry=True), rounds=2)
    expected = fs.run(config).payload
    with simulated_gpu():
        run = fs.run(config)
    assert run.summary["device"] != "cpu"
    np.testing.assert_allclose(run.payload["head.bias"], expected["head.bias"], atol=1e-6)


def test_preprocessing_images_of_mixed_sizes_twice_changes_nothing():
    transform = InputTransform((3, 4, 4), True, mixed=True, size=(6, 6), mean=(0.2,), std=(0.4,))
    ready = transform.ready(transform.inputs(np.full((1, 8, 8, 3), 255, np.uint8), "cpu"))
    torch.testing.assert_close(ready, torch.full((1, 3, 6, 6), 2.0))
    assert torch.equal(transform.ready(ready), ready)

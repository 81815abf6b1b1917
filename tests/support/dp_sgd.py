"""Repeat a round of DP-SGD without noise on ordinary modules, with the run's own batches."""

from unittest.mock import patch

import torch

from fedscale.algorithms.runtime.models import Models
from fedscale.local import poisson
from tests.support import tabular
from tests.support.tiny_run import finish


def sample_loop(module, loss, batches, expected_size, config):
    """Take SGD steps with one backward pass per sample, and with any proximal term."""
    params = [p for p in module.parameters() if p.requires_grad]
    start = [p.detach().clone() for p in params]
    for rows in batches:
        sums = [torch.zeros_like(p) for p in params]
        for row in rows:
            grads = torch.autograd.grad(loss(module, [row]), params, materialize_grads=True)
            norm = torch.cat([grad.flatten() for grad in grads]).norm().item()
            for total, grad in zip(sums, grads, strict=True):
                total.add_(grad / max(1, norm / config.privacy.clip))
        for p, total, anchor in zip(params, sums, start, strict=True):
            pull = getattr(config.local, "mu", 0) * (p.data - anchor)
            p.data -= config.local.lr * (total / expected_size + pull)


def assert_round_equals(reference, config):
    """Compare one round with the mean of `reference`'s models, weighted by the clients' sizes."""
    run = tabular.start(config)
    context = run.pool.workers[0].context
    models = Models(context.learner, context.initial_model)
    start = {key: value.clone() for key, value in models.state_dict(context.initial_model).items()}
    draw, clients = poisson._draw_batches, []

    def recorded(indices, *args):
        clients.append((len(indices), draw(indices, *args)))
        return clients[-1][1]

    with patch.object(poisson, "_draw_batches", recorded):
        finish(run)
    data, factory = context.cached_data, models.factory

    def loss(module, rows):
        rows = torch.as_tensor(rows)
        outputs = factory.call(module, factory.inputs(data.inputs[rows]))
        return factory.loss(outputs, data.labels[rows])

    expected = dict.fromkeys(start, 0)
    for size, batches in clients:
        module = models.copy(start, True, set())
        steps_per_epoch = -(-size // config.local.batch_size)
        reference(module, loss, batches, size // steps_per_epoch, config)
        for key in expected:
            expected[key] += (module.state_dict()[key] - start[key]) * size / len(data.labels)
    trained = models.state_dict({name: rows[:1].copy() for name, rows in run.payload().items()})
    for key, change in expected.items():
        assert change.any(), key
        tolerance = 3e-7 + 1e-3 * change.abs().max().item()
        torch.testing.assert_close(trained[key] - start[key], change, rtol=0, atol=tolerance)

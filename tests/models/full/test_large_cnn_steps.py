"""The shortcuts for SSD-FL's full-size CNN give the results of plain PyTorch."""

from dataclasses import replace

import pytest
import torch

from fedscale.core.payload import Payload
from fedscale.local import optimizers
from fedscale.models.builtin import cnn


@pytest.mark.parametrize("channels", [1, 3])
def test_a_batch_above_the_limit_takes_one_pass(channels, monkeypatch):
    learner = cnn.Cnn(3, image_size=8, channels=channels, widths=(4, 4))
    monkeypatch.setitem(cnn.CHUNK_VALUES, "cpu", 5 * 4 * 8 * 8)  # 5 samples
    assert [learner._samples_per_training_pass(size) for size in (4, 8, 11)] == [5, 8, 5]
    payload = learner.initial(range(3), seed=0, init="per_client")
    batch = torch.randn(14, channels, 8, 8), torch.arange(14) % 3, [8, 3, 3]
    expected = replace(learner, plain_reason="a test").gradients(payload, *batch)
    torch.testing.assert_close(learner.gradients(payload, *batch, pad=8), expected)


def test_the_mixed_optimizer_takes_the_same_steps_client_by_client(monkeypatch):
    start, *grads = torch.randn(4, 3, 5)
    results = []
    for threshold in (1, 100):
        monkeypatch.setattr(optimizers, "_MIN_WEIGHTS_ALONE", threshold)
        params = Payload(w=start.clone())
        moments = Payload({"b.w": torch.zeros(3, 5), "start.w": start})
        moments |= {"mu": torch.tensor([0, 0.5, 0]), "rho": torch.tensor([0, 0, 0.9])}
        for step, grad in enumerate(grads, 1):
            optimizers.Mixed().update(params, {"w": grad}, moments, {"w": 0.1}, step)
        results.append(params | moments)
    torch.testing.assert_close(*results)

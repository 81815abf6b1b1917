"""AdamW, clipping, schedules, augmentation and centralized training, against PyTorch."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.optim import lr_scheduler

import fedscale as fs
from fedscale.local.augmentation import crop_and_flip
from fedscale.sweep.execution.continuation import why_restart
from tests.support import tabular

NAMES = ("head.weight", "head.bias")


@pytest.fixture
def fits(monkeypatch):
    """Collect the clients and the result of every call of the training loop."""
    from fedscale.local import cohort

    calls, train = [], cohort.train

    def recording(*args, **options):
        fit = train(*args, **options)
        start, end = ({k: v.clone() for k, v in each.items()} for each in (fit.start, fit.params))
        calls.append((options["context"], start, end))
        return fit

    monkeypatch.setattr(cohort, "train", recording)
    return calls


def train(run):
    orchestrator = tabular.start(run)
    while not orchestrator.done:
        row = orchestrator.advance()
    return row


def torch_epochs(params, optimizer, rows=slice(None)):
    x, y = (torch.as_tensor(values[rows]) for values in tabular.dataset(120)[0])
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(F.linear(x, *params), y).backward()
        torch.nn.utils.clip_grad_norm_(params, 0.5)
        optimizer.step()


@pytest.mark.parametrize("schedule", ["cosine", "step"])
def test_centralized_training_equals_pytorch_on_the_pooled_data(schedule, fits):
    keys = {"optimizer.name": "adamw", "optimizer.weight_decay": 0.3, "rounds": 8}
    keys |= {"optimizer.max_grad_norm": 0.5, "local.lr_schedule": schedule, "workers": 2}
    keys |= {"local.lr_step_rounds": 2} if schedule == "step" else {}
    row = train(tabular.config("centralized", **keys, **{"local.warmup_rounds": 3}))
    params = [fits[0][1][name][0].requires_grad_() for name in NAMES]
    optimizer = torch.optim.AdamW(params, 0.1, weight_decay=0.3)
    main = (
        lr_scheduler.StepLR(optimizer, 2)
        if schedule == "step"
        else lr_scheduler.CosineAnnealingLR(optimizer, 5)
    )
    warmup = lr_scheduler.LinearLR(optimizer, 1 / 3, total_iters=2)
    scheduler = lr_scheduler.SequentialLR(optimizer, [warmup, main], [3])
    for _ in range(8):
        torch_epochs(params, optimizer)
        scheduler.step()
    torch.testing.assert_close([fits[-1][2][name][0] for name in NAMES], params)
    x, y = map(torch.as_tensor, tabular.dataset(120)[1])
    accuracy = (F.linear(x, *params).argmax(1) == y).float().mean().item()
    assert row["accuracy_min"] == pytest.approx(accuracy) and row["bytes_sent"] == 0


def test_each_client_is_clipped_separately(fits):
    train(tabular.config("dpsgd", rounds=1, **{"optimizer.max_grad_norm": 0.5}))
    me, start, end = fits[-1]
    for client in range(12):
        params = [start[name][client].clone().requires_grad_() for name in NAMES]
        torch_epochs(params, torch.optim.SGD(params, 0.1), me.rows[client])
        torch.testing.assert_close([end[name][client] for name in NAMES], params)


def test_centralized_training_keeps_lora_options():
    keys = {"backbone.name": "mlp", "backbone.train": "lora", "lora.alpha": 2}
    assert tabular.config("centralized", **keys).lora.alpha == 2


def test_a_cosine_run_does_not_extend_a_shorter_one():
    assert not why_restart(fs.preset("fedavg", eval_every=1, **{"local.lr_schedule": "step"}), 1)
    assert "cosine" in why_restart(fs.preset("fedavg", **{"local.lr_schedule": "cosine"}), 1)


def test_crops_equal_slices_of_padded_images():
    rng = np.random.default_rng(0)
    images, shifts = rng.integers(256, size=(40, 5, 7, 3)), rng.integers(-6, 7, (40, 2))
    flips = rng.random(40) < 0.5
    padded = np.pad(images, [(0, 0), (6, 6), (6, 6), (0, 0)], "reflect")
    for index, actual in enumerate(crop_and_flip(images, shifts, flips)):
        top, left = shifts[index] + 6
        crop = padded[index, top : top + 5, left : left + 7]
        np.testing.assert_array_equal(actual, np.fliplr(crop) if flips[index] else crop)


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "centralized", "dfrost"])
def test_augmentation_keeps_labels_aligned_and_is_independent_of_workers(method):
    half = np.random.default_rng(0).integers(256, size=(40, 8, 4, 3), dtype=np.uint8)
    symmetric = np.concatenate([half, half[:, :, ::-1]], 2), np.arange(40) % 2
    keys = {"data": symmetric, "data.partition": "lognormal", "data.clients": 6, "rounds": 1}
    run = fs.preset(method, "offline", keys, precision="float32")
    changes = {}, {"local.random_flip": True}, {"local.random_crop": 2}
    plain, flipped, cropped = (train(run.replace(each))["loss"] for each in changes)
    assert flipped == pytest.approx(plain, abs=1e-6) != cropped
    assert train(run.replace({**changes[2], "workers": 3}))["loss"] == pytest.approx(cropped)


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedavg", {"local.random_flip": True}, "only to images"),
        ("fedavg", {"local.lr_step_rounds": 3}, "lr_schedule=constant"),
        ("fedavg", {"local.lr_schedule": "cosine", "rounds": 1}, "only one"),
        ("centralized", {"server.lr": 0.1}, "centralized has no use for server"),
        ("centralized", {"local.name": "ditto"}, "needs separate clients"),
    ],
)
def test_settings_without_an_effect_are_refused(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        tabular.config(method, **keys)

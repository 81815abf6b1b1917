"""The fused SGD step and per-client losses, compared with `torch.optim.SGD` on one module."""

import itertools

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.local import cohort
from fedscale.local.batched import BatchedSteps
from fedscale.local.optimizers import SGD
from fedscale.models.fast.vmap import VmapPasses
from fedscale.models.group_loss import GroupLoss
from tests.models.full.test_direct import (
    convolutional,
    deep,
    hooked,
    mlp,
    prepare,
    small_models_count_as_large,  # noqa: F401
    tied,
)

ROWS = np.split(np.arange(53), [6, 25, 30, 41])
ACTIVE = np.array([True, True, False, True, True])
LOCAL = fs.Local(lr=0.05, epochs=2, batch_size=8)
ALL_SETTINGS = SGD(momentum=0.8, weight_decay=0.1, max_grad_norm=1.0)


def client_loss(client, logits, y):
    """It differs between clients, couples the samples, and modifies the logits in place."""
    logits -= 0.1 * client * torch.arange(3)
    return F.cross_entropy(logits, y) + logits.mean(0).square().sum() / len(y)


def group_loss(places, logits, y):
    return torch.stack(
        [client_loss(place, logits[row].clone(), y[row]) for row, place in enumerate(places)]
    )


def check_two_rounds(prepared, sgd, own_loss=False):
    learner, start, x, y = prepared
    payload, moments = start, None
    for round in (1, 2):
        fit = cohort.train(
            learner,
            payload,
            cohort.CohortData(x, y, ROWS),
            LOCAL,
            sgd,
            seed=0,
            round=round,
            clients=range(len(ROWS)),
            active=ACTIVE,
            loss=GroupLoss(group_loss) if own_loss else None,
            memory=moments,
        )
        payload, moments = fit.params | fit.buffers, fit.moments

    for client, rows in enumerate(ROWS):
        model = learner.one(start.at([client])).requires_grad_().train()
        optimizer = torch.optim.SGD(
            model.parameters(), LOCAL.lr, sgd.momentum, weight_decay=sgd.weight_decay
        )
        for round in (1, 2) if ACTIVE[client] else ():
            losses = []
            order = {"seed": 0, "round": round, "client": client}
            for batch in cohort.batches(rows, batch_size=8, epochs=2, **order):
                optimizer.zero_grad()
                arguments = model(learner.ready(x[batch])).clone(), y[batch]
                loss = client_loss(client, *arguments) if own_loss else F.cross_entropy(*arguments)
                loss.backward()
                if sgd.max_grad_norm:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), sgd.max_grad_norm)
                optimizer.step()
                losses.append(loss.item())
        if ACTIVE[client]:
            assert fit.loss[client].item() == pytest.approx(np.mean(losses), abs=1e-5)
        trained = learner.one(payload.at([client]))
        torch.testing.assert_close(trained.state_dict(), model.state_dict())


@pytest.fixture
def only_fused_steps(monkeypatch):
    monkeypatch.delattr(BatchedSteps, "_step_gradients")


@pytest.mark.parametrize(("momentum", "decay", "norm"), [*itertools.product((0, 0.8), repeat=3)])
def test_every_combination_of_settings_is_fused(momentum, decay, norm, only_fused_steps):
    check_two_rounds(prepare(mlp), SGD(momentum=momentum, weight_decay=decay, max_grad_norm=norm))


@pytest.mark.pairwise
@pytest.mark.slow_except("5-False-deep", "100-False-deep")
@pytest.mark.parametrize("make", [deep, tied, convolutional])
@pytest.mark.parametrize("own_loss", [False, True])
@pytest.mark.parametrize("samples_per_pass", [5, 100])
def test_fused_steps_of_other_models(
    make, own_loss, samples_per_pass, only_fused_steps, monkeypatch
):
    monkeypatch.setattr("fedscale.models.fast.direct.CACHE_BYTES", 160_000)
    prepared = prepare(make)
    prepared[0]._path.samples_per_pass = lambda whole_batch: max(whole_batch, samples_per_pass)
    check_two_rounds(prepared, ALL_SETTINGS, own_loss)


@pytest.mark.parametrize("make", [mlp, hooked])
def test_clients_have_their_own_losses_with_vmap_and_on_the_plain_path(make):
    prepared = prepare(make)
    if not prepared[0].plain_reason:
        prepared[0]._path = VmapPasses(prepared[0])
    check_two_rounds(prepared, ALL_SETTINGS, own_loss=True)

"""FedAvg, FedProx, SCAFFOLD and D-PSGD as plain PyTorch loops, to compare runs with."""

import copy

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.local import cohort
from tests.support import reference, tabular

CLIENTS, ROUNDS, LR, BATCH_SIZE = 4, 5, 0.05, 8
(X, Y), _ = tabular.dataset(CLIENTS * 20)


def network():
    module = nn.Sequential(nn.Linear(tabular.FEATURES, 5), nn.Tanh(), nn.Linear(5, tabular.CLASSES))
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        nn.init.normal_(parameter, std=0.5, generator=generator)
    return module


def config(method, keys=None, **more):
    """Return a run in which all clients train, in mini-batches and for unequal numbers of steps."""
    common = {"local.lr": LR, "local.batch_size": BATCH_SIZE, "rounds": ROUNDS, "eval_every": 5}
    common |= {"graph.name": "ring"} if method == "dpsgd" else {"regime.participation": 1}
    return tabular.config(method, CLIENTS, 20, backbone=network, **common | (keys or {}) | more)


def trained_weights(run):
    """Return the result of `fs.run` and each client's final weights, as (clients, weights)."""
    result = fs.run(run)
    return result, final_weights(result)


def final_weights(result):
    """Return one row per client. Loading is slow, so a server's model is loaded only once."""
    count = result.config.data.clients
    clients = range(count) if result.config.graph is not None else [count - 1]
    rows = [flat(fs.load_model(result, client=client)) for client in clients]
    return torch.stack(rows).expand(count, -1)


def flat(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def expected_weights(run, make_optimizer, make_scheduler=None):
    """Return each client's final weights, and the learning rate of each round."""
    orchestrator = tabular.start(run)
    rows = orchestrator.pool.workers[0].context.partition
    sizes = torch.tensor([len(rows[client]) for client in range(CLIENTS)], dtype=torch.float32)
    mixing = (sizes / sizes.sum()).expand(CLIENTS, -1)
    if run.method == "scaffold":
        mixing = torch.full((CLIENTS, CLIENTS), 1 / CLIENTS)

    models = [network() for _ in range(CLIENTS)]
    optimizers = [make_optimizer(model.parameters(), lr=LR) for model in models]
    schedulers = [make_scheduler(optimizer) for optimizer in optimizers if make_scheduler]
    fresh_states = [copy.deepcopy(optimizer.state_dict()["state"]) for optimizer in optimizers]
    variates = torch.zeros(CLIENTS, len(flat(models[0])))
    rates = []
    for round in range(1, run.rounds + 1):
        rates.append(optimizers[0].param_groups[0]["lr"])
        shifts = variates.mean(0) - variates
        for client, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            if not run.optimizer.carry:
                fresh = optimizer.state_dict() | {"state": copy.deepcopy(fresh_states[client])}
                optimizer.load_state_dict(fresh)
            options = {"batch_size": BATCH_SIZE, "round": round, "client": client}
            options["epochs"] = run.local.epochs
            batches = cohort.batches(np.asarray(rows[client]), seed=run.seed, **options)
            start = flat(model)
            _train(model, optimizer, batches, getattr(run.local, "mu", 0), shifts[client])
            if run.method == "scaffold" and rates[-1]:
                reach = _reach(make_optimizer, optimizer, len(batches))
                variates[client] = (start - flat(model)) / reach - shifts[client]
        if run.method == "dpsgd":
            mixing = torch.tensor(reference.metropolis(run.graph.network(run, round))).float()
        mixed = mixing @ torch.stack([flat(model) for model in models])
        for model, weights in zip(models, mixed, strict=True):
            nn.utils.vector_to_parameters(weights.clone(), model.parameters())
        for scheduler in schedulers if round < run.rounds else ():
            scheduler.step()
    return mixed, rates


def _train(model, optimizer, batches, mu, shift):
    start = flat(model)
    for batch in batches:

        def closure(batch=batch):
            optimizer.zero_grad()
            weights = nn.utils.parameters_to_vector(model.parameters())
            loss = F.cross_entropy(model(torch.tensor(X[batch])), torch.tensor(Y[batch]))
            (loss + mu / 2 * (weights - start).square().sum() + shift @ weights).backward()
            return loss

        closure()
        optimizer.step(closure)


def _reach(make_optimizer, like, steps):
    """Return how far the optimizer moves a weight whose gradient is always 1."""
    weight = torch.zeros(1, dtype=torch.float64, requires_grad=True)
    optimizer = make_optimizer([weight], lr=LR)
    optimizer.param_groups[0].update(like.param_groups[0] | {"params": [weight]})
    for _ in range(steps):
        weight.grad = torch.ones_like(weight)
        optimizer.step()
    return -weight.item()


def assert_equals_plain_loop(run, make_optimizer, make_scheduler=None):
    result, actual = trained_weights(run)
    expected, rates = expected_weights(run, make_optimizer, make_scheduler)
    assert (expected - flat(network())).abs().max() > 1e-3
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)
    np.testing.assert_allclose(result.rounds["lr"], rates, rtol=1e-12, atol=1e-18)

"""A project's whole training recipe, against a plain PyTorch loop that uses none of fedscale's."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.optim import swa_utils

import fedscale as fs
from fedscale.core import seeds
from fedscale.local import cohort
from tests.support import reference, tabular
from tests.support.plain_federation import (
    BATCH_SIZE,
    LR,
    X,
    Y,
    config,
    final_weights,
    flat,
    network,
)
from tests.support.tiny_run import finish, same

STEPS, MAX_NORM, DECAY = 6, 0.5, 0.7
CRITERION = nn.CrossEntropyLoss(label_smoothing=0.1)


def adamw(model, lr):
    named = dict(model.named_parameters())
    biases = [value for name, value in named.items() if name.endswith("bias")]
    weights = [value for name, value in named.items() if not name.endswith("bias")]
    groups = [{"params": weights}, {"params": biases, "lr": lr / 5, "weight_decay": 0}]
    return optim.AdamW(groups, lr, weight_decay=0.05)


def sgd(model, lr, momentum=0.9):
    return optim.SGD(model.parameters(), lr, momentum)


def one_cycle(optimizer, rounds, steps_per_round=STEPS):
    peaks = [group["lr"] for group in optimizer.param_groups]
    return optim.lr_scheduler.OneCycleLR(optimizer, peaks, total_steps=rounds * steps_per_round)


def mixup(x, y):
    share = float(torch.distributions.Beta(1.0, 1.0).sample())
    targets = F.one_hot(y, tabular.CLASSES).float()
    return x.lerp(x.roll(1, 0), share), targets.lerp(targets.roll(1, 0), share)


def recipe(method, **more):
    settings = {
        "optimizer": sgd if method == "scaffold" else adamw,
        "optimizer.max_grad_norm": MAX_NORM,
        "local.lr_schedule": one_cycle,
        "batch_transform": mixup,
        "loss": CRITERION,
        "weight_averaging.decay": DECAY,
        "rounds": 3,
    }
    return config(method, settings | more)


class Client:
    def __init__(self, run, number, rows):
        self.run, self.number, self.rows = run, number, np.asarray(rows)
        self.model = network()
        self.optimizer = (sgd if run.method == "scaffold" else adamw)(self.model, LR)
        self.scheduler = one_cycle(self.optimizer, run.rounds)
        average = swa_utils.get_ema_multi_avg_fn(DECAY)
        self.average = swa_utils.AveragedModel(self.model, multi_avg_fn=average)

    def train(self, round, shift):
        """Return how far the round's steps would move a weight whose gradient is always 1."""
        self.optimizer.state.clear()
        options = {"batch_size": BATCH_SIZE, "epochs": 2, "round": round, "client": self.number}
        batches = cohort.batches(self.rows, seed=self.run.seed, **options)
        stream = seeds.component_stream(self.run.seed, "<batch transform>", round, self.number)
        start, reach, velocity = flat(self.model), 0, 0
        for index, batch in enumerate(batches):
            while self.scheduler.last_epoch < (round - 1) * STEPS + index * STEPS // len(batches):
                self.scheduler.step()
            torch.manual_seed(int(stream.integers(2**63)) % 2**32)
            x, y = mixup(torch.tensor(X[batch]), torch.tensor(Y[batch]))
            self.optimizer.zero_grad()
            CRITERION(self.model(x), y).backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), MAX_NORM)
            weights = nn.utils.parameters_to_vector(self.model.parameters())
            pull = getattr(self.run.local, "mu", 0) / 2 * (weights - start).square().sum()
            (pull + shift @ weights).backward()
            self.optimizer.step()
            group = self.optimizer.param_groups[0]
            velocity = group.get("momentum", 0) * velocity + 1
            reach += group["lr"] * velocity
        return reach


def plain_loop(run):
    """Return each client's moving average of its weights."""
    rows = tabular.start(run).pool.workers[0].context.partition
    clients = [Client(run, number, rows[number]) for number in range(run.data.clients)]
    sizes = torch.tensor([1.0 if run.method == "scaffold" else len(each.rows) for each in clients])
    mixing = (sizes / sizes.sum()).expand(len(clients), -1)
    variates = torch.zeros(len(clients), len(flat(network())))
    for round in range(1, run.rounds + 1):
        shifts = variates.mean(0) - variates
        for client, shift in zip(clients, shifts, strict=True):
            start = flat(client.model)
            reach = client.train(round, shift)
            if run.method == "scaffold":
                variates[client.number] = (start - flat(client.model)) / reach - shift
        if run.method == "dpsgd":
            mixing = torch.tensor(reference.metropolis(run.graph.network(run, round))).float()
        mixed = mixing @ torch.stack([flat(client.model) for client in clients])
        for client, weights in zip(clients, mixed, strict=True):
            nn.utils.vector_to_parameters(weights.clone(), client.model.parameters())
            client.average.update_parameters(client.model)
    return torch.stack([flat(client.average) for client in clients])


class OwnAggregation(fs.Algorithm):
    def aggregate(self, server, updates):
        super().aggregate(server, updates)


@pytest.mark.slow_except("fedavg-*")
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler")
@pytest.mark.parametrize(
    ("method", "more"),
    [
        ("fedavg", {"data.clients": 1}),
        ("fedprox", {"local.mu": 0.5}),
        ("dpsgd", {}),
        ("scaffold", {}),
        ("scaffold", {"algorithm": OwnAggregation()}),
        ("fedavg", {}),
    ],
)
def test_the_recipe_equals_a_plain_loop(method, more):
    run = recipe(method, **more)
    torch.testing.assert_close(final_weights(fs.run(run)), plain_loop(run), rtol=0, atol=1e-5)


@pytest.mark.slow
def test_the_recipe_resumes_exactly(tmp_path):
    run = recipe("fedprox", eval_every=2, workers=2, **{"regime.participation": 0.5})
    tabular.start(run, tmp_path).advance()
    resumed = tabular.start(run, tmp_path, resume=True)
    assert resumed.committed == 2
    assert same(finish(resumed).payload(), finish(tabular.start(run)).payload())

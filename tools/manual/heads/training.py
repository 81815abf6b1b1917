"""Train a two-layer head on fixed features by gossip, with the optimizers of D-FROST's table 2.

The head and the masks are those of PFPT's code: two linear layers with dropout and no activation
between them, and a loss over the classes of the client's own domain.

The head's 1,000 inputs are every fifth ImageNet logit, five times each. The weights of equal inputs
get equal updates, so only their sum is trained, at five times the rate.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import networkx as nx
import torch
from rich.progress import track
from torch import Tensor, nn
from torch.nn import functional

from fedscale.regimes.graphs.mixing import metropolis
from tools.manual.heads.features import CLASSES_PER_DOMAIN, Features

RATE = 1e-4
BATCH_SIZE = 16
HIDDEN_UNITS = 512
DROPOUT = 0.5
DEGREE = 2
REPEATS = 5
OWN_CLASS_SHARE = 0.99


@dataclass(frozen=True)
class Method:
    """An optimizer, which restarts in every round, and its steps per round."""

    optimizer: Callable[..., torch.optim.Optimizer]
    steps: int


METHODS = {
    "Adam": Method(partial(torch.optim.Adam, betas=(0.9, 0.98), eps=1e-6), 625),
    "SGD with momentum": Method(partial(torch.optim.SGD, momentum=0.99), 625),
    "SGD": Method(torch.optim.SGD, 625),
    "SGD, one epoch": Method(torch.optim.SGD, 125),
}


def train(
    data: Features, method: Method, seed: int, *, is_masked: bool, rounds: int = 40
) -> Tensor:
    """Return each client's test logits. Client c has 99 % of its samples from class c."""
    torch.manual_seed(seed)
    num_clients = int(data.y.max()) + 1
    first = nn.Linear(data.x.shape[1], HIDDEN_UNITS)
    second = nn.Linear(HIDDEN_UNITS, num_clients)
    summed = first.weight.T.unflatten(0, (-1, REPEATS)).sum(dim=1)
    initial = [summed, first.bias[None], second.weight.T, second.bias[None]]
    data = data._replace(x=data.x[:, ::REPEATS].contiguous(), x_test=data.x_test[:, ::REPEATS])
    heads = [weight.detach().repeat(num_clients, 1, 1) for weight in initial]
    shards = _partition(data.y)
    masks = _domain_masks(num_clients) if is_masked else torch.zeros(num_clients, num_clients)
    for number in track(range(rounds), "training", transient=True):
        shape = (method.steps, BATCH_SIZE)
        batches = torch.stack([shard[torch.randint(len(shard), shape)] for shard in shards], dim=1)
        _train_locally(heads, data, batches, masks, method)
        graph = nx.random_regular_graph(DEGREE, num_clients, seed=seed * rounds + number)
        mixing = torch.from_numpy(metropolis(graph)).float()
        heads = [torch.tensordot(mixing, weights, dims=1) for weights in heads]
    return (data.x_test @ heads[0] + heads[1]) @ heads[2] + heads[3]


def accuracy(logits: Tensor, labels: Tensor, *, is_masked: bool) -> float:
    """Return the clients' mean accuracy in percent. A mask tells them each image's domain."""
    if is_masked:
        logits = logits + _domain_masks(logits.shape[-1])[labels]
    return 100 * float((logits.argmax(-1) == labels).float().mean())


def _domain_masks(num_classes: int) -> Tensor:
    """Return a row per class, with 0 for the classes of its domain and −∞ for the others."""
    domains = torch.arange(num_classes) // CLASSES_PER_DOMAIN
    return torch.where(domains[:, None] == domains, 0.0, -torch.inf)


def _partition(labels: Tensor) -> list[Tensor]:
    """Return each client's rows. The rest of a class goes to the other clients of its domain."""
    first_of_domain = labels - labels % CLASSES_PER_DOMAIN
    shifts = torch.randint_like(labels, 1, CLASSES_PER_DOMAIN)
    others = first_of_domain + (labels + shifts) % CLASSES_PER_DOMAIN
    owners = torch.where(torch.rand(len(labels)) < OWN_CLASS_SHARE, labels, others)
    return [torch.where(owners == client)[0] for client in labels.unique()]


def _train_locally(
    heads: list[Tensor], data: Features, batches: Tensor, masks: Tensor, method: Method
) -> None:
    """Update all clients' weights in place. `batches` has the shape (steps, clients, samples)."""
    weights = [weight.detach().requires_grad_() for weight in heads]
    groups = [{"params": weights[:1], "lr": REPEATS * RATE}, {"params": weights[1:], "lr": RATE}]
    optimizer = method.optimizer(groups, fused=True)
    for rows in batches:
        hidden = data.x[rows] @ weights[0] + weights[1]
        # This dropout is faster on a CPU than `functional.dropout`.
        hidden = hidden * torch.rand_like(hidden).ge_(DROPOUT).div_(1 - DROPOUT)
        logits = hidden @ weights[2] + weights[3] + masks[:, None]
        losses = functional.cross_entropy(logits.mT, data.y[rows], reduction="none")
        optimizer.zero_grad()
        losses.mean(dim=1).sum().backward()
        optimizer.step()

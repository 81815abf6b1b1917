"""Components that use fedscale's modules directly, and fields that later became built-in."""

import numpy as np

import fedscale as fs
from fedscale.data import shares
from fedscale.data.base import Dirichlet
from fedscale.lazy import torch
from fedscale.models.whole.augment import crops_and_flips
from fedscale.models.whole.mlp import MLP
from fedscale.part import NotNegative, writes
from fedscale.regimes.server import Server
from fedscale.tasks.numbers import Numbers

TEMPLATES = Server(), Dirichlet(), MLP(), Numbers(), fs.preset("dpsgd")


class Reaching(fs.Merge):
    weight: NotNegative = 1.0

    def merge(self, near):
        assert TEMPLATES and shares and crops_and_flips and writes(self, "merge")
        return near.each(lambda values: self.weight * torch.mean(values, 0))


class FirstFew(Server):
    clients_per_round: int = 0

    def steps(self, run, facts, start):
        active = np.arange(run.data.clients) < (self.clients_per_round or 2)
        for round in range(start, run.rounds + 1):
            yield fs.Step(round, np.tile(active / active.sum(), (len(active), 1)), active)


class Lognormal(fs.Data):
    scale: float = 0.5
    eval_clients: int = 0

    def share(self, labels, clients, rng):
        sizes = rng.lognormal(0, self.scale, clients)
        sizes[: self.eval_clients] /= 2
        cuts = (np.cumsum(sizes / sizes.sum())[:-1] * len(labels)).astype(int)
        return np.split(rng.permutation(len(labels)), cuts)

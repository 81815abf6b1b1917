"""Components that draw from the global generators in the hooks whose seeds have fixed names."""

import numpy as np
import torch

from fedscale import Data, Head, Local, Optimizer, Payload, Regime, Step


class Personal(Local):
    cohort_aware = True

    def train(self, clients):
        return clients.fit().params

    def eval_parameters(self, clients):
        bias = clients.payload["head.bias"]
        return Payload({"head.bias": bias + torch.randn_like(bias)})


class Final(Local):
    cohort_aware = True

    def train(self, clients):
        return clients.fit().params

    def finalize(self, everyone):
        bias = everyone.payload["head.bias"][:1]
        return Payload({"head.bias": bias + torch.randn_like(bias)})


class Lottery(Regime):
    cohort_aware = True
    server = True
    survey_each_step = True

    def collect_client_stats(self, clients):
        return {"ticket": torch.rand(len(clients.ids))}

    def steps(self, run, client_stats, start):
        for number in range(start, self.total(run) + 1):
            active = client_stats["ticket"] >= np.median(client_stats["ticket"])
            weights = active / active.sum()
            yield Step(round=number, weights=weights, active=active, messages=1 * active)


class Shuffled(Data):
    def split(self, labels, clients, rng):
        return np.array_split(rng.permutation(len(labels)), clients)


class Halved(Optimizer):
    cohort_aware = True

    def init(self, params, clients=None):
        return Payload()

    def update(self, params, grads, moments, rates, step):
        for name, value in params.items():
            value.sub_(grads[name], alpha=rates[name] / 2)

    def effective_steps(self, steps):
        return steps / 2


class Projected(Head):
    cohort_aware = True

    def feature_statistics(self, clients):
        classes = clients.client_stats["labels"].shape[1]
        return Payload({"sent.sums": torch.randn(len(clients.ids), classes, clients.model.width)})

    def eval_parameters(self, clients):
        weight = clients.payload["sent.sums"]
        return Payload({"head.weight": weight, "head.bias": 0 * weight[..., 0]})

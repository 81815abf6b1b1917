from typing import Literal

import torch
from torch.nn.functional import normalize

import fedscale as fs
from fedscale.merge.ot import OT


class Cosine(OT):
    cost: Literal["cosine", "squared"] = "cosine"

    def merge(self, neighbourhood):
        merged = []
        for row, phi in enumerate(neighbourhood.before["prompts"].double()):  # one per client
            senders = neighbourhood.sender_indices(row)
            z = neighbourhood.received["prompts"][senders].flatten(0, 1).double()
            for _ in range(self.steps):
                if self.cost == "cosine":
                    cost = 1 - normalize(z) @ normalize(phi).T
                else:
                    cost = torch.cdist(z, phi) ** 2 / (2 * self.sigma2)  # (6)
                plan = torch.softmax(-cost / self.epsilon, dim=1) / len(z)  # (8)
                phi = plan.T @ z / (plan.sum(0)[:, None] + self.lam)  # (9)
            merged.append(phi)
        return fs.Payload(prompts=torch.stack(merged).float())

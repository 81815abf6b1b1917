import torch

import fedscale as fs


class Private(fs.Local):
    """DP-FedAvg: every update is clipped, and the server adds noise to their mean."""

    needs = {"equal weights"}  # noqa: RUF012
    clip: float = 1.0
    noise: float = 0.1

    def train(self, me):
        change = me.fit().params - me.trained
        norm = sum(value.flatten(1).square().sum(1) for value in change.values()).sqrt()
        return me.trained + change * (self.clip / norm).clamp(max=1)

    def receive(self, near, merged):
        rng, senders = near.rng(0), (near.weights[0] > 0).sum()
        spread = self.noise * self.clip / senders  # of the mean of all senders
        return {
            name: value + spread * torch.from_numpy(rng.normal(size=value.shape[1:])).to(value)
            for name, value in merged.trained.items()
        }

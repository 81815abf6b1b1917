import torch

import fedscale as fs


class Krum(fs.Merge):
    """Take the neighbourhood's model that is nearest to its closest others."""

    nearest: int = 2

    def merge(self, near):
        return near.choose(self.best)

    def best(self, models):
        far = torch.cdist(models, models).square().sort(1).values
        return far[:, 1 : self.nearest + 1].sum(1).argmin()

import torch.nn.functional as F

import fedscale as fs
from fedscale.algorithms.fedlc import FedLC
from fedscale.algorithms.fedper import FedPer


class Balanced(fs.Algorithm):
    tau: float = 1.0

    def client_loss(self, client, outputs, y):
        log_prior = (client.label_counts + 1).log()
        return F.cross_entropy(outputs + self.tau * log_prior, y)


class Penalized(FedLC):
    def client_loss(self, client, outputs, y):
        return super().client_loss(client, outputs, y) + outputs.square().mean()


class Personal(FedPer):
    def client_loss(self, client, logits, labels):
        return F.cross_entropy(logits, labels, label_smoothing=0.3)

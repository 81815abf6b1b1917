import torch.nn.functional as F

import fedscale as fs


class Balanced(fs.Algorithm):
    tau: float = 1.0

    def client_loss(self, client, outputs, y):
        log_prior = (client.label_counts + 1).log()
        return F.cross_entropy(outputs + self.tau * log_prior, y)

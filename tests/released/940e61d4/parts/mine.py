import torch.nn.functional as F

import fedscale as fs


class Mine(fs.Algorithm):
    tau: float = 1.0

    def client_loss(self, client, outputs, y):
        prior = (client.label_counts + 1).log()
        return F.cross_entropy(outputs + self.tau * prior, y)

    def search_space(self, run):
        return {"tau": "0.1..3:log"}

import torch

import fedscale as fs


class Mine(fs.Algorithm):
    tau: float = 1.0  # becomes the setting algorithm.tau

    def client_update(self, client, message):
        model, prior = client.model, (client.label_counts + 1).log()
        optimizer = torch.optim.SGD(model.parameters(), lr=client.lr)
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                client.loss(model(x) + self.tau * prior, y).backward()
                optimizer.step()
        return {"model": model.state_dict()}

    def search_space(self, run):  # the range for --tune
        return {"tau": "0.1..3:log"}

import fedscale as fs


class Proximal(fs.Algorithm):
    mu: float = 0.01  # a setting, algorithm.mu: a number, string or boolean

    def client_update(self, client, message):
        model, start = client.model, message["model"]
        optimizer = client.optimizer(model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                drift = sum(
                    (p - start[name]).square().sum() for name, p in model.named_parameters()
                )
                optimizer.zero_grad()
                (client.loss(model(x), y) + self.mu / 2 * drift).backward()
                optimizer.step()
        return {"model": model.state_dict()}

    def search_space(self, run):  # for --tune
        return {"mu": "0.001..1:log"}

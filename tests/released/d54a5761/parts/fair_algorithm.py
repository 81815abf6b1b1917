import fedscale as fs


class Fair(fs.Algorithm):
    def client_update(self, client, message):
        model = client.model  # an nn.Module with the global weights
        optimizer = client.optimizer(model.parameters())
        losses = []
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                loss = client.loss(model(x), y)
                loss.backward()
                optimizer.step()
                losses.append(loss.item())
        mean_loss = sum(losses) / len(losses)
        client.log("loss", mean_loss)
        return {"model": model.state_dict(), "loss": mean_loss}

    def aggregate(self, server, updates):
        for update in updates:
            update.weight *= update["loss"]
        super().aggregate(server, updates)

import torch

import fedscale as fs


class Prototypes(fs.Algorithm):
    """Clients keep their models and share only the mean features of each class."""

    personalized = True

    def broadcast(self, server, client_id):
        return {"means": server.state.get("means", {})}

    def client_update(self, client, message):
        model, means = self.eval_model(client, message), message["means"]

        def loss(model, x, y):
            z, outputs = fs.features(model, x)
            target = torch.stack(
                [means.get(label, own) for label, own in zip(y.tolist(), z.detach())]  # noqa: B905
            )
            return client.loss(outputs, y) + (z - target).square().mean()

        client.train(model, loss)
        client.state["model"] = model.state_dict()
        with torch.no_grad():
            z, y = map(torch.cat, zip(*((fs.features(model, x)[0], y) for x, y in client.loader())))  # noqa: B905
        return {"means": {label: z[y == label].mean(0) for label in y.unique().tolist()}}

    def aggregate(self, server, updates):
        sent = [update["means"] for update in updates]
        for label in {label for means in sent for label in means}:
            rows = [means[label] for means in sent if label in means]
            server.state.setdefault("means", {})[label] = torch.stack(rows).mean(0)

    def eval_model(self, client, message):
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        return client.model

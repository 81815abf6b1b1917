import random

import fedscale as fs


class Choosy(fs.Algorithm):
    """Listen to three random neighbours, and average with the one that fits best."""

    protocol = "gossip"  # start from dpsgd's settings
    preset = {"graph.name": "complete"}  # further defaults, which need a protocol  # noqa: RUF012
    needs = {"gossip"}  # refuse other protocols  # noqa: RUF012

    def select(self, server, candidates):
        return random.sample(candidates, min(3, len(candidates)))

    def aggregate(self, server, updates):
        node = server.client
        x, y = next(iter(node.loader(64)))

        def loss(update):
            return node.loss(node.predict(server.model, x, update["model"]), y).item()

        super().aggregate(server, [updates[0], *sorted(updates[1:], key=loss)[:1]])

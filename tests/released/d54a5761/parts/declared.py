"""Algorithms that use their own declarations, and the public names imported one by one."""

from fedscale import Algorithm, average, output_layer


class Twice(Algorithm):
    protocol = "server"
    exchanges = 2

    def client_update(self, client, message):
        client.log("last", client.exchange == self.exchanges - 1)
        return super().client_update(client, message)


class Imported(Algorithm):
    def aggregate(self, server, updates):
        server.state["bias"] = output_layer(server.model).bias.detach().clone()
        server.model.load_state_dict(average(update["model"] for update in updates))

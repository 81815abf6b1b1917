import fedscale as fs


class Mine(fs.Algorithm):
    protocol = "gossip"
    beta: float = 0.9

    def aggregate(self, server, updates):  # In gossip, each node is its own server.
        super().aggregate(server, updates)
        for name, weight in server.model.state_dict().items():
            step = weight - server.state.get(name, weight)
            server.state[name] = weight.clone()
            weight += self.beta * step

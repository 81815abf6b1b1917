import fedscale as fs


class Prox(fs.Local):
    """FedProx: gradients pull back to where the round began, g + mu (p - w)."""

    mu: float = 0.01

    def train(self, me):
        return me.fit(me.trained, lambda g, p, w: g + self.mu * (p - w), w=me.trained).params

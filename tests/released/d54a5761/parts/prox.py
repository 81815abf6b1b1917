import fedscale as fs


class Prox(fs.Local):
    """FedProx: pull towards the received model w with the gradient g + mu (p - w)."""

    cohort_aware = True
    mu: float = 0.01

    def train(self, clients):
        def correct(g, p, w):
            return g + self.mu * (p - w)

        return clients.fit(correct=correct, w=clients.trained).params

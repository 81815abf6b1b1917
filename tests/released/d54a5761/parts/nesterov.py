import fedscale as fs


class Nesterov(fs.ServerOptimizer):
    """Nesterov momentum on the server."""

    beta: float = 0.9

    def init(self, params):
        return (0 * params).under("m")

    def update(self, params, delta, state, round):
        m = self.beta * state.inside("m") + delta
        return params + self.lr * (delta + self.beta * m), m.under("m")

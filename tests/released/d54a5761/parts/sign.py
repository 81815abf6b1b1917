import fedscale as fs


class Sign(fs.Optimizer):
    """signSGD with momentum."""

    cohort_aware = True
    beta: float = 0.9

    def init(self, params, clients=None):
        return fs.Payload({name: 0 * value for name, value in params.items()})

    def update(self, params, grads, moments, rates, step):
        for name, value in params.items():
            moments[name].mul_(self.beta).add_(grads[name], alpha=1 - self.beta)
            value.sub_(moments[name].sign(), alpha=rates[name])

import fedscale as fs


class Fair(fs.Merge):
    """Clients that the model serves badly count more, as in q-FFL."""

    q: float = 1.0

    def merge(self, near):
        return near.mean(by=near.loss**self.q)

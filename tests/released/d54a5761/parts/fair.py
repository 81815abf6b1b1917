import fedscale as fs


class Fair(fs.Merge):
    """Give more weight to clients with a high loss, as in q-FFL."""

    cohort_aware = True
    q: float = 1.0

    def merge(self, neighbourhood):
        return neighbourhood.mean(by=neighbourhood.loss**self.q)

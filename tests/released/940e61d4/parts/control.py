import fedscale as fs


class Control(fs.Local):
    """SCAFFOLD; in gossip it is gradient tracking."""

    cohort_aware = True

    def initial(self, clients):
        zero = 0 * clients.trained
        return zero.under("kept.own") | zero.under("sent.c")

    def train(self, clients):
        own, c = clients.payload.inside("kept.own"), clients.payload.inside("sent.c")
        fit = clients.fit(clients.trained, lambda g, p, own, c: g - own + c, own=own, c=c)
        change = fit.mean_gradient - c
        c = c + change * clients.participation_weight
        return fit.params | (own + change).under("kept.own") | c.under("sent.c")

import fedscale as fs


class Control(fs.Local):
    """SCAFFOLD; in gossip it is gradient tracking."""

    def initial(self, me):
        zero = 0 * me.trained
        return zero.under("kept.own") | zero.under("sent.c")

    def train(self, me):
        own, c = me.payload.inside("kept.own"), me.payload.inside("sent.c")
        fit = me.fit(me.trained, lambda g, p, own, c: g - own + c, own=own, c=c)
        change = fit.mean_gradient - c
        sent = c + change * me.participation_weight
        return fit.params | (own + change).under("kept.own") | sent.under("sent.c")

import fedscale as fs


class Rep(fs.Local):
    """Each client keeps a head of its own; with merge.head=local."""

    def train(self, me):
        head = me.fit(me.trained.only("head")).params
        return head | me.fit(fixed=head).params

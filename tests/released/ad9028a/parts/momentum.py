import fedscale as fs


class ServerMomentum(fs.Local):
    """FedAvgM: the server's model moves on with a heavy ball; every client keeps a copy of it."""

    beta: float = 0.9

    def initial(self, me):
        return (0 * me.trained).under("kept.ball")

    def receive(self, near, merged):
        before = near.before.only(*merged.trained)  # a head may stay at home
        ball = self.beta * near.payload.inside("kept.ball").only(*before)
        ball = ball + (merged.trained - before)
        return (before + ball) | ball.under("kept.ball")

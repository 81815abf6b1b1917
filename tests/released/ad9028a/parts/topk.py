import torch

import fedscale as fs


class TopK(fs.Local):
    """Send the largest changes; what is left out is added to the next ones."""

    share: float = 0.1

    def initial(self, me):
        return (0 * me.trained).under("kept.left")

    def train(self, me):
        change = me.fit().params - me.trained + me.payload.inside("kept.left")
        sent = fs.Payload({name: self.largest(value) for name, value in change.items()})
        return (me.trained + sent) | (change - sent).under("kept.left")

    def largest(self, change):
        flat = change.abs().flatten(1)
        least = flat.topk(max(1, round(self.share * flat.shape[1])), dim=1).values[:, -1]
        return change * (change.abs() >= least.view(-1, *[1] * (change.ndim - 1)))

    def message_bytes(self, name, values):
        count = values[0].numel()  # a number of 4 bytes and its place, 4 more
        return 8 * torch.full((len(values),), max(1, round(self.share * count))).numpy()

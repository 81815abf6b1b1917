import torch.nn.functional as F

import fedscale as fs


class Several(fs.Task):
    """Yes or no for each label, and the F1 of each sample."""

    takes = "several"
    measures: str = "f1"

    def losses(self, outputs, labels):
        return F.binary_cross_entropy_with_logits(outputs, labels, reduction="none").mean(-1)

    def scores(self, outputs, labels):
        said, there = outputs > 0, labels > 0
        right, all_of_both = (said & there).sum(-1), said.sum(-1) + there.sum(-1)
        return (2 * right + (all_of_both == 0)) / all_of_both.clamp(min=1)

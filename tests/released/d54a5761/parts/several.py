import torch.nn.functional as F

import fedscale as fs


class Several(fs.Task):
    """Binary cross-entropy per label, scored by per-sample F1 in the column f1_mean."""

    target_type = "multilabel"
    measures: str = "f1"

    def losses(self, outputs, labels):
        return F.binary_cross_entropy_with_logits(outputs, labels, reduction="none").mean(-1)

    def scores(self, outputs, labels):
        predicted, actual = outputs > 0, labels > 0
        hits, total = (predicted & actual).sum(-1), predicted.sum(-1) + actual.sum(-1)
        return (2 * hits + (total == 0)) / total.clamp(min=1)

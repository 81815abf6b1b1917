import torch.nn.functional as F

import fedscale as fs


class Smooth(fs.Classification):
    """Cross-entropy with label smoothing."""

    share: float = 0.1

    def losses(self, outputs, labels):
        return F.cross_entropy(
            outputs.movedim(-1, 1), labels, reduction="none", label_smoothing=self.share
        )

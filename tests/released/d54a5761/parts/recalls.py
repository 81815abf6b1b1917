import fedscale as fs


class Recalls(fs.Metric):
    """Recall of the first two classes."""

    columns = ("recall_0", "recall_1")

    def measure(self, labels, logits):
        predicted = logits.argmax(1)
        return {f"recall_{k}": (predicted[labels == k] == k).mean() for k in (0, 1)}

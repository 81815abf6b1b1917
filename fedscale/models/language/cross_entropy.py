"""The backward pass of the cross-entropy over a large vocabulary, without temporary tensors."""

from __future__ import annotations

from torch import Tensor


def backpropagate_cross_entropy(logits: Tensor, labels: Tensor, weights: Tensor) -> Tensor:
    """Backpropagate the weighted sum of the tokens' cross-entropies; return the unweighted losses.

    `logits` (tokens, vocabulary) is overwritten with its gradient, softmax − one-hot. Autograd
    would allocate three more tensors of this size.
    """
    values = logits.detach()
    labels = labels[:, None]
    weights = weights[:, None]
    values.sub_(values.amax(1, keepdim=True))  # so that exp cannot overflow
    label_logits = values.gather(1, labels)
    sums = values.exp_().sum(1, keepdim=True)
    values.mul_(weights / sums)  # the weighted softmax
    values.scatter_add_(1, labels, -weights)  # minus the weighted one-hot labels
    logits.backward(values)
    # The cross-entropy is log(sum(exp(logits))) minus the label's logit.
    return (sums.log() - label_logits)[:, 0]

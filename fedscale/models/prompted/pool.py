"""Select prompts from each client's pool by their cosine similarity to an image's query.

The query is the image's CLS feature without prompts. The functions take these arguments:

    query       (images, width), for the concatenated batches of all clients
    prompts     (clients, pool, width), each client's pool
    counts      each client's number of images
    allowed     (clients, pool), which prompts may be selected; None allows all
    selected    the number of prompts per image
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.models.prompted.padding import padded_indices


def select_prompts(
    query: Tensor, prompts: Tensor, counts: Sequence[int], allowed: Tensor | None, selected: int
) -> tuple[Tensor, Tensor]:
    """Return each image's prompts (images, selected, width), and the sum of their similarities."""
    owners, similarities, index = _nearest(query, prompts, counts, allowed, selected)
    return prompts[owners[:, None], index], similarities.sum(1)


def majority_vote(
    query: Tensor, prompts: Tensor, counts: Sequence[int], allowed: Tensor | None, selected: int
) -> Tensor:
    """Return a mask (clients, pool) of the prompts that the most images of each client select.

    The lower index wins a tie.
    """
    owners, _, index = _nearest(query, prompts, counts, allowed, selected)
    # `votes[client, prompt]` counts the client's images that have selected the prompt.
    votes = index.new_zeros(prompts.shape[:2])
    votes.index_put_((owners[:, None], index), index.new_ones(()), accumulate=True)
    winners = votes.argsort(dim=1, descending=True, stable=True)[:, :selected]
    return torch.zeros_like(votes, dtype=torch.bool).scatter_(1, winners, value=True)


def _nearest(
    query: Tensor, prompts: Tensor, counts: Sequence[int], allowed: Tensor | None, selected: int
) -> tuple[Tensor, Tensor, Tensor]:
    """Find the prompts in each image's pool that are most similar to its query.

    Returns:
        Each image's client (images,), and the similarities and the pool indices of its nearest
        prompts, both (images, selected).
    """
    owners = padded_indices(tuple(counts), max(counts), prompts.device).owners
    keys = F.normalize(prompts, dim=-1)[owners]  # (images, pool, width)
    cosine = torch.einsum("bd,bnd->bn", F.normalize(query.float(), dim=-1), keys)
    if allowed is not None:
        cosine = cosine.masked_fill(~allowed[owners], -torch.inf)
    similarities, index = cosine.topk(min(selected, prompts.shape[1]), dim=1)
    return owners, similarities, index

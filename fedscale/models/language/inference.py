"""Language models in use: texts in place of tokens, and texts that they write."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.data.custom.table import BadData
from fedscale.data.custom.texts import Texts
from fedscale.models.language import library, tokenization
from fedscale.models.specs import Source


def tokens(source: Source, texts: Sequence[str], length: int) -> np.ndarray:
    """Return texts as a model is given them, (N, T): cut off after `length` tokens."""
    tokenizer = library.tokenizer(source)
    found = tokenization.made(Texts.of(texts), tokenizer, marked=not source.causal)
    marks = {*tokenizer.all_special_ids}
    return tokenization.rows(found, length, tokenization.end_of(tokenizer), marks)


@torch.no_grad()
def written(source: Source, model: Any, prompts: Tensor | None, text: str, **how: Any) -> str:
    """Return a text and how a causal model goes on.

    Args:
        source: what is known of the model.
        model: as the library has it, with a client's weights.
        prompts: the client's, (n, d); None = it has none.
        text: the beginning; may be empty.
        how: as of `generate` of the library: max_new_tokens, do_sample, temperature, …

    Raises:
        BadData: the model reads fewer tokens than there would be.
    """
    tokenizer = library.tokenizer(source)
    ids = tokenizer(text, add_special_tokens=False)["input_ids"] or [tokenization.end_of(tokenizer)]
    new = how.setdefault("max_new_tokens", 50) or 0
    beside = 0 if prompts is None else len(prompts)
    if 0 < source.longest < beside + len(ids) + new:
        raise BadData(
            f"a text of {len(ids):,} tokens: with max_new_tokens={new} {source.name} reads "
            f"{max(0, source.longest - beside - new):,} at most"
        )
    head = model.get_output_embeddings()
    if isinstance(head, nn.Linear):
        head.__class__ = nn.Linear  # of `whole.Writer` it returns the logits of a sample in a row
    words = model.get_input_embeddings()(torch.tensor([ids], device=model.device))
    if prompts is not None:
        words = torch.cat([prompts.to(words)[None], words], 1)
    mask = torch.ones(words.shape[:2], dtype=torch.long, device=words.device)
    how = {"pad_token_id": tokenization.end_of(tokenizer), **how}
    found = model.generate(inputs_embeds=words, attention_mask=mask, **how)
    return text + str(tokenizer.decode(found[0], skip_special_tokens=True))

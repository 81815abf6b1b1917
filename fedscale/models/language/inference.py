"""Tokenization and text generation for trained language models."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.texts import Texts
from fedscale.models.language import library, tokenization
from fedscale.models.specs import LanguageModelSpec


def encode_texts(source: LanguageModelSpec, texts: Sequence[str], length: int) -> np.ndarray:
    """Tokenize N texts into a padded (N, T) array, truncating them to `length` tokens."""
    tokenizer = library.load_tokenizer(source)
    tokenized = tokenization.tokenize_texts(Texts.of(texts), tokenizer, marked=not source.causal)
    special_ids = {*tokenizer.all_special_ids}
    return tokenization.pad_and_truncate(
        tokenized, length, tokenization.separator_id(tokenizer), special_ids
    )


@torch.no_grad()
def generate_text(
    source: LanguageModelSpec, model: Any, prompts: Tensor | None, text: str, **how: Any
) -> str:
    """Return `text` followed by the continuation that a causal model generates.

    Args:
        source: the model's description.
        model: the `transformers` model with a client's weights.
        prompts: the client's prompts (n, d), or None.
        text: the text to continue; may be empty.
        how: arguments for `model.generate`, such as `max_new_tokens` or `temperature`.

    Raises:
        BadDataError: the prompts, text and continuation exceed the model's context length.
    """
    tokenizer = library.load_tokenizer(source)
    ids = tokenizer(text, add_special_tokens=False)["input_ids"] or [
        tokenization.separator_id(tokenizer)
    ]
    new = how.setdefault("max_new_tokens", 50) or 0
    n_prompts = 0 if prompts is None else len(prompts)
    if 0 < source.longest < n_prompts + len(ids) + new:
        raise BadDataError(
            f"the text has {len(ids):,} tokens, but with max_new_tokens={new} {source.name} "
            f"accepts at most {max(0, source.longest - n_prompts - new):,}; "
            "shorten the text or lower max_new_tokens"
        )
    head = model.get_output_embeddings()
    if isinstance(head, nn.Linear):
        head.__class__ = nn.Linear  # undo the flattening of logits that training uses
    embeddings = model.get_input_embeddings()(torch.tensor([ids], device=model.device))
    if prompts is not None:
        embeddings = torch.cat([prompts.to(embeddings)[None], embeddings], 1)
    mask = torch.ones(embeddings.shape[:2], dtype=torch.long, device=embeddings.device)
    how = {"pad_token_id": tokenization.separator_id(tokenizer), **how}
    generated = model.generate(inputs_embeds=embeddings, attention_mask=mask, **how)
    return text + str(tokenizer.decode(generated[0], skip_special_tokens=True))

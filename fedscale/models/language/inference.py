"""Tokenization and text generation for trained language models.

`source` describes the pretrained model: `causal` is False for an encoder, and `longest` is the
context length, or 0 if there is no limit. The argument `prompts` always holds soft prompts, the
trained embeddings that precede every input; a text to answer is a question. `how` holds the options
for the model's `generate`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.text.texts import Texts
from fedscale.models.language import library, tokenization
from fedscale.models.language.chat import ChatFormat
from fedscale.models.language.full import embed_with_prompts
from fedscale.models.pretrained.specs import LanguageModelSpec

GENERATION_BATCH = 16
"""Questions that are answered together, which limits the size of the key-value cache."""


def encode_texts(source: LanguageModelSpec, texts: Sequence[Any], length: int) -> np.ndarray:
    """Tokenize texts or sentence pairs into a padded array with at most `length` columns."""
    tokenizer = library.load_tokenizer(source)
    are_pairs = len(texts) > 0 and isinstance(texts[0], tuple | list)
    if are_pairs:
        if source.causal:
            raise BadDataError(
                "a causal language model takes single texts, not text pairs; pass a list of "
                "strings, or call model.chat to answer an instruction"
            )
        token_ids, _ = tokenization.encode_pairs(tokenizer, texts, length)
        return token_ids
    if source.causal:
        rows = [np.array(_text_ids(tokenizer, text), np.int64) for text in texts]
        tokenized = tokenization.concatenate_texts(rows)
    else:
        # `marked` adds an encoder's special tokens, such as [CLS] and [SEP].
        tokenized = tokenization.tokenize_texts(Texts.of(texts), tokenizer, marked=True)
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
        prompts: the client's soft prompts (prompts, width), or None.
        text: the text to continue; may be empty.
        how: arguments for `model.generate`, such as `max_new_tokens` or `temperature`.

    Raises:
        BadDataError: the prompts, text and continuation exceed the model's context length.
    """
    tokenizer = library.load_tokenizer(source)
    # An empty text starts from the token that separates texts in training.
    ids = _text_ids(tokenizer, text) or [tokenization.separator_id(tokenizer)]
    return text + _generate(source, model, prompts, [ids], how)[0]


def generate_answers(
    source: LanguageModelSpec,
    model: Any,
    prompts: Tensor | None,
    chat: ChatFormat,
    questions: Sequence[list[int]],
    **how: Any,
) -> list[str]:
    """Generate a response to each tokenized prompt in `questions`.

    Decoding is greedy by default; keyword arguments override the generation options.
    """
    how = {"do_sample": False, "repetition_penalty": 1.0, "eos_token_id": chat.stop_ids, **how}
    answers = []
    for rows in batch_slices(len(questions), GENERATION_BATCH):
        batch = questions[rows]
        answers += [text.strip() for text in _generate(source, model, prompts, batch, how)]
    return answers


def _text_ids(tokenizer: Any, text: str) -> list[int]:
    """Tokenize a causal model's input, with one BOS token if the tokenizer adds it."""
    ids = tokenizer(text, add_special_tokens=False)["input_ids"]
    bos = [*tokenization.bos_ids(tokenizer)]  # empty if the tokenizer adds no BOS token
    starts_with_bos = ids[:1] == bos
    return [*ids] if starts_with_bos else [*bos, *ids]


@torch.no_grad()
def _generate(
    source: LanguageModelSpec,
    model: Any,
    prompts: Tensor | None,
    batch: Sequence[list[int]],
    options: dict[str, Any],
) -> list[str]:
    """Return the continuation of each token sequence in `batch`, after the soft `prompts`."""
    tokenizer = library.load_tokenizer(source)
    text_length = max(len(ids) for ids in batch)
    new_tokens = options.setdefault("max_new_tokens", 50) or 0  # The caller may have passed None.
    prompt_count = 0 if prompts is None else len(prompts)
    max_text_length = source.longest - prompt_count - new_tokens
    if source.longest > 0 and text_length > max_text_length:
        raise BadDataError(
            f"the text has {text_length:,} tokens, but with max_new_tokens={new_tokens} "
            f"{source.name} accepts at most {max(0, max_text_length):,}; "
            "shorten the text or lower max_new_tokens"
        )
    if prompts is None:
        prompts = model.get_input_embeddings().weight[:0]  # empty, with the right width and dtype
    tokens = [torch.tensor([ids], device=model.device) for ids in batch]
    # Each text gets the shape (soft prompts + tokens, width); the call needs a batch axis.
    embedded_texts = [embed_with_prompts(model, ids, prompts[None])[0] for ids in tokens]
    masks = [
        torch.ones(len(embedded), dtype=torch.long, device=model.device)
        for embedded in embedded_texts
    ]
    # With padding on the left, every sequence continues from the last position.
    embeddings = nn.utils.rnn.pad_sequence(embedded_texts, batch_first=True, padding_side="left")
    mask = nn.utils.rnn.pad_sequence(masks, batch_first=True, padding_side="left")
    options = {"pad_token_id": tokenization.separator_id(tokenizer), **options}
    # Given embeddings instead of token IDs, `generate` returns only the new tokens.
    generated = model.generate(inputs_embeds=embeddings, attention_mask=mask, **options)
    return [*tokenizer.batch_decode(generated, skip_special_tokens=True)]

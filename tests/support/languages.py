"""Saves tiny random language models with a word-level tokenizer in Hugging Face format."""

from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers, processors

WORDS = [f"{a}{b}" for a in "bdfghklmnprst" for b in ("a", "e", "i", "o")]
MARKS = ["[UNK]", "[CLS]", "[SEP]", "[END]"]


def tokenizer(causal: bool) -> transformers.PreTrainedTokenizerFast:
    """Every word is a token; an encoder's texts begin with [CLS] and end with [SEP]."""
    vocabulary = {word: number for number, word in enumerate([*MARKS, *WORDS])}
    backend = Tokenizer(models.WordLevel(vocabulary, "[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    if causal:
        return transformers.PreTrainedTokenizerFast(
            tokenizer_object=backend, unk_token="[UNK]", eos_token="[END]"
        )
    pairs = [("[CLS]", 1), ("[SEP]", 2)]
    backend.post_processor = processors.TemplateProcessing("[CLS] $A [SEP]", special_tokens=pairs)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, unk_token="[UNK]", cls_token="[CLS]", sep_token="[SEP]"
    )


def write(folder: Path, causal: bool, **settings: int) -> transformers.PreTrainedModel:
    """Write a GPT-2 or a BERT of two layers and width 16; return it."""
    torch.manual_seed(0)
    size = len(MARKS) + len(WORDS)
    if causal:
        config = transformers.GPT2Config(
            vocab_size=size, n_positions=64, n_embd=16, n_layer=2, n_head=2,
            bos_token_id=3, eos_token_id=3, initializer_range=0.3, **settings,
        )  # fmt: skip
        model = transformers.GPT2LMHeadModel(config)
    else:
        config = transformers.BertConfig(
            vocab_size=size, max_position_embeddings=64, hidden_size=16, num_hidden_layers=2,
            num_attention_heads=2, intermediate_size=32, initializer_range=0.3, **settings,
        )  # fmt: skip
        model = transformers.BertModel(config)
    model.save_pretrained(folder)
    tokenizer(causal).save_pretrained(folder)
    return model.eval()

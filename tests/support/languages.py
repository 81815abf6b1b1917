"""Saves tiny random language models with a word-level tokenizer in Hugging Face format."""

from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers, processors

WORDS = [f"{a}{b}" for a in "bdfghklmnprst" for b in ("a", "e", "i", "o")]
MARKS = ["[UNK]", "[CLS]", "[SEP]", "[END]"]
CHAT_TEMPLATE = (
    "{% for m in messages %}{{ 'ta' if m.role == 'assistant' else 'to' }} {{ m.content }} [END] "
    "{% endfor %}{% if add_generation_prompt %}ta {% endif %}"
)
"""Begins the assistant's turns with the word `ta` and all others with `to`."""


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
    backend.post_processor = processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=pairs
    )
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


def write_architecture(folder: Path, kind: str, **settings) -> str:
    """Write a sharded model with a padded vocabulary and no dropout; return its `backbone.name`.

    A causal model's tokenizer adds [CLS] as its BOS token and has `CHAT_TEMPLATE`.
    """
    causal = kind not in ("bert", "electra", "deberta-v2")
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "head_dim": 8}
    sizes |= {"intermediate_size": 24, "num_key_value_heads": 2, "max_position_embeddings": 64}
    sizes |= {"vocab_size": 64, "bos_token_id": 1, "eos_token_id": 3, "initializer_range": 0.3}
    config = transformers.AutoConfig.for_model(kind, **sizes | settings)
    config.update({k: 0.0 for k, v in config.to_dict().items() if "drop" in k and v})
    torch.manual_seed(0)
    auto = transformers.AutoModelForCausalLM if causal else transformers.AutoModel
    auto.from_config(config).save_pretrained(folder, max_shard_size="12KB")
    words = tokenizer(causal)
    if causal:
        words.bos_token, words.chat_template = "[CLS]", CHAT_TEMPLATE
        bos = processors.TemplateProcessing("[CLS] $A", special_tokens=[("[CLS]", 1)])
        words.backend_tokenizer.post_processor = bos
    if kind == "qwen2":  # AutoTokenizer always gives this architecture a byte-level tokenizer.
        letters = {letter: n for n, letter in enumerate("abcdefghijklmnopqrstuvwxyzĠ")}
        words = transformers.Qwen2Tokenizer(vocab=letters, merges=[], chat_template=CHAT_TEMPLATE)
    words.save_pretrained(folder)
    return f"hf:{folder}"

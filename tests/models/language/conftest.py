"""Tiny models and instruction data for the fine-tuning tests."""

import json
from functools import cache

import numpy as np
import pytest

import fedscale as fs
from tests.support import languages

ARCHITECTURES = {
    "gemma2": {"final_logit_softcapping": 2.0},
    "electra": {"embedding_size": 8},
    "deberta-v2": {"relative_attention": True, "share_att_key": True, "pos_att_type": ["c2p"]},
}


@pytest.fixture(scope="session")
def examples():
    """Dolly-style rows with responses of 1 to 7 words; the last 8 are the test set."""
    rng = np.random.default_rng(0)
    return [
        {
            "instruction": " ".join(rng.choice(languages.WORDS, 3 + n % 3)),
            "context": "ba be" * (n % 2),
            "response": " ".join(rng.choice(languages.WORDS[:4], 1 + n % 7)),
            "label": n % 2,
            "client": n // 2 % 2,
            "split": "train" if n < 24 else "test",
        }
        for n in range(32)
    ]


@pytest.fixture(scope="session")
def configure(tmp_path_factory, examples):
    """Returns a function that configures one round of LoRA for an architecture."""
    folder = tmp_path_factory.mktemp("tuning")
    (folder / "data.jsonl").write_text("\n".join(map(json.dumps, examples)))

    @cache
    def model(kind):
        return languages.write_architecture(folder / kind, kind, **ARCHITECTURES.get(kind, {}))

    def build(kind="llama", overrides=None, method="fedavg"):
        settings = {"backbone.name": model(kind), "backbone.train": "lora", "backbone.length": 48}
        settings |= {"data.name": str(folder / "data.jsonl"), "data.partition": "natural"}
        settings |= {"data.clients": 2, "regime.participation": 1, "local.batch_size": 6}
        settings |= {"rounds": 1, "precision": "float32", "cpus_per_worker": 1}
        return fs.preset(method, **settings | (overrides or {}))

    return build

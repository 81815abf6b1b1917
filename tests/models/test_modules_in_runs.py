"""With full batches, an algorithm on ordinary modules equals the batched FedAvg for each model."""

import pytest

from tests.local.test_clients import MODELS, configure
from tests.support.modules import assert_algorithm_matches_fedavg

TIMM = {"backbone": "timm:test_resnet", "backbone.weights": "random"}
CASES = MODELS | {
    "cached_features": TIMM | {"backbone.train": "head"},
    "lora_residuals": MODELS["lora"] | {"merge.name": "products"},
    "prompt_pool": {"backbone": "nano", "prompts.name": "pool"},
}


@pytest.mark.slow_except("mlp", "head")
@pytest.mark.parametrize("case", CASES)
def test_the_default_algorithm_equals_fedavg(case, small_transformers):
    assert_algorithm_matches_fedavg(configure(**CASES[case]))

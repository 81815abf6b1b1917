"""Single-client language models, compared with the batched learners."""

import pytest

from tests.local.test_clients import assert_members_follow_the_model
from tests.support.fake_gpu import simulated_gpu
from tests.support.modules import assert_algorithm_matches_fedavg, assert_module_matches_learner

ENCODER = {"data.text": "response"}
CASES = {
    "lora": ("llama", {"lora.alpha": 16, "backbone.gradient_checkpointing": True}),
    "transposed": ("gpt2", {"lora.freeze_a": True}),
    "tied": ("gpt2", {"backbone.train": "all"}),
    "prompts": ("gemma2", {"backbone.train": "prompts"}),
    "encoder_lora": ("bert", ENCODER),
    "encoder_all": ("bert", ENCODER | {"backbone.train": "all"}),
    "encoder_head": ("bert", ENCODER | {"backbone.train": "head"}),
    "encoder_prompts": ("bert", ENCODER | {"backbone.train": "prompts"}),
    "lstm": ("llama", ENCODER | {"backbone.name": "lstm", "backbone.train": "all"}),
}


@pytest.mark.slow_except("lora")
@pytest.mark.parametrize("case", CASES)
def test_modules_match_the_learner(configure, case):
    assert_module_matches_learner(configure(*CASES[case]))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["lora", "tied"])
def test_modules_match_the_learner_in_bfloat16(configure, case):
    assert_module_matches_learner(configure(*CASES[case]), "bfloat16")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["lora", "tied", "prompts"])
def test_modules_match_the_learner_on_a_gpu(configure, case):
    config = configure(*CASES[case])
    with simulated_gpu():
        assert_module_matches_learner(config, device="cuda")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["lora", "prompts", "encoder_all", "lstm"])
def test_the_members_of_hook_arguments_follow_the_model(configure, case):
    assert_members_follow_the_model(configure(*CASES[case]))


@pytest.mark.slow_except("lora")
@pytest.mark.parametrize(
    "case", ["lora", "tied", "prompts", "encoder_lora", "encoder_head", "lstm"]
)
def test_the_default_algorithm_equals_fedavg(configure, case):
    assert_algorithm_matches_fedavg(configure(*CASES[case]))

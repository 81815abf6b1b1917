"""The general prompt implementation matches the optimized one and supports options models."""

import numpy as np
import pytest
import torch
from timm.models.beit import Beit
from timm.models.eva import Eva
from timm.models.vision_transformer import VisionTransformer
from timm.models.vision_transformer_relpos import VisionTransformerRelPos

from fedscale.models.pretrained import sizes, weights
from fedscale.models.pretrained.registry import UnknownModelError, find
from fedscale.models.pretrained.sizes import BackboneSpec
from fedscale.models.prompted.dispatch import with_prompts
from fedscale.models.prompted.fast import FastPrompted, preprocess_images
from fedscale.models.prompted.general import SlowPrompted
from fedscale.models.prompted.learner import PromptLearner

HALF = (0.5, 0.5, 0.5)
SPEC = BackboneSpec("tiny", 16, 4, 24, HALF, HALF)
SIZE = {"img_size": 16, "patch_size": 4, "embed_dim": 24, "depth": 3, "num_heads": 3}


def make_vit(**options):
    torch.manual_seed(0)
    module = VisionTransformer(**SIZE, num_classes=0, **options).eval()
    with torch.no_grad():
        for value in module.parameters():
            value.add_(0.1 * torch.randn_like(value))
    return module


def results(model):
    learner = PromptLearner(model)
    images = np.random.default_rng(0).integers(0, 256, (7, 16, 16, 3)).astype(np.uint8)
    payload = learner.initial([0, 1], count=3, patch=4, num_classes=5, init="per_client", seed=0)
    payload["head.weight"] = torch.randn(2, 5, 24, generator=torch.Generator().manual_seed(1))
    inputs, labels = learner.inputs(images), torch.arange(7) % 5
    grads, losses = learner.gradients(payload, inputs, labels, [3, 4])
    correct, mean = learner.evaluate(payload, inputs, labels)
    return [*grads.values(), losses, correct.float(), mean]


FAST_VARIANTS = [
    {},
    {"reg_tokens": 2, "init_values": 0.5, "no_embed_class": True},
    {"pre_norm": True, "act_layer": "quick_gelu"},
]


@pytest.mark.slow_except("options0")
@pytest.mark.parametrize("options", FAST_VARIANTS)
def test_both_implementations_give_the_same_gradients(options):
    fast = results(with_prompts(make_vit(**options), SPEC, "float32", "cpu"))
    slow = results(SlowPrompted(make_vit(**options), SPEC, precision="float32", device="cpu"))
    assert isinstance(with_prompts(make_vit(**options), SPEC, "float32", "cpu"), FastPrompted)
    for one, other in zip(fast, slow, strict=True):
        torch.testing.assert_close(one, other, atol=2e-5, rtol=2e-4)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_unsupported_blocks_use_the_general_implementation(precision):
    for options in ({"qk_norm": True}, {"class_token": False, "global_pool": "avg"}):
        model = with_prompts(make_vit(**options), SPEC, precision, "cpu")
        assert isinstance(model, SlowPrompted)
        assert "slower general implementation" in model.notes[0]
        grads = results(model)[0]
        assert grads.isfinite().all() and (grads.abs().sum((1, 2)) > 0).all()
        if precision == "float32":
            images = np.random.default_rng(0).integers(0, 256, (4, 16, 16, 3)).astype(np.uint8)
            x = (torch.tensor(images).permute(0, 3, 1, 2) / 255 - 0.5) / 0.5
            features = model.features(model.tokens(images))
            torch.testing.assert_close(features, make_vit(**options)(x), atol=1e-5, rtol=1e-4)


OTHER_MODELS = {
    "EVA": lambda: Eva(**SIZE, num_classes=0, use_rot_pos_emb=True, ref_feat_shape=(4, 4)),
    "EVA, mixed": lambda: Eva(
        **SIZE, num_classes=0, use_rot_pos_emb=True, rope_type="mixed", num_reg_tokens=2
    ),
    "BEiT": lambda: Beit(**SIZE, num_classes=0, use_abs_pos_emb=False, use_rel_pos_bias=True),
    "BEiT, shared": lambda: Beit(**SIZE, num_classes=0, use_shared_rel_pos_bias=True),
    "relative": lambda: VisionTransformerRelPos(**SIZE, num_classes=0, class_token=True),
    "SigLIP": lambda: VisionTransformer(
        **SIZE, num_classes=0, class_token=False, global_pool="map"
    ),
}


@pytest.mark.parametrize("kind", OTHER_MODELS)
def test_prompts_work_with_other_transformers(kind):
    torch.manual_seed(0)
    module = OTHER_MODELS[kind]().eval()
    with torch.no_grad():
        for value in module.parameters():
            value.add_(0.3 * torch.randn_like(value))
    images = np.random.default_rng(0).integers(0, 256, (3, 16, 16, 3)).astype(np.uint8)
    x = (torch.tensor(images).permute(0, 3, 1, 2) / 255 - 0.5) / 0.5
    expected = module(x)
    model = with_prompts(module, SPEC, "float32", "cpu")
    tokens = model.tokens(images)
    torch.testing.assert_close(model.features(tokens), expected, atol=1e-5, rtol=1e-4)
    prompts = torch.randn(1, 2, 24).requires_grad_()
    features = model.features(tokens, prompts, [3])
    (grads,) = torch.autograd.grad(features.square().sum(), prompts)
    assert (grads.abs().sum(2) > 0).all()
    assert (features - expected).abs().max() > 1e-3
    torch.testing.assert_close(model.features(tokens, prompts.flip(1), [3]), features)


def test_rotary_embeddings_skip_prompts():
    """EVA treats prompts like CLS, which it does not rotate."""
    module, prompts = OTHER_MODELS["EVA"]().eval(), torch.randn(1, 2, 24)
    images = np.random.default_rng(0).integers(0, 256, (1, 16, 16, 3)).astype(np.uint8)
    model = with_prompts(module, SPEC, "float32", "cpu")
    features = model.features(model.tokens(images), prompts, [1])
    x, rope = module._pos_embed(
        module.patch_embed(preprocess_images(images, SPEC, torch.device("cpu")))
    )
    x = torch.cat([x[:, :1], prompts, x[:, 1:]], 1)
    for block in module.blocks:
        block.attn.num_prefix_tokens = 3
        x = block(x, rope=rope)
    left = module.norm(torch.cat([x[:, :1], x[:, 3:]], 1))
    torch.testing.assert_close(features, module.forward_head(left, pre_logits=True))


@pytest.mark.slow
def test_eva_weights_round_trip_through_arrays():
    network = find("timm:eva02_tiny_patch14_224")
    module = weights.build_random(network)
    again = weights.build_frozen(network, weights.to_arrays(module), 28)
    sizes.resize_position_embeddings(module, 28, None)
    x = torch.rand(1, 3, 28, 28)
    torch.testing.assert_close(again(x), module(x))


@pytest.mark.slow
def test_windowed_attention_rejects_prompts():
    network = find("timm:swin_tiny_patch4_window7_224")
    with pytest.raises(UnknownModelError, match="needs a transformer with global attention"):
        sizes.backbone_spec(network)


@pytest.mark.parametrize("implementation", [FastPrompted, SlowPrompted])
def test_features_do_not_keep_all_tokens_in_memory(implementation):
    model = implementation(make_vit(), SPEC, precision="float32", device="cpu")
    features = model.features(model.tokens(np.zeros((4, 16, 16, 3), np.uint8)))
    assert features.untyped_storage().nbytes() == features.nbytes

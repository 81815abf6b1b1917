"""Prompts before transformers by their own modules: the same as the fast way, and more kinds."""

import numpy as np
import pytest
import torch
from timm.models.beit import Beit
from timm.models.eva import Eva
from timm.models.vision_transformer import VisionTransformer
from timm.models.vision_transformer_relpos import VisionTransformerRelPos

from fedscale.models import sizes, weights
from fedscale.models.prompted.dispatch import with_prompts
from fedscale.models.prompted.fast import FastPrompted, scaled
from fedscale.models.prompted.general import SlowPrompted
from fedscale.models.prompted.learner import PromptLearner
from fedscale.models.registry import Unknown, find
from fedscale.models.sizes import BackboneSpec

HALF = (0.5, 0.5, 0.5)
SPEC = BackboneSpec("tiny", 16, 4, 24, HALF, HALF)
SIZE = {"img_size": 16, "patch_size": 4, "embed_dim": 24, "depth": 3, "num_heads": 3}


def made(**more):
    torch.manual_seed(0)
    module = VisionTransformer(**SIZE, num_classes=0, **more).eval()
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
    right, mean = learner.evaluate(payload, inputs, labels)
    return [*grads.values(), losses, right.float(), mean]


KNOWN = [
    {},
    {"reg_tokens": 2, "init_values": 0.5, "no_embed_class": True},
    {"pre_norm": True, "act_layer": "quick_gelu"},
]


@pytest.mark.parametrize("more", KNOWN)
def test_both_ways_have_the_same_gradients(more):
    fast = results(with_prompts(made(**more), SPEC, "float32", "cpu"))
    slow = results(SlowPrompted(made(**more), SPEC, precision="float32", device="cpu"))
    assert isinstance(with_prompts(made(**more), SPEC, "float32", "cpu"), FastPrompted)
    for one, other in zip(fast, slow, strict=True):
        torch.testing.assert_close(one, other, atol=2e-5, rtol=2e-4)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_other_blocks_are_computed_by_their_own_modules(precision):
    for more in ({"qk_norm": True}, {"class_token": False, "global_pool": "avg"}):
        model = with_prompts(made(**more), SPEC, precision, "cpu")
        assert isinstance(model, SlowPrompted)
        assert "by its own modules, which is slower" in model.notes[0]
        grads = results(model)[0]
        assert grads.isfinite().all() and (grads.abs().sum((1, 2)) > 0).all()
        if precision == "float32":
            images = np.random.default_rng(0).integers(0, 256, (4, 16, 16, 3)).astype(np.uint8)
            x = (torch.tensor(images).permute(0, 3, 1, 2) / 255 - 0.5) / 0.5
            found = model.features(model.tokens(images))
            torch.testing.assert_close(found, made(**more)(x), atol=1e-5, rtol=1e-4)


OTHERS = {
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


@pytest.mark.parametrize("kind", OTHERS)
def test_prompts_join_other_transformers(kind):
    torch.manual_seed(0)
    module = OTHERS[kind]().eval()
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
    found = model.features(tokens, prompts, [3])
    (grads,) = torch.autograd.grad(found.square().sum(), prompts)
    assert (grads.abs().sum(2) > 0).all()
    assert (found - expected).abs().max() > 1e-3
    torch.testing.assert_close(model.features(tokens, prompts.flip(1), [3]), found)


def test_prompts_are_not_turned_as_patches_are():
    """As if they were further tokens like CLS, which EVA leaves as they are."""
    module, prompts = OTHERS["EVA"]().eval(), torch.randn(1, 2, 24)
    images = np.random.default_rng(0).integers(0, 256, (1, 16, 16, 3)).astype(np.uint8)
    model = with_prompts(module, SPEC, "float32", "cpu")
    found = model.features(model.tokens(images), prompts, [1])
    x, rope = module._pos_embed(module.patch_embed(scaled(images, SPEC, torch.device("cpu"))))
    x = torch.cat([x[:, :1], prompts, x[:, 1:]], 1)
    for block in module.blocks:
        block.attn.num_prefix_tokens = 3
        x = block(x, rope=rope)
    left = module.norm(torch.cat([x[:, :1], x[:, 3:]], 1))
    torch.testing.assert_close(found, module.forward_head(left, pre_logits=True))


def test_weights_of_other_transformers_travel_as_arrays():
    network = find("timm:eva02_tiny_patch14_224")
    module = weights.drawn(network)
    again = weights.frozen(network, weights.arrays(module), 28)
    sizes.resize(module, 28, None)
    x = torch.rand(1, 3, 28, 28)
    torch.testing.assert_close(again(x), module(x))


def test_windows_take_no_prompts():
    network = find("timm:swin_tiny_patch4_window7_224")
    with pytest.raises(Unknown, match="looks at all patches as one sequence"):
        sizes.spec(network)

"""The optimized prompt-tuning implementation, compared with timm and autograd."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import timm
import torch
from timm.layers import Mlp, SwiGLUPacked
from timm.models.convit import ConVit
from timm.models.vision_transformer import ParallelScalingBlock, ResPostBlock, VisionTransformer
from torch import nn

from fedscale.models.base import FROZEN_BACKBONES, Nano
from fedscale.models.prompted import fast, frozen
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.layers import UnsupportedLayerError

SPEC = Nano().spec
SMALL = {"img_size": 32, "patch_size": 8, "embed_dim": 24, "depth": 3, "num_heads": 3}


def vit(seed=0, **options):
    """Build a small timm ViT with perturbed norms, biases and scales."""
    torch.manual_seed(seed)
    module = VisionTransformer(**{**SMALL, "num_classes": 0, **options})
    for p in module.parameters():
        p.data += 0.1 * torch.randn_like(p)
    return module.eval().requires_grad_(False)


def images(count, seed=0):
    return np.random.default_rng(seed).integers(0, 256, (count, 32, 32, 3), dtype=np.uint8)


def pixels(batch):
    return (torch.from_numpy(batch).permute(0, 3, 1, 2).float() / 255 - 0.5) / 0.5


def plain(module, x, prompts=None):
    """timm's forward, statement by statement, with prompts (B, n, d) after the CLS token."""
    x = module._pos_embed(module.patch_embed(x))
    if prompts is not None:
        x = torch.cat([x[:, :1], prompts, x[:, 1:]], 1)
    return module.norm(module.blocks(module.norm_pre(x)))[:, 0]


def assert_close(a, b, tolerance=1e-5):
    assert float((a - b).norm() / b.norm()) < tolerance


ARCHITECTURES = {
    "plain": {},
    "one block": {"depth": 1},
    "layer scale": {"init_values": 0.1},
    "no qkv bias": {"qkv_bias": False},
    "no proj bias": {"proj_bias": False},
    "norm_pre": {"pre_norm": True},
    "quick gelu": {"act_layer": "quick_gelu", "pre_norm": True},
    "tanh gelu": {"act_layer": "gelu_tanh"},
    "norm eps": {"norm_layer": partial(nn.LayerNorm, eps=1e-3)},
    "norm without affine": {"norm_layer": partial(nn.LayerNorm, elementwise_affine=False)},
    "registers": {"reg_tokens": 2},
    "no class position": {"no_embed_class": True},
    "no position": {"pos_embed": "none"},
    "mlp ratio": {"mlp_ratio": 2},
    "dropout at training": {
        "drop_path_rate": 0.5,
        "attn_drop_rate": 0.5,
        "proj_drop_rate": 0.5,
        "pos_drop_rate": 0.5,
        "patch_drop_rate": 0.5,
    },
}


@pytest.fixture(params=ARCHITECTURES)
def module(request):
    return vit(**ARCHITECTURES[request.param])


@pytest.mark.slow_except("plain", "tanh gelu")
def test_unprompted_features_match_timm(module):
    batch = images(5)
    model = FastPrompted(module, SPEC)
    assert_close(model.features(model.tokens(batch)), module.forward_features(pixels(batch))[:, 0])


@pytest.mark.slow_except("plain", "tanh gelu")
def test_prompted_features_and_gradients_match_timm(module):
    batch, counts = images(9), [4, 1, 3, 1]
    model = FastPrompted(module, SPEC)
    prompt_values, seeds = torch.randn(4, 3, 24), torch.randn(9, 24)
    expected = prompt_values.clone().requires_grad_()
    out = plain(module, pixels(batch), expected.repeat_interleave(torch.tensor(counts), 0))
    (target,) = torch.autograd.grad((out * seeds).sum(), expected)
    for projected in (False, True):
        candidate = prompt_values.clone().requires_grad_()
        tokens = model.tokens(batch, projected=projected)
        features = model.features(tokens, candidate, counts)
        (actual,) = torch.autograd.grad((features * seeds).sum(), candidate)
        assert_close(features.detach(), out.detach())
        assert_close(actual, target)
        # A gradient reaches every prompt.
        assert float(actual.abs().amax(2).min()) > 0


def test_numerical_gradient_of_a_prompt():
    model = FastPrompted(vit(), SPEC)
    tokens = model.tokens(images(3))
    p = (0.5 * torch.randn(1, 2, 24)).requires_grad_()
    direction, seeds = torch.randn_like(p), torch.randn(3, 24)

    def value(x):
        return float((model.features(tokens, x, [3]).double() * seeds).sum())

    (g,) = torch.autograd.grad((model.features(tokens, p, [3]) * seeds).sum(), p)
    step = 1e-2
    with torch.no_grad():
        slope = (value(p + step * direction) - value(p - step * direction)) / (2 * step)
    assert float((g * direction).sum()) == pytest.approx(slope, rel=2e-3)


def test_a_set_of_prompts_per_image_is_the_default():
    model = FastPrompted(vit(), SPEC)
    tokens, prompts = model.tokens(images(4)), torch.randn(4, 2, 24)
    together = model.features(tokens, prompts)
    apart = [model.features(tokens[i : i + 1], prompts[i : i + 1]) for i in range(4)]
    assert_close(together, torch.cat(apart), 1e-6)


def test_the_order_of_prompts_does_not_matter():
    model = FastPrompted(vit(), SPEC)
    tokens, prompts = model.tokens(images(4)), torch.randn(1, 5, 24)
    assert_close(
        model.features(tokens, prompts[:, torch.randperm(5)], [4]),
        model.features(tokens, prompts, [4]),
    )


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_fallback_without_onednn_gives_the_same_result(precision, monkeypatch):
    module, batch, prompt_values = vit(depth=4), images(6), torch.randn(2, 3, 24)

    def run(model):
        p = prompt_values.clone().requires_grad_()
        out = model.features(model.tokens(batch), p, [4, 2])
        return out.detach(), torch.autograd.grad(out.square().sum(), p)[0]

    fast = run(FastPrompted(module, SPEC, precision=precision))
    monkeypatch.setattr(frozen, "_pack", lambda weight, bias: None)
    slow = run(FastPrompted(module, SPEC, precision=precision))
    for a, b in zip(fast, slow, strict=True):
        assert_close(a, b, 1e-5 if precision == "float32" else 3e-2)


def test_attention_does_not_depend_on_its_groups(monkeypatch):
    model, prompt_values = FastPrompted(vit(), SPEC), torch.randn(1, 3, 24)
    tokens = model.tokens(images(7))

    def run():
        p = prompt_values.clone().requires_grad_()
        out = model.features(tokens, p, [7])
        return out.detach(), torch.autograd.grad(out.square().sum(), p)[0]

    whole = run()
    monkeypatch.setattr(frozen, "ATTENTION_BYTES", 1)
    for a, b in zip(run(), whole, strict=True):
        assert_close(a, b, 1e-6)


def test_fused_attention_matches_explicit_attention():
    """Run the GPU code path on the CPU."""
    z, g = torch.randn(5, 7, 3, 2, 8), torch.randn(35, 16)
    for rows in (slice(None), slice(1, 4)):
        (a, tape), (b, other) = frozen._plain_attention(z), frozen._fused_attention(z)
        assert_close(b, a)
        candidate, target = (frozen.attention_backward(t, g, rows) for t in (other, tape))
        assert_close(candidate, target)


def test_bfloat16_is_near_float32():
    module, batch, prompt_values = vit(), images(6), torch.randn(2, 3, 24)
    exact, rough = (FastPrompted(module, SPEC, precision=p) for p in ("float32", "bfloat16"))
    assert rough.tokens(batch).dtype == torch.bfloat16
    p, q = prompt_values.clone().requires_grad_(), prompt_values.clone().requires_grad_()
    a = exact.features(exact.tokens(batch), p, [3, 3])
    b = rough.features(rough.tokens(batch), q, [3, 3])
    assert b.dtype == torch.float32
    assert_close(b.detach(), a.detach(), 3e-2)
    g, h = torch.autograd.grad(a.sum(), p)[0], torch.autograd.grad(b.sum(), q)[0]
    assert h.dtype == torch.float32
    # The sum over features of a normalised row is nearly constant, hence the loose bound.
    assert_close(h, g, 0.2)


def test_images_of_other_sizes_are_resized():
    model = FastPrompted(vit(), SPEC)
    flat = np.full((2, 20, 28, 3), 77, dtype=np.uint8)
    square = np.full((2, 32, 32, 3), 77, dtype=np.uint8)
    assert_close(model.tokens(flat), model.tokens(square))


def test_tokens_do_not_depend_on_the_batch():
    model = FastPrompted(vit(), SPEC)
    for batch in (1, 2, 3, 6):
        assert_close(model.tokens(images(7), batch=batch), model.tokens(images(7)), 1e-6)
    assert torch.equal(model.tokens(torch.from_numpy(images(7))), model.tokens(images(7)))


def test_projection_keeps_the_tokens():
    model = FastPrompted(vit(), SPEC)
    tokens = model.tokens(images(3))
    wide = model.tokens(images(3), projected=True)
    assert wide.shape == (3, 17, 96)
    assert torch.equal(wide[..., :24], tokens)


REFUSED = {
    "qk_norm": {"qk_norm": True},
    "scale_attn_norm": {"scale_attn_norm": True},
    "scale_mlp_norm": {"scale_mlp_norm": True},
    "ResPostBlock": {"block_fn": ResPostBlock},
    "ParallelScalingBlock": {"block_fn": ParallelScalingBlock},
    "DiffAttention": {"attn_layer": "diff", "num_heads": 2},
    "MLP GluMlp": {"mlp_layer": SwiGLUPacked},
    "RmsNorm": {"norm_layer": "rmsnorm"},
    "no CLS token": {"class_token": False, "global_pool": "avg"},
    "a norm after pooling": {"global_pool": "avg"},
    "attention pooling": {"global_pool": "map"},
    "final norm Identity": {"final_norm": False},
    "activation ReLU": {"act_layer": nn.ReLU},
    "MLP Mlp": {"mlp_layer": partial(Mlp, use_conv=True)},
}


@pytest.mark.parametrize("message", REFUSED)
def test_unsupported_layers_give_one_line_errors(message):
    module = VisionTransformer(**{**SMALL, "num_classes": 0, **REFUSED[message]})
    with pytest.raises(UnsupportedLayerError, match=message) as error:
        FastPrompted(module, SPEC)
    assert "\n" not in str(error.value)


def test_custom_forward_passes_are_rejected():
    for name in ("deit_tiny_distilled_patch16_224", "cait_xxs24_224", "eva02_tiny_patch14_224"):
        with pytest.raises(UnsupportedLayerError, match="custom forward pass"):
            FastPrompted(timm.create_model(name, depth=1), SPEC)


# The following tests cover a reduced version of every built-in backbone.


@pytest.fixture(params=list(FROZEN_BACKBONES))
def family(request):
    """(name, small timm model with 2 heads, its specification on images of 32 pixels)."""
    name, spec = request.param, FROZEN_BACKBONES[request.param]().spec
    torch.manual_seed(1)
    if name in ("nano", "skills"):
        module = FROZEN_BACKBONES[name](weights="random").module().eval()
    else:
        size = {"img_size": 32, "patch_size": 8, "depth": 4, "num_heads": 2, "num_classes": 0}
        size |= {"embed_dim": 12, "local_up_to_layer": 2} if "convit" in name else {"embed_dim": 24}
        module = timm.create_model(FROZEN_BACKBONES[name].source[0].removeprefix("timm:"), **size)
    for p in module.parameters():
        p.data += 0.1 * torch.randn_like(p)
    return name, module.eval().requires_grad_(False), replace(spec, image_size=32)


def width(module):
    return module.norm.normalized_shape[0]


def insertion_point(module):
    """Return the timm module at whose input prompts are inserted."""
    if isinstance(module, ConVit):
        return module.blocks[module.local_up_to_layer]
    return getattr(module, "norm_pre", module.blocks[0])


def through_timm(module, x, prompt_values=None):
    """timm's own forward_features, prompts (B, n, d) put in between CLS and patches."""

    def put(_, args):
        return torch.cat([args[0][:, :1], prompt_values, args[0][:, 1:]], 1)

    if prompt_values is None:
        return module.forward_features(x)[:, 0]
    with insertion_point(module).register_forward_pre_hook(put):
        return module.forward_features(x)[:, 0]


def normalised(spec, batch):
    mean, std = (torch.tensor(v).view(3, 1, 1) for v in (spec.mean, spec.std))
    return (torch.from_numpy(batch).permute(0, 3, 1, 2).float() / 255 - mean) / std


def features_and_gradient(function, prompt_values, weights):
    prompt_values = prompt_values.clone().requires_grad_()
    out = function(prompt_values)
    return out.detach(), torch.autograd.grad((out * weights).sum(), prompt_values)[0]


@pytest.mark.slow_except("nano")
def test_every_backbone_matches_timm_without_prompts(family):
    _, module, spec = family
    batch = images(5)
    model = FastPrompted(module, spec)
    actual = model.features(model.tokens(batch))
    assert_close(actual, module.forward_features(normalised(spec, batch))[:, 0])
    assert_close(actual, module(normalised(spec, batch)))


@pytest.mark.slow
@pytest.mark.parametrize(("precision", "count"), [("float32", 1), ("float32", 5), ("bfloat16", 5)])
def test_every_backbone_matches_timm_with_prompts(family, precision, count):
    _, module, spec = family
    batch, counts = images(7), [3, 1, 3]
    prompt_values, weights = torch.randn(3, count, width(module)), torch.randn(7, width(module))
    each, x = torch.tensor(counts), normalised(spec, batch)

    def reference(p):
        return through_timm(module, x, p.repeat_interleave(each, 0))

    out, target = features_and_gradient(reference, prompt_values, weights)
    assert float((out - through_timm(module, x)).norm() / out.norm()) > 1e-2
    model = FastPrompted(module, spec, precision=precision)
    exact = precision == "float32"
    for projected in (False, True):
        tokens = model.tokens(batch, projected=projected)
        actual, gradient = features_and_gradient(
            lambda p, tokens=tokens: model.features(tokens, p, counts), prompt_values, weights
        )
        assert_close(actual, out, 1e-5 if exact else 3e-2)
        assert_close(gradient, target, 1e-5 if exact else 6e-2)
        assert float(gradient.abs().amax(2).min()) > 0


@pytest.mark.slow_except("vit_b32")
def test_empty_and_nan_prompts(family):
    """Zero prompts give the unprompted features, and one client's NaN does not affect others."""
    _, module, spec = family
    model = FastPrompted(module, spec)
    tokens, none = model.tokens(images(4)), torch.zeros(2, 0, width(module))
    out, gradient = features_and_gradient(
        lambda p: model.features(tokens, p, [2, 2]), none, torch.ones(4, model.width)
    )
    assert torch.equal(out, model.features(tokens)) and gradient.shape == none.shape
    prompt_values = torch.randn(2, 3, model.width)
    target = model.features(tokens, prompt_values, [2, 2])
    prompt_values[0, 1, 0] = float("nan")
    actual = model.features(tokens, prompt_values, [2, 2])
    assert actual[:2].isnan().all() and torch.equal(actual[2:], target[2:])


def test_token_order_is_cls_prompts_patches():
    tokens = torch.arange(3 * 4).view(3, 4, 1)
    prompt_values = 100 + torch.arange(2 * 2).view(2, 2, 1)
    rows = fast._insert_prompts(tokens, prompt_values, [1, 2]).view(3, -1).tolist()
    assert rows == [
        [0, 100, 101, 1, 2, 3],
        [4, 102, 103, 5, 6, 7],
        [8, 102, 103, 9, 10, 11],
    ]


@pytest.mark.slow
def test_tokens_equal_the_first_blocks_input(family):
    _, module, spec = family
    batch, seen = images(4), []
    entry = insertion_point(module) if isinstance(module, ConVit) else module.blocks[0]
    with entry.register_forward_pre_hook(lambda _, args: seen.append(args[0])):
        module.forward_features(normalised(spec, batch))
    tokens = FastPrompted(module, spec).tokens(batch)
    assert_close(tokens, seen[0])
    assert tokens.shape == (4, 1 + 16, width(module))
    # At this point the patch tokens depend on the image, but CLS does not.
    assert torch.equal(tokens[0, 0], tokens[1, 0])
    assert float((tokens[0, 1:] - tokens[1, 1:]).norm(dim=1).min()) > 0


@pytest.mark.slow_except("vit_b32")
def test_features_are_invariant_to_patch_and_prompt_order(family):
    """Permuting embedded patches or prompts has no effect, but moving CLS does."""
    _, module, spec = family
    model = FastPrompted(module, spec)
    tokens, prompt_values = model.tokens(images(3)), torch.randn(1, 5, model.width)
    weights, patches, order = torch.randn(3, model.width), torch.randperm(16), torch.randperm(5)

    def run(tokens, prompt_values):
        return features_and_gradient(
            lambda p: model.features(tokens, p, [3]), prompt_values, weights
        )

    out, gradient = run(tokens, prompt_values)
    shuffled = torch.cat([tokens[:, :1], tokens[:, 1:][:, patches]], 1)
    again, same = run(shuffled, prompt_values[:, order])
    assert_close(again, out)
    assert_close(same, gradient[:, order])
    swapped, _ = run(tokens[:, [1, 0, *range(2, 17)]], prompt_values)
    assert float((swapped - out).norm() / out.norm()) > 1e-2


@pytest.mark.slow_except("clip_b16")
@pytest.mark.parametrize("family", sorted({*FROZEN_BACKBONES} - {"nano", "skills"}), indirect=True)
def test_permuting_patches_with_their_positions_has_no_effect(family):
    """This holds only if patches interact through plain attention, so not for ConViT."""
    _, module, spec = family
    order = torch.randperm(16).tolist()
    batch, prompt_values = images(3), torch.randn(1, 4, width(module))
    squares = batch.reshape(3, 4, 8, 4, 8, 3).transpose(0, 1, 3, 2, 4, 5).reshape(3, 16, 8, 8, 3)
    moved = squares[:, order].reshape(3, 4, 4, 8, 8, 3).transpose(0, 1, 3, 2, 4, 5)
    moved = np.ascontiguousarray(moved.reshape(3, 32, 32, 3))

    def run(batch):
        model = FastPrompted(module, spec)
        return model.features(model.tokens(batch), prompt_values, [3])

    out, image_alone = run(batch), run(moved)
    first = module.pos_embed.shape[1] - 16
    kept = module.pos_embed.data[:, first:].clone()
    module.pos_embed.data[:, first:] = kept[:, order]
    together = run(moved)
    assert float((image_alone - out).norm() / out.norm()) > 1e-3
    if isinstance(module, ConVit):
        assert float((together - out).norm() / out.norm()) > 1e-3
    else:
        assert_close(together, out)


@pytest.mark.slow_except("vit_b32")
def test_only_clip_normalizes_prompts_before_the_blocks(family):
    """Prompts that pass through LayerNorm first are invariant to scale and shift."""
    name, module, spec = family
    model = FastPrompted(module, spec)
    tokens, prompt_values = model.tokens(images(3)), 30 * torch.randn(1, 4, model.width)
    change = model.features(tokens, 3 * prompt_values + 20, [3]) - model.features(
        tokens, prompt_values, [3]
    )
    assert (float(change.norm()) < 1e-3) == (name == "clip_b16")


@pytest.mark.slow
@pytest.mark.parametrize("name", FROZEN_BACKBONES)
def test_every_backbone_matches_timm_at_full_width_and_image_size(name, monkeypatch):
    """timm's models have two blocks here, of which ConViT's first has local attention."""
    depth = {"depth": 2} | ({"local_up_to_layer": 1} if "convit" in name else {})
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, **depth))
    spec = FROZEN_BACKBONES[name]().spec
    module = FROZEN_BACKBONES[name](weights="random").module()
    model = FastPrompted(module, spec)
    rng = np.random.default_rng(0)
    batch = rng.integers(0, 256, (2, spec.image_size, spec.image_size, 3), dtype=np.uint8)
    x, tokens = normalised(spec, batch), model.tokens(batch)
    prompt_values, weights = 0.1 * torch.randn(2, 4, spec.width), torch.randn(2, spec.width)
    with torch.no_grad():
        assert_close(model.features(tokens), module(x))
    out, target = features_and_gradient(
        lambda p: through_timm(module, x, p), prompt_values, weights
    )
    actual, gradient = features_and_gradient(
        lambda p: model.features(tokens, p), prompt_values, weights
    )
    assert_close(actual, out)
    assert_close(gradient, target, 1e-4)
    assert float(gradient.abs().amax(2).min()) > 0

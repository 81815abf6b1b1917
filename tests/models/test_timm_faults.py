"""One tiny timm model for each way in which a model can be misread."""

import json

import numpy as np
import pytest
import timm
import torch
from timm.models.vision_transformer import VisionTransformer

import fedscale as fs
from fedscale.config.recorded import from_json
from fedscale.config.run import run_id_of
from fedscale.core.keys import fill_added_settings
from fedscale.models.errors import UnknownModelError
from fedscale.models.pretrained.specs import HALF, BackboneSpec
from fedscale.models.prompted.dispatch import with_prompts
from fedscale.models.prompted.general import SlowPrompted
from tests.support.corrections import faults

VIT = {"img_size": 32, "patch_size": 8, "depth": 1, "embed_dim": 12}
SHVIT = {"embed_dim": [16, 16, 16], "depth": [1, 1, 1], "partial_dim": [4, 4, 4]}
MODELS = {
    "vit": ("vit_tiny_patch16_224", VIT),
    "pooled": ("vit_tiny_patch16_224", VIT | {"global_pool": "avg", "fc_norm": False}),
    "wide": ("vit_tiny_patch16_224", VIT | {"img_size": [32, 48]}),
    "distilled": ("deit_tiny_distilled_patch16_224", VIT),
    "fine-tuned": ("deit_tiny_distilled_patch16_224", VIT | {"num_classes": 3}),
    "normalized head": ("shvit_s1", SHVIT),
    "headless": ("shvit_s1", SHVIT | {"num_classes": 0}),
    "hybrid": ("vit_tiny_r_s16_p8_224", {"img_size": 64, "depth": 1, "embed_dim": 12}),
    "swin": (
        "swin_tiny_patch4_window7_224",
        {"img_size": 64, "embed_dim": 6, "depths": [2], "num_heads": [3], "window_size": 4},
    ),
    "convit": ("convit_tiny", {"img_size": 64, "embed_dim": 4, "depth": 2, "local_up_to_layer": 1}),
    "tinyvit": (
        "tiny_vit_5m_224",
        {"embed_dims": [8, 8], "depths": [1, 1], "num_heads": [1, 1], "window_sizes": [2, 2]},
    ),
    "vgg": ("vgg11", {"mlp_ratio": 0.001}),
}
IMAGES = np.random.default_rng(0).integers(256, size=(6, 32, 32, 3), dtype=np.uint8)
LABELS = np.arange(6) % 3
ONE_STEP = {"rounds": 1, "local.steps": 1}
HEAD = {"backbone.train": "head"}
KEEP = {"backbone.keep_classifier": True}


@pytest.fixture(scope="module")
def export(tmp_path_factory):
    root = tmp_path_factory.mktemp("timm")

    def folder_of(kind):
        folder = root / kind
        if not folder.exists():
            name, arguments = MODELS[kind]
            model = timm.create_model(name, **arguments)
            for parameter in model.parameters():
                parameter.data += 0.2 * torch.randn_like(parameter)
            timm.models._hub.save_for_hf(model, folder, safe_serialization=True)
        return folder

    return folder_of


def configure(method, folder, keys, images=IMAGES):
    common = {"backbone.name": f"hf:{folder}", "data.clients": 2, "data.partition": "iid"}
    data = (images, LABELS), (images, LABELS)
    return fs.preset(method, data=data, precision="float32", cpus_per_worker=1, **common | keys)


def timm_model(folder):
    return timm.create_model(f"local-dir:{folder}", pretrained=True, num_classes=3).eval()


def pixels(model):
    mean, std = (torch.tensor(model.pretrained_cfg[key]).view(3, 1, 1) for key in ("mean", "std"))
    return (torch.tensor(IMAGES).permute(0, 3, 1, 2) / 255 - mean) / std


def ridge_logits(features):
    rows = features.detach().double().numpy()
    kernel = rows @ rows.T
    return kernel @ np.linalg.solve(kernel + np.eye(6), np.eye(3)[LABELS])


def as_released(config):
    """Return the JSON that the releases up to 0.11 stored for a configuration."""
    stored = json.loads(config.json_text())
    stored["backbone"]["code"] = ""
    return json.dumps(stored)


@pytest.mark.slow_except("head")
@pytest.mark.parametrize("train", ["all", "head", "lora"])
def test_the_hidden_layers_of_a_head_are_loaded(export, train):
    keys = ONE_STEP | {"backbone.train": train, "local.lr": 1e-9}
    run = fs.run(configure("fedavg", export("normalized head"), keys))
    used = fs.load_model(run).network.state_dict()
    for name, expected in timm_model(export("normalized head")).state_dict().items():
        if not name.startswith("head.l") and name.endswith(("weight", "bias")):
            torch.testing.assert_close(used[name], expected, atol=1e-4, rtol=0)


@pytest.mark.slow_except("head")
@pytest.mark.parametrize("train", ["all", "head", "lora"])
def test_a_classifier_for_the_same_classes_can_be_kept(export, train, tmp_path):
    reference = timm_model(export("fine-tuned"))
    expected = reference(pixels(reference)).detach()
    keys = ONE_STEP | {"backbone.train": train, "local.lr": 1e-9}
    new = fs.run(configure("fedavg", export("fine-tuned"), keys))
    assert not torch.allclose(fs.load_model(new)(IMAGES), expected, atol=0.01)
    kept = fs.run(configure("fedavg", export("fine-tuned"), keys | KEEP))
    fs.save_model(kept, tmp_path / "kept.safetensors")
    for source in (kept, tmp_path / "kept.safetensors"):
        torch.testing.assert_close(fs.load_model(source)(IMAGES), expected, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "kind", "keys", "cause"),
    [
        ("fedavg", "vit", {}, "no classifier head.weight .* 3 classes"),
        ("fedavg", "headless", {}, "no classifier head.l.weight"),
        ("fedavg", "vit", {"backbone.weights": "random"}, "use no pretrained classifier"),
        ("afl", "vit", HEAD, "use no pretrained classifier"),
    ],
)
def test_a_classifier_that_cannot_be_kept_is_refused(export, method, kind, keys, cause):
    with pytest.raises(fs.ConfigError, match=f"{cause}.*; remove "):
        fs.run(configure(method, export(kind), keys | KEEP))


def test_a_stored_run_without_the_setting_had_a_new_classifier(export):
    current = json.loads(configure("fedavg", export("vit"), {}).json_text())
    earlier = current | {"backbone": dict(current["backbone"])}
    del earlier["backbone"]["keep_classifier"]
    assert fill_added_settings(earlier) == current


@pytest.mark.slow
def test_a_frozen_layer_without_weights_is_reported(export):
    run = fs.run(configure("fedavg", export("headless"), ONE_STEP | HEAD))
    assert "the weights lack head.bn.weight" in run.summary["warnings"]


@pytest.mark.parametrize("train", ["head", "lora"])
def test_both_classifiers_of_a_distilled_model_are_trained(export, train):
    keys = ONE_STEP | {"backbone.train": train, "data.clients": 1, "local.batch_size": 6}
    start, end = (
        fs.load_model(fs.run(configure("fedavg", export("distilled"), keys | {"local.lr": lr})))
        for lr in (1e-12, 0.5)
    )
    reference = start.network.requires_grad_()
    loss = torch.nn.functional.cross_entropy(reference(pixels(reference)), torch.tensor(LABELS))
    loss.backward()
    for name in ("head.weight", "head.bias", "head_dist.weight", "head_dist.bias"):
        initial = reference.get_parameter(name)
        torch.testing.assert_close(end.network.get_parameter(name), initial - 0.5 * initial.grad)


def test_a_closed_form_head_refuses_two_classifiers(export):
    with pytest.raises(fs.ConfigError, match=r"combines the layers head, head_dist, .* fedavg"):
        fs.run(configure("afl", export("distilled"), HEAD))


@pytest.mark.slow
def test_a_loaded_model_forgets_its_cached_attention_biases(export):
    model = fs.load_model(fs.run(configure("afl", export("tinyvit"), HEAD | {"head.lam": 1})))
    reference = timm_model(export("tinyvit"))
    features = reference.forward_head(reference.forward_features(pixels(reference)), True)
    np.testing.assert_allclose(model(IMAGES), ridge_logits(features), atol=1e-4)


def test_prompt_tuning_uses_the_models_pooling(export):
    keys = {"backbone.train": "prompts", "head.lam": 1, "backbone.image_size": 32}
    model = fs.load_model(fs.run(configure("afl", export("pooled"), keys)))
    reference = timm_model(export("pooled"))
    features = reference.forward_features(pixels(reference))[:, 1:].mean(1)
    np.testing.assert_allclose(model(IMAGES), ridge_logits(features), atol=0.02)


def test_a_transformer_is_compared_with_its_own_forward_pass():
    spec = BackboneSpec("tiny", 32, 8, 12, HALF, HALF)
    module = VisionTransformer(**VIT, num_heads=3, num_classes=0)
    module.norm.register_forward_hook(lambda _, args, output: -output)
    state = torch.get_rng_state()
    assert isinstance(with_prompts(module, spec, "float32", "cpu"), SlowPrompted)
    assert torch.equal(state, torch.get_rng_state())

    class Negated(VisionTransformer):
        def forward_features(self, x):
            return -super().forward_features(x)

    with pytest.raises(UnknownModelError, match="cannot reproduce this model's pooled features"):
        with_prompts(Negated(**VIT, num_heads=3, num_classes=0), spec, "float32", "cpu")


@pytest.mark.slow_except("0-4")
@pytest.mark.parametrize(("side", "patches"), [(0, 4), (96, 9)])
def test_a_hybrid_starts_its_prompts_from_patches(export, side, patches):
    config = configure("fedopal", export("hybrid"), {"backbone.image_size": side})
    assert config.backbone.spec.patches == patches
    assert np.isfinite(fs.run(config).payload["prompts"]).all()


@pytest.mark.slow_except("swin-32")
@pytest.mark.parametrize(("kind", "side"), [("swin", 32), ("wide", 0)])
def test_timm_adapts_a_model_to_the_image_size(export, kind, side):
    keys = HEAD | {"backbone.image_size": side, "head.lam": 1}
    model = fs.load_model(fs.run(configure("afl", export(kind), keys)))
    reference = timm_model(export(kind))
    reference.set_input_size(img_size=(32, 32))
    features = reference.forward_head(reference.forward_features(pixels(reference)), True)
    np.testing.assert_allclose(model(IMAGES), ridge_logits(features), atol=1e-4)


def test_a_model_that_cannot_be_adapted_names_its_size(export):
    with pytest.raises(fs.ConfigError, match=r"of 32 pixels; set backbone.image_size=64$"):
        configure("fedopal", export("convit"), {"backbone.image_size": 32})
    fs.run(configure("fedopal", export("convit"), {"backbone.image_size": 64}))


@pytest.mark.slow
def test_images_that_are_too_small_name_the_setting(export):
    with pytest.raises(fs.ConfigError, match=r"of 16 pixels; set backbone.image_size=224$"):
        fs.run(configure("fedavg", export("vgg"), ONE_STEP, IMAGES[:, :16, :16]))


@pytest.mark.parametrize(
    ("kind", "keys", "fault"),
    [
        ("normalized head", {}, "lost a pretrained layer"),
        ("normalized head", {"backbone.weights": "random"}, ""),
        ("headless", {}, ""),
        ("distilled", HEAD, "classifiers random"),
        ("distilled", {"backbone.train": "lora"}, "classifiers random"),
        ("distilled", {}, ""),
        ("distilled", {"backbone.train": "prompts"}, ""),
        ("pooled", {"backbone.train": "prompts"}, "CLS token"),
        ("pooled", HEAD, ""),
        ("vit", {"backbone.train": "prompts"}, ""),
    ],
)
def test_only_misread_models_get_new_ids_and_their_old_runs_do_not_count(export, kind, keys, fault):
    config = configure("fedavg", export(kind), keys)
    old_id = run_id_of(config.content() | {"backbone.code": ""})
    assert (config.run_id != old_id) == bool(fault)
    assert from_json(as_released(config)).run_id == old_id
    assert from_json(config.json_text()).run_id == config.run_id

    if fault:
        assert "head" in faults(config, "0.11.0", **{"backbone.code": ""})
        assert "head" not in faults(config, "0.11.0")


@pytest.mark.slow
def test_a_released_run_keeps_the_layer_that_it_was_trained_with(export):
    config = configure("fedavg", export("normalized head"), HEAD)
    released = from_json(as_released(config)).backbone
    weights = released.arrays()
    hidden = released.build((3, 32, 32), 3, weights).head.bn.weight
    assert not np.allclose(hidden.detach(), weights["head.bn.weight"])

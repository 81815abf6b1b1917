"""Built-in backbones: their architectures, weight loading and conversion to shared arrays."""

import pickle
import subprocess
import sys
from functools import partial

import huggingface_hub
import numpy as np
import pytest
import timm
import torch
from safetensors.torch import save_file
from timm.layers import QuickGELU
from timm.models.convit import GPSA, MHSA, ConVit
from timm.models.vision_transformer import VisionTransformer

from fedscale.models import base
from fedscale.models.base import FROZEN_BACKBONES, Nano
from fedscale.models.pretrained import weights
from fedscale.models.pretrained.weights import WeightsUnavailableError
from fedscale.models.prompted.bundled import ConvStem

PRETRAINED = [name for name, kind in FROZEN_BACKBONES.items() if kind().network.repo]
FILTERS = ["clip_b16", "convit_base"]
"""timm converts the checkpoints of its vision transformers, but not those of ConViT."""


def build(name, source="pretrained"):
    return FROZEN_BACKBONES[name](weights=str(source)).module()


@pytest.fixture(scope="module")
def nano():
    return build("nano", "random")


@pytest.fixture
def small(monkeypatch):
    """A timm model of the same kind as the paper's, small enough to write to disk."""
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, depth=1))
    kind = base.register_frozen("small", "timm:vit_tiny_patch16_224.augreg_in21k_ft_in1k", "")
    yield kind().network
    del FROZEN_BACKBONES["small"]


@pytest.fixture(params=PRETRAINED)
def shrunk(request, monkeypatch):
    """The name of a pretrained backbone, which timm is patched to build at a tiny size."""
    size = {"img_size": 32, "patch_size": 8, "depth": 4, "num_heads": 2, "embed_dim": 24}
    if "convit" in request.param:
        size |= {"local_up_to_layer": 2, "embed_dim": 12}  # timm multiplies by the heads
    monkeypatch.setattr(timm, "create_model", partial(timm.create_model, **size))
    return request.param


def model_of(name):
    """Return the timm model name of a built-in backbone."""
    return FROZEN_BACKBONES[name].source[0].removeprefix("timm:")


def one_line(error) -> str:
    text = str(error.value)
    assert "\n" not in text and len(text) < 400
    return text


def same(left, right) -> bool:
    first, second = left.state_dict(), right.state_dict()
    return first.keys() == second.keys() and all(torch.equal(first[k], second[k]) for k in first)


@pytest.mark.slow
@pytest.mark.parametrize("name", FROZEN_BACKBONES)
def test_spec_matches_the_built_model(name):
    spec, network = FROZEN_BACKBONES[name]().spec, FROZEN_BACKBONES[name]().network
    with torch.device("meta"):
        model = network.make(0)
    of_cls = 0 if name == "convit_base" else 1
    assert model.pos_embed.shape == (1, of_cls + spec.patches, spec.width)
    assert spec.image_size == network.learned and network.file
    if network.repo:
        assert model.num_prefix_tokens == 1 and model.num_classes == 0
        assert timm.get_pretrained_cfg(model_of(name)).interpolation == "bicubic"  # as `scaled`


@pytest.mark.slow
def test_names_build_the_expected_architectures():
    with torch.device("meta"):
        models = {name: FROZEN_BACKBONES[name]().network.make(0) for name in PRETRAINED}
    kinds = {name: type(model) for name, model in models.items()}
    assert kinds.pop("convit_base") is ConVit and set(kinds.values()) == {VisionTransformer}
    assert set(kinds) == {"vit_b32", "deit_b16", "clip_b16"}
    for name, model in models.items():
        quick = {isinstance(block.mlp.act, QuickGELU) for block in model.blocks}
        assert quick == {name == "clip_b16"}
        pre = isinstance(getattr(model, "norm_pre", None), torch.nn.LayerNorm)
        assert pre == (name == "clip_b16")
        assert model.norm.eps == (1e-5 if name == "clip_b16" else 1e-6)
    kinds = [type(block.attn) for block in models["convit_base"].blocks]
    assert kinds == [GPSA] * 10 + [MHSA] * 2
    assert models["convit_base"].local_up_to_layer == 10


class Stem(ConvStem):
    """`ConvStem` with the interface that timm expects of a patch embedding."""

    grid_size, num_patches = (4, 4), 16

    def __init__(self, embed_dim, **_):
        super().__init__(embed_dim)


def test_bundled_backbones_match_timm():
    """The random initialization also matches timm's bit for bit."""
    images = torch.rand(3, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    size = {"img_size": 32, "patch_size": 8, "embed_dim": 192, "depth": 4, "num_heads": 3}
    torch.manual_seed(5)
    norm = partial(torch.nn.LayerNorm, eps=1e-6)
    twin = VisionTransformer(**size, num_classes=0, embed_layer=Stem, norm_layer=norm).eval()
    assert same(twin, weights.build_random(Nano().network, 5))
    for name in ("nano", "skills"):
        model = build(name)
        twin.load_state_dict(model.state_dict())
        with torch.no_grad():
            torch.testing.assert_close(
                model.forward_features(images), twin.forward_features(images)
            )
            assert torch.equal(model(images), model.forward_features(images)[:, 0])


@pytest.mark.slow
def test_bundled_backbones_do_not_import_timm():
    """In addition, the driver process does not import torch."""
    code = (
        "import sys, fedscale.engine.api\n"
        "assert 'torch' not in sys.modules\n"
        "from fedscale.models.base import Nano\n"
        "Nano().module()\n"
        "assert 'torch._dynamo' not in sys.modules\n"
        "import fedscale.engine.worker\n"
        "assert not {'timm', 'torchvision'} & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_backbone_is_frozen(nano):
    assert not any(module.training for module in nano.modules())
    assert not any(parameter.requires_grad for parameter in nano.parameters())
    assert not any(isinstance(m, torch.nn.Dropout) and m.p for m in nano.modules())


def test_tokens_are_in_row_major_order(nano):
    """A spot at the centre of token t's field changes token t most."""
    images = torch.zeros(16, 3, 36, 36)
    for token in range(16):
        row, column = divmod(token, 4)
        images[token, :, 8 * row : 8 * row + 5, 8 * column : 8 * column + 5] = 1
    images = images[..., 2:34, 2:34]
    change = (nano.patch_embed(images) - nano.patch_embed(images[:1] * 0)).norm(dim=-1)
    assert change.argmax(dim=1).tolist() == list(range(16))


def test_random_weights_depend_only_on_the_seed(nano):
    assert same(nano, build("nano", "random"))
    assert not same(nano, weights.build_random(Nano().network, 1))


def test_building_preserves_the_global_random_state(tmp_path, nano, small):
    save_file(nano.state_dict(), tmp_path / "nano.safetensors")
    before = torch.random.get_rng_state()
    build("nano", "random")
    build("nano", tmp_path / "nano.safetensors")
    build("small", "random")
    FROZEN_BACKBONES["nano"]().module(weights.to_arrays(nano))
    assert torch.equal(before, torch.random.get_rng_state())


def test_arrays_round_trip_bit_for_bit_without_a_copy(nano):
    arrays = weights.to_arrays(nano)
    for array in arrays.values():
        array.flags.writeable = False  # as the object store hands them out
    again = FROZEN_BACKBONES["nano"]().module(arrays)
    assert same(nano, again)
    assert not any(parameter.requires_grad for parameter in again.parameters())
    for key, value in again.state_dict().items():
        assert np.shares_memory(value.numpy(), arrays[key])
    images = torch.rand(3, 3, 32, 32)
    assert torch.equal(nano(images), again(images))


def test_arrays_of_timms_models_round_trip(small):
    model = build("small", "random")
    assert same(model, FROZEN_BACKBONES["small"]().module(weights.to_arrays(model)))


@pytest.mark.slow_except("vit_b32")
def test_arrays_of_every_pretrained_backbone_round_trip(shrunk):
    model = weights.build_random(FROZEN_BACKBONES[shrunk]().network, 2)
    arrays = weights.to_arrays(model)
    again = FROZEN_BACKBONES[shrunk]().module(arrays)
    assert same(model, again)
    assert all(np.shares_memory(v.numpy(), arrays[k]) for k, v in again.state_dict().items())
    assert not any(buffer.is_meta for buffer in again.buffers())
    images = torch.rand(2, 3, 32, 32)
    assert torch.equal(again.to("cpu")(images), model(images))


def test_arrays_of_another_backbone_are_refused(nano, small):
    with pytest.raises(ValueError, match="the weights do not fit small") as error:
        FROZEN_BACKBONES["small"]().module(weights.to_arrays(nano))
    one_line(error)


def test_a_local_file_in_half_precision_is_read_as_float32(tmp_path, nano):
    file = tmp_path / "with spaces.safetensors"
    halves = {key: value.half() for key, value in nano.state_dict().items()}
    save_file(halves, file, metadata={"seed": "7"})
    state = build("nano", file).state_dict()
    assert all(torch.equal(state[key], halves[key].float()) for key in halves)
    assert weights.read_metadata(file) == {"seed": "7"}


@pytest.mark.slow
def test_a_local_timm_checkpoint_with_a_classifier_loads(tmp_path, small):
    """Published files carry the classifier of ImageNet; the backbone drops it."""
    full = timm.create_model(model_of("small"), pretrained=False).eval()
    save_file(full.state_dict(), tmp_path / "model.safetensors")
    model = build("small", str(tmp_path / "model.safetensors"))
    images = torch.rand(1, 3, 224, 224)
    with torch.no_grad():
        torch.testing.assert_close(
            model(images), full.forward_head(full.forward_features(images), True)
        )


@pytest.mark.slow_except("vit_b32")
def test_every_backbone_loads_its_pretrained_format(tmp_path, shrunk):
    """Pretrained files include a classifier or CLIP's projection, which is dropped."""
    classes = timm.get_pretrained_cfg(model_of(shrunk)).num_classes
    full = timm.create_model(model_of(shrunk), num_classes=classes).eval()
    assert "head.weight" in full.state_dict()
    save_file(full.state_dict(), tmp_path / "model.safetensors")
    model, images = build(shrunk, tmp_path / "model.safetensors"), torch.rand(2, 3, 32, 32)
    with torch.no_grad():
        torch.testing.assert_close(model(images), full.forward_features(images)[:, 0])
    assert not model.training and not any(p.requires_grad for p in model.parameters())


OPENAI = {
    "patch_embed.proj": "conv1",
    "pos_embed": "positional_embedding",
    "blocks.": "transformer.resblocks.",
    "norm_pre": "ln_pre",
    "norm1": "ln_1",
    "norm2": "ln_2",
    "attn.qkv.": "attn.in_proj_",
    "attn.proj": "attn.out_proj",
    "mlp.fc1": "mlp.c_fc",
    "mlp.fc2": "mlp.c_proj",
    "cls_token": "class_embedding",
}


def open_clip_state(model):
    """Return a timm CLIP model's weights under OpenCLIP's names."""
    state = {"logit_scale": torch.ones(1)}
    for key, value in model.state_dict().items():
        for ours, theirs in OPENAI.items():
            key = key.replace(ours, theirs)
        key = key.replace("norm.", "ln_post.")
        if key in ("class_embedding", "positional_embedding"):
            value = value.squeeze()
        state[f"visual.{key}"] = value.clone()
    state["visual.proj"] = torch.zeros(24, 16)
    state["transformer.resblocks.0.ln_1.weight"] = torch.zeros(8)  # of the text model
    return state


@pytest.mark.parametrize("shrunk", ["clip_b16"], indirect=True)
def test_open_clip_names_are_converted(tmp_path, shrunk):
    model = weights.build_random(FROZEN_BACKBONES[shrunk]().network, 5)
    save_file(open_clip_state(model), tmp_path / "clip.safetensors")
    assert same(build(shrunk, tmp_path / "clip.safetensors"), model)


@pytest.mark.slow
@pytest.mark.parametrize("shrunk", FILTERS, indirect=True)
@pytest.mark.parametrize(
    "size", [{"patch_size": 4, "img_size": 16}, {"img_size": 64}, {"depth": 3}, {"embed_dim": 48}]
)
def test_weights_of_other_sizes_are_refused_not_resized(tmp_path, shrunk, size):
    """timm's filter would resize the patches of the first and the positions of the second."""
    other = timm.create_model(model_of(shrunk), **size)
    save_file(other.state_dict(), tmp_path / "other.safetensors")
    with pytest.raises(WeightsUnavailableError, match=f"the weights do not fit {shrunk}") as error:
        build(shrunk, tmp_path / "other.safetensors")
    one_line(error)


@pytest.mark.slow
@pytest.mark.parametrize("shrunk", FILTERS, indirect=True)
@pytest.mark.parametrize(
    "corrupt",
    [
        lambda state: state.pop("norm.bias"),
        lambda state: state.update(extra=torch.zeros(1)),
        lambda state: state.update(model=torch.zeros(1)),
        lambda state: state.update(encoder=torch.zeros(1)),
        lambda state: state.update(pos_embed=torch.zeros(3)),
        lambda state: state.update({"patch_embed.proj.weight": torch.zeros(5)}),
        lambda state: state.update({"patch_embed.proj.weight": torch.zeros(24, 3, 0, 8)}),
        lambda state: state.update({"visual.class_embedding": torch.zeros(24)}),
        lambda state: state.clear(),
    ],
)
def test_mismatched_names_or_shapes_are_rejected(tmp_path, shrunk, corrupt):
    state = build(shrunk, "random").state_dict()
    corrupt(state)
    save_file(state, tmp_path / "other.safetensors")
    with pytest.raises(WeightsUnavailableError, match=f"the weights do not fit {shrunk}") as error:
        build(shrunk, tmp_path / "other.safetensors")
    one_line(error)


class Trap:
    """Records whether it has been unpickled."""

    opened = False

    def __reduce__(self):
        return setattr, (Trap, "opened", True)


@pytest.mark.slow
@pytest.mark.parametrize("shrunk", ["vit_b32"], indirect=True)
@pytest.mark.parametrize("suffix", [".safetensors", ".pth"])
def test_a_pickle_is_rejected_without_loading_it(tmp_path, shrunk, suffix):
    file = tmp_path / f"weights{suffix}"
    file.write_bytes(pickle.dumps({"a": Trap()}))
    for name in ("nano", "skills", shrunk):
        with pytest.raises(WeightsUnavailableError, match="not a safetensors file") as error:
            build(name, file)
        assert str(file) in one_line(error)
    assert not Trap.opened


def test_error_names_a_missing_file(tmp_path):
    with pytest.raises(WeightsUnavailableError, match="there is no such file") as error:
        build("nano", tmp_path / "absent.safetensors")
    assert "absent.safetensors" in one_line(error)


@pytest.mark.slow
def test_weights_of_another_architecture_are_refused(tmp_path, nano, small):
    file = tmp_path / "nano.safetensors"
    save_file(nano.state_dict(), file)
    with pytest.raises(WeightsUnavailableError, match="the weights do not fit small") as error:
        build("small", file)
    assert f"backbone.weights={file}" in one_line(error)


@pytest.mark.parametrize("name", PRETRAINED)
@pytest.mark.parametrize("failure", [ConnectionError("no route"), OSError("x"), KeyError("y")])
def test_offline_error_names_the_repository_and_the_setting(monkeypatch, failure, name):
    requests = []

    class Session:
        def head(self, url, **_):
            requests.append(url)
            raise failure

    def no_download(*_, **__):
        raise AssertionError("the download retries for 20 s; it must not be tried")

    monkeypatch.setattr(huggingface_hub.utils, "get_session", Session)
    monkeypatch.setattr(huggingface_hub, "try_to_load_from_cache", lambda *_, **__: None)
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", no_download)
    with pytest.raises(WeightsUnavailableError) as error:
        build(name)
    text = one_line(error)
    assert len(requests) == 1
    assert FROZEN_BACKBONES[name]().network.repo in text and "backbone.weights=PATH" in text
    assert type(failure).__name__ in text
    cached, how = weights.available(FROZEN_BACKBONES[name]().network)
    assert not cached and text.endswith(how)


@pytest.mark.slow
def test_a_cached_download_needs_no_network(tmp_path, monkeypatch, small):
    model = weights.build_random(small, 3)
    save_file(model.state_dict(), tmp_path / "model.safetensors")
    cached = str(tmp_path / "model.safetensors")
    monkeypatch.setattr(huggingface_hub.utils, "get_session", None)
    monkeypatch.setattr(huggingface_hub, "try_to_load_from_cache", lambda *_, **__: cached)
    assert weights.available(small) == (True, cached)
    assert same(model, build("small"))


def test_bundled_weights_are_small_and_record_their_provenance():
    available, where = weights.available(Nano().network)
    assert available
    file = weights.ASSETS / "nano.safetensors"
    assert where == str(file) and file.stat().st_size <= 5 * 2**20
    notes = weights.read_metadata(file)
    for key in ("command", "seed", "images", "steps", "seconds", "torch", "timm", "numpy"):
        assert notes.get(key), f"{key} is missing in the weights' notes"
    done, _, planned = notes["steps"].partition(" of ")
    assert done == planned, "the shipped weights are an unfinished run's"
    model = build("nano")
    assert not same(model, weights.build_random(Nano().network, int(notes["seed"])))
    assert all(value.isfinite().all() for value in model.state_dict().values())

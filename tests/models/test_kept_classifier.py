"""`backbone.keep_classifier` follows the stated class order, and new models do not keep it."""

import inspect
import json

import numpy as np
import pytest
import timm
import torch
from safetensors.torch import load_file, save_file

import fedscale as fs
from fedscale.models.pretrained.class_names import names_in_config
from tests.support.corrections import faults

IMAGES = np.random.default_rng(0).integers(256, size=(6, 16, 16, 3), dtype=np.uint8)
SORTED = ["cat", "dog", "fox"]
ROTATED = ["dog", "fox", "cat"]
VIT = {"img_size": 16, "patch_size": 8, "depth": 1, "embed_dim": 12}


def export(folder, names, architecture="vit_tiny_patch16_224"):
    """Save a model with these class names, and return its logits for `IMAGES`."""
    model = timm.create_model(architecture, num_classes=len(names), **VIT).eval()
    for parameter in model.parameters():
        parameter.data += 0.2 * torch.randn_like(parameter)
    folder.mkdir(exist_ok=True)
    save_file(model.state_dict(), folder / "model.safetensors")
    config = {"architecture": architecture, "model_args": VIT, "label_names": names}
    config["pretrained_cfg"] = {"input_size": [3, 16, 16]}
    (folder / "config.json").write_text(json.dumps(config))
    return model(torch.tensor(IMAGES).permute(0, 3, 1, 2) / 127.5 - 1).detach()


def configure(folder, method="fedavg", classes=SORTED, **more):
    split = IMAGES, np.resize(classes, 6)
    keys = {"backbone.name": f"hf:{folder}", "backbone.keep_classifier": True, "local.lr": 1e-9}
    keys |= {"data.clients": 2, "data.partition": "iid", "regime.participation": 1}
    return fs.preset(method, data=(split, split), rounds=1, cpus_per_worker=1, **keys | more)


@pytest.mark.slow_except("head-vit*")
@pytest.mark.parametrize(
    ("train", "architecture"),
    [
        ("head", "vit_tiny_patch16_224"),
        ("lora", "vit_tiny_patch16_224"),
        ("all", "deit_tiny_distilled_patch16_224"),
    ],
)
def test_each_class_gets_the_row_with_its_name(tmp_path, train, architecture):
    logits = export(tmp_path, ["Dog", "Fox", "Cat"], architecture)
    run = fs.run(configure(tmp_path, **{"backbone.train": train}))
    fs.save_model(run, tmp_path / "run.safetensors")
    for source in (run, tmp_path / "run.safetensors"):
        predicted = fs.load_model(source)(IMAGES)
        torch.testing.assert_close(predicted, logits[:, [2, 0, 1]], atol=1e-4, rtol=0)


@pytest.mark.slow
def test_a_weights_file_has_the_order_of_its_own_folder(tmp_path):
    export(tmp_path / "base", SORTED)
    logits = export(tmp_path / "tuned", ROTATED)
    weights = {"backbone.weights": str(tmp_path / "tuned/model.safetensors")}
    model = fs.load_model(fs.run(configure(tmp_path / "base", **weights)))
    torch.testing.assert_close(model(IMAGES), logits[:, [2, 0, 1]], atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    "config",
    [
        {"label_names": {"1": "a", "0": "b"}},
        {"id2label": {"0": "b", "1": "a"}},
        {"pretrained_cfg": {"label_names": ["b", "a"]}},
        {"labels": ["b", "a"]},
    ],
)
def test_each_way_of_saving_the_names_is_read(config):
    assert names_in_config(config) == ("b", "a")


@pytest.mark.parametrize("names", [["dog", "kitten", "fox"], [*SORTED, "owl"]])
def test_other_classes_are_refused_with_both_orders(tmp_path, names):
    export(tmp_path, names)
    with pytest.raises(fs.ConfigError, match=rf"\[{names[0]}, {names[1]}.*are \[cat, dog"):
        fs.run(configure(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "classes", "warns"),
    [
        (["cats", "dogs", "fox"], SORTED, True),
        (ROTATED, [0, 1, 2], False),
        (["LABEL_0", "LABEL_1", "LABEL_2"], SORTED, False),
    ],
)
def test_classes_without_equal_names_are_matched_by_position(tmp_path, names, classes, warns):
    logits = export(tmp_path, names)
    run = fs.run(configure(tmp_path, classes=classes))
    torch.testing.assert_close(fs.load_model(run)(IMAGES), logits, atol=1e-4, rtol=0)
    assert ("matched by position" in run.summary["warnings"]) == warns
    assert not run.config.backbone.correction


@pytest.mark.slow_except("ifca-all")
@pytest.mark.parametrize("train", ["all", "head", "lora"])
@pytest.mark.parametrize("method", ["ifca", "fedem"])
def test_only_the_first_model_keeps_the_classifier(tmp_path, method, train):
    export(tmp_path, SORTED)
    saved = load_file(tmp_path / "model.safetensors")
    run = fs.run(configure(tmp_path, method, **{"backbone.train": train}))
    first, second, third = run.server_state()["models"]
    torch.testing.assert_close(first["head.weight"], saved["head.weight"])
    for one, other in ((first, second), (second, third)):
        assert (one["head.weight"] - other["head.weight"]).abs().max() > 0.01
    if train == "all":
        torch.testing.assert_close(second["pos_embed"], saved["pos_embed"])


def test_only_the_affected_runs_get_new_ids(tmp_path):
    export(tmp_path / "sorted", SORTED)
    export(tmp_path / "rotated", ROTATED)

    def corrected(config):
        return [key for key, value in config.flat().items() if str(value).startswith("corrected")]

    rotated = configure(tmp_path / "rotated")
    assert corrected(rotated) == ["backbone.code"]
    assert not corrected(rotated.replace({"backbone.keep_classifier": False}))
    assert not corrected(configure(tmp_path / "sorted"))
    assert not corrected(configure(tmp_path / "sorted", "heterofl", **{"algorithm.levels": 1}))
    for method in ("fedem", "fml", "ifca"):
        config = configure(tmp_path / "sorted", method)
        assert corrected(config) == ["algorithm.code"]
        assert not corrected(config.replace({"backbone.keep_classifier": False}))
        assert not corrected(config.replace({"backbone.train": "head"}))
    assert not corrected(config.replace({"algorithm.clusters": 1}))


class Ensemble(fs.Algorithm):
    def initialize(self, server):
        server.state["other"] = server.new_model().state_dict()


def test_a_stored_run_of_a_custom_algorithm_is_reported(tmp_path):
    export(tmp_path, SORTED)
    for algorithm, is_reported in ((Ensemble(), True), (fs.Algorithm(), False)):
        run = configure(tmp_path, algorithm=algorithm)
        found = faults(run, "0.12.0", source=inspect.getsource(Ensemble) if is_reported else "pass")
        assert ("new_model()" in found) == is_reported

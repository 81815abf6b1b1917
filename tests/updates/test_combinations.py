"""Every component changes every method family's result or is refused before training."""

from functools import cache

import numpy as np
import pytest
import torch

import fedscale as fs
from tests.engine import test_methods
from tests.support import tabular, tiny_run
from tests.updates.support import models, train

COMPONENTS = {
    "privacy": {"privacy.noise": 0.5, "privacy.clip": 0.1},
    "compression": {"compression.name": "topk"},
    "robust": {"merge.name": "median"},
    "sign_flip": {"attack.name": "sign_flip", "attack.fraction": 0.4},
    "label_flip": {"attack.name": "label_flip", "attack.fraction": 0.4},
    "alie": {"attack.name": "alie", "attack.fraction": 0.4},
}
ON_UPDATES = "compression", "sign_flip", "alie"
NETWORKS = {
    **{
        name: {}
        for name in (
            "fedavg",
            "fedprox",
            "fedadam",
            "ditto",
            "dpsgd",
            "cstc",
            "pdfl",
            "lora",
            "fedbn",
        )
    },
    "fedbuff": {"privacy": "does not support"},
    "fedasync": {name: "fedasync" for name in COMPONENTS if name != "compression"},
    "adpsgd": {name: "does not support" for name in COMPONENTS if name != "robust"},
    "sgp": dict.fromkeys(COMPONENTS, "push_sum"),
    "scaffold": {"privacy": "control variates"},
    "tracking": {"privacy": "control variates"},
    "feddyn": {"privacy": "after the noise"},
    "d2": {"privacy": "noise again", "robust": "regime.lazy"},
    "ssdfl": {"privacy": "survey"},
    "tthf": {"privacy": "survey"},
}
PROMPTS = {
    "dfrost": {},
    "fedprompt": {},
    "fedopal": {"robust": "statistics"},
    "fedopal_gossip": {"robust": "statistics"},
    "afl": {"robust": "statistics", **dict.fromkeys(ON_UPDATES, "trains none")},
    "local": dict.fromkeys(COMPONENTS, "send nothing"),
}
REFUSALS = NETWORKS | PROMPTS


def network():
    return torch.nn.Sequential(
        torch.nn.Linear(6, 16), torch.nn.Linear(16, 16), torch.nn.Linear(16, 3)
    )


def configure(method, component):
    keys = COMPONENTS.get(component, {}) | {"rounds": 2}
    if method == "afl":
        keys["prompts.count"] = 0
    if method in PROMPTS:
        return tiny_run.config(
            method,
            **keys
            | {"rounds": 1, "data.clients": 4, "data.train_size": 12, "data.partition": "iid"},
        )
    if method == "lora":
        return tabular.config(backbone=network, **keys, **{"backbone.train": "lora"})
    if method == "fedbn":
        keys |= {"backbone.name": "mlp", "data.partition": "iid"}
    return tabular.config(method, **keys)


@cache
def result(method, component=""):
    start = tiny_run.orchestrator if method in PROMPTS else tabular.start
    return tiny_run.finish(start(configure(method, component))).payload()


@pytest.mark.slow_except("fedavg-compression", "dpsgd-compression")
@pytest.mark.parametrize("component", COMPONENTS)
@pytest.mark.parametrize("method", REFUSALS)
@pytest.mark.usefixtures("small_transformers")
def test_a_pair_has_an_effect_or_is_refused(method, component):
    if reason := REFUSALS[method].get(component):
        with pytest.raises(fs.ConfigError, match=reason):
            configure(method, component)
        return
    plain, changed = result(method), result(method, component)
    shared = [name for name in plain if not name.startswith("kept.")]
    assert any(not np.allclose(plain[name], changed[name], atol=1e-6) for name in shared)


@pytest.mark.parametrize(
    ("method", "components", "reason"),
    [
        ("ntkdfl", ("privacy", "label_flip", *ON_UPDATES), "Jacobians"),
        ("pfpt", ("privacy", *ON_UPDATES), "fixed size"),
        ("dense", ("privacy", "alie"), "distil"),
        ("fedpft", ("privacy", "robust"), "statistics"),
        ("fedcgs", ("privacy", "robust"), "statistics"),
        ("fedpft", ON_UPDATES, "trains none"),
        ("fedcgs", ON_UPDATES, "trains none"),
        ("centralized", COMPONENTS, "centralized"),
    ],
)
def test_other_kinds_of_messages_are_refused(method, components, reason):
    for component in components:
        with pytest.raises(fs.ConfigError, match=reason):
            fs.preset(method, "offline", COMPONENTS[component])


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize(
    ("method", "keys", "components"),
    [
        ("dense", {}, ("compression", "sign_flip", "label_flip")),
        ("pfpt", {"rounds": 1, "merge.loops": 1, "regime.participation": 1}, ("label_flip",)),
        ("fedcgs", {}, ("label_flip",)),
        ("fedpft", {"data.train_size": 120}, ("label_flip",)),
    ],
)
def test_the_remaining_pairs_have_an_effect(method, keys, components):
    def final_state(settings):
        config = test_methods.config(method, **keys | settings)
        return tiny_run.finish(test_methods.run(config)).payload()

    plain = final_state({})
    for component in components:
        changed = final_state(COMPONENTS[component])
        assert not tiny_run.same(plain, {name: changed[name] for name in plain})


ALL = COMPONENTS["privacy"] | {"compression.name": "quantize", "attack.name": "gaussian"}
ROBUST = ALL | {"attack.name": "mimic", "merge.name": "centered_clip", "merge.bucket_size": 2}
TOGETHER = [
    ("fedadam", ALL),
    ("fedavg", ROBUST | {"privacy.mode": "local"}),
    ("dpsgd", ROBUST),
    ("cstc", ROBUST | {"clients": 6, "regime.tau_a": 1}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "keys"), TOGETHER)
def test_resume_is_bit_for_bit(method, keys, tmp_path):
    config = tabular.config(method, workers=2, **keys)
    whole = tiny_run.finish(tabular.start(config))
    tabular.start(config, tmp_path).advance()
    resumed = tabular.start(config, tmp_path, resume=True)
    assert 0 < resumed.committed < config.total_steps
    assert tiny_run.same(tiny_run.finish(resumed).payload(), whole.payload())
    assert resumed.last()["privacy_epsilon"] == whole.last()["privacy_epsilon"]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "keys"), TOGETHER)
def test_results_do_not_depend_on_the_workers(method, keys):
    one, three = (models(train(method, workers=workers, **keys)) for workers in (1, 3))
    np.testing.assert_allclose(one, three, atol=1e-5)


class ReadsEveryone(fs.Merge):
    def merge(self, near):
        return near.mean(near.received.trained)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_the_dense_layout_gives_the_same_result(method):
    keys = ALL | {"attack.name": "ipm", "privacy.mode": "local", "regime.participation": 0.5}
    dense = train(method, merge=ReadsEveryone(), **keys)
    assert dense.past["dense"]
    np.testing.assert_allclose(models(dense), models(train(method, **keys)), atol=1e-5)


@pytest.mark.slow
def test_an_attack_can_be_limited_to_the_prompts():
    on_prompts = configure("dfrost", "sign_flip").replace({"attack.on": "prompts"})
    plain, attacked = (
        tiny_run.finish(tiny_run.orchestrator(config)).payload()
        for config in (configure("dfrost", ""), on_prompts)
    )
    assert [name for name in plain if (plain[name] != attacked[name]).any()] == ["prompts"]


def test_batch_norm_statistics_keep_learning_in_robust_clusters():
    keys = {"backbone.name": "mlp", "backbone.batch_norm": True, "data.partition": "iid"}
    payload = train("sdfl", merge__name="median", rounds=1, **keys).payload()
    means = [v for name, v in payload.items() if name.startswith("sent.buffers") and "mean" in name]
    assert means and all(mean.any() for mean in means)


class Truncating(fs.Compression):
    def compress(self, update, rng):
        return update[:1]

    def size(self, count):
        return 4


def test_a_wrong_result_of_a_custom_hook_is_named():
    with pytest.raises(RuntimeError, match=r"Truncating, compress.*shape \(1,\)"):
        train(compression=Truncating())

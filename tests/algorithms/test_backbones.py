"""An `fs.Algorithm` trains every kind of model, on every task, as the batched update does."""

import numpy as np
import pytest

import fedscale as fs
from tests.algorithms.examples import Explicit, Plain
from tests.support import languages, tabular


def assert_same_run(config, algorithm, tolerance=2e-4):
    expected, actual = fs.run(config), fs.run(config.replace({"algorithm": algorithm}))
    for name, value in expected.payload.items():
        if not name.startswith("kept."):
            np.testing.assert_allclose(actual.payload[name], value, atol=tolerance, err_msg=name)
    score = config.task.main_measure.mean
    for column in (score, "bytes_sent", "loss"):
        assert actual.summary[column] == pytest.approx(expected.summary[column], rel=2e-3), column
    np.testing.assert_allclose(actual.clients["loss"], expected.clients["loss"], rtol=2e-3)


@pytest.mark.slow_except("dfrost-Plain")
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize(
    "method, algorithm",
    [("dfrost", Plain), ("pfpt_dec", Plain), ("dfedavgm_pp", Explicit), ("dpsgd_pt", Explicit)],
)
def test_prompt_tuning_and_its_aggregation_rules(method, algorithm):
    keys = {"data.clients": 4, "data.train_size": 12, "data.test_size": 10, "graph.degree": 2}
    keys |= {"rounds": 2, "local.steps": 2, "precision": "float32", "optimizer.name": "sgd"}
    keys |= {"local.epochs": 1, "local.lr": 0.01, "local.prompt_lr": 0.1, "cpus_per_worker": 1}
    keys |= {"merge.loops": 3} if method == "pfpt_dec" else {}
    assert_same_run(fs.preset(method, "offline", keys), algorithm())


def test_the_built_in_cnn_with_augmentation():
    keys = {"data.clients": 3, "data.train_size": 60, "data.test_size": 20, "rounds": 1}
    keys |= {"local.random_crop": 2, "local.random_flip": True, "backbone.channels": "4-4"}
    assert_same_run(fs.preset("fedavg", "offline", keys), Explicit())


@pytest.mark.slow
def test_regression():
    (x, _), (test, _) = tabular.dataset(120)
    data = (x, x[:, 0] * 2.5), (test, test[:, 0] * 2.5)
    assert_same_run(tabular.config(data=data), Explicit())


@pytest.mark.slow_except("True-lora")
@pytest.mark.parametrize(("causal", "train"), [(True, "lora"), (False, "prompts"), (False, "all")])
def test_language_models(causal, train, cache):
    dropout = (
        ("attn_pdrop", "embd_pdrop", "resid_pdrop")
        if causal
        else ("hidden_dropout_prob", "attention_probs_dropout_prob")
    )
    languages.write(folder := cache.parent / "model", causal, **dict.fromkeys(dropout, 0))
    rng = np.random.default_rng(0)
    texts = (" ".join(rng.choice(languages.WORDS, 4 + n % 5)) for n in range(60))
    rows = (f"{text},{n % 2}" for n, text in enumerate(texts))
    (cache.parent / "texts.csv").write_text("\n".join(["text,label", *rows]))
    keys = {"data.name": "texts.csv", "data.clients": 2, "data.partition": "iid", "rounds": 1}
    keys |= {"backbone.name": f"hf:{folder}", "backbone.train": train, "backbone.length": 16}
    keys |= {"precision": "float32", "regime.participation": 1, "cpus_per_worker": 1}
    assert_same_run(fs.preset("fedavg", "offline", keys), Explicit())

"""Language models: prompt gradients compared with `transformers`, and complete runs."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.data.custom.table import BadDataError
from fedscale.models.language import inference, library, prompted
from fedscale.models.prompted.promptless import Promptless
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan
from tests.support import languages

RNG = np.random.default_rng(0)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Maps `causal` to a saved model's folder and the `transformers` model itself."""
    folders = {causal: tmp_path_factory.mktemp("model") for causal in (False, True)}
    return {causal: (folder, languages.write(folder, causal)) for causal, folder in folders.items()}


def load_prompted(models, causal):
    folder, _ = models[causal]
    settings = json.loads((folder / "config.json").read_text())
    source = library.describe_model("x", str(folder), settings)
    assert source.causal == causal
    model = library.build(source, library.load_weights(source, "pretrained", ""))
    return prompted.PromptedLanguageModel(model, precision="float32", device="cpu")


def padded(lengths, most=7):
    """Return random token IDs (B, most), padded with -1."""
    tokens = RNG.integers(4, 40, (len(lengths), most))
    return np.where(np.arange(most) < np.array(lengths)[:, None], tokens, -1)


def reference_forward(model, row, prompts):
    """Run the `transformers` model on one unpadded text with prompts prepended."""
    words = model.get_input_embeddings()(torch.tensor(row[row >= 0]))
    return model(inputs_embeds=torch.cat([prompts, words])[None])


def test_padded_encoder_features_match_transformers(models):
    tokens = np.array([[9, 8, 7, 6], [5, -1, -1, -1], [12, 30, 4, -1], [21, 6, -1, -1]])
    model = models[False][1]
    actual = Promptless(load_prompted(models, False)).tokens(tokens)[:, 0]
    none = torch.zeros(0, actual.shape[1])
    expected = [reference_forward(model, row, none).last_hidden_state[0].mean(0) for row in tokens]
    torch.testing.assert_close(actual, torch.stack(expected), rtol=1e-4, atol=1e-5)


def test_encoder_prompt_gradients_match_transformers(models):
    model, counts = models[False][1], [2, 3]
    tokens, labels = padded([7, 2, 5, 1, 4]), torch.tensor([0, 1, 1, 0, 1])
    learner = prompted.Classifier(load_prompted(models, False))
    payload = learner.initial([0, 1], count=3, patch=1, num_classes=2, init="per_client", seed=0)
    payload["head.weight"] = torch.randn(payload["head.weight"].shape)
    grads, losses = learner.gradients(payload, learner.inputs(tokens), labels, counts)
    for client, rows in enumerate(([0, 1], [2, 3, 4])):
        params = {name: value[client].clone().requires_grad_() for name, value in payload.items()}
        hidden = [
            reference_forward(model, tokens[r], params["prompts"]).last_hidden_state[0, 3:]
            for r in rows
        ]
        means = torch.stack([each.mean(0) for each in hidden])
        loss = F.cross_entropy(
            F.linear(means, params["head.weight"], params["head.bias"]), labels[rows]
        )
        assert losses[client] == pytest.approx(loss.item(), rel=1e-5)
        for name, grad in zip(params, torch.autograd.grad(loss, [*params.values()]), strict=True):
            torch.testing.assert_close(grads[name][client], grad, rtol=1e-4, atol=1e-6)


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    """A file with 96 texts from 4 clients; the two classes use disjoint words."""
    file = tmp_path_factory.mktemp("data") / "texts.jsonl"
    kinds = languages.WORDS[:26], languages.WORDS[26:]
    rows = [
        {"text": " ".join(RNG.choice(kinds[n % 2], 3 + n % 9)), "label": n % 2, "user": n // 2 % 4}
        for n in range(96)
    ]
    file.write_text("\n".join(map(json.dumps, rows)))
    return str(file)


def config(models, texts, method, causal=False, **more):
    """A run on the texts with a client for each of their users."""
    settings = {
        "backbone.name": f"hf:{models[causal][0]}",
        "backbone.length": 12,
        "task.name": "tokens" if causal else "classes",
        "data.name": texts,
        "data.partition": "natural",
        "prompts.count": 3,
        "rounds": 4,
        "eval_every": 4,
    }
    regime = {"graph.name": "complete"} if "d" in method[:2] else {}
    return fs.preset(method, spare=[], **{**settings, **regime, **more})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "causal", "more"),
    [
        ("dfrost", False, {}),
        ("dfrost", True, {}),
        ("fedprompt", False, {}),
        ("scaffold", True, {"backbone.train": "lora", "regime.participation": 1, "local.lr": 1}),
        ("dpsgd", False, {"backbone.train": "all"}),
    ],
)
def test_methods_learn_from_texts(models, texts, method, causal, more):
    run = fs.run(config(models, texts, method, causal, **{"local.lr": 0.02, **more}))
    last, column = run.rounds.iloc[-1], "right_tokens_mean" if causal else "accuracy_mean"
    assert run.rounds["loss"].iloc[-1] < run.rounds["loss"].iloc[0]
    assert 0 < last[column] < 1
    model = fs.load_model(run, client=1)
    if causal:
        assert last["perplexity"] > 1
        start = "ba be bi"
        actual = model.generate(start, max_new_tokens=5, do_sample=False)
        assert actual.startswith(start) and actual != start
    else:
        assert model(["ba be", "so to ta"]).shape == (2, 2)


@pytest.mark.slow
def test_a_saved_model_generates_the_same_text(models, texts, tmp_path):
    run = fs.run(config(models, texts, "fedprompt", True))
    fs.save_model(run, tmp_path / "m.safetensors")
    texts = [
        fs.load_model(source).generate("ba", max_new_tokens=9, do_sample=False)
        for source in (run, tmp_path / "m.safetensors")
    ]
    assert texts[0] == texts[1]
    with pytest.raises(BadDataError, match=r"70 tokens, but with max_new_tokens=9 .* at most 52"):
        fs.load_model(run).generate("ba " * 70, max_new_tokens=9)


REFUSED = {
    "a causal model asked for classes": (
        True,
        {"task.name": "classes"},
        "task.name=classification: .* is a causal language model; use task.name=causal_lm",
    ),
    "an encoder asked for the next token": (
        False,
        {"task.name": "tokens"},
        "use task.name=classification",
    ),
    "more tokens than the model reads": (
        False,
        {"backbone.length": 100},
        "backbone.length=100: .* at most 64 tokens, including 3 prompts; use a length from 2 to 61",
    ),
    "images": (False, {"data.name": "fashion"}, "needs text, but data.name=fashion has none"),
    "prompts for images": (
        False,
        {"prompts.name": "pool"},
        "prompts.name=pool: this prompt type needs",
    ),
    "a head in closed form": (
        True,
        {"head.name": "ridge"},
        "head.name=ridge: needs task.name=classification",
    ),
}


@pytest.mark.parametrize("case", REFUSED)
def test_incompatible_settings_give_one_line_errors(models, texts, case):
    causal, more, message = REFUSED[case]
    partition = {"data.partition": "iid", "data.clients": 4} if "data.name" in more else {}
    with pytest.raises(fs.ConfigError, match=message) as error:
        config(models, texts, "fedprompt", causal, **partition, **more)
    assert "\n" not in str(error.value)


def test_an_unsuitable_or_missing_tokenizer_is_rejected(models, texts, tmp_path):
    foreign = tmp_path / "foreign.jsonl"
    rows = [{"text": f"ein anderer Satz {n}", "label": n % 2, "user": n % 4} for n in range(40)]
    foreign.write_text("\n".join(map(json.dumps, rows)))
    with pytest.raises(fs.ConfigError, match="% of the tokens are unknown"):
        fs.run(config(models, str(foreign), "fedprompt"))
    no_tokenizer = tmp_path / "no_tokenizer"
    no_tokenizer.mkdir()
    for file in models[False][0].glob("*"):
        if "token" not in file.name:
            (no_tokenizer / file.name).write_bytes(file.read_bytes())
    with pytest.raises(fs.ConfigError, match="has no tokenizer"):
        fs.run(config(models, texts, "fedprompt", **{"backbone.name": f"hf:{no_tokenizer}"}))


def test_truncation_keeps_the_final_special_token(models):
    folder = models[False][0]
    source = library.describe_model(
        "x", str(folder), json.loads((folder / "config.json").read_text())
    )
    actual = inference.encode_texts(source, ["ba be bi bo", "", "da"], 4)
    assert actual.tolist() == [[1, 4, 5, 2], [1, 2, -1, -1], [1, 8, 2, -1]]


def test_the_example_sweep_is_valid(models, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "shakespeare").mkdir()
    speeches = (f"Speaker {n % 10}:\n{'ba be bi bo ' * 40}" for n in range(80))
    (tmp_path / "shakespeare/input.txt").write_text("\n\n".join([*speeches, "Guard:\nHo!"]))
    script = runpy.run_path(str(Path(__file__).parents[3] / "sweeps/language_prompts.py"))
    tiny = {"backbone.name": f"hf:{models[True][0]}"}
    plan = Plan.make(script["SWEEP"], Request(overrides=tiny, seeds=(0, 1), address="local"))
    assert len(plan.run_ids) == 8
    assert {run.data.dataset_metadata.clients for run, _ in plan.grid} == {10}
    plan = Plan.make(script["SWEEP"], Request(scale="paper", overrides=tiny, address="local"))
    assert {(run.data.name, run.task.key) for run, _ in plan.grid} == {("shakespeare", "tokens")}

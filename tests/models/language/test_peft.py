"""Losses, gradients and exported adapters, compared with `transformers` and `peft`."""

import numpy as np
import peft
import pytest
import torch
import torch.nn.functional as F
import transformers
from safetensors.torch import load_file

import fedscale as fs
from fedscale.core.payload import DRAWS
from fedscale.engine.problems import load_problem
from fedscale.models.fast import processor, products
from fedscale.models.language import frozen_linear, layers
from fedscale.models.language.export import adapter_files
from fedscale.models.lora import LoRA
from fedscale.tasks.causal_lm import TOKEN_FLAG

CAUSAL = ["gpt2", "llama", "qwen2", "gemma", "gemma2"]
PROMPTS = {"backbone.train": "prompts"}
OUTER = {"lora.target_modules": ".*(q_proj|lm_head|embed_tokens)", "lora.alpha": 8}
BATCHES = slice(0, 2), slice(2, 5)


def prepare(config, precision="float32"):
    """Return a learner, two clients with different parameters, and five samples with labels."""
    problem = load_problem(config)
    data, learner = problem.dataset, config.backbone.learner(config, problem, precision, "cpu")
    learner.chunk_tokens = 4
    torch.manual_seed(0)
    entries = learner.initial([0, 1], count=3).items()
    payload = fs.Payload({k: v + 0.1 * torch.randn_like(v) for k, v in entries})
    labels = torch.tensor(config.task.targets(data.train, data)[:5])
    return learner, payload, learner.inputs(data.train.images[0][:5]), labels


def base_model(config):
    source = config.backbone.model
    auto = transformers.AutoModelForCausalLM if source.causal else transformers.AutoModel
    return auto.from_pretrained(source.repo)


def causal_loss(model, tokens):
    ids, mask = tokens.clamp(min=0) % TOKEN_FLAG, tokens >= 0
    labels = ids.masked_fill(ids != tokens, -100)
    return model(input_ids=ids, attention_mask=mask.long(), labels=labels).loss


def encoder_logits(model, folder, inputs):
    mask = inputs["attention_mask"][..., None]
    hidden = model(**inputs).last_hidden_state[:, -mask.shape[1] :]
    return F.linear((hidden * mask).sum(1) / mask.sum(1), **load_file(folder / "head.safetensors"))


@pytest.mark.slow_except("llama-options1")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *((kind, {"lora.alpha": 12}) for kind in (*CAUSAL, "bert", "electra", "deberta-v2")),
        *((kind, PROMPTS) for kind in ("gpt2", "gemma2")),
        ("llama", {"lora.target_modules": "q_proj+mlp.up_proj", "lora.freeze_a": True}),
        ("gemma2", OUTER),
        ("gpt2", {"lora.target_modules": "wte+wpe+lm_head"}),
        ("bert", {"lora.target_modules": ".*(query|_embeddings)"}),
        ("gpt2", {"backbone.gradient_checkpointing": True}),
        ("llama", {"backbone.gradient_checkpointing": True, **PROMPTS}),
    ],
)
def test_losses_and_gradients_match_peft(configure, examples, kind, options, tmp_path, monkeypatch):
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: True)
    monkeypatch.setattr(products, "MIN_SIDE", 1)
    config = configure(kind, options)
    learner, payload, tokens, labels = prepare(config)
    grads, losses = learner.gradients(payload, tokens, labels, [2, 3], chunk=4)
    for client, rows in enumerate(BATCHES):
        files = adapter_files(config, learner, payload.at(slice(client, client + 1)))
        for name, content in files.items():
            (tmp_path / name).write_bytes(content)
        model = peft.PeftModel.from_pretrained(base_model(config), tmp_path).requires_grad_()
        if kind in CAUSAL:
            loss = causal_loss(model, tokens[rows])
        else:
            tokenizer = transformers.AutoTokenizer.from_pretrained(config.backbone.model.repo)
            tokenizer.pad_token = "[UNK]"
            pairs = [(f"{e['instruction']} {e['context']}", e["response"]) for e in examples[rows]]
            inputs = tokenizer(pairs, padding=True, return_tensors="pt", return_token_type_ids=True)
            loss = F.cross_entropy(encoder_logits(model, tmp_path, inputs), labels[rows])
        loss.backward()
        assert losses[client] == pytest.approx(loss.item(), rel=1e-4)
        for name in grads.keys() - {"head.weight", "head.bias"}:
            path = name.removeprefix("lora.").partition(".weight")[0]
            if path.removeprefix("model.") in getattr(learner.lora, "embeddings", ()):
                factor = f"base_model.{path}.lora_embedding_{'AB'[name[-1] == 'a']}.default"
                expected = model.get_parameter(factor).grad.T
                torch.testing.assert_close(grads[name][client], expected, rtol=1e-3, atol=2e-5)
                continue
            path = f"base_model.{path}.lora_{name[-1].upper()}.default.weight"
            path = "prompt_encoder.default.embedding.weight" if name == "prompts" else path
            expected = model.get_parameter(path).grad
            torch.testing.assert_close(grads[name][client], expected, rtol=1e-3, atol=2e-5)


@pytest.mark.slow_except("all-linear")
@pytest.mark.parametrize(
    "targets",
    [
        *("all-linear", r".*\.1\..+(q|v)_proj", ".+up_proj", ["o_proj", "0.mlp.down_proj"]),
        *(".*(q_proj|lm_head|embed_tokens)", ["lm_head"]),
    ],
)
def test_target_modules_select_the_same_layers_as_peft(configure, targets):
    config = configure("llama", {"lora.target_modules": targets})
    model = peft.get_peft_model(base_model(config), peft.LoraConfig(target_modules=targets))
    assert [*prepare(config)[0].lora.prefixes] == model.targeted_module_names


@pytest.mark.slow_except("llama-options0")
@pytest.mark.parametrize(("kind", "options"), [("llama", {}), ("llama", PROMPTS), ("bert", {})])
def test_equal_batches_share_a_pass_without_mixing_clients(configure, kind, options):
    learner, payload, tokens, labels = prepare(configure(kind, options))
    (item,) = learner._plan(payload, tokens[:4], np.array([0, 0, 1, 1]), None)
    assert item.clients.tolist() == [0, 1]
    shared, separate = (
        learner.gradients(payload, tokens[:4], labels[:4], [2, 2], chunk=size) for size in (4, 1)
    )
    torch.testing.assert_close(shared, separate, rtol=1e-3, atol=2e-5)


def test_short_sequences_are_not_padded_to_a_much_longer_one(configure):
    learner, payload, _, _ = prepare(configure())
    learner.pass_tokens = 160
    tokens = torch.tensor([5, 40, 6, 38])[:, None] - torch.arange(1, 41)
    plan = learner._plan(payload, tokens, np.array([0, 0, 1, 1]), None)
    assert [(item.rows.tolist(), item.length) for item in plan] == [([1, 3], 40), ([0, 2], 6)]


@pytest.mark.parametrize("kind", ["gpt2", "llama"], ids=["tied", "untied"])
def test_full_fine_tuning_matches_transformers(configure, kind):
    config = configure(kind, {"backbone.train": "all"})
    learner, payload, tokens, labels = prepare(config)
    grads, losses = learner.gradients(payload, tokens, labels, [2, 3])
    model = base_model(config)
    for parameter, value in zip(model.parameters(), payload.values(), strict=True):
        parameter.data = value[1]
    loss = causal_loss(model, tokens[2:])
    loss.backward()
    assert losses[1] == pytest.approx(loss.item(), rel=1e-5)
    for parameter, grad in zip(model.parameters(), grads.values(), strict=True):
        torch.testing.assert_close(grad[1], parameter.grad, rtol=1e-3, atol=1e-5)


@pytest.mark.slow_except("llama-options1")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *((kind, {"lora.alpha": 8}) for kind in (*CAUSAL[:4], "bert", "electra")),
        ("llama", {"lora.freeze_a": True, "seed": 3}),
        ("gemma", OUTER),
        ("gemma", PROMPTS),
        ("electra", PROMPTS),
    ],
)
def test_the_export_of_a_saved_model_gives_our_logits(configure, kind, options, tmp_path):
    run, file = fs.run(configure(kind, options)), tmp_path / "m.safetensors"
    fs.save_model(run, file)
    assert not any(name.startswith("fixed.") for name in load_file(file))
    fs.export_adapter(file, tmp_path / "adapter")
    model = peft.PeftModel.from_pretrained(base_model(run.config), tmp_path / "adapter")
    ids = torch.tensor(run.config.backbone.encoded(["ba do ki me"]))
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
    if kind in CAUSAL:
        expected = model(**inputs).logits[:, -ids.shape[1] : -1].flatten(1)
    else:
        expected = encoder_logits(model, tmp_path / "adapter", inputs)
    torch.testing.assert_close(fs.load_model(run)(["ba do ki me"]), expected, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("targets", ["all-linear", ".*_proj", ".*(q_proj|gate)"])
def test_targets_that_peft_applies_to_fused_experts_are_refused(targets):
    size = {"hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 1, "vocab_size": 8}
    config = transformers.MixtralConfig(**size, num_attention_heads=8)
    model = transformers.MixtralForCausalLM(config)
    layers.check_lora(model, LoRA(target_modules="q_proj+v_proj"), 4)
    with pytest.raises(ValueError, match=r"PEFT would also adapt .*mlp\.(gate|experts)"):
        layers.check_lora(model, LoRA(target_modules=targets), 4)


def test_a_model_saved_without_its_outer_adapters_keeps_its_logits(configure):
    old, payload, tokens, _ = prepare(
        configure(
            "llama", {"lora.target_modules": "q_proj", "lora.alpha": 8, "lora.freeze_a": True}
        )
    )
    payload = payload.at(slice(0, 1))
    expected = old.logits(payload, tokens)
    new = prepare(configure("llama", {**OUTER, "lora.freeze_a": True}))[0]
    new.fix({}, payload)
    torch.testing.assert_close(new.logits(payload, tokens), expected)


@pytest.mark.slow
def test_dropout_depends_only_on_the_client_even_with_checkpointing(configure):
    results = []
    for checkpointing, first, key in ((False, 0, 7), (True, 1, 7), (False, 1, 8)):
        options = {"lora.dropout": 0.5, "backbone.gradient_checkpointing": checkpointing}
        learner, payload, tokens, labels = prepare(configure("llama", options))
        payload = (payload | {DRAWS: torch.tensor([5, key])}).at(slice(first, 2))
        grads, _ = learner.gradients(
            payload, tokens[2 * first :], labels[2 * first :], [2, 3][first:]
        )
        results.append(torch.cat([value[-1].flatten() for value in grads.values()]))
    torch.testing.assert_close(results[0], results[1])
    assert not torch.allclose(results[0], results[2], atol=1e-3)


@pytest.mark.slow_except("False")
@pytest.mark.parametrize("native", [False, True])
def test_bfloat16_keeps_rotary_frequencies_and_approximates_the_gradients(
    configure, native, monkeypatch
):
    monkeypatch.setattr(frozen_linear, "has_native_bfloat16", lambda: native)
    results = []
    for precision in ("float32", "bfloat16"):
        learner, *batch = prepare(configure(), precision)
        results.append(
            torch.cat([g.flatten() for g in learner.gradients(*batch, [2, 3])[0].values()])
        )
    model = learner.shared_model.model
    assert (model.dtype, model.model.rotary_emb.inv_freq.dtype) == (torch.bfloat16, torch.float32)
    assert (results[0] - results[1]).norm() < 0.1 * results[0].norm()


def test_gpt2_adapters_of_older_releases_keep_their_meaning(configure):
    config = configure("gpt2", {"lora.target_modules": "0.attn.c_attn"})
    learner, name = prepare(config)[0], "transformer.h.0.attn.c_attn.weight"
    a, b, weights = torch.randn(1, 4, 48), torch.randn(1, 16, 4), base_model(config).state_dict()
    payload = fs.Payload({f"lora.model.{name}.a": a, f"lora.model.{name}.b": b})
    learner.fix({f"model.{k}": 2 * v for k, v in weights.items()}, payload)
    merged = learner.one(payload).model.get_parameter(name)
    torch.testing.assert_close(merged, 2 * weights[name] + b[0] @ a[0])

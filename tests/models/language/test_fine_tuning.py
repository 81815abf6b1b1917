"""Instruction tuning from the data file to the metrics, the report and the command line."""

import json
import pickle
import random
import runpy
import shutil
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import transformers
from click.testing import CliRunner
from rouge_score.rouge_scorer import RougeScorer

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.core import machine
from fedscale.data.show import partition_warnings
from fedscale.engine.problems import load_problem, partition_data
from fedscale.models.language.chat import ChatFormat
from fedscale.report.html import html_report
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan
from fedscale.tasks.answer_scores import answer_scores
from tests.support import languages
from tests.support.tiny_run import assert_order_is_irrelevant


def compare_answers(answers, references):
    """Return the answers' mean ROUGE-L F1 and their rate of exact matches."""
    rouge, is_exact = answer_scores(answers, references)
    return float(rouge.mean()), float(is_exact.mean())


def prompt_ids(example):
    text = f"to {example['instruction']} {example['context']} [END] ta"
    return languages.tokenizer(True)(text).input_ids


@pytest.mark.slow_except("mean")
@pytest.mark.parametrize("merge", ["mean", "products"])
def test_metrics_are_means_over_response_tokens(configure, examples, merge):
    options = {"local.epochs": 5, "merge.name": merge, "lora.alpha": 16}
    run = fs.run(configure("llama", options))
    model, losses, hits = fs.load_model(run).network.model, [], {0: [], 1: []}
    for example in examples[24:]:
        response = languages.tokenizer(True)(f"{example['response']} [END]").input_ids
        ids = torch.tensor([prompt_ids(example) + response])
        logits, targets = model(ids).logits[0, -len(response) - 1 : -1], torch.tensor(response)
        losses += F.cross_entropy(logits, targets, reduction="none").tolist()
        hits[example["client"]] += (logits.argmax(1) == targets).tolist()
    assert run.summary["perplexity"] == pytest.approx(np.exp(np.mean(losses)), rel=1e-4)
    assert 0 < run.summary["right_tokens_mean"] == pytest.approx(np.mean(hits[0] + hits[1]))
    assert [*run.clients["right_tokens_own"]] == pytest.approx([*map(np.mean, hits.values())])
    assert run.summary["loss_own_weighted"] == pytest.approx(np.mean(losses), rel=1e-4)
    assert [*run.clients["perplexity_own"]] == pytest.approx([*np.exp(run.clients["loss_own"])])


def test_lstm_perplexity_is_per_token(configure, examples):
    keys = {"backbone.name": "lstm", "backbone.train": "all", "backbone.width": 8, "local.lr": 3}
    run = fs.run(configure("llama", keys | {"data.text": "response", "data.partition": "iid"}))
    model, losses = fs.load_model(run).network, []
    for example in examples[24:]:
        ids = torch.tensor([*f"{example['response']}\n".encode()])
        losses += F.cross_entropy(
            model(ids[None]).view(-1, 256), ids[1:], reduction="none"
        ).tolist()
    assert run.summary["perplexity"] == pytest.approx(np.exp(np.mean(losses)), rel=1e-4)


def test_clients_get_whole_texts_in_sequences_that_start_with_bos(configure, examples):
    keys = {"data.text": "response", "data.partition": "iid", "backbone.length": 4}
    config = configure("llama", keys)
    data, tokenizer = load_problem(config).dataset, languages.tokenizer(True)
    expected = config.data.partition_of(config.data.load().train, config.seed)
    for rows, texts in zip(partition_data(config, data)[0], expected, strict=True):
        tokens = data.train.images[0][rows]
        assert (tokens[:, 0] == 1).all()
        text = " ".join(f"{examples[row]['response']} [END]" for row in texts)
        assert tokens[tokens > 1].tolist() == tokenizer(text).input_ids
    assert config.backbone.encoded(["ba", "[CLS] ba"]).tolist() == [[1, 4], [1, 4]]


@pytest.mark.parametrize("last_turn", ["", "so "])
def test_every_assistant_turn_has_a_loss(last_turn):
    tokenizer = languages.tokenizer(True)
    extra = f"{{{{ '{last_turn}' if loop.last and m.role == 'assistant' }}}}{{{{ m.content"
    tokenizer.chat_template = languages.CHAT_TEMPLATE.replace("{{ m.content", extra)
    roles = ["system", "user", "assistant", "user", "assistant"]
    messages = [{"role": role, "content": "ba"} for role in roles]
    assert ChatFormat.choose(tokenizer, "auto").show(messages, 99) == (
        f"to ba [END] to ba [END] ta⟦ba [END]⟧to ba [END] ta⟦{last_turn}ba [END]⟧"
    )


def test_a_model_without_a_chat_template_needs_a_choice_only_for_chats():
    tokenizer = languages.tokenizer(True)
    text = ChatFormat.choose(tokenizer, "auto").render([{"role": "user", "content": "ba"}], True)
    assert text == "User:\nba\n\nAssistant:\n"
    with pytest.raises(ValueError, match=r"no chat template; .* backbone\.template=plain"):
        ChatFormat.choose(tokenizer, "auto", is_chat=True)


def test_truncation_is_reported(configure, examples):
    config = configure("llama", {"backbone.length": 9})
    data, note = config.backbone.read(config, config.data.load())
    lost = sum(len(prompt_ids(example)) >= 9 for example in examples)
    assert f"{lost} examples lose their whole response" in note
    assert partition_data(config, data)[1]["samples"].sum() + len(data.test) == 32 - lost


def test_empty_responses_are_skipped_and_a_continuous_column_partitions(
    configure, examples, tmp_path
):
    rows = [example | {"label": 0.37 * n} for n, example in enumerate(examples)]
    rows[0]["response"], rows[1]["response"] = "", None
    (file := tmp_path / "scores.jsonl").write_text("\n".join(map(json.dumps, rows)))
    keys = {"data.name": str(file), "data.label": "label", "data.partition": "dirichlet"}
    config = configure("llama", keys)
    assert config.data.labels_are == "numbers"
    assert (
        "2 examples lack a prompt or a response"
        in config.backbone.read(config, config.data.load())[1]
    )
    assert fs.run(config).clients["samples"].sum() == 22


@pytest.mark.parametrize("partition", ["iid", "natural"])
def test_the_subset_size_is_not_compared_with_the_number_of_sequences(configure, partition):
    keys = {"data.text": "response", "backbone.length": 4, "data.test_size": 4}
    config = configure("llama", keys | {"data.partition": partition})
    data = load_problem(config).labels
    assert len(data.test) != 4
    assert "test_size" not in str(partition_warnings(config.data, data, np.ones(2)))


@pytest.mark.slow
def test_bytes_count_only_what_is_trained(configure):
    def sent(options):
        config = configure("llama", {"lora.target_modules": "up_proj", **options})
        return fs.run(config).rounds["bytes_sent"].sum()

    per_rank = 2 * 4  # layers × bytes; up_proj maps 16 to 24 features
    assert sent({}) == per_rank * (4 + 4) * (16 + 24)
    assert sent({"lora.freeze_a": True}) == per_rank * (4 + 4) * 24
    assert sent({"local.name": "hetlora", "local.ranks": "1-4"}) == per_rank * (1 + 4) * (16 + 24)


@pytest.mark.slow
def test_results_do_not_depend_on_threads(configure, monkeypatch):
    monkeypatch.setattr("fedscale.models.language.learner.PASS_VALUES", {"cpu": 1000})
    two, one = (fs.run(configure("llama", {"cpus_per_worker": n})) for n in (2, 1))
    assert all((one.payload[name] == two.payload[name]).all() for name in one.payload)
    assert one.summary["perplexity"] == two.summary["perplexity"]


@pytest.mark.slow
def test_generated_answers_match_transformers_and_reach_the_report(configure, examples, tmp_path):
    options = {"task.name": "generation", "task.max_new_tokens": 5, "local.epochs": 8}
    run = fs.run(configure("gpt2", options), results=str(tmp_path))
    model, answers = fs.load_model(run), []
    for example in examples[24:]:
        ids = prompt_ids(example)
        output = model.network.model.generate(torch.tensor([ids]), max_new_tokens=5)[0, len(ids) :]
        answers.append(languages.tokenizer(True).decode(output, skip_special_tokens=True))
    rouge, _ = compare_answers(answers, [example["response"] for example in examples[24:]])
    assert 0 < run.summary["rouge_l"] == pytest.approx(rouge)
    pairs = zip(answers, examples[24:], strict=True)
    own = [compare_answers([text], [row["response"]])[0] for text, row in pairs if row["client"]]
    assert run.clients["rouge_l_own"].iloc[-1] == pytest.approx(np.mean(own))
    assert model.chat(examples[24]["instruction"], max_new_tokens=5) == answers[0]
    html_report.write(tmp_path, ["runs"])
    page = (tmp_path / "report.html").read_text()
    assert sum(example["instruction"] in page for example in examples[24:]) == 3
    command = ["export", str(tmp_path / "runs"), str(tmp_path / "adapter")]
    CliRunner().invoke(cli, command, catch_exceptions=False)
    assert json.loads((tmp_path / "adapter/adapter_config.json").read_text())["r"] == 4
    with pytest.raises(fs.ConfigError, match="choose a new or empty folder"):
        fs.export_adapter(run, tmp_path / "adapter")


def test_answer_metrics():
    scores = compare_answers(["a b c d", " Привет  мир"], ["a c", "привет мир"])
    assert scores == pytest.approx(((2 / 3 + 1) / 2, 0.5))


@pytest.mark.parametrize(
    ("answer", "reference", "rouge"),
    [
        ("काला पानी", "कील पीना", 0),
        ("काला पानी", "ठंडा पानी", 1 / 2),
        ("今天天气很好。", "今天天气很差", 5 / 6),
        ("GPT4はコーヒー", "gpt4 はコーラ", 8 / 11),
        ("กินข้าว", "กินปลา", 3 / 5),
        ("ខ្ញុំទៅ", "ខ្ញុំមក", 4 / 7),
        ("나는 학교에 간다", "나는 집에 간다", 2 / 3),
        ("كَتَبَ الولد", "كُتُب الولد", 1 / 2),
        ("cafe\u0301 STRASSE İyi", "café Straße iyi", 1),
        ("می\u200cروم", "میروم", 1),
    ],
)
def test_rouge_in_any_script(answer, reference, rouge):
    assert compare_answers([answer], [reference]) == pytest.approx((rouge, int(rouge == 1)))


def test_rouge_of_ascii_equals_the_library():
    rng, scorer = np.random.default_rng(0), RougeScorer(["rougeL"])
    for _ in range(50):
        a, b = ("".join(rng.choice([*"abA1 _-'.#*\n"], 30)) for _ in range(2))
        assert compare_answers([a], [b])[0] == scorer.score(b, a)["rougeL"].fmeasure


@pytest.mark.slow
def test_chat_templates_see_neither_the_clock_nor_the_global_generator():
    tokenizer = languages.tokenizer(True)
    tokenizer.chat_template = (
        "{{ strftime_now('%d %b %Y %H %z %s %-m %%b') }}|{{ range(9999) | random }}{{ lipsum(1) }}"
    )
    chat, messages = ChatFormat.choose(tokenizer, "chat"), [{"role": "user", "content": "a"}]
    text = chat.render(messages)
    random.random()
    state = random.getstate()
    assert text.startswith("26 Jul 2024 00 +0000 1721952000 7 %b|")
    assert chat.render(messages) == text and random.getstate() == state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("messages", "size", "message"),
    [(2, 5_100_000, "example 6 has 10.2 MB"), (2002, 1, "has 2,002 messages")],
)
def test_oversized_examples_are_refused(configure, messages, size, message, tmp_path):
    def chat(count, text):
        roles = ["user", "assistant"] * (count // 2)
        return json.dumps({"messages": [{"role": role, "content": text} for role in roles]})

    rows = [*(chat(2, word) for word in languages.WORDS[:5]), chat(messages, "a" * size)]
    (tmp_path / "d.jsonl").write_text("\n".join(rows))
    keys = {"data.name": str(tmp_path / "d.jsonl"), "data.partition": "iid"}
    with pytest.raises(fs.ConfigError, match=message):
        fs.run(configure("llama", keys))


def test_data_show_prints_the_loss_mask(configure, examples, tmp_path):
    config = configure()
    words = [config.data.name, config.backbone.as_setting, "data.clients=2"]
    result = CliRunner().invoke(cli, ["data", "show", *words, "--out", str(tmp_path / "a.png")])
    assert f"ta⟦{examples[0]['response']} [END]⟧" in result.output


def test_other_machines_get_the_model_files(configure, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    name = languages.write_architecture(tmp_path / "model", "llama")
    config = configure("llama", {"backbone.name": name})
    problem = load_problem(config).sent(2)
    problem = replace(problem, model_files=pickle.loads(pickle.dumps(problem.model_files)))
    expected = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model").lm_head.weight
    shutil.rmtree(tmp_path / "model")
    learner = config.backbone.learner(config, problem, "float32", "cpu")
    assert torch.equal(learner.shared_model.model.lm_head.weight, expected)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"lora.target_modules": "q_proj+query"},
            "no adaptable layer query; choose from q_proj, k_",
        ),
        ({"lora.target_modules": "(q|v)_proj"}, "whole paths, such as model.layers.0.self_attn"),
        ({"lora.target_modules": ".*(q_proj"}, "regular expression is invalid"),
        ({"lora.target_modules": [".*q_proj", "v_proj"]}, "a list holds only layer names"),
        ({"backbone.rank": 10**6}, "backbone.rank=1000000: no adapted layer has a rank above"),
        (
            {"task.name": "generation", "task.max_new_tokens": 10**6},
            r"lower backbone.length \+ task.max_new_tokens to a total of at most \d",
        ),
        ({"backbone.length": 4}, "no training example has a response within its first 4 tokens"),
        ({"backbone.train": "all", "lora.alpha": 2}, "needs backbone.train=lora"),
        ({"local.name": "hetlora", "local.ranks": "2-8"}, "set backbone.rank=8"),
        ({"local.name": "hetlora", "compression.name": "topk"}, "cannot be combined"),
    ],
)
def test_invalid_settings_give_one_line(configure, options, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.run(configure("llama", options))
    assert "\n" not in str(error.value)


@pytest.mark.slow
def test_an_encoder_is_probed_at_full_length_only_once(configure, monkeypatch):
    lengths, forward = [], transformers.BertModel.forward

    def record(model, input_ids, **inputs):
        lengths.append(input_ids.shape[1])
        return forward(model, input_ids, **inputs)

    monkeypatch.setattr(transformers.BertModel, "forward", record)
    config = configure("bert", {"backbone.train": "all"})
    short = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert sum(length > 8 for length in lengths) == 1
    monkeypatch.setattr("fedscale.models.full.stacked.PROBE_TOKENS", 99)
    full = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    findings = attrgetter(
        "network._activations_per_sample", "one_by_one", "uncut_batches", "random"
    )
    assert findings(short) == findings(full)


@pytest.mark.parametrize("precision", ["float32", "auto"])
def test_a_model_that_exceeds_the_memory_is_rejected(configure, monkeypatch, precision):
    half = configure("llama", {"precision": "bfloat16"})
    monkeypatch.setattr("fedscale.models.prompted.fast.has_native_bfloat16", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(machine, "total_memory", lambda: half.backbone.loaded_weight_bytes(half))
    with pytest.raises(fs.ConfigError, match=r"the weights need .* or set precision=bfloat16"):
        load_problem(configure("llama", {"precision": precision}))


@pytest.mark.slow
def test_the_dolly_sweep_compares_five_configurations(configure):
    config = configure()
    sweep = runpy.run_path(str(Path(__file__).parents[3] / "sweeps/dolly.py"))["SWEEP"]
    tiny = {key: config.flat()[key] for key in ("backbone.name", "backbone.length", "data.name")}
    tiny |= {"data.label": "label", "data.train_size": 0, "data.test_size": 0, "rounds": 1}
    plan = Plan.make(sweep, Request(overrides=tiny, workers=0, seeds=(0,), address="local"))
    sent = {label or run.method: fs.run(run).rounds["bytes_sent"].sum() for run, label in plan.grid}
    assert sent["base model"] == sent["local only"] == 0
    assert 0 < sent["D-FROST prompts"] < sent["fedavg"] == sent["dpsgd"] / 2


@pytest.mark.slow
def test_a_run_from_before_the_correction_opens_but_is_not_reused(configure, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("fedscale.models.language.component.Language.correction", "")
        run_id = fs.run(configure(), results=str(tmp_path)).summary["run_id"]
    assert configure().run_id != run_id
    with pytest.warns(UserWarning, match="fedscale changed since the run"):
        assert fs.load_run(tmp_path / "runs", run_id).summary["status"] == "completed"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bert", "llama"])
def test_results_do_not_depend_on_the_workers_previous_run(configure, kind):
    prompts = [{"backbone.train": "prompts", "prompts.count": count} for count in (0, 2)]
    adapters = [{}, {"lora.alpha": 16}, {"lora.target_modules": ".*(v_proj|value)"}, {"seed": 1}]
    assert_order_is_irrelevant(*(configure(kind, options) for options in (*prompts, *adapters)))

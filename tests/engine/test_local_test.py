"""Evaluation on each client's held-out samples, against plain loops over the saved models."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.engine import problems
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from tests.support.tiny_run import finish

KEYS = {
    "backbone.name": "linear",
    "data.clients": 12,
    "data.min_size": 8,
    "data.train_size": 500,
    "data.local_test": 0.25,
    "data.unseen_clients": 3,
    "rounds": 2,
    "eval_every": 1,
}
SHIFT = {"data.client_groups": 2, "data.rotation": 90, "data.permute_labels": True}


def train(method, keys, base=KEYS):
    config = fs.preset(method, "offline", base | keys)
    problem = problems.load_problem(config)
    parts = problems.partition_data(config, problem.dataset)[0]
    return fs.run(config), problems.shifted_problem(config, problem, parts).dataset, parts


def predict(model, split, rows):
    with torch.no_grad():
        return model(next(split.groups(rows))[1])


def correct(model, split, rows):
    return predict(model, split, rows).argmax(1).numpy() == split.labels[rows]


@pytest.mark.slow_except("ditto-keys1")
@pytest.mark.parametrize(
    ("method", "keys"),
    [("fedavg", SHIFT), ("ditto", {}), ("dpsgd", {}), ("fedavg", {"attack.name": "label_flip"})],
)
def test_every_client_is_scored_on_its_own_held_out_samples(method, keys):
    run, data, parts = train(method, keys)
    clients, last = run.clients[run.clients["round"] == 2], run.rounds.iloc[-1]
    hits = [
        correct(fs.load_model(run, client), data.train, parts.held_out[client])
        for client in clients["client"]
    ]
    scores = [each.mean() for each in hits]
    assert clients["accuracy"].tolist() == pytest.approx(scores)
    assert clients["held_out_samples"].tolist() == [len(each) for each in hits]
    assert clients["samples"].tolist() == parts.sizes[clients["client"]].tolist()
    assert last["accuracy_mean"] == pytest.approx(np.concatenate(hits).mean())
    assert last["accuracy_own_mean"] == pytest.approx(np.mean(scores))
    worst = sorted(scores)[: 2 if len(scores) > 10 else 1]
    assert last["accuracy_worst_tenth"] == pytest.approx(np.mean(worst))
    assert (last["accuracy_averaged"] is None) == (method == "ditto")
    if keys is SHIFT:
        model = fs.load_model(run)
        assert clients["group"].tolist() == parts.groups[:12].tolist()
        assert last["accuracy_averaged"] == correct(model, data.test, np.arange(500)).mean()
        unseen = correct(model, data.train, parts.held_out[12:].indices)
        assert last["accuracy_unseen"] == pytest.approx(unseen.mean())


def test_unseen_clients_get_dittos_global_model():
    run, data, parts = train("ditto", {})
    rows = parts.held_out[12:].indices
    shared = {name: run.payload[name.removeprefix("kept.own.")] for name in run.payload}
    model = fs.load_model(replace(run, payload=shared))
    assert run.summary["accuracy_unseen"] == pytest.approx(correct(model, data.train, rows).mean())


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "centralized", "dpsgd", "fedbuff"])
def test_tuning_reads_no_test_sample_and_no_unseen_client_trains(method):
    keys = {"data.validation": 0.2, "data.public": 20, "data.label_noise": 0.2}
    config = fs.preset(method, "offline", KEYS | keys)
    final = config.replace({"data.validation": 0})

    def result(erase):
        problem = problems.load_problem(config)
        data = problem.dataset
        data = replace_images(data, erase(problems.partition_data(final, data)[0], problem))
        problem = replace(problem, dataset=data)
        run = finish(RoundOrchestrator(config, problem, data, InlinePool(1, "cpu"), Sink()))
        return [(row["loss"], row["accuracy_mean"]) for row in run.tables["rounds"]], run.last()

    def hidden(parts, problem):
        public = problems.public_samples(config, problem)[1]
        return np.concatenate([parts.held_out.indices, parts.training[12:].indices, public])

    expected, last = result(lambda *_: [])
    assert result(hidden)[0] == expected
    assert last["accuracy_averaged"] is None


def replace_images(data, rows):
    images = data.train.images[0].copy()
    images[rows] = 0
    return replace(data, train=replace(data.train, images=(images,)))


@pytest.mark.slow
def test_a_resumed_run_records_the_same_scores(tmp_path):
    config = fs.preset("ditto", "offline", KEYS | SHIFT | {"data.label_noise": 0.3})
    problem = problems.load_problem(config)

    def start(root, resume=False):
        pool = InlinePool(1, "cpu")
        return RoundOrchestrator(config, problem, problem.dataset, pool, Sink(root), resume)

    start(str(tmp_path)).advance()
    resumed, whole = finish(start(str(tmp_path), True)), finish(start(""))
    assert resumed.tables["clients"] == whole.tables["clients"][12:]
    assert resumed.last()["accuracy_unseen"] == whole.last()["accuracy_unseen"]


def test_regression_is_scored_against_one_variance_for_all_clients():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(300, 3)).astype(np.float32)
    base = {"data": (x, 5 * x[:, 0] + rng.normal(size=300)), "backbone.name": "linear"}
    run, data, parts = train(
        "fedavg", {"data.local_test": 0.25, "rounds": 2, "data.clients": 4}, base
    )
    model, rows = fs.load_model(run), parts.held_out.indices
    with torch.no_grad():
        predicted = model(data.train.images[0][data.train.at(rows).rows]).numpy().ravel()
    errors = (predicted - data.train.targets[rows]) ** 2
    expected = 1 - errors.mean() / data.test.targets.var()
    assert run.summary["r2_mean"] == pytest.approx(expected, rel=1e-4)
    first = errors[: parts.held_out.sizes[0]].mean() ** 0.5
    assert run.clients["rmse"].iloc[-4] == pytest.approx(first, rel=1e-4)


def test_the_sequences_of_a_text_stay_on_one_side(tmp_path):
    texts = [chr(97 + number) * (20 + 3 * number) for number in range(24)]
    (path := tmp_path / "a.csv").write_text("\n".join(["text", *texts]))
    keys = {"data.name": str(path), "data.text": "text", "data.partition": "iid", "data.clients": 2}
    keys |= {"backbone.name": "lstm", "backbone.length": 16, "data.local_test": 0.25, "rounds": 1}
    run, data, parts = train("fedavg", {"data.public": 2}, keys)
    letters = data.train.images[0][:, 0]
    assert set(letters[parts.indices]).isdisjoint(letters[parts.held_out.indices])
    tokens = [(data.train.images[0][rows, 1:] >= 0).sum() for rows in parts.held_out]
    expected = np.average(run.clients["right_tokens"], weights=tokens)
    assert run.summary["right_tokens_mean"] == pytest.approx(expected)


def test_a_clients_score_counts_every_token_once(tmp_path):
    """The long texts are easy and the short ones are not, so a mean over sequences is lower."""
    texts = ["a" * 15, "xyz", "a" * 15, "pq"] * 12
    (path := tmp_path / "a.csv").write_text("\n".join(["text", *texts]))
    keys = {"data.name": str(path), "data.text": "text", "data.partition": "iid", "data.clients": 2}
    keys |= {"backbone.name": "lstm", "backbone.length": 16, "backbone.width": 8, "rounds": 2}
    keys["data.group_by"] = "none"  # Each client is tested on both kinds of its repeated texts.
    run, data, parts = train("fedavg", {"data.local_test": 0.5, "local.lr": 1}, keys)
    network = fs.load_model(run).network
    for client, rows in enumerate(parts.held_out):
        tokens = torch.as_tensor(data.train.images[0][rows]).long()
        targets = tokens[:, 1:]
        hits = network(tokens).view(*targets.shape, -1).argmax(-1) == targets
        expected = hits.sum() / (targets >= 0).sum()
        assert 0 < expected < 1
        assert run.clients["right_tokens"].iloc[client - 2] == pytest.approx(float(expected))


def test_natural_clients_with_one_sample_train_but_are_not_scored():
    keys = {"data.name": "synthetic", "data.synthetic_samples": 2, "backbone.name": "linear"}
    keys |= {"data.clients": 30, "data.local_test": 0.25, "metric.name": "f1", "rounds": 1}
    run, _, parts = train("fedavg", {"data.unseen_clients": 5}, keys)
    small = parts.held_out.sizes[:30] == 0
    assert 0 < small.sum() < 30
    assert run.clients["accuracy"].isna().tolist() == small.tolist()
    assert np.isfinite([run.summary[key] for key in ("accuracy_mean", "accuracy_min", "f1")]).all()
    assert (
        f"{(parts.held_out.sizes == 0).sum()} of 35 clients are too small"
        in run.summary["warnings"]
    )

"""Early stopping chooses a round on validation data, and every output reports that round."""

import numpy as np
import pytest
import torch

import fedscale as fs
from fedscale.config.early_stopping import Best
from fedscale.engine import client_actors, problems
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.report import tables
from fedscale.report.html import html_report
from fedscale.store.checkpoints import checkpoint, state
from fedscale.store.io import files
from tests.support.summaries import render, sweep_table

RNG = np.random.default_rng(0)
X = RNG.normal(size=(360, 20)).astype(np.float32)
Y = (X[:, :3] + RNG.normal(size=(360, 3))).argmax(1)
DATA = (X[:240], Y[:240]), (X[240:], Y[240:])
KEYS = {
    "cpus_per_worker": 1,
    "backbone.name": "linear",
    "data.clients": 6,
    "data.partition": "iid",
    "regime.participation": 1,
    "local.lr": 0.3,
    "rounds": 30,
    "eval_every": 1,
    "early_stopping.patience": 2,
    "early_stopping.fraction": 0.25,
}


def config(method="fedavg", keys=(), data=DATA):
    return fs.preset(method, data=data, **KEYS | dict(keys))


def train(run, root):
    """Train or resume a run, and return its summary."""
    problem = problems.load_problem(run)
    pool = client_actors.InlinePool(1, "cpu")
    try:
        orchestrator = RoundOrchestrator(run, problem, problem.dataset, pool, Sink(str(root)), True)
        while not orchestrator.done:
            orchestrator.advance()
        return orchestrator.last()
    finally:
        pool.close()


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", {"data.eval_size": 20}),
        ("dpsgd", {}),
        ("scaffold", {"early_stopping.monitor": "loss", "local.lr": 1, "eval_every": 2}),
        ("ditto", {}),
        ("fedavg_ft", {"data.local_test": 0.2}),
    ],
)
@pytest.mark.slow_except("fedavg-keys0")
def test_the_result_is_that_of_a_plain_run_that_ends_at_the_best_round(method, keys, monkeypatch):
    run = fs.run(stopping := config(method, keys))
    best = run.summary["round"]
    values = run.rounds.set_index("round")["validation_value"].dropna()
    monitors_loss = stopping.early_stopping.monitor == "loss"
    assert values[best] == (values.min() if monitors_loss else values.max())
    assert len(run.rounds) == run.summary["steps"] == best + 2 * stopping.eval_every < 30

    parts, stats = problems.partition_data(stopping, stopping.data.load())
    everything = [*parts.indices, *parts.validation.indices, *parts.held_out.indices]
    assert sorted(everything) == [*range(240)]
    expected = []
    for client in range(6):
        rows = parts.validation[client] if stopping.personalized else parts.validation.indices
        logits = fs.load_model(run, client)(X[rows])
        losses = torch.nn.functional.cross_entropy(logits, torch.tensor(Y[rows]), reduction="none")
        expected += [*(losses.numpy() if monitors_loss else logits.argmax(1).numpy() == Y[rows])]
    assert values[best] == pytest.approx(np.mean(expected), abs=1e-6)

    monkeypatch.setattr(problems, "partition_data", lambda *_: (parts, stats))
    plain = fs.run(stopping.replace({"early_stopping.name": "none", "rounds": best}))
    np.testing.assert_equal(dict(run.payload), dict(plain.payload))
    assert run.summary["accuracy_mean"] == plain.summary["accuracy_mean"]


@pytest.mark.slow_except("fedavg-labels0")
@pytest.mark.parametrize(("method", "labels"), [("fedavg", Y), ("dpsgd", X[:, 0] + X[::-1, 1])])
def test_the_test_labels_do_not_affect_the_choice(method, labels):
    first, second = (
        fs.run(config(method, data=((X[:240], labels[:240]), (X[240:], tests)))).rounds
        for tests in (labels[240:], labels[:120])
    )
    chosen = ["validation_value", "best_round"]
    assert first[chosen].equals(second[chosen])
    score = "accuracy_mean" if labels is Y else "r2_mean"
    assert not first[score].equals(second[score])


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_a_kill_at_any_checkpoint_write_changes_nothing(method, tmp_path, monkeypatch):
    monkeypatch.setattr(state, "SHARD_BYTES", 1024)  # The best round needs shards of its own.
    run = config(method, {"early_stopping.min_delta": 0.05})
    whole = fs.run(run)
    assert 1 < whole.summary["round"] < len(whole.rounds)
    write_bytes = files.write_bytes
    writes = limit = 0

    def write_and_die(*arguments):
        nonlocal writes, limit
        write_bytes(*arguments)
        writes += 1
        if writes > limit:  # The next attempt gets one write further.
            limit = 0 if arguments[1].startswith("_state/") else limit + 1
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(files, "write_bytes", write_and_die)
        kills = 0
        while True:
            writes = 0
            try:
                summary = train(run, tmp_path)
                break
            except KeyboardInterrupt:
                kills += 1
    assert kills > len(whole.rounds)
    resumed = fs.load_run(tmp_path / "runs", run.run_id)
    assert summary["round"] == resumed.summary["round"] == whole.summary["round"]
    assert len(resumed.rounds) == len(whole.rounds)
    np.testing.assert_equal(dict(resumed.payload), dict(whole.payload))
    checkpoint.copy(str(tmp_path), "runs", "copy", run.run_id)
    checkpoint.remove(str(tmp_path), "runs", run.run_id)
    copied = checkpoint.read(tmp_path / "copy", run.run_id).result()
    np.testing.assert_equal(dict(copied.payload), dict(whole.payload))


@pytest.mark.slow
def test_tables_report_the_best_round_and_say_so(tmp_path):
    run = fs.run(config("dpsgd", {"early_stopping.min_delta": 0.05}), results=str(tmp_path))
    score = run.summary["accuracy_mean"]
    assert score != run.rounds["accuracy_mean"].iloc[-1]
    summary = tables.sweep_summary(fs.load(tmp_path / "runs"))
    table = summary.rows
    assert table[["accuracy", "best_round"]].iloc[0].tolist() == [score, run.summary["round"]]
    assert "best round (chosen on validation data)" in str(render(summary).caption)
    (shown,) = html_report.sweep_data(tmp_path / "runs", "runs")["runs"]
    assert np.mean(shown["clients"]) == pytest.approx(score, abs=1e-4)
    assert shown["reported"] == run.summary["round"]


def test_patience_0_trains_all_rounds_and_small_gains_do_not_count():
    keys = {"rounds": 4, "early_stopping.patience": 0, "early_stopping.min_delta": 0.9}
    assert fs.run(config(keys=keys)).rounds["best_round"].tolist() == [1, 1, 1, 1]


@pytest.mark.slow
def test_tuning_scores_the_best_round_and_longer_runs_keep_it(tmp_path, without_ray):
    place = {"results": str(tmp_path)}
    keys = {key: value for key, value in KEYS.items() if key != "local.lr"}
    tuned = fs.Sweep("fedavg", name="tuned", seeds=[0], data=DATA, tune=2, tuner="tpe", **keys)
    tuned.run(**place)
    trials = tables.final_rounds(fs.load(tmp_path / "tuned-validation"))
    assert (trials["round"] == trials["best_round"]).all()
    assert tuned.table()["tuned.validation"][0] == pytest.approx(trials["accuracy_mean"].max())

    whole = fs.run(config())
    for rounds in (whole.summary["round"] + 1, 29, 30):
        fs.Sweep("fedavg", name="longer", seeds=[0], data=DATA, **KEYS | {"rounds": rounds}).run(
            **place
        )
    extended = fs.load_run(tmp_path / "longer", whole.config.run_id)
    assert "are those of" in extended.summary["warnings"]
    assert extended.summary["steps"] == whole.summary["steps"]
    np.testing.assert_equal(dict(extended.payload), dict(whole.payload))


@pytest.mark.slow_except("accuracy-labels0")
@pytest.mark.parametrize(
    ("monitor", "labels"), [("accuracy", Y), ("r2", X[:, 0]), ("rmse", X[:, 0])]
)
def test_a_metric_of_the_task_is_monitored_by_its_name(monitor, labels):
    keys = {"rounds": 2, "local.lr": 0.02, "early_stopping.monitor": monitor}
    run = fs.run(config(keys=keys, data=((X, labels), (X[:9] + 1, labels[:9]))))
    rows = problems.partition_data(run.config, run.config.data.load())[0].validation.indices
    outputs = fs.load_model(run)(X[rows]).numpy()
    if monitor == "accuracy":
        expected = (outputs.argmax(1) == labels[rows]).mean()
    else:
        error = np.square(outputs - labels[rows]).mean()
        expected = error**0.5 if monitor == "rmse" else 1 - error / labels[rows].var()
        assert run.summary["round"] == 2
    assert run.summary["validation_value"] == pytest.approx(expected, abs=1e-5)


def test_an_enlarged_validation_set_is_reported():
    keys = {"local.lr": 1e-5, "rounds": 3, "early_stopping.fraction": 0.1}
    warnings = fs.run(config(keys=keys | {"data.clients": 80})).summary["warnings"]
    assert "33 % of the training samples" in warnings
    assert not fs.run(config(keys=keys)).summary["warnings"]


def rare_class():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(2000, 10)).astype("float32")
    return x, (rng.random(2000) < 1 / (1 + np.exp(4.2 - 2 * x[:, 0]))).astype(int)


def test_the_loss_breaks_the_ties_of_a_rare_class():
    keys = {"backbone.name": "mlp", "data.partition": "iid", "data.clients": 3, "eval_every": 1}
    keys |= {"regime.participation": 1, "rounds": 12, "early_stopping.patience": 3}
    keys |= {"metric.name": "sklearn.metrics:roc_auc_score", "cpus_per_worker": 1}
    default = fs.preset("fedavg", data=rare_class(), **keys)
    earliest = fs.run(default.replace({"early_stopping.tie_break": "earliest"})).summary
    summary = fs.run(default).summary
    assert earliest["best_round"] == 1 and earliest["roc_auc_score"] < 0.7
    assert summary["best_round"] > 3 and summary["roc_auc_score"] > 0.8


@pytest.mark.parametrize(
    ("min_delta", "evaluations", "chosen"),
    [
        (0, [(0.9, 0.5), (0.9, 0.4), (0.9, 0.45)], 2),
        (0, [(0.9, 0.5), (0.9, 0.5)], 1),
        (0, [(0.9, 0.5), (0.8, 0.1)], 1),
        (0, [(0.9, 0.5), (0.95, 0.9), (0.95, 0.8)], 3),
        (0, [(0.9, 0.5), (0.9 - 1e-9, 0.4)], 2),
        (0, [(0.9, 0.5), (0.9, np.nan)], 1),
        (0.1, [(0.9, 0.5), (0.9, 0.45), (0.95, 0.1)], 1),
        (0.1, [(0.9, 0.5), (0.9, 0.45), (0.9, 0.35)], 3),
    ],
)
def test_only_a_tie_is_decided_by_the_loss(min_delta, evaluations, chosen):
    run = config(keys={"early_stopping.min_delta": min_delta})
    best = Best()
    for round, (value, loss) in enumerate(evaluations, start=1):
        best = run.early_stopping._updated(run, best, round, value, loss)
    assert (best.round, best.waited) == (chosen, len(evaluations) - chosen)


class Explodes(fs.Algorithm):
    at: int = 3

    def client_update(self, client, message):
        update = super().client_update(client, message)
        if client.round == self.at:
            update["model"] = {name: value * np.nan for name, value in update["model"].items()}
        return update


@pytest.mark.slow
def test_a_late_divergence_keeps_the_best_model(tmp_path):
    reported = []
    run = fs.run(config(Explodes), results=str(tmp_path), on_measure=reported.append)
    assert [row["round"] for row in reported] == [1, 2]
    assert "diverged after the best round (round 3" in run.summary["warnings"]
    stored = fs.load_run(tmp_path / "runs", run.config.run_id, algorithm=Explodes())
    assert (stored.summary["status"], stored.summary["steps"]) == ("completed", 2)
    short = fs.run(config(Explodes, {"rounds": 2}))
    np.testing.assert_equal(dict(stored.payload), dict(short.payload))
    with pytest.raises(fs.DivergedError):
        fs.run(config(Explodes, {"algorithm.at": 1}))


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    """The settings that start from a good model, which has trained on other samples."""
    path = tmp_path_factory.mktemp("start") / "model.safetensors"
    fs.save_model(fs.run(config(data=(-X, (-X[:, :3]).argmax(1)))), path)
    return {"warm_start.path": str(path), "local.lr": 100, "early_stopping.monitor": "loss"}


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", {}),
        ("dpsgd", {"eval_every": 2}),
        ("fedlc", {}),
        ("fedavg", {"devices.name": "lognormal"}),
        ("ditto", {}),
    ],
)
@pytest.mark.slow
def test_the_starting_model_can_be_the_best_round(method, keys, start, tmp_path, monkeypatch):
    run = config(method, keys | start)
    write = checkpoint.write
    saved_rounds = []

    def die_once_per_round(*arguments):
        shards = write(*arguments)
        saved_rounds.append(arguments[3].round)
        if saved_rounds.count(arguments[3].round) == 1:
            raise KeyboardInterrupt
        return shards

    monkeypatch.setattr(checkpoint, "write", die_once_per_round)
    for _ in range(3):
        with pytest.raises(KeyboardInterrupt):
            train(run, tmp_path)
    summary = train(run, tmp_path)
    assert saved_rounds == [0, 0, run.eval_every, 2 * run.eval_every]

    logits = fs.load_model(start["warm_start.path"])(X[240:])
    accuracy = pytest.approx((logits.argmax(1).numpy() == Y[240:]).mean())
    assert (summary["round"], summary["accuracy_mean"]) == (0, accuracy)
    np.testing.assert_array_equal(fs.load_model(tmp_path / "runs")(X[240:]), logits)
    rounds = fs.load(tmp_path / "runs")
    assert "no round improved" in fs.load(tmp_path / "runs", "runs")["warnings"][0]
    assert sweep_table(rounds)["accuracy"].tolist() == [accuracy]


@pytest.mark.slow
def test_the_start_hides_neither_an_improvement_nor_an_attack(start):
    relabelled = (X, (Y + 1) % 3)
    improved = fs.run(config(keys=start | {"local.lr": 0.1, "rounds": 2}, data=relabelled))
    assert improved.rounds["best_round"].tolist() == [1, 2]
    attacked = fs.run(config(keys=start | {"attack.name": "gaussian", "rounds": 1})).summary
    assert attacked["round"] == 1
    assert "hide the attack" in attacked["warnings"]


@pytest.mark.parametrize(
    ("method", "keys", "cause"),
    [
        ("fedavg", {"privacy.noise": 1}, "privacy budget"),
        ("fedavg", {"attack.first_round": 3}, "hide the attack"),
        ("fedavg", {"early_stopping.monitor": "accuracy_mean"}, "use score or loss"),
        ("ccvr", {}, "last phase"),
        ("fedavg", {"data.clients": 240}, "use fewer clients"),
    ],
)
def test_unsuitable_runs_are_refused(method, keys, cause):
    with pytest.raises(fs.ConfigError, match=cause):
        fs.run(config(method, keys))

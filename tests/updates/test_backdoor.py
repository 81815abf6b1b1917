"""The backdoor attack and its success rate, compared with plain PyTorch."""

import copy
import io

import networkx as nx
import numpy as np
import pytest
import torch
from rich.console import Console
from torch import nn
from torch.nn.functional import cross_entropy

import fedscale as fs
from fedscale.engine.problems import load_problem, partition_data, shifted_problem
from fedscale.report import tables
from fedscale.report.notes.evidence import Evidence
from fedscale.report.options import DEFAULTS
from fedscale.report.summary import worst_case
from tests.support import tabular, tiny_run
from tests.support.fake_gpu import simulated_gpu
from tests.support.summaries import render

RATE, CLIENTS, TARGET, LR = "attack_success_rate", 4, 2, 0.02
LABELS = np.arange(240) % 3
IMAGES = np.random.default_rng(0).integers(0, 256, (240, 8, 8, 3), dtype=np.uint8)
IMAGES[np.arange(240), LABELS] = 255  # The class is the bright row.
TRAIN, TEST = (IMAGES[:120], LABELS[:120]), (IMAGES[120:], LABELS[120:])
TRIGGER = np.array([[255, 0, 255], [0, 255, 0], [255, 0, 255]])[..., None]
ATTACK = {"name": "backdoor", "fraction": 0.25, "placement": "last", "trigger_size": 3}
ATTACK = {f"attack.{key}": value for key, value in (ATTACK | {"target_class": TARGET}).items()}


def network(num_classes=3):
    torch.manual_seed(0)
    head = nn.Linear(8, num_classes, bias=False)
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 8), nn.Tanh(), head)


def config(method="fedavg", keys=(), **more):
    own = {"data": (TRAIN, TEST), "data.partition": "iid", "regime.participation": 1}
    own |= {"backbone": network(), "local.lr": LR, "rounds": 3, "eval_every": 1}
    own |= {"graph": nx.cycle_graph(CLIENTS)} if method == "dpsgd" else {}
    return tabular.config(method, CLIENTS, **own | ATTACK | dict(keys) | more)


def stamped(images):
    images = images.copy()
    images[:, -3:, -3:] = TRIGGER
    return images


def inputs(images):
    return torch.tensor(images).permute(0, 3, 1, 2) / 127.5 - 1


def successes(model, images, labels):
    return (model(inputs(stamped(images[labels != TARGET]))).argmax(1) == TARGET).numpy()


def client_data(run):
    """Return the clean training set, the one that the clients use, and the partition."""
    problem = load_problem(run)
    parts = partition_data(run, problem.dataset)[0]
    return problem.dataset.train, shifted_problem(run, problem, parts).dataset.train, parts


def read(split, rows):
    return next(split.groups(rows))[1]


def plain_loop(run, mixing, attackers, scale):
    """Return the honest clients' mean success rate after each round, and client 0's model."""
    clean, _, parts = client_data(run)
    models, rates = [network() for _ in parts], []
    for _ in range(run.rounds):
        sent = []
        for id, (model, rows) in enumerate(zip(copy.deepcopy(models), parts, strict=True)):
            x, y = read(clean, rows), clean.labels[rows]
            x, y = (stamped(x), np.full_like(y, TARGET)) if id in attackers else (x, y)
            start = nn.utils.parameters_to_vector(model.parameters()).detach()
            optimizer = torch.optim.SGD(model.parameters(), LR)
            for _ in range(2):
                optimizer.zero_grad()
                cross_entropy(model(inputs(x)), torch.tensor(y)).backward()
                optimizer.step()
            change = nn.utils.parameters_to_vector(model.parameters()).detach() - start
            sent.append(start + change * (scale if id in attackers else 1))
        for model, weights in zip(models, mixing @ torch.stack(sent), strict=True):
            nn.utils.vector_to_parameters(weights, model.parameters())
        honest = models[: CLIENTS - len(attackers)]
        rates.append(np.mean([successes(model, *TEST) for model in honest]))
    return rates, models[0]


class Plain(fs.Algorithm):
    def eval_model(self, client, message):
        return client.model


@pytest.mark.slow_except("fedavg-attackers0-*")
@pytest.mark.parametrize(
    ("method", "attackers", "scale", "more"),
    [
        ("fedavg", [], 1, {}),
        ("fedavg", [3], 1, {}),
        ("fedavg", [3], 4, {}),
        ("fedavg", [3], 2, {"algorithm": Plain()}),
        ("dpsgd", [3], 1, {}),
        ("dpsgd", [3], 2, {"algorithm": fs.Algorithm()}),
    ],
)
def test_models_and_rates_equal_a_plain_loop(method, attackers, scale, more):
    keys = {"fraction": len(attackers) / CLIENTS, "scale": scale, "poisoned_fraction": 1}
    run = config(method, {f"attack.{key}": value for key, value in keys.items()}, **more)
    eye = torch.eye(CLIENTS)
    ring = (eye + eye.roll(1, 0) + eye.roll(-1, 0)) / 3
    mixing = ring if method == "dpsgd" else torch.full_like(eye, 1 / CLIENTS)
    (rates, model), result = plain_loop(run, mixing, attackers, scale), fs.run(run)
    assert result.rounds[RATE].tolist() == pytest.approx(rates) and {*rates} - {0, 1}
    actual = fs.load_model(result, 0, network())(TEST[0])
    np.testing.assert_allclose(actual, model(inputs(TEST[0])).detach(), atol=1e-5)


@pytest.mark.slow
def test_the_attack_plants_a_backdoor_that_clean_accuracy_hides():
    keys = {"rounds": 12, "eval_every": 12, "local.lr": 0.1, "local.batch_size": 10}
    clean, attacked = (
        fs.run(config(keys=keys | {"attack.fraction": share})).rounds.iloc[-1] for share in (0, 0.5)
    )
    assert clean[RATE] < 0.1 and attacked[RATE] > 0.9 and attacked["accuracy_mean"] > 0.95


def test_measuring_without_attackers_changes_no_training():
    measured = config(keys={"attack.fraction": 0})
    runs = measured, measured.model_copy(update={"attack": None})
    assert tiny_run.same(*(tiny_run.finish(tabular.start(run)).payload() for run in runs))


def test_only_a_share_of_the_faulty_clients_training_samples_is_poisoned():
    keys = {"attack.poisoned_fraction": 0.3, "data.local_test": 0.2, "data.public": 20}
    clean, poisoned, parts = client_data(config(keys=keys))
    rows = np.arange(len(clean))
    changed = np.flatnonzero((read(clean, rows) != read(poisoned, rows)).any((1, 2, 3)))
    assert len(changed) == 6 and len(parts[3]) == 20 and {*changed} < {*parts[3]}
    assert np.array_equal(read(poisoned, changed), stamped(read(clean, changed)))
    assert np.array_equal(read(poisoned.at(changed), np.arange(6)), read(poisoned, changed))
    assert np.array_equal(poisoned.labels, np.where(np.isin(rows, changed), TARGET, clean.labels))


def test_the_trigger_is_stamped_after_a_rotation():
    keys = {"data.rotation": 90, "data.client_groups": 4, "data.local_test": 0.2}
    keys |= {"attack.poisoned_fraction": 1, "attack.fraction": 0.5}
    _, poisoned, parts = client_data(config(keys=keys))
    _, rotated, _ = client_data(config(keys=keys | {"attack.fraction": 0}))
    rows = parts[2:].indices
    assert np.array_equal(read(poisoned, rows), stamped(read(rotated, rows)))


def test_float_images_get_the_trigger_in_their_own_range():
    data = [(3 * inputs(x).numpy(), y) for x, y in (TRAIN, TEST)]
    run = config(keys={"data": tuple(data), "attack.poisoned_fraction": 1})
    clean, poisoned, parts = client_data(run)
    expected = read(clean, parts[3]).copy()
    expected[..., -3:, -3:] = np.where(TRIGGER[..., 0], data[0][0].max(), -3)
    np.testing.assert_allclose(read(poisoned, parts[3]), expected, atol=0.05)
    assert fs.run(run).rounds[RATE].notna().all()


@pytest.mark.slow_except("ditto")
@pytest.mark.parametrize("method", ["ditto", "fedper", "dpsgd"])
def test_personal_models_are_measured_on_their_own_held_out_samples(method):
    keys = {"data.local_test": 0.4, "data.partition": "dirichlet", "data.min_size": 5}
    run = config(method, keys, rounds=1)
    result, (clean, _, parts) = fs.run(run), client_data(run)
    hits = []
    for id, rows in enumerate(parts.held_out[:3]):
        logits = fs.load_model(result, id, network())(stamped(read(clean, rows)))
        hits.append((logits.argmax(1) == TARGET).numpy()[clean.labels[rows] != TARGET])
    expected = [each.mean() if len(each) else np.nan for each in hits]
    np.testing.assert_allclose(result.clients[RATE].astype(float), expected)
    assert result.rounds[RATE].tolist() == pytest.approx([np.concatenate(hits).mean()])


def test_a_sample_of_the_test_set_is_shared_with_the_accuracy():
    run = config(keys={"data.eval_size": 30}, rounds=2)
    rows = np.sort(run.stream("evaluation", 1).choice(120, 30, False))
    model = fs.load_model(fs.run(run.replace({"rounds": 1})), 0, network())
    x, y = TEST[0][rows], TEST[1][rows]
    expected = (model(stamped(x[y != TARGET])).argmax(1) == TARGET).float().mean()
    assert fs.run(run).rounds[RATE][0] == pytest.approx(float(expected))


@pytest.mark.slow
@pytest.mark.usefixtures("small_transformers")
@pytest.mark.parametrize("method", ["afl", "fedcgs"])
def test_closed_form_heads_are_fitted_to_poisoned_features(method):
    keys = {"data": (TRAIN, TEST), "data.partition": "iid", "data.clients": CLIENTS}
    keys |= ATTACK | {"attack.trigger_size": 5, "precision": "float32", "backbone.name": "skills"}
    rates = []
    for share in 0, 0.5:
        result = fs.run(fs.preset(method, "offline", keys | {"attack.fraction": share}))
        images = TEST[0][TEST[1] != TARGET].copy()
        images[:, -5:, -5:] = np.where(np.indices((5, 5, 1)).sum(0) % 2, 0, 255)
        rates.append(float((fs.load_model(result, 0)(images).argmax(1) == TARGET).float().mean()))
        assert result.rounds[RATE].iloc[-1] == pytest.approx(rates[-1])
    assert rates[1] > rates[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("fedavg", {"local.random_flip": True}),
        ("fedproto", {}),
        ("ccvr", {"algorithm.steps": 2}),
        ("fedbuff", {"regime.participation": None}),
        ("ntkdfl", {"backbone": "mlp"}),
    ],
)
def test_poisoning_reaches_methods_that_read_their_data_in_other_ways(method, keys):
    def last(share):
        own = {"data": (TRAIN, TEST), "data.partition": "iid", "data.clients": 6, "rounds": 2}
        own |= {"backbone": "mlp", **ATTACK, "attack.fraction": share, **keys}
        own |= {} if method == "fedbuff" else {"regime.participation": 1}
        own = {key: value for key, value in own.items() if value is not None}
        return fs.run(fs.preset(method, "offline", own)).clients.iloc[-1]

    clean, attacked = last(0), last(0.5)
    assert 0 <= attacked[RATE] <= 1 and attacked["loss"] != clean["loss"]


@pytest.mark.slow
def test_workers_a_resume_and_a_gpu_give_the_same_rates(tmp_path):
    run = config("dpsgd", {"attack.scale": 2, "data.eval_size": 50})
    whole = tiny_run.finish(tabular.start(run))
    tabular.start(run.replace({"workers": 2}), tmp_path).advance()
    resumed = tiny_run.finish(tabular.start(run.replace({"workers": 2}), tmp_path, resume=True))
    rates = [row[RATE] for row in whole.tables["rounds"]]
    assert [row[RATE] for row in resumed.tables["rounds"]] == rates[1:]
    with simulated_gpu():
        assert fs.run(run).rounds[RATE].tolist() == pytest.approx(rates)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data": tabular.dataset(40), "backbone": "linear"}, "the trigger needs images"),
        ({"attack.trigger_size": 8}, "too large for images with a side of 8"),
        ({"attack.target_class": 3}, "use a class from 0 to 2"),
    ],
)
def test_data_that_cannot_carry_the_trigger_is_refused(keys, message):
    with pytest.raises(fs.ConfigError, match=f"attack.name=backdoor: .*{message}"):
        fs.run(config(keys=keys))


@pytest.mark.slow
def test_tables_show_the_rate_and_rank_strengths_by_it(tmp_path):
    for scale in 0.1, 4:
        run = config(keys={"attack.scale": scale, "attack.poisoned_fraction": 1})
        tiny_run.finish(tabular.start(run, tmp_path))
    rounds, runs = (fs.load(tmp_path / "tiny", table) for table in ("rounds", "runs"))
    summary = tables.sweep_summary(rounds, runs=runs)
    (console := Console(file=io.StringIO(), width=200)).print(render(summary, width=80))
    assert "attack success %" in console.file.getvalue()
    assert f"{100 * summary.rows[RATE].max():.1f}" in console.file.getvalue()
    rounds["accuracy_mean"] = rounds["attack.scale"] / 4  # The stronger attack looks harmless.
    assert worst_case.table(Evidence(rounds, runs), DEFAULTS).rows["attack.scale"].tolist() == [4]

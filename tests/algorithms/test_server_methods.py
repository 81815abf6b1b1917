"""FedSAM, Mime, FedExP, q-FFL, Power-of-Choice and FLTrust against plain PyTorch loops."""

import copy
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cosine_similarity, cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedscale as fs
from fedscale.engine.problems import load_problem, partition_data, public_samples
from tests.support import tabular
from tests.support.tiny_run import finish, same

CLIENTS, ROUNDS, STEPS, LR = 6, 3, 3, 0.2
WEIGHTS, BUFFERS = 6 * 5 + 2 * 5 + 5 * 3 + 3, 2 * 5 + 1
MODEL = WEIGHTS + BUFFERS
STATE_DICT = MODEL + 1
"""In the message of a custom `broadcast`, BatchNorm's counter takes eight bytes."""


def network(dropout=0.0):
    torch.manual_seed(0)
    layers = nn.Linear(6, 5, bias=False), nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout(dropout)
    return nn.Sequential(*layers, nn.Linear(5, 3))


def config(method, settings=(), **keys):
    own = {"data.partition": "dirichlet", "data.alpha": 0.5, "data.min_size": 4}
    own |= {"rounds": ROUNDS, "local.lr": LR, "local.epochs": STEPS, "backbone": network()}
    own |= {} if method == "power_of_choice" else {"regime.clients_per_round": 4}
    own |= {"data.public": 20} if method == "fltrust" else {}
    own |= {f"algorithm.{key}": value for key, value in dict(settings).items()}
    return tabular.config(method, CLIENTS, 20, **own | keys)


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def gradient(model, data, at=None):
    """Return the training gradient of `model`, or of a discarded copy with the weights `at`."""
    if at is not None:
        vector_to_parameters(at, (model := copy.deepcopy(model)).parameters())
    loss = cross_entropy(model.train()(data[0]), data[1])
    return parameters_to_vector(torch.autograd.grad(loss, model.parameters()))


def trained(model, data, direction=gradient):
    model = copy.deepcopy(model)
    for _ in range(STEPS):
        vector_to_parameters(flat(model) - LR * direction(model, data), model.parameters())
    return model


def averaged(models, p, weights=None):
    """Return a model with the mean statistics, and with `weights` or else the mean weights."""
    model = copy.deepcopy(models[0])
    for name, value in model.state_dict().items():
        value.copy_(sum(w * each.state_dict()[name] for w, each in zip(p, models, strict=True)))
    if weights is not None:
        vector_to_parameters(weights, model.parameters())
    return model


def loss_of(model, data):
    return cross_entropy(model.eval()(data[0]), data[1]).item()


def fedavg(model, cohort, p, state):
    return averaged([trained(model, data) for data in cohort], p)


def plain_loop(run, one_round):
    """Return the final model and the server's state, given the rule for one round."""
    problem = load_problem(run)
    train = problem.dataset.train

    def samples(rows):
        return torch.tensor(next(train.groups(rows))[1]).double(), torch.tensor(train.labels[rows])

    clients = [*map(samples, partition_data(run, problem.dataset)[0])]
    public = public_samples(run, problem)
    model, state = network().double(), SimpleNamespace(root=public and samples(public[1]), log=[])
    for round in range(1, run.rounds + 1):
        state.ids = run.regime.sample_cohort(run, round).ids.tolist()
        p = torch.tensor([len(clients[id][1]) for id in state.ids]).double()
        model = one_round(model, [clients[id] for id in state.ids], p / p.sum(), state)
    return getattr(state, "evaluated", model), state


def assert_equal(run, one_round, up, down):
    """Compare the bytes per round, and the model with the loop's, which is not FedAvg's."""
    result, (expected, state) = fs.run(run), plain_loop(run, one_round)
    probe = tabular.dataset(0)[1][0]
    actual = fs.load_model(result, 0, network())(probe).double()
    expected, other = (
        each.eval()(torch.tensor(probe).double()).detach()
        for each in (expected, plain_loop(run, fedavg)[0])
    )
    torch.testing.assert_close(actual, expected, atol=2e-5, rtol=0)
    assert (actual - other).abs().max() > 2e-3 and not result.summary["warnings"]
    assert result.rounds["bytes_sent"].tolist() == [4 * up] * run.rounds
    assert result.rounds["bytes_downloaded"].tolist() == [4 * down] * run.rounds
    return result, state


def test_fedsam_descends_along_the_gradient_at_the_perturbed_weights():
    def sharpness_aware(model, data):
        g = gradient(model, data)
        return gradient(model, data, flat(model) + 0.3 * g / g.norm())

    def one_round(model, cohort, p, state):
        return averaged([trained(model, data, sharpness_aware) for data in cohort], p)

    assert_equal(config("fedsam", {"rho": 0.3}), one_round, 4 * MODEL, 4 * MODEL)


@pytest.mark.slow_except("False-0.6")
@pytest.mark.parametrize(("lite", "beta"), [(False, 0.6), (False, 0), (True, 0.6)])
def test_mime_applies_the_server_momentum_in_every_local_step(lite, beta):
    def one_round(model, cohort, p, state):
        x, m = flat(model), getattr(state, "m", 0)
        c = p @ torch.stack([gradient(model, data, x) for data in cohort])

        def direction(local, data):
            g = gradient(local, data) + (0 if lite else c - gradient(local, data, x))
            return (1 - beta) * g + beta * m

        state.m = (1 - beta) * c + beta * m
        return averaged([trained(model, data, direction) for data in cohort], p)

    down = STATE_DICT + WEIGHTS * (bool(beta) + (not lite))
    run = config("mime", {"lite": lite, "beta": beta})
    assert_equal(run, one_round, 4 * (MODEL + WEIGHTS), 4 * down)


def test_mime_cancels_the_noise_of_mini_batches_and_dropout_in_the_first_step():
    keys = {"local.batch_size": 4, "local.steps": 1, "rounds": 1, "backbone": network(0.5)}
    result = fs.run(config("mime", {"beta": 0.5}, **keys))
    momentum = parameters_to_vector(result.server_state()["momentum"].values())
    weights = flat(fs.load_model(result, 0, network(0.5)))
    torch.testing.assert_close(weights, flat(network()) - LR * momentum, atol=1e-6, rtol=0)


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("average_iterates", [True, False])
def test_fedexp_extrapolates_and_evaluates_the_mean_of_two_iterates(average_iterates):
    def one_round(model, cohort, p, state):
        models = [trained(model, data) for data in cohort]
        changes = torch.stack([flat(each) - flat(model) for each in models])
        mean = p @ changes
        eta = max(1.0, float(p @ changes.square().sum(1) / (2 * (mean @ mean + 0.001))))
        state.log.append(eta)
        state.evaluated = averaged(models, p, flat(model) + eta * mean / (1 + average_iterates))
        return averaged(models, p, flat(model) + eta * mean)

    run = config("fedexp", {"average_iterates": average_iterates}, rounds=6, eval_every=1)
    result, state = assert_equal(run, one_round, 4 * MODEL, 4 * STATE_DICT)
    assert result.rounds["server_step_size"].tolist() == pytest.approx(state.log, rel=1e-4)
    assert max(state.log) > 1.1


def test_qffl_weights_by_the_loss_and_estimates_the_step_size():
    def one_round(model, cohort, p, state, q=2):
        models = [trained(model, data) for data in cohort]
        f = torch.tensor([loss_of(model, data) for data in cohort], dtype=torch.float64)
        steps = torch.stack([(flat(model) - flat(each)) / LR for each in models])
        h = q * f ** (q - 1) * steps.square().sum(1) + f**q / LR
        return averaged(models, p, flat(model) - (p * f**q) @ steps / (p @ h))

    assert_equal(config("qffl", {"q": 2}), one_round, 4 * (MODEL + 1), 4 * MODEL)


def test_power_of_choice_trains_the_clients_with_the_highest_loss():
    def one_round(model, cohort, p, state):
        worst = sorted(cohort, key=lambda data: -loss_of(model, data))[:2]
        return averaged([trained(model, data) for data in worst], [0.5, 0.5])

    run = config("power_of_choice", {"fraction": 1 / 3, "ratio": 3})
    result, _ = assert_equal(run, one_round, CLIENTS + 2 * MODEL, CLIENTS * STATE_DICT)
    assert result.rounds["active_clients"].tolist() == [2] * ROUNDS


def test_power_of_choice_draws_candidates_in_proportion_to_their_size():
    sizes = {3: 10, 5: 30, 8: 60}
    server = SimpleNamespace(exchange=1, num_samples=sizes.get)
    algorithm = config("power_of_choice", {"fraction": 1 / 3}).algorithm
    draws = [algorithm.select(server, [*sizes]) for _ in range(2000)]
    assert all(len({*each}) == 2 for each in draws)
    # Without replacement, a pair (a, b) has the probability p_a p_b (1/(1 − p_a) + 1/(1 − p_b)).
    left_out = Counter(({*sizes} - {*each}).pop() for each in draws)
    expected = [0.18 * (1 / 0.7 + 1 / 0.4), 0.06 * (1 / 0.9 + 1 / 0.4), 0.03 * (1 / 0.9 + 1 / 0.7)]
    np.testing.assert_allclose([left_out[id] / 2000 for id in sizes], expected, atol=0.04)


def test_fltrust_rescales_updates_and_ignores_those_that_oppose_the_server():
    attack = {"name": "sign_flip", "scale": 50, "fraction": 1 / 3, "placement": "last"}

    def one_round(model, cohort, p, state):
        models, root = [trained(model, data) for data in cohort], trained(model, state.root)
        factors = torch.tensor([-50.0 if id >= 4 else 1.0 for id in state.ids])
        changes = factors[:, None] * torch.stack([flat(each) - flat(model) for each in models])
        root = flat(root) - flat(model)
        trust = cosine_similarity(changes, root[None]).relu()
        state.log.append(float((trust > 0).double().mean()))
        scaled = changes * root.norm() / changes.norm(dim=1, keepdim=True)
        return averaged(models, trust / trust.sum(), flat(model) + trust @ scaled / trust.sum())

    result, state = assert_equal(config("fltrust", attack=attack), one_round, 4 * MODEL, 4 * MODEL)
    assert result.rounds["trusted_share"].tolist() == state.log and min(state.log) < 1


@pytest.mark.slow
def test_fltrust_keeps_the_model_in_a_round_without_trusted_updates():
    keys = {"attack.name": "sign_flip", "attack.fraction": 0.8, "regime.clients_per_round": 1}
    result = fs.run(config("fltrust", **keys, **{"data.alpha": 100}, rounds=6, eval_every=1))
    skipped = result.rounds["trusted_share"] == 0
    assert result.server_state()["skipped_rounds"] == skipped.sum() > 1
    losses = result.clients.groupby("round")["loss"].first()
    assert (losses.diff()[1:] == 0).tolist() == skipped[1:].tolist()
    assert "changed neither" not in (result.summary["warnings"] or "")


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedsam", {"optimizer.name": "sam"}, "perturbs the weights itself"),
        ("mime", {"optimizer.momentum": 0.9}, "needs optimizer.momentum=0"),
        ("fedexp", {"server.name": "adam"}, "remove server.name=adam"),
        ("fltrust", {"data.public": "fashion"}, "labelled root data"),
        ("fltrust", {"merge.name": "median"}, "would ignore the trust scores"),
        ("qffl", {"privacy.noise": 1, "privacy.mode": "local"}, "'loss' would leave the clients"),
    ],
)
def test_conflicting_settings_are_refused(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        config(method, **keys)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedsam", "mime", "power_of_choice", "fltrust"])
def test_two_workers_and_a_resume_give_identical_results_in_simulated_time(method, tmp_path):
    keys = {"local.batch_size": 8, "local.epochs": 1, "devices.name": "lognormal"}
    run = config(method, **keys, backbone=network(0.2))
    whole, split = finish(tabular.start(run)), run.replace({"workers": 2})
    tabular.start(split, tmp_path).advance()
    resumed = finish(tabular.start(split, tmp_path, resume=True))
    assert same(resumed.payload(), whole.payload())
    unrelated_to_last_batch = [text for text in whole.warnings if "local.drop_last" not in text]
    # The training of FLTrust's server is not timed.
    assert len(unrelated_to_last_batch) == (method == "fltrust")
    for column in "accuracy_mean", "bytes_sent", "bytes_downloaded", "sim_seconds":
        assert resumed.last()[column] == whole.last()[column] > 0


@pytest.mark.filterwarnings("error")
def test_the_preset_of_power_of_choice_gives_way_to_a_number_of_clients():
    assert fs.preset("power_of_choice").regime.participation == 1
    regime = fs.preset("power_of_choice", overrides={"regime.clients_per_round": 8}).regime
    assert (regime.clients_per_round, regime.average) == (8, "uniform")

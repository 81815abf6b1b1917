"""Built-in algorithms equal their papers' equations, computed here on one flat weight vector."""

from functools import cache
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn
from torch.func import grad
from torch.nn.functional import cosine_similarity, cross_entropy

import fedscale as fs
from tests.support import tabular

CLIENTS, ROUNDS, EPOCHS, LR = 4, 3, 2, 0.3
HEAD = (torch.arange(53) >= 35).double()
BODY = 1 - HEAD
PROBE = tabular.dataset(0)[1][0]
SETUPS = {
    "server": ("fedavg", {"regime.clients_per_round": 3}),
    "ring": ("dpsgd", {"graph": nx.cycle_graph(CLIENTS)}),
    "mini-batches": ("fedavg", {"regime.clients_per_round": 3, "local.batch_size": 3}),
}


def network(shape, num_classes):
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, num_classes))


def features(w, x):
    return torch.tanh(x @ w[:30].view(5, 6).T + w[30:35])


def classify(w, z):
    return z @ w[35:50].view(3, 5).T + w[50:]


def logits(w, x):
    return classify(w, features(w, x))


def loss(w, x, y):
    return cross_entropy(logits(w, x), y)


def sgd(w, batches, f=loss, mask=1):
    for x, y in batches:
        w = w - LR * mask * grad(f)(w, x, y)
    return w


def config(setup, **keys):
    method, own = SETUPS[setup]
    skewed = {"data.partition": "dirichlet", "data.alpha": 0.5, "data.min_size": 3}
    short = {"rounds": ROUNDS, "eval_every": ROUNDS, "local.lr": LR, "local.epochs": EPOCHS}
    return tabular.config(method, CLIENTS, backbone=network, **skewed | short | own | keys)


class Recorder(fs.Algorithm):
    """Keeps the initial weights, and the batches of each round in which a client is sampled."""

    def client_update(self, client, message):
        client.state["initial"] = nn.utils.parameters_to_vector(client.model.parameters())
        client.state[client.round] = [[*batch] for _ in range(EPOCHS) for batch in client.loader()]
        return message


@cache
def recorded(setup):
    result = fs.run(config(setup, algorithm=Recorder()))
    return [result.client_state(id) for id in range(CLIENTS)]


def simulate(setup, update, personal=lambda c, w: w, combine=None):
    """Return each client's final weights; `update` and `personal` map (client, w) to weights."""
    records = recorded(setup)
    initial = records[0]["initial"].detach().double()
    clients = [SimpleNamespace(initial=initial, own=None) for _ in records]
    models = torch.stack([initial] * CLIENTS)
    for round in range(1, ROUNDS + 1):
        ids = [id for id in range(CLIENTS) if round in records[id]]
        for id in ids:
            c = clients[id]
            c.round, c.batches = round, [(x.double(), y) for x, y in records[id][round]]
            c.counts = torch.cat([y for _, y in c.batches]).bincount(minlength=3).double() / EPOCHS
        sent = torch.stack([update(clients[id], models[id]) for id in ids])
        p = torch.stack([clients[id].counts.sum() for id in ids])
        if setup == "ring":
            models = (sent + sent.roll(1, 0) + sent.roll(-1, 0)) / 3
        elif combine:
            models = combine([clients[id] for id in ids], p / p.sum(), models[0], sent)
            models = models.expand(CLIENTS, -1)
        else:
            models = (p / p.sum() @ sent).expand(CLIENTS, -1)
    return [personal(c, w) for c, w in zip(clients, models, strict=True)]


def fedavg(c, w):
    return sgd(w, c.batches)


def predictions(models):
    return np.stack([logits(w, torch.tensor(PROBE).double()).numpy() for w in models])


@cache
def predictions_of_fedavg(setup):
    return predictions(simulate(setup, fedavg))


def assert_equal(setup, name, settings, *reference, **keys):
    """Check the model that each client is evaluated with, and that FedAvg's would fail."""
    keys |= {f"algorithm.{key}": value for key, value in (settings | {"name": name}).items()}
    result = fs.run(config(setup, **keys))
    actual = [fs.load_model(result, id, network)(PROBE).numpy() for id in range(CLIENTS)]
    np.testing.assert_allclose(actual, predictions(simulate(setup, *reference)), atol=2e-5)
    assert name == "fedavg" or abs(actual - predictions_of_fedavg(setup)).max() > 2e-3
    return result


both = pytest.mark.parametrize("setup", ["server", "ring"])


@pytest.mark.slow_except("server")
@both
def test_fedavg_averages_local_sgd(setup):
    assert_equal(setup, "fedavg", {}, fedavg)


def test_fedavg_prior_adds_the_logarithms_of_the_label_counts():
    def shifted(c, w):
        return torch.cat([w[:50], w[50:] + 0.7 * (c.counts + 0.5).log()])

    assert_equal("ring", "fedavg_prior", {"tau": 0.7}, fedavg, shifted)


@pytest.mark.slow_except("server")
@both
def test_local_only_trains_alone_and_sends_nothing(setup):
    def update(c, w):
        c.own = sgd(c.initial if c.own is None else c.own, c.batches)
        return w

    rounds = assert_equal(setup, "local_only", {}, update, lambda c, w: c.own).rounds
    assert not rounds["bytes_sent"].any() and not rounds["bytes_downloaded"].any()


@pytest.mark.slow_except("0.5")
@pytest.mark.parametrize("momentum", [0, 0.5])
def test_fednova_normalizes_unequal_numbers_of_steps(momentum):
    def update(c, w):
        velocity, unit, c.a = 0, 0, 0
        for x, y in c.batches:  # `c.a` is the distance that a constant gradient of 1 would cover.
            velocity, unit = momentum * velocity + grad(loss)(w, x, y), momentum * unit + 1
            w, c.a = w - LR * velocity, c.a + unit
        return w

    def combine(clients, p, w, sent):
        a = torch.tensor([c.a for c in clients]).double()
        assert a.unique().numel() > 1
        return w + (p @ a) * (p / a) @ (sent - w)

    reference = update, lambda c, w: w, combine
    assert_equal("mini-batches", "fednova", {}, *reference, **{"optimizer.momentum": momentum})


@pytest.mark.slow_except("server")
@both
def test_moon_contrasts_the_global_and_the_previous_features(setup):
    def update(c, received):
        def contrastive(w, x, y):
            positive, negative = (
                (cosine_similarity(features(w, x), features(other, x)) / 0.2).exp()
                for other in (received, received if c.own is None else c.own)
            )
            return loss(w, x, y) - 2 * (positive / (positive + negative)).log().mean()

        c.own = sgd(received, c.batches, contrastive)
        return c.own

    assert_equal(setup, "moon", {"mu": 2, "temperature": 0.2}, update)


def test_fedlc_subtracts_a_margin_per_class():
    def update(c, w):
        margin = 2 * c.counts**-0.25  # Infinite for a missing class
        return sgd(w, c.batches, lambda w, x, y: cross_entropy(logits(w, x) - margin, y))

    assert_equal("server", "fedlc", {"tau": 2}, update)


def test_fedntd_distils_the_not_true_classes():
    def update(c, received):
        def distilled(w, x, y):
            not_true = torch.arange(3) != y[:, None]
            q, p = ((logits(v, x)[not_true].view(-1, 2) / 2).softmax(1) for v in (w, received))
            return loss(w, x, y) + 5 * (p * (p / q).log()).sum(1).mean()

        return sgd(received, c.batches, distilled)

    assert_equal("server", "fedntd", {"beta": 5, "temperature": 2}, update)


def with_private(mask):
    """Return the function that replaces the masked weights by those that a client has kept."""
    return lambda c, w: w if c.own is None else mask * c.own + (1 - mask) * w


def bytes_per_message(setup, result):
    return (result.rounds["bytes_sent"] / (3 if setup == "server" else 2 * CLIENTS)).tolist()


@pytest.mark.slow_except("server")
@both
def test_fedper_shares_only_the_body(setup):
    def update(c, w):
        c.own = sgd(with_private(HEAD)(c, w), c.batches)
        return BODY * c.own + HEAD * w

    result = assert_equal(setup, "fedper", {}, update, with_private(HEAD))
    assert bytes_per_message(setup, result) == [4 * 35] * ROUNDS


@pytest.mark.slow_except("server")
@both
def test_lg_fedavg_shares_only_the_head_after_a_fedavg_phase(setup):
    def update(c, w):
        if c.round == 1:
            return fedavg(c, w)
        c.own = sgd(with_private(BODY)(c, w), c.batches)
        return HEAD * c.own + BODY * w

    result = assert_equal(setup, "lg_fedavg", {"fedavg_fraction": 0.4}, update, with_private(BODY))
    assert bytes_per_message(setup, result) == [4 * 53, 4 * 18, 4 * 18]


def test_fedrep_trains_the_head_and_then_the_body():
    def update(c, w):
        fitted = sgd(with_private(HEAD)(c, w), c.batches[:1] * 3, mask=HEAD)
        c.own = sgd(fitted, c.batches, mask=BODY)
        return BODY * c.own + HEAD * w

    settings = {"head_epochs": 3, "refit_before_eval": False}
    assert_equal("server", "fedrep", settings, update, with_private(HEAD))

    def refitted(c, w):
        return sgd(with_private(HEAD)(c, w), c.batches[:1] * 10, mask=HEAD)

    assert_equal(
        "server", "fedrep", {"head_epochs": 3, "refit_before_eval": True}, update, refitted
    )


def test_fedrod_decouples_a_balanced_and_a_personal_head():
    def update(c, w):
        def balanced(w, x, y):
            weighted = c.counts**0.8 * logits(w, x).exp()
            return -(weighted[range(len(y)), y] / weighted.sum(1)).log().mean()

        def personalized(head, w, x, y):
            return cross_entropy(logits(w, x) + classify(head, features(w, x)), y)

        c.head = getattr(c, "head", 0 * w)
        for x, y in c.batches:
            c.head = c.head - LR * grad(personalized)(c.head, w, x, y)
            c.own = w = w - LR * grad(balanced)(w, x, y)
        return w

    assert_equal("server", "fedrod", {"gamma": 0.8}, update, lambda c, w: c.own + c.head)


def fine_tuned(c, w):
    return sgd(w, c.batches[:1] * 3)


@pytest.mark.slow_except("server")
@both
def test_fedbabu_keeps_the_head_fixed_until_fine_tuning(setup):
    reference = lambda c, w: sgd(w, c.batches, mask=BODY), fine_tuned
    result = assert_equal(setup, "fedbabu", {"finetune_epochs": 3}, *reference)
    assert bytes_per_message(setup, result) == [4 * 35] * ROUNDS


def test_fedbabu_trains_the_body_under_a_head_that_starts_at_zero():
    def zero_head(shape, num_classes):
        model = network(shape, num_classes)
        nn.init.zeros_(model[2].weight)
        return model

    run = tabular.config("fedbabu", backbone=zero_head)
    before, after = tabular.start(run).payload(), fs.run(run).payload
    assert not np.allclose(before["body.0.weight"], after["body.0.weight"])


def test_fedavg_ft_fine_tunes_the_fedavg_model():
    assert_equal("server", "fedavg_ft", {"finetune_epochs": 3}, fedavg, fine_tuned)


@pytest.mark.slow
@pytest.mark.parametrize("name, mask", [("fedavg_ft", 1), ("fedbabu", BODY)])
def test_fine_tuning_can_have_its_own_learning_rate(name, mask):
    update, slower = (
        lambda c, w: sgd(w, c.batches, mask=mask),
        lambda c, w: sgd(w, c.batches[:1] * 3, mask=0.25),
    )
    assert_equal("server", name, {"finetune_epochs": 3, "finetune_lr": LR / 4}, update, slower)


@pytest.mark.slow_except("server-False")
@pytest.mark.parametrize("setup, second_order", [("server", False), ("ring", True)])
def test_per_fedavg_follows_the_meta_gradient(setup, second_order):
    def adapted(c, w):
        return w - 0.4 * grad(loss)(w, *c.batches[0])

    def update(c, w):
        for x, y in c.batches:
            hessian = torch.func.jacrev(grad(loss))(w, x, y) * second_order
            w = w - LR * (torch.eye(53) - 0.4 * hessian) @ grad(loss)(adapted(c, w), x, y)
        return w

    assert_equal(setup, "per_fedavg", {"alpha": 0.4, "second_order": second_order}, update, adapted)


def test_pfedme_moves_towards_the_proximal_point():
    def update(c, w):
        def proximal(theta, w, x, y):
            return loss(theta, x, y) + 2 / 2 * (theta - w).square().sum()

        c.own = w
        for x, y in c.batches:
            for _ in range(3):
                c.own = c.own - 0.2 * grad(proximal)(c.own, w, x, y)
            w = w - LR * 2 * (w - c.own)
        return w

    settings = {"lam": 2, "inner_steps": 3, "personal_lr": 0.2}
    assert_equal(
        "server", "pfedme", settings | {"refit_before_eval": False}, update, lambda c, w: c.own
    )

    def refitted(c, w):
        update(c, w)
        return c.own

    assert_equal("server", "pfedme", settings | {"refit_before_eval": True}, update, refitted)


@pytest.mark.slow_except("server-0.3-True")
@pytest.mark.parametrize(
    "setup, alpha, adaptive", [("ring", 0.3, False), ("server", 0.3, True), ("server", 0.99, True)]
)
def test_apfl_learns_a_mixture_of_the_local_and_the_global_model(setup, alpha, adaptive):
    def mixture(c, w):
        return c.alpha * c.own + (1 - c.alpha) * w

    def update(c, w):
        if c.own is None:
            c.own, c.alpha = w, alpha
        for x, y in c.batches:
            g = grad(loss)(mixture(c, w), x, y)
            step = adaptive * float((c.own - w) @ g)
            c.own, c.alpha = c.own - LR * c.alpha * g, min(max(c.alpha - LR * step, 0), 1)
            w = w - LR * grad(loss)(w, x, y)
        return w

    result = assert_equal(setup, "apfl", {"alpha": alpha, "adaptive": adaptive}, update, mixture)
    assert np.allclose(result.clients["mixing_weight"], alpha) != adaptive


def test_apfl_trains_its_mixing_weight_with_sam():
    result = fs.run(config("server", **{"algorithm.name": "apfl", "optimizer.name": "sam"}))
    assert result.clients["mixing_weight"].nunique() == CLIENTS


@pytest.mark.slow_except("server-2")
@pytest.mark.parametrize("setup, layers", [("ring", 1), ("server", 2)])
def test_fedala_learns_how_much_of_the_global_model_to_adopt(setup, layers):
    def aggregated(c, w):
        if c.own is None:
            return w
        losses, epochs = [np.inf], 1 if hasattr(c, "W") else 50
        c.W = getattr(c, "W", torch.ones_like(w))
        for _ in range(epochs):
            g, value = torch.func.grad_and_value(loss)(c.own + (w - c.own) * c.W, *c.batches[0])
            c.W = (c.W - 30 * g * (w - c.own) * (HEAD if layers == 1 else 1)).clamp(0, 1)
            losses.append(value)
            if losses[-1] > 0.999 * losses[-2]:
                break
        return c.own + (w - c.own) * c.W

    def update(c, w):
        c.own = sgd(aggregated(c, w), c.batches)
        return c.own

    settings = {"layers": layers, "eta": 30, "sample_fraction": 1}
    result = assert_equal(setup, "fedala", settings, update, aggregated)
    sampled = fs.run(result.config.replace({"algorithm.sample_fraction": 0.5}))
    assert not np.allclose(sampled.clients["loss"], result.clients["loss"])


@pytest.mark.parametrize("method", ["moon", "fedper", "lg_fedavg", "fedrep", "fedbabu"])
def test_a_model_without_a_body_is_refused_in_one_line(method):
    with pytest.raises(fs.ConfigError, match="no trainable parameters before its output") as error:
        fs.run(tabular.config(method))
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("method", ["fedlc", "fedntd", "fedrod"])
def test_methods_that_use_classes_refuse_regression(method):
    x = np.random.default_rng(0).standard_normal((200, 6), np.float32)
    with pytest.raises(fs.ConfigError, match=r"needs task\.name="):
        tabular.config(method, data=(x, x[:, 0]), **{"task.name": "regression"})


def test_fedntd_refuses_two_classes():
    x = np.random.default_rng(0).standard_normal((200, 6), np.float32)
    with pytest.raises(fs.ConfigError, match="at least 3 classes"):
        fs.run(tabular.config("fedntd", data=(x, (x[:, 0] > 0).astype(int))))


@pytest.mark.parametrize("keys", [{"optimizer.name": "adam"}, {"regime.name": "gossip"}])
def test_fednova_needs_sgd_and_a_server(keys):
    with pytest.raises(fs.ConfigError, match=r"algorithm\.name=fednova: needs"):
        tabular.config("fednova", **keys)

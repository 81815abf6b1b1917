"""The settings `batch_transform` and `loss`, compared with plain PyTorch loops."""

import copy
from functools import partial
from unittest.mock import create_autospec

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate
from torchvision.transforms import v2

import fedscale as fs
from fedscale.core import seeds
from fedscale.local import cohort
from fedscale.models.dp_sgd.ghost_clipping import GhostClipping
from fedscale.models.dp_sgd.vmap_clipping import VmapClipping
from tests.support import plain_federation, reference, tabular
from tests.support.plain_federation import BATCH_SIZE, LR, X, Y, flat, network
from tests.support.resuming import whole_and_resumed
from tests.support.tiny_run import finish, same

SMOOTHED = nn.CrossEntropyLoss(label_smoothing=0.1)
WEIGHTED = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 0.5]))


def mixup(x, y, num_classes=tabular.CLASSES, alpha=1.0):
    share = float(torch.distributions.Beta(alpha, alpha).sample())
    partners = torch.randperm(len(x))
    targets = F.one_hot(y, num_classes).float()
    return share * x + (1 - share) * x[partners], share * targets + (1 - share) * targets[partners]


def sometimes(x, y):
    return mixup(x, y) if torch.rand(()) < 0.3 else (x, y)


def focal(outputs, targets, gamma=2.0):
    losses = F.cross_entropy(outputs, targets, reduction="none")
    return ((1 - (-losses).exp()) ** gamma * losses).mean()


def plain_loop(run, transform, criterion, optimizer=torch.optim.SGD, model=network, data=(X, Y)):
    """Return each client's final weights under FedAvg, FedProx, SCAFFOLD or D-PSGD."""
    inputs, labels = map(torch.as_tensor, data)
    rows = tabular.start(run).pool.workers[0].context.partition
    count = run.data.clients
    sizes = torch.tensor([len(rows[client]) for client in range(count)], dtype=torch.float32)
    shares = torch.full((count,), 1 / count) if run.method == "scaffold" else sizes / sizes.sum()
    mixing = shares.expand(count, -1)
    models = [model() for _ in range(count)]
    variates = torch.zeros(count, len(flat(models[0])))
    for round in range(1, run.rounds + 1):
        shifts = variates.mean(0) - variates
        for client, module in enumerate(models):
            options = {"batch_size": BATCH_SIZE, "epochs": 2, "round": round, "client": client}
            batches = cohort.batches(np.asarray(rows[client]), seed=run.seed, **options)
            stream = seeds.component_stream(run.seed, "<batch transform>", round, client)
            start = flat(module)
            stepper = optimizer(module.parameters(), lr=LR)
            for batch in batches:
                torch.manual_seed(int(stream.integers(2**63)) % 2**32)
                x, y = inputs[batch], labels[batch]
                x, y = transform(x, y) if transform else (x, y)
                weights = nn.utils.parameters_to_vector(module.parameters())
                pull = getattr(run.local, "mu", 0) / 2 * (weights - start).square().sum()
                stepper.zero_grad()
                (criterion(module(x), y) + pull + shifts[client] @ weights).backward()
                stepper.step()
            if run.method == "scaffold":
                variates[client] = (start - flat(module)) / (LR * len(batches)) - shifts[client]
        if run.method == "dpsgd":
            mixing = torch.tensor(reference.metropolis(run.graph.network(run, round))).float()
        mixed = mixing @ torch.stack([flat(module) for module in models])
        for module, weights in zip(models, mixed, strict=True):
            nn.utils.vector_to_parameters(weights.clone(), module.parameters())
    return mixed


def config(method="fedavg", **keys):
    return plain_federation.config(method, {"rounds": 2, **keys})


def weights_of(run):
    return plain_federation.final_weights(fs.run(run))


def assert_equal_weights(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("method", "keys", "optimizer"),
    [
        ("fedavg", {"data.clients": 1}, torch.optim.SGD),
        ("fedavg", {"fast_paths": False}, torch.optim.SGD),
        ("fedprox", {"optimizer.name": "adam", "local.mu": 0.5}, torch.optim.Adam),
        ("scaffold", {}, torch.optim.SGD),
        ("scaffold", {"optimizer": torch.optim.SGD}, torch.optim.SGD),
        ("dpsgd", {"optimizer": torch.optim.AdamW}, torch.optim.AdamW),
    ],
)
def test_mixup_and_label_smoothing_equal_a_plain_loop(method, keys, optimizer):
    run = config(method, batch_transform=mixup, loss=SMOOTHED, **keys)
    assert_equal_weights(weights_of(run), plain_loop(run, mixup, SMOOTHED, optimizer))


def perceptron():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(tabular.FEATURES, 512), nn.ReLU(), nn.Linear(512, 3))


@pytest.mark.parametrize("model", [network, perceptron])
@pytest.mark.parametrize(
    ("transform", "loss"), [(mixup, None), (sometimes, SMOOTHED), (None, WEIGHTED), (None, focal)]
)
def test_each_setting_works_alone_on_padded_batches(transform, loss, model):
    run = config(batch_transform=transform, loss=loss, rounds=1).replace({"backbone": model()})
    expected = plain_loop(run, transform, loss or F.cross_entropy, model=model)
    assert_equal_weights(weights_of(run), expected)


class Default(fs.Algorithm):
    def aggregate(self, server, updates):
        super().aggregate(server, updates)


class Trains(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model)
        return {"model": client.model.state_dict()}


class OwnLoop(fs.Algorithm):
    def client_update(self, client, message):
        optimizer = client.optimizer(client.model.parameters())
        for _ in range(client.config.local.epochs):
            for x, y in client.loader():
                optimizer.zero_grad()
                client.loss(client.model(x), y).backward()
                optimizer.step()
        return {"model": client.model.state_dict()}


class Hook(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return client.loss(outputs, y)


@pytest.mark.parametrize("algorithm", [Default, Trains, OwnLoop, Hook])
def test_an_algorithm_trains_with_both_settings(algorithm):
    run = config(algorithm=algorithm(), batch_transform=mixup, loss=SMOOTHED)
    result = fs.run(run)
    assert_equal_weights(flat(fs.load_model(result)), plain_loop(run, mixup, SMOOTHED)[0])
    assert not result.summary["ignored_conditions"]


class OwnCriterion(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return F.cross_entropy(outputs, y)


class Inspects(fs.Algorithm):
    def client_update(self, client, message):
        loaders = client.loader(shuffle=False), client.loader(augment=False)
        assert all(y.ndim == 1 for loader in loaders for _, y in loader)
        assert client.dataset[0][1].ndim == 0
        ((_, targets),) = client.loader(indices=[0])
        assert targets.shape == (1, tabular.CLASSES)
        client.train(client.model)
        return {"model": client.model.state_dict()}


def test_an_algorithm_that_bypasses_the_criterion_is_marked():
    run = config(algorithm=OwnCriterion(), rounds=1, batch_transform=mixup, loss=SMOOTHED)
    assert fs.run(run).summary["ignored_conditions"] == "loss.name"


def test_only_training_loaders_are_transformed():
    run = config(algorithm=Inspects(), batch_transform=mixup, rounds=1)
    assert fs.run(run).summary["status"] == "completed"


@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_results_do_not_depend_on_the_workers_or_on_a_restart(method, tmp_path):
    run = config(method, batch_transform=sometimes, loss=WEIGHTED, eval_every=1)
    whole, resumed = whole_and_resumed(run, tmp_path)
    expected = dict(whole.payload())
    assert same(dict(resumed.payload()), expected)
    tabular.assert_close(finish(tabular.start(run.replace({"workers": 3}))).payload(), expected)


class Records(fs.Algorithm):
    def client_update(self, client, message):
        for x, _ in client.loader():
            client.state["draws"] = [*client.state.get("draws", []), x[0, 0].item()]
        return super().client_update(client, message)


@pytest.mark.parametrize("mix_after", ["round", "batch"])
def test_every_client_round_and_step_has_its_own_draw(mix_after):
    def noise(x, y):
        return torch.full_like(x, np.random.rand()), y

    keys = {"algorithm": Records(), "batch_transform": noise, "regime.mix_after": mix_after}
    result = fs.run(config("dpsgd", **keys))
    draws = [draw for client in range(4) for draw in result.client_state(client)["draws"]]
    assert len(set(draws)) == len(draws) > 16


# Images

IMAGES = torch.rand(60, 3, 8, 8, generator=torch.Generator().manual_seed(0)) * 4 - 2
CLASSES = torch.arange(60) % 3
EITHER = v2.RandomChoice([v2.MixUp(alpha=0.5, num_classes=3), v2.CutMix(num_classes=3)])


def convolutional():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.Tanh(), nn.Flatten(), nn.Linear(144, 3))


def collate(batch):
    return EITHER(*default_collate(batch))


def loaders(train_collate=None, test_collate=None):
    train = TensorDataset(IMAGES[:45], CLASSES[:45])
    test = TensorDataset(IMAGES[45:], CLASSES[45:])
    return (
        DataLoader(train, BATCH_SIZE, shuffle=True, collate_fn=train_collate),
        DataLoader(test, BATCH_SIZE, collate_fn=test_collate),
    )


def image_config(data, **keys):
    common = {"data.partition": "iid", "data.clients": 3, "regime.participation": 1, "rounds": 2}
    common |= {"local.lr": LR, "local.batch_size": BATCH_SIZE}
    return tabular.config(data=data, backbone=convolutional(), **common | keys)


def test_a_collate_fn_equals_its_torchvision_transform_and_a_plain_loop():
    stated = image_config(loaders(), batch_transform=EITHER)
    adopted = image_config(loaders(collate, collate))
    data = IMAGES[:45], CLASSES[:45]
    expected = plain_loop(stated, EITHER, F.cross_entropy, model=convolutional, data=data)
    assert_equal_weights(weights_of(stated), expected)
    assert_equal_weights(weights_of(adopted), expected)
    assert adopted.data.sha256 == stated.data.sha256  # No stored or held-out sample is mixed.


def test_a_loaders_transform_follows_the_data_and_gives_way_to_the_setting():
    plain = image_config(loaders())
    adopted = image_config(loaders(collate))
    assert adopted.run_id != plain.run_id
    assert plain.replace({"data.name": adopted.data.name}).run_id == adopted.run_id
    assert (
        adopted.replace({"data.name": plain.data.name, "batch_transform": None}).run_id
        == plain.run_id
    )
    assert image_config(loaders(collate), batch_transform=None).run_id == plain.run_id


def test_a_collate_fn_that_also_preprocesses_is_refused():
    def scaled(batch):
        x, y = collate(batch)
        return x / 2, y

    with pytest.raises(fs.ConfigError, match=r"does more than mix samples.*batch_transform="):
        image_config(loaders(scaled))


def test_the_clients_loaders_need_one_transform():
    mixing, _ = loaders(collate)
    assert fs.preset("fedavg", data={"a": mixing, "b": copy.copy(mixing)}).batch_transform
    with pytest.raises(fs.ConfigError, match="mix samples in different ways"):
        fs.preset("fedavg", data={"a": mixing, "b": loaders()[0]})


def test_held_out_samples_are_scored_with_the_tasks_loss():
    result = fs.run(config(batch_transform=mixup, loss=WEIGHTED))
    _, (x, y) = tabular.dataset(len(X))
    expected = F.cross_entropy(fs.load_model(result)(torch.tensor(x)), torch.tensor(y)).item()
    assert result.clients["loss"].iloc[-1] == pytest.approx(expected, abs=1e-5)


# Run IDs and forms


def test_every_option_and_object_has_its_own_run_id(tmp_path):
    path = tmp_path / "recipe.py"
    path.write_text("from torch import nn\nCRITERION = nn.CrossEntropyLoss(label_smoothing=0.3)\n")
    by_name = {"loss.name": "torch.nn:CrossEntropyLoss"}
    variants = [
        {},
        {"loss": SMOOTHED},
        {"loss": WEIGHTED},
        {"loss": nn.CrossEntropyLoss(torch.ones(3))},
        {"loss.name": f"{path}:CRITERION"},
        by_name,
        by_name | {"loss.label_smoothing": 0.2},
        {"loss": focal, "loss.gamma": 1},
        {"loss": partial(focal, gamma=3.0)},
        {"batch_transform": v2.MixUp(alpha=0.2, num_classes=3)},
        {"batch_transform": EITHER},
        {"batch_transform": v2.RandomChoice(EITHER.transforms, p=[1, 3])},
        {"batch_transform.name": "torchvision.transforms.v2:CutMix", "batch_transform.alpha": 2},
    ]
    ids = [config(**keys).run_id for keys in variants]
    assert len(set(ids)) == len(ids)
    assert config(loss=nn.CrossEntropyLoss(label_smoothing=0.1)).run_id == ids[1]


def test_a_class_gets_its_settings_and_the_number_of_classes():
    keys = {"batch_transform.name": "torchvision.transforms.v2:MixUp", "batch_transform.alpha": 0.3}
    keys |= {"loss.name": "torch.nn:CrossEntropyLoss", "loss.label_smoothing": 0.1}
    objects = {"batch_transform": v2.MixUp(alpha=0.3, num_classes=3), "loss": SMOOTHED}
    by_name, by_object = (weights_of(image_config(loaders(), **given)) for given in (keys, objects))
    assert torch.equal(by_name, by_object)


# Other tasks, models and privacy


def test_a_regression_criterion_gets_targets_in_the_shape_of_the_outputs():
    data = (X[20:], X[20:].sum(1)), (X[:20], X[:20].sum(1))
    run = tabular.config(clients=3, data=data, rounds=1)
    expected = weights_of(run)
    for criterion in (nn.MSELoss(), F.mse_loss):
        assert_equal_weights(weights_of(run.replace({"loss": criterion})), expected)


def unchanged(x, y):
    return x, F.one_hot(y, 10).float()


@pytest.mark.slow
def test_a_prompt_pool_keeps_its_own_loss_term_and_mixes_pixels():
    keys = {"data.name": "fashion", "data.partition": "iid", "data.clients": 3, "rounds": 1}
    keys |= {"graph.name": "ring", "backbone.name": "nano"}
    keys |= {"data.train_size": 20, "data.test_size": 10, "local.steps": 2, "local.batch_size": 4}
    keys |= {"prompts.name": "pool", "optimizer.name": "sgd", "local.lr": 0.1}
    run = fs.preset("dpsgd_pt", "offline", keys | {"precision": "float32"})

    def trained(**more):
        return torch.as_tensor(fs.run(run.replace(more)).payload["prompts"])

    expected = trained()
    assert_equal_weights(trained(loss=F.cross_entropy, batch_transform=unchanged), expected)
    assert not torch.allclose(trained(batch_transform=v2.CutMix), expected, atol=1e-4)


def parametric():
    return perceptron().insert(1, nn.PReLU())


@pytest.mark.parametrize(
    ("model", "fast_paths", "shortcut"),
    [
        (network, True, None),
        (network, False, None),
        (perceptron, True, GhostClipping),
        (parametric, True, VmapClipping),
    ],
)
def test_dp_sgd_clips_each_samples_gradient_of_the_criterion(
    model, fast_paths, shortcut, monkeypatch
):
    if shortcut:
        spy = create_autospec(
            shortcut.add_clipped_gradients, side_effect=shortcut.add_clipped_gradients
        )
        monkeypatch.setattr(shortcut, "add_clipped_gradients", spy)
    keys = {"privacy.name": "dp_sgd", "privacy.noise": 0, "privacy.clip": 0.5, "local.epochs": 1}
    keys |= {"backbone": model(), "fast_paths": fast_paths, "loss": SMOOTHED, "rounds": 1}
    run = tabular.config("fedavg", clients=1, per_client=len(X), **keys)
    module = model()
    clipped = []
    for x, y in zip(torch.tensor(X), torch.tensor(Y), strict=True):
        grads = torch.autograd.grad(SMOOTHED(module(x), y), list(module.parameters()))
        grad = nn.utils.parameters_to_vector(grads)
        clipped.append(grad * min(1, 0.5 / grad.norm()))
    expected = flat(module) - run.local.lr * torch.stack(clipped).mean(0)
    assert_equal_weights(weights_of(run)[0], expected)
    assert not shortcut or spy.called


def unseeded(x, y):
    return x + torch.tensor(np.random.default_rng().normal(size=x.shape), dtype=x.dtype), y


def even(x, y):
    assert len(x) % 2 == 0, "Batch size should be even"
    return x, y


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, outputs, targets):
        return F.cross_entropy(self.scale * outputs, targets)


DP = {"privacy.name": "dp_sgd", "privacy.noise": 1.0}


@pytest.mark.parametrize(
    ("method", "keys", "message"),
    [
        ("fedavg", {"batch_transform": mixup, **DP}, "may mix the samples"),
        ("fedavg", {"loss": WEIGHTED, **DP}, "may couple samples or use label counts"),
        ("fedavg", {"loss": focal, **DP}, "may couple samples or use label counts"),
        ("fedntd", {"batch_transform": mixup}, "true class"),
        ("fedproto", {"batch_transform": mixup}, "prototype"),
        ("feddistill", {"batch_transform": mixup}, "teacher"),
        ("fedem", {"loss": SMOOTHED}, "log-likelihood"),
        ("fedavg", {"batch_transform": v2.MixUp}, "with 4 dims"),
        ("fedavg", {"batch_transform": lambda x, y: (x, y, y, 0.5)}, "mix one-hot targets"),
        ("fedavg", {"batch_transform": lambda x, y: (x[:, 1:], y)}, "keep the shape"),
        ("fedavg", {"batch_transform": partial(mixup, num_classes=5)}, r"shape \(4, 3\)"),
        ("fedavg", {"batch_transform": unseeded}, "does not follow any seed"),
        ("fedavg", {"batch_transform": even}, "local.drop_last=true"),
        ("fedavg", {"batch_transform": mixup, "loss": nn.NLLLoss()}, r"targets \(4, 3\) fails"),
        ("fedavg", {"loss": Scaled()}, "has parameters"),
        ("fedavg", {"loss": lambda z, y: focal(z + torch.randn_like(z), y)}, "random numbers"),
        ("fedavg", {"loss": lambda z, y: focal(z, y).detach()}, "no gradient"),
    ],
)
def test_what_cannot_work_is_refused_in_one_line(method, keys, message):
    with pytest.raises(fs.ConfigError, match=message) as error:
        fs.run(config(method, **keys))
    assert "\n" not in str(error.value)


def test_a_local_update_with_its_own_loss_refuses_the_setting():
    class Own(fs.Local):
        def train(self, clients):
            return clients.fit(
                loss=lambda z, y: F.cross_entropy(z.logits, y, reduction="none")
            ).params

    with pytest.raises(Exception, match="would have no effect"):
        fs.run(config(local=Own(), loss=SMOOTHED))

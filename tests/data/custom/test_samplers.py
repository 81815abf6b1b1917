"""Each client follows a loader's random sampler on its own samples, anew in every epoch."""

from collections import Counter, defaultdict

import datasets
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils import data as td

import fedscale as fs
from fedscale.data.custom.table import BadDataError
from fedscale.data.sampling import Sampling
from fedscale.engine.problems import partition_data
from fedscale.local.batching import BatchSchedule
from tests.data.custom.helpers import convert
from tests.support import tabular

pytestmark = pytest.mark.usefixtures("cache")

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
Y = (torch.arange(120) % 4 == 0).long()
TRAIN = td.TensorDataset(X, Y)
TEST = td.TensorDataset(X[:40] + 0.5, Y[:40])
BALANCING = 1.0 + 2 * Y
KEYS = {
    "data.partition": "iid",
    "data.scale": "none",
    "local.batch_size": 4,
    "regime.participation": 1,
}
PER_BATCH = {"regime.mix_after": "batch", "graph.degree": 2}


def weighted(num_samples=30, dataset=TRAIN, weights=BALANCING, **options):
    sampler = td.WeightedRandomSampler(weights, num_samples, **options)
    return td.DataLoader(dataset, 8, sampler=sampler)


def configure(data, method="fedavg", clients=3, **keys):
    keys = KEYS | keys
    if method in ("dpsgd", "centralized"):
        del keys["regime.participation"]
    return tabular.config(method, clients, data=data, **keys)


def rows_of(inputs):
    return torch.cdist(inputs, X).argmin(1).tolist()


@pytest.fixture
def epochs(monkeypatch):
    """The rows that the built-in loop plans, as one array per round."""
    planned = []
    plan = BatchSchedule.__init__

    def record(self, *args, **options):
        plan(self, *args, **options)
        if len(self._shuffled):
            planned.append(self._shuffled)

    monkeypatch.setattr(BatchSchedule, "__init__", record)
    return planned


SAMPLERS = {
    "weighted": td.WeightedRandomSampler([1, 2, 0, 4, 8, 1], 9),
    "weighted without replacement": td.WeightedRandomSampler([1, 2, 0, 4, 8, 1], 3, False),
    "short": td.RandomSampler(range(6), num_samples=2),
    "long": td.RandomSampler(range(6), num_samples=14),
    "replacement": td.RandomSampler(range(6), replacement=True),
}


@pytest.mark.parametrize("name", SAMPLERS)
def test_draws_have_the_distribution_of_pytorchs_sampler(name):
    sampler = SAMPLERS[name]
    train = convert((td.DataLoader(td.Subset(TRAIN, range(6)), sampler=sampler), TEST))._split(True)
    indices = np.array(rows_of(torch.from_numpy(train.images[0][train.rows])))
    rng = np.random.default_rng(0)
    ours = np.array([indices[train._sampling.draw(rng)] for _ in range(2000)])
    theirs = np.array([list(sampler) for _ in range(2000)])
    assert ours.shape == theirs.shape

    def statistics(draws):
        counts = np.stack([np.bincount(epoch, minlength=6) for epoch in draws])
        return [counts.mean(0), counts.std(0), np.bincount(draws[:, 0], minlength=6) / len(draws)]

    np.testing.assert_allclose(statistics(ours), statistics(theirs), rtol=0.08, atol=0.06)


class OwnLoop(fs.Algorithm):
    def client_update(self, client, message):
        model = client.model
        client.train(model, loader=client.loader())
        return {"model": model.state_dict()}


def test_training_equals_a_plain_loop_over_the_draws_and_averages_by_samples():
    batches = defaultdict(list)

    class Recording(fs.Algorithm):
        def client_update(self, client, message):
            loader = client.loader()
            assert len(loader.sampler) == round(client.num_samples / 4)
            for _ in range(2):
                epoch = [rows_of(x) for x, _ in loader]
                assert len(epoch) == len(loader)
                assert sum(map(len, epoch)) == len(loader.sampler)
                batches[client.round, client.id] += epoch
            for whole in (client.loader(shuffle=False), client.loader(augment=False)):
                rows = [row for x, _ in whole for row in rows_of(x)]
                assert len(rows) == len(set(rows)) == client.num_samples
            return {"model": client.model.state_dict()}

    def model():
        layer = nn.Linear(4, 2)
        nn.init.constant_(layer.weight, 0.1)
        nn.init.zeros_(layer.bias)
        return layer

    keys = {"backbone": model(), "data.partition": "lognormal", "optimizer.momentum": 0}
    data = weighted(), TEST
    fs.run(configure(data, Recording, **keys))
    config = configure(data, **keys)
    partition, _ = partition_data(config, config.data.load())
    assert len({str(drawn) for drawn in batches.values()}) == 12

    expected = model().state_dict()
    for round_number in range(1, 5):
        average = dict.fromkeys(expected, 0)
        for client, own_rows in enumerate(partition):
            local = model()
            local.load_state_dict(expected)
            optimizer = torch.optim.SGD(local.parameters(), 0.1)
            for rows in batches[round_number, client]:
                assert set(rows) <= set(own_rows)
                optimizer.zero_grad()
                nn.functional.cross_entropy(local(X[rows]), Y[rows]).backward()
                optimizer.step()
            for name, value in local.state_dict().items():
                average[name] += value * len(own_rows) / 120
        expected = average
    for method, other in (("fedavg", {}), ("fedavg", {"fast_paths": False}), (OwnLoop, {})):
        payload = fs.run(configure(data, method, **keys, **other)).payload
        for name, value in expected.items():
            (key,) = (key for key in payload if key.endswith(name))
            np.testing.assert_allclose(payload[key][0], value, atol=1e-5)


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("scaffold", {}),
        ("centralized", {}),
        ("dpsgd", PER_BATCH),
    ],
)
def test_other_methods_draw_balanced_epochs(method, keys, epochs):
    config = configure((weighted(60), TEST), method, rounds=10, **keys)
    result = fs.run(config)
    partition, _ = partition_data(config, config.data.load())
    stored = np.arange(120) if method == "centralized" else partition.indices
    drawn = stored[np.concatenate(epochs)]
    assert len(drawn) == result.rounds["gradient_samples"].sum() == 10 * 2 * 60
    assert Y[drawn].float().mean() == pytest.approx(0.5, abs=0.05)
    assert len(set(drawn)) > 110


def test_simulated_time_follows_the_length_of_the_epochs():
    def seconds(loader, local_epochs):
        keys = {"devices.name": "uniform", "devices.speed": 1e-6, "local.epochs": local_epochs}
        return fs.run(configure((loader, TEST), rounds=1, **keys)).summary["sim_seconds"]

    assert seconds(weighted(60), 2) == pytest.approx(seconds(TRAIN, 1))
    assert seconds(weighted(60), 2) < seconds(TRAIN, 2)


def decaying(optimizer, steps_per_round=2):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)


@pytest.mark.parametrize(
    ("method", "keys"), [("fedavg", {}), ("scaffold", {}), (OwnLoop, {}), ("dpsgd", PER_BATCH)]
)
def test_a_short_epoch_equals_a_limit_on_the_steps(method, keys):
    short = td.DataLoader(TRAIN, sampler=td.RandomSampler(TRAIN, num_samples=24))
    keys = keys | {"local.epochs": 1, "scheduler": decaying}
    with_sampler = fs.run(configure((short, TEST), method, **keys))
    with_limit = fs.run(configure((TRAIN, TEST), method, **keys, **{"local.steps": 2}))
    tabular.assert_close(with_sampler.payload, with_limit.payload, tolerance=0)


def test_each_client_follows_its_own_loader():
    north, south, west = (td.Subset(TRAIN, range(start, start + 40)) for start in (0, 40, 80))
    loaders = {
        "a": weighted(7, north, BALANCING[:40]),
        "b": south,
        "c": weighted(90, west, [1] * 40),
    }
    config = configure((loaders, TEST), **{"data.partition": "natural"})
    result = fs.run(config)
    assert result.client_stats["samples"].tolist() == [40, 40, 40]
    assert result.client_stats["epoch_length"].tolist() == [7, 40, 90]
    assert (result.rounds["gradient_samples"].dropna() == 2 * 137).all()

    pooled = config.data.load().train._sampling.draw(np.random.default_rng(0))
    assert np.bincount(pooled // 40).tolist() == [7, 40, 90]
    assert sorted(pooled[pooled // 40 == 1]) == [*range(40, 80)]


def test_a_loader_with_less_than_one_draw_in_a_client_is_not_lost():
    parts = [Sampling.of(np.ones(1), rate=0.25), Sampling.of(np.ones(3), rate=0.25)]
    rng = np.random.default_rng(0)
    counts = Counter(Sampling.join(parts, [1, 3]).draw(rng).item() for _ in range(400))
    assert all(70 < counts[position] < 130 for position in range(4))


def test_held_out_samples_are_neither_weighted_nor_repeated():
    def test_set(data, **keys):
        test = configure(data, **keys).data.load().test
        ((_, samples),) = test.groups(np.arange(len(test)))
        return samples.tolist()

    for keys in ({}, {"data.validation": 0.25}, {"data.folds": 3}):
        assert test_set(weighted(400), **keys) == test_set(TRAIN, **keys)
    assert convert((TEST, weighted())).metadata.sha256 == convert((TEST, TRAIN)).metadata.sha256


def test_the_run_id_covers_the_sampler_but_not_its_generator():
    loaders = [
        TRAIN,
        weighted(),
        weighted(31),
        weighted(replacement=False),
        weighted(weights=1 + Y),
    ]
    assert len({configure(loader).run_id for loader in loaders}) == len(loaders)
    assert configure(weighted(generator=torch.Generator())).run_id == configure(weighted()).run_id
    shuffled = td.DataLoader(TRAIN, sampler=td.RandomSampler(TRAIN, num_samples=120))
    assert configure(shuffled).run_id == configure(TRAIN).run_id


class Noisy(td.TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + 0.01 * torch.randn(4), y


FORMS = {
    "random transforms": lambda sampler: td.DataLoader(Noisy(X, Y), 8, sampler=sampler),
    "batch sampler": lambda sampler: td.DataLoader(
        TRAIN, batch_sampler=td.BatchSampler(sampler, 8, drop_last=True)
    ),
    "collate_fn": lambda sampler: td.DataLoader(
        TRAIN, 8, sampler=sampler, collate_fn=lambda items: td.default_collate(items)
    ),
    "Hugging Face": lambda sampler: td.DataLoader(
        datasets.Dataset.from_dict({"x": X.tolist(), "label": Y.tolist()}), 8, sampler=sampler
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_weights_stay_with_their_samples(form):
    weights = BALANCING * (torch.arange(120) >= 10)
    config = configure((FORMS[form](td.WeightedRandomSampler(weights, 33)), TEST))
    train = config.data.load().train
    assert train._sampling.weights.tolist() == (1 + 2 * train.labels).tolist()
    assert (len(train), train._sampling.epoch_length) == (110, 33)
    assert (fs.run(config).rounds["gradient_samples"].dropna() == 2 * 33).all()


def test_a_resumed_run_draws_the_same_samples(tmp_path):
    config = configure((weighted(), TEST))
    whole = tabular.start(config)
    while not whole.done:
        whole.advance()
    tabular.start(config, tmp_path).advance()
    resumed = tabular.start(config, tmp_path, resume=True)
    resumed.advance()
    assert resumed.done
    tabular.assert_close(resumed.payload(), whole.payload(), tolerance=0)


class Halves(td.Sampler):
    def __len__(self):
        return 60

    def __iter__(self):
        return iter(torch.randperm(120)[:60].tolist())


class Iterating(td.DataLoader):
    def __iter__(self):
        yield from super().__iter__()


REFUSED = {
    "a Halves, selects other samples": td.DataLoader(TRAIN, sampler=Halves()),
    "its own __iter__": Iterating(TRAIN, sampler=weighted().sampler),
    "cannot follow its random sampler": Iterating(TRAIN, sampler=Halves()),
    "2 weights for 120 samples": weighted(weights=[1, 3]),
    "negative, not finite": weighted(weights=BALANCING - 2),
    "without replacement": weighted(200, replacement=False),
    "too many to plan": weighted(10**10),
    "drops or adds samples": td.DataLoader(
        TRAIN, 8, sampler=weighted().sampler, collate_fn=lambda items: td.default_collate(items[1:])
    ),
}


@pytest.mark.parametrize("message", REFUSED)
def test_samplers_that_clients_cannot_follow_are_refused(message):
    with pytest.raises(BadDataError, match=message):
        convert(REFUSED[message])


def test_dp_sgd_refuses_a_sampler():
    keys = {"privacy.name": "dp_sgd", "privacy.noise": 1.0}
    with pytest.raises(ValueError, match=r"Poisson batches.*pass loader.dataset"):
        configure((weighted(), TEST), **keys)
    configure((weighted().dataset, TEST), **keys, **{"local.steps": 2})

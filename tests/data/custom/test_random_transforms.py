"""A dataset with random transforms augments every training batch, and nothing else."""

import pickle
import random
import shutil
import socket
import threading
import tracemalloc

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, random_split
from torchvision import transforms, tv_tensors
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

import fedscale as fs
from fedscale.cluster import node_check
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.python import torch_lazy
from fedscale.data.custom.python.torch_random import is_random
from fedscale.data.generators import global_states
from fedscale.engine.problems import load_problem
from fedscale.local import ondemand
from tests.data.custom.helpers import convert
from tests.support.augmented import (
    NORMALIZE,
    PIXELS,
    PLAIN,
    Images,
    configure,
    cropping,
    distinct,
    samples,
    splits,
    training_batches,
    write_folder,
)

pytestmark = pytest.mark.usefixtures("cache")
SMALL = {"data.clients": 2, "data.partition": "iid", "regime.participation": 1, "local.epochs": 2}
UNAUGMENTED = distinct(x for x, _ in Images(range(60), PLAIN))


@pytest.fixture
def few_hashed_draws(monkeypatch):
    """Shorten the scan that identifies the transforms, which takes longer than these runs."""
    monkeypatch.setattr(torch_lazy, "_HASHED_DRAWS", 16)


def losses(config):
    return fs.run(config).rounds["loss"].tolist()


class Noisy(Images):
    """Adds noise in `__getitem__`, where it cannot be turned off."""

    def __init__(self, noise):
        super().__init__(range(40), PLAIN)
        self.noise = noise
        self.rng = np.random.default_rng()

    def __getitem__(self, index):
        draw = {
            "torch": lambda: torch.rand(()).item(),
            "numpy": np.random.rand,
            "python": random.random,
            "attribute": self.rng.random,
            "unseeded": lambda: np.random.default_rng().random(),
            "rare": lambda: np.random.rand() if index == 3 else 0,
        }[self.noise]
        x, y = super().__getitem__(index)
        return x + draw(), y


def test_training_sees_exactly_the_crops_and_flips_of_a_data_loader(monkeypatch):
    inputs, labels = training_batches(configure(splits(), rounds=3), monkeypatch)
    label_by_view = {}
    for row in range(40):
        padded = np.pad(PIXELS[row], ((2, 2), (2, 2), (0, 0)))
        for top, left, step in np.ndindex(5, 5, 2):
            view = padded[top : top + 12, left : left + 12][:, :: 1 - 2 * step]
            label_by_view[PLAIN(view.copy()).numpy().tobytes()] = row % 2
    assert [label_by_view[x.numpy().tobytes()] for x in inputs] == labels.tolist()
    assert len(inputs) == 120
    assert len(distinct(inputs)) > 110


@pytest.mark.parametrize("noise", ["torch", "numpy", "python", "attribute"])
@pytest.mark.usefixtures("few_hashed_draws")
def test_draws_follow_from_the_seed_and_leave_the_generators_alone(noise, monkeypatch):
    results = []
    for state, seed in ((1, 0), (2, 0), (2, 1)):
        torch.manual_seed(state)
        np.random.seed(state)
        random.seed(state)
        before = global_states()
        config = configure(Noisy(noise), seed=seed)
        inputs, _ = training_batches(config, monkeypatch)
        assert global_states() == before
        assert len(distinct(inputs)) == len(inputs)
        results.append((config.data.sha256, distinct(inputs)))
    first, again, other = results
    assert first == again
    assert first[0] == other[0]
    assert not first[1] & other[1]


def test_a_transform_of_a_single_sample_is_found():
    assert configure(Noisy("rare")).data.load().train._is_random


def test_the_transform_enters_the_run_id():
    def flipping(p):
        return transforms.Compose([transforms.RandomHorizontalFlip(p), PLAIN])

    choices = [cropping(2), cropping(2), cropping(3), flipping(0.5), flipping(0.500001)]
    ids = [configure(splits(transform)).run_id for transform in choices]
    assert ids[0] == ids[1]
    assert len({*ids}) == 4


def test_a_constant_transform_keeps_the_id_of_its_arrays():
    train, test = splits(transforms.Compose([transforms.RandomHorizontalFlip(1), PLAIN]))
    arrays = [next(iter(DataLoader(split, 60))) for split in (train, test)]
    assert configure((train, test)).run_id == configure(tuple(map(tuple, arrays))).run_id


def collate(items):
    return torch.stack([x for x, _ in items]), torch.tensor([y for _, y in items])


WRAPPERS = {
    "whole": lambda data: data,
    "random_split": lambda data: tuple(random_split(data, [45, 15])),
    "triple": lambda data: tuple(random_split(data, [30, 15, 15])),
    "concat": lambda data: ConcatDataset([Subset(data, range(30)), Images(range(30, 60), PLAIN)]),
    "loader": lambda data: DataLoader(data, 7, shuffle=True, drop_last=True),
    "collate": lambda data: DataLoader(data, 7, collate_fn=collate),
    "clients": lambda data: {"a": Subset(data, range(30)), "b": Subset(data, range(30, 60))},
    "arrays": lambda data: (
        Subset(data, range(40)),
        collate(list(Images(range(40, 60), PLAIN))),
    ),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.usefixtures("few_hashed_draws")
def test_only_training_is_augmented(wrapper, monkeypatch, caplog):
    data = WRAPPERS[wrapper](Images(range(60), cropping()))
    for keys in ({}, {"data.validation": 0.3}):
        config = configure(data, **keys)
        dataset = config.data.load()
        # Local test sets and the validation sets of early stopping come from the training split.
        assert distinct([*samples(dataset.test), *samples(dataset.train)]) <= UNAUGMENTED
    inputs, _ = training_batches(config, monkeypatch)
    assert len(distinct(inputs) - UNAUGMENTED) > len(inputs) / 3
    assert "drawn afresh" in caplog.text
    assert "fixed seed" not in caplog.text


def test_a_random_test_set_is_read_without_augmentation():
    train = Images(range(40), PLAIN)
    config = configure((train, Images(range(40, 60), cropping())))
    assert config.run_id == configure((train, Images(range(40, 60), PLAIN))).run_id


@pytest.mark.parametrize("library", [transforms, v2])
@pytest.mark.usefixtures("few_hashed_draws")
def test_the_fixed_view_keeps_sizes_and_constant_steps(library):
    turn = library.RandomRotation((90, 90))
    steps = [library.RandomResizedCrop(8), turn, library.RandAugment(), library.ColorJitter(0.4)]
    augment = library.Compose([*steps, PLAIN, library.RandomErasing(0.1)])
    expected = library.Compose([library.Resize(8), turn, PLAIN])
    test = configure(Images(range(60), augment)).data.load().test
    assert distinct(samples(test)) <= distinct(x for x, _ in Images(range(60), expected))


def add_noise(x):
    return x + torch.randn_like(x)


@pytest.mark.usefixtures("few_hashed_draws")
def test_the_test_set_lends_its_transform_in_place_of_an_unknown_one():
    config = configure(
        splits(transforms.Compose([PLAIN, transforms.Lambda(add_noise)])),
        **{"data.validation": 0.3},
    )
    assert distinct(samples(config.data.load().test)) <= UNAUGMENTED


@pytest.mark.usefixtures("few_hashed_draws")
def test_a_clients_test_set_lends_its_transform_too():
    noisy = transforms.Compose([PLAIN, transforms.Lambda(add_noise)])
    data = {
        f"site {start}": (
            Images(range(start, start + 20), noisy),
            Images(range(start + 20, start + 30), PLAIN),
        )
        for start in (0, 30)
    }
    config = fs.preset("fedavg", data=data, **{"backbone.name": "linear", "data.validation": 0.3})
    assert distinct(samples(config.data.load().test)) <= UNAUGMENTED


class Edited(Noisy):
    """Its samples can be changed after the run's first reading."""

    def __init__(self, has_two_inputs):
        super().__init__("numpy")
        self.has_two_inputs = has_two_inputs
        self.errors = torch.zeros(40, 3, 12, 12)

    def __getitem__(self, index):
        x, label = super().__getitem__(index)
        x = x + self.errors[index]
        return (x, torch.ones(2), label) if self.has_two_inputs else (x, label)


def read_epochs(reader, count):
    rng = np.random.default_rng(0)
    for _ in range(count):
        reader.read(rng.permutation(40), seeds=np.arange(40))


@pytest.mark.parametrize("has_two_inputs", [False, True])
@pytest.mark.usefixtures("few_hashed_draws")
def test_any_changed_sample_ends_the_run_but_another_decoder_does_not(has_two_inputs, monkeypatch):
    monkeypatch.setattr(torch_lazy, "_READS_PER_CHECK", 3)
    dataset = Edited(has_two_inputs)
    (reader,) = convert(dataset).items.readers
    read_epochs(reader, 1)
    dataset.errors[13] = 0.01
    with pytest.raises(ValueError, match="item 13 of the dataset has changed during training"):
        read_epochs(reader, 20)

    monkeypatch.setattr(socket, "gethostname", lambda: "another host")
    pixel_levels = torch.randint(-1, 3, dataset.errors.shape)
    dataset.errors[:] = pixel_levels / 255 / 0.2
    read_epochs(reader, 2)
    dataset.errors[14] = 0.5
    with pytest.raises(ValueError, match="item 14 of the dataset has changed during training"):
        read_epochs(reader, 20)


class RarelyNoisy(Images):
    def __init__(self, seed):
        super().__init__(range(40), PLAIN)
        self.rng = np.random.default_rng(seed)

    def __getitem__(self, index):
        x, label = super().__getitem__(index)
        return x + (self.rng.random() < 0.02), label


def test_a_rare_transform_with_its_own_generator_is_noticed():
    assert all(is_random(RarelyNoisy(seed)) for seed in range(5))


@pytest.mark.usefixtures("few_hashed_draws")
def test_other_held_out_samples_are_drawn_once(caplog):
    tests = [configure(Noisy("numpy"), seed=seed).data.load().test for seed in (0, 1)]
    assert np.array_equal(*map(samples, tests))
    assert caplog.text.count("drawn once, with a fixed seed") == 1


class Loop(fs.Algorithm):
    def client_update(self, client, message):
        batches = client.loader(shuffle=False, augment=False)
        assert distinct(torch.cat([x for x, _ in batches])) <= UNAUGMENTED
        return super().client_update(client, message)


@pytest.mark.usefixtures("few_hashed_draws")
def test_every_training_path_draws_the_same_samples():
    expected = losses(configure(splits()))
    assert losses(configure(splits(), fast_paths=False)) == pytest.approx(expected, abs=1e-5)
    assert losses(configure(splits(), Loop())) == pytest.approx(expected, abs=1e-5)
    assert losses(configure(splits(PLAIN))) != pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("scaffold", {}),
        ("fedprox", {"local.random_crop": 1, "data.local_test": 0.25}),
        ("dpsgd", {"graph.name": "complete", "regime.mix_after": "batch"}),
        ("centralized", {}),
        ("fedrep", {"backbone.name": "mlp", "local.epochs": 2}),
        ("fedavg", {"backbone.name": "cnn", "data.image_size": 16}),
        ("fedavg", {"attack.name": "backdoor", "attack.fraction": 0.5}),
        ("fedavg", {"privacy.name": "dp_sgd", "privacy.epsilon": 8, "local.batch_size": 1}),
    ],
)
@pytest.mark.usefixtures("few_hashed_draws")
def test_methods_train_on_fresh_draws(method, keys, monkeypatch):
    inputs, _ = training_batches(configure(splits(), method, **keys), monkeypatch)
    assert len(distinct(inputs)) > 0.7 * len(inputs) > 40


class Shapes(torch.utils.data.Dataset):
    """Each mask marks the bright pixels of its image."""

    def __init__(self):
        self.transforms = v2.Compose([v2.RandomCrop(10), v2.RandomHorizontalFlip()])

    def __len__(self):
        return 30

    def __getitem__(self, index):
        image = torch.from_numpy(PIXELS[index]).permute(2, 0, 1) / 255
        return self.transforms(image, tv_tensors.Mask((image[0] > 0.5).to(torch.uint8) * 255))


@pytest.mark.usefixtures("few_hashed_draws")
def test_masks_move_with_their_images(monkeypatch):
    keys = {"task.name": "segmentation", "local.random_flip": True, "data.mask_classes": "0+255"}
    model = torch.nn.Conv2d(3, 2, 1)
    config = fs.preset("fedavg", data=Shapes(), backbone=model, rounds=1, **keys, **SMALL)
    inputs, masks = training_batches(config, monkeypatch)
    assert torch.equal(masks, (inputs[:, 0] > 0.5).long())
    assert len(distinct(masks)) > 30


class WithAge(Images):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x, torch.tensor([float(y)]), y


class TwoInputs(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(12 * 12 * 3 + 1, 2)

    def forward(self, image, age):
        return self.head(torch.cat([image.flatten(1), age], 1))


@pytest.mark.usefixtures("few_hashed_draws")
def test_samples_with_several_inputs_are_augmented(monkeypatch):
    config = fs.preset("fedavg", data=WithAge(range(40), cropping()), backbone=TwoInputs(), **SMALL)
    inputs, _ = training_batches(config.replace({"rounds": 1}), monkeypatch)
    assert len(distinct(inputs)) > 40


@pytest.mark.usefixtures("few_hashed_draws")
def test_pil_images_stay_bytes_and_can_be_rotated(monkeypatch):
    keys = {"data.rotation": 90, "data.client_groups": 2, "data.local_test": 0.25}
    data = Images(range(60), transforms.RandomHorizontalFlip())
    inputs, _ = training_batches(configure(data, **keys), monkeypatch)
    views = [*PIXELS, *PIXELS[:, :, ::-1]]
    rotated = distinct(np.rot90(view).transpose(2, 0, 1) for view in views)
    upright = distinct(view.transpose(2, 0, 1) for view in views)
    assert distinct(inputs) <= rotated | upright
    assert distinct(inputs) & rotated
    assert distinct(inputs) & upright


class Stream(IterableDataset):
    transform = None

    def __iter__(self):
        return iter(Images(range(20), self.transform))


class Relabelled(Images):
    def __getitem__(self, index):
        return super().__getitem__(index)[0], random.randrange(2)


def mixup(items):
    x, y = collate(items)
    return torch.lerp(x, x.flip(0), torch.rand(())), y


def noisy_collate(items):
    x, y = collate(items)
    return x + torch.rand_like(x), y


@pytest.mark.usefixtures("few_hashed_draws")
def test_a_mixing_collate_fn_leaves_the_augmented_dataset_as_it_is():
    dataset = Images(range(40), cropping())
    mixed, plain = (configure(DataLoader(dataset, 8, collate_fn=own)) for own in (mixup, None))
    assert mixed.batch_transform.source == (mixup,)
    assert mixed.data.sha256 == plain.data.sha256


def test_what_cannot_be_repeated_is_refused():
    stream = Stream()
    stream.transform = cropping()
    cases = {
        "do not follow any seed": Noisy("unseeded"),
        "no indices": stream,
        "change a sample's label": Relabelled(range(40), PLAIN),
        "collate_fn is random": DataLoader(Images(range(40), PLAIN), 8, collate_fn=noisy_collate),
    }
    for message, data in cases.items():
        with pytest.raises(fs.ConfigError, match=message):
            configure(data)


@pytest.mark.usefixtures("few_hashed_draws")
def test_a_dataset_that_cannot_be_pickled_is_named():
    train, test = splits()
    train.lock = threading.Lock()
    dataset = configure((train, test)).data.load()
    with pytest.raises(fs.ConfigError, match="cannot be pickled"):
        pickle.dumps(dataset)


def folder_dataset(root, count):
    steps = [transforms.RandomHorizontalFlip(), transforms.ToTensor(), NORMALIZE]
    return ImageFolder(write_folder(root, count), transforms.Compose(steps))


@pytest.mark.slow
@pytest.mark.usefixtures("few_hashed_draws")
def test_samples_stay_in_their_files(tmp_path, monkeypatch):
    monkeypatch.setattr(ondemand, "MAX_LAZY_CACHE_BYTES", 0)
    monkeypatch.setattr(LazySamples, "__array__", None)
    fs.run(configure(folder_dataset(tmp_path / "warm-up", 20)))
    peaks = []
    for count in (300, 900):
        data = folder_dataset(tmp_path / str(count), count)
        tracemalloc.start()
        fs.run(configure(data, rounds=1, **{"local.steps": 1, "data.test_size": 20}))
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert (peaks[1] - peaks[0]) / 600 < 1000  # One sample has 12,288 bytes.


def test_moving_the_files_keeps_the_run_id(tmp_path):
    first, second = (configure(folder_dataset(tmp_path / name, 20)) for name in ("old", "new"))
    assert first.run_id == second.run_id


@pytest.mark.usefixtures("few_hashed_draws")
def test_missing_files_are_reported_before_training(tmp_path, monkeypatch):
    config = configure(folder_dataset(tmp_path / "images", 20))
    problem = load_problem(config)
    shutil.rmtree(tmp_path / "images")
    with pytest.raises(fs.ConfigError, match=r"cannot be read on .*No such file"):
        fs.run(config)
    monkeypatch.setattr("ray.get", lambda reference: problem)
    with node_check.node_check(str(tmp_path), [config], ["reference"]) as check:
        assert "same path on every machine" in node_check._find_problem(check)

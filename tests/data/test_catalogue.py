"""Built-in datasets: sizes, label offsets, subsets and errors for missing files."""

import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest

from fedscale.config import from_json, preset
from fedscale.data import catalogue
from fedscale.data.builtin import sources
from fedscale.data.catalogue import CATALOGUE, DataUnavailableError, Domain, available, load
from tests.support import tiny_datasets as tiny
from tests.support.served_files import serve


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    fmnist = replace(sources.SOURCES["fmnist"], system=())
    monkeypatch.setitem(sources.SOURCES, "fmnist", fmnist)
    monkeypatch.setattr(
        sources, "remote", lambda kind: [("x", [serve(tmp_path / "absent", monkeypatch)], "0")]
    )
    return tmp_path / "data"


@pytest.fixture
def all_datasets(root):
    tiny.mnist(root / "mnist", per_class=3)
    tiny.mnist(root / "fmnist", per_class=3, seed=1)
    tiny.cifar(root / "cifar10")
    tiny.cifar(root / "cifar100", 100, 200)
    tiny.svhn(root / "svhn")
    tiny.notmnist(root / "notmnist")
    tiny.mnist_m(root / "mnist_m")
    tiny.cinic10(root / "cinic10")
    tiny.mmafedb(root / "mmafedb")
    tiny.dtd(root / "dtd")


SHIPPED = ("offline", "fashion", "scenes")


def assert_well_formed(dataset):
    for split in (dataset.train, dataset.test):
        assert len(split) == len(split.labels) == len(split.domains) == sum(map(len, split.images))
        assert split.labels.dtype == split.domains.dtype == np.int64
        assert np.all(np.diff(split.domains) >= 0)
        offset = 0
        for number, (images, classes) in enumerate(zip(split.images, dataset.classes, strict=True)):
            actual = split.labels[split.domains == number]
            assert len(actual) == len(images)
            assert images.dtype == np.uint8 and images.ndim == 4 and images.shape[3] == 3
            assert actual.min() >= offset and actual.max() < offset + classes
            offset += classes
        assert dataset.num_classes == offset


def test_the_offline_dataset_has_the_catalogues_sizes():
    dataset = load("offline")
    assert_well_formed(dataset)
    assert dataset.domains == ("fashion", "digits", "digits_m", "glyphs")
    assert dataset.num_classes == 40 and set(dataset.train.labels) == set(range(40))
    for domain, train, test in zip(
        CATALOGUE["offline"], dataset.train.images, dataset.test.images, strict=True
    ):
        assert (domain.train_size, domain.test_size) == (len(train), len(test))


def test_subsets_are_balanced_nested_and_deterministic():
    large, small, again = load("offline", 500, 100), load("offline", 250, 45), load("offline", 250)
    assert_well_formed(small)
    assert np.all(np.bincount(large.train.labels) == 50)
    assert np.all(np.bincount(small.train.labels) == 25)
    assert np.all(np.bincount(small.test.labels) == 4)  # 45 // 10
    for few, many, same in zip(
        small.train.images, large.train.images, again.train.images, strict=True
    ):
        assert np.array_equal(few, same)
        assert {image.tobytes() for image in few} <= {image.tobytes() for image in many}


def test_oversized_request_returns_the_full_dataset():
    assert len(load("offline", 10**6, 10**6).train) == len(load("offline").train)


def test_groups_gathers_samples_by_domain():
    split = load("offline", 50, 10).train
    flat = [image for images in split.images for image in images]
    indices = np.random.default_rng(0).permutation(len(split))[:120]
    seen = np.zeros(len(indices), int)
    for positions, images in split.groups(indices):
        seen[positions] += 1
        for position, image in zip(positions, images, strict=True):
            assert np.array_equal(image, flat[indices[position]])
    assert np.all(seen == 1)
    only = indices[split.domains[indices] == 2]
    assert len(list(split.groups(only))) == 1
    assert not list(split.groups(np.array([], int)))


@pytest.mark.slow_except("five")
@pytest.mark.parametrize("name", [name for name in CATALOGUE if name not in SHIPPED])
def test_every_public_dataset_loads_from_files_in_its_own_format(all_datasets, name):
    size = max(domain.classes for domain in CATALOGUE[name])
    dataset = load(name, size, size)
    assert_well_formed(dataset)
    assert np.all(np.bincount(dataset.train.labels) == 1)
    assert np.all(np.bincount(dataset.test.labels) == 1)
    assert len(np.bincount(dataset.train.labels)) == dataset.num_classes
    assert available(name)[0]


def test_five_is_the_papers_order_with_fifty_classes(all_datasets):
    dataset = load("five", 20, 10)
    assert dataset.domains == ("cifar10", "mnist", "fmnist", "svhn", "notmnist")
    assert dataset.num_classes == 50
    assert {(d.train_size, d.test_size) for d in CATALOGUE["five"]} == {(20_000, 2_000)}


def test_four_is_the_papers_order_with_37_classes(all_datasets):
    dataset = load("four", 20, 10)
    assert dataset.domains == ("mnist_m", "fmnist", "cinic10", "mmafedb")
    assert dataset.classes == (10, 10, 10, 7) and dataset.num_classes == 37
    assert [len(images) for images in dataset.train.images] == [20, 20, 20, 14]  # 20 // 7 = 2
    assert {(d.train_size, d.test_size) for d in CATALOGUE["four"]} == {(30_000, 2_500)}
    assert [d.size(True) for d in CATALOGUE["four"]] == [30_000, 30_000, 30_000, 29_995]
    assert [d.size(False) for d in CATALOGUE["four"]] == [2_500, 2_500, 2_500, 2_499]


@pytest.mark.slow
def test_dtd_has_47_classes_in_one_size(all_datasets):
    dataset = load("dtd", 94, 47)
    assert dataset.num_classes == 47 and dataset.train.images[0].shape == (94, 224, 224, 3)
    assert (CATALOGUE["dtd"][0].train_size, CATALOGUE["dtd"][0].test_size) == (3_760, 1_880)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "arguments", "there", "size"),
    [
        ("mnist", (), "30 training images", "60,000"),
        ("mnist", (40, 10), "30 training images", "40"),
        ("five", (100, 10), "30 training images", "100"),
        ("four", (), "30 training images", "30,000"),
        ("four", (20, 100), "30 test images", "100"),
        ("mmafedb", (0, 0), "42 training images", "29,995"),
        ("dtd", (), "188 training images", "3,760"),
    ],
)
def test_too_few_images_raise_a_one_line_error(
    all_datasets, root, monkeypatch, name, arguments, there, size
):
    monkeypatch.setitem(CATALOGUE, "mmafedb", CATALOGUE["four"][3:])
    with pytest.raises(DataUnavailableError, match=rf"holds {there}; {size} are needed") as caught:
        load(name, *arguments)
    assert "\n" not in str(caught.value) and str(root) in str(caught.value)


def test_rare_class_is_kept_in_full_with_a_warning(root, caplog):
    tiny.mmafedb(root / "mmafedb", per_class=6, rare=2)
    domain = Domain("mmafedb", 7, 30, 30, "", whole=False)
    for train in (True, False):
        caplog.clear()
        images, labels = catalogue._load_domain(domain, train, 0)
        assert np.bincount(labels).tolist() == [4, 2, 4, 4, 4, 4, 4] and len(images) == 26
        assert "26 of 28" in caplog.text and "2 of class 1 (4 wanted)" in caplog.text


@pytest.mark.slow
def test_empty_class_is_rejected(all_datasets, root):
    for file in (root / "cinic10" / "train" / "frog").iterdir():
        file.unlink()
    with pytest.raises(
        DataUnavailableError, match=r"holds 27 .*, with 1 of 10 classes empty; 10 are"
    ):
        catalogue._load_domain(CATALOGUE["four"][2], True, 10)


def test_subset_is_balanced_when_its_size_equals_the_source(root):
    tiny.mmafedb(root / "mmafedb", per_class=6, rare=13)  # 49 images
    domain = Domain("mmafedb", 7, 49, 49, "", whole=False)
    images, labels = catalogue._load_domain(domain, True, 0)
    assert np.bincount(labels).tolist() == [6, 7, 6, 6, 6, 6, 6] and len(images) == 43


@pytest.mark.parametrize("name", [name for name in CATALOGUE if name not in SHIPPED])
def test_missing_dataset_is_reported_by_load_and_available(root, name):
    there, text = available(name)
    assert not there and "\n" not in text
    assert str(root) in text or f"fedscale data fetch {name}" in text
    with pytest.raises(DataUnavailableError) as caught:
        load(name, 100, 100)
    assert "\n" not in str(caught.value) and str(root) in str(caught.value)


@pytest.mark.parametrize("name", SHIPPED)
def test_bundled_datasets_are_always_available(root, name):
    assert available(name)[0]


@pytest.mark.parametrize("call", [load, available])
def test_an_unknown_name_lists_the_known_ones(call):
    with pytest.raises(
        ValueError, match=r"data\.name='imagenet' is unknown; choose from offline, five"
    ):
        call("imagenet")


@pytest.mark.parametrize(
    ("sizes", "words"),
    [((5, 0), "data.train_size=5: fashion has 10 classes"), ((0, -1), "data.test_size=-1")],
)
def test_size_that_leaves_a_class_empty_is_rejected(sizes, words):
    with pytest.raises(ValueError, match=words) as caught:
        load("offline", *sizes)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.skipif(
    sources.find("fmnist") is None, reason="the full Fashion-MNIST is not installed"
)
def test_fashion_mnist_in_full():
    dataset = load("fmnist")
    assert len(dataset.train) == 60_000 and len(dataset.test) == 10_000
    assert np.all(np.bincount(dataset.train.labels) == 6_000)
    small = load("fmnist", 6_000, 1_000)
    shipped = load("offline")
    for actual, expected in ((small.train, shipped.train), (small.test, shipped.test)):
        order = np.argsort(actual.labels, kind="stable")
        assert np.array_equal(actual.images[0][order], expected.images[0])


@pytest.mark.slow
def test_importing_the_catalogue_is_light():
    code = (
        "import sys, fedscale.data.builtin.check, fedscale.data.partition.partitioning; "
        "print([m for m in ('torch','torchvision','sklearn','scipy','PIL','matplotlib','filelock')"
        " if m in sys.modules])"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"
    assert catalogue.CATALOGUE


@pytest.mark.slow_except("fashion")
@pytest.mark.parametrize("name", ["fashion", "scenes"])
def test_validation_split_replaces_the_test_split(name):
    data = load(name, 200, 40)
    held_out_data = data.validating(0.2)
    assert len(held_out_data.train) + len(held_out_data.test) == len(data.train)
    for label in range(data.num_classes):
        count = (data.train.labels == label).sum()
        assert (held_out_data.test.labels == label).sum() == round(0.2 * count)
    seen = np.zeros(len(data.train), int)
    for split in (held_out_data.train, held_out_data.test):
        for positions, images in split.groups(np.arange(len(split))):
            assert len(positions) == len(images)
        seen[split.rows] += 1
        assert (split.labels == data.train.labels[split.rows]).all()
    assert (seen == 1).all()
    assert np.array_equal(held_out_data.test.rows, data.validating(0.2).test.rows)


def test_default_validation_setting_does_not_change_run_ids():
    run = preset("fedavg")
    held_out = run.replace({"data.validation": 0.1})
    assert (
        "data.validation" not in run.content()
        and run.run_id != held_out.run_id
        and from_json(held_out.json_text()) == held_out
    )
    assert held_out.data.load().test.labels.size == 0.1 * len(run.data.load().train)

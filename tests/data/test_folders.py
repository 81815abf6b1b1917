"""Image-folder datasets, compared with torchvision's readers, and MNIST-M."""

import os
import pickle
import shutil
from functools import partial

import numpy as np
import pytest
from PIL import Image
from torchvision import datasets, transforms

from fedscale.data.builtin import folders, layouts, legacy_tensors, mnist_m, sources
from fedscale.data.builtin.sources import DataUnavailableError
from fedscale.data.partition.partitioning import balanced_subset
from tests.support import tiny_datasets as tiny
from tests.support.served_files import serve


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(
        sources, "remote", lambda kind: [("x", [serve(tmp_path / "absent", monkeypatch)], "0")]
    )
    return tmp_path / "data"


def assert_same(loaded, images, labels):
    assert loaded[0].dtype == np.uint8 and loaded[1].dtype == np.int64
    assert np.array_equal(loaded[0], images) and np.array_equal(loaded[1], labels)


# CINIC-10 and MMAFEDB


@pytest.mark.parametrize("folder", ["cinic10", "CINIC-10"])
def test_cinic10_matches_torchvision(root, folder):
    content = tiny.cinic10(root / folder)
    for junk in (".DS_Store", "Thumbs.db"):
        (root / folder / "train" / "frog" / junk).write_bytes(b"junk")
    for train, split in ((True, "train"), (False, "test")):
        loaded = sources.load("cinic10", train)
        assert_same(loaded, *content[train])
        oracle = datasets.ImageFolder(str(root / folder / split))
        assert [label for _, label in oracle.samples] == loaded[1].tolist()
        assert np.array_equal(loaded[0][7], np.asarray(oracle[7][0]))
        assert oracle.classes == list(tiny.CINIC10)


def test_hidden_files_are_ignored(root):
    content = tiny.cinic10(root / "cinic10")
    (root / "cinic10" / "test" / "frog" / "._0001.png").write_bytes(b"junk")
    assert_same(sources.load("cinic10", False), *content[False])


def test_only_images_of_the_subset_are_opened(root, monkeypatch):
    images, labels = tiny.cinic10(root / "cinic10", per_class=5)[True]
    opened = []
    original = folders.read_image
    monkeypatch.setattr(
        folders, "read_image", lambda p, side: opened.append(p) or original(p, side)
    )
    loaded = sources.read("cinic10", True, 20)
    assert len(opened) == len(set(opened)) == 20 and loaded.there == 50
    chosen = balanced_subset(labels, 20)
    assert_same(loaded, images[chosen], labels[chosen])
    smaller = sources.load("cinic10", True, 10)[0]
    assert {x.tobytes() for x in smaller} <= {x.tobytes() for x in loaded.images}


def test_size_mismatch_error_names_the_image(root):
    tiny.cinic10(root / "cinic10")
    Image.new("RGB", (31, 32)).save(root / "cinic10" / "train" / "frog" / "0001.png")
    with pytest.raises(
        DataUnavailableError, match=r"frog/0001\.png is 31x32, but 0000\.png is 32x32"
    ):
        sources.load("cinic10", True)


def test_mmafedb_has_seven_emotions_in_one_size_gray_or_not(root):
    counts = tiny.mmafedb(root / "MMAFEDB", per_class=4, rare=2)
    images, labels = sources.load("mmafedb", True)
    assert images.shape == (26, 48, 48, 3)
    assert np.bincount(labels).tolist() == [counts[name] for name in tiny.EMOTIONS]
    gray = (images == images[..., :1]).all(axis=(1, 2, 3))
    assert gray.tolist() == [label % 2 == 0 for label in labels]
    oracle = datasets.ImageFolder(str(root / "MMAFEDB" / "test"))
    images, labels = sources.load("mmafedb", False)
    assert oracle.targets == labels.tolist() and oracle.classes == list(tiny.EMOTIONS)
    assert np.array_equal(images[-1], np.asarray(oracle[-1][0]))  # 48x48 as it is


def test_rare_class_is_kept_in_full(root):
    tiny.mmafedb(root / "mmafedb", per_class=6, rare=2)
    images, labels, total = sources.read("mmafedb", True, 35)
    assert np.bincount(labels).tolist() == [5, 2, 5, 5, 5, 5, 5] and total == 38
    assert len(images) == len(labels)


def test_a_class_folder_that_is_missing_is_named(root):
    tiny.cinic10(root / "cinic10")
    shutil.rmtree(root / "cinic10" / "test" / "truck")
    with pytest.raises(DataUnavailableError, match="exists but lacks test/truck/"):
        sources.load("cinic10", True)


# DTD


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["dtd", "dtd/dtd"])
def test_dtd_matches_torchvision(root, folder):
    lists = tiny.dtd(root / "dtd" / "dtd")
    images, labels = sources.load("dtd", True)
    assert images.shape == (47 * 4, 224, 224, 3)
    if folder == "dtd":
        for name in ("images", "labels"):
            os.rename(root / "dtd" / "dtd" / name, root / "dtd" / name)
        assert_same(sources.load("dtd", True), images, labels)
        os.renames(root / "dtd" / "images", root / "dtd" / "dtd" / "images")
        os.renames(root / "dtd" / "labels", root / "dtd" / "dtd" / "labels")
    parts = [datasets.DTD(str(root), split=split, partition=1) for split in ("train", "val")]
    assert [label for part in parts for label in part._labels] == labels.tolist()
    files = [file for part in parts for file in part._image_files]
    for index in (0, 1, 50, 100, 187):
        assert np.array_equal(folders.read_image(files[index], 224), images[index])
    test_images, test_labels = sources.load("dtd", False)
    oracle = datasets.DTD(str(root), split="test", partition=1)
    assert oracle._labels == test_labels.tolist() and oracle.classes == sorted(tiny.DTD)
    assert len(lists["test1"]) == len(test_images) == 94


def test_resize_and_crop_match_torchvision(tmp_path):
    pixels = np.add.outer(np.arange(300), np.arange(400))[..., None] * [1, 2, 3] % 256 // 64 * 64
    smooth = Image.fromarray(pixels.astype(np.uint8)).resize((60, 45)).resize((400, 300))
    smooth.save(tmp_path / "x.png")
    actual = folders.read_image(tmp_path / "x.png", 224)
    steps = [transforms.Resize(224, transforms.InterpolationMode.BICUBIC)]
    expected = np.asarray(transforms.Compose([*steps, transforms.CenterCrop(224)])(smooth))
    assert actual.shape == expected.shape == (224, 224, 3)
    assert np.abs(actual.astype(int) - expected).mean() < 1.0  # they round the size before the crop


@pytest.mark.slow
@pytest.mark.parametrize("line", ["../../secret.jpg", "a/b/c.jpg", "nothing", "/x.jpg", "a/.."])
def test_invalid_path_in_a_dtd_list_is_rejected(root, line):
    tiny.dtd(root / "dtd")
    with (root / "dtd" / "labels" / "test1.txt").open("a") as file:
        file.write(line + "\n")
    with pytest.raises(DataUnavailableError, match="does not have the form <class>/<file>"):
        sources.load("dtd", False)


@pytest.mark.slow
def test_dtd_with_other_classes_is_refused(root):
    tiny.dtd(root / "dtd")
    for file in (root / "dtd" / "labels").iterdir():
        file.write_text(file.read_text().replace("polka-dotted", "texture00"))
    with pytest.raises(DataUnavailableError, match="names 46 classes, not 47"):
        sources.load("dtd", True)


# MNIST-M


def test_mnist_m_as_folders_with_lists(root):
    content = tiny.mnist_m(root / "mnist_m")
    for train in (True, False):
        assert_same(sources.load("mnist_m", train), *content[train])
    few = sources.load("mnist_m", True, 10)
    chosen = balanced_subset(content[True][1], 10)
    assert_same(few, content[True][0][chosen], content[True][1][chosen])


@pytest.mark.parametrize("zipped", [True, False])
@pytest.mark.parametrize("folder", ["mnist_m", "MNIST-M/processed"])
def test_mnist_m_as_tensors(root, folder, zipped):
    content = tiny.mnist_m_tensors(root / folder, zipped=zipped)
    for train in (True, False):
        assert_same(sources.load("mnist_m", train), *content[train])


@pytest.mark.parametrize("line", ["0001.png 10", "../0001.png 3", "0001.png", " 3", "x.png -1"])
def test_malformed_mnist_m_label_line_is_rejected(root, line):
    tiny.mnist_m(root / "mnist_m")
    with (root / "mnist_m" / "mnist_m_train_labels.txt").open("a") as file:
        file.write(line + "\n")
    with pytest.raises(DataUnavailableError, match="is not <name> <digit>"):
        sources.load("mnist_m", True)


def test_tensor_file_cannot_execute_code(root):
    class Evil:
        def __reduce__(self):
            return os.mkdir, (str(root / "called"),)

    import torch

    tiny.mnist_m_tensors(root / "mnist_m")
    save_legacy = partial(torch.save, _use_new_zipfile_serialization=False)
    for save in (torch.save, save_legacy, pickle.dump):
        with (root / "mnist_m" / "mnist_m_train.pt").open("wb") as file:
            save(Evil(), file)
        with pytest.raises(DataUnavailableError, match="damaged") as caught:
            sources.load("mnist_m", True)
        assert "\n" not in str(caught.value) and not (root / "called").exists()
        assert "weights_only" not in str(caught.value)


def test_legacy_tensors_keep_their_strides_offsets_and_types(tmp_path):
    import torch

    images = torch.randint(256, (5, 3, 4, 2), dtype=torch.uint8)
    tensors = [images.permute(0, 2, 3, 1), images[2:, 1], torch.randn(3, 2).T]
    tensors += [torch.arange(-4, 5, dtype=dtype)[1::2] for dtype in (torch.int16, torch.int64)]
    path = tmp_path / "tensors.pt"
    torch.save(tensors, path, _use_new_zipfile_serialization=False)
    for array, tensor in zip(legacy_tensors.load(path), tensors, strict=True):
        np.testing.assert_array_equal(array, tensor.numpy(), strict=True)

    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(EOFError):
        legacy_tensors.load(path)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (lambda t: t.zeros(3), "not a pair of tensors"),
        (lambda t: (t.zeros(3), 3), "not a pair of tensors"),
        (lambda t: (t.zeros(2, 28, 28, 3), t.zeros(2)), "float32"),
        (lambda t: (t.zeros(2, 3, 28, 28, dtype=t.uint8), t.zeros(2)), r"\(2, 3, 28, 28\)"),
        (
            lambda t: (t.zeros(2, 28, 28, 3, dtype=t.uint8), t.full((2,), t.nan)),
            "labels of type float",
        ),
        (lambda t: (t.zeros(2, 28, 28, 3, dtype=t.uint8), t.zeros(3).long()), "2 images and 3"),
    ],
)
def test_tensors_with_wrong_shape_or_dtype_are_rejected(root, content, words):
    import torch

    tiny.mnist_m_tensors(root / "mnist_m")
    torch.save(content(torch), root / "mnist_m" / "mnist_m_train.pt")
    with pytest.raises(DataUnavailableError, match=words):
        sources.load("mnist_m", True)


def test_pickled_mnist_m_is_rejected_with_an_explanation(root):
    (root / "mnist_m").mkdir(parents=True)
    (root / "mnist_m" / "keras_mnistm.pkl.gz").write_bytes(b"")
    with pytest.raises(DataUnavailableError, match="a pickle is not read"):
        sources.load("mnist_m", True)


# Generated MNIST-M


@pytest.fixture
def photographs(root):
    rng = np.random.default_rng(0)
    tiny.pictures(root / "photographs", 6, rng, (50, 37))
    tiny.pictures(root / "photographs" / "more", 5, rng, (28, 29))
    return root / "photographs"


def patches(path):
    image = np.asarray(Image.open(path).convert("RGB")).astype(int)
    height, width = image.shape[:2]
    return [image[y : y + 28, x : x + 28] for y in range(height - 27) for x in range(width - 27)]


@pytest.mark.slow
def test_mnist_m_is_made_of_mnist_and_photographs(root, photographs):
    content = tiny.mnist(root / "mnist", per_class=3)
    used = {}
    for train in (True, False):
        images, labels = sources.load("mnist_m", train)
        assert images.dtype == np.uint8 and images.shape == (30, 28, 28, 3)
        assert np.array_equal(labels, content[train][1])
        crops = {p: patches(p) for p in photographs.rglob("*.png")}
        used[train] = set()
        for digit, image in zip(content[train][0].astype(int), images, strict=True):
            origin = [
                path
                for path, all_ in crops.items()
                if any(np.array_equal(np.abs(c - digit[..., None]), image) for c in all_)
            ]
            assert len(origin) == 1
            used[train] |= set(origin)
    assert len(used[False]) == 2 and not used[True] & used[False]
    assert len(used[True]) > 5


def test_generated_subsets_are_nested(root, photographs):
    labels = tiny.mnist(root / "mnist", per_class=3)[True][1]
    images = sources.load("mnist_m", True)[0]
    few, few_labels, total = sources.read("mnist_m", True, 20)
    chosen = balanced_subset(labels, 20)
    assert_same((few, few_labels), images[chosen], labels[chosen])
    assert total == 30


def test_mnist_m_files_take_precedence_over_generation(root, photographs):
    tiny.mnist(root / "mnist")
    assert sources.find("mnist_m") == photographs
    content = tiny.mnist_m(root / "mnist_m")
    assert sources.find("mnist_m") == root / "mnist_m"
    assert_same(sources.load("mnist_m", True), *content[True])


def test_photographs_without_mnist_ask_for_mnist(root, photographs):
    assert sources.find("mnist_m") is None
    with pytest.raises(DataUnavailableError, match=r"^mnist was not found"):
        sources.load("mnist_m", True)


@pytest.mark.parametrize(
    ("count", "size", "words"),
    [
        (0, (30, 30), "the folder has 0"),
        (1, (30, 30), "the folder has 1"),
        (3, (27, 99), "is 27x99"),
    ],
)
def test_too_few_or_too_small_photographs_are_rejected(root, count, size, words):
    tiny.mnist(root / "mnist")
    tiny.pictures(root / "photographs", count, np.random.default_rng(0), size)
    with pytest.raises(DataUnavailableError, match=words) as caught:
        sources.load("mnist_m", True)
    assert "\n" not in str(caught.value) and "photographs into" in str(caught.value)


def test_blending_a_black_photograph_gives_the_digit(root):
    content = tiny.mnist(root / "mnist")
    for number in range(2):
        (root / "black").mkdir(exist_ok=True)
        Image.new("L", (40, 40)).save(root / "black" / f"{number}.JPG")
    loaded = mnist_m.generate_from_mnist(root / "mnist", root / "black", True, 0)
    assert np.array_equal(loaded.images, np.repeat(content[True][0][..., None], 3, axis=-1))


def test_every_source_has_installation_instructions():
    for name, source in layouts.SOURCES.items():
        line = sources.how_to_get(name)
        assert "\n" not in line and line.startswith("put ") and source.about
        assert all(form for form in source.forms)

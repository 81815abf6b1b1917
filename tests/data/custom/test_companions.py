"""Masks beside images are no samples, and copies stay on their original's side."""

import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fedscale as fs
from fedscale.data.base import Dirichlet
from fedscale.data.custom import readers
from fedscale.data.custom.folders.listing import list_files
from fedscale.data.custom.python import torch_datasets
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, is_corrected, warnings_of

KEYS = {"backbone.name": "mlp", "data.partition": "iid", "data.clients": 2}


@pytest.fixture(autouse=True)
def _empty_folder_and_cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def image_folder(*patterns, masks=(), classes=("benign", "malignant"), root="scans"):
    """Write ten files per class and pattern; {c} is the class, and {n} the number."""
    rng = np.random.default_rng(0)
    for pattern in (*patterns, *masks):
        for name in classes:
            for number in range(10):
                path = Path(root, pattern.format(c=name, n=number))
                path.parent.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(256, size=(8, 8), dtype=np.uint8)
                if pattern in masks:
                    pixels = np.pad(pixels[:6, :6] // 128 * 255, 1)
                Image.fromarray(pixels).save(path)
    return root


def notes_of(data):
    return "; ".join(data.metadata.notes)


def families(folder):
    """Return the names of the files that the reader has declared as related, group by group."""
    train, _ = readers.read_path(folder, list_files(folder))
    if train._related is None:
        return []
    names = np.array([train.items.get(number) for number in range(len(train.items))])
    return [names[train._related == number].tolist() for number in np.unique(train._related)]


@pytest.mark.parametrize(
    ("image", "mask", "has_layout"),
    [
        ("{c}/{c} ({n}).png", "{c}/{c} ({n})_mask.png", True),
        ("{c}/{n}.png", "{c}/{n}_mask_1.png", True),
        ("{c}/{n}.jpg", "{c}/{n}-Segmentation.png", True),
        ("{c}/scan{n}.png", "{c}/mask_scan{n}.png", True),
        ("{c}/{n}_image.png", "{c}/{n}_mask.png", True),
        ("{c}/images/{n}.png", "{c}/masks/{n}.png", True),
        ("all/train/{c}/{n}.png", "all/train/{c}/masks/{n}.png", True),
        ("{c}/{n}.png", "masks/{c}/{n}.png", False),
        ("{c}/{n}.png", "{c}/{n}.bmp", False),
    ],
)
def test_a_folder_with_masks_gives_the_samples_of_one_without(image, mask, has_layout):
    data = convert(image_folder(image, masks=[mask]))
    expected = convert(image_folder(image, root="clean"))
    np.testing.assert_array_equal(data.items, expected.items)
    np.testing.assert_array_equal(data.testing, expected.testing)
    assert data.metadata.classes == ("benign", "malignant")
    assert is_corrected("scans") and not warnings_of(data)

    offered = re.search(r"\(20\) seem to be masks.* left out; .*layout='(.*?)'", notes_of(data))
    assert bool(offered) == has_layout
    if offered:
        assert len(convert("scans", layout=offered[1]).labels) == 40


def test_masks_stay_out_of_stated_splits_and_label_tables():
    splits = [f"{split}/{{c}}/{{n}}" for split in ("train", "val", "test")]
    image_folder(*(f"{each}.png" for each in splits), masks=[f"{each}_gt.png" for each in splits])
    data = convert("scans", layout="{split}/{label}/*", validation=True)
    assert (data.metadata.train, data.metadata._validation, data.metadata.test) == (20, 20, 20)

    image_folder("{c}{n}.png", masks=["{c}{n}_mask.png"], root="listed")
    rows = [f"{path.name},{path.name[0]},1\n" for path in sorted(Path("listed").iterdir())]
    Path("listed/labels.csv").write_text("file,label,age\n" + "".join(rows))
    assert len(convert("listed").labels) == len(convert("listed", label="label").labels) == 20


@pytest.mark.parametrize(
    "patterns",
    [
        ["{c}/{n}.png", "{c}/{n}_aug1.png", "{c}/{n}_aug2.png"],
        ["{c}/{n}.png", "{c}/{n} - Copy (2).png", "{c}/Copy of {n}.png"],
        ["{c}/{n}.png", "{c}/flipped_{n}.png", "{c}/{n}_hflip_rot90.png"],
        ["{c}/{n}.png", "{c}/{n}.bmp", "{c}/{n}_small.png"],
        ["{c}/{n}.png", "{c}/augmented/{n}.png", "{c}/augmented/{n}_noise.png"],
        ["{c}/{n}_rot0.png", "{c}/{n}_rot90.png", "{c}/{n}_rot180.png"],
        ["{c}/{n}_jpg.rf.a1.png", "{c}/{n}_jpg.rf.b2.png", "{c}/{n}_jpg.rf.c3.png"],
    ],
)
def test_an_image_and_its_copies_form_one_group(patterns):
    expected = [
        sorted(f"scans/{pattern.format(c=name, n=number)}" for pattern in patterns)
        for name in ("benign", "malignant")
        for number in range(10)
    ]
    assert sorted(map(sorted, families(image_folder(*patterns)))) == sorted(expected)


@pytest.mark.parametrize(
    ("patterns", "classes"),
    [
        (["{c}/{n}.png", "{c}/{n}_1.png", "{c}/{n} (2).png", "{c}/{n}a.png"], ("a", "b")),
        (["{c}/{n}.png", "{c}/1.jpg", "{c}/face{n}_mask.png"], ("a", "b")),
        (["{c}/{n}.png"], ("mask", "no_mask")),
        (["{c}/{n}.png"], ("images", "labels", "tables")),
        (["{c}/{n}.png"], ("Ala", "Gly", "Val")),
        (["{c}/{n}.png", "{c}/{n}_label.png"], ("wine", "beer")),
        (["{c}/{c}_{n}.png"], ("with_mask", "without_mask")),
        (["{c}/{c}{n}_small.png", "{c}/{c}_small_{n}.png"], ("cat", "dog")),
        (["{c}/{c}_aug_{n}.png", "{c}/aug_{n}.png"], ("cat", "dog")),
    ],
)
def test_names_that_merely_resemble_each_other_change_nothing(patterns, classes):
    folder = image_folder(*patterns, classes=classes)
    data = convert(folder)
    assert len(data.labels) == len(list_files(folder))
    assert "seem to be" not in notes_of(data) and not warnings_of(data)
    assert not families(folder) and not is_corrected(folder)


def test_flat_images_of_another_class_are_no_masks():
    image_folder("L/{n}.png", "a/{n}.png", masks=["l/{n}.png"], root="letters")
    assert len(convert("letters").labels) == 30 and not families("letters")
    image_folder("images/{n}.png", "tables/{n}.png", masks=["labels/{n}.png"])
    with pytest.raises(BadDataError, match=r"all of class labels; set data.layout='{label}/\*'"):
        convert("scans")
    assert len(convert("scans", layout="{label}/*").labels) == 30


def test_devices_are_no_development_sets():
    folder = image_folder("dev1/{c}/{n}.png", "dev2/{c}/{n}.png", "phone/{c}/{n}.png")
    assert convert(folder, natural=True).metadata.clients == 3


def test_copies_within_a_stated_training_set_keep_its_hash():
    folder = image_folder("train/{c}/{n}.png", "train/{c}/{n}_flipped.png", "test/{c}/{n}.jpg")
    assert not warnings_of(convert(folder)) and not is_corrected(folder)
    assert len(families(folder)) == 20


def test_an_image_folder_dataset_loses_its_masks_and_groups_its_copies():
    from torch.utils.data import Subset
    from torchvision.datasets import ImageFolder

    folder = image_folder("{c}/{n}.png", "{c}/{n}_aug.png", masks=["{c}/{n}_mask.png"])
    dataset = ImageFolder(folder)
    (split,) = torch_datasets.read_splits([dataset])
    assert "(20) seem to be masks" in split.note
    assert split._related.tolist() == np.repeat(range(20), 2).tolist()

    originals, copies = (Subset(dataset, range(start, 60, 3)) for start in (0, 1))
    assert "seem to be" not in notes_of(convert(originals))
    assert "lie in another split" in warnings_of(convert((originals, copies)))
    with pytest.raises(BadDataError, match=r"task.name=segmentation"):
        convert(ImageFolder(image_folder("images/{n}.png", masks=["masks/{n}.png"], root="pairs")))


@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("images/{c}{n}.png", "masks/{c}{n}.png"),
        ("images/{c}{n}.png", "masks/{c}{n}_manual.png"),
        ("images/{c}/{n}.png", "masks/{c}/{n}.png"),
        ("train/images/{c}{n}.png", "train/masks/{c}{n}.png"),
    ],
)
def test_images_and_masks_are_classes_only_if_a_layout_says_so(image, mask, caplog):
    keys = KEYS | {"data.name": image_folder(image, masks=[mask])}
    with pytest.raises(fs.ConfigError, match=r"task.name=segmentation") as error:
        fs.preset("fedavg", **keys)
    layout = re.search(r"are classes, set data.layout='(.*?)'", f"{error.value} {caplog.text}")[1]
    stated = fs.preset("fedavg", **keys, **{"data.layout": layout})
    assert stated.data.dataset_metadata.classes == ("images", "masks")


def test_a_data_component_may_read_pairs_before_the_task_is_known():
    folder = image_folder("images/{c}{n}.png", masks=["masks/{c}{n}.png"])
    assert Dirichlet(name=folder, clients=2).labels_are == "masks"


@pytest.mark.parametrize("prefix", ["", "train/"])
def test_images_and_masks_without_classes_are_refused_as_segmentation(prefix):
    folder = image_folder(prefix + "{c}{n}.png", prefix + "{c}{n}_mask.png")
    with pytest.raises(BadDataError, match=r"^some files .* masks .*task.name=segmentation"):
        convert(folder)


def test_label_files_without_images_are_refused_as_object_detection():
    folder = image_folder("images/{c}{n}.png")
    Path(folder, "labels").mkdir()
    Path(folder, "labels/benign0.txt").write_text("0 0.5 0.5 0.1 0.1")
    with pytest.raises(BadDataError, match="object detection"):
        convert(folder)

"""Pictures of every layout and scale, folders as archives have them, objects of other libraries."""

import unicodedata
import zipfile
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from PIL import Image
from sklearn.datasets import load_digits, load_wine
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split

import fedscale as fs
from fedscale.data.custom import cached, loading
from fedscale.data.custom.metadata import ReadOptions
from fedscale.engine.problems import load_problem

pytestmark = pytest.mark.usefixtures("cache")

RNG = np.random.default_rng(0)
LABELS = np.arange(40) % 4
GREY = RNG.integers(0, 256, (40, 12, 12), dtype=np.uint8)
GREY[0, 0, :2] = 0, 255
COLOUR = RNG.integers(0, 256, (40, 12, 12, 3), dtype=np.uint8)
COLOUR[0, 0, 0], COLOUR[0, 0, 1] = 0, 255
NAMES = ("ash", "beech", "cedar", "fir")


def given(data):
    """Return the samples as runs hold them, and the facts."""
    name = loading.give(data)
    facts = loading.look(name)
    return loading.load(name, facts.sha256).train.images[0], facts


def look(name, **options):
    loading._looked.clear()  # what was looked at just now is not looked at again
    facts = loading.look(name, ReadOptions(**options))
    return cached.read(cached.folder_of(facts.sha256, ReadOptions(**options)))


def is_anew(name):
    """Whether files have a hash of their own, as earlier versions read them otherwise."""
    return loading.look(name).sha256 != loading._of_files(loading.place_of(name), ReadOptions())[1]


GREYS = {
    "(N, H, W)": GREY,
    "(N, 1, H, W)": GREY[:, None],
    "(N, H, W, 1)": GREY[..., None],
    "int64": GREY.astype(np.int64),
    "fractions 0 to 1": GREY[:, None] / 255,
    "fractions 0 to 1, (N, H, W)": (GREY / 255).astype(np.float32),
    "−1 to 1": GREY[:, None] / 127.5 - 1,
    "−1 to 1, (N, H, W)": GREY / 127.5 - 1,
    "0 to 255 as float": GREY.astype(np.float32),
    "a tensor": torch.tensor(GREY)[:, None] / 255,
}


@pytest.mark.parametrize("layout", GREYS)
def test_grey_pictures_in_every_layout_and_scale(layout):
    items, _ = given((GREYS[layout], LABELS))
    assert items.dtype == np.uint8 and (items == GREY[..., None]).all()
    run = fs.preset("fedavg", data=(GREYS[layout], LABELS), **{"data.clients": 2, "rounds": 1})
    model = fs.load_model(fs.run(run)) if layout.startswith("−1") else None
    if model:  # a dark batch is read as all others were
        dark = GREYS[layout][:4] * 0 - 0.9
        assert torch.allclose(
            model(dark), model(np.full((4, 12, 12), 13, np.uint8) / 127.5 - 1), atol=0.1
        )


@pytest.mark.parametrize("change", [lambda x: x, lambda x: x / 255, lambda x: x / 127.5 - 1])
@pytest.mark.parametrize("first", [False, True])
def test_coloured_pictures_with_channels_first_or_last(change, first):
    array = change(COLOUR.transpose(0, 3, 1, 2) if first else COLOUR)
    assert (given((array, LABELS))[0] == COLOUR).all()


def test_long_and_dark_pictures_keep_their_light():
    items, _ = given((GREY.astype(np.uint16) * 16, LABELS))  # 12 of 16 bits
    assert np.abs(items[..., 0].astype(int) - GREY).max() <= 1
    digits = load_digits()
    items, _ = given((digits.images, digits.target))
    assert items.dtype == np.uint8 and items.max() == 255 and items.shape[1:] == (8, 8, 3)


@pytest.mark.parametrize(
    "array",
    [
        RNG.integers(0, 256, (40, 12, 12, 12), dtype=np.uint8),  # volumes
        RNG.integers(0, 256, (40, 12, 12, 4), dtype=np.uint8),  # near infrared beside colours
        RNG.integers(0, 9000, (40, 13, 12, 12), dtype=np.uint16),  # a satellite's bands
        RNG.integers(-900, 2000, (40, 12, 12), dtype=np.int16),  # a scanner's
        RNG.random((40, 64, 9)),  # a series
    ],
)
def test_volumes_and_many_channels_are_numbers(array):
    items, facts = given((array, LABELS))
    assert items.dtype == np.float32 and items.shape == array.shape
    assert np.allclose(items, array) and facts.in_scale == (array.dtype == np.float64)


def test_rows_of_pixels_are_numbers_or_pictures(caplog):
    pixels = RNG.integers(0, 256, (40, 784), dtype=np.uint8)
    assert given((pixels, LABELS))[0].dtype == np.float32
    assert "data.image_size=28 makes pictures of 28x28" in caplog.text
    with pytest.raises(fs.ConfigError, match=r"takes pictures; .* or data\.image_size=28"):
        fs.preset("fedavg", data=(pixels, LABELS), **{"data.clients": 2})
    keys = {"data.image_size": 28, "data.clients": 2, "rounds": 1}
    for same in (pixels, pixels / 255):
        run = fs.preset("fedavg", data=(same, LABELS), **keys)
        images = run.data.load().train.images[0]
        assert (images[..., 1].reshape(40, -1) == pixels).all()
    pd.DataFrame(pixels).assign(label=LABELS).to_csv("digits.csv", index=False)
    run = fs.preset("fedavg", **{"data.name": "digits.csv", **keys})
    assert (run.data.load().train.images[0] == images).all()
    assert fs.load_model(fs.run(run))(pixels).shape == (40, 4)


def test_tokens_of_different_lengths_end_with_zeros(caplog, monkeypatch):
    lists = [[1 + n % 5] * (1 + n % 7) for n in range(40)]
    wanted = np.array([row + [0] * (7 - len(row)) for row in lists])
    arrow = pa.table({"tokens": lists, "label": LABELS})
    pq.write_table(arrow, "t.parquet")
    with pa.ipc.new_file("t.arrow", arrow.schema) as file:
        file.write_table(arrow)
    pd.DataFrame({"tokens": lists, "label": LABELS}).to_json("t.json", orient="records")
    pd.DataFrame({"tokens": lists, "label": LABELS}).to_json(
        "t.jsonl", orient="records", lines=True
    )
    for name in ("t.parquet", "t.arrow", "t.json", "t.jsonl"):
        assert (look(name).items == wanted).all()
    objects = np.array([np.array(row) for row in lists], dtype=object)
    for data in (lists, objects, [torch.tensor(row) for row in lists]):
        assert (given((data, LABELS))[0] == wanted).all()
    hub = datasets.Dataset.from_dict({"input_ids": lists, "label": LABELS.tolist()})
    assert (given(hub)[0] == wanted).all()
    assert "samples have 1 to 7 tokens; shorter ones end with 0" in caplog.text


def pictures(place, nested=""):
    for number, image in enumerate(GREY):
        folder = Path(place, nested, NAMES[number % 4])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{number:03}.png")


def test_a_folder_in_a_folder_as_archives_unpack():
    pictures("photos", "photos/all")
    for junk in (
        "photos/__MACOSX/photos/cat/._1.jpg",
        "photos/photos/.DS_Store",
        "photos/Thumbs.db",
    ):
        Path(junk).parent.mkdir(parents=True, exist_ok=True)
        Path(junk).write_bytes(b"x")
    found = look("photos")
    assert found.facts.classes == NAMES and not is_anew("photos")
    with zipfile.ZipFile("photos.zip", "w") as archive:
        for file in Path("photos").rglob("*"):
            archive.write(file)
    assert (look("photos.zip").items == found.items).all()


def test_names_in_two_forms_of_unicode_are_one():
    pictures("café")
    composed, separate = (unicodedata.normalize(form, "chêne") for form in ("NFC", "NFD"))
    Path("café/ash").rename(f"café/{composed}")
    Path("café/beech").rename(f"café/{separate}")
    found = look(unicodedata.normalize("NFD", "café"))
    assert found.facts.classes == ("cedar", composed, "fir") or len(found.facts.classes) == 3
    assert is_anew("café") and np.bincount(found.labels).max() == 20
    owners = np.where(np.arange(40) % 2, composed, separate)
    _, facts = given((GREY, LABELS, owners))
    assert facts.clients == 1


@pytest.mark.parametrize("form", ["name.png", "name", "folder/name.png"])
def test_pictures_with_a_table_beside_them(form, caplog):
    Path("set/images/a").mkdir(parents=True)
    for number, image in enumerate(GREY):
        Image.fromarray(image).save(f"set/images/a/{number:04}.png")
    names = [f"{n:04}" for n in range(40)]
    cells = {"name": names, "name.png": [f"{n}.png" for n in names]}
    frame = pd.DataFrame(
        {
            "id": cells.get(form, [f"images/a/{n}.png" for n in names]),
            "label": np.array(NAMES)[LABELS],
            "client": np.arange(40) // 10,
        }
    )
    frame[::-1].to_csv("set/labels.csv", index=False)
    found = look("set")
    assert (found.items[..., 0] == GREY[::-1]).all() and found.facts.clients == 4
    assert (found.labels == LABELS[::-1]).all() and found.facts.classes == NAMES
    Path("set/labels.csv").unlink()
    frame[:30].to_csv("set/train.csv", index=False)
    frame[30:].to_csv("set/test.csv", index=False)
    found = look("set")
    assert (found.facts.train, found.facts.test) == (30, 10)
    frame[30:].drop(columns="label").to_csv("set/test.csv", index=False)
    assert look("set").facts.train == 26
    assert "test.csv is left out: it has no column of labels" in caplog.text
    assert "10 pictures are in no table" in caplog.text


def test_folders_may_be_no_classes_where_a_table_says_so(caplog):
    pictures("set")
    files = sorted(Path("set").rglob("*.png"))
    same = pd.DataFrame(
        {"file": [file.name for file in files], "label": [f.parent.name for f in files]}
    )
    same.to_csv("set/about.csv", index=False)
    assert not is_anew("set")
    same.assign(label=np.arange(40) // 20).to_csv("set/about.csv", index=False)
    facts = look("set").facts
    assert facts.classes == ("0", "1")
    assert "the classes are those of the column label, not the folders" in caplog.text


def test_test_pictures_without_folders(caplog):
    """As ImageNet has them."""
    pictures("set", "train")
    Path("set/val/images").mkdir(parents=True)
    for number in range(10):
        Image.fromarray(GREY[number]).save(f"set/val/images/val_{number}.png")
    assert look("set").facts.test == 8  # of the training pictures
    assert "10 pictures beside train/ have no class and are left out" in caplog.text
    names = [f"val_{number}.png" for number in range(10)]
    table = pd.DataFrame({"file": names, "label": np.array(NAMES)[LABELS[:10]]})
    table.to_csv("set/val/annotations.csv", index=False)
    found = look("set")
    assert (found.facts.train, found.facts.test) == (40, 10)
    assert (found.items[found.testing][..., 0] == GREY[:10]).all()


def hub_set(labels=LABELS):
    features = datasets.Features(
        {"image": datasets.Image(), "label": datasets.ClassLabel(names=list(NAMES))}
    )
    rows = {"image": [Image.fromarray(image) for image in GREY], "label": labels.tolist()}
    return datasets.Dataset.from_dict(rows, features=features)


def test_what_people_hold_in_hand_is_taken(caplog):
    rows, tensors = (
        hub_set(),
        TensorDataset(torch.tensor(GREY)[:, None] / 255, torch.tensor(LABELS)),
    )
    hidden = datasets.DatasetDict(train=rows, test=hub_set(LABELS * 0 - 1))
    frame = pd.DataFrame(RNG.normal(size=(40, 3)), columns=list("abc")).assign(label=LABELS)
    parts = random_split(tensors, [30, 10], torch.Generator().manual_seed(0))
    for data, train, classes in (
        (rows, 32, NAMES),
        (hidden, 32, NAMES),
        (
            datasets.DatasetDict(train=rows, validation=rows, test=hub_set(LABELS * 0 - 1)),
            40,
            NAMES,
        ),
        ((rows, rows), 40, NAMES),
        (tensors, 32, ("0", "1", "2", "3")),
        (Subset(tensors, range(20)), 16, ("0", "1", "2", "3")),
        (parts, 30, ("0", "1", "2", "3")),
        (DataLoader(tensors, batch_size=8, shuffle=True), 32, ("0", "1", "2", "3")),
        (frame, 32, ("0", "1", "2", "3")),
        ((frame[["a", "b"]], frame["label"]), 32, ("0", "1", "2", "3")),
        ((frame[:30], frame[30:]), 30, ("0", "1", "2", "3")),
        (load_wine(), 144, ("0", "1", "2")),
        (pa.Table.from_pandas(frame), 32, ("0", "1", "2", "3")),
        ((GREY, np.eye(4)[LABELS]), 32, ("0", "1", "2", "3")),
    ):
        _, facts = given(data)
        assert (facts.train, facts.classes) == (train, classes), type(data)
    assert "the labels of its split test are not public" in caplog.text
    for data, match in (
        (rows.to_iterable_dataset(), "is a stream"),
        ((tensors, tensors, tensors), "has three parts; give two"),
        (frame.rename(columns={"label": "kind"}), "no column of labels"),
    ):
        with pytest.raises(fs.ConfigError, match=match):
            fs.preset("fedavg", data=data)


def test_photos_are_made_small_once(monkeypatch, caplog):
    for number in range(20):
        Path("photos", NAMES[number % 2]).mkdir(parents=True, exist_ok=True)
        light = np.full((300, 400, 3), 100 * (number % 2) + 50, np.uint8)
        light[:, :50] = 255  # which is cut off
        Image.fromarray(light).save(f"photos/{NAMES[number % 2]}/{number}.jpg")
    run = fs.preset("fedavg", **{"data.name": "photos", "data.clients": 2, "rounds": 1})
    assert "pictures of 400x300 take 0.4 MB each" in caplog.text and "image_size=64" in caplog.text
    small = run.replace({"data.image_size": 16})
    images = load_problem(small).dataset.train.images[0]
    assert images.shape[1:] == (16, 16, 3) and 40 < images.min() < images.max() < 180
    assert small.run_id != run.run_id and small.data.sha256 == run.data.sha256
    assert fs.config.from_json(small.json_text()) == small
    assert fs.load_model(fs.run(small))(images[:3]).shape == (3, 2)
    fashion = small.replace({"data.name": "fashion", "data.train_size": 20, "data.test_size": 10})
    assert fashion.data.load().train.images[0].shape[1:] == (16, 16, 3)
    with pytest.raises(fs.ConfigError, match=r"data\.image_size=16: is for pictures"):
        small.replace({"data": (RNG.random((40, 5)), LABELS)})

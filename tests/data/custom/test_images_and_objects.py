"""Image arrays in every layout and range, image folders, and objects of other libraries."""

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
from tests.data.custom.helpers import is_corrected

pytestmark = pytest.mark.usefixtures("cache")

RNG = np.random.default_rng(0)
LABELS = np.arange(40) % 4
GREY = RNG.integers(0, 256, (40, 12, 12), dtype=np.uint8)
GREY[0, 0, :2] = 0, 255
COLOUR = RNG.integers(0, 256, (40, 12, 12, 3), dtype=np.uint8)
COLOUR[0, 0, 0], COLOUR[0, 0, 1] = 0, 255
NAMES = ("ash", "beech", "cedar", "fir")


def from_python(data):
    """Return the converted samples and the metadata of a Python object."""
    name = loading.register_dataset(data)
    facts = loading.inspect_dataset(name)
    return loading.load(name, facts.sha256).train.images[0], facts


def from_files(name, **options):
    facts = loading.inspect_dataset(name, ReadOptions(**options))
    return cached.read(cached.entry_path(facts.sha256, ReadOptions(**options)))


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
def test_greyscale_images_in_every_layout_and_range(layout):
    items, _ = from_python((GREYS[layout], LABELS))
    assert items.dtype == np.uint8 and (items == GREY[..., None]).all()
    run = fs.preset("fedavg", data=(GREYS[layout], LABELS), **{"data.clients": 2, "rounds": 1})
    model = fs.load_model(fs.run(run)) if layout.startswith("−1") else None
    if model:  # a dark batch uses the pixel range of the training set
        dark = GREYS[layout][:4] * 0 - 0.9
        assert torch.allclose(
            model(dark), model(np.full((4, 12, 12), 13, np.uint8) / 127.5 - 1), atol=0.1
        )


@pytest.mark.parametrize("change", [lambda x: x, lambda x: x / 255, lambda x: x / 127.5 - 1])
@pytest.mark.parametrize("first", [False, True])
def test_colour_images_with_channels_first_or_last(change, first):
    array = change(COLOUR.transpose(0, 3, 1, 2) if first else COLOUR)
    assert (from_python((array, LABELS))[0] == COLOUR).all()


def test_12_bit_and_dark_images_are_rescaled():
    items, _ = from_python((GREY.astype(np.uint16) * 16, LABELS))  # 12 of 16 bits
    assert np.abs(items[..., 0].astype(int) - GREY).max() <= 1
    digits = load_digits()
    items, _ = from_python((digits.images, digits.target))
    assert items.dtype == np.uint8 and items.max() == 255 and items.shape[1:] == (8, 8, 3)


@pytest.mark.parametrize(
    "array",
    [
        RNG.integers(0, 256, (40, 12, 12, 12), dtype=np.uint8),  # volumes
        RNG.integers(0, 256, (40, 12, 12, 4), dtype=np.uint8),  # RGB and near infrared
        RNG.integers(0, 9000, (40, 13, 12, 12), dtype=np.uint16),  # satellite bands
        RNG.integers(-900, 2000, (40, 12, 12), dtype=np.int16),  # CT slices
        RNG.random((40, 64, 9)),  # time series
    ],
)
def test_volumes_and_multispectral_arrays_are_features(array):
    items, facts = from_python((array, LABELS))
    assert items.dtype == np.float32 and items.shape == array.shape
    assert np.allclose(items, array) and facts.in_scale == (array.dtype == np.float64)


@pytest.mark.slow
def test_flattened_pixels_need_image_size_to_be_images(caplog):
    pixels = RNG.integers(0, 256, (40, 784), dtype=np.uint8)
    assert from_python((pixels, LABELS))[0].dtype == np.float32
    assert "data.image_size=28 to read them as 28x28 images" in caplog.text
    with pytest.raises(fs.ConfigError, match=r"backbone\.name=cnn: .*data\.image_size=28"):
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


def test_the_name_of_an_ignored_column_does_not_turn_features_into_tokens():
    features = [[n, -n, 1] for n in range(40)]
    table = pa.table({"x": features, "num_tokens": [3] * 40, "label": LABELS})
    pq.write_table(table, "t.parquet")
    assert from_files("t.parquet").items.dtype == np.float32


def test_token_sequences_are_padded_with_zeros(caplog, monkeypatch):
    lists = [[1 + n % 5] * (1 + n % 7) for n in range(40)]
    expected = np.array([row + [0] * (7 - len(row)) for row in lists])
    arrow = pa.table({"tokens": lists, "label": LABELS})
    pq.write_table(arrow, "t.parquet")
    with pa.ipc.new_file("t.arrow", arrow.schema) as file:
        file.write_table(arrow)
    pd.DataFrame({"tokens": lists, "label": LABELS}).to_json("t.json", orient="records")
    pd.DataFrame({"tokens": lists, "label": LABELS}).to_json(
        "t.jsonl", orient="records", lines=True
    )
    for name in ("t.parquet", "t.arrow", "t.json", "t.jsonl"):
        assert (from_files(name).items == expected).all()
    objects = np.array([np.array(row) for row in lists], dtype=object)
    for data in (lists, objects, [torch.tensor(row) for row in lists]):
        assert (from_python((data, LABELS))[0] == expected).all()
    hub = datasets.Dataset.from_dict({"input_ids": lists, "label": LABELS.tolist()})
    assert (from_python(hub)[0] == expected).all()
    assert "samples have 1 to 7 tokens; shorter ones are padded with 0" in caplog.text


def write_images(place, nested=""):
    for number, image in enumerate(GREY):
        folder = Path(place, nested, NAMES[number % 4])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{number:03}.png")


@pytest.mark.slow
def test_enclosing_folders_and_system_files_are_skipped():
    write_images("photos", "photos/all")
    for junk in (
        "photos/__MACOSX/photos/cat/._1.jpg",
        "photos/photos/.DS_Store",
        "photos/Thumbs.db",
    ):
        Path(junk).parent.mkdir(parents=True, exist_ok=True)
        Path(junk).write_bytes(b"x")
    dataset = from_files("photos")
    assert dataset.metadata.classes == NAMES and not is_corrected("photos")
    with zipfile.ZipFile("photos.zip", "w") as archive:
        for file in Path("photos").rglob("*"):
            archive.write(file)
    assert (from_files("photos.zip").items == dataset.items).all()


def test_unicode_normal_forms_name_the_same_class_or_client():
    write_images("café")
    composed, separate = (unicodedata.normalize(form, "chêne") for form in ("NFC", "NFD"))
    Path("café/ash").rename(f"café/{composed}")
    Path("café/beech").rename(f"café/{separate}")
    dataset = from_files(unicodedata.normalize("NFD", "café"))
    assert (
        dataset.metadata.classes == ("cedar", composed, "fir") or len(dataset.metadata.classes) == 3
    )
    assert is_corrected("café") and np.bincount(dataset.labels).max() == 20
    owners = np.where(np.arange(40) % 2, composed, separate)
    _, facts = from_python((GREY, LABELS, owners))
    assert facts.clients == 1


@pytest.mark.slow_except("name.png")
@pytest.mark.parametrize("form", ["name.png", "name", "folder/name.png"])
def test_images_labelled_by_a_csv_file(form, caplog):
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
    dataset = from_files("set")
    assert (dataset.items[..., 0] == GREY[::-1]).all() and dataset.metadata.clients == 4
    assert (dataset.labels == LABELS[::-1]).all() and dataset.metadata.classes == NAMES
    Path("set/labels.csv").unlink()
    frame[:30].to_csv("set/train.csv", index=False)
    frame[30:].to_csv("set/test.csv", index=False)
    dataset = from_files("set")
    assert (dataset.metadata.train, dataset.metadata.test) == (30, 10)
    frame[30:].drop(columns="label").to_csv("set/test.csv", index=False)
    assert from_files("set").metadata.train == 26
    assert "test.csv is ignored: no label column" in caplog.text
    assert "10 images are not listed in any table" in caplog.text


def test_label_table_overrides_folder_names(caplog):
    write_images("set")
    files = sorted(Path("set").rglob("*.png"))
    same = pd.DataFrame(
        {"file": [file.name for file in files], "label": [f.parent.name for f in files]}
    )
    same.to_csv("set/about.csv", index=False)
    assert not is_corrected("set")
    same.assign(label=np.arange(40) // 20).to_csv("set/about.csv", index=False)
    facts = from_files("set").metadata
    assert facts.classes == ("0", "1")
    assert "the classes come from column label, not from the folder names" in caplog.text


def test_validation_images_without_class_folders(caplog):
    """ImageNet's validation set has this layout."""
    write_images("set", "train")
    Path("set/val/images").mkdir(parents=True)
    for number in range(10):
        Image.fromarray(GREY[number]).save(f"set/val/images/val_{number}.png")
    assert from_files("set").metadata.test == 8  # held out from the training images
    assert "10 images outside train/ have no label and are ignored" in caplog.text
    names = [f"val_{number}.png" for number in range(10)]
    table = pd.DataFrame({"file": names, "label": np.array(NAMES)[LABELS[:10]]})
    table.to_csv("set/val/annotations.csv", index=False)
    dataset = from_files("set")
    assert (dataset.metadata.train, dataset.metadata.test) == (40, 10)
    assert (dataset.items[dataset.testing][..., 0] == GREY[:10]).all()


def hub_dataset(labels=LABELS):
    features = datasets.Features(
        {"image": datasets.Image(), "label": datasets.ClassLabel(names=list(NAMES))}
    )
    rows = {"image": [Image.fromarray(image) for image in GREY], "label": labels.tolist()}
    return datasets.Dataset.from_dict(rows, features=features)


def test_supported_python_objects(caplog):
    rows, tensors = (
        hub_dataset(),
        TensorDataset(torch.tensor(GREY)[:, None] / 255, torch.tensor(LABELS)),
    )
    hidden = datasets.DatasetDict(train=rows, test=hub_dataset(LABELS * 0 - 1))
    frame = pd.DataFrame(RNG.normal(size=(40, 3)), columns=list("abc")).assign(label=LABELS)
    parts = random_split(tensors, [30, 10], torch.Generator().manual_seed(0))
    for data, train, classes in (
        (rows, 32, NAMES),
        (hidden, 32, NAMES),
        (
            datasets.DatasetDict(train=rows, validation=rows, test=hub_dataset(LABELS * 0 - 1)),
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
        _, facts = from_python(data)
        assert (facts.train, facts.classes) == (train, classes), type(data)
    assert "the test split is ignored because its labels are not public" in caplog.text
    for data, match in (
        (rows.to_iterable_dataset(), "streaming datasets are not supported"),
        (frame.rename(columns={"label": "kind"}), "no label column"),
    ):
        with pytest.raises(fs.ConfigError, match=match):
            fs.preset("fedavg", data=data)


def test_image_size_crops_and_resizes_when_reading(monkeypatch, caplog):
    for number in range(20):
        Path("photos", NAMES[number % 2]).mkdir(parents=True, exist_ok=True)
        pixels = np.full((300, 400, 3), 100 * (number % 2) + 50, np.uint8)
        pixels[:, :50] = 255  # removed by the centre crop
        Image.fromarray(pixels).save(f"photos/{NAMES[number % 2]}/{number}.jpg")
    run = fs.preset("fedavg", **{"data.name": "photos", "data.clients": 2, "rounds": 1})
    assert "images of 400x300 take 360.0 kB each" in caplog.text and "image_size=64" in caplog.text
    small = run.replace({"data.image_size": 16})
    images = load_problem(small).dataset.train.images[0]
    assert images.shape[1:] == (16, 16, 3) and 40 < images.min() < images.max() < 180
    assert small.run_id != run.run_id and small.data.sha256 == run.data.sha256
    assert fs.config.from_json(small.json_text()) == small
    assert fs.load_model(fs.run(small))(images[:3]).shape == (3, 2)
    fashion = small.replace({"data.name": "fashion", "data.train_size": 20, "data.test_size": 10})
    assert fashion.data.load().train.images[0].shape[1:] == (16, 16, 3)
    with pytest.raises(fs.ConfigError, match=r"data\.image_size=16 applies only to images"):
        small.replace({"data": (RNG.random((40, 5)), LABELS)})


def test_resized_images_that_exceed_the_memory_are_refused(monkeypatch):
    monkeypatch.setattr("fedscale.core.machine.total_memory", lambda: 10**9)
    images = np.random.default_rng(0).integers(256, size=(40, 8, 8, 3), dtype=np.uint8)
    with pytest.raises(fs.ConfigError, match=r"2\.0 GB.*lower data\.image_size"):
        fs.preset("fedavg", data=(images, np.arange(40) % 2), **{"data.image_size": 4096})

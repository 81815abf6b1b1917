"""Loading custom datasets from every supported format, and the errors for invalid ones."""

import json
import os
import pickle
import re
import shutil
import socket
import sys
import time
import weakref
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from scipy import sparse
from torch import nn

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import from_json
from fedscale.core.install import install_command
from fedscale.core.payload import Payload
from fedscale.data.catalogue import Split
from fedscale.data.custom import hub, loading, opening, readers
from fedscale.data.custom.labels import hold_out
from fedscale.data.custom.table import BadDataError
from fedscale.engine.problems import load_problem
from fedscale.local import ondemand
from fedscale.sweep.options import BAD_INPUT, run_command

pytestmark = pytest.mark.usefixtures("cache")

CLASSES = ["ash", "beech", "cedar", "fir"]
RNG = np.random.default_rng(0)


def squares(count, side=8, classes=4):
    """Return greyscale images whose class is their bright quadrant, and their labels."""
    labels = np.arange(count) % classes
    images = RNG.integers(0, 90, (count, side, side), dtype=np.uint8)
    half = side // 2
    for image, label in zip(images, labels, strict=True):
        top, left = label // 2 * half, label % 2 * half
        image[top : top + half, left : left + half] += 150
    return images, labels


def write_images(path, count=40, ending="png"):
    images, labels = squares(count)
    for number, (image, label) in enumerate(zip(images, labels, strict=True)):
        (path / CLASSES[label]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(path / CLASSES[label] / f"{number:03}.{ending}")
    return images, labels


def small_config(method="fedavg", **keys):
    small = {"rounds": 4, "eval_every": 4, "data.clients": 4, "backbone.channels": "8"}
    return fs.preset(method, overrides={**small, **keys})


def mlp(**keys):
    """Return a configuration with an MLP, which accepts samples of any shape."""
    return fs.preset("fedavg", overrides={"backbone.name": "mlp", "data.clients": 2, **keys})


def write_leaf(path, many=6, each=20, **changes):
    """Write a LEAF file in the FEMNIST format: 784 floats per image."""
    data = {}
    for user in range(many):
        images, labels = squares(each, 28)
        pixels = (images.reshape(each, -1) / 255).round(4).tolist()
        data[f"f{user:04}_01"] = {"x": pixels, "y": labels.tolist()}
    content = {"users": list(data), "num_samples": [each] * many, "user_data": data, **changes}
    path.write_text(json.dumps(content))


def test_image_folder_is_split_hashed_and_decoded_once(tmp_path, monkeypatch):
    images, labels = write_images(tmp_path / "photos")
    run = small_config(**{"data.name": "photos"})
    assert (run.data.train_size, run.data.test_size) == (0, 0)  # the preset's sizes are dropped
    dataset = load_problem(run).dataset
    assert (len(dataset.train), len(dataset.test), dataset.num_classes) == (32, 8, 4)
    assert dataset.train.grey and np.bincount(dataset.test.labels).tolist() == [2, 2, 2, 2]
    [(_, first)] = dataset.train.groups(np.array([0]))
    assert (first[0, ..., 0] == images[labels == 0][0]).all()
    shutil.copytree("photos", "elsewhere/copy")
    monkeypatch.setattr(readers, "read_path", lambda *_: pytest.fail("decoded twice"))
    again = small_config(**{"data.name": str(tmp_path / "elsewhere/copy")})
    assert again.run_id == run.run_id and from_json(run.json_text()) == run


def test_changing_an_image_changes_the_run_id(tmp_path):
    write_images(tmp_path / "photos")
    run = small_config(**{"data.name": "photos"})
    Image.new("L", (8, 8), 200).save("photos/ash/000.png")
    other = small_config(**{"data.name": "photos"})
    assert other.run_id != run.run_id
    assert run.replace({"data.alpha": 1}).data.sha256 == run.data.sha256
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(fs.ConfigError, match=r"no longer matches data\.sha256"):
        load_problem(run)


def test_changed_content_with_equal_size_and_mtime_is_detected(monkeypatch):
    """Copying or unpacking a file can preserve both its size and its mtime."""
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)  # The change follows without any delay.
    path = Path("small.csv")
    text = "size,label\n" + "".join(f"{number / 7:.3f},{number % 2}\n" for number in range(40))
    names = []
    for each in (text, text.replace("5.571", "1.755")):
        path.write_text(each)
        os.utime(path, ns=(0, 0))
        names.append(mlp(**{"data.name": "small.csv"}).run_id)
    assert names[0] != names[1]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["add", "remove", "overwrite all"])
def test_a_large_folder_that_changes_right_after_its_listing_is_read_again(monkeypatch, change):
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    files = [Path(f"photos/class{number % 2}/{number:03}.png") for number in range(200)]
    for number, path in enumerate(files):
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number).save(path)
    first = loading.inspect_dataset("photos")
    with monkeypatch.context() as patched:
        patched.setattr(opening.hashing, "hash_files", lambda *_: pytest.fail("listed twice"))
        assert loading.inspect_dataset("photos") == first
    if change == "remove":
        files[2].unlink()
    for path in {"add": [files[0].with_name("new.png")], "overwrite all": files}.get(change, []):
        Image.new("L", (8, 8), 200).save(path)
    assert loading.inspect_dataset("photos").sha256 != first.sha256


def test_split_folders_with_mixed_image_sizes(tmp_path, caplog):
    write_images(tmp_path / "photos/train", 16)
    write_images(tmp_path / "photos/val", 8, "jpg")
    Image.new("RGB", (30, 20), "red").save("photos/train/ash/wide.png")
    run = small_config(**{"data.name": "photos"})
    small_config("scaffold", **{"data.name": "photos"})
    dataset = load_problem(run).dataset
    assert (len(dataset.train), len(dataset.test)) == (17, 8)
    assert dataset.train.images[0].shape == (25, 8, 8, 3)
    messages = [r.getMessage() for r in caplog.records]
    assert messages == [
        "data.name=photos: the paths are read as data.layout='{split}/{label}/*'",
        "data.name=photos: 1 of 25 images are resized to 8x8, the most common size",
    ]


def test_split_folder_names_ignore_case(tmp_path):
    write_images(tmp_path / "photos/Training", 16)
    write_images(tmp_path / "photos/Test", 8)
    dataset = load_problem(small_config(**{"data.name": "photos"})).dataset
    assert (len(dataset.train), len(dataset.test), dataset.num_classes) == (16, 8, 4)


def test_replacing_the_dataset_of_a_configuration(tmp_path):
    write_images(tmp_path / "photos")
    other, labels = squares(80)
    first = small_config(**{"data.name": "photos"}).replace({"data.alpha": 1})
    second = first.replace({"data": (other, labels)})
    third = second.replace({"data": (other[:60], labels[:60])}).replace({"data.alpha": 2})
    for run, count in ((first, 32), (second, 64), (third, 48)):
        assert len(load_problem(run).dataset.train) == count
    assert not third.replace({"data.name": "fashion", "data.train_size": 100}).data.sha256


def test_exif_rotation_and_transparency(tmp_path):
    """Phone photos are stored sideways, and glyphs are black on a transparent background."""
    for label in "ab":
        (tmp_path / "photos" / label).mkdir(parents=True)
        for number in range(5):
            glyph = Image.new("RGBA", (8, 16), (0, 0, 0, 0))
            glyph.paste((0, 0, 0, 255), (0, 0, 8, 4))  # its upper quarter is black
            glyph.save(f"photos/{label}/{number}.png")
        exif = Image.Exif()
        exif[0x0112] = 6
        turned = glyph.rotate(90, expand=True).convert("RGB")
        assert turned.size == (16, 8)
        turned.save(f"photos/{label}/phone.png", exif=exif)
    images = load_problem(small_config(**{"data.name": "photos"})).dataset.train.images[0]
    assert images.shape[1:] == (16, 8, 3)
    glyphs = images[[0, 1, 2, 3]]
    assert (glyphs[:, :4] == 0).all() and (glyphs[:, 4:] == 255).all()


def test_pandas_index_is_not_a_feature(tmp_path):
    """pandas writes the index of a shuffled table as a column."""
    frame = pd.DataFrame({"x": RNG.random(40), "y": RNG.random(40), "label": np.arange(40) // 20})
    frame.sample(frac=1, random_state=0).to_parquet("shuffled.parquet")
    data = mlp(**{"data.name": "shuffled.parquet"}).data
    assert data.dataset_metadata.shape == (2,)
    frame.set_index("label").to_parquet("indexed.parquet")  # this index is a real column
    data = mlp(**{"data.name": "indexed.parquet"}).data
    assert data.dataset_metadata.shape == (2,)


@pytest.mark.slow
def test_data_show_keeps_natural_clients_as_a_run_does(capsys):
    images, labels = squares(40)
    np.savez("data.npz", x=images, y=labels, clients=np.arange(40) // 10)
    assert run_command(cli, ["data", "show", "data.npz"]) == 0
    assert "4 clients (natural" in capsys.readouterr().out
    assert run_command(cli, ["data", "show", "data.npz", "data.clients=2"]) == 0
    assert "2 clients (dirichlet" in capsys.readouterr().out


def test_path_passed_as_data_suggests_data_name():
    write_images(Path("photos"))
    for path in ("photos", "fashion"):
        with pytest.raises(fs.ConfigError, match=f'"data.name": "{path}"'):
            fs.preset("fedavg", data=path)


def test_two_array_pairs_are_train_and_test():
    images, labels = squares(60)
    data = (images[:40], labels[:40]), (images[40:], labels[40:])
    run = small_config(data=data)
    assert (run.data.dataset_metadata.train, run.data.dataset_metadata.test) == (40, 20)
    assert mlp(data=([[0.0, 1.0], [1.0, 0.0]] * 10, [0, 1] * 10))


def test_sparse_features_and_byte_labels():
    """scikit-learn's LIBSVM reader and SciPy's ARFF reader return these types."""
    x, y = RNG.integers(0, 3, (40, 4)) / 2, np.arange(40) % 2
    names = {
        mlp(data=(sparse.csr_matrix(x), labels)).run_id
        for labels in (np.array([b"no", b"yes"])[y], np.array(["no", "yes"], object)[y])
    }
    assert names == {mlp(data=(x, np.array(["no", "yes"])[y])).run_id}


def test_leaf_integers_stay_integers(tmp_path):
    """LEAF's integers are images or tokens, and an MLP accepts tokens as features."""
    images, labels = squares(40, 28)
    users = {"a": {"x": images.reshape(40, -1).tolist(), "y": labels.tolist()}}
    Path("pixels.json").write_text(json.dumps({"users": ["a"], "user_data": users}))
    assert small_config(**{"data.name": "pixels.json"}).data.dataset_metadata.has_images
    users["a"]["x"] = (images[:, :4, 0].astype(int) * 9).tolist()
    Path("tokens.json").write_text(json.dumps({"users": ["a"], "user_data": users}))
    run = mlp(**{"data.name": "tokens.json"})
    assert run.data.dataset_metadata.dtype == "int64"
    run.backbone.check_data(run, load_problem(run))


def test_all_formats_give_the_same_dataset(tmp_path):
    images, labels = squares(40)
    clients = np.arange(40) // 10
    np.savez("data.npz", x=images, y=labels, clients=clients)
    buffers = []
    for image in images:
        Image.fromarray(image).save("one.png")
        buffers.append((tmp_path / "one.png").read_bytes())
    pq.write_table(
        pa.table({"image": buffers, "label": labels, "writer": clients}), "bytes.parquet"
    )
    pq.write_table(pa.table({"x": images.tolist(), "y": labels, "user": clients}), "lists.parquet")
    tensors = [(torch.tensor(i[None] / 255.0), int(c)) for i, c in zip(images, labels, strict=True)]
    pil = [(Image.fromarray(i), int(c)) for i, c in zip(images, labels, strict=True)]
    given = [
        *({"data.name": name} for name in ("data.npz", "bytes.parquet", "lists.parquet")),
        {"data": (images, labels, clients)},
        *({"data": Dataset(items)} for items in (tensors, pil)),
    ]
    for keys in given:
        dataset = load_problem(small_config(**keys)).dataset
        positions, result = next(dataset.train.groups(np.arange(32)))
        rows = dataset.train.rows
        assert (result[..., 1] == images[rows]).all() and (positions == np.arange(32)).all()
        assert (dataset.train.labels == labels[rows]).all()
        if not isinstance(keys.get("data"), Dataset):
            run = small_config(**keys, **{"data.partition": "natural", "data.clients": 0})
            assert run.data.clients == 4
            local = run.data.of(dataset.train, 0)
            assert [set(clients[rows[indices]]) for indices in local] == [{0}, {1}, {2}, {3}]


class Dataset:
    """A minimal map-style dataset of (image, label) items."""

    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, number):
        return self.items[number]


def test_leaf_users_train_as_natural_clients(tmp_path):
    write_leaf(tmp_path / "femnist.json")
    keys = {"data.name": "femnist.json", "data.partition": "natural", "local.batch_size": 4}
    run = fs.preset("fedavg", overrides={**keys, "rounds": 8, "eval_every": 8})
    assert run.data.clients == 6 and run.replace({"seed": 1}).data.clients == 6
    result = fs.run(run.replace({"regime.participation": 1, "local.lr": 0.1}))
    assert result.summary["accuracy_mean"] > 0.9
    assert result.clients["samples"].sum() == 96
    some = run.replace({"data.clients": 3})
    assert some.data.clients == 3 and some.run_id != run.run_id
    train = load_problem(some).dataset.train
    drawn = [{tuple(rows) for rows in some.data.of(train, seed)} for seed in range(4)]
    assert len(drawn[0]) == 3 and any(each != drawn[0] for each in drawn)


class Learner:
    """Trains a function of (parameters, inputs) one client at a time."""

    device = torch.device("cpu")

    def __init__(self, logits):
        self.logits = logits

    def inputs(self, array):
        return torch.from_numpy(array)

    def gradients(self, payload, inputs, labels, counts, *, pad=None, chunk=None):
        result, losses = [], []
        parts = zip(inputs.split(counts), labels.split(counts), strict=True)
        for client, (x, y) in enumerate(parts):
            local = {k: v[client].detach().requires_grad_() for k, v in payload.items()}
            loss = F.cross_entropy(self.logits(local, x), y)
            result.append(torch.autograd.grad(loss, list(local.values())))
            losses.append(loss.detach())
        grads = map(torch.stack, zip(*result, strict=True))
        return Payload(zip(payload, grads, strict=True)), torch.stack(losses)

    @torch.no_grad()
    def evaluate(self, payload, inputs, labels, *, chunk=None):
        clients = len(next(iter(payload.values())))
        logits = [
            self.logits({k: v[c] for k, v in payload.items()}, inputs) for c in range(clients)
        ]
        right = [each.argmax(1) == labels for each in logits]
        return torch.stack(right), torch.stack([F.cross_entropy(each, labels) for each in logits])


class Small(fs.Backbone):
    """An MLP with one hidden layer; tokens are embedded and averaged first."""

    def unused_slots(self, run):
        return ("prompts",)

    def logits(self, local, x):
        if x.dtype == torch.int64:
            x = local["words"][x].mean(1)
        return torch.relu(x @ local["first"]) @ local["second"]

    def learner(self, run, problem, precision, device):
        return Learner(self.logits)

    def initial(self, me):
        images, classes = me.dataset.train.images[0], me.client_stats["labels"].shape[1]
        width = 8 if images.dtype == np.int64 else images.shape[1]
        shapes = {"first": (width, 16), "second": (16, classes)}
        if images.dtype == np.int64:
            shapes["words"] = (int(images.max()) + 1, width)
        draw = me.run.rng(self)
        one = {
            name: torch.tensor(draw.normal(0, 0.4, s).astype("f4")) for name, s in shapes.items()
        }
        return Payload({k: v.expand(len(me.ids), *v.shape).clone() for k, v in one.items()})


def table(count=400):
    numbers = RNG.normal(size=(count, 5))
    return numbers, np.where(numbers[:, 1] > numbers[:, 3], "ill", "well")


def tokens(count=400):
    """Return token sequences whose third token is their class, and their labels."""
    labels = np.arange(count) % 2
    words = RNG.integers(2, 12, (count, 6))
    words[:, 2] = labels
    return words, labels


def perceptron(shape, num_classes):
    return nn.Sequential(nn.Linear(*shape, 16), nn.ReLU(), nn.Linear(16, num_classes))


class TokenClassifier(nn.Module):
    """A one-block transformer over embedded tokens."""

    def __init__(self, num_classes):
        super().__init__()
        self.words = nn.Embedding(12, 16)
        self.block = nn.TransformerEncoderLayer(16, 2, 32, dropout=0, batch_first=True)
        self.out = nn.Linear(16, num_classes)

    def forward(self, tokens):
        return self.out(self.block(self.words(tokens)).mean(1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make, network, lr",
    [
        (table, Small(), 0.5),
        (tokens, Small(), 0.5),
        (table, perceptron, 0.5),
        (tokens, TokenClassifier, 0.1),
    ],
)
def test_custom_models_learn_from_features_and_tokens(make, network, lr):
    keys = {"rounds": 10, "eval_every": 10, "local.lr": lr, "local.epochs": 5}
    keys |= {"regime.participation": 1, "data.clients": 4, "data.partition": "iid"}
    result = fs.run(fs.preset("fedavg", data=make(), backbone=network, overrides=keys))
    assert result.summary["accuracy_mean"] > 0.85 and not result.summary["warnings"]
    if network is TokenClassifier:
        samples, model = make()[0], fs.load_model(result)
        assert torch.equal(model(samples.astype(np.uint8)), model(samples))  # any integer dtype
    with pytest.raises(fs.ConfigError, match=r"backbone\.name=cnn: .*needs images, .* has (f|i)"):
        fs.preset("fedavg", data=make())


@pytest.mark.slow
def test_model_loads_without_its_dataset(tmp_path, monkeypatch):
    write_images(tmp_path / "photos")
    run = fs.run(small_config(**{"data.name": "photos"}), results="results")
    shutil.rmtree(tmp_path / "photos")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty"))
    result = fs.load_run("results/runs", run.config.run_id)
    assert result.config == run.config
    model = fs.load_model(result)
    assert model.classes == tuple(sorted(CLASSES))
    image = np.full((1, 20, 30, 3), 99, np.uint8)
    assert torch.equal(model(image), fs.load_model(run)(image))


def test_validation_split_keeps_every_natural_client(tmp_path):
    images, labels = squares(40)
    owners = np.array([0] * 20 + [1] * 19 + [2])  # the last client has one image
    run = small_config(
        data=(images, labels, owners), **{"data.partition": "natural", "data.clients": 3}
    )
    for share in (0.1, 0.3, 0.5):
        result = fs.run(run.replace({"data.validation": share, "rounds": 1}))
        assert len(result.client_stats["samples"]) == 3
    with pytest.raises(fs.ConfigError, match=r"test_size=9: .*changes nothing .*validation=0\.5"):
        run.replace({"data.validation": 0.5, "data.test_size": 9})


def test_on_demand_inputs_give_identical_results(tmp_path, monkeypatch):
    write_images(tmp_path / "photos")
    run = small_config(**{"data.name": "photos"})
    kept = fs.run(run)
    monkeypatch.setattr(ondemand, "MAX_CACHE_BYTES", 0)
    monkeypatch.setattr(ondemand, "ON_DEMAND_BATCH", 3)
    result = fs.run(run)
    for key, value in kept.payload.items():
        assert (result.payload[key] == value).all()
    assert result.summary["accuracy_mean"] == kept.summary["accuracy_mean"]


def test_mapped_arrays_are_pickled_by_path_or_by_value(tmp_path):
    write_images(tmp_path / "photos")
    problem = load_problem(small_config(**{"data.name": "photos"}))
    images = problem.dataset.train.images[0]
    assert len(pickle.dumps(images)) < 500 < len(pickle.dumps(images[:30]))
    assert (pickle.loads(pickle.dumps(images)) == images).all()
    assert len(pickle.dumps(problem.sent(1))) < 5_000 < len(pickle.dumps(problem.sent(2)))


def test_chunked_evaluation_releases_every_chunk(monkeypatch):
    """Small tensors kept from every chunk would fragment the heap and grow the process."""

    kept = []

    class Learner:
        def evaluate(self, payload, inputs, labels, keep=None):
            assert all(each() is None for each in kept[:-2])  # the last may still be in use
            scores, loss = (labels[None] == inputs[None]) / 2, torch.ones(1)
            kept.extend([weakref.ref(scores), weakref.ref(loss)])
            return scores, loss * len(kept)

    monkeypatch.setattr(ondemand, "ON_DEMAND_BATCH", 4)
    images = (np.arange(10, dtype=np.uint8),)
    split = Split(images, np.arange(10), np.zeros(10, np.int64))
    inputs = ondemand.OnDemand(split, np.arange(10), lambda part: torch.from_numpy(part.copy()))
    payload = Payload({"w": torch.zeros(1, 2)})
    scores, loss = ondemand.evaluate(Learner(), payload, inputs, torch.arange(10) % 7)
    assert scores.tolist() == [[0.5] * 7 + [0.0] * 3]
    assert loss.item() == pytest.approx((2 * 4 + 4 * 4 + 6 * 2) / 10)


@pytest.mark.slow
@pytest.mark.parametrize("words", [["data.clients=5"], ["data.clients=70", "data.min_size=0"]])
def test_data_show_prints_sizes_and_saves_a_figure(tmp_path, capsys, words):
    write_images(tmp_path / "photos", 120)
    assert run_command(cli, ["data", "show", "photos", *words, "--out", "who.png"]) == 0
    out = capsys.readouterr().out.splitlines()
    assert out[0] == "photos: 96 images of 8x8 for training, 24 for testing"
    assert out[1] == "4 classes: ash, beech, cedar, fir" and "(dirichlet, alpha=0.1)" in out[2]
    assert Image.open("who.png").size[0] > 800


def write_npz(**arrays):
    np.savez("data.npz", **arrays)
    return "data.npz"


def rows(**columns):
    pq.write_table(pa.table(columns), "data.parquet")
    return "data.parquet"


def image_folder(change=None):
    write_images(Path("photos"))
    if change:
        change(Path("photos"))
    return "photos"


def truncate(path):
    (path / "fir/003.png").write_bytes((path / "fir/003.png").read_bytes()[:90])
    (path / "ash/000.png").write_bytes(b"no image")


def flatten(path):
    for file in list(path.glob("*/*.png")):
        file.rename(path / file.name)
    for each in CLASSES:
        (path / each).rmdir()


def add_float_image(path):
    Image.fromarray(np.ones((8, 8), np.float32)).save(path / "ash/000.tif")


def damaged(name):
    """Write a compressed .npz with corrupted bytes and return its name."""
    np.savez_compressed(name, x=X, y=Y)
    content = bytearray(Path(name).read_bytes())
    content[200:260] = bytes(60)
    Path(name).write_bytes(content)
    return name


def renamed(name):
    np.save("plain.npy", X)
    return shutil.move("plain.npy", name)


def keep_one_class(path):
    for each in CLASSES[1:]:
        shutil.rmtree(path / each)


def user(**changes):
    write_leaf(Path("leaf.json"), 2, 5, **changes)
    return "leaf.json"


X, Y = squares(40)
FRAME = pd.DataFrame(RNG.random((40, 3)))
WITH_NAN = np.where(np.arange(200).reshape(40, 5) == 17, np.nan, 1.0)
BAD = {
    "no such folder": (lambda: "fotos", "data.name='fotos': this is neither a built-in dataset"),
    "no class folders": (lambda: image_folder(flatten), "has 40 images but no class folders"),
    "one class": (lambda: image_folder(keep_one_class), r"has 1 class \(ash\); at least 2"),
    "unreadable files": (
        lambda: image_folder(truncate),
        "of 40 files are not readable .*: ash/000.png",
    ),
    "a float image": (lambda: image_folder(add_float_image), "1 of 41 files .* ash/000.tif"),
    "a damaged .npz": (lambda: damaged("d.npz"), "not a valid .npz archive"),
    "a .npy called .npz": (lambda: renamed("n.npz"), "not a valid .npz archive"),
    "a list for a user": (lambda: user(user_data={"f0000_01": []}), "has no x and y"),
    "an empty class": (lambda: image_folder(lambda p: (p / "oak").mkdir()), "oak has no images"),
    "an image without a class": (
        lambda: image_folder(lambda p: Image.new("L", (8, 8)).save(p / "a.png")),
        "in no class folder: a.png",
    ),
    "an unknown file type": (lambda: __file__, "file type is not supported"),
    "no labels": (lambda: write_npz(x=X), "no array of train labels was found among"),
    "a label missing": (
        lambda: write_npz(x=X, y=np.where(Y == 3, np.nan, Y)),
        "10 of 40 labels are",
    ),
    "negative labels": (lambda: write_npz(x=X, y=Y - 1), r"10 labels are negative \(-1\)"),
    "unequal lengths": (lambda: write_npz(x=X, y=Y[:39]), "40 samples but 39 labels"),
    "NaN in a table": (
        lambda: write_npz(x=WITH_NAN, y=Y),
        "1 values are missing or infinite.*sample 3",
    ),
    "an array of objects": (
        lambda: write_npz(x=np.array([{}, 2], dtype=object), y=[0, 1]),
        "object arrays, which are not loaded",
    ),
    "a class only in the test set": (
        lambda: write_npz(x=X, y=Y % 3, x_test=X, y_test=Y),
        "class 3 is in the test set but not",
    ),
    "other test samples": (
        lambda: write_npz(x=X, y=Y, x_test=X[:, :4], y_test=Y),
        "test samples are uint8",
    ),
    "a table without labels": (lambda: rows(age=[1, 2], size=[3, 4]), "no label column"),
    "an infinite number": (
        lambda: rows(age=[1, np.inf] * 9, label=[0, 1] * 9),
        "column age: 9 values are infinite",
    ),
    "lists of other lengths": (lambda: rows(x=[[0.1], [1, 0.2]], y=[0, 1]), "1 to 2 numbers"),
    "JSON that is not LEAF's": (lambda: user(users=["x"]), "user x has no x and y"),
    "ragged LEAF labels": (
        lambda: user(users=["a"], user_data={"a": {"x": [[1], [2]], "y": [0, [1]]}}),
        "labels differ in shape",
    ),
    "a huge label": (lambda: write_npz(x=X, y=Y * 1e30), "too large to be class indices"),
    "a huge number": (lambda: rows(a=[1, 1e99] * 9, y=[0, 1] * 9), "a: 9 values .* too large"),
    "too few for a test set": (lambda: write_npz(x=X[:8], y=Y[:8]), "no class has 5 samples"),
    "datasets not installed": (lambda: "hf:mnist", re.escape(install_command("huggingface"))),
}


@pytest.mark.slow_except("no such folder", "an image without a class", "other test samples")
@pytest.mark.parametrize("name", BAD)
def test_invalid_files_give_a_one_line_error(name, capsys, monkeypatch):
    make, text = BAD[name]
    monkeypatch.setitem(sys.modules, "datasets", None)
    path = make()
    assert run_command(cli, ["run", "fedavg", f"data.name={path}"]) == BAD_INPUT
    captured = capsys.readouterr()
    [line] = captured.err.splitlines()
    assert not captured.out and line.startswith("error: data.name=")
    assert re.search(text, line), line


def test_impossible_partitions_are_rejected(tmp_path):
    write_images(tmp_path / "photos")
    for keys, text in (
        ({"data.clients": 33}, r"data\.clients=33: 33 clients share the source dataset photos"),
        ({"data.partition": "natural"}, r"data\.name=photos has no client IDs"),
        ({"data.partition": "labels_per_client", "data.labels_per_client": 5}, "only 4 classes"),
        ({"data.train_size": 3}, "has 4 classes"),
    ):
        with pytest.raises(fs.ConfigError, match=text):
            small_config(**{"data.name": "photos", **keys})
    with pytest.raises(fs.ConfigError, match=r"data\.clients=5: .* has 4 clients"):
        small_config(data=(X, Y, Y), **{"data.partition": "natural", "data.clients": 5})
    with pytest.raises(fs.ConfigError, match=r"data\.train_size=8: .* uses all samples"):
        small_config(data=(X, Y, Y), **{"data.partition": "natural", "data.train_size": 8})


@pytest.mark.parametrize(
    "given, text",
    [
        (3, "int is not a supported dataset; pass .samples, labels."),
        ((X, Y, Y[:3]), "40 samples but 3 clients"),
        (([*X[:2], X[0, :4]], [0, 1, 0]), "samples differ in size"),
        ((X, [None] * 40), "40 of 40 labels are missing"),
        ((X, Y, np.where(Y > 2, None, "a")), "10 of 40 samples have no client"),
        ((np.full((40, 3), np.inf), Y), "missing or infinite"),
        ((FRAME, FRAME.index.to_series().sample(frac=1, random_state=0) % 2), "a different order"),
        ((FRAME, Y, FRAME.index.to_series().iloc[::-1] % 2), "a different order"),
        ((np.ma.masked_less(X, 9), Y), "has masked values"),
    ],
)
def test_invalid_objects_give_a_one_line_error(given, text):
    with pytest.raises(fs.ConfigError, match=rf"^data(\.name=arrays:\w+)?: .*{text}"):
        fs.preset("fedavg", data=given)


def test_unknown_hub_dataset_gives_a_one_line_error(monkeypatch):
    def refuse(*_):
        raise ConnectionError("Couldn't reach 'x' on the Hub\nand more")

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    with pytest.raises(BadDataError, match=r"cannot be loaded \(ConnectionError: Couldn't reach"):
        hub.load("x")


def test_unreachable_hub_falls_back_to_the_cache(monkeypatch, capfd):
    with socket.socket() as closed:  # bound but not listening, so connections are refused
        closed.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", endpoint)
        with pytest.raises(
            BadDataError, match=r"be loaded \(ConnectionError: Couldn't reach 'no/x' on"
        ):
            hub.load("no/x")
    assert capfd.readouterr().err == "" and not datasets.config.HF_HUB_OFFLINE


def test_local_copy_of_a_hub_dataset(tmp_path):
    images, labels = squares(40)
    features = datasets.Features(
        {"image": datasets.Image(), "label": datasets.ClassLabel(names=CLASSES)}
    )
    rows = {"image": [Image.fromarray(image) for image in images], "label": labels.tolist()}
    split = datasets.Dataset.from_dict(rows, features=features)
    datasets.DatasetDict({"train": split, "test": split}).save_to_disk("copy")
    dataset = load_problem(small_config(**{"data.name": "hf:copy"})).dataset
    assert len(dataset.test) == 40 and (dataset.test.labels == labels).all()
    assert (next(dataset.test.groups(np.arange(40)))[1][..., 0] == images).all()


def test_held_out_samples_cover_all_clients():
    """Holding out every fifth row would select a single client of round-robin data."""
    labels, clients = np.repeat([0, 1], 100), np.arange(200) % 5
    testing = hold_out(labels)
    assert testing.sum() == 40 and len(np.unique(clients[testing])) == 5
    assert (testing == hold_out(labels)).all()


def move_classes(path, into):
    for each in CLASSES:
        (path / into / each).parent.mkdir(parents=True, exist_ok=True)
        (path / each).rename(path / into / each)


def test_image_folder_per_client():
    for client in ("oslo", "bergen"):
        write_images(Path("wards"))
        move_classes(Path("wards"), f"clients/{client}")
    c = small_config(**{"data.name": "wards", "data.partition": "natural", "data.clients": 0})
    data = c.data.load()
    assert data.class_names == tuple(CLASSES) and c.data.clients == 2
    assert set(data.test.clients) == {0, 1}
    Path("wards/clients/bergen/ash/000.png").rename("wards/clients/bergen/000.png")
    Path("wards").rename("beds")
    with pytest.raises(fs.ConfigError, match=r"as clients/CLIENT/CLASS/FILE\.png"):
        small_config(**{"data.name": "beds"})


@pytest.mark.slow
def test_suspicious_folder_layouts_are_reported(caplog):
    for client in ("oslo", "bergen"):
        write_images(Path("wards"))
        move_classes(Path("wards"), client)
    Path("wards/oslo/ash/x.heic").write_bytes(b"x")
    Path("wards/notes.txt").write_text("x")
    small_config(**{"data.name": "wards"})
    assert "bergen, oslo are read as classes, although they contain ash, beech" in caplog.text
    plain = small_config(**{"data.name": "wards", "data.client": "none"})
    assert plain.data.load().class_names == ("bergen", "oslo")
    assert "these files are ignored: notes.txt, oslo/ash/x.heic" in caplog.text


def test_splits_from_file_names_or_a_column():
    for name in ("train", "test"):
        Path("leaf").mkdir(exist_ok=True)
        write_leaf(Path(f"leaf/{name}.json"), 3 if name == "train" else 2)
    facts = loading.inspect_dataset("leaf")
    assert (facts.train, facts.test, facts.clients) == (60, 40, 3)
    split = ["train"] * 24 + ["Validation"] * 6 + ["test"] * 10
    rows(x=X.reshape(40, -1).tolist(), y=Y.tolist(), split=split)
    facts = loading.inspect_dataset("data.parquet")
    assert (facts.train, facts.test) == (24, 10)
    other = shutil.move(
        rows(x=X.reshape(40, -1).tolist(), y=Y.tolist(), split=["a"] * 40), "b.parquet"
    )
    with pytest.raises(
        BadDataError, match=r"column split marks no training rows \(its values are a\)"
    ):
        loading.inspect_dataset(other)


def test_12_bit_image_files_keep_their_contrast():
    images, _ = write_images(Path("scans"))
    for number, file in enumerate(sorted(Path("scans").glob("*/*.png"), key=lambda f: f.name)):
        Image.fromarray(images[number].astype(np.uint16) * 16).save(file)
    data = small_config(**{"data.name": "scans"}).data.load()
    assert {*np.unique(data.train.images[0])} == {*np.unique(images)}


class Scans:
    """A dataset of 16-bit PIL images."""

    def __init__(self, brightness):
        pixels = np.full((8, 8), brightness, np.uint16)
        self.items = [(Image.fromarray(pixels + number), number % 2) for number in range(20)]

    def __len__(self):
        return len(self.items)

    def __getitem__(self, number):
        return self.items[number]


def test_both_splits_share_one_bit_depth():
    name = loading.register_dataset((Scans(4000), Scans(1000)))
    data = loading.load(name, loading.inspect_dataset(name).sha256)
    assert data.train.images[0].max() == 4019 >> 4
    assert data.test.images[0][data.test.rows].max() == 1019 >> 4


@pytest.mark.parametrize(
    ("given", "dtype", "shape", "most"),
    [
        (RNG.integers(0, 2, (40, 8, 8), dtype=np.uint8), "uint8", (8, 8, 3), 255),  # masks
        (RNG.integers(0, 2, (40, 8, 8)), "uint8", (8, 8, 3), 255),
        (RNG.random((40, 8, 8, 4)), "float32", (8, 8, 4), 1),  # four modalities
        (
            np.concatenate([RNG.random((40, 8, 8, 3)).round(2), np.ones((40, 8, 8, 1))], 3),
            "uint8",
            (8, 8, 3),
            255,
        ),
        (torch.rand(40, 5).bfloat16(), "float32", (5,), 1),
    ],
    ids=["0 and 1", "0 and 1, int64", "four channels", "opaque", "bfloat16"],
)
def test_array_type_detection(given, dtype, shape, most):
    [name] = [loading.register_dataset((given, Y))]
    items = loading.load(name, loading.inspect_dataset(name).sha256).train.images[0]
    assert (str(items.dtype), items.shape[1:]) == (dtype, shape)
    assert items.max() == pytest.approx(most, abs=0.02 * most)


def test_unnamed_index_column_is_not_a_feature():
    table = pd.DataFrame({"x": RNG.random(40), "y": RNG.random(40), "class": Y})
    table.to_csv("t.csv")
    pd.read_csv("t.csv").to_parquet("data.parquet")
    facts = loading.inspect_dataset("data.parquet")
    assert facts.shape == (2,) and facts.classes == ("0", "1", "2", "3")

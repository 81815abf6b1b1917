"""Data that users bring: every kind of file and object, and what is refused."""

import json
import os
import pickle
import re
import shutil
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
from fedscale.cli import cli
from fedscale.config import from_json
from fedscale.data.catalogue import Split
from fedscale.data.custom import hub, loading, readers
from fedscale.data.custom.labels import held_out
from fedscale.data.custom.table import BadData
from fedscale.engine.problems import load_problem
from fedscale.local import ondemand
from fedscale.payload import Payload
from fedscale.sweep.options import BAD_INPUT, run_command

pytestmark = pytest.mark.usefixtures("cache")

CLASSES = ["ash", "beech", "cedar", "fir"]
RNG = np.random.default_rng(0)


def squares(count, side=8, classes=4):
    """Grey pictures (count, side, side) whose bright quarter is their class."""
    labels = np.arange(count) % classes
    images = RNG.integers(0, 90, (count, side, side), dtype=np.uint8)
    half = side // 2
    for image, label in zip(images, labels, strict=True):
        top, left = label // 2 * half, label % 2 * half
        image[top : top + half, left : left + half] += 150
    return images, labels


def folder(place, count=40, ending="png"):
    images, labels = squares(count)
    for number, (image, label) in enumerate(zip(images, labels, strict=True)):
        (place / CLASSES[label]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(place / CLASSES[label] / f"{number:03}.{ending}")
    return images, labels


def run_of(method="fedavg", **keys):
    small = {"rounds": 4, "eval_every": 4, "data.clients": 4, "backbone.channels": "8"}
    return fs.preset(method, overrides={**small, **keys})


def mlp(**keys):
    """A run of a network for samples of any shape."""
    return fs.preset("fedavg", overrides={"backbone.name": "mlp", "data.clients": 2, **keys})


def leaf(place, many=6, each=20, **changes):
    """Write LEAF's JSON as its FEMNIST has it: 784 fractions per picture."""
    data = {}
    for user in range(many):
        images, labels = squares(each, 28)
        pixels = (images.reshape(each, -1) / 255).round(4).tolist()
        data[f"f{user:04}_01"] = {"x": pixels, "y": labels.tolist()}
    content = {"users": list(data), "num_samples": [each] * many, "user_data": data, **changes}
    place.write_text(json.dumps(content))


def test_a_folder_is_split_named_by_its_content_and_decoded_once(tmp_path, monkeypatch):
    images, labels = folder(tmp_path / "photos")
    run = run_of(**{"data.name": "photos"})
    assert (run.data.train_size, run.data.test_size) == (0, 0)  # not those of the preset's data
    dataset = load_problem(run).dataset
    assert (len(dataset.train), len(dataset.test), dataset.num_classes) == (32, 8, 4)
    assert dataset.train.grey and np.bincount(dataset.test.labels).tolist() == [2, 2, 2, 2]
    [(_, first)] = dataset.train.groups(np.array([0]))
    assert (first[0, ..., 0] == images[labels == 0][0]).all()
    shutil.copytree("photos", "elsewhere/copy")
    monkeypatch.setattr(readers, "of_files", lambda *_: pytest.fail("decoded twice"))
    again = run_of(**{"data.name": str(tmp_path / "elsewhere/copy")})
    assert again.run_id == run.run_id and from_json(run.json_text()) == run


def test_another_picture_makes_another_run(tmp_path, monkeypatch):
    folder(tmp_path / "photos")
    run = run_of(**{"data.name": "photos"})
    Image.new("L", (8, 8), 200).save("photos/ash/000.png")
    monkeypatch.setattr(loading, "_looked", {})
    other = run_of(**{"data.name": "photos"})
    assert other.run_id != run.run_id
    assert run.replace({"data.alpha": 1}).data.sha256 == run.data.sha256
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(fs.ConfigError, match=r"not the data of data\.sha256"):
        load_problem(run)


def test_other_content_of_the_same_size_and_time_is_noticed(monkeypatch):
    """As copies and archives leave it, also soon after the first look."""
    place = Path("small.csv")
    text = "size,label\n" + "".join(f"{number / 7:.3f},{number % 2}\n" for number in range(40))
    names = []
    for each in (text, text.replace("5.571", "1.755")):
        place.write_text(each)
        os.utime(place, ns=(0, 0))
        names.append(mlp(**{"data.name": "small.csv"}).run_id)
        now = time.monotonic() + 1
        monkeypatch.setattr(time, "monotonic", lambda now=now: now)
    assert names[0] != names[1]


def test_train_and_test_folders_and_pictures_of_other_sizes(tmp_path, caplog):
    folder(tmp_path / "photos/train", 16)
    folder(tmp_path / "photos/val", 8, "jpg")
    Image.new("RGB", (30, 20), "red").save("photos/train/ash/wide.png")
    run = run_of(**{"data.name": "photos"})
    run_of("scaffold", **{"data.name": "photos"})
    dataset = load_problem(run).dataset
    assert (len(dataset.train), len(dataset.test)) == (17, 8)
    assert dataset.train.images[0].shape == (25, 8, 8, 3)
    told = [r.getMessage() for r in caplog.records]
    assert told == ["data.name=photos: 1 of 25 pictures are resized to 8x8, the most frequent size"]


def test_large_letters_and_longer_names_are_halves_too(tmp_path):
    folder(tmp_path / "photos/Training", 16)
    folder(tmp_path / "photos/Test", 8)
    dataset = load_problem(run_of(**{"data.name": "photos"})).dataset
    assert (len(dataset.train), len(dataset.test), dataset.num_classes) == (16, 8, 4)


def test_other_data_in_place_of_the_first(tmp_path):
    folder(tmp_path / "photos")
    other, labels = squares(80)
    first = run_of(**{"data.name": "photos"}).replace({"data.alpha": 1})
    second = first.replace({"data": (other, labels)})
    third = second.replace({"data": (other[:60], labels[:60])}).replace({"data.alpha": 2})
    for run, count in ((first, 32), (second, 64), (third, 48)):
        assert len(load_problem(run).dataset.train) == count
    assert not third.replace({"data.name": "fashion", "data.train_size": 100}).data.sha256


def test_pictures_are_upright_and_transparent_ones_white(tmp_path):
    """A phone's picture lies on its side in the file; a glyph is black on nothing."""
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
    images = load_problem(run_of(**{"data.name": "photos"})).dataset.train.images[0]
    assert images.shape[1:] == (16, 8, 3)
    glyphs = images[[0, 1, 2, 3]]
    assert (glyphs[:, :4] == 0).all() and (glyphs[:, 4:] == 255).all()


def test_the_order_of_a_tables_rows_is_no_feature(tmp_path):
    """pandas writes the index of a shuffled table as a column."""
    frame = pd.DataFrame({"x": RNG.random(40), "y": RNG.random(40), "label": np.arange(40) // 20})
    frame.sample(frac=1, random_state=0).to_parquet("shuffled.parquet")
    data = mlp(**{"data.name": "shuffled.parquet"}).data
    assert data.facts.shape == (2,)
    frame.set_index("label").to_parquet("indexed.parquet")  # here it is a column of its own
    data = mlp(**{"data.name": "indexed.parquet"}).data
    assert data.facts.shape == (2,)


def test_clients_that_nobody_asked_for_are_told(capsys):
    images, labels = squares(40)
    np.savez("data.npz", x=images, y=labels, clients=np.arange(40) // 10)
    assert run_command(cli, ["data", "show", "data.npz", "data.clients=2"]) == 0
    said = capsys.readouterr().out
    assert "data.partition=dirichlet: the 4 clients of the data are not used (natural has" in said
    assert run_command(cli, ["data", "show", "data.npz", "data.partition=natural"]) == 0
    assert "not used" not in capsys.readouterr().out


def test_a_place_where_a_partition_belongs_is_told():
    folder(Path("photos"))
    for place in ("photos", "fashion"):
        with pytest.raises(fs.ConfigError, match=f'"data.name": "{place}"'):
            fs.preset("fedavg", data=place)


def test_two_pairs_of_arrays_are_for_training_and_testing():
    images, labels = squares(60)
    data = (images[:40], labels[:40]), (images[40:], labels[40:])
    run = run_of(data=data)
    assert (run.data.facts.train, run.data.facts.test) == (40, 20)
    assert mlp(data=([[0.0, 1.0], [1.0, 0.0]] * 10, [0, 1] * 10))


def test_sparse_tables_and_labels_in_bytes():
    """As scikit-learn reads LIBSVM's files, and SciPy ARFF's."""
    x, y = RNG.integers(0, 3, (40, 4)) / 2, np.arange(40) % 2
    names = {
        mlp(data=(sparse.csr_matrix(x), labels)).run_id
        for labels in (np.array([b"no", b"yes"])[y], np.array(["no", "yes"], object)[y])
    }
    assert names == {mlp(data=(x, np.array(["no", "yes"])[y])).run_id}


def test_whole_numbers_stay_whole(tmp_path):
    """Tokens and pictures of LEAF; a perceptron takes them as numbers."""
    images, labels = squares(40, 28)
    users = {"a": {"x": images.reshape(40, -1).tolist(), "y": labels.tolist()}}
    Path("pixels.json").write_text(json.dumps({"users": ["a"], "user_data": users}))
    assert run_of(**{"data.name": "pixels.json"}).data.facts.pictures
    users["a"]["x"] = (images[:, :4, 0].astype(int) * 9).tolist()
    Path("tokens.json").write_text(json.dumps({"users": ["a"], "user_data": users}))
    run = mlp(**{"data.name": "tokens.json"})
    assert run.data.facts.dtype == "int64"
    run.backbone.check_data(run, load_problem(run))


def test_the_same_data_in_every_form(tmp_path):
    images, labels = squares(40)
    who = np.arange(40) // 10
    np.savez("data.npz", x=images, y=labels, clients=who)
    buffers = []
    for image in images:
        Image.fromarray(image).save("one.png")
        buffers.append((tmp_path / "one.png").read_bytes())
    pq.write_table(pa.table({"image": buffers, "label": labels, "writer": who}), "bytes.parquet")
    pq.write_table(pa.table({"x": images.tolist(), "y": labels, "user": who}), "lists.parquet")
    tensors = [(torch.tensor(i[None] / 255.0), int(c)) for i, c in zip(images, labels, strict=True)]
    pictures = [(Image.fromarray(i), int(c)) for i, c in zip(images, labels, strict=True)]
    given = [
        *({"data.name": name} for name in ("data.npz", "bytes.parquet", "lists.parquet")),
        {"data": (images, labels, who)},
        *({"data": Dataset(items)} for items in (tensors, pictures)),
    ]
    for keys in given:
        dataset = load_problem(run_of(**keys)).dataset
        positions, found = next(dataset.train.groups(np.arange(32)))
        rows = dataset.train.rows
        assert (found[..., 1] == images[rows]).all() and (positions == np.arange(32)).all()
        assert (dataset.train.labels == labels[rows]).all()
        if not isinstance(keys.get("data"), Dataset):
            run = run_of(**keys, **{"data.partition": "natural", "data.clients": 0})
            assert run.data.clients == 4
            own = run.data.of(dataset.train, 0)
            assert [set(who[rows[mine]]) for mine in own] == [{0}, {1}, {2}, {3}]


class Dataset:
    """What torchvision's datasets are: a length, and items (image, label)."""

    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, number):
        return self.items[number]


def test_writers_of_leaf_keep_their_pictures_and_learn(tmp_path):
    leaf(tmp_path / "femnist.json")
    keys = {"data.name": "femnist.json", "data.partition": "natural", "local.batch_size": 4}
    run = fs.preset("fedavg", overrides={**keys, "rounds": 8, "eval_every": 8})
    assert run.data.clients == 6 and run.replace({"seed": 1}).data.clients == 6
    found = fs.run(run.replace({"regime.participation": 1, "local.lr": 0.1}))
    assert found.summary["accuracy_mean"] > 0.9
    assert found.clients["samples"].sum() == 96
    some = run.replace({"data.clients": 3})
    assert some.data.clients == 3 and some.run_id != run.run_id
    train = load_problem(some).dataset.train
    drawn = [{tuple(rows) for rows in some.data.of(train, seed)} for seed in range(4)]
    assert len(drawn[0]) == 3 and any(each != drawn[0] for each in drawn)


class Learner:
    """Trains any function of (one client's parameters, inputs), client by client."""

    device = torch.device("cpu")

    def __init__(self, logits):
        self.logits = logits

    def inputs(self, array):
        return torch.from_numpy(array)

    def gradients(self, payload, inputs, labels, counts, *, pad=None, chunk=None):
        found, losses = [], []
        parts = zip(inputs.split(counts), labels.split(counts), strict=True)
        for client, (x, y) in enumerate(parts):
            own = {k: v[client].detach().requires_grad_() for k, v in payload.items()}
            loss = F.cross_entropy(self.logits(own, x), y)
            found.append(torch.autograd.grad(loss, list(own.values())))
            losses.append(loss.detach())
        grads = map(torch.stack, zip(*found, strict=True))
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
    """A perceptron of one hidden layer; tokens are embedded and averaged first."""

    def unused_slots(self, run):
        return ("prompts",)

    def logits(self, own, x):
        if x.dtype == torch.int64:
            x = own["words"][x].mean(1)
        return torch.relu(x @ own["first"]) @ own["second"]

    def learner(self, run, problem, precision, device):
        return Learner(self.logits)

    def initial(self, me):
        images, classes = me.dataset.train.images[0], me.facts["labels"].shape[1]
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
    """Sentences whose class says which of two words is in them."""
    labels = np.arange(count) % 2
    words = RNG.integers(2, 12, (count, 6))
    words[:, 2] = labels
    return words, labels


def perceptron(shape, num_classes):
    return nn.Sequential(nn.Linear(*shape, 16), nn.ReLU(), nn.Linear(16, num_classes))


class Reader(nn.Module):
    """A transformer of one block over embedded tokens."""

    def __init__(self, num_classes):
        super().__init__()
        self.words = nn.Embedding(12, 16)
        self.block = nn.TransformerEncoderLayer(16, 2, 32, dropout=0, batch_first=True)
        self.out = nn.Linear(16, num_classes)

    def forward(self, tokens):
        return self.out(self.block(self.words(tokens)).mean(1))


@pytest.mark.parametrize(
    "make, network, lr",
    [
        (table, Small(), 0.5),
        (tokens, Small(), 0.5),
        (table, perceptron, 0.5),
        (tokens, Reader, 0.1),
    ],
)
def test_tables_and_tokens_learn_with_a_network_for_them(make, network, lr):
    keys = {"rounds": 10, "eval_every": 10, "local.lr": lr, "local.epochs": 5}
    keys |= {"regime.participation": 1, "data.clients": 4, "data.partition": "iid"}
    found = fs.run(fs.preset("fedavg", data=make(), backbone=network, overrides=keys))
    assert found.summary["accuracy_mean"] > 0.85 and not found.summary["warnings"]
    if network is Reader:
        samples, model = make()[0], fs.load_model(found)
        assert torch.equal(model(samples.astype(np.uint8)), model(samples))  # any whole numbers
    with pytest.raises(fs.ConfigError, match=r"backbone\.name=cnn: takes pictures; .* has (f|i)"):
        fs.preset("fedavg", data=make())


def test_a_model_comes_home_where_the_data_are_not(tmp_path, monkeypatch):
    folder(tmp_path / "photos")
    run = fs.run(run_of(**{"data.name": "photos"}), results="results")
    shutil.rmtree(tmp_path / "photos")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty"))
    found = fs.load_run("results/runs", run.config.run_id)
    assert found.config == run.config
    model = fs.load_model(found)
    assert model.classes == tuple(sorted(CLASSES))
    picture = np.full((1, 20, 30, 3), 99, np.uint8)
    assert torch.equal(model(picture), fs.load_model(run)(picture))


def test_validation_leaves_clients_that_came_with_the_data(tmp_path):
    images, labels = squares(40)
    owners = np.array([0] * 20 + [1] * 19 + [2])  # the last client has one image
    run = run_of(data=(images, labels, owners), **{"data.partition": "natural", "data.clients": 3})
    for share in (0.1, 0.3, 0.5):
        found = fs.run(run.replace({"data.validation": share, "rounds": 1}))
        assert len(found.facts["samples"]) == 3
    with pytest.raises(fs.ConfigError, match=r"test_size=9: changes nothing .*validation=0\.5"):
        run.replace({"data.validation": 0.5, "data.test_size": 9})


def test_inputs_on_demand_change_no_number(tmp_path, monkeypatch):
    folder(tmp_path / "photos")
    run = run_of(**{"data.name": "photos"})
    kept = fs.run(run)
    monkeypatch.setattr(ondemand, "KEPT_BYTES", 0)
    monkeypatch.setattr(ondemand, "PART", 3)
    found = fs.run(run)
    for key, value in kept.payload.items():
        assert (found.payload[key] == value).all()
    assert found.summary["accuracy_mean"] == kept.summary["accuracy_mean"]


def test_other_processes_get_the_place_of_a_file_or_its_content(tmp_path):
    folder(tmp_path / "photos")
    problem = load_problem(run_of(**{"data.name": "photos"}))
    images = problem.dataset.train.images[0]
    assert len(pickle.dumps(images)) < 500 < len(pickle.dumps(images[:30]))
    assert (pickle.loads(pickle.dumps(images)) == images).all()
    assert len(pickle.dumps(problem.sent(1))) < 5_000 < len(pickle.dumps(problem.sent(2)))


def test_no_part_of_the_test_set_leaves_something_behind(monkeypatch):
    """What is kept of every part would lie between large blocks, and the process would grow."""

    kept = []

    class Learner:
        def evaluate(self, payload, inputs, labels, keep=None):
            assert all(each() is None for each in kept[:-2])  # the last may still be in use
            scores, loss = (labels[None] == inputs[None]) / 2, torch.ones(1)
            kept.extend([weakref.ref(scores), weakref.ref(loss)])
            return scores, loss * len(kept)

    monkeypatch.setattr(ondemand, "PART", 4)
    images = (np.arange(10, dtype=np.uint8),)
    split = Split(images, np.arange(10), np.zeros(10, np.int64))
    inputs = ondemand.OnDemand(split, np.arange(10), lambda part: torch.from_numpy(part.copy()))
    payload = Payload({"w": torch.zeros(1, 2)})
    scores, loss = ondemand.evaluate(Learner(), payload, inputs, torch.arange(10) % 7)
    assert scores.tolist() == [[0.5] * 7 + [0.0] * 3]
    assert loss.item() == pytest.approx((2 * 4 + 4 * 4 + 6 * 2) / 10)


@pytest.mark.parametrize("words", [["data.clients=5"], ["data.clients=70", "data.min_size=0"]])
def test_show_prints_sizes_and_draws(tmp_path, capsys, words):
    folder(tmp_path / "photos", 120)
    assert run_command(cli, ["data", "show", "photos", *words, "--out", "who.png"]) == 0
    out = capsys.readouterr().out.splitlines()
    assert out[0] == "photos: 96 pictures of 8x8 for training, 24 for testing"
    assert out[1] == "4 classes: ash, beech, cedar, fir" and "(dirichlet, alpha=0.1)" in out[2]
    assert Image.open("who.png").size[0] > 800


def saved(**arrays):
    np.savez("data.npz", **arrays)
    return "data.npz"


def rows(**columns):
    pq.write_table(pa.table(columns), "data.parquet")
    return "data.parquet"


def pictures(change=None):
    folder(Path("photos"))
    if change:
        change(Path("photos"))
    return "photos"


def cut(place):
    (place / "fir/003.png").write_bytes((place / "fir/003.png").read_bytes()[:90])
    (place / "ash/000.png").write_bytes(b"no picture")


def flat(place):
    for file in list(place.glob("*/*.png")):
        file.rename(place / file.name)
    for each in CLASSES:
        (place / each).rmdir()


def deep(place):
    Image.fromarray(np.ones((8, 8), np.float32)).save(place / "ash/000.tif")


def damaged(name):
    """Return the name of a compressed .npz with a hole."""
    np.savez_compressed(name, x=X, y=Y)
    content = bytearray(Path(name).read_bytes())
    content[200:260] = bytes(60)
    Path(name).write_bytes(content)
    return name


def renamed(name):
    np.save("plain.npy", X)
    return shutil.move("plain.npy", name)


def lone(place):
    for each in CLASSES[1:]:
        shutil.rmtree(place / each)


def user(**changes):
    leaf(Path("leaf.json"), 2, 5, **changes)
    return "leaf.json"


X, Y = squares(40)
FRAME = pd.DataFrame(RNG.random((40, 3)))
HOLES = np.where(np.arange(200).reshape(40, 5) == 17, np.nan, 1.0)
BAD = {
    "no such folder": (lambda: "fotos", "data.name='fotos': unknown; allowed: offline"),
    "no class folders": (lambda: pictures(flat), "has 40 pictures but no class folders"),
    "one class": (lambda: pictures(lone), r"has 1 class \(ash\); at least 2"),
    "unreadable files": (lambda: pictures(cut), "of 40 files are no whole pictures: ash/000.png"),
    "pictures of fractions": (lambda: pictures(deep), "1 of 41 files .* ash/000.tif"),
    "a damaged .npz": (lambda: damaged("d.npz"), r"is no .npz of numbers \(damaged\)"),
    "a .npy called .npz": (lambda: renamed("n.npz"), r"is no .npz of numbers \(damaged\)"),
    "a list for a user": (lambda: user(user_data={"f0000_01": []}), "has no x and y"),
    "an empty class": (lambda: pictures(lambda p: (p / "oak").mkdir()), "has no pictures in oak"),
    "a loose picture": (
        lambda: pictures(lambda p: Image.new("L", (8, 8)).save(p / "a.png")),
        "in no class folder: a.png",
    ),
    "a file of another kind": (lambda: __file__, "of no known kind"),
    "no labels": (lambda: saved(x=X), "has no train labels, only x"),
    "a label missing": (lambda: saved(x=X, y=np.where(Y == 3, np.nan, Y)), "10 of 40 labels are"),
    "negative labels": (lambda: saved(x=X, y=Y - 1), r"10 labels are negative \(-1\)"),
    "other lengths": (lambda: saved(x=X, y=Y[:39]), "has 40 samples but 39 labels"),
    "NaN in a table": (lambda: saved(x=HOLES, y=Y), "1 values are missing or infinite.*sample 3"),
    "an array of objects": (
        lambda: saved(x=np.array([{}, 2], dtype=object), y=[0, 1]),
        "arrays of objects are not read",
    ),
    "a class only in the test set": (
        lambda: saved(x=X, y=Y % 3, x_test=X, y_test=Y),
        "class 3 is in the test set but not",
    ),
    "other test samples": (
        lambda: saved(x=X, y=Y, x_test=X[:, :4], y_test=Y),
        "test samples of uint8",
    ),
    "a table without labels": (lambda: rows(age=[1, 2], size=[3, 4]), "has no column of labels"),
    "an infinite number": (
        lambda: rows(age=[1, np.inf] * 9, label=[0, 1] * 9),
        "column age: 9 values are infinite",
    ),
    "lists of other lengths": (lambda: rows(x=[[0.1], [1, 0.2]], y=[0, 1]), "1 to 2 numbers"),
    "JSON that is not LEAF's": (lambda: user(users=["x"]), "user x has no x and y"),
    "too few for a test set": (lambda: saved(x=X[:8], y=Y[:8]), "no class has 5 samples"),
    "no library for the hub": (lambda: "hf:mnist", r"pip install 'fedscale-sweeps\[huggingface\]'"),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_data_are_one_line_before_anything_starts(name, capsys, monkeypatch):
    make, text = BAD[name]
    monkeypatch.setitem(sys.modules, "datasets", None)
    place = make()
    assert run_command(cli, ["run", "fedavg", f"data.name={place}"]) == BAD_INPUT
    captured = capsys.readouterr()
    [line] = captured.err.splitlines()
    assert not captured.out and line.startswith("error: data.name=")
    assert re.search(text, line), line


def test_bad_shares_of_good_data_are_one_line(tmp_path):
    folder(tmp_path / "photos")
    for keys, text in (
        ({"data.clients": 33}, r"data\.clients=33: 33 clients share domain photos"),
        ({"data.partition": "natural"}, r"data\.name=photos came without clients"),
        ({"data.partition": "labels_per_client", "data.labels_per_client": 5}, "to the 4 classes"),
        ({"data.train_size": 3}, "has 4 classes"),
    ):
        with pytest.raises(fs.ConfigError, match=text):
            run_of(**{"data.name": "photos", **keys})
    with pytest.raises(fs.ConfigError, match=r"data\.clients=5: .* has 4 clients"):
        run_of(data=(X, Y, Y), **{"data.partition": "natural", "data.clients": 5})
    with pytest.raises(fs.ConfigError, match=r"data\.train_size=8: .* takes all images"):
        run_of(data=(X, Y, Y), **{"data.partition": "natural", "data.train_size": 8})


@pytest.mark.parametrize(
    "given, text",
    [
        (3, "is a int; allowed: .images, labels."),
        ((X, Y, Y[:3]), "40 samples but 3 clients"),
        (([*X[:2], X[0, :4]], [0, 1, 0]), "samples differ in size"),
        ((X, [None] * 40), "40 of 40 labels are missing"),
        ((X, Y, np.where(Y > 2, None, "a")), "10 of 40 samples have no client"),
        ((np.full((40, 3), np.inf), Y), "missing or infinite"),
        ((FRAME, FRAME.index.to_series().sample(frac=1, random_state=0) % 2), "in another order"),
    ],
)
def test_bad_objects_are_one_line(given, text):
    with pytest.raises(fs.ConfigError, match=rf"^data: .*{text}"):
        fs.preset("fedavg", data=given)


def test_a_name_that_the_hub_does_not_have_is_one_line(monkeypatch):
    def refuse(*_):
        raise ConnectionError("Couldn't reach 'x' on the Hub\nand more")

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    with pytest.raises(BadData, match=r"^cannot be had \(ConnectionError: Couldn't reach"):
        hub.load("x")


def test_without_a_network_the_cache_is_asked_at_once(monkeypatch, capfd):
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", "http://127.0.0.1:9")
    with pytest.raises(BadData, match=r"cannot be had \(ConnectionError: Couldn't reach 'no/x' on"):
        hub.load("no/x")
    assert capfd.readouterr().err == "" and not datasets.config.HF_HUB_OFFLINE


def test_a_copy_of_a_dataset_of_the_hub(tmp_path):
    images, labels = squares(40)
    features = datasets.Features(
        {"image": datasets.Image(), "label": datasets.ClassLabel(names=CLASSES)}
    )
    rows = {"image": [Image.fromarray(image) for image in images], "label": labels.tolist()}
    split = datasets.Dataset.from_dict(rows, features=features)
    datasets.DatasetDict({"train": split, "test": split}).save_to_disk("copy")
    dataset = load_problem(run_of(**{"data.name": "hf:copy"})).dataset
    assert len(dataset.test) == 40 and (dataset.test.labels == labels).all()
    assert (next(dataset.test.groups(np.arange(40)))[1][..., 0] == images).all()


def test_testing_samples_are_of_all_clients():
    """Samples that come round robin are not split by their place."""
    labels, clients = np.repeat([0, 1], 100), np.arange(200) % 5
    testing = held_out(labels)
    assert testing.sum() == 40 and len(np.unique(clients[testing])) == 5
    assert (testing == held_out(labels)).all()


def moved(place, into):
    for each in CLASSES:
        (place / into / each).parent.mkdir(parents=True, exist_ok=True)
        (place / each).rename(place / into / each)


def test_a_folder_may_have_one_for_each_client():
    for client in ("oslo", "bergen"):
        folder(Path("wards"))
        moved(Path("wards"), f"clients/{client}")
    c = run_of(**{"data.name": "wards", "data.partition": "natural", "data.clients": 0})
    data = c.data.load()
    assert data.class_names == tuple(CLASSES) and c.data.clients == 2
    assert set(data.test.clients) == {0, 1}
    Path("wards/clients/bergen/ash/000.png").rename("wards/clients/bergen/000.png")
    Path("wards").rename("beds")
    with pytest.raises(fs.ConfigError, match=r"allowed: clients/CLIENT/CLASS/FILE\.png"):
        run_of(**{"data.name": "beds"})


def test_what_may_be_read_otherwise_than_meant_is_told(caplog):
    for client in ("oslo", "bergen"):
        folder(Path("wards"))
        moved(Path("wards"), client)
    Path("wards/oslo/ash/x.heic").write_bytes(b"x")
    Path("wards/notes.txt").write_text("x")
    assert run_of(**{"data.name": "wards"}).data.load().class_names == ("bergen", "oslo")
    assert "1 files are left out (.heic)" in caplog.text
    assert "bergen, oslo, which all hold folders ash, beech, cedar and 1 more" in caplog.text


def test_halves_that_are_files_or_a_column():
    for name in ("train", "test"):
        Path("leaf").mkdir(exist_ok=True)
        leaf(Path(f"leaf/{name}.json"), 3 if name == "train" else 2)
    facts = loading.look("leaf")
    assert (facts.train, facts.test, facts.clients) == (60, 40, 3)
    split = ["train"] * 24 + ["Validation"] * 6 + ["test"] * 10
    rows(x=X.reshape(40, -1).tolist(), y=Y.tolist(), split=split)
    facts = loading.look("data.parquet")
    assert (facts.train, facts.test) == (24, 10)
    other = shutil.move(
        rows(x=X.reshape(40, -1).tolist(), y=Y.tolist(), split=["a"] * 40), "b.parquet"
    )
    with pytest.raises(BadData, match="column split: has a; allowed: train"):
        loading.look(other)


def test_scans_of_twelve_bits_keep_their_light():
    images, _ = folder(Path("scans"))
    for number, file in enumerate(sorted(Path("scans").glob("*/*.png"), key=lambda f: f.name)):
        Image.fromarray(images[number].astype(np.uint16) * 16).save(file)
    data = run_of(**{"data.name": "scans"}).data.load()
    assert {*np.unique(data.train.images[0])} == {*np.unique(images)}


class Cropped(torch.utils.data.Dataset):
    """Draws its samples anew, as datasets of torchvision do with random transforms."""

    def __len__(self):
        return 40

    def __getitem__(self, number):
        return torch.rand(4), number % 2


def test_samples_that_change_are_told(caplog):
    mlp(data=Cropped())
    assert "its samples are others at every look" in caplog.text


class Scans:
    """Pictures of 16 bits, as a dataset in Python gives them."""

    def __init__(self, light):
        pixels = np.full((8, 8), light, np.uint16)
        self.items = [(Image.fromarray(pixels + number), number % 2) for number in range(20)]

    def __len__(self):
        return len(self.items)

    def __getitem__(self, number):
        return self.items[number]


def test_both_halves_lose_the_same_bits():
    name = loading.give((Scans(4000), Scans(1000)))
    data = loading.load(name, loading.look(name).sha256)
    assert data.train.images[0].max() == 4019 >> 4
    assert data.test.images[0][data.test.rows].max() == 1019 >> 4


@pytest.mark.parametrize(
    ("given", "dtype", "shape", "most"),
    [
        (RNG.integers(0, 2, (40, 8, 8), dtype=np.uint8), "uint8", (8, 8, 3), 255),  # masks
        (RNG.integers(0, 2, (40, 8, 8)), "uint8", (8, 8, 3), 255),
        (RNG.random((40, 8, 8, 4)), "float32", (8, 8, 4), 1),  # four modalities
        (
            np.concatenate([RNG.random((40, 8, 8, 3)), np.ones((40, 8, 8, 1))], 3),
            "uint8",
            (8, 8, 3),
            255,
        ),
        (torch.rand(40, 5).bfloat16(), "float32", (5,), 1),
    ],
    ids=["0 and 1", "0 and 1, int64", "four channels", "opaque", "bfloat16"],
)
def test_numbers_are_taken_for_what_they_are(given, dtype, shape, most):
    [name] = [loading.give((given, Y))]
    items = loading.load(name, loading.look(name).sha256).train.images[0]
    assert (str(items.dtype), items.shape[1:]) == (dtype, shape)
    assert items.max() == pytest.approx(most, abs=0.02 * most)


class Folder:
    """As torchvision's ImageFolder."""

    def __init__(self, *classes):
        self.class_to_idx = {name: number for number, name in enumerate(classes)}

    def __len__(self):
        return 20

    def __getitem__(self, number):
        return X[number], number % len(self.class_to_idx)


def test_halves_whose_numbers_are_other_classes_are_refused():
    fs.preset("fedavg", data=(Folder("a", "b"), Folder("a", "b")), **{"data.clients": 2})
    with pytest.raises(fs.ConfigError, match="numbers its classes otherwise"):
        fs.preset("fedavg", data=(Folder("a", "b", "c"), Folder("a", "c")))


def test_numbers_of_rows_are_no_feature_after_a_csv_file():
    table = pd.DataFrame({"x": RNG.random(40), "y": RNG.random(40), "class": Y})
    table.to_csv("t.csv")
    pd.read_csv("t.csv").to_parquet("data.parquet")
    facts = loading.look("data.parquet")
    assert facts.shape == (2,) and facts.classes == ("0", "1", "2", "3")

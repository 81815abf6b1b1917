"""Data that is already divided among clients: Python objects, columns, folders and LEAF files."""

import csv
import json
import shutil
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, TensorDataset
from torchvision.datasets import ImageFolder

import fedscale as fs
from fedscale.data.custom import cached
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, is_corrected, label_names, warnings_of
from tests.support.named_datasets import encode

pytestmark = pytest.mark.usefixtures("cache")

CLASSES = ("cat", "dog", "fox")


def config(data, **keys):
    source = {"data.name": data} if isinstance(data, str) else {"data": data}
    return fs.preset("fedavg", **source, **{"backbone.name": "mlp", "rounds": 1, **keys})


def sizes(data):
    """Return each client's number of training and of test samples, by name."""
    return {
        name: tuple(int(((data.clients == n) & (data.testing == t)).sum()) for t in (False, True))
        for n, name in enumerate(data.client_names.tolist())
    }


# Python objects


def arrays(client, count):
    """Return samples whose first feature is their client, and whose second is their label."""
    y = np.arange(count) % 2
    return np.c_[np.full(count, client), y, np.random.default_rng(count).random(count)], y


def tensors(client, count):
    return TensorDataset(*map(torch.tensor, arrays(client, count)))


def frame(client, count):
    x, y = arrays(client, count)
    x[:, :2] += x[:, 2:] / 2  # Exact copies of the client or the label would be left out.
    return pd.DataFrame(x, columns=[*"abc"]).assign(label=y)


KINDS = {
    "arrays": arrays,
    "dataset": tensors,
    "loader": lambda *size: DataLoader(tensors(*size), 4, shuffle=True),
    "table": frame,
    "hugging face": lambda *size: datasets.Dataset.from_pandas(frame(*size)),
    "list of items": lambda *size: [*zip(*arrays(*size), strict=True)],
    "named arrays": lambda *size: dict(zip("xy", arrays(*size), strict=True)),
}
FORMS = {
    "pairs": lambda train, test: [*zip(train, test, strict=True)],
    "two lists": lambda train, test: (train, test),
    "by split": lambda train, test: {"train": train, "test": dict(enumerate(test))},
    "by client": lambda train, test: {
        n: {"train": train[n], "test": test[n]} for n in reversed(range(len(train)))
    },
}


@pytest.mark.parametrize("clients", [2, 3])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", KINDS)
def test_each_client_keeps_its_training_and_test_samples(kind, form, clients):
    train, test = ([KINDS[kind](n, size + n) for n in range(clients)] for size in (20, 4))
    data = convert(FORMS[form](train, test))
    assert sizes(data) == {n: (20 + n, 4 + n) for n in range(clients)}
    assert np.array_equal(np.floor(data.items[:, :2]), np.c_[data.clients, data.labels])


@pytest.mark.parametrize("kind", KINDS)
def test_equally_large_splits_are_not_samples_and_labels(kind):
    data = convert({n: (KINDS[kind](n, 20), KINDS[kind](n, 20)) for n in range(2)})
    assert sizes(data) == {0: (20, 20), 1: (20, 20)}


@pytest.mark.slow_except("arrays")
@pytest.mark.parametrize("kind", KINDS)
def test_a_list_or_dictionary_selects_natural_clients(kind):
    parts = [KINDS[kind](n, 20 + n) for n in range(11)]
    for value in (parts, dict(zip("abcdefghijk", parts, strict=True))):
        data = config(value).data
        assert (data.key, data.clients) == ("natural", 11)
    for value in ((parts, KINDS[kind](9, 7)), {0: parts[0], 1: parts[1], "test": parts[2]}):
        data = convert(value)
        assert (data.clients[data.testing] == -1).all() and data.testing.sum() in (7, 22)


def test_samples_and_labels_in_a_list_or_dictionary_are_not_clients():
    x, y = frame(0, 50).drop(columns="label"), frame(0, 50)[["label"]]
    for value in (
        [x, y["label"]],
        [x, y, np.arange(50) % 2],
        [(x.to_numpy(), np.ones((50, 2))), y["label"].to_numpy()],
        {"x": x, "y": y, "x_test": x, "y_test": y},
        ([*map(tuple, x.to_numpy()[:, 1:])], y["label"].tolist()),
    ):
        assert convert(value).metadata.train in (40, 50)


def test_unclear_collections_are_refused_or_reported():
    a, b, c = (tensors(n, 20 + n) for n in range(3))
    for value, message in (
        ([a, b], "two in a list are a training and a test set"),
        ([[a, b], [a, c]], "could be clients or splits"),
        (([a, b, c], [a, b]), "3 training clients cannot be paired"),
        ([a, b, c, None], "client 3 has no samples"),
        ({"a": a, "a_test": b, "c": c}, "a_test could be a client or a split"),
        (
            {"a": frame(0, 9), "b": frame(1, 9).drop(columns="c")},
            "client a are the columns a, b, c",
        ),
    ):
        with pytest.raises(fs.ConfigError, match=message):
            config(value, **{"data.partition": "natural"})
    assert "are read as clients; if they are splits" in warnings_of(convert([a, b, c]))


def test_the_weighted_local_accuracy_counts_every_test_sample_once():
    def split(client, count):
        x, y = arrays(client, count)
        return np.c_[(x[:, 1] - 0.5) * (3 * client - 3), np.random.randn(count)], y

    pairs = {n: (split(n, 30), split(n, size)) for n, size in enumerate((5, 60, 9))}
    keys = {"backbone.name": "mlp", "rounds": 2, "cpus_per_worker": 1}
    run = fs.run(fs.preset("local_only", data=pairs, **keys))
    right = [fs.load_model(run, n)(x).argmax(1).numpy() == y for n, (_, (x, y)) in pairs.items()]
    last = run.rounds.iloc[-1]
    assert last["accuracy_own_weighted"] == pytest.approx(np.concatenate(right).mean())
    assert last["accuracy_own_mean"] == pytest.approx(np.mean([each.mean() for each in right]))
    assert last["accuracy_own_weighted"] != pytest.approx(last["accuracy_own_mean"])


def write_images(pattern, count=2, classes=CLASSES, **fields):
    """Write images whose brightness is 100 times their class's index in `CLASSES`."""
    for name in classes:
        folder = Path(pattern.format(label=name, **fields))
        folder.mkdir(parents=True, exist_ok=True)
        for number in range(count):
            pixels = np.random.randint(0, 50, (4, 4, 3), np.uint8) + 100 * CLASSES.index(name)
            Image.fromarray(pixels).save(folder / f"{name}{number}.png")


def shown_classes(data):
    return [CLASSES[image.min() // 100] for image in data.items]


def test_image_folders_of_clients_are_matched_by_class_name():
    for site, classes in (("a", CLASSES[:1]), ("b", CLASSES[1:]), ("c", CLASSES[::2])):
        write_images("{site}/{label}", 5, classes, site=site)
    data = convert({site: ImageFolder(site) for site in "abc"})
    assert label_names(data) == shown_classes(data)


class Partitioner:
    """The public interface of Flower Datasets' `NaturalIdPartitioner`."""

    def __init__(self, rows=None):
        self.dataset = rows

    def is_dataset_assigned(self):
        return self.dataset is not None

    @property
    def partition_id_to_natural_id(self):
        return dict(enumerate(sorted({*self.dataset["site"]})))

    @property
    def num_partitions(self):
        return len(self.partition_id_to_natural_id)

    def load_partition(self, partition_id):
        site = self.partition_id_to_natural_id[partition_id]
        return self.dataset.select([n for n, s in enumerate(self.dataset["site"]) if s == site])


class FederatedDataset:
    def __init__(self, splits, partitioned):
        self.splits, self.partitioners = splits, {n: Partitioner(splits[n]) for n in partitioned}

    def load_partition(self, partition_id, split=None):
        return self.partitioners[split].load_partition(partition_id)

    def load_split(self, split):
        if split not in self.splits:
            raise ValueError(split)
        return self.splits[split]


def test_flower_partitions_become_clients():
    def rows(sites):
        columns = {"x": np.random.rand(len(sites), 2).tolist(), "site": [*sites]}
        table = datasets.Dataset.from_dict(columns | {"kind": np.arange(len(sites)) % 2})
        return table.cast_column("kind", datasets.ClassLabel(names=["even", "odd"]))

    splits = {"train": rows("aaaaabbbbbbccccccc"), "valid": rows("bccc")}
    data = convert(FederatedDataset(splits, splits))
    assert sizes(data) == {"a": (5, 0), "b": (6, 1), "c": (7, 3)}
    assert data.metadata.classes == ("even", "odd")
    assert convert(FederatedDataset(splits, ["train"])).testing.sum() == 4
    assert config(Partitioner(splits["train"])).data.clients == 3
    with pytest.raises(fs.ConfigError, match="already has a dataset"):
        config(arrays(0, 50), **{"data.partition": Partitioner(splits["train"])})


class Shards:
    """A Flower partitioner that sorts by one column."""

    def __init__(self, num_partitions, partition_by):
        self.num_partitions, self.partition_by, self.dataset = num_partitions, partition_by, None

    def load_partition(self, partition_id):
        rows = self.dataset.sort(self.partition_by)
        return rows.shard(self.num_partitions, partition_id, contiguous=True)


def test_a_flower_partitioner_divides_any_dataset():
    def labels(partitioner, **keys):
        run = config(arrays(0, 100), **{"data.partition": partitioner, **keys})
        train = run.data.load().train
        return run.run_id, [train.labels[rows].tolist() for rows in run.data.partition_of(train, 0)]

    shards = Shards(2, "label")
    first, parts = labels(shards)
    assert parts == [[0] * 40, [1] * 40] and shards.dataset is None
    assert labels(Shards(2, "label"))[0] == first != labels(Shards(2, "y"))[0]
    assert fs.preset("fedavg", data=shards).data.clients == 2
    with pytest.raises(ValueError, match="Shards makes 2 partitions"):
        labels(shards, **{"data.clients": 3})
    with pytest.raises(ValueError, match="by the column label failed"):
        labels(Shards(2, "site"))


# Columns


def test_a_named_column_holds_the_clients():
    table = frame(0, 100).assign(Subject=np.arange(100) % 5 + 1, user=np.arange(100) % 3)
    x, y = table.drop(columns="label"), table["label"]
    table.to_csv("a.csv", index=False)
    table.to_csv("bare.csv", index=False, header=False)
    table.to_parquet("a.parquet")
    np.savez("a.npz", x=x[[*"abc", "user"]], y=y, subject=table["Subject"])
    Path("split").mkdir()
    table.to_csv("split/train.csv", index=False)
    table.drop(columns="Subject").to_csv("split/test.csv", index=False)
    hub = datasets.Dataset.from_pandas(table)
    for source in ("a.csv", "a.parquet", "a.npz", "split", table, (x, y), (table, table), hub):
        data = config(source, **{"data.client": "subject"}).data
        assert (data.key, data.clients, data.dataset_metadata.shape) == ("natural", 5, (4,))
        assert [*data.load().client_names] == [1, 2, 3, 4, 5]
        with pytest.raises(fs.ConfigError, match=r"(?i)are a, b, c.*subject|\(x, y, subject\)"):
            config(source, **{"data.client": "patient"})
    assert config("bare.csv", **{"data.client": 5, "data.label": 4}).data.clients == 5
    assert config(
        "a.csv", **{"data.client": "none", "data.group_by": "none"}
    ).data.dataset_metadata.shape == (5,)
    with pytest.raises(fs.ConfigError, match="this is the label column"):
        config("a.csv", **{"data.client": "label"})
    with pytest.raises(fs.ConfigError, match="not a table with such a column"):
        config(arrays(0, 50), **{"data.client": "subject"})


# Folders


@pytest.mark.parametrize(
    ("pattern", "options"),
    [
        ("clients/{site}/{split}/{label}", {}),
        ("clients/{site}/{label}/{split}", {}),
        ("{site}/{split}/{label}", {}),
        ("outer/{site}/{split}/images/{label}", {}),
        ("{split}/{site}/{label}", {}),
        ("{site}/{label}/{split}", {}),
        ("{label}/{site}/{split}", {"client": "2"}),
    ],
)
def test_sites_keep_their_classes_and_splits(pattern, options):
    for site, classes in (("north", CLASSES), ("south", CLASSES[1:])):
        for split, count in (("train", 3), ("test", 1), ("val", 2)):
            write_images(f"d/{pattern}", count, classes, site=site, split=split)
    data = convert("d", natural=True, **options)
    assert sizes(data) == {"north": (9, 3), "south": (6, 2)}
    assert label_names(data) == shown_classes(data)
    assert "val/" in warnings_of(data) and is_corrected("d", natural=True)


@pytest.mark.slow
def test_domain_folders_need_a_statement_that_they_are_not_classes():
    for domain in ("art", "photo"):
        write_images("d/{domain}/{label}", 5, domain=domain)
    assert config("d", **{"data.clients": 2}).data.load().class_names == ("art", "photo")
    for keys in (
        {"data.partition": "natural"},
        {"data.client": 1},
        {"data.client": 1, "data.partition": "iid", "data.clients": 2},
    ):
        data = config("d", **keys).data
        assert (data.clients, data.load().class_names) == (2, CLASSES)
    assert convert("d", client="none").metadata.classes == ("art", "photo")


def test_subfolders_of_one_class_are_not_taken_for_classes():
    for number in range(3):
        write_images("d/{label}/{label}_patient{number}", number=number)
        write_images("e/{label}/site_{number}", number=number)
    for name in "de":
        data = convert(name)
        assert label_names(data) == shown_classes(data) and not is_corrected(name)
    assert convert("d", client="2").metadata.clients == 9


def test_splits_inside_class_folders_and_a_shared_test_folder():
    write_images("d/{label}/train", 3)
    write_images("d/{label}/test", 2)
    assert (convert("d").metadata.train, convert("d").metadata.test) == (9, 6)
    for site in "ab":
        write_images("e/clients/{site}/{label}", site=site)
    write_images("e/test/{label}", 1)
    data = convert("e")
    assert sizes(data) == {"a": (6, 0), "b": (6, 0)} and label_names(data) == shown_classes(data)
    write_images("e/clients/c/train/{label}")
    with pytest.raises(BadDataError, match="neither a train nor a test folder"):
        convert("e")


def test_domainnet_lists_give_the_splits():
    for domain in ("clipart", "real"):
        write_images("d/{domain}/{label}", 3, domain=domain)
        for split, numbers in (("train", (0, 1)), ("test", (2,))):
            lines = [
                f"{domain}/{c}/{c}{n}.png {k}\n" for k, c in enumerate(CLASSES) for n in numbers
            ]
            Path(f"d/{domain}_{split}.txt").write_text("".join(lines))
    data = convert("d")
    assert sizes(data) == {"clipart": (6, 3), "real": (6, 3)} and not data.metadata.unclear
    assert label_names(data) == shown_classes(data) and not warnings_of(data)


def test_sites_with_their_own_label_tables():
    for site, classes in (("north", CLASSES), ("south", CLASSES[::-2])):
        write_images("d/{site}/images", 4, classes, site=site)
        rows = [f"{name}{number}.png,{name}\n" for name in classes for number in range(4)]
        Path(f"d/{site}/train.csv").write_text("".join(["file,label\n", *rows[1:]]))
        Path(f"d/{site}/test.csv").write_text("".join(["file,label\n", rows[0]]))
    data = convert("d")
    assert sizes(data) == {"north": (11, 1), "south": (7, 1)}
    assert label_names(data) == shown_classes(data)


def test_sites_with_masks_or_texts():
    for site in ("north", "south"):
        for number in range(6):
            mask = np.random.randint(0, 2, (4, 4), np.uint8)
            for kind, pixels in (("images", 200 * mask), ("masks", mask)):
                Path(f"d/{site}/{kind}").mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(f"d/{site}/{kind}/{number}.png")
        for split, label in np.ndindex(2, 2):
            folder = Path("t", site, ("train", "test")[split], CLASSES[label])
            folder.mkdir(parents=True)
            (folder / "a.txt").write_text(f"{site} {split} {CLASSES[label]}")
    assert [*sizes(convert("d", masks=True, client="1"))] == ["north", "south"]
    texts = convert("t")
    assert sizes(texts) == {"north": (2, 2), "south": (2, 2)}
    assert label_names(texts) == [text.split()[-1] for text in texts.items]


def test_text_files_of_clients_and_a_class_named_like_a_split():
    for client in "ab":
        for name in (f"d/train/{client}", f"d/test/{client}", f"e/clients/{client}/train"):
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(f"{name}.txt").write_text(f"{name} one\n\n{name} two")
        Path(f"e/clients/{client}/test.txt").write_text("three")
        write_images("f/clients/{client}/{label}", 5, CLASSES[:2], client=client)
        Path(f"f/clients/{client}/dog").rename(f"f/clients/{client}/training")
    assert sizes(convert("d", client="1")) == {"a": (2, 2), "b": (2, 2)}
    assert sizes(convert("e")) == {"a": (2, 1), "b": (2, 1)}
    assert convert("f").metadata.classes == ("cat", "training") and not is_corrected("f")


def test_folders_of_npy_files():
    for client in range(2):
        Path(f"d/site{client}").mkdir(parents=True)
        for split, count in (("train", 9), ("test", 2 + client)):
            for name, array in zip("Xy", arrays(client, count), strict=True):
                np.save(f"d/site{client}/{name}_{split}.npy", array)
    assert sizes(convert("d")) == {"site0": (9, 2), "site1": (9, 3)}
    assert (convert("d/site1").metadata.test, convert("d/site1").clients) == (3, None)


def test_pfllib_files_are_read_after_the_conversion_that_the_error_gives():
    for split, count in (("train", 12), ("test", 4)):
        Path("d", split).mkdir(parents=True)
        for client in range(11):
            content = dict(zip("xy", arrays(client, count + client), strict=True))
            np.savez_compressed(f"d/{split}/{client}.npz", data=content)
    Path("d/config.json").write_text(json.dumps({"num_clients": 11, "counts": [[[0, 8]]] * 11}))
    with pytest.raises(BadDataError, match=r"train/0\.npz: .* PFLlib") as error:
        convert("d")
    for path in Path("d").glob("*/*.npz"):
        exec(
            str(error.value).partition("each with ")[2], {"np": np, "path": path, "new_path": path}
        )
    data = convert("d")
    assert sizes(data) == {n: (12 + n, 4 + n) for n in range(11)}
    assert np.array_equal(data.items[:, 0], data.clients)


# LEAF


def write_leaf(path, users):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    records = {name: {"x": x, "y": y} for name, (x, y) in users.items()}
    Path(path).write_text(json.dumps({"users": [*users], "user_data": records}))


def vectors(count):
    return {f"w{n}": [part.tolist() for part in arrays(n, count)] for n in range(3)}


def test_leaf_as_its_scripts_leave_it():
    for stage, count in (("all_data", 20), ("sampled_data", 15), ("rem_user_data", 10)):
        write_leaf(f"femnist/data/{stage}/all_data_0.json", vectors(count))
    assert len(convert("femnist").labels) == 30 and is_corrected("femnist")
    write_images("femnist/data/raw_data/by_class/{label}")
    for split, count in (("train", 9), ("test", 2)):
        write_leaf(f"femnist/data/{split}/all_data_0_niid_keep_0_{split}_9.json", vectors(count))
    archives = [shutil.make_archive("a", kind, ".", "femnist") for kind in ("zip", "gztar")]
    for name in ("femnist", "femnist/data", *archives):
        data = convert(name)
        assert sizes(data) == dict.fromkeys(vectors(1), (9, 2))
        assert "ignored" not in warnings_of(data)


def test_next_character_windows_become_each_client_s_text():
    texts = {name: " ".join(map(str, np.random.randint(0, 99, 400))) for name in "ab"}

    def windows(start, stop):
        return {
            name: ([text[n : n + 80] for n in range(start, stop)], [*text[start + 80 : stop + 80]])
            for name, text in texts.items()
        }

    def text_of(data, testing):
        rows = np.flatnonzero((data.clients == 1) & (data.testing == testing))
        return "".join(data.items[row] for row in rows)

    write_leaf("d/train/a.json", windows(0, 800))
    write_leaf("d/test/a.json", windows(879, 1000))
    assert [text_of(convert("d"), t) for t in (0, 1)] == [texts["b"][:880], texts["b"][879:1080]]
    write_leaf("all.json", windows(0, 1000))
    with open("all.csv", "w", newline="") as file:
        rows = [
            (*pair, n) for n, each in windows(0, 1000).items() for pair in zip(*each, strict=True)
        ]
        csv.writer(file).writerows([("text", "label", "client"), *rows])
    for data in map(convert, ("all.json", "all.csv")):
        assert [text_of(data, t) for t in (0, 1)] == [texts["b"][:880], texts["b"][880:1080]]
    pd.DataFrame(rows, columns=["text", "label", "client"]).to_parquet("all.parquet")
    with pytest.raises(BadDataError, match="overlapping windows"):
        convert("all.parquet")


def test_leaf_tweets_comments_and_image_names():
    tweets = [["1", "Mon Apr 06", "NO_QUERY", "ann", f"tweet {n}"] for n in range(10)]
    write_leaf("sent140.json", {"ann": (tweets, [0, 1] * 5)})
    assert [*convert("sent140.json").items] == [tweet[-1] for tweet in tweets]
    split = [[*tweet, "training"] for tweet in tweets]
    split[0][2], split[0][5] = "kindle2", "test"
    write_leaf("with_split.json", {"ann": (split, [0, 1] * 5)})
    assert [*convert("with_split.json").items] == [tweet[-1] for tweet in tweets]
    comment = [["<BOS>", "a", "b"], ["c", "<PAD>", "<PAD>"]]
    write_leaf("reddit.json", {"ann": ([comment] * 5, [{"target_tokens": []}] * 5)})
    assert [*convert("reddit.json").items] == ["a b c"] * 5
    write_images("celeba/data/raw/img_align_celeba", 5)
    users = {"1": ([f"{c}{n}.png" for c in CLASSES for n in range(5)], sorted(CLASSES * 5))}
    write_leaf("celeba/data/all_data/all_data.json", users)
    data = convert("celeba")
    assert label_names(data) == shown_classes(data)
    with pytest.raises(BadDataError, match="images that the folder lacks"):
        convert("celeba/data/all_data")
    for name in ("train", "test"):  # LEAF stores CelebA's two classes as floats.
        users = {"1": ([f"cat{n}.png" for n in range(4)], [0.0, 1.0] * 2)}
        write_leaf(f"celeba/data/{name}/all_data_niid_05_keep_5_{name}_9.json", users)
    data = convert("celeba")
    assert data.labels.dtype.kind == "i" and data.labels.tolist() == [0, 1] * 4


# Many small images


@pytest.mark.parametrize("shape", [(5, 7), (5, 7, 3), (70, 70)])
def test_plain_png_files_decode_to_their_pixels(shape, monkeypatch):
    monkeypatch.setattr(cached, "MANY_IMAGES", 10)
    pixels = np.random.randint(0, 256, (20, *shape), np.uint8).cumsum(1, np.uint8)
    files = [*map(encode, pixels)]
    pd.DataFrame({"image": files, "label": np.arange(20) % 2}).to_parquet("a.parquet")
    expected = np.broadcast_to(pixels.reshape(20, *shape[:2], -1), (20, *shape[:2], 3))
    data = convert("a.parquet")
    assert np.array_equal(data.items, expected)
    train = data.dataset("a").train
    ((_, batch),) = train.groups(np.arange(3))
    assert np.array_equal(batch, expected[train.rows[:3]]) and batch.flags.c_contiguous
    assert (
        train.grey == (len(shape) == 2) == (Path(data.items.place).stat().st_size < expected.size)
    )
    files[3] = files[3][:45] + bytes(8) + files[3][53:]
    pd.DataFrame({"image": files, "label": np.arange(20) % 2}).to_parquet("b.parquet")
    with pytest.raises(BadDataError, match="image of row 3"):
        convert("b.parquet")

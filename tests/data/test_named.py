"""The built-in federated datasets, on miniatures with the layout of the real files."""

import csv
import hashlib
import re
from dataclasses import replace
from io import BytesIO
from pathlib import Path

import huggingface_hub
import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image

import fedscale as fs
from fedscale.data.builtin import check, download, sources
from fedscale.data.builtin.layouts import SOURCES
from fedscale.data.builtin.origins import HubRepository
from fedscale.data.custom.named import NAMED
from tests.support import named_datasets
from tests.support.served_files import serve


@pytest.fixture(autouse=True)
def root(cache, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "public"))
    monkeypatch.setattr(
        sources, "remote", lambda kind: [("a", [serve(tmp_path / "a", monkeypatch)], "")]
    )
    return tmp_path / "public"


def settings(name, **more):
    model = {"backbone.name": "mlp"}
    if name == "leaf_shakespeare":
        model = {"backbone.name": "lstm", "backbone.width": 4, "task.name": "causal_lm"}
    return fs.preset("fedavg", **{"data.name": name, "rounds": 1, **model, **more})


@pytest.mark.parametrize(
    ("name", "clients", "shape", "sizes"),
    [
        ("femnist", 12, (28, 28, 3), (274, 36)),
        ("pacs", 4, (227, 227, 3), (40, 8)),
        ("office_home", 4, (224, 224, 3), (208, 52)),
        ("fed_isic2019", 6, (224, 224, 3), (48, 48)),
        ("tiny_imagenet", 0, (64, 64, 3), (400, 400)),
        ("heart", 4, (13,), (76, 40)),
    ],
)
def test_datasets_have_their_classes_clients_and_splits(root, name, clients, shape, sizes):
    named_datasets.write(root, name)
    data = settings(name).data
    metadata, dataset = data.dataset_metadata, data.load()
    assert (metadata.clients, metadata.shape) == (clients, shape)
    assert (len(dataset.train), len(dataset.test)) == sizes
    assert dataset.num_classes == SOURCES[name].classes
    assert (data.key == "natural") == bool(clients)
    assert not clients or data.clients == clients == len({*dataset.test.clients})
    (warning,) = metadata.warnings
    assert f"not the published {SOURCES[name].rows:,}" in warning


def test_femnist_keeps_each_image_with_its_class_and_writer(root):
    rows = pq.read_table(next(named_datasets.write(root, "femnist").iterdir())).to_pylist()
    expected = {
        Image.open(BytesIO(row["image"]["bytes"])).tobytes(): (row["character"], row["writer_id"])
        for row in rows
    }
    dataset = settings("femnist").data.load()
    for split in (dataset.train, dataset.test):
        ((_, images),) = split.groups(np.arange(len(split)))
        for image, label, client in zip(images, split.labels, split.clients, strict=True):
            assert expected.pop(image[..., 0].tobytes()) == (label, dataset.client_names[client])
    assert not expected and dataset.class_names[61] == "z"


def test_shakespeare_holds_out_the_end_of_each_role_and_trains(root):
    with (named_datasets.write(root, "leaf_shakespeare", 3) / "shakespeare.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["character_id"] == "HAMLET_ROLE1"]
    config = settings("leaf_shakespeare")
    dataset = config.data.load()
    train, test = (
        "".join(split.images[0][row] for row in split.rows[split.clients == 1])
        for split in (dataset.train, dataset.test)
    )
    assert train + test == rows[0]["x"] + "".join(row["y"] for row in rows)
    assert len(test) == len(rows) - int(0.8 * len(rows))
    assert fs.run(config).summary["status"] == "completed"


def test_heart_is_standardized_per_hospital_or_jointly(root):
    named_datasets.write(root, "heart")
    separate, pooled = (settings(name).data.load() for name in ("heart", "heart_pooled"))
    x, joint = (each.train.images[0][each.train.rows] for each in (separate, pooled))
    first = separate.train.clients == 0
    assert np.allclose(x[first].mean(0), 0, atol=1e-5) and np.allclose(joint.mean(0), 0, atol=1e-5)
    assert not np.allclose(joint[first].mean(0), 0, atol=1e-2)
    assert [*separate.client_names] == ["cleveland", "hungarian", "switzerland", "va"]


def test_a_local_folder_takes_precedence_unless_it_is_the_download(root, monkeypatch, caplog):
    named_datasets.write(root, "heart")
    Path("heart").mkdir()
    Path("heart/a.csv").write_text("a,label\n" + "".join(f"{n % 7},{n % 2}\n" for n in range(200)))
    assert settings("heart").data.dataset_metadata.shape == (1,)
    assert "is read instead of the built-in dataset" in caplog.text
    monkeypatch.chdir(root)
    assert settings("heart").data.dataset_metadata.shape == (13,)
    with pytest.raises(fs.ConfigError, match="columns of a built-in dataset are fixed"):
        settings("heart", **{"data.label": 14})


def test_a_download_is_verified_and_states_the_licence(root, tmp_path, monkeypatch, capsys):
    (file,) = named_datasets.write(tmp_path / "origin", "femnist").iterdir()

    def fetch(digest):
        monkeypatch.setattr(
            sources, "remote", lambda kind: [(file.name, [serve(file, monkeypatch)], digest)]
        )
        return sources.fetch("femnist")

    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    with pytest.raises(sources.DataUnavailableError, match=f"expected SHA256:0+ but got {digest}"):
        fetch("0" * 64)
    with pytest.raises(sources.DataUnavailableError, match="310 rows, not the published 814,277"):
        fetch("")
    assert not sources.find("femnist")
    monkeypatch.setitem(SOURCES, "femnist", replace(SOURCES["femnist"], rows=310))
    assert fetch(digest) == root / "femnist"
    assert "licence: BSD 2-Clause" in capsys.readouterr().err
    assert not settings("femnist").data.dataset_metadata.warnings
    assert [each.text.split(",")[0] for each in check.check(["femnist"])] == ["SHA256 mismatch"]


def test_every_repository_is_pinned_to_a_commit():
    hosted = [source for source in SOURCES.values() if isinstance(source.origin, HubRepository)]
    assert len(hosted) == 6
    for source in hosted:
        for _, (address,), _ in download.remote(source.kind):
            assert re.search("/resolve/[0-9a-f]{40}/", str(address))


def test_a_copy_with_other_shards_is_read_but_fails_the_check(root):
    named_datasets.write(root, "office_home")
    (result,) = check.check(["office_home"])
    assert sources.find("office_home") and result.text.startswith("SHA256 mismatch")


def test_offline_mode_sends_no_request_to_the_hub(monkeypatch):
    monkeypatch.setattr(sources, "remote", download.remote)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: pytest.fail("sent a request"))
    with pytest.raises(sources.DataUnavailableError, match="HF_HUB_OFFLINE forbids"):
        sources.fetch("pacs")
    assert download.download_size("pacs") == 0


@pytest.mark.parametrize("name", NAMED)
def test_a_failed_download_names_the_remedy(name):
    with pytest.raises(fs.ConfigError, match=f"fedscale data fetch {NAMED[name].source}"):
        settings(name)


def test_a_hash_without_a_custom_dataset_is_refused():
    with pytest.raises(fs.ConfigError, match=r"also set data\.name to the custom dataset"):
        fs.preset("fedavg", **{"data.sha256": "0" * 64})

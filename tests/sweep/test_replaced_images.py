"""Replacing a built-in dataset's files retrains its runs, under the same run IDs."""

import pickle
import shutil

import pandas as pd
import pytest

import fedscale as fs
from fedscale.data import catalogue, image_hashes
from fedscale.store.history import images
from fedscale.store.history.images import ImageSettings
from tests.support import tiny_datasets

KEYS = {"data.name": "cifar10", "data.train_size": 100, "data.test_size": 20, "data.clients": 2}
KEYS |= {"backbone.name": "linear", "rounds": 1}
SETTINGS = ImageSettings("cifar10", 100, 20, "")


@pytest.fixture(autouse=True)
def batches(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    tiny_datasets.cifar(tmp_path / "data/cifar10")
    return tmp_path / "data/cifar10"


def shift_the_labels(folder):
    path = folder / "data_batch_1"
    batch = pickle.loads(path.read_bytes(), encoding="latin1")
    batch["data"] = batch["data"].copy()
    batch["labels"] = [(label + 1) % 10 for label in batch["labels"]]
    path.write_bytes(pickle.dumps(batch, protocol=4))


def sweep(name="main", methods="fedavg", **keys):
    """Run a sweep, and return the duration, the hash and the loss of each run in its tables."""
    definition = fs.Sweep(methods, seeds=[0], overrides=KEYS | keys, name=name)
    definition.run(address="local", workers=0)
    runs = fs.load(f"results/{name}", "runs").set_index("run_id")
    loss = fs.load(f"results/{name}").groupby("run_id", observed=True)["loss"].last()
    return runs[["seconds", images.COLUMN]].assign(loss=loss)


def test_replaced_files_are_trained_again_and_moved_files_are_not(
    batches, tmp_path, monkeypatch, without_ray, capsys
):
    before = sweep()
    shutil.move(tmp_path / "data", tmp_path / "moved")
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "moved"))
    pd.testing.assert_frame_equal(sweep(), before)

    shift_the_labels(tmp_path / "moved/cifar10")
    after = sweep()
    assert after.index.tolist() == before.index.tolist()
    assert (after != before).all(axis=None)
    assert "the images or labels of cifar10 have changed" in capsys.readouterr().out
    assert fs.load("results/main/_invalidated")["loss"].iloc[-1] == before["loss"].item()

    monkeypatch.setattr(catalogue, "load", None)  # A finished sweep does not load its data.
    pd.testing.assert_frame_equal(sweep(), after)


@pytest.mark.slow
def test_outdated_runs_are_neither_copied_nor_extended_nor_compared(batches, without_ray):
    before = sweep()
    shift_the_labels(batches)
    assert (sweep("other") != before).all(axis=None)

    longer = sweep(rounds=2)
    assert longer["loss"].notna().sum() == 1  # Tables leave out the shorter run.
    first_rounds = [fs.load(f"results/{name}")["loss"].iloc[0] for name in ("main", "other")]
    assert first_rounds[0] == first_rounds[1]


def test_the_hash_covers_public_images_but_no_missing_or_bundled_ones(batches):
    public = ImageSettings("fashion", 0, 0, "cifar10")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(
            catalogue.CATALOGUE, "cifar10", (catalogue.Domain("cifar10", 10, 100, 20, ""),)
        )
        before = image_hashes.of_run(public)
        shift_the_labels(batches)
        assert image_hashes.of_run(public) not in ("", before)
    assert image_hashes.of_run(public._replace(public="100")) == ""
    shutil.rmtree(batches)
    assert image_hashes.of_run(SETTINGS) == ""


def test_a_damaged_cache_entry_is_computed_again(tmp_path):
    expected = image_hashes.of_run(SETTINGS)
    (entry,) = (image_hashes.sources.cache_directory() / "image-hashes").iterdir()
    entry.write_text(expected[:10])
    assert image_hashes.of_run(SETTINGS) == expected


def test_runs_without_a_hash_or_without_their_files_stay_usable():
    runs = pd.DataFrame({"run_id": ["old", "new"], "start": ["1", "2"], "data.name": "cifar10"})
    assert not images.replaced(runs, lambda settings: "b")
    runs[images.COLUMN] = [None, "a"]
    assert not images.replaced(runs, lambda settings: "")
    assert list(images.replaced(runs, lambda settings: "b")) == ["new"]

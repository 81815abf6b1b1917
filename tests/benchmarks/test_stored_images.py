"""Stored baselines pair only with runs on the same images, whatever the dataset is called."""

import pickle
import shutil
from dataclasses import replace

import pytest

from fedscale.config import benchmarks, preset
from fedscale.data.builtin import sources
from fedscale.store.searches import baselines
from fedscale.sweep.leaderboards import stored_images
from tests.benchmarks.test_stored import command, store
from tests.support import tiny_datasets

pytestmark = pytest.mark.final_table

LAB = """
import fedscale as fs

OURS = fs.Benchmark(
    "ours",
    {
        "data.name": "cifar10",
        "data.train_size": 100,
        "data.test_size": 20,
        "data.clients": 2,
        "backbone.name": "linear",
        "local.lr": 0.01,
        "rounds": 1,
    },
    baselines=["fedavg", "fedprox"],
)
"""
STORE = "benchmarks lab.py:OURS --store --tune 0 --seeds 0"
SWEEP = "sweep scaffold --benchmark lab.py:OURS --seeds 0 --name main"
DIFFERENCE = "the images or labels of cifar10 in"


@pytest.fixture(scope="module")
def stored_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lab")
    (folder / "lab.py").write_text(LAB)
    tiny_datasets.cifar(folder / "data/cifar10")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FEDSCALE_DATA", str(folder / "data"))
        store(folder, STORE)
    return folder


@pytest.fixture
def batches(stored_folder, tmp_path, monkeypatch, cache, without_ray):
    """Work in a copy of the benchmark's folder, and return the folder of its images."""
    lab = shutil.copytree(stored_folder, tmp_path / "lab")
    monkeypatch.chdir(lab)
    monkeypatch.setenv("FEDSCALE_DATA", str(lab / "data"))
    return lab / "data/cifar10"


def repack(path, change=lambda batch: None):
    batch = pickle.loads(path.read_bytes(), encoding="latin1")
    batch["data"] = batch["data"].copy()
    change(batch)
    path.write_bytes(pickle.dumps(batch, protocol=4))


def change_a_pixel(batch):
    batch["data"][0, 0] ^= 1


def shift_the_labels(batch):
    batch["labels"] = [(label + 1) % 10 for label in batch["labels"]]


@pytest.mark.parametrize("file", ["data_batch_3", "test_batch"])
@pytest.mark.parametrize("change", [change_a_pixel, shift_the_labels])
def test_other_images_are_refused_before_training(batches, file, change):
    repack(batches / file, change)
    status, output = command(f"{SWEEP} --baselines stored")
    assert status == 2 and f"{DIFFERENCE} {batches} differ" in output
    assert not (batches.parents[1] / "results/main").exists()


def test_the_same_images_in_other_files_pair_until_they_change(batches, caplog):
    for path in batches.iterdir():
        repack(path)
    assert command(f"{SWEEP} --baselines stored")[0] == 0
    assert command(SWEEP)[0] == 0
    assert [*baselines.read("results/main").scores] == ["fedavg", "fedprox"]

    repack(batches / "test_batch", change_a_pixel)
    status, output = command(SWEEP.replace("scaffold", "fedavg,fednova"))
    assert status == 0 and DIFFERENCE in caplog.text + output
    assert baselines.read("results/main") is None


def test_results_on_other_images_are_not_kept_beside_new_ones(batches):
    repack(batches / "test_batch", change_a_pixel)
    status, output = command(f"{STORE} --only fedprox")
    assert status == 2 and DIFFERENCE in output and "remove --only" in output


def test_baselines_of_earlier_releases_have_no_hash_and_still_pair(batches):
    benchmark = benchmarks.find("lab.py:OURS")
    unhashed = replace(benchmark._stored(with_runs=True), images_sha256="")
    baselines.write(".", benchmark.file.name, unhashed)
    benchmark.file.write_text(benchmark.file.read_text().replace(',"images_sha256":""', ""))
    repack(batches / "test_batch", change_a_pixel)
    assert command(f"{SWEEP} --baselines stored")[0] == 0
    assert [*baselines.read("results/main").scores] == ["fedavg", "fedprox"]


def test_only_a_command_that_trains_downloads_the_images_to_compare_them(batches, monkeypatch):
    elsewhere = batches.rename(batches.with_name("download"))
    repack(elsewhere / "test_batch", change_a_pixel)
    monkeypatch.setattr(sources, "fetch", lambda name: elsewhere.rename(batches))
    command(f"{SWEEP} --baselines stored --no-train")
    assert not batches.exists()
    status, output = command(f"{SWEEP} --baselines stored")
    assert status == 2 and DIFFERENCE in output


@pytest.mark.parametrize("name", ["fashion", "synthetic"])
def test_bundled_and_generated_data_have_no_hash(name):
    run = preset("fedavg", "offline", {"data.name": name, "backbone.name": "mlp"})
    assert stored_images.sha256(run) == ""


def test_every_shipped_board_states_its_images():
    hashes = {}
    for benchmark in map(benchmarks.find, benchmarks.names()):
        if stored := benchmark._stored():
            hashes.setdefault(benchmark.settings["data.name"], set()).add(stored.images_sha256)
    assert all(len(of_dataset) == 1 and all(of_dataset) for of_dataset in hashes.values())

"""`fedscale data fetch` and `fedscale data check`."""

import hashlib
import shutil
from dataclasses import replace

import pytest

from fedscale.cli import main
from fedscale.data import catalogue
from fedscale.data.builtin import check, download, formats, layouts, sources
from fedscale.sweep.options import run_command
from tests.support import tiny_datasets as tiny
from tests.support.served_files import serve

FMNIST_FOLDER = sources.find("fmnist")  # before the fixture hides it


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "my data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    fmnist = replace(layouts.SOURCES["fmnist"], system=())
    monkeypatch.setitem(layouts.SOURCES, "fmnist", fmnist)
    monkeypatch.setattr(
        sources, "remote", lambda kind: [("x", [serve(tmp_path / "absent", monkeypatch)], "0")]
    )
    return tmp_path / "my data"


@pytest.fixture
def published(monkeypatch):
    """Return a function that registers tiny files as a dataset's official version."""

    def publish(name, sizes, files=None):
        source = replace(layouts.SOURCES[name], published=sizes)
        monkeypatch.setitem(layouts.SOURCES, name, source)
        whole = catalogue._full_domain(name)
        monkeypatch.setitem(catalogue.CATALOGUE, name, (whole,))
        sums = {f.name: hashlib.md5(f.read_bytes()).hexdigest() for f in files or []}
        monkeypatch.setattr(check, "checksums", lambda kind: sums)

    return publish


@pytest.fixture
def fedscale(capsys):
    def run(*words):
        status = run_command(main.cli, ["data", *words])
        captured = capsys.readouterr()
        return status, captured.out.splitlines(), captured.err.splitlines()

    return run


# fetch


def test_fetch_downloads_once_and_prints_the_location(root, fedscale, monkeypatch, tmp_path):
    tiny.svhn(tmp_path / "origin")
    files = sorted((tmp_path / "origin").iterdir())
    listing = [
        (f.name, [serve(f, monkeypatch)], hashlib.md5(f.read_bytes()).hexdigest()) for f in files
    ]
    calls = []
    monkeypatch.setattr(sources, "remote", lambda kind: calls.append(kind) or listing)
    status, out, err = fedscale("fetch", "svhn")
    assert (status, out) == (0, [f"svhn: {root / 'svhn'}"])
    assert [line.split(" (")[0] for line in err] == [f"downloading {f.name}" for f in files]
    assert fedscale("fetch", "svhn", "svhn") == (0, [f"svhn: {root / 'svhn'}"], [])
    assert calls == ["SVHN"]


def test_fetch_reports_each_source_of_a_composite_dataset(root, fedscale):
    tiny.mnist(root / "fmnist")
    status, out, err = fedscale("fetch", "four", "offline")
    assert status == 1
    shipped = [
        f"{d.name}: ships with fedscale and the packages it depends on"
        for d in catalogue.CATALOGUE["offline"]
    ]
    assert out == [f"fmnist: {root / 'fmnist'}", *shipped]
    assert [line.split(" ")[0] for line in err] == ["mnist_m", "cinic10", "mmafedb"]
    assert "download failed" in err[0] and "download failed" in err[1]
    assert f"into {root / 'mmafedb'}, or run `kaggle" in err[2]
    assert fedscale("fetch", "offline") == (0, shipped, [])


def test_fetch_generates_mnist_m_from_local_photographs(root, fedscale):
    tiny.mnist(root / "mnist")
    (root / "photographs").mkdir()
    assert fedscale("fetch", "mnist_m") == (0, [f"mnist_m: {root / 'photographs'}"], [])


@pytest.mark.parametrize("command", ["fetch", "check"])
def test_an_unknown_name_lists_the_allowed_ones(fedscale, command):
    status, out, err = fedscale(command, "offline", "imagenet")
    assert (status, out) == (2, [])
    assert err == [
        "error: NAME=imagenet: there is no built-in dataset with this name; choose from "
        "offline, five, four, fashion, scenes, mnist, "
        "fmnist, cifar10, cifar100, svhn, dtd, shakespeare, femnist, leaf_shakespeare, pacs, "
        "office_home, fed_isic2019, tiny_imagenet, heart, notmnist, mnist_m, cinic10, mmafedb"
    ]
    assert fedscale(command)[0] == 2


def test_checking_an_own_file_refers_to_data_show(fedscale, tmp_path):
    file = tmp_path / "table.csv"
    file.write_text("size,label\n1,a\n")
    status, _, [error] = fedscale("check", str(file))
    assert status == 2
    assert "to check your own files, run `" in error
    assert error.endswith(f"fedscale data show {file}`")  # The program may have a path.


# check


def test_check_passes_for_bundled_datasets(fedscale):
    status, out, err = fedscale("check", "offline")
    assert status == 0 and not err
    assert [line.split(": ok: ")[0] for line in out] == [
        f"offline/{name}" for name in ("fashion", "digits", "digits_m", "glyphs")
    ]
    assert "train 6,000 (28x28, 10 classes of 600), test 1,000" in out[0]
    assert "test 397 (32x32, 10 classes of 34 to 43)" in out[1]


@pytest.mark.parametrize("packed", [True, False])
def test_check_compares_counts_and_checksums_of_the_unpacked_files(
    root, tmp_path, fedscale, published, packed
):
    tiny.mnist(tmp_path / "plain", packed=False)
    tiny.mnist(root / "mnist", packed=packed)
    published("mnist", (20, 20), (tmp_path / "plain").iterdir())
    both = "(28x28, 10 classes of 2)"
    text = f"train 20 {both}, test 20 {both}; MD5 verified, in {root / 'mnist'}"
    assert fedscale("check", "mnist") == (0, [f"mnist: ok: {text}"], [])
    tiny.mnist(root / "mnist", packed=packed, seed=1)
    status, [line], _ = fedscale("check", "mnist")
    assert status == 1
    assert line.startswith("mnist: ") and "ok" not in line
    assert line.count("has the wrong MD5") == 4


def test_check_reports_missing_images(root, fedscale, published):
    tiny.mnist(root / "mnist")
    published("mnist", (21, 20))
    status, [line], _ = fedscale("check", "mnist")
    assert status == 1 and line.startswith("mnist: train lacks 1 of 21 images; holds 20 training")


def test_check_of_folders_counts_every_class(root, fedscale, published):
    tiny.cinic10(root / "cinic10")
    published("cinic10", (30, 30))
    both = "(32x32, 10 classes of 3)"
    text = f"train 30 {both}, test 30 {both}; in {root / 'cinic10'}"
    assert fedscale("check", "cinic10") == (0, [f"cinic10: ok: {text}"], [])
    (root / "cinic10" / "test" / "dog" / "0001.png").unlink()
    status, [line], _ = fedscale("check", "cinic10")
    assert status == 1 and "test lacks 1 of 30 images" in line and "of 2 to 3)" in line
    shutil.rmtree(root / "cinic10" / "test" / "dog")
    status, [line], _ = fedscale("check", "cinic10")
    assert status == 1 and line.startswith("cinic10: missing: put train/<class>/*.png")


def test_check_opens_every_file(root, fedscale):
    tiny.mmafedb(root / "mmafedb")
    assert fedscale("check", "mmafedb")[0] == 0
    (root / "mmafedb" / "test" / "happy" / "0005.jpg").write_bytes(b"\xff\xd8 cut")
    status, [line], _ = fedscale("check", "mmafedb")
    assert status == 1 and "happy/0005.jpg is not a valid image" in line


def test_check_reports_subset_sizes_of_a_composite_dataset(root, fedscale, monkeypatch):
    tiny.mmafedb(root / "mmafedb", per_class=6, rare=2)
    tiny.notmnist(root / "notmnist")
    domains = catalogue._subset("mmafedb", 30, 30), catalogue._subset("notmnist", 200, 20)
    monkeypatch.setitem(catalogue.CATALOGUE, "five", domains)
    status, out, _ = fedscale("check", "five")
    assert status == 1
    assert out[0].startswith("five/mmafedb: ok: train 38 (48x48, 7 classes of 2 to 6), of which a")
    assert "subset has 26 of 28 training images, because there are only 2 of class 1" in out[0]
    assert out[1].startswith("five/notmnist: holds 180 training images; 200 are needed: train 180")
    assert "plus 1 unreadable files" in out[1]


def test_check_downloads_nothing(fedscale, monkeypatch):
    monkeypatch.setattr(sources, "remote", lambda kind: pytest.fail("asked for addresses"))
    status, out, err = fedscale("check", "five", "four", "dtd", "cifar100", "mnist_m")
    assert status == 1 and len(out) == 12 and not err
    assert all(": missing: put " in line for line in out)


@pytest.mark.slow
@pytest.mark.skipif(FMNIST_FOLDER is None, reason="the full Fashion-MNIST is not installed")
def test_known_checksums_are_those_of_the_full_fashion_mnist():
    sums = download.checksums("FashionMNIST")
    assert len(sums) == 4
    for file, digest in sums.items():
        assert hashlib.md5(formats.read_decompressed(FMNIST_FOLDER / file)).hexdigest() == digest

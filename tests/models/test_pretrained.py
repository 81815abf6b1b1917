"""`--scale pretrained`, with a tiny random transformer instead of DINOv2."""

from types import SimpleNamespace

import matplotlib
import numpy as np
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config import scales
from fedscale.config.methods import METHODS, SCALES
from fedscale.data.builtin import download
from fedscale.models.pretrained import hub
from fedscale.models.prompted.fast import FastPrompted
from fedscale.models.prompted.promptless import Promptless
from fedscale.sweep.estimates import downloads
from fedscale.sweep.options import run_command
from tests.data.test_download import Server
from tests.models.test_hub import KNOWN, cache, drawn  # noqa: F401
from tests.support import tiny_datasets as tiny
from tests.support.tiny_run import assert_order_is_irrelevant

SMALL = {"data.train_size": 60, "data.test_size": 10, "data.clients": 4, "graph.degree": 2}
SWEEP = ["sweep", "afl", "--scale", "pretrained", "--dry-run"]


@pytest.fixture
def downloaded(cache, tmp_path, monkeypatch):  # noqa: F811
    """Put tiny substitutes for the model and dataset into the download caches."""
    reference = KNOWN["dinov2"]
    name = cache("facebook/dinov2-small", reference["config"], drawn(reference["shapes"]))
    assert SCALES["prompts"]["pretrained"]["backbone.name"] == name
    monkeypatch.setenv("FEDSCALE_DATA", str(tmp_path / "data"))
    tiny.cifar(tmp_path / "data/cifar10")


def test_presets_use_the_pretrained_model(downloaded):
    for method in METHODS:
        if "pretrained" in scales(method):
            run = fs.preset(method, "pretrained")
            assert run.backbone.display_name == "hf:facebook/dinov2-small" and run.backbone.sha256
            assert run.data.name == "cifar10" and run.prompts
            overridden = fs.preset(method, "pretrained", **{"backbone.name": "skills"})
            assert overridden.backbone.display_name == "skills"
        else:
            with pytest.raises(fs.ConfigError, match=f"pretrained: {method} trains a full model"):
                fs.preset(method, "pretrained")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["dfrost", "fedopal", "afl"])
def test_runs_complete(downloaded, method):
    small = {k: v for k, v in SMALL.items() if method == "dfrost" or k != "graph.degree"}
    run = fs.run(fs.preset(method, "pretrained", rounds=1, **small), workers=0)
    assert run.summary["status"] == "completed" and not run.summary["warnings"]


@pytest.mark.slow
@pytest.mark.parametrize("start", ["patches", "noise"])
def test_results_do_not_depend_on_the_workers_previous_run(downloaded, start):
    small = {k: v for k, v in SMALL.items() if k != "graph.degree"}
    afl = fs.preset("afl", "pretrained", **small)
    fedopal = fs.preset("fedopal", "pretrained", **small, **{"prompts.start": start})
    assert_order_is_irrelevant(afl, fedopal)


def test_features_are_computed_once_without_prompts(downloaded, monkeypatch):
    backbone = fs.preset("afl", "pretrained").backbone
    model = FastPrompted(backbone.module(backbone.arrays()), backbone.spec)
    images = np.random.default_rng(0).integers(0, 256, (5, 32, 32, 3), dtype=np.uint8)
    caching = Promptless(model)
    features = caching.features(caching.tokens(images))
    np.testing.assert_allclose(features, model.features(model.tokens(images)), atol=1e-5)
    monkeypatch.setattr(model, "features", None)
    assert np.array_equal(caching.features(caching.tokens(images[::-1].copy())), features.flip(0))


def test_dry_run_lists_downloads_without_starting_them(downloaded, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FEDSCALE_DATA", "")
    # Matplotlib would otherwise write its font cache to the folder that must not be created.
    monkeypatch.setenv("MPLCONFIGDIR", matplotlib.get_cachedir())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "none"))
    (tmp_path / "file").write_bytes(bytes(2_000_000))
    server = Server(tmp_path)
    monkeypatch.setattr(download, "remote", lambda kind: [("file", [server.address + "file"], "")])
    uncached = {
        hub.cached_path.__name__: lambda *_: None,
        hub.download_size.__name__: lambda *_: 88_000_000,
    }
    monkeypatch.setattr(downloads, "hub", SimpleNamespace(**uncached))
    assert run_command(cli, [*SWEEP, "--results", str(tmp_path / "results")]) == 0
    lines = capsys.readouterr().out
    assert f"cifar10: 2.0 MB will be downloaded to {tmp_path / 'none/fedscale'}" in lines
    assert "facebook/dinov2-small: 88.0 MB will be downloaded" in lines
    assert (
        "estimated duration: " in lines and not server.requests and not (tmp_path / "none").exists()
    )

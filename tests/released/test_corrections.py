"""Each correction applies to the runs that it may affect, and spares ordinary ones."""

import json
from pathlib import Path

import pytest
from torch import nn

import fedscale as fs
from fedscale.config.methods import METHODS
from fedscale.store.migrations.corrections import CORRECTIONS, LAST_RELEASE
from fedscale.store.migrations.stored_run import StoredRun, releases
from fedscale.store.searches import baselines
from tests.support.corrections import faults


class LocalNorm(fs.Merge):
    def not_sent(self, step):
        return ("bn",)


class OwnTraining(fs.Local):
    def train(self, clients):
        return clients.fit().params


class OwnRobustRule(fs.RobustMerge):
    def aggregate(self, updates, senders):
        return updates[0]


class Mine(fs.Algorithm):
    def client_update(self, client, message):
        return super().client_update(client, message)


def model(shape, classes):
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(classes))


def error(labels, predicted):
    return abs(labels - predicted).mean()


LORA = {"backbone": model, "backbone.train": "lora", "backbone.rank": 4}
RESNET = {"backbone.name": "timm:resnet18", "backbone.weights": "random"}
VIT = {"backbone.name": "timm:vit_tiny_patch16_224", "backbone.weights": "random"}
UNSEEN = {"data.unseen_clients": 2, "data.local_test": 0.25}
BATCH_NORM = {"backbone.name": "mlp", "backbone.batch_norm": True}
BUCKETS = {"merge": OwnRobustRule(bucket_size=2), "data.clients": 12}
DENSE_GRAPH = {"graph.name": "erdos_renyi", "graph.probability": 0.99}
SAMPLED = {"regime.participation": 0.5}


def test_the_list_is_closed():
    assert len(CORRECTIONS) == 62, "give a corrected component a `correction` instead"
    assert max(each.release for each in CORRECTIONS) == LAST_RELEASE == (0, 14)


@pytest.mark.slow_except("4-fedavg-*")
@pytest.mark.parametrize(
    ("minor", "method", "settings", "harmless", "fault"),
    [
        (4, "fedavg", {"backbone": model}, RESNET, "dropout"),
        (4, "ditto", RESNET, {}, "personalized BatchNorm"),
        (4, "fedopal", VIT, {}, "ignore the prompts"),
        (4, "fedavg", {"metric": error}, {"metric": "sklearn.metrics:accuracy_score"}, "metric"),
        (5, "fedavg", {"merge": LocalNorm()}, {}, "not_sent"),
        (5, "fedavg", {"local": OwnTraining(), "privacy.noise": 1}, {"privacy.noise": 1}, "eps"),
        (5, "fedavg", LORA | {"local.name": "hetlora", "devices": "uniform"}, LORA, "download"),
        (5, "fedavg", {"backbone": model, "devices": "uniform"}, {"devices": "uniform"}, "operat"),
        (5, "fedavg", LORA | {"lora.target_modules": ".*"}, LORA, "target_modules"),
        (5, "dpsgd", {"devices": "lognormal"}, {"devices": "uniform"}, "slow link"),
        (5, "sgp", {}, None, "push-sum"),
        (5, "adpsgd", {}, None, "bandwidth"),
        (6, "fedavg", {"backbone": model}, {"backbone.name": "mlp"}, "hooks"),
        (6, "fedavg", {"algorithm": Mine()}, {}, "parameter groups"),
        (6, "local_only", UNSEEN, {}, "unseen clients"),
        (6, "lg_fedavg", {}, None, "private layers"),
        (6, "cfl", SAMPLED, {"regime.participation": 1}, "missed rounds"),
        (6, "fedproto", SAMPLED, {"regime.participation": 1}, "missed rounds"),
        (7, "fedavg", {"backbone.name": "resnet20", "backbone.width": 8}, {}, "convolution"),
        (9, "fedavg", BATCH_NORM, {"backbone.name": "mlp"}, "last batch"),
        (9, "fedavg", RESNET, VIT, "last batch"),
        (10, "fedavg", {"algorithm": Mine()}, {}, "Opacus"),
        (12, "fedavg", LORA, {"backbone": model}, "classifiers"),
        (13, "dfrost", {"merge.name": "barycenter", "merge.epsilon": 1}, {}, "Sinkhorn"),
        (14, "dpsgd", BUCKETS | {"graph": "complete"}, BUCKETS | {"graph": "ring"}, "buckets"),
        (14, "dpsgd", BUCKETS | DENSE_GRAPH, BUCKETS, "buckets"),
    ],
)
def test_a_correction_applies_to_older_runs_with_its_settings(
    minor, method, settings, harmless, fault
):
    run = fs.preset(method, **settings)
    assert fault in faults(run, f"0.{minor - 1}.0")
    assert fault not in faults(run, f"0.{minor}.0")
    assert not faults(run, "0.14.0")
    if harmless is not None:
        assert fault not in faults(fs.preset(method, **harmless), f"0.{minor - 1}.0")


@pytest.mark.slow
def test_the_presets_count_from_the_sixth_release_on():
    sizes = [100] * 1000  # No last batch has a single sample.
    assert [name for name in METHODS if faults(fs.preset(name), "0.6.0", sizes=sizes)] == []


def test_the_shipped_leaderboards_count():
    paths = list(Path(fs.__file__).parent.rglob("*.baselines.jsonl"))
    assert paths
    for path in paths:
        assert not baselines.invalidated_runs(baselines.read(path.parent, path.name)), path.name


@pytest.mark.parametrize(
    ("method", "settings", "release"),
    [
        ("pfpt", {}, "0.1.0"),
        ("fedmd", {}, "0.5.0"),
        ("coboosting", {}, "0.13.0"),
        ("dpsgd", {"merge": "krum", "graph": "complete", "data.clients": 3}, "0.13.0"),
    ],
)
def test_a_run_that_lacks_the_label_of_a_correction_is_affected(method, settings, release):
    run = fs.preset(method, **settings)
    unlabelled = {key: "" for key in run.flat() if key.endswith(".code")}
    assert faults(run, release, **unlabelled) and not faults(run, release)


@pytest.mark.parametrize(
    ("name", "is_affected"),
    [
        ("timm:resnet18", False),
        ("hf:google/vit-base-patch16-224", False),
        ("timm:deit_tiny_distilled_patch16_224", True),
        ("timm:levit_128", True),
        ("hf:someone/unknown", True),
    ],
)
def test_only_the_heads_of_plain_models_were_read_correctly(name, is_affected):
    run = fs.preset("fedavg", **RESNET, **{"backbone.train": "head"})
    assert ("head" in faults(run, "0.11.0", **{"backbone.name": name})) == is_affected


@pytest.mark.parametrize(
    ("sizes", "is_affected"),
    [([20, 22, 40], False), ([20, 21, 40], True), ([20, 1, 40], True), ([20, 22], True)],
)
def test_the_clients_sizes_show_a_last_batch_of_one(sizes, is_affected):
    run = fs.preset("fedavg", **BATCH_NORM, **{"data.clients": 3, "local.batch_size": 20})
    assert bool(faults(run, "0.8.0", sizes=sizes)) == is_affected


@pytest.mark.parametrize(
    ("source", "is_affected"),
    [
        ("from torch import nn\nnet = nn.Linear(1, 1)", False),
        ("from torch import nn\nnet = nn.BatchNorm1d(1)", True),
        ("import torchvision\nnet = torchvision.models.resnet18()", True),
        ("import torch\nnet = torch.hub.load('a', 'b')", True),
        ("", True),
    ],
)
def test_a_model_is_spared_only_if_its_source_shows_all_layers(source, is_affected):
    run = fs.preset("fedavg", backbone=model)
    assert bool(faults(run, "0.8.0", source=source)) == is_affected


def test_only_runs_that_continued_a_shorter_one_have_its_evaluation():
    run = fs.preset("fedavg", eval_every=5)
    assert "shorter run" in faults(run, "0.4.0", warnings="rounds 1 to 1 are those of fedavg-s0-0")
    assert not faults(run, "0.4.0")


@pytest.mark.parametrize(("metric", "is_affected"), [("f1_score", True), ("recall_score", False)])
def test_sites_were_omitted_only_for_metrics_that_predictions_leave_undefined(metric, is_affected):
    warning = f"{metric} is undefined on some clients' own samples"
    assert bool(faults(fs.preset("fedavg"), "0.10.0", warnings=warning)) == is_affected


def test_a_device_file_is_suspect_only_with_the_settings_of_its_bugs(tmp_path):
    path = tmp_path / "devices.csv"
    path.write_text("speed,bandwidth\n" + "1,10\n" * 20)
    seen = fs.preset("fedavg", **{"devices.name": "csv", "devices.file": str(path)})
    assert "misread a device file" in faults(seen, "0.4.0")
    assert "wrong rows" in faults(seen.replace(UNSEEN), "0.6.0")
    assert not faults(seen, "0.6.0")


@pytest.mark.parametrize(
    ("version", "warnings", "first"),
    [
        ("0.4.0", "", (0, 4)),
        ("not installed", "", ()),
        ("0.10.0", "", (0, 10)),
        ("0.5.0", "started with other versions: fedscale-sweeps 0.4.0, torch 2.3.0", (0, 4)),
        ("0.5.0", "started with other versions: numpy 0.1.0", (0, 5)),
    ],
)
def test_a_resumed_run_belongs_to_the_release_that_started_it(version, warnings, first):
    assert releases(json.dumps({"fedscale-sweeps": version}), warnings)[0] == first


@pytest.mark.parametrize(
    ("last", "earlier", "expected"),
    [
        ("0.10.0", [], {"3.14.8"}),
        ("0.15.0", [], set()),
        ("0.15.0", ["fedscale-sweeps 0.9.0, python 3.11.7"], {"3.11.7"}),
        ("0.15.0", ["fedscale-sweeps 0.9.0"], {"3.14.8"}),
        (
            "0.15.0",
            ["fedscale-sweeps 0.9.0, python 3.11.7", "fedscale-sweeps 0.10.0"],
            {"3.11.7", "3.14.8"},
        ),
    ],
)
def test_a_resumed_run_knows_the_pythons_of_its_older_releases(last, earlier, expected):
    versions = json.dumps({"fedscale-sweeps": last, "python": "3.14.8"})
    warnings = "\n".join(f"started with other versions: {changed}" for changed in earlier)
    run = StoredRun({"versions": versions, "warnings": warnings}, None, None)
    assert run.pythons_before((0, 11)) == expected

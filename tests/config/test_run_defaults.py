"""Some defaults depend on the rest of a run, and leave all other runs and their IDs alone."""

import pytest
import torchvision
from torch import nn

import fedscale as fs
from fedscale.config.recorded import from_json
from fedscale.papers.declaration import FROZEN_ROW
from fedscale.papers.fedopal import HEADLINE, OURS, PAPER
from fedscale.papers.report.experiments import Experiments

ALL = {"regime.participation": 1}
STOPS = {"early_stopping.patience": 2}
COSINE = {"local.lr_schedule": "cosine"}
CLIPS = {"merge.name": "centered_clip"}
PAPER_SCALE = {"scale": "paper"}
FORMER = {
    "algorithm.restart_lr": False,
    "algorithm.refit_before_eval": False,
    "algorithm.own_best_round": False,
    "early_stopping.tie_break": "earliest",
    "local.drop_tiny_batch": False,
    "merge.tau": 0.1,
    "prompts.start": "noise",
}
CASES = [
    # The method, the setting, a run with the former value, the change, and the value after it
    ("fedavg_ft", "algorithm.restart_lr", {}, COSINE, True),
    ("fedbabu", "algorithm.restart_lr", {}, {"local.decay": 0.9}, True),
    ("fedavg_ft", "algorithm.restart_lr", COSINE | {"algorithm.finetune_lr": 0.1}, {}, False),
    ("fedrep", "algorithm.refit_before_eval", ALL, {"regime.participation": 0.5}, True),
    ("pfedme", "algorithm.refit_before_eval", ALL, {"regime.participation": 0.5}, True),
    ("local_only", "algorithm.own_best_round", {}, STOPS, True),
    (
        "fedavg",
        "early_stopping.tie_break",
        STOPS | {"early_stopping.monitor": "loss"},
        {"early_stopping.monitor": "score"},
        "loss",
    ),
    ("fedavg", "local.drop_tiny_batch", {}, {"backbone.name": "resnet20"}, True),
    ("fedbn", "local.drop_tiny_batch", {"local.drop_last": True}, {"local.drop_last": False}, True),
    ("fedbn", "local.drop_tiny_batch", {"local.batch_size": 2}, {"local.batch_size": 3}, True),
    ("fedavg", "merge.tau", CLIPS, {}, 0.1),
    ("dpsgd", "merge.tau", {"regime.name": "server"} | CLIPS, {"regime.name": "gossip"}, 0),
    ("fedadam", "local.drop_tiny_batch", {"backbone.name": "mlp"}, {}, False),
    (
        "fedopal",
        "prompts.start",
        PAPER_SCALE | {"backbone.name": "deit_b16"},
        {"backbone.name": "clip_b16"},
        "patches",
    ),
    ("fedavg_oneshot", "prompts.start", PAPER_SCALE, {}, "noise"),
    ("afl", "prompts.start", PAPER_SCALE, {}, "noise"),
]


@pytest.mark.parametrize(("method", "key", "settings", "change", "value"), CASES)
def test_a_default_follows_the_run_unless_it_is_stated(method, key, settings, change, value):
    former = {key: FORMER[key]}
    before = fs.preset(method, **settings)
    assert before.flat()[key] == FORMER[key]
    after = before.replace(change)
    assert after.flat()[key] == value
    assert fs.preset(method, **settings | change).flat()[key] == value

    stated = fs.preset(method, **settings | former).replace(change)
    assert stated.flat()[key] == FORMER[key]
    assert (stated.run_id == after.run_id) == (value == FORMER[key])
    for run in (stated, after):
        assert from_json(run.json_text()).run_id == run.run_id


def test_a_default_is_withdrawn_with_its_cause():
    scheduled = fs.preset("fedavg_ft", **COSINE)
    assert scheduled.replace({"local.lr_schedule": "constant"}) == fs.preset("fedavg_ft")


def test_a_subclass_keeps_its_own_default_and_its_own_use_of_a_setting():
    class Stale(fs.Algorithm.class_for("fedrep")):
        refit_before_eval: bool = False

    class Scaled(type(fs.preset("fedavg", **CLIPS).merge)):
        def aggregate(self, updates, senders):
            return self.tau * updates.mean(0)

    assert not fs.preset(Stale).algorithm.refit_before_eval
    assert fs.preset("dpsgd", merge=Scaled()).merge.tau == 0.1


def plain(num_classes):
    """A model without BatchNorm."""
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(8), nn.LayerNorm(8), nn.Linear(8, num_classes))


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(*(nn.BatchNorm1d(8) for _ in range(2)))


def nested(num_classes):
    return nn.Sequential(plain(8), Block(), nn.Linear(8, num_classes))


def by_argument(num_classes):
    return nn.Sequential(plain(8), getattr(nn, f"BatchNorm{1}d")(8), nn.Linear(8, num_classes))


def from_library(num_classes):
    return torchvision.models.resnet18(num_classes=num_classes)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"backbone": plain}, False),
        ({"backbone": nested}, True),
        ({"backbone": nested, "backbone.train": "head"}, False),
        ({"backbone": by_argument}, True),
        ({"backbone": from_library}, True),
        ({"backbone": torchvision.models.resnet18}, True),
        ({"backbone": nn.Sequential(nn.Linear(8, 8))}, False),
        ({"backbone": nn.Sequential(nn.Linear(8, 8), Block())}, True),
        ({"backbone.name": "resnet18", "backbone.norm": "group"}, False),
        ({"backbone.name": "timm:resnet10t", "backbone.weights": "random"}, True),
        ({"backbone.name": "timm:vit_tiny_patch16_224", "backbone.weights": "random"}, False),
    ],
)
def test_only_a_model_that_may_train_batch_norm_drops_tiny_batches(settings, expected):
    assert fs.preset("fedavg", **settings).local.drop_tiny_batch == expected


@pytest.mark.slow
def test_reproduce_starts_only_fedopal_from_patches():
    for run, _ in Experiments(PAPER, seeds=(0,)).runs(PAPER.items).values():
        if run.backbone.display_name == "clip_b16":
            assert (run.prompts.start == "patches") == (run.method == "fedopal")


@pytest.mark.parametrize(
    ("row", "run_id"), [(OURS, "fedopal-s0-7356895e92f4"), (FROZEN_ROW, "fedopal-s0-47127801c312")]
)
def test_an_override_finds_the_runs_of_release_0_9(row, run_id):
    experiments = Experiments(PAPER, seeds=(0,), overrides={"prompts.start": "noise"})
    assert experiments.cell(PAPER.items[0], (row, *HEADLINE)).run_ids[0] == run_id

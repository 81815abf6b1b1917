"""The prompt settings that harm FedOPAL on CLIP are announced, and do not judge the paper."""

from unittest.mock import patch

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.heads import prompt_drift
from fedscale.papers.declaration import FROZEN_ROW
from fedscale.papers.fedopal import HEADLINE, OURS, PAPER
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.reproduce.training import Reproduction
from fedscale.sweep.planning.plan import Plan
from tests.support.tiny_run import config

REMEDY = "use prompts.start=patches"
ONE_CELL = "reproduce fedopal table2 --rows FedOPAL --columns CIFAR-100,alpha=0.01"


@pytest.mark.parametrize(
    ("method", "settings", "count"),
    [
        ("fedopal", {}, 1),
        ("fedopal_gossip", {}, 1),
        ("fedopal", {"local.prompt_lr": 1e-4}, 1),
        ("fedopal", {"local.prompt_lr": 1e-20}, 0),
        ("fedopal", {"prompts.start": "patches"}, 0),
        ("fedopal", {"data.clients": 1}, 0),
        ("fedopal", {"backbone.name": "skills"}, 0),
        ("fedopal_restat", {}, 0),
        ("fedavg_oneshot", {}, 0),
        ("afl", {}, 0),
    ],
)
def test_only_harmful_settings_have_a_warning(method, settings, count):
    assert len(prompt_drift.drift_warnings(fs.preset(method, "paper", **settings))) == count


@pytest.mark.slow
def test_a_run_reports_the_warning(monkeypatch, caplog):
    run = config("fedopal", **{"local.prompt_lr": 0.001})
    monkeypatch.setattr(prompt_drift, "_MEASURED_BACKBONES", [run.backbone.display_name])
    fs.run(run)
    assert REMEDY in caplog.text


@pytest.mark.slow_except("sweep fedopal local.mu=0.1,1-1")
@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("sweep fedopal local.mu=0.1,1", 1),
        ("sweep fedopal local.mu=0.1..1 --search optuna", 1),
        ("sweep fedopal_mu", 0),
        (f"{ONE_CELL} prompts.start=noise", 1),
        (ONE_CELL, 0),
    ],
)
def test_a_command_warns_once_before_training(command, count, monkeypatch, tmp_path):
    monkeypatch.setattr(Reproduction, "_refusal", lambda *_: "")
    monkeypatch.setattr(Reproduction, "_download", lambda *_: set())
    options = f"--scale paper --seeds 0 --address local --results {tmp_path}"
    stop = patch.object(Plan, "_for_this_attempt", autospec=True, side_effect=InterruptedError)
    with stop as stopped, pytest.raises(InterruptedError):
        cli.main(f"{command} {options}".split(), standalone_mode=False)
    (plan,) = stopped.call_args.args
    assert sum(REMEDY in note for note in plan.notes) == count
    assert len({run.prompts.start for run in plan.every}) == 1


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

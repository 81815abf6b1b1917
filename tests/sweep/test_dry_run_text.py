"""`--dry-run` fits on one screen, and shows only settings that the runs really have."""

import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.sweep import Request
from fedscale.sweep.estimates import settings_text
from fedscale.sweep.options import run_command
from fedscale.sweep.planning.plan import Plan

SCREEN = 30


def lines_of(methods, **options):
    plan = Plan.make(fs.Sweep(methods, **options), Request(address="local", seeds=(0, 1)))
    return list(settings_text.describe(plan))


def test_only_changed_settings_are_listed():
    defaults = fs.preset("fedavg")
    fixed = {"rounds": 5, "local.lr": defaults.local.lr, "graph.name": "complete"}
    experiment, _, *settings = lines_of(
        ["fedavg", "dpsgd"], grid={"data.clients": [4, 8]}, overrides=fixed
    )
    assert experiment.startswith("fedavg, dpsgd: data.name=fashion") and "clients" not in experiment
    assert settings == [
        "  rounds = 5",
        "  graph.name = complete  (dpsgd)",
        "  data.clients = 4, 8  (swept)",
        "  seed = 0, 1  (each run once)",
    ]


def test_the_value_of_one_method_or_case_is_not_shown_as_that_of_all():
    assert not any("train_size" in line for line in lines_of(["dfrost", "fedavg"]))
    cases = {"small": {"data.train_size": 500}, "usual": {}}
    lines = [line for line in lines_of("fedavg", cases=cases) if "train_size" in line]
    assert lines == ["  case 'small': data.train_size=500"]


def test_a_fixed_value_is_shown_although_a_case_replaces_it():
    cases = {"slow": {"local.lr": 0.01}, "usual": {}}
    lines = lines_of("fedavg", cases=cases, overrides={"local.lr": 0.3})
    assert "  local.lr = 0.3" in lines and "  case 'slow': local.lr=0.01" in lines


def test_a_component_shows_its_stated_settings():
    lines = lines_of("fedavg", overrides={"merge": {"name": "trimmed_mean", "fraction": 0.3}})
    assert lines[2:4] == ["  merge.name = trimmed_mean", "  merge.fraction = 0.3"]


@pytest.mark.parametrize(
    "words", ["fedavg,scaffold,fedadam data.alpha=0.1,0.3,1,10 --tune 12", "joint"]
)
def test_a_dry_run_fits_on_one_screen(words, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("fedscale.sweep.estimates.duration.BUDGET", 0)
    options = ["--dry-run", "--address", "local", "--results", str(tmp_path)]
    assert run_command(cli, ["sweep", *words.split(), *options]) == 0
    output = capsys.readouterr().out
    assert len(output.splitlines()) <= SCREEN, output
    assert "not comparable" not in output

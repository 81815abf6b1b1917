"""Pasted command-line arguments are parsed as intended, or rejected with a hint."""

import re

import pytest

from fedscale.cli.main import cli
from fedscale.config import ConfigError, parse_overrides, preset
from fedscale.config.overrides import normalize_flag
from fedscale.config.presets import check_method
from fedscale.sweep.options import BAD_INPUT, Seeds, run_command
from fedscale.sweep.parse import parse_sweep
from fedscale.sweep.planning.plan import Plan

LIST = {"local.lr": "0.1,0.2"}


@pytest.mark.parametrize(
    "words, settings",
    [
        (["local.lr=0.1,", "0.2"], LIST),
        (["local.lr=0.1, 0.2"], LIST),
        (["local.lr=[0.1,0.2]"], LIST),
        (["local.lr=[0.1", "0.2]"], LIST),
        (["local.lr=(0.1,", "0.2)"], LIST),
        (["local.lr='0.1','0.2'"], LIST),
        (['local.lr="0.1,0.2"'], LIST),
        (["“local.lr=0.1，0.2”"], LIST),
        (["local.lr", "=", "0.1,0.2"], LIST),
        (["local.lr", "=0.1,0.2"], LIST),
        (["local.lr =\t0.1,0.2 "], LIST),
        (["local.lr=1e−3"], {"local.lr": "1e-3"}),
        (["rounds=1e1", "local.lr=", "0.1"], {"rounds": "10", "local.lr": "0.1"}),
        (["local.lr=[0.1 0.2]"], LIST),
        (["rounds=5 10"], {"rounds": "5 10"}),  # not 510
        (["merge.name=[“ot”, ‘mean’]"], {"merge.name": "ot,mean"}),
        (["merge.name=my–own.py:X"], {"merge.name": "my–own.py:X"}),
    ],
)
def test_pasted_settings_are_normalized(words, settings):
    assert parse_overrides(words) == settings


@pytest.mark.parametrize(
    "word, advice",
    [
        ("lr=0.1", "use local.lr=0.1"),
        ("data=photos", "use data.name=photos"),
        ("backbone=net.py:make", "use backbone.name=net.py:make"),
        ("seeds=0,1,2", "use --seeds 0,1,2"),
        ("Local.LR=0.1", "did you mean local.lr?"),
        ("local.lr:0.1", "use local.lr=0.1"),
        ("dpsgd", "as in fedavg,dpsgd"),
        ("1", "as in --seeds 0,1,2"),
        ("mine.yaml", "configuration files are not supported"),
    ],
)
def test_malformed_settings_get_a_hint(word, advice):
    with pytest.raises(ConfigError) as error:
        parse_overrides([word])
    assert advice in str(error.value)


def test_existing_paths_are_taken_literally(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("“new”, and old", "[1]", "a–b"):
        (tmp_path / name).mkdir()
        sweep, fixed = parse_sweep("fedavg", [f"data.name={name}"])
        assert not sweep.axes and parse_overrides(fixed) == {"data.name": name}


def test_misspelled_method_names_get_a_suggestion():
    assert parse_sweep("fedavg,", ["dpsgd", "rounds=2"])[0].methods == ("fedavg", "dpsgd")
    assert parse_sweep("fedavg, dpsgd", [])[0].methods == ("fedavg", "dpsgd")
    for name, hint in {"D-FROST": "did you mean dfrost", "a,b": "fedscale sweep a,b"}.items():
        with pytest.raises(ConfigError, match=hint):
            check_method(name)


def test_typographic_dashes_in_flags_are_accepted():
    assert [normalize_flag(word) for word in ("—dry-run", "–seeds", "––seeds", "–-fresh")] == [
        "--dry-run",
        "--seeds",
        "--seeds",
        "--fresh",
    ]
    assert [normalize_flag(word) for word in ("--seeds", "-h", "a—b")] == ["--seeds", "-h", "a—b"]


@pytest.mark.parametrize(
    "typed, seeds",
    [
        ("5", (5,)),
        ("0-4", (0, 1, 2, 3, 4)),
        ("0..4", (0, 1, 2, 3, 4)),
        ("0–2, 7", (0, 1, 2, 7)),
        ("[0 1]", (0, 1)),
    ],
)
def test_seeds_are_a_list_or_a_range(typed, seeds):
    assert Seeds().convert(typed, None, None) == seeds


@pytest.mark.parametrize("typed", ["", "0,", "4-0", "0-", "-1", "0 1", "0-2,2", "0-99999", "1.5"])
def test_other_seeds_are_refused(typed):
    with pytest.raises(ConfigError, match=r"^seeds="):
        Seeds().convert(typed, None, None)


def test_a_seed_that_looks_like_a_count_gets_a_note(tmp_path):
    def notes(typed):
        sweep, fixed = parse_sweep("fedavg", [])
        flags = {"scale": "offline", "search": "grid", "num_samples": None, "address": "local"}
        seeds = Seeds().convert(typed, None, None)
        request = sweep.request(fixed, seeds=seeds, results=str(tmp_path), **flags)
        return Plan.make(sweep, request).notes

    assert notes("5") == ("--seeds 5 runs only seed 5; for 5 seeds use --seeds 0-4",)
    assert notes("1") == notes("42") == notes("5-6") == ()


@pytest.mark.parametrize(
    "word, command",
    [
        ("local.lr=0.1,0.2", "fedscale sweep fedavg local.lr=0.1,0.2"),
        ("seed=0,1", "fedscale sweep fedavg --seeds 0,1"),
        ("local.lr=0.1..1", "fedscale sweep fedavg local.lr=0.1..1 --search optuna"),
        ("local.lr=0.1,x", ""),
        ("merge.epsilon=1,2", ""),
    ],
)
def test_a_run_with_several_values_suggests_a_sweep(word, command, capsys):
    assert run_command(cli, ["run", "fedavg", word]) == BAD_INPUT
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    # The command starts with a path if the environment is not activated.
    suggested = re.search(rf" values, run (\S*/)?{re.escape(command)}\n$", error)
    assert suggested if command else "sweep" not in error


def test_the_seeds_flag_on_a_run_gets_a_hint(capsys):
    assert run_command(cli, ["run", "fedavg", "--seeds", "0,1"]) == BAD_INPUT
    assert capsys.readouterr().err.endswith(
        "; use seed=0 for a run and --seeds 0,1,2 for a sweep\n"
    )


def test_a_spelled_out_learning_rate_is_pointed_to_its_key():
    with pytest.raises(ConfigError, match=r"did you mean local\.lr\?"):
        preset("fedavg", **{"local.learning_rate": 0.1})

"""A setting whose name marks a secret reaches its component, and nothing else."""

import sys
from pathlib import Path

import pandas as pd
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.core import credentials
from fedscale.sweep.execution.interrupt import build_resume_command
from fedscale.sweep.options import run_command

TOKEN = "made-up-7f3a9c1e55"
SMALL = {"backbone.name": "linear", "data.name": "synthetic", "data.clients": 4, "rounds": 1}
SOURCE = """
import fedscale as fs

class Mine(fs.Algorithm):
    api_token: str = ""
    cls_token: str = "[CLS]"
    fails: bool = False

    def initialize(self, server):
        assert self.api_token.startswith("made-up-")
        if self.fails:
            raise RuntimeError(f"the server rejected {self.api_token}")
"""


@pytest.fixture(autouse=True)
def method(cache, monkeypatch):
    monkeypatch.setattr(credentials, "_known_secrets", set())
    Path("mine.py").write_text(SOURCE)


def config(**settings):
    keys = {f"algorithm.{name}": value for name, value in settings.items()}
    return fs.preset("mine.py:Mine", **SMALL | keys)


def holders(folder):
    def content(path):
        is_table = path.suffix == ".parquet"
        return pd.read_parquet(path).to_csv().encode() if is_table else path.read_bytes()

    paths = (path for path in Path(folder).rglob("*") if path.is_file())
    return [path for path in paths if TOKEN.encode() in content(path)]


@pytest.mark.parametrize(
    "name", ["api_token", "hf_token", "token", "db_password", "client_secret", "apiKey", "api_key"]
)
def test_names_of_secrets(name):
    assert credentials.public_value(name, "abc") == "HIDDEN"
    assert credentials.without_credentials(f"merge.{name}=abc: no") == f"merge.{name}=HIDDEN: no"
    assert credentials.public_value(name, "") == ""


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cls_token", "[CLS]"),
        ("pad_token", "<pad>"),
        ("eos_token", "</s>"),
        ("max_new_tokens", "20"),
        ("use_token", "true"),
        ("tokenizer", "gpt2"),
        ("sort_key", "hospital"),
        ("signature", "svd"),
        ("token_file", "~/token.txt"),
    ],
)
def test_other_settings_are_kept(name, value):
    assert credentials.public_value(name, value) == value
    assert credentials.without_credentials(f"merge.{name}={value}") == f"merge.{name}={value}"


def test_a_secret_is_not_part_of_the_run_id():
    secret = config(api_token=TOKEN)
    assert secret.run_id == config(api_token="other").run_id == config().run_id
    assert secret.run_id != config(api_token=TOKEN, cls_token="<s>").run_id
    assert TOKEN not in f"{secret!r} {secret.flat()} {secret.json_text()}"


def test_the_placeholder_never_becomes_the_secret():
    secret = config(api_token=TOKEN)
    assert secret.replace({"algorithm.api_token": "HIDDEN"}).algorithm.api_token == TOKEN
    with pytest.raises(fs.ConfigError, match="stands for a secret"):
        config(api_token="HIDDEN")


def test_a_run_and_its_model_file_hold_no_secret(caplog):
    secret = config(api_token=TOKEN)
    run = fs.run(secret, results="shared")
    fs.save_model(run, "shared/model.safetensors")
    assert not holders("shared")
    assert "algorithm.api_token: treated as secret" in caplog.text
    for given, expected in (("mine.py:Mine", ""), (secret.algorithm, TOKEN)):
        loaded = fs.load_run("shared/runs", secret.run_id, algorithm=given).config
        assert (loaded.run_id, loaded.algorithm.api_token) == (secret.run_id, expected)


def test_a_model_function_gets_its_secret_and_loads_without_it():
    Path("net.py").write_text(
        "from torch import nn\n\n"
        "def make(num_classes, hf_token=''):\n"
        "    assert hf_token != 'HIDDEN'\n"
        "    return nn.Linear(60, num_classes)\n"
    )
    settings = SMALL | {"backbone.name": "net.py:make", "backbone.hf_token": TOKEN}
    run = fs.run(fs.preset("fedavg", **settings), results="shared")
    fs.save_model(run, "shared/model.safetensors")
    assert not holders("shared")
    assert fs.load_model("shared/model.safetensors", backbone="net.py:make").network is not None


def test_source_with_a_secret_is_not_stored():
    Path("mine.py").write_text(SOURCE.replace('str = ""', f'str = "{TOKEN}"'))
    fs.run(config(), results="shared")
    assert not holders("shared")


@pytest.mark.usefixtures("without_ray")
def test_a_sweep_stores_and_prints_no_secret(monkeypatch, capsys):
    settings = [f"{key}={value}" for key, value in SMALL.items()]
    command = ["sweep", "mine.py:Mine", *settings, f"algorithm.api_token={TOKEN}"]
    command += ["algorithm.fails=false,true", "--seeds", "0", "--workers", "0", "--name", "main"]
    monkeypatch.setattr(sys, "argv", ["fedscale", *command])
    run_command(cli, [*command, "--dry-run"])
    run_command(cli, command)
    assert sorted(fs.load("results/main", "runs")["status"]) == ["completed", "failed"]
    assert not holders("results")
    assert "rejected HIDDEN" in "".join(map(Path.read_text, Path("results").rglob("*.log")))
    assert TOKEN not in "".join([*capsys.readouterr(), build_resume_command(fresh=False)])


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_tuning_stores_no_secret_and_its_winner_takes_a_new_one(capsys):
    settings = [f"{key}={value}" for key, value in SMALL.items()]
    command = ["sweep", "mine.py:Mine", f"algorithm.api_token={TOKEN}", "--seeds", "0"]
    command += ["--workers", "0"]
    assert run_command(cli, [*command, *settings, "--tune", "2", "--name", "main"]) == 0
    assert run_command(cli, [*command, "--from", "results/main", "--name", "next"]) == 0
    assert not holders("results") and TOKEN not in "".join(capsys.readouterr())


def test_a_secret_cannot_be_swept():
    grid = {"algorithm.api_token": (TOKEN, "other")}
    with pytest.raises(fs.ConfigError, match="marks a secret") as error:
        fs.Sweep("mine.py:Mine", grid=grid, overrides=SMALL).run(dry_run=True)
    assert TOKEN not in str(error.value)

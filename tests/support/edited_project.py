"""A user's project whose method is edited between real, tiny sweeps."""

import shlex
import sys
from pathlib import Path
from unittest import mock

from fedscale.cli.main import cli
from fedscale.sweep.options import run_command
from tests.support.inline_tune import without_table

SMALL = {
    "data.name": "synthetic",
    "data.synthetic_samples": 80,
    "backbone.name": "linear",
    "data.clients": 2,
    "regime.participation": 1,
    "rounds": 2,
    "eval_every": 1,
}
SOURCE = """import fedscale as fs
from constants import UNIT


class {name}(fs.Algorithm):
    {field}

    def client_update(self, client, message):
        client.train(client.model, lambda model, x, y: {factor} * UNIT * client.loss(model(x), y))
        return {{"model": client.model.state_dict()}}
"""


def write_method(factor, name="Mine", field="", path="mine.py"):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).with_name("constants.py").write_text("UNIT = 1.0\n")
    Path(path).write_text(SOURCE.format(factor=factor, name=name, field=field))


def fedscale(line):
    """Run `fedscale LINE` in this process, and return its exit status."""
    words = shlex.split(line)
    with mock.patch.object(sys, "argv", ["fedscale", *words]), without_table():
        return run_command(cli, words)


def sweep(line, name="main"):
    settings = [f"{key}={value}" for key, value in SMALL.items() if f" {key}=" not in line]
    return fedscale(f"sweep {line} {' '.join(settings)} --name {name} --workers 0 --address local")

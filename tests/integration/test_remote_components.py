"""A component that a notebook defines runs in a worker process."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import fedscale
from fedscale.cluster import local

KEYS = {
    "data.name": "synthetic",
    "data.synthetic_samples": 200,
    "data.clients": 4,
    "graph.name": "ring",
    "backbone.name": "linear",
    "rounds": 2,
}


@pytest.fixture(scope="module", autouse=True)
def loopback():
    """Keep all test nodes on the loopback interface."""
    with local.loopback_only():
        yield


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.slow
def test_aggregation_rule_defined_in_a_notebook_runs_on_a_worker(folder):
    cells = [
        "import fedscale as fs",
        "class Middle(fs.Merge):\n"
        "    power: float = 1.0\n"
        "    def merge(self, near):\n"
        "        return near.each(lambda v: self.power * v.median(0).values)",
        f"run = fs.preset('dpsgd', merge=Middle(power=0.5), **{KEYS})\n"
        "found = fs.run(run, workers=1, address='local', results='results').summary\n"
        "print(found['status'], run.merge.origin.name, found['run_id'])",
    ]
    book = {
        "nbformat": 4,
        "nbformat_minor": 5,
        "metadata": {"kernelspec": {"name": "python3", "display_name": "Python 3"}},
        "cells": [
            {"cell_type": "code", "id": str(i), "source": text, "metadata": {}, "outputs": [],
             "execution_count": None}
            for i, text in enumerate(cells)
        ],
    }  # fmt: skip
    Path("book.ipynb").write_text(json.dumps(book))
    command = [sys.executable, "-m", "nbconvert", "--to", "notebook", "--execute", "--inplace"]
    done = subprocess.run([*command, "book.ipynb"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    output = json.loads(Path("book.ipynb").read_text())["cells"][-1]["outputs"]
    text = "".join("".join(out.get("text", "")) for out in output)
    Path("same.py").write_text("\n".join(cells[:2]))  # same code, so the same run ID
    run = fedscale.preset("dpsgd", **KEYS, **{"merge.name": "same.py:Middle", "merge.power": 0.5})
    assert f"completed Middle {run.run_id}" in text
    assert fedscale.load("results/runs", "runs")["merge.power"][0] == 0.5

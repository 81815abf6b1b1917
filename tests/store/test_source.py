"""A results folder stores the command and the source, from which a run can be repeated."""

import importlib
import json
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.store.history import invocation
from fedscale.store.history.commands import COMMANDS
from tests.support.edited_project import SMALL, fedscale, sweep, write_method


def train(method="mine.py:Mine", **settings):
    return fs.run(fs.preset(method, **SMALL | settings), results="results").config


def stored_text():
    return "".join(path.read_text() for path in Path("results/runs").glob("_[csv][oe]*/*"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["file", "package"])
def test_a_restored_cell_has_the_same_digits(project, monkeypatch, kind):
    write_method(0.5, path="lab/mine.py")
    if kind == "package":
        Path("lab/__init__.py").write_text("")
        source = Path("lab/mine.py")
        source.write_text(source.read_text().replace("from constants", "from .constants"))
    method = {"file": "lab/mine.py:Mine", "package": "lab.mine:Mine"}[kind]
    assert sweep(f"{method} local.lr=0.1,0.2 rounds=1 --seeds 0-1") == 0
    shutil.move("results", project.parent / "shared")
    monkeypatch.chdir(project.parent)
    shutil.rmtree(project)

    assert fedscale("runs show shared method=Mine local.lr=0.2 --restore copy") == 0
    for name in ("lab", "lab.mine", "lab.constants"):  # as in a new process
        sys.modules.pop(name, None)
    runpy.run_path("copy/rerun_restored.py")
    columns = ["run_id", "round", "accuracy_mean", "loss"]
    original = fs.load("shared/main", where={"local.lr": 0.2})[columns]
    assert len(original) == 2 and original.equals(fs.load("copy/results")[columns])


def test_source_is_stored_once_and_never_run(project, capsys, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "not for sharing")
    Path("unrelated.py").write_text("KEY = 'not for sharing'")
    configs = []
    for factor, seed in ((1, 0), (1, 1), (2, 0)):
        write_method(factor, field="open('imported', 'w').close()")
        configs.append(train(seed=seed))
    Path("imported").unlink()
    assert len([*project.glob("results/runs/_source/*")]) == 3
    assert "not for sharing" not in stored_text() and str(project) not in stored_text()

    old_code = configs[0].code("algorithm")[:8]
    assert fedscale(f"runs show results {old_code} --diff {configs[2].run_id}") == 0
    lines = capsys.readouterr().out.splitlines()
    removed, added = (line for line in lines if line.startswith(("- ", "+ ")))
    assert "1 * UNIT" in removed and "2 * UNIT" in added
    assert fedscale("runs show results method=Mine --source --restore copy") == 0
    assert Path("mine.py").read_text() in capsys.readouterr().out
    fs.compare("results").to_markdown()
    assert not [*project.rglob("imported")]


def test_restoring_writes_only_into_an_empty_folder(project, capsys):
    write_method(1)
    run_id = train().run_id
    assert fedscale(f"runs show results {run_id} --restore .") == 2
    assert "not empty" in capsys.readouterr().err
    (record,) = project.glob("results/runs/_commands/*")
    text = record.read_text()
    for path in ("../outside.py", str(project / "outside.py")):
        record.write_text(text.replace('"constants.py"', json.dumps(path)))
        assert fedscale(f"runs show results {run_id} --restore copy") == 2
        assert not Path("outside.py").exists() and not Path("copy").exists()


@pytest.mark.slow
def test_source_can_be_omitted(project, monkeypatch, capsys):
    monkeypatch.setenv("FEDSCALE_STORE_SOURCE", "0")
    write_method(1)
    assert fedscale(f"runs show results {train().run_id} --source") == 2
    assert "was omitted" in capsys.readouterr().err and "client.train" not in stored_text()


@pytest.mark.slow
def test_an_edit_without_a_reload_is_reported(project, caplog, capsys):
    write_method(1)
    mine = importlib.import_module("mine")
    write_method(22)
    assert fedscale(f"runs show results {train(mine.Mine).run_id}") == 0
    assert "mine.py was edited" in caplog.text and "mine.py was edited" in capsys.readouterr().out
    caplog.clear()
    train(importlib.reload(mine).Mine)
    assert "was edited" not in caplog.text


@pytest.mark.slow
def test_the_commit_is_dirty_unless_it_has_the_source(project):
    def git(*words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        return subprocess.check_output(["git", *identity, *words], text=True).strip()

    def revision():
        train()
        return COMMANDS.read("results/runs")[-1].revision

    write_method(1)
    git("init", "-q")
    assert revision() == ""
    for file, suffix in (("mine.py", "-dirty"), ("constants.py", "")):
        git("add", file)
        git("commit", "-qm", file)
        assert revision() == git("rev-parse", "HEAD") + suffix
    write_method(2)
    assert revision().endswith("-dirty")


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("--results s3://id:se/cret@bucket/x", "--results s3://bucket/x"),
        ("abfs://a/b?sig=abc&x=1", "'abfs://a/b?sig=HIDDEN&x=1'"),
        ("--hf-token abc --api_key=a&b", "--hf-token HIDDEN --api_key=HIDDEN"),
        ("task.max_tokens=5 backbone.name=hf:a/b@main", None),
        ("algorithm.key=head backbone.cls_token=true", None),
    ],
)
def test_commands_are_stored_without_credentials(monkeypatch, typed, stored):
    monkeypatch.setattr(sys, "argv", ["/env/bin/fedscale", *typed.split()])
    assert invocation.command_line() == f"fedscale {stored or typed}"

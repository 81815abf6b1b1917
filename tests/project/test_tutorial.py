"""The tutorial's steps lead to its PDF. The sweeps of steps 3 and 4 are shortened."""

import re
import runpy
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from fedscale.cli import cli
from fedscale.sweep.options import run_command
from tests.project.test_docs import commands

TEXT = (Path(__file__).parents[2] / "docs/guide/tutorial.md").read_text()
STEPS = TEXT.split("\n## ")[1:]
SCORE = r"(\d+\.\d) [±%]"


def run(line, is_short):
    program, *words = shlex.split(line.replace("--tune 6", "--tune 2"))
    if program == "python":
        runpy.run_path(words[0])
    elif program == "fedscale":
        assert not run_command(cli, [*words, *(["rounds=3"] if is_short else [])]), line
    else:
        done = subprocess.run(line, shell=True, stdin=subprocess.DEVNULL, capture_output=True)
        assert done.returncode == 0, done.stdout[-2000:]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs TeX Live; see .ci/run")
def test_the_tutorial_ends_with_a_pdf(cache, without_ray, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "200")
    assert len(STEPS) == 5
    for step in STEPS:
        for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", step, re.S):
            Path(name).write_text(code)
        is_short = step.startswith(("3", "4"))
        for line in commands(step):
            if line.startswith("cd "):
                monkeypatch.chdir(line.removeprefix("cd "))
            else:
                run(line, is_short)
        printed = capsys.readouterr().out
        for shown in re.findall(r"```text\n(.*?)```", step, re.S):
            assert set(re.findall(r"[a-zA-Z.]{4,}", shown.replace("(edge)", ""))) <= set(
                re.findall(r"[a-zA-Z.]{4,}", printed)
            )
            if not is_short:
                scores = [float(text) for text in re.findall(SCORE, shown)]
                last = [float(text) for text in re.findall(SCORE, printed)][-len(scores) :]
                assert last == pytest.approx(scores, abs=1)
    problems = r".*(?:Overfull|undefined|Missing character).*"
    assert not re.findall(problems, Path("main_preview.log").read_text("latin-1"))
    assert Path("main_preview.pdf").stat().st_size

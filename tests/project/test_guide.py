"""The guide's examples run in order, print what it shows, and lead to its PDF."""

import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fedscale.cli.main import cli
from fedscale.sweep.estimates import duration
from fedscale.sweep.options import run_command
from tests.project.test_docs import commands, forget_modules

GUIDE = Path(__file__).parents[2] / "docs/guide"
PAGES = ("first-sweep", "method", "gossip", "data", "pytorch", "compare", "paper", "clusters")
SHORTENED = {
    "--tune 12 --name": "--tune 2 rounds=2 --name",
    "rounds=10 graph": "--seeds 0 rounds=1 graph",
    '"rounds": 6,': '"rounds": 2,',
}
WORD = r"[a-zA-Z][a-zA-Z.]{3,}"
SCORE = r"(\d+\.\d) [±%]"


def shortened(source):
    for text, shorter in SHORTENED.items():
        source = source.replace(text, shorter)
    return source


def run(line):
    program, *words = shlex.split(line)
    if program == "python":
        runpy.run_path(words[0])
    elif program == "fedscale":
        assert not run_command(cli, words), line
    elif program == "pdflatex":
        done = subprocess.run(line, shell=True, stdin=subprocess.DEVNULL, capture_output=True)
        assert done.returncode == 0, done.stdout[-2000:]
    else:
        assert program in ("ray", "sbatch")  # tests/integration/ covers these.


def check_output(shown, printed, is_shortened):
    shown = re.sub(r"(?<=estimated duration):.*", "", shown)  # It depends on the machine.
    assert {*re.findall(WORD, shown)} <= {*re.findall(WORD, printed)}
    if is_shortened:
        return
    rows = [row for row in shown.splitlines() if re.search(SCORE, row)]
    printed_rows = [row for row in printed.splitlines() if re.search(SCORE, row)]
    for row, printed_row in zip(reversed(rows), reversed(printed_rows), strict=False):
        score, printed_score = (float(re.search(SCORE, text)[1]) for text in (row, printed_row))
        assert printed_score == pytest.approx(score, abs=1), row


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs TeX Live; see .ci/run")
def test_the_guide_ends_with_a_pdf(cache, without_ray, monkeypatch, capsys, tmp_path):
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(duration, "BUDGET", 40.0)  # The last page shows a timed dry run.
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    monkeypatch.syspath_prepend(tmp_path)  # `python SCRIPT` finds the modules beside the script.
    assert {path.stem for path in GUIDE.glob("*.md")} == {"installation", *PAGES}
    for page in PAGES:
        monkeypatch.chdir(tmp_path)
        for section in (GUIDE / f"{page}.md").read_text().split("\n## "):
            for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", section, re.S):
                Path(name).write_text(shortened(code))
            for line in commands(section):
                if line.startswith("cd "):
                    monkeypatch.chdir(line.removeprefix("cd "))
                else:
                    run(shortened(line))
            printed = capsys.readouterr().out
            for shown in re.findall(r"```text\n(.*?)```", section, re.S):
                check_output(shown, printed, is_shortened=any(map(section.count, SHORTENED)))
        forget_modules(tmp_path)
    problems = r".*(?:Overfull|undefined|Missing character).*"
    assert not re.findall(problems, Path("results/paper/main_preview.log").read_text("latin-1"))
    assert Path("results/paper/main_preview.pdf").stat().st_size

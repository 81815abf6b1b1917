"""A user's text in a LaTeX export either compiles with pdflatex or causes a warning."""

import shutil
import subprocess

import pytest

import fedscale as fs
from fedscale.report.escaping import latex_text
from fedscale.report.figures import legends
from fedscale.report.options import DEFAULTS
from fedscale.report.saving import save_text_table
from fedscale.report.table import latex, markup
from fedscale.report.table.model import TextTable
from tests.report.test_export import write


def warning(source, capsys):
    latex.warn_of_problems("table", [source])
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "source"),
    [
        ("\u03f5=1, \u2113\u2082", r"$\epsilon$=1, $\ell$\textsubscript{2}"),
        ("e\ufb03cient\u2009\U0001d6fc\u200b", r"efficient $\alpha$"),
        ("Mu\u0308ller\x1b$5", "Müller \\$5"),
    ],
)
def test_text_copied_from_a_paper_is_translated(text, source, capsys):
    assert latex_text(text) == source
    assert not warning(source, capsys)


@pytest.mark.slow_except("Ours *")
@pytest.mark.parametrize(
    "label",
    ["联邦", "Ours 🚀", "Đą", r"math:$\mathscr{L}$", r"math:$x^\hat{a}$", r"math:$\text{a_b}$"],
)
def test_a_label_that_pdflatex_refuses_causes_a_warning(label, tmp_path, capsys):
    write(tmp_path, "s", "Mine", 0, 0.5)
    legends.update_legend(tmp_path / "s", {"Mine": label}, {})
    fs.compare(tmp_path).to_latex()
    assert capsys.readouterr().err.startswith("warning: results: ")


def test_saved_tables_warn_once(tmp_path, capsys):
    write(tmp_path, "s", "fedavg", 0, 0.5, rounds=1, changes={"data.name": "данные"})
    fs.compare(tmp_path).save()
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("warning: paper/s: pdflatex cannot typeset some characters (U+0434")
    save_text_table(tmp_path, "s", TextTable(["method"], [], [], title="данные"), DEFAULTS)
    assert capsys.readouterr().err.startswith("warning: figures/s.tex: pdflatex cannot")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs TeX Live; see .ci/run")
def test_every_character_and_command_without_a_warning_compiles(tmp_path, capsys):
    codes = [*range(0x3400), *range(0xFB00, 0x10000), *range(0x1D400, 0x1D800)]
    sources = [latex_text(f"a{chr(code)}b") for code in codes]
    arguments = {"left": "(a", "right": ")"}
    commands = [f"\\{name}{arguments.get(name, '{A}{B}')}" for name in sorted(latex._COMMANDS)]
    sources += [
        f"${' '.join(commands)}$",
        markup.to_latex(markup.label(r"math:$\tau_\mathrm{a}$")),
    ]
    accepted = [source for source in dict.fromkeys(sources) if not warning(source, capsys)]
    assert len(accepted) > 500 and accepted[-2:] == sources[-2:]
    body = "\n\n".join(accepted)
    preamble = r"\documentclass{article}\usepackage{amsmath,amssymb}"
    document = f"{preamble}\\begin{{document}}\n{body}\n\\end{{document}}"
    (tmp_path / "all.tex").write_text(document, encoding="utf-8")
    command = ["pdflatex", "-draftmode", "-interaction=nonstopmode", "all"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stdout[-2000:]

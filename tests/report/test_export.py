"""Tables, figures and references for a paper, checked against numbers computed by hand."""

import json
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config.methods import METHODS
from fedscale.report.compare import citations, paper_files
from fedscale.report.figures import legends
from fedscale.report.figures.curves import rounds_curve
from fedscale.report.table import markup
from fedscale.store.parquet import store
from fedscale.store.searches import baselines, tuning
from fedscale.sweep.options import run_command
from tests.support import records
from tests.support.inline_tune import without_rendering

FINAL = {("fedavg", 0.1): 0.60, ("scaffold", 0.1): 0.70, ("Mine", 0.1): 0.65}
FINAL |= {("fedavg", 1.0): 0.80, ("scaffold", 1.0): 0.78, ("Mine", 1.0): 0.85}
SENT = {"fedavg": 40_000, "scaffold": 80_000, "Mine": 60_000}


def write(root, sweep, method, seed, score, status="completed", rounds=4, changes=(), **more):
    """Store a run of 4 clients whose score is `score`, or `score(round)`."""
    config = {"method": method, "seed": seed, "rounds": rounds, "precision": "auto"}
    config |= {"scale": "offline", "data": {"name": "cifar10", "partition": "dirichlet"}}
    for key, value in {"data.clients": 4, "data.alpha": 0.1, **dict(changes)}.items():
        slot, _, name = key.rpartition(".")
        (config.setdefault(slot, {}) if slot else config)[name] = value
    versions = json.dumps({"torch": "2.5.1", "python": "3.11.2"})
    record = records.run_record(config, status, versions=versions)
    store.write_run(root, sweep, record)
    more = {"bytes_sent": SENT.get(method, 40_000), "bytes_downloaded": 1000, **more}

    def at(n, value):
        return value(n) if callable(value) else value

    rows = [
        records.round_row(n, at(n, score), **{key: at(n, value) for key, value in more.items()})
        for n in range(1, rounds + 1)
    ]
    store.write_rows(root, sweep, record["run_id"], "rounds", rows)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    root = tmp_path_factory.mktemp("export")
    for (method, alpha), final in FINAL.items():
        for seed in range(3):
            score = final + (seed - 1) * (0.02 if method == "Mine" else 0.01)
            more = {"loss": 1 - score, "gradient_steps": 40, "novelty": score}
            write(root, "main", method, seed, score, changes={"data.alpha": alpha}, **more)
    return root


@pytest.fixture
def results(stored, tmp_path):
    return shutil.copytree(stored, tmp_path / "results")


def report(results, words):
    return run_command(cli, ["report", str(results), *words.split()])


def body(comparison):
    return comparison.to_markdown().split("\n\n")[0].splitlines()[2:]


def test_the_command_writes_one_table_in_every_format(results, capsys):
    words = "--sweep main --rows method --columns data.alpha --values accuracy,bytes_sent"
    assert report(results, words) == 0
    assert "SCAFFOLD" in capsys.readouterr().out
    text = {path.name: path.read_text("utf-8", "replace") for path in (results / "paper").iterdir()}
    assert text["main.md"].splitlines()[2:5] == [
        "| FedAvg | 60.0 ± 1.0 | 80.0 ± 1.0 | **10** | **10** |",
        "| SCAFFOLD ᵃ | **70.0 ± 1.0** | 78.0 ± 1.0 | 20 | 20 |",
        "| Mine ᵇ | 65.0 ± 2.0 | **85.0 ± 2.0** | 15 | 15 |",
    ]
    assert (
        r"Mine \textsuperscript{b} & 65.0 $\pm$ 2.0 & \textbf{85.0 $\pm$ 2.0} & 15 & 15 \\"
        in text["main.tex"]
    )
    assert r"\multicolumn{2}{c}{Accuracy (\%) $\uparrow$}" in text["main.tex"]
    assert r"\begin{table}" in text["main.tex"], "It fits one column."
    table = pd.read_csv(results / "paper/main.csv", index_col="method")
    assert table.loc["Mine"].tolist()[-2:] == ["1.5 times the bytes sent", "FedAvg"]
    assert table.loc["Mine"].tolist()[:-2] == [65, 2, 3, 85, 2, 3, 15_000, 0, 3, 15_000, 0, 3]
    assert table.columns[1] == "accuracy_std data.alpha=0.1"
    cited = {"mcmahan2017communication", "karimireddy2020scaffold", "krizhevsky2009learning"}
    assert {*re.findall(r"@\w+\{(\w+)", text["references.bib"])} == cited
    assert {*re.findall(r"\\cite\{(\w+)", text["main_appendix.tex"])} == cited
    assert "PyTorch 2.5.1" in text["main_appendix.md"]
    assert "| FedAvg | 0.1 | 0–2 | 1.5 |" in text["main_appendix.md"]
    assert not (results / "figures").exists()


@pytest.mark.slow
def test_the_frame_has_the_numbers_in_their_units(stored):
    values = "accuracy,total_bytes_sent,bytes_downloaded,gradient_steps,total_gradient_steps"
    comparison = fs.compare(stored, columns="data.alpha", values=values)
    frame = comparison.to_frame().xs(1.0, axis=1, level="data.alpha")
    assert frame.loc["SCAFFOLD"].tolist() == pytest.approx([78, 320_000, 250, 10, 160])
    assert comparison.to_frame("std").loc["Mine", ("accuracy", 0.1)] == pytest.approx(2)


@pytest.mark.slow
def test_each_value_has_its_own_direction(stored):
    values = "loss,novelty,novelty:min"
    assert body(fs.compare(stored, values=values, where={"data.alpha": 1})) == [
        "| FedAvg | 0.200 ± 0.010 | 0.800 ± 0.010 | 0.800 ± 0.010 |",
        "| SCAFFOLD ᵃ | 0.220 ± 0.010 | 0.780 ± 0.010 | **0.780 ± 0.010** |",
        "| Mine ᵇ | **0.150 ± 0.020** | 0.850 ± 0.020 | 0.850 ± 0.020 |",
    ]


def test_where_orders_the_rows_and_differences_are_paired(stored):
    where = {"method": ["Mine", "fedavg"], "data.alpha": "1e-1"}
    assert body(fs.compare(stored, where=where, versus="fedavg")) == [
        "| Mine ᵃ | **65.0 ± 2.0** (+5.0 ± 2.5) |",  # 4.303 / √3
        "| FedAvg | 60.0 ± 1.0 |",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--rows method", "differ in data.alpha; add data.alpha to --rows or --columns"),
        ("--rows data.alpha", "differ in method"),
        ("--columns alpha", "did you mean data.alpha?"),
        ("--columns method", "listed twice"),
        ("--columns data.alpha --values acc", "choose from accuracy,"),
        ("--columns data.alpha --values loss:low", "unknown direction"),
        ("--columns data.alpha --values rounds_to_target", "add --target"),
        ("--columns data.alpha --versus fedprox", "no such row"),
        ("--columns data.alpha --x local.lr", "cannot be the x axis"),
        ("--columns data.alpha --name ../x", "use only letters"),
        (r"--columns data.alpha --label Mine math:$\input{x}$", "not a valid formula"),
        ("--where data.alpha=5", "choose from 0.1, 1.0"),
        ("--where data.alpha", "expected KEY=VALUE"),
        ("--rows method --sweep main,other", "no sweep 'other'"),
        ("--rows method --html", "--html"),
    ],
)
def test_bad_input_gets_one_line_and_writes_nothing(stored, words, message, capsys):
    assert report(stored, words) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (stored / "paper").exists() and not (stored / "main" / legends.NAME).exists()


@pytest.mark.slow
def test_sweeps_are_joined_with_benchmarks_as_columns(tmp_path):
    for seed in range(2):
        for name, score in (("mnist", 0.9), ("femnist", 0.8)):
            changes = {"scale": name, "data.name": name}
            write(tmp_path, name, "fedavg", seed, score + seed / 100, changes=changes)
        write(tmp_path, "femnist", "fedprox", seed, 0.85, changes=changes)
    write(tmp_path, "again", "fedavg", 1, 0.81, changes=changes)  # the same run
    comparison = fs.compare(tmp_path, columns="benchmark")
    assert body(comparison) == [
        "| FedAvg | 90.5 ± 0.7 | 80.5 ± 0.7 |",
        "| FedProx | – | **85.0 ± 0.0** |",
    ]
    assert comparison.to_frame().columns.tolist() == [
        ("accuracy", "MNIST"),
        ("accuracy", "FEMNIST"),
    ]
    with pytest.raises(fs.ConfigError, match=r"differ in data\.name"):
        fs.compare(tmp_path)


@pytest.mark.slow
def test_other_code_or_conditions_in_another_sweep_do_not_pass_silently(tmp_path):
    write(tmp_path, "a", "Mine", 0, 0.5, changes={"algorithm.name": "M", "algorithm.code": "1"})
    write(tmp_path, "b", "Mine", 1, 0.7, changes={"algorithm.name": "M", "algorithm.code": "2"})
    write(tmp_path, "c", "fedavg", 0, 0.6, rounds=8)
    with pytest.raises(fs.ConfigError, match=r"algorithm\.code; add sweep"):
        fs.compare(tmp_path, "a,b")
    assert "The compared runs differ in rounds." in fs.compare(tmp_path, "a,c").to_markdown()


@pytest.mark.slow
def test_the_caption_names_unequal_sampling_and_evaluation_intervals(tmp_path):
    for method, count in (("fedavg", 1), ("fedprox", 2)):
        changes = {"eval_every": count, "regime.clients_per_round": count}
        write(tmp_path, "s", method, 0, 0.5, changes=changes)
    assert "differ in clients per round." in fs.compare(tmp_path).to_markdown()
    assert "evaluation interval" in fs.compare(tmp_path, target=20).to_markdown()


def test_an_infinite_final_value_is_not_replaced_by_an_earlier_one(tmp_path):
    write(tmp_path, "s", "fedavg", 0, 0.5, loss=2.0)
    write(tmp_path, "s", "fedprox", 0, 0.5, loss=lambda n: 1.0 if n < 4 else np.inf)
    comparison = fs.compare(tmp_path, values="loss")
    assert body(comparison) == ["| FedAvg | **2** |", "| FedProx | – |"]


def test_a_row_with_a_diverged_seed_is_marked_and_not_ranked(tmp_path):
    for seed in range(2):
        write(tmp_path, "s", "fedavg", seed, 0.5)
        write(tmp_path, "s", "fedprox", seed, 0.9, "diverged" if seed else "completed")
        write(tmp_path, "s", "scaffold", seed, 0.9, "diverged")
    assert body(fs.compare(tmp_path)) == [
        "| FedAvg | **50.0 ± 0.0** |",
        "| FedProx | 90.0 (n=1) |",
        "| SCAFFOLD | diverged |",
    ]


def test_last_and_target_summarize_the_curve(tmp_path):
    write(tmp_path, "s", "fedavg", 0, lambda n: n / 10, rounds=3)
    write(tmp_path, "s", "fedprox", 0, 0.1, rounds=3)
    assert body(fs.compare(tmp_path, last=2, target=20)) == [
        "| FedAvg | **25.0** | **2** | **80** |",
        "| FedProx | 10.0 | not reached | not reached |",
    ]


@pytest.mark.slow
def test_a_server_method_stands_under_every_topology_but_not_under_every_attack(tmp_path):
    write(tmp_path, "s", "fedavg", 0, 0.9)
    for graph in ("ring", "complete"):
        write(tmp_path, "s", "dpsgd", 0, 0.5, changes={"graph.name": graph})
    assert body(fs.compare(tmp_path, columns="graph.name"))[0] == "| FedAvg | **90.0** | **90.0** |"
    write(tmp_path, "t", "fedavg", 0, 0.9)
    write(tmp_path, "t", "fltrust", 0, 0.5, changes={"attack.name": "alie"})
    assert body(fs.compare(tmp_path, "t", columns="attack.name"))[0] == "| FedAvg | 90.0 | – |"


@pytest.mark.slow
@without_rendering()
def test_the_appendix_has_the_tuned_values_that_the_cells_omit(tmp_path, monkeypatch):
    def store_run(sweep, config, **more):
        monkeypatch.setattr(records, "run_id", lambda _: config.run_id)
        records.write(tmp_path, sweep, json.loads(config.json_text()), **more)

    winner = fs.preset("fedavg", rounds=2, **{"local.lr": 0.25})
    earlier, trial = winner.replace({"local.lr": 0.5}), winner.replace({"seed": 1000})
    store_run("t", winner, accuracy=0.7)
    store_run("t", earlier, accuracy=0.1)
    store_run("t-validation", trial)
    chosen, ranges = {"local.lr": 0.25}, {"local.lr": "0.01 … 0.3 (log)"}
    about = ["local.lr"], "accuracy_mean", [0.3, 0.4], {"local.lr": 0.05}, winner.content()
    selection = tuning.Selection("fedavg", "", chosen, *about, ranges, [trial.run_id])
    tuning.write(tmp_path / "t", [selection])
    assert body(fs.compare(tmp_path)) == ["| FedAvg | 70.0 |"]
    assert "leaves out 1 unselected run" in repr(fs.compare(tmp_path))
    assert body(fs.compare(tmp_path, rows="local.lr")) == ["| 0.25 | 70.0 |"]
    fs.compare(tmp_path).save()
    row = r"| FedAvg | learning rate | 0.250\* | 0.01 … 0.3 (log) | 2 | 1.5 | 0 | 1.5 |"
    assert row in (tmp_path / "paper/t_appendix.md").read_text()
    tuning.write(tmp_path / "t", [replace(selection, unvaried=["local.lr"])])
    fs.compare(tmp_path).save()
    assert "(log) (one value tried) |" in (tmp_path / "paper/t_appendix.md").read_text()


@pytest.mark.slow
@without_rendering()
def test_stored_baselines_are_marked_and_paired_by_seed(tmp_path):
    for seed, (own, theirs) in enumerate([(0.6, 0.5), (0.9, 0.7), (0.9, 0.6)]):
        write(tmp_path, "s", "Mine", seed, own)
        write(tmp_path / "elsewhere", "s", "fedavg", seed, theirs)
    runs, rounds = (fs.load(tmp_path / "elsewhere/s", table) for table in ("runs", "rounds"))
    encoded = [
        baselines.encode_run(run, rounds[rounds["run_id"] == run["run_id"]], rounds[:0])
        for run in runs.to_dict("records")[::-1]
    ]
    about = dict.fromkeys(baselines.Baselines.__dataclass_fields__)
    about |= {"seeds": [0, 1, 2], "scores": {"fedavg": [0.5, 0.7, 0.6]}, "selections": {}}
    stored = baselines.Baselines(
        **about | {"runs": encoded, "notes": [], "version": fs.__version__}
    )
    baselines.write(tmp_path / "s", baselines.NAME, stored)
    comparison = fs.compare(tmp_path, "s", values="accuracy,total_bytes_sent", versus="fedavg")
    assert body(comparison) == [
        "| FedAvg† | 60.0 ± 10.0 | **160** |",
        "| Mine ᵃ | **80.0 ± 17.3** (+20.0 ± 24.8) | 240 |",
    ]
    assert "† Stored result" in comparison.to_markdown()
    comparison.save()
    assert "| FedAvg† | 0–2 | – |" in (tmp_path / "paper/s_appendix.md").read_text()
    assert "mcmahan2017communication" in (tmp_path / "paper/references.bib").read_text()
    # The user has stored these baselines, so fedscale is not their source.
    assert "fedscale" not in (tmp_path / "paper/references.bib").read_text()
    for name in ("s.tex", "s.md", "s_figure.tex", "s_appendix.tex"):
        assert "Stored result of the benchmark." in (tmp_path / "paper" / name).read_text()


@pytest.mark.slow
def test_only_marked_labels_contain_mathematics(results):
    labels = {"Mine": r"math:Mine_2 ($\tau_a$)", "fedavg": r"$\tau$ | 5 %", "scaffold": "=1+1"}
    legends.update_legend(results / "main", labels, {})
    comparison = fs.compare(results, where={"data.alpha": 1})
    assert r"Mine\_2 ($\tau_a$) \textsuperscript{b} &" in comparison.to_latex()
    assert r"\$\textbackslash{}tau\$ $|$ 5 \% &" in comparison.to_latex()
    assert r"| \$\\tau\$ \| 5 % |" in comparison.to_markdown()
    texts = [text.get_text() for text in comparison.figure().legends[0].get_texts()]
    assert texts == [r"\$\tau\$ | 5 %", "=1+1", r"Mine_2 ($\tau_a$)"]
    assert "'=1+1" in Path(next(p for p in comparison.save() if p.endswith("main.csv"))).read_text()


@pytest.mark.parametrize(
    "text", ["x", "$x", "$$", "$a%$", "$^^5cend$", r"$\def\a{}$", "${$", "$α$"]
)
def test_an_invalid_formula_is_refused(text):
    with pytest.raises(fs.ConfigError, match="not a valid formula"):
        markup.label("math:" + text)


def test_figures_have_the_chosen_panels_and_the_tables_values(stored):
    comparison = fs.compare(stored, columns="data.alpha")
    one = comparison.figure(x="data.alpha")
    assert len(one.axes) == 1 and one.get_figwidth() == 3.25
    means = [container.lines[0].get_ydata().tolist() for container in one.axes[0].containers]
    assert np.allclose(means, [[60, 80], [70, 78], [65, 85]])
    four = comparison.figure("accuracy,loss", x="total_bytes_sent")
    assert [axes.get_title() for axes in four.axes] == ["α = 0.1", "α = 1"] * 2
    assert four.axes[0].lines[1].get_xdata().tolist() == [80, 160, 240, 320]
    assert four.axes[3].lines[2].get_ydata() == pytest.approx([0.15] * 4)
    assert four.get_figwidth() == 6.75 and comparison.figure(width="column").get_figwidth() == 3.25


@pytest.mark.slow
def test_eleven_methods_stay_legible(tmp_path):
    for index, method in enumerate([*citations.METHODS][:11]):
        write(
            tmp_path, "s", method, 0, lambda n, i=index: 0.1 if n == 1 else 0.8 + i / 500, rounds=5
        )
    comparison = fs.compare(tmp_path)
    assert len(comparison.figure().axes[0].get_yticklabels()) == 11
    for figure in (comparison.figure(x="round"), rounds_curve(fs.load(tmp_path / "s"))):
        low, high = figure.axes[0].get_ylim()
        assert 79 < low < 80 and 82 < high < 83
        assert len({line.get_color() for line in figure.axes[0].lines}) == 11


def write_ablation(root):
    for index, (a, b) in enumerate([(False, False), (False, True), (True, False), (True, True)]):
        changes = {"algorithm.name": "Mine", "algorithm.use_momentum": a, "algorithm.clip": b}
        for seed in range(3):
            write(root, "ablation", "Mine", seed, 0.5 + index / 20 + seed / 99, changes=changes)


def test_an_ablation_figure_names_each_variant_on_its_axis(tmp_path):
    write_ablation(tmp_path)
    (axes,) = fs.compare(tmp_path, rows="algorithm.use_momentum,algorithm.clip").figure().axes
    names = [text.get_text() for text in axes.get_yticklabels()]
    assert names[1] == "use momentum: no\nclip: yes" and len(names) == 4
    assert axes.containers[1].lines[0].get_xdata()[0] == pytest.approx(55 + 100 / 99)


def test_every_method_has_a_name_and_its_papers_entry():
    entries = citations.entries()
    assert not METHODS.keys() - citations.METHODS.keys(), "Add it to report/compare/citations.py."
    used = {source.key for names in citations.BY_SETTING.values() for source in names.values()}
    assert used - {""} | {citations.SOFTWARE.key} == entries.keys()
    for key, entry in entries.items():
        assert entry.isascii() and entry.count("{") == entry.count("}"), key
        assert all(f"\n  {field} = {{" in entry for field in ("title", "author", "year")), key


def test_the_softwares_entry_agrees_with_the_citation_file_and_the_licence():
    root = Path(__file__).parents[2]
    citation = yaml.safe_load((root / "CITATION.cff").read_text())
    (author,) = citation["authors"]
    entry = re.sub("[{}]", "", citations.entries()[citations.SOFTWARE.key])
    assert f"title = {citation['title']}," in entry and f"author = {author['name']}," in entry
    assert author["name"] in (root / "LICENSE").read_text()


def test_the_bibliography_keeps_what_it_has():
    own = "@misc{mine,\n  title = {Mine},\n}\n"
    once = citations.bibtex(["li2021ditto"], own)
    assert once.startswith(own) and citations.bibtex(["li2021ditto"], once) == once


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs TeX Live; see .ci/run")
def test_everything_compiles_in_two_columns_without_overfull_boxes(results):
    write_ablation(results)
    for index, method in enumerate([*citations.METHODS][:45]):  # too long and too wide for a page
        changes = {"data.alpha": 1.0 + index % 12, "case": "[a_b & 5 % #1 ~ κ]"}
        write(results, "large", method, 0, lambda n, i=index: n / 10 + i / 99, changes=changes)
    legends.update_legend(results / "main", {"Mine": r"math:Mine ($\mathbb{E}[\tau_a]$) & co"}, {})
    many = "accuracy,bytes_sent,loss,total_gradient_steps"
    tables = {
        "main": "--sweep main --columns data.alpha --values accuracy,bytes_sent --x data.alpha",
        "a.b": f"--sweep main --columns data.alpha --values {many} --versus fedavg --target 64",
        "ablation": "--sweep ablation --rows algorithm.use_momentum,algorithm.clip",
        "large": "--sweep large --rows case,method --columns data.alpha --values accuracy,loss",
    }
    for name, words in tables.items():
        assert report(results, f"{words} --name {name}") == 0
    paper = results / "paper"
    (paper / "references.bib").write_text(citations.bibtex(citations.entries()))
    previews = [(paper / f"{name}_preview.tex").read_text() for name in tables]
    inputs = [line for text in previews[1:] for line in re.findall(r"\\input.*", text)]
    added = "\n".join([*inputs, r"\nocite{*}\clearpage\bibliographystyle"])
    (paper / "all.tex").write_text(previews[0].replace(r"\bibliographystyle", added))
    pdflatex = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "all"]
    for command in (pdflatex, ["bibtex", "all"], pdflatex, pdflatex):
        done = subprocess.run(command, cwd=paper, capture_output=True, text=True, errors="replace")
        assert done.returncode == 0 and "Warning--" not in done.stdout, done.stdout[-2000:]
    problems = r".*(?:Overfull|too large|undefined|multiply defined|Missing character).*"
    assert not re.findall(problems, (paper / "all.log").read_text("latin-1"))


@pytest.mark.slow
def test_fedscale_is_cited_for_the_baselines_that_it_ships(tmp_path):
    board = baselines.read(
        Path(fs.__file__).with_name("benchmarks"), "fmnist-server-v3.baselines.jsonl"
    )
    write(tmp_path, "s", "Mine", 0, 0.5)
    baselines.write(tmp_path / "s", baselines.NAME, board.rows(["fedavg"]))
    comparison = fs.compare(tmp_path)
    assert r"from fedscale~\cite{fedscale2026}" in comparison.to_latex()
    assert citations.SOFTWARE in paper_files._cited_sources(comparison._grid)
    own = fs.compare(tmp_path, where={"method": "Mine"})
    assert citations.SOFTWARE not in paper_files._cited_sources(own._grid)

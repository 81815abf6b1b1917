"""Every command in the README and the guides is accepted, and every Python block runs.

test_published.py checks the commands in docs/results/, and test_guide.py runs the guide.
"""

import json
import re
import runpy
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from sklearn.datasets import load_wine

import fedscale
from fedscale.cli.main import cli
from fedscale.config.methods import SCALES
from fedscale.store.parquet import packs
from fedscale.sweep.options import run_command
from tests.support import languages, records
from tests.support.inline_tune import without_rendering

ROOT = Path(__file__).parents[2]
PATHS = [
    ROOT / "README.md",
    ROOT / "docs/index.md",
    ROOT / "docs/guide/installation.md",
    *sorted(ROOT.glob("docs/reference/*.md")),
    ROOT / "docs/results/performance.md",
    *sorted(ROOT.glob("docs/development/*.md")),
]
PAGES = {path.name: path.read_text() for path in PATHS}
EXTERNAL = {
    *("git", "make", "pip", "ray", "tensorboard", "kubectl", "sbatch", "ls", "rsync", "iconv"),
    "python -m venv",
    "python benchmarks",
    "python -m fedscale",
    "python -m tools.manual.page_figures",
}
"""Prefixes of commands that install packages, need a cluster, or are covered by other tests."""


def commands(text):
    """Return a page's indented commands, with continuation lines joined and comments removed."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.S | re.M)
    joined = re.sub(r"\\\n\s*", "", prose)
    lines = re.findall(r"^    ([a-z]+ .*)$", joined, re.M)
    uncommented = [re.split(r"\s+#", line)[0].strip() for line in lines]
    return [line for line in uncommented if line.isascii()]


SHOWN = [(page, line) for page, text in PAGES.items() for line in commands(text)]
FEDSCALE_COMMANDS = [
    (page, line) for page, line in SHOWN if re.match(r"fedscale |python sweeps/", line)
]
DOLLY_COMMANDS = [line for _, line in FEDSCALE_COMMANDS if re.search(r"dolly(-15k|\.safe)", line)]
RUNNABLE = [
    (page, line)
    for page, line in FEDSCALE_COMMANDS
    if not re.search(r"\bNAME\b", line) and line not in DOLLY_COMMANDS
]
"""The commands without a placeholder that the reader has to fill in."""


@pytest.fixture(scope="module")
def example_folder(tmp_path_factory):
    """Return a folder with the results, datasets and example files that the pages refer to."""
    folder = tmp_path_factory.mktemp("reader")
    for text in PAGES.values():
        for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.S):
            (folder / name).write_text(code)
    rng = np.random.default_rng(0)
    for label in ("cat", "dog"):
        (folder / "photos" / label).mkdir(parents=True)
        for number in range(20):
            pixels = rng.integers(0, 255, (16, 16, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / "photos" / label / f"{number}.png")
    (folder / "public/shakespeare").mkdir(parents=True)
    speeches = (f"Speaker {n % 9}:\n{'To be, or not to be. ' * 20}" for n in range(90))
    (folder / "public/shakespeare/input.txt").write_text("\n\n".join(speeches))
    (folder / "sst2").mkdir()
    for name in ("train", "dev"):
        rows = (f"film number {n} is one of the {w} ones\t{w}" for n in range(20) for w in "ab")
        (folder / "sst2" / f"{name}.tsv").write_text("\n".join(["sentence\tlabel", *rows]))
    (folder / "heart").mkdir()
    for hospital in range(4):
        table = np.c_[rng.normal(size=(40, 13)), np.arange(40) % 2]
        np.savetxt(folder / "heart" / f"hospital{hospital}.csv", table, "%.3g", delimiter=",")
    wine = load_wine(as_frame=True).frame
    wine.to_csv(folder / "wine.csv", index=False)
    (folder / "hospitals").mkdir()
    for number, name in enumerate(("bern", "oslo", "rome")):
        wine[number::3].to_csv(folder / "hospitals" / f"{name}.csv", index=False)
    for seed in range(3):
        for graph in ("ring", "complete"):
            for method in ("dfrost", "davg_adam_pt"):
                config = records.config(seed, 4, method, graph=graph)
                accuracy = rng.uniform(0.4, 0.6)
                records.write(folder / "results", "dfrost_eps", config, accuracy=accuracy)
        for method in ("fedavg", "fedadam", "dpsgd"):
            config = records.config(seed, 2, method)
            records.write(folder / "results", "main", config, accuracy=rng.uniform(0.4, 0.6))
        for epsilon in (0.01, 0.5):
            for lam in (0.001, 0.1):
                config = records.config(seed, 2, epsilon=epsilon, lam=lam)
                records.write(folder / "results", "ablation", config, accuracy=rng.uniform())
    for sweep in ("dfrost_eps", "main", "ablation"):
        packs.pack(folder / "results", sweep)
    small = {"rounds": 1, "data.clients": 4, "data.train_size": 40, "data.test_size": 10}
    fedscale.run(fedscale.preset("fedavg", **small), results=str(folder / "results"))
    clean = fedscale.preset("fedavg", **small, **{"backbone.name": "mlp"})
    fedscale.run(clean, results=str(folder / "first"))
    (folder / "first/runs").rename(folder / "results/clean")
    for rate in (0.01, 0.1):  # a grid without a server, whose best model the index loads
        keys = small | {"backbone.name": "linear", "graph.name": "ring", "local.lr": rate}
        fedscale.run(fedscale.preset("dpsgd", **keys), results=str(folder / "grid"))
    (folder / "grid/runs").rename(folder / "results/NAME")
    return folder


@pytest.fixture
def reader(example_folder, monkeypatch):
    monkeypatch.chdir(example_folder)
    monkeypatch.setenv("MPLBACKEND", "agg")
    monkeypatch.setenv("FEDSCALE_DATA", str(example_folder / "public"))
    (example_folder / "sweeps").exists() or (example_folder / "sweeps").symlink_to(ROOT / "sweeps")
    return example_folder


def test_commands_that_are_not_run_have_a_known_prefix():
    words = {line for _, line in SHOWN} - {line for _, line in FEDSCALE_COMMANDS}
    known = tuple(f"{word} " for word in EXTERNAL)
    assert not {line for line in words if not f"{line} ".replace("/", " ").startswith(known)}
    assert len(FEDSCALE_COMMANDS) > 30


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line"), RUNNABLE, ids=lambda text: text[:60])
def test_documented_command_is_accepted(page, line, reader, monkeypatch, capsys):
    line = re.sub(r"s3://\S+", "results", line)
    line = re.sub(r"--workers \d+", "--workers 1", line)  # the command must fit this machine
    line = re.sub(r"gpus_per_worker=\S+", "gpus_per_worker=0", line)
    for module in ("data.builtin.download", "models.pretrained.hub"):  # A dry run would ask.
        monkeypatch.setattr(f"fedscale.{module}.download_size", lambda *_: 10**6)
    first, *words = shlex.split(line)
    if re.match("fedscale (run|sweep|reproduce)|python", line) and "--dry-run" not in words:
        words.append("--dry-run")
    if words[0] == "watch":
        words.append("--once")
    if first == "python":
        monkeypatch.setattr(sys, "argv", words)
        with pytest.raises(SystemExit) as exit_info:
            runpy.run_path(words[0], run_name="__main__")
        status = exit_info.value.code
    else:
        with without_rendering():
            status = run_command(cli, words)
    output = capsys.readouterr()
    assert not status, (page, output.err)


@pytest.mark.slow
def test_the_dolly_commands_train_and_export_an_adapter(cache, tmp_path, capsys):
    """Run them in order, with a tiny model and dataset in place of the downloads."""
    model = languages.write_architecture(tmp_path / "model", "llama", max_position_embeddings=512)
    pairs = ((n, a, b) for n, a in enumerate(languages.WORDS) for b in languages.WORDS[:10])
    rows = [
        {
            "instruction": f"{a} {b}",
            "context": "",
            "response": b,
            "category": f"topic {n % 4}",
        }
        for n, a, b in pairs
    ]
    Path("dolly.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for line in DOLLY_COMMANDS:
        line = re.sub(
            r"hf:HuggingFaceTB/\S+", model, re.sub(r"hf:databricks/\S+", "dolly.jsonl", line)
        )
        assert not run_command(cli, shlex.split(line)[1:]), capsys.readouterr().err
    assert Path("adapter/adapter_model.safetensors").is_file()


CODE = {
    page: [
        code
        for code in re.findall(r"```python\n(.*?)```", text, re.S)
        if not re.match(r"# \w+\.py\n", code)
    ]
    for page, text in PAGES.items()
}


def forget_modules(folder):
    """Give the next program the files as they are now, as a new process would have them."""
    for name, module in list(sys.modules.items()):
        if Path(str(getattr(module, "__dict__", {}).get("__file__"))).parent == folder:
            del sys.modules[name]


@pytest.fixture
def tiny_offline_scale(monkeypatch):
    for scales in SCALES.values():
        offline = scales["offline"]
        data = offline["data"].model_copy(update={"train_size": 40, "test_size": 10})
        for key, value in {"data": data, "rounds": 1, "eval_every": 1}.items():
            monkeypatch.setitem(offline, key, value)


@pytest.mark.slow
@pytest.mark.usefixtures("cache", "without_ray", "tiny_offline_scale", "small_transformers")
@pytest.mark.parametrize("page", [page for page, blocks in CODE.items() if blocks])
def test_documented_python_runs(page, reader, monkeypatch, tmp_path):
    """Run a page's blocks in order as one script."""
    script = tmp_path / "page.py"
    script.write_text("\n".join(CODE[page]))
    monkeypatch.syspath_prepend(reader)
    for path in reader.glob("*.py"):  # Other tests import modules of the same names.
        monkeypatch.delitem(sys.modules, path.stem, raising=False)
    try:
        runpy.run_path(str(script), run_name="__main__")
    finally:
        forget_modules(reader)


@pytest.mark.slow
def test_the_query_of_the_records_page_runs(reader):
    import duckdb

    (query,) = re.findall(r"```sql\n(.*?)```", PAGES["records.md"], re.S)
    assert len(duckdb.sql(query).fetchall()) == 2

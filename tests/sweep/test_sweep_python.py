"""The Python sweep API, scripts written by `--save`, and the notebook in docs/."""

import json
import os
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.cli import main
from fedscale.config import ConfigError
from fedscale.report.figures import legends
from fedscale.sweep import Axis, Request, Sweep
from fedscale.sweep.options import run_command
from fedscale.sweep.planning import reuse
from fedscale.sweep.planning.plan import Plan
from tests.support import records

ROOT = Path(__file__).parents[2]


class Trimmed(fs.Merge):
    trim: int = 1

    def merge(self, near):
        return near.each(lambda v: v.sort(0).values[self.trim : len(v) - self.trim].mean(0))


def runs(sweep, **options):
    plan = Plan.make(sweep, Request(seeds=sweep.seeds, address="local", **options))
    return {config.run_id: config for config, _ in plan.grid}


def test_components_can_be_grid_values():
    sweep = Sweep("dpsgd_pt", grid={"merge": ["ot", Trimmed()], "merge.trim": [0, 2]}, seeds=2)
    planned = [
        (run.merge.display_name.rpartition(":")[2], run.seed) for run in runs(sweep).values()
    ]
    assert sorted(planned) == [("Trimmed", 0)] * 2 + [("Trimmed", 1)] * 2 + [("ot", 0), ("ot", 1)]


def test_keyword_overrides_apply_to_all_runs():
    sweep = Sweep(["dpsgd_pt", "dfrost"], merge=Trimmed(trim=2), seeds=(4,), rounds=3)
    assert {(run.merge.trim, run.rounds, run.seed) for run in runs(sweep).values()} == {(2, 3, 4)}


def test_numpy_values_become_python_numbers():
    sweep = Sweep(
        "dfrost", grid={"merge.epsilon": np.logspace(-2, 0, 3), "rounds": np.arange(1, 3)}
    )
    assert len(runs(sweep)) == 3 * 2 * 3
    assert {type(value) for axis in sweep.axes.values() for value in axis.values} == {int, float}


def test_invalid_colour_is_rejected(tmp_path):
    sweep = Sweep("dfrost", colors={"dfrost": "reddish"})
    with pytest.raises(ConfigError, match="color dfrost=reddish"):
        sweep.run(results=str(tmp_path))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"grids": {"rounds": (1, 2)}}, "grids="),
        ({"seed": 3}, "seed=3: .*seeds"),
        ({"workers": 3}, r"workers=3: .*run\(workers"),
        ({"merge": 3}, "merge=int"),
        ({"seeds": 0}, "seeds"),
        ({"grid": {"rounds": ()}}, "rounds="),
        ({"grid": {"merge.epsilon": Axis(low=1, high=2)}}, "search=20"),
        ({"grid": {"seed": (0, 1)}}, "seed=0, 1: .*--seeds"),
        ({"grid": {"cpus_per_worker": (1, 2)}}, "cpus_per_worker=1, 2: .*does not affect results"),
        ({"name": "my sweep"}, "sweep='my sweep'"),
        ({"name": "runs"}, "sweep='runs': this name is reserved"),
    ],
)
def test_invalid_arguments_are_reported_in_one_line(options, message, tmp_path):
    with pytest.raises(ConfigError, match=message) as caught:
        Sweep("dfrost", **options).run(results=str(tmp_path / "none"))
    assert "\n" not in str(caught.value) and not (tmp_path / "none").exists()


def test_unused_component_is_rejected():
    with pytest.raises(ConfigError, match=r"graph.name=ring: .*regime.name=server"):
        fs.preset("fedavg", graph="ring")


def test_pruning_a_grid_is_rejected():
    with pytest.raises(ConfigError, match=r"prune=True: pruning applies only to searches"):
        Sweep("dpsgd", grid={"local.lr": [0.1, 0.2]}).run(prune=True)


def test_duplicate_configurations_are_reported():
    cases = {"a": {"merge.epsilon": 0.1}, "b": {"merge.epsilon": 0.2}, "c": {"merge.epsilon": 0.1}}
    sweep = Sweep("dfrost", cases=cases, seeds=1)
    plan = Plan.make(sweep, Request(seeds=sweep.seeds, address="local"))
    assert [config.case for config, _ in plan.grid] == ["a", "b"]
    assert plan.notes == ("'c' has the same settings as 'a' and is listed once",)
    sweep = Sweep("dfrost", grid={"merge.epsilon": (0.01, 0.1)}, references={"preset": "dfrost"})
    plan = Plan.make(sweep, Request(seeds=(0,), address="local"))
    assert plan.notes == ("a swept run has the same settings as 'preset' and is listed once",)
    assert plan.progress.swept_references == {"preset": ""}


def test_ignored_key_is_reported_with_its_method():
    sweep = Sweep(["dfrost", "dpsgd"], grid={"local.prompt_lr": (0.1, 0.2)})
    plan = Plan.make(sweep, Request(seeds=(0,), address="local"))
    assert plan.notes[0] == "local.prompt_lr does not apply to dpsgd and is ignored there"
    assert [config.method for config, _ in plan.grid] == ["dfrost", "dfrost", "dpsgd"]


def test_data_mismatch_note_advises_public_data_that_all_methods_accept():
    request = Request(seeds=(0,), address="local")
    (note,) = Plan.make(Sweep(["fedavg", "feddf"]), request).notes
    keys = dict(word.split("=") for word in note.partition("; add ")[2].split())
    assert Plan.make(Sweep(["fedavg", "feddf"], **keys), request).notes == ()


def test_data_mismatch_note_gives_the_aligning_overrides():
    request = Request(seeds=(0,), address="local")
    (note,) = Plan.make(Sweep(["dfrost", "davg_adam_pt", "fedavg"]), request).notes
    text, _, advice = note.partition("; add ")
    assert text == "fedavg: not comparable with dfrost, which uses different data"
    keys = dict(word.split("=") for word in advice.split())
    plan = Plan.make(Sweep(["dfrost", "davg_adam_pt", "fedavg"], **keys), request)
    assert plan.notes == ()
    assert {(run.data.name, run.data.clients) for run, _ in plan.grid} == {("scenes", 8)}


def test_resources_are_sized_for_the_run_with_most_workers():
    sweep = Sweep("fedavg", grid={"data.clients": (4, 8)}, clients_per_worker=4)
    plan = Plan.make(sweep, Request(seeds=(0,), workers=0, address="local"))
    assert [len(run.blocks()) for run in plan.every] == [1, 2]
    assert len(plan.widest.blocks()) == 2


def test_replacing_a_defining_component_is_reported():
    def notes(methods, **keys):
        sweep = Sweep(methods, grid={"local.lr": (0.1, 0.2)}, seeds=1, **keys)
        return Plan.make(sweep, Request(seeds=(0,), address="local")).notes

    (note,) = notes(["fedprox", "scaffold"], local="fedprox")
    assert note.startswith("scaffold is no longer") and note.endswith("its local.name=scaffold")
    assert not notes("scaffold", local="fedprox") and not notes(["fedavg", "scaffold"])


def test_interrupted_sweep_raises_in_a_script(monkeypatch):
    from fedscale.sweep.execution import running

    monkeypatch.setattr(running, "run", lambda plan: running.STOPPED)
    with pytest.raises(KeyboardInterrupt):
        Sweep("dfrost", seeds=1).run(address="local")


def test_table_requires_run_first():
    with pytest.raises(ConfigError, match=r"call run\(\)"):
        Sweep("dfrost").table()


@pytest.mark.slow
def test_complete_runs_give_table_and_figure_without_ray(tmp_path, capsys, monkeypatch):
    legend = {"labels": {"merge.epsilon": "ε", "dfrost": "ours"}, "colors": {"dfrost": "tab:red"}}
    sweep = Sweep("dfrost", grid={"merge.epsilon": (0.01, 0.1)}, seeds=2, rounds=2, **legend)
    for number, run in enumerate(runs(sweep, results=str(tmp_path)).values()):
        keys = json.loads(run.json_text())
        name = records.write(tmp_path, sweep.name, keys, accuracy=0.3 + 0.1 * number)
        rename(tmp_path / sweep.name, name, run.run_id)
    other = records.config(rounds=2, epsilon=0.5)
    records.write(tmp_path, sweep.name, other)  # an unrelated run in the same folder
    sweep.run(results=str(tmp_path), address="local")
    text = capsys.readouterr().out
    assert "4 of 4 runs are complete" in text and "estimated duration" not in text
    table = sweep.table()
    assert table["merge.epsilon"].tolist() == [0.01, 0.1] and table["runs"].tolist() == [2, 2]
    assert table["accuracy"].tolist() == pytest.approx([0.35, 0.55])
    assert {"reference", "failed"}.isdisjoint(table.columns)
    assert len(sweep.rounds) == 8 and len(sweep.runs) == 4 and len(sweep.clients) == 16
    for key, label in (("", "ε"), ("round", "round")):
        assert label in sweep.figure(key).axes[0].get_xlabel()
    axes = sweep.figure().axes[0]
    assert axes.containers[0].get_label().startswith("ours")
    assert axes.containers[0].lines[0].get_color() == "tab:red"
    sweep.report = lambda results, name: print(legends.name("dfrost")) or []
    flags = ["--results", str(tmp_path), "--seeds", "0,1", "--address", "local"]
    monkeypatch.setattr("sys.argv", ["mine.py", *flags, "--label", "dfrost", "theirs"])
    with pytest.raises(SystemExit) as ended:  # a script that is run directly
        sweep.main()
    assert ended.value.code == 0 and "\ntheirs\n" in capsys.readouterr().out


def rename(folder, old, new):
    """Replace the run ID in synthetic result files."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    for path in list(folder.glob(f"_live/{old}/*.parquet")):
        table = pq.ParquetFile(path).read()
        column = pa.array([new] * len(table)).cast(table.schema.field("run_id").type)
        place = path.parent.parent / new / path.name
        place.parent.mkdir(exist_ok=True)
        number = table.schema.get_field_index("run_id")
        pq.write_table(table.set_column(number, table.schema.field("run_id"), column), place)
        path.unlink()


SEARCH = ["--search", "optuna"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        [
            "dpsgd_pt",
            "merge.name=ot,mean",
            "merge.epsilon=1e-2,0.1",
            "rounds=4.0",
            "--seeds",
            "0,2",
        ],
        ["fedavg,scaffold", "local.lr=0.1,0.5", "diagnostics=false", "--label", "fedavg", "a b"],
        ["dfrost,ssdfl", "merge.epsilon=0.1..1:log", "regime.tau_a=1..3", *SEARCH, "--prune"],
        ["davg_adam_pt", "merge.name=ideas/half.py:Half", "merge.share=0.2,0.5"],
    ],
)
def test_saved_script_produces_the_same_runs(words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ideas").mkdir()
    part = "import fedscale as fs\n\n\nclass Half(fs.Merge):\n    share: float = 0.5\n"
    (tmp_path / "ideas" / "half.py").write_text(part)
    plans = []
    monkeypatch.setattr(
        "fedscale.sweep.execution.running.run", lambda plan: plans.append(plan) or 0
    )
    assert run_command(main.cli, ["sweep", *words, "--save", "sweeps/mine.py"]) == 0
    program, script, *flags = shlex.split(capsys.readouterr().out.partition("next:")[2])
    assert not plans and program.endswith("python") and script == "sweeps/mine.py"
    assert run_command(main.cli, ["sweep", *words]) == 0
    monkeypatch.setattr("sys.argv", [script, *flags])
    with pytest.raises(SystemExit) as ended:
        runpy.run_path("sweeps/mine.py", run_name="__main__")
    direct, saved = plans
    assert ended.value.code == 0 and direct.run_ids == saved.run_ids
    assert direct.folder == saved.folder and direct.count == saved.count
    assert direct.request.prune == saved.request.prune
    assert direct.request.labels == saved.request.labels
    if direct.space:
        assert direct.space.distributions() == saved.space.distributions()
    checks = ["check", "--quiet"], ["format", "--check", "--quiet"]
    for check in checks:
        settings = ["--config", str(ROOT / "pyproject.toml")]
        subprocess.run([sys.executable, "-m", "ruff", *check, *settings, "sweeps"], check=True)
    assert run_command(main.cli, ["sweep", *words, "--save", "sweeps/mine.py"]) == 2
    assert "already exists" in capsys.readouterr().err


WITHOUT_RAY = """
import pytest
from tests.support.inline_tune import run_inline
run_inline(pytest.MonkeyPatch())
"""
SHORTER_SWEEPS = {
    r"\"rounds\": 10": r"\"rounds\": 2",
    "seeds=3": "seeds=2",
    "--seeds 0-4": "--seeds 0 rounds=1",
    "search=10": "search=2, seeds=1, rounds=1",
    "range(3, 8)": "[3], rounds=1",
}
FEWER_IMAGES = """
from fedscale.config.methods import SCALES
offline = SCALES["networks"]["offline"]
offline["data"] = offline["data"].model_copy(update={"train_size": 400, "test_size": 100})
"""


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("one_cpu")
def test_the_notebook_runs(tmp_path):
    notebook = json.loads((ROOT / "docs/guide/sweep.ipynb").read_text())
    first = next(cell for cell in notebook["cells"] if cell["cell_type"] == "code")
    first["source"].insert(0, FEWER_IMAGES)
    table = next(cell for cell in notebook["cells"] if "sweep.table()" in cell["source"][-1])
    table["source"].insert(0, WITHOUT_RAY)  # Only the first sweep pays for starting Ray.
    text = json.dumps(notebook)
    for long, short in SHORTER_SWEEPS.items():
        assert long in text
        text = text.replace(long, short)
    (tmp_path / "sweep.ipynb").write_text(text)
    command = [sys.executable, "-m", "nbconvert", "--to", "notebook", "--execute", "--inplace"]
    wait = "--ExecutePreprocessor.startup_timeout=300"
    done = subprocess.run(
        [*command, wait, "sweep.ipynb"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT), "RAY_ADDRESS": "local"},
    )
    assert done.returncode == 0, done.stderr[-2000:]
    cells = json.loads((tmp_path / "sweep.ipynb").read_text())["cells"]
    (swept,) = [cell for cell in cells if "sweep.run()" in cell["source"][-1]]
    (line,) = [each for each in swept["outputs"] if each["output_type"] == "display_data"]
    assert "run 4/4 · 8/8 rounds" in "".join(line["data"]["text/plain"])
    written = ["".join(each.get("text", "")) for each in swept["outputs"] if each is not line]
    assert "now contains your source code" in written.pop(0)
    assert len(written) <= 2 and not any("\x1b" in text for text in written)
    outputs = [each for cell in cells for each in cell.get("outputs", []) if "data" in each]
    assert sum("image/png" in each["data"] for each in outputs) == 4
    assert "defaults" in "".join(outputs[-1]["data"]["text/plain"])


def test_the_notebook_shows_its_outputs_without_machine_paths():
    cells = json.loads((ROOT / "docs/guide/sweep.ipynb").read_text())["cells"]
    definition, *other_code = [cell for cell in cells if cell["cell_type"] == "code"]
    assert "(fs.Algorithm):" in "".join(definition["source"])
    for cell in other_code:
        assert cell["outputs"] or cell["source"][0] == "%%capture\n", cell["source"]
        for output in cell["outputs"]:
            lines = output.get("text") or output["data"]["text/plain"]
            assert not [word for word in " ".join(lines).split() if word.startswith("/")]


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_search_can_vary_the_size_of_in_memory_data(tmp_path):
    x = np.eye(4, dtype=np.float32)[np.arange(200) % 4]
    sweep = Sweep(
        "fedavg",
        data=(x, np.arange(200) % 4),
        backbone=lambda: torch.nn.Linear(4, 4),
        grid={"data.train_size": Axis(low=40, high=120)},
        search=2,
        seeds=1,
        rounds=1,
        **{"data.clients": 4},
    )
    sweep.run(workers=0, address="local", results=str(tmp_path))
    assert set(sweep.runs["status"]) == {"completed"}
    assert sweep.runs["data.train_size"].between(40, 120).all()


@pytest.mark.slow
def test_saved_runs_with_other_settings_are_reported():
    def grid(**keys):
        sweep = Sweep("dfrost", grid={"merge.epsilon": (0.1, 1)}, seeds=1, **keys)
        return [config for config, _ in Plan.make(sweep, Request(seeds=(0,))).grid]

    rows = [
        {"run_id": run.run_id, "method": run.method, **run.flat()}
        for run in grid(overrides={"regime.participation": 0.5})
    ]
    recorded = pd.DataFrame(rows)
    (note,) = reuse.describe_other_settings(grid(), ["merge.epsilon"], recorded)
    assert note.startswith("runs with regime.participation=0.5 are saved in the same folder")
    assert not reuse.describe_other_settings(grid(), ["regime.participation"], recorded)
    other = recorded.assign(method="dpsgd_pt", **{"data.alpha": 0.1, "data.clients": 4})
    (note,) = reuse.describe_other_settings(
        grid(), ["merge.epsilon"], other
    )  # only data keys count
    assert note.startswith("runs with data.clients=4 are saved in the same folder")


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_rerunning_a_complete_sweep_reports_no_other_settings(tmp_path, capsys):
    cases = {"a": {"data.alpha": 0.1}, "b": {"data.alpha": 1.0}}
    small = {"data.train_size": 60, "data.test_size": 20, "data.clients": 4, "rounds": 1}
    small |= {"backbone.name": "linear"}
    sweep = Sweep("fedavg", name="c", cases=cases, seeds=1, overrides=small)
    for _ in range(2):
        sweep.run(results=str(tmp_path), workers=0)
    text = capsys.readouterr().out
    assert "2 of 2 runs are complete" in text and "saved in the same folder" not in text


def test_an_override_that_turns_fedavg_into_fedprox_is_reported():
    sweep = Sweep(["fedavg", "fedprox"], overrides={"local.name": "fedprox"})
    (note,) = Plan.make(sweep, Request(address="local")).notes
    assert note.startswith("fedavg is no longer the published method")


def test_methods_without_local_training_are_not_reported_as_changed():
    notes = Plan.make(Sweep(["fedopal", "afl", "fedcgs"]), Request(address="local")).notes
    assert not [note for note in notes if "published method" in note]

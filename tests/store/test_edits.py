"""What counts as an edit, as a variant and as the same model, and what may then be deleted."""

import importlib
import json
import runpy
import shutil
import sys
from pathlib import Path
from unittest import mock

import pytest
from torch import nn

import fedscale as fs
from fedscale.config.recording import recording
from fedscale.identity.definitions import SourceText
from fedscale.identity.snapshot import take_snapshot
from fedscale.store.checkpoints import checkpoint
from fedscale.store.history import edits
from fedscale.store.history.versions import Use, Version
from fedscale.store.io import files
from fedscale.store.parquet import store
from fedscale.store.searches import selection_updates, tuning
from tests.store.test_sharing import statuses, winner
from tests.store.test_variants import execute, load
from tests.support import records
from tests.support.edited_project import fedscale

pytestmark = pytest.mark.usefixtures("project")
SCRIPT = '''
import fedscale as fs
from torch import nn
import constants
from constants import DEPTH

BASE = 2
WIDTH = 2 * BASE
OPTIONS = {"bias": True}
UNUSED = 0

def make(slope=0.1):
    """A model."""
    layers = [nn.Linear(WIDTH, size, **OPTIONS) for _ in range(DEPTH)]
    return nn.Sequential(*layers, nn.LeakyReLU(slope), nn.Dropout(constants.RATE))

for size in [4]:
    use(make)
'''
CONSTANTS = "DEPTH = 1\nRATE = 0.5\n"


def use_of(script, constants):
    Path("constants.py").write_text(constants)
    found = []

    def use(model):
        snapshot = take_snapshot(type(fs.preset("fedavg", backbone=model).backbone))
        found.append(Use(Version("backbone", "make", ""), "", definitions=snapshot.definitions))

    execute(script, "script", {"use": use})
    del sys.modules["constants"]
    return found[0]


@pytest.mark.slow_except("BASE = 2-BASE = 3-True", "UNUSED = 0-UNUSED = 1-False")
@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("nn.Dropout", "nn.AlphaDropout", True),
        ("slope=0.1", "slope=0.2", True),
        ("BASE = 2", "BASE = 3", True),
        ("UNUSED = 0", "OPTIONS['bias'] = False", True),
        ("DEPTH = 1", "DEPTH = 2", True),
        ("RATE = 0.5", "RATE = 0.25", True),
        ("in [4]:", "in (8,):", False),
        ("UNUSED = 0", "UNUSED = 1", False),
        ("A model", "The model", False),
    ],
)
def test_only_a_change_of_the_source_that_a_model_uses_is_an_edit(old, new, is_edit):
    before = use_of(SCRIPT, CONSTANTS)
    after = use_of(SCRIPT.replace(old, new), CONSTANTS.replace(old, new))
    assert edits.is_edit(before, after) == edits.is_edit(after, before) == is_edit


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["from constants import *", "import constants"])
def test_an_edited_constant_is_found_behind_any_import(statement):
    script = SCRIPT.replace("from constants import DEPTH", statement)
    if "*" not in statement:
        script = script.replace("    layers =", "    from constants import DEPTH\n    layers =")
    edited = CONSTANTS.replace("DEPTH = 1", "DEPTH = 2")
    assert edits.is_edit(use_of(script, CONSTANTS), use_of(script, edited))


def save(
    model, seed=0, status="completed", method="fedavg", sweep="s", results="results", **settings
):
    """Store a command, its run and a checkpoint without training."""
    config = fs.preset(method, backbone=model, seed=seed, **settings)
    with recording(f"{results}/{sweep}", [config], lambda: [config.run_id]):
        content = json.loads(config.json_text())
        row = records.run_record(content, run_id=config.run_id, status=status)
        store.write_run(results, sweep, row)
    files.write_bytes(f"{results}/{sweep}", f"_state/{config.run_id}.safetensors", b"weights")
    return config


def hashes_by_seed():
    runs, said = load("results/s", "runs")
    return runs.groupby("backbone.code")["seed"].agg(sorted).sort_values().tolist(), said


def test_instances_with_random_weights_are_one_model():
    configs = [save(nn.Sequential(nn.Linear(9, 8), nn.BatchNorm1d(8)), seed) for seed in range(3)]
    assert hashes_by_seed() == ([[0, 1, 2]], "")
    own_hash = {"backbone.code": configs[2].code("backbone")}
    assert configs[2].run_id in set(fs.load("results/s", "runs", own_hash)["run_id"])


@pytest.mark.slow
def test_instances_are_one_model_across_sweeps():
    for seed, width in enumerate([8, 8, 8, 9]):
        save(nn.Linear(9, width), seed, sweep=f"s{seed // 2}")
    seeds = load("results", "runs")[0].groupby("backbone.code")["seed"].agg(sorted)
    assert sorted(seeds) == [[0, 1, 2], [3]]


@pytest.mark.slow
def test_other_weights_or_a_repeated_seed_make_another_model():
    def model(scale=1.0):
        layer = nn.Linear(20, 20)
        layer.weight.data *= scale
        return layer

    for seed, scale in [(0, 1), (1, 1), (2, 3), (3, 3), (0, 1)]:
        save(model(scale), seed)
    groups, said = hashes_by_seed()
    assert groups == [[0], [0, 1], [2, 3]] and "several variants of Linear" in said


def test_an_instance_that_fits_two_models_joins_neither():
    for seed in [0, 1, 0, 1, 2, 3]:
        save(nn.Linear(20, 20), seed)
    assert hashes_by_seed()[0] == [[0, 1], [0, 1], [2], [3]]


def test_cases_tell_alternating_instances_apart():
    for seed in range(2):
        for case in ("scratch", "pretrained"):
            save(nn.Linear(20, 20), seed, case=case)
    assert hashes_by_seed() == ([[0, 1], [0, 1]], "")
    assert fs.load("results/s", "runs").groupby("case")["backbone.code"].nunique().max() == 1


@pytest.mark.slow
def test_a_loop_of_release_0_10_loads_whole():
    configs = [save(nn.Sequential(nn.Linear(4, width))) for width in (2, 3)]
    for path in Path("results/s/_versions").iterdir():
        use = json.loads(path.read_text())
        del use["definitions"], use["architecture"], use["arguments"]
        path.write_text(json.dumps(use))
    assert statuses("results/s", *configs) == "current current"
    shutil.rmtree("results/s/_versions")  # Releases before 0.8 stored no record.
    assert statuses("results/s", *configs) == "current current"


RULES = """
import fedscale as fs

def rule(weight):
    class Mine(fs.Algorithm):
        def client_loss(self, client, outputs, y):
            return {factor} * weight * super().client_loss(client, outputs, y)
    return Mine

for weight in {weights}:
    use(rule(weight))
"""


def run_rules(factor, weights, **options):
    configs = []
    source = RULES.format(factor=factor, weights=weights)
    namespace = {"use": lambda rule: configs.append(save("mlp", method=rule, **options))}
    execute(source, "script", namespace)
    return configs


@pytest.mark.slow
def test_an_edit_replaces_only_the_variants_that_were_repeated(capsys):
    old = run_rules(1, [1, 2])
    assert statuses("results/s", *old) == "current current"
    run_rules(3, [2], status="failed")
    assert statuses("results/s", *old) == "stale superseded"
    run_rules(4, [2])
    assert fedscale("runs clean results version_status=superseded --yes") == 0
    assert "cannot see other results folders" in capsys.readouterr().out
    saved = checkpoint.saved_runs("results", "s")
    assert [config.run_id in saved for config in old] == [True, False]


@pytest.mark.slow
def test_the_winners_of_variants_all_count():
    for factor, weights in [(1, [1, 2]), (3, [1])]:
        for config in run_rules(factor, weights):
            selection_updates.add("results/s", [winner(config)])
        assert len(tuning.read("results/s")) == len(weights)


def test_every_table_counts_the_completed_runs_that_it_leaves_out():
    for interval in (1, 2):
        config = fs.preset("fedavg", rounds=2, eval_every=interval)
        records.write("results", "s", json.loads(config.json_text()))
    for table in ("runs", "rounds", "final"):
        assert "leaves out 1 superseded run with other evaluation" in load("results/s", table)[1]
        assert not load("results/s", table, replaced=True)[1]
    assert not load("results/s", "final", {"version_status": "current"})[1]
    assert not load("results/s", "final", {"seed": 1})[1]


def test_a_range_of_rounds_may_begin_below_the_first():
    records.write("results", "s", records.config(rounds=4))
    for rounds in (range(-2, 3), range(-1, 3), [-2, -1, 1, 2]):
        assert fs.load("results/s", where={"round": rounds})["round"].tolist() == [1, 2]
    assert fs.load("results/s", where={"round": [1, -1]})["round"].tolist() == [1, 4]
    with pytest.raises(ValueError, match="is not a round"):
        fs.load("results/s", where={"round": range(-3, 0)})


CHOSEN_WIDTH = """
from torch import nn

WIDTH = int(argument)

class Net(nn.Module):
    {docstring}
    def forward(self, x):
        return {activation}(x[:, :WIDTH])

use(Net)
"""


def run_with_width(width, activation="nn.functional.relu", docstring=""):
    configs = []
    source = CHOSEN_WIDTH.format(activation=activation, docstring=docstring)
    execute(source, "script", {"argument": width, "use": lambda net: configs.append(save(net))})
    return configs[0]


@pytest.mark.slow
def test_an_edit_replaces_only_the_same_value_of_a_command_line_argument():
    old = [run_with_width("4"), run_with_width("16")]
    run_with_width("4", "nn.functional.tanh")
    assert statuses("results/s", *old) == "superseded stale"


def test_a_docstring_does_not_turn_a_variant_into_an_edit():
    configs = [run_with_width("4"), run_with_width("16", docstring='"""A model."""')]
    assert statuses("results/s", *configs) == "current current"


BUILDER = """
from torch import nn

def build():
    layer = nn.Linear(9, 8)
    layer.weight.data += {shift}
    return layer

for seed in {seeds}:
    save(build(), seed)
"""


@pytest.mark.slow
def test_instances_from_an_edited_function_are_not_pooled():
    of_all_definitions = SourceText.of_all_definitions
    for shift, seeds in [(0, [0, 1]), (0, [2]), (0.01, [3, 4])]:
        Path("train.py").write_text(BUILDER.format(shift=shift, seeds=seeds))
        with mock.patch.object(SourceText, "of_all_definitions", autospec=True) as parse:
            parse.side_effect = of_all_definitions
            runpy.run_path("train.py", {"save": save}, run_name="__main__")
        assert parse.call_count == 1, "a script is analysed once for all of its instances"
    assert hashes_by_seed()[0] == [[0, 1, 2], [3, 4]]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "backbone.code="])
def test_the_shown_hash_selects_all_instances_of_a_model(prefix):
    configs = [save(nn.Linear(9, width), seed) for seed, width in enumerate([8, 8, 9])]
    assert fedscale(f"runs clean results/s {prefix}{configs[0].code('backbone')} --yes") == 0
    assert set(checkpoint.saved_runs("results", "s")) == {configs[2].run_id}


MODEL = """
from torch import nn

SLOPE = 0.25

def make(width=4):
    return nn.Sequential(nn.Linear(9, width), nn.LeakyReLU(SLOPE))
"""


def write_model(path, source=MODEL):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(source)


@pytest.mark.slow_except("mine.py-lab/mine.py")
@pytest.mark.parametrize(
    ("first", "second"), [("mine.py", "lab/mine.py"), ("../a/lab/mine.py", "../b/lab/mine.py")]
)
def test_files_with_one_name_are_no_versions_of_each_other(first, second):
    write_model(first)
    write_model(second, MODEL.replace("0.25", "0.5"))
    configs = [save(f"{path}:make") for path in (second, first)]
    assert statuses("results/s", *configs) == "current current"


def test_equal_paths_from_two_directories_are_two_files(monkeypatch):
    write_model("mine.py")
    write_model("lab/mine.py", MODEL.replace("0.25", "0.5"))
    ours = save("mine.py:make")
    monkeypatch.chdir("lab")
    theirs = save("mine.py:make", results="../results")
    assert statuses("../results/s", ours, theirs) == "current current"


@pytest.mark.slow
def test_an_edit_is_found_in_a_moved_project(project, monkeypatch):
    write_model("mine.py")
    old = save("mine.py:make")
    monkeypatch.chdir(project.rename(project.with_name("moved")))
    write_model("mine.py", MODEL.replace("0.25", "0.5"))
    assert statuses("results/s", old, save("mine.py:make")) == "superseded current"


def test_an_edit_is_found_from_another_working_directory(project, monkeypatch):
    write_model("lab/mine.py")
    old = save("lab/mine.py:make")
    write_model("lab/mine.py", MODEL.replace("0.25", "0.5"))
    monkeypatch.chdir("lab")
    Path("results").symlink_to(project / "results")
    assert statuses("results/s", old, save("mine.py:make")) == "superseded current"


STUDY = """
from functools import partial
import mine

if has_baseline:
    save("mlp")
for width in (4, 6):
    edit(width)
    configs.append(save(partial(mine.make, width)))
"""


@pytest.mark.slow_except("LeakyReLU-ELU-False-4")
@pytest.mark.parametrize(
    ("old", "new", "has_baseline", "edited_before"),
    [
        ("LeakyReLU", "ELU", False, 4),
        ("LeakyReLU", "ELU", False, 6),
        ("0.25", "0.5", True, 4),
        ("0.25", "0.5", False, 6),
    ],
)
def test_an_edit_while_a_script_runs_is_an_edit(old, new, has_baseline, edited_before):
    def edit(width):
        if width == edited_before:
            write_model("mine.py", MODEL.replace(old, new))

    write_model("mine.py")
    Path("study.py").write_text(STUDY)
    configs = []
    names = {"save": save, "edit": edit, "configs": configs, "has_baseline": has_baseline}
    runpy.run_path("study.py", names, run_name="__main__")
    assert statuses("results/s", *configs) == "current current"
    importlib.reload(sys.modules["mine"])
    runpy.run_path("study.py", names, run_name="__main__")
    assert statuses("results/s", *configs) == "superseded superseded current current"

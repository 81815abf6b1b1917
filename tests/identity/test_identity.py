"""Run IDs depend on all code and values reachable from custom components, and nothing else."""

import copy
import importlib
import logging
import os
import pickle
import subprocess
import sys
import textwrap

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import fedscale as fs
from fedscale.engine.problems import load_problem, partition_data
from fedscale.engine.worker import ClientWorker
from fedscale.identity import fingerprint
from fedscale.identity.walk import Walk
from fedscale.sweep import Request
from fedscale.sweep.planning.plan import Plan

STUDY = '''
import argparse
import dataclasses
import functools
import sys

import numpy as np
import torch

import fedscale as fs
import helpers
from helpers import scaled as better


@dataclasses.dataclass
class Settings:
    power: float = 1.0


RATE, SPARE, ROOM = 0.5, 1, {"b", "a", "c"}
TABLE = np.arange(6.0)[::2]
CONSTANTS = torch.ones(3)
given = argparse.Namespace(limit=3, out="here")
own = Settings()


def spare():
    return 1


def repeated(function):
    @functools.wraps(function)
    def call(*values, times=2):
        return function(*values) * times

    return call


@repeated
def late(values):
    import later

    return later.shifted(values)


def made(width):
    return lambda values: values + width


class Inner:
    depth = 2

    @property
    def half(self):
        return self.depth / 2


class Base(fs.Merge):
    near: int = 3

    def first(self, values):
        return helpers.joined(values) + CONSTANTS.sum() + len(ROOM)


class Mine(Base):
    """Of a test."""

    part: float = 0.5
    added = staticmethod(made(4))

    def merge(self, near):
        return near.each(self.first)

    def second(self, values, most=given.limit):
        for number in range(2):
            try:
                values = better(late(values)) * RATE * TABLE[0]
            except ValueError:
                values = own.power * values
        return self.added(values) * Inner().half * given.limit


if __name__ == "__main__":
    print(fs.preset("dpsgd_pt", merge=Mine()).run_id)
'''
HELPERS = """
SCALE = 2
def joined(values): return values.mean(0)
def scaled(values): return SCALE * values
def unused(values): return 0
"""
LATER = "STEP = 1\ndef shifted(values): return values + STEP\nOTHER = 1\n"
FILES = {"study.py": STUDY, "helpers.py": HELPERS, "later.py": LATER}

RELEVANT_EDITS = [
    ("study.py", "RATE, SPARE, ROOM = 0.5", "RATE, SPARE, ROOM = 0.6"),
    ("study.py", '{"b", "a", "c"}', '{"b", "a", "d"}'),
    ("study.py", "np.arange(6.0)[::2]", "np.arange(6.0)[::-2]"),
    ("study.py", "torch.ones(3)", "torch.ones(3, requires_grad=True)"),
    ("study.py", "torch.ones(3)", "torch.ones(3, dtype=torch.float64)"),
    ("study.py", "limit=3", "limit=4"),
    ("study.py", "power: float = 1.0", "power: float = 1.5"),
    ("study.py", "own = Settings()", "own = Settings(2.0)"),
    ("study.py", "times=2", "times=3"),
    ("study.py", "@repeated\n", ""),
    ("study.py", "values + width", "values - width"),
    ("study.py", "made(4)", "made(5)"),
    ("study.py", "depth = 2", "depth = 3"),
    ("study.py", "self.depth / 2", "self.depth / 3"),
    ("study.py", "near: int = 3", "near: int = 4"),
    ("study.py", "part: float = 0.5", "part: float = 0.25"),
    ("study.py", "range(2)", "range(3)"),
    ("study.py", "except ValueError", "except TypeError"),
    ("study.py", "import scaled as better", "import unused as better"),
    ("helpers.py", "SCALE = 2", "SCALE = 3"),
    ("helpers.py", "mean(0)", "sum(0)"),
    ("later.py", "STEP = 1", "STEP = 1.0"),
    ("later.py", "values + STEP", "values - STEP"),
]
IRRELEVANT_EDITS = [
    ("study.py", "SPARE, ROOM = 0.5, 1", "SPARE, ROOM = 0.5, 2"),
    ("study.py", "def spare():\n    return 1", "def spare():\n    return 2"),
    ("study.py", '    """Of a test."""\n', ""),
    ("study.py", "class Mine(Base):", "# a comment\n\n\n\nclass Mine(Base):"),
    (
        "study.py",
        "return near.each(self.first)",
        "return near.each(\n            self.first\n        )",
    ),
    ("study.py", 'out="here"', 'out="there"'),
    ("helpers.py", "return 0", "return 1"),
    ("later.py", "OTHER = 1", "OTHER = 2"),
]


def write(folder, files=FILES, old="", new="", where=""):
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        assert name != where or old in text
        (folder / name).write_text(text.replace(old, new) if name == where else text)
    return folder


def run_id_in(folder):
    return fs.preset("dpsgd_pt", **{"merge.name": f"{folder}/study.py:Mine"}).run_id


@pytest.fixture(scope="module")
def reference_id(tmp_path_factory):
    return run_id_in(write(tmp_path_factory.mktemp("right")))


@pytest.mark.slow_except("study.py-limit=3-limit=4", "study.py-values *", "study.py-except *")
@pytest.mark.parametrize("where, old, new", RELEVANT_EDITS, ids=lambda value: value[:30])
def test_editing_reachable_code_changes_the_run_id(where, old, new, reference_id, tmp_path):
    assert run_id_in(write(tmp_path, FILES, old, new, where)) != reference_id


@pytest.mark.slow_except("study.py-SPARE, *")
@pytest.mark.parametrize("where, old, new", IRRELEVANT_EDITS, ids=lambda value: value[:30])
def test_other_edits_keep_the_run_id(where, old, new, reference_id, tmp_path):
    assert run_id_in(write(tmp_path, FILES, old, new, where)) == reference_id


def python(*words, cwd, **more):
    command = [sys.executable, *map(str, words)]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=cwd, env={**os.environ, **more}
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


BASES = """
import hashlib
import fedscale.config.methods
from fedscale.identity.walk import Walk
from fedscale.core.part import Part

def below(kind):
    for each in kind.__subclasses__():
        yield each
        yield from below(each)

for kind in sorted({*below(Part)}, key=lambda kind: (kind.__module__, kind.__qualname__)):
    if kind.__module__.startswith("fedscale."):
        print(kind.__qualname__, Walk().hash(type("Own", (kind,), {"extra": lambda self: 1})))
"""
CELLS = """
import sys
from IPython.core.interactiveshell import InteractiveShell
shell = InteractiveShell.instance()
for cell in open("study.py").read().split("\\n\\n\\n"):
    shell.run_cell(cell).raise_error()
"""
GIVEN = "import study, fedscale as fs; print(fs.preset('dpsgd_pt', merge=study.Mine()).run_id)"


@pytest.mark.slow
def test_run_id_is_independent_of_process_and_folder(reference_id, tmp_path):
    folder = write(tmp_path / "a folder")
    assert python("-O", "study.py", cwd=folder, PYTHONHASHSEED="4") == reference_id
    printed = python("-c", CELLS + GIVEN, cwd=folder, IPYTHONDIR=str(tmp_path), PYTHONHASHSEED="3")
    assert printed.splitlines()[-2:] == [reference_id] * 2


@pytest.mark.slow
def test_subclasses_of_every_component_hash_reproducibly(tmp_path):
    names = [python("-c", BASES, cwd=tmp_path, PYTHONHASHSEED=seed) for seed in "12"]
    assert names[0] == names[1] and len({*names[0].splitlines()}) >= 70


SMALL = {"backbone.name": "linear", "data.train_size": 60, "data.test_size": 20, "rounds": 1}
SMALL["data.partition"] = "iid"
ARRIVES = """
import pickle, sys
run = pickle.load(open("run", "rb"))
import fedscale as fs
print(run.run_id, run.replace({"seed": 0}).run_id, pickle.loads(pickle.dumps(run)) is run)
print(fs.run(run).rounds["loss"].tolist())
"""
FAR = """
import importlib
import logging
import os
import sys

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "lib"))
import fedscale as fs
import package


class Mine(fs.Merge):
    def merge(self, near):
        import late.inner as inner

        named = importlib.import_module("by_name")
        return near.each(lambda values: named.one(inner.same(package.mean(values))))
"""
LIB = {
    "package/__init__.py": "from package import first\ndef mean(v): return first.mean(v)\n",
    "package/first.py": (
        "import package\nfrom . import second\nLOG = open(__file__)\n"
        "def mean(v): return second.HALF * 2 * v.mean(0)\ndef log(): return LOG\n"
    ),
    "package/second.py": "import package\nHALF = 0.5\ndef back(): return package.mean\n",
    "late/__init__.py": "",
    "late/inner.py": "def same(v):\n    from .deeper import also\n    return also(v)\n",
    "late/deeper.py": "def also(v): return v\n",
    "by_name.py": "def one(v): return v\n",
}


@pytest.mark.slow
def test_user_modules_are_serialized_by_value(tmp_path):
    """Circular and function-level imports work in a process that has none of the files."""
    for name, text in {
        **{f"lib/{name}": text for name, text in LIB.items()},
        "far.py": FAR,
    }.items():
        (tmp_path / "here" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "here" / name).write_text(text)
    code = f"""
        import pickle, fedscale as fs
        run = fs.preset("dpsgd", **{{"merge.name": "here/far.py:Mine", **{SMALL}}})
        pickle.dump(run, open("run", "wb"))
        print(run.run_id)
        print(fs.run(run).rounds["loss"].tolist())
    """
    name, loss = python("-c", textwrap.dedent(code), cwd=tmp_path).splitlines()
    (tmp_path / "here").rename(tmp_path / "gone")
    assert python("-c", ARRIVES, cwd=tmp_path).splitlines() == [f"{name} {name} True", loss]


@pytest.mark.slow
def test_same_named_modules_in_two_folders_stay_separate(tmp_path, reference_id):
    folders = [
        write(tmp_path / "a"),
        write(tmp_path / "b", FILES, "mean(0)", "sum(0)", "helpers.py"),
    ]
    assert [run_id_in(folder) == reference_id for folder in (*folders, *folders)] == [
        True,
        False,
    ] * 2
    write(folders[1], FILES, "STEP = 1", "STEP = 2", "later.py")
    assert run_id_in(folders[0]) == reference_id != run_id_in(folders[1])


PLAIN = st.none() | st.booleans() | st.integers(-3, 3) | st.floats() | st.text(max_size=2)
VALUES = st.recursive(
    PLAIN | st.lists(PLAIN, max_size=3).map(np.array),
    lambda inside: (
        st.lists(inside, max_size=3)
        | st.dictionaries(st.text(max_size=2), inside, max_size=3)
        | st.lists(inside, max_size=3).map(tuple)
        | st.frozensets(PLAIN, max_size=3)
    ),
    max_leaves=6,
)


def hashed(value):
    return Walk().hash([value])


def describe(value):
    """Describe a value with its types, and with sets sorted."""
    if isinstance(value, np.ndarray):
        return f"{value.dtype}{value.shape}{describe(value.tolist())}"
    if isinstance(value, dict):
        return f"{{{[(describe(k), describe(v)) for k, v in value.items()]}}}"
    if isinstance(value, frozenset):
        return f"set{sorted(map(describe, value))}"
    if isinstance(value, list | tuple):
        return f"{type(value)}{list(map(describe, value))}"
    return f"{type(value)}{value!r}"


@pytest.mark.slow
@settings(max_examples=75, derandomize=True, deadline=None)
@given(VALUES, VALUES)
def test_values_are_hashed_by_content(value, other):
    assert (
        hashed(value) == hashed(copy.deepcopy(value)) == hashed(pickle.loads(pickle.dumps(value)))
    )
    assert hashed([value, value]) == hashed([value, copy.deepcopy(value)])
    assert (hashed(value) == hashed(other)) == (describe(value) == describe(other))


def test_cyclic_values():
    def ring(count, last):
        first = here = []
        for _ in range(count - 1):
            here.append([])
            here = here[0]
        here.append(first)
        here += last
        return first

    assert hashed(ring(1, [])) == hashed(ring(1, [])) == hashed(ring(4, []))  # indistinguishable
    assert len({hashed(ring(n, [1])) for n in (1, 2, 3)}) == 3


def network(change=lambda module: None):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Flatten(), nn.Linear(784, 4), nn.BatchNorm1d(4), nn.Linear(4, 10))
    module.register_buffer("spare", torch.zeros(1), persistent=False)
    change(module)
    return module


@pytest.mark.parametrize(
    "change",
    [
        lambda module: module[1].requires_grad_(False),
        lambda module: module[1].weight.data.add_(1),
        lambda module: module[2].eval(),
        lambda module: module.spare.add_(1),
        lambda module: setattr(module[2], "eps", 1e-3),
        lambda module: module.register_forward_hook(lambda module, given, made: 2 * made),
    ],
    ids=["frozen", "weights", "mode", "buffer", "setting", "hook"],
)
def test_model_changes_alter_the_run_id(change):
    names = [fs.preset("fedavg", backbone=network(*more)).run_id for more in ((), (), (change,))]
    assert names[0] == names[1] != names[2]


def test_a_worker_reuses_its_learner_only_for_an_identical_model():
    worker, learners = ClientWorker(), []
    for net in (network(), network(), network(lambda module: module[1].requires_grad_(False))):
        keys = {"data.clients": 2, "data.train_size": 20, "data.test_size": 10}
        run = fs.preset("fedavg", backbone=net, **keys)
        problem = load_problem(run)
        worker.setup(run, problem, range(2), *partition_data(run, problem.dataset))
        learners.append(worker.learner)
    assert learners[0] is learners[1] is not learners[2]


COUNTER, TABLE, RATE = 0, {}, 1.0


def rated(values):
    return RATE * values.mean(0)


class Counts(fs.Merge):
    def merge(self, near):
        global COUNTER
        COUNTER += 1
        TABLE[COUNTER] = near.weights.shape
        return near.each(rated)


@pytest.mark.slow
def test_globals_modified_by_a_run_keep_its_id(monkeypatch):
    run = fs.preset("dpsgd", merge=Counts(), **SMALL)
    assert fs.run(run).summary["run_id"] == run.run_id and COUNTER
    assert fs.preset("dpsgd", merge=Counts(), **SMALL).run_id == run.run_id
    monkeypatch.setattr(sys.modules[__name__], "RATE", 0.5)  # as a cell that is run again
    assert fs.run(run).summary["run_id"] != run.run_id
    monkeypatch.setattr(sys.modules[__name__], "RATE", 1.0)
    monkeypatch.setattr(sys.modules[__name__], "rated", lambda values: values[0])
    assert fs.preset("dpsgd", merge=Counts(), **SMALL).run_id != run.run_id


def test_reloading_an_edited_module_changes_the_run_id(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(write(tmp_path, {"reloaded.py": "def mean(v): return v.mean(0)\n"}))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    reloaded = importlib.import_module("reloaded")

    class Own(fs.Merge):
        def merge(self, near):
            return near.each(reloaded.mean)

    before = fs.preset("dpsgd_pt", merge=Own()).run_id
    (tmp_path / "reloaded.py").write_text("def mean(v): return v.sum(0)\n")
    assert fs.preset("dpsgd_pt", merge=Own()).run_id == before  # what runs is the old one
    importlib.reload(reloaded)
    assert fs.preset("dpsgd_pt", merge=Own()).run_id != before


def test_an_unhashable_value_is_reported_once(caplog):
    stream = open(__file__)  # noqa: SIM115
    log = logging.getLogger("quiet")

    class Own(fs.Merge):
        def merge(self, near):
            log.info(stream.name)

    with stream, caplog.at_level(logging.WARNING):
        names = {fs.preset("dpsgd_pt", merge=Own()).run_id for _ in range(3)}
    (line,) = [
        each.getMessage() for each in caplog.records if "cannot be hashed" in each.getMessage()
    ]
    assert len(names) == 1 and "stream of" in line and "TextIOWrapper" in line


def test_planning_fingerprints_each_class_once(monkeypatch):
    walks = []
    real = fingerprint.Walk
    monkeypatch.setattr(fingerprint, "Walk", lambda: walks.append(0) or real())
    sweep = fs.Sweep("dpsgd_pt", merge=Counts(), seeds=50)
    assert len(Plan.make(sweep, Request(seeds=sweep.seeds)).grid) == 50
    assert len(walks) == 1


RELEASED_IDS = {
    "dfrost paper": "dfrost-s0-62ce0f15add4",
    "dfrost offline": "dfrost-s0-3d107ab97289",
    "davg_adam_pt paper": "davg_adam_pt-s0-aca86877d3d9",
    "fedavg paper": "fedavg-s0-b2498e4cb41c",
    "scaffold offline": "scaffold-s0-ad914cb4587b",
    "afl offline": "afl-s0-38f8258b22d9",
    "dense paper": "dense-s0-55e95f1e992e",
    "ntkdfl offline": "ntkdfl-s0-9d3d58f4c486",
}


def test_builtin_run_ids_are_unchanged():
    assert {name: fs.preset(*name.split()).run_id for name in RELEASED_IDS} == RELEASED_IDS
    faster = fs.preset("fedopal", **{"local.prompt_lr": 0.02})
    assert faster.run_id == "fedopal-s0-b1c2440487e8"
    plain = fs.preset("ssdfl", "paper", **{"graph.connect": "allow"})
    assert plain.run_id == "ssdfl-s0-9f6d17bbdac3"
    changed = {"local.lr": 0.5, "merge.name": "mean", "metric.name": "f1", "seed": 3}
    assert fs.preset("fedavg", **changed).run_id == "fedavg-s3-eaeb741caca0"
    every_batch = {"backbone.name": "timm:resnet18", "local.drop_tiny_batch": False}
    assert fs.preset("fedavg", **every_batch).run_id == "fedavg-s0-ec0cf65760eb"

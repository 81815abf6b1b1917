"""Annotations and bytecode are read correctly in this Python, and safely in a later one."""

import dis
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.algorithms.runtime import declarations
from fedscale.algorithms.runtime.side_effects import possible_side_effect
from fedscale.core.introspection import instructions
from fedscale.core.part import declaring_class
from fedscale.engine.api import check_model, load_problem
from fedscale.identity.code import Reference, normalize_bytecode
from fedscale.models.full.copies import faithful_copy
from fedscale.models.inspection.writes import written_tensors

SMALL = {"data.name": "synthetic", "data.synthetic_samples": 80, "data.clients": 2, "rounds": 1}


def defined(source):
    """Return the names that `source` defines, compiled anew so that no cache knows them."""
    namespace = {"__name__": "example", "fs": fs, "nn": nn, "torch": torch}
    exec(source, namespace)
    return namespace


MIXED = """
from typing import ClassVar, Literal

class Mine(fs.Algorithm):
    lam: float = 1
    steps = 2
    mode: Literal["a", "b"] = "a"
    LIMIT: ClassVar[int] = 3
"""


def test_an_annotation_decides_a_settings_type_beside_settings_without_one():
    mine = defined(MIXED)["Mine"]
    assert list(mine.model_fields) == ["lam", "steps", "mode"]
    assert mine(lam=0.5).lam == 0.5 and mine.LIMIT == 3
    assert declaring_class(mine, "lam") is declaring_class(mine, "steps") is mine
    assert declaring_class(fs.Local, "lr") is fs.Local
    with pytest.raises(fs.ConfigError, match="mode"):
        fs.preset(mine, **{"algorithm.mode": "c"})


UNDEFINED_NAMES = """
class Net(nn.Module):
    scale: Undefined

    def __init__(self, num_classes: int, width: int = 3, unused: Undefined = None):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(60, width), nn.Linear(width, num_classes))

    def forward(self, x: Undefined) -> Undefined:
        return self.layers(x)

class Mine(fs.Algorithm):
    def select(self, server: Undefined, candidates: Undefined) -> Undefined:
        return candidates

    def client_loss(self, client: Undefined, outputs, y):
        return nn.functional.cross_entropy(outputs, y)
"""


@pytest.mark.slow
def test_annotations_may_have_names_that_only_a_type_checker_imports():
    names = defined(UNDEFINED_NAMES)
    config = fs.preset(names["Mine"], backbone=names["Net"], **SMALL, **{"backbone.width": 5})
    assert fs.run(config).summary["status"] == "completed"


def test_every_instruction_of_this_python_is_known():
    internal = ("INSTRUMENTED", "RESERVED", "ENTER_EXECUTOR", "INTERPRETER_EXIT", "EXIT_INIT_CHECK")
    names = {name for name, opcode in dis.opmap.items() if opcode < 256}
    others = {name for name in names - instructions.KNOWN if not name.startswith(internal)}
    assert all("BORROW" in name or name.count("_FAST") == 2 for name in others), others


def test_a_module_that_is_loaded_together_with_a_variable_is_hashed():
    source = "def scaled(x):\n    import helpers\n    return max(x, helpers.LIMIT)"
    reads = normalize_bytecode(defined(source)["scaled"].__code__).reads
    assert Reference("helpers", ("LIMIT",), level=0, top=True) in reads


@pytest.fixture(params=[False, True], ids=["known", "unknown"])
def is_unknown(request, monkeypatch):
    """Whether `-x` compiles to an instruction that fedscale does not know."""
    if request.param:
        monkeypatch.setattr(instructions, "KNOWN", instructions.KNOWN - {"UNARY_NEGATIVE"})
    return request.param


def with_negation(source, is_unknown):
    # Equal code objects share an entry in the caches, so the two cases get other line numbers.
    return defined("\n" * is_unknown + source)


MODEL = """
class Net(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.linear = nn.Linear(60, num_classes)
        self.register_buffer("mean", torch.zeros(60))

    def forward(self, x):
        return self.linear(-x - self.mean)
"""


def test_a_buffer_beside_an_unknown_instruction_counts_as_written(is_unknown):
    model = with_negation(MODEL, is_unknown)["Net"](2)
    assert list(written_tensors(model)) == ["mean"] * is_unknown


def test_a_model_with_an_unknown_instruction_takes_the_plain_path(is_unknown):
    source = MODEL.replace(" - self.mean", "")
    config = fs.preset("fedavg", backbone=with_negation(source, is_unknown)["Net"], **SMALL)
    learner = check_model(config, load_problem(config))
    assert learner.plain_reason == "Net.forward uses the instruction UNARY_NEGATIVE" * is_unknown


METHOD = """
LIMIT = 3

class Mine(fs.Algorithm):
    def client_loss(self, client, outputs, y):
        return -outputs.log_softmax(1).gather(1, y[:, None]).mean()

    def client_update(self, client, message):
        return -client.protocol.LIMIT
"""


def test_a_method_with_an_unknown_instruction_gets_no_shortcut(is_unknown):
    mine = with_negation(METHOD, is_unknown)["Mine"]
    assert bool(possible_side_effect(mine.client_loss, mine)) == is_unknown
    assert declarations.ignores_message(mine, "client_update") != is_unknown
    reads = normalize_bytecode(mine.client_update.__code__).reads
    assert (Reference("LIMIT") in reads) == is_unknown


@pytest.mark.parametrize(
    ("store", "fetch"),
    [
        (lambda f: f, lambda stored: stored),
        (lambda f: [(1, f)], lambda stored: stored[0][1]),
        (lambda f: {"key": {f}}, lambda stored: min(stored["key"])),
        (lambda f: partial(f), lambda stored: stored),
        (lambda f: partial(dict, key=f), lambda stored: stored()["key"]),
        (lambda f: SimpleNamespace(function=f), lambda stored: stored.function),
    ],
)
def test_the_closures_of_a_copied_model_refer_to_the_copy(store, fetch):
    model = nn.Linear(2, 2)
    model.stored = store(lambda: model)
    copied = faithful_copy(model)
    assert fetch(copied.stored)() is copied and fetch(model.stored)() is model

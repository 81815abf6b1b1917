"""Custom components: the examples of components.md, and the errors of invalid ones."""

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale
from fedscale.cli.main import cli
from fedscale.config import ConfigError, help_texts
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import load_problem
from fedscale.sweep import Request
from fedscale.sweep.options import BAD_INPUT, FAILED, run_command
from fedscale.sweep.planning import reuse
from fedscale.sweep.planning.plan import Plan
from tests.support.inline_tune import without_figures

pytestmark = pytest.mark.usefixtures("small_transformers")

PAGE = (Path(__file__).parents[2] / "docs/reference/components.md").read_text()
AGGREGATION = (Path(__file__).parents[2] / "docs/reference/aggregation.md").read_text()
SMALL = [
    "rounds=4",
    "eval_every=2",
    "precision=float32",
    "data.train_size=40",
    "data.test_size=20",
    "local.epochs=1",
]
BRIEF = ["rounds=2", *SMALL[1:], "local.steps=1"]


@pytest.fixture(scope="module")
def examples(tmp_path_factory):
    """Return a folder with the manual's example files and seven from earlier manuals."""
    folder = tmp_path_factory.mktemp("own parts")
    released = Path(__file__).parents[1] / "released/ad9028a/parts"
    for name in ("krum.py", "momentum.py", "private.py", "recall.py", "topk.py"):
        (folder / name).write_text((released / name).read_text())
    for path in Path(__file__).with_name("batched_examples").glob("*.py"):
        (folder / path.name).write_text(path.read_text())
    for name, text in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE + AGGREGATION, re.S):
        (folder / name).write_text(text)
    return folder


@pytest.fixture
def workdir(examples, monkeypatch):
    monkeypatch.chdir(examples)
    return examples


def run_cli(command, capsys, *more):
    status = run_command(cli, [*command, *more])
    return status, capsys.readouterr()


COMMANDS = [line.split()[1:] for line in re.findall(r"^    (fedscale run .*)$", PAGE, re.M)]
PARTS = [
    ("fedavg", "server.name=nesterov.py:Nesterov", ["merge.head=local"]),
    ("fedavg", "merge.name=krum.py:Krum", ["merge.nearest=1"]),
    ("dpsgd_pt", "merge.name=krum.py:Krum", ["merge.nearest=1"]),
    ("fedavg", "merge.name=fair.py:Fair", ["merge.q=2"]),
    ("fedavg", "local.name=prox.py:Prox", ["local.mu=0.1"]),
    ("fedavg", "local.name=control.py:Control", []),
    ("dpsgd", "local.name=control.py:Control", []),
    ("fedavg", "local.name=momentum.py:ServerMomentum", ["local.beta=0.5"]),
    ("fedavg", "local.name=rep.py:Rep", ["merge.head=local"]),
    ("fedavg", "local.name=topk.py:TopK", ["local.share=0.2"]),
    ("fedavg", "local.name=private.py:Private", ["regime.average=uniform"]),
    ("fedavg", "local.name=moon.py:Moon", ["local.mu=5"]),
    ("davg_adam_pt", "local.name=moon.py:Moon", []),
    ("dpsgd_pt", "regime.name=pairs.py:Pairs", []),
    ("davg_adam_pt", "regime.name=choice.py:Choice", ["regime.part=2"]),
    ("dpsgd", "optimizer.name=sign.py:Sign", ["local.lr=0.001"]),
    ("fedavg", "metric.name=recall.py:worst_recall", []),
    ("dfrost", "metric.name=recalls.py:Recalls", []),
]


@pytest.mark.slow_except("steps: int = 3")
@pytest.mark.parametrize(
    "text",
    [
        "@functools.lru_cache\n    def merge(self, near): return self.helper(near)",
        "@pydantic.model_validator(mode='after')\n    def _fine(self): return self",
        "steps: int = 3",
        "@staticmethod\n    def merge(near): return near.mean()",
    ],
)
def test_decorated_and_unusual_overrides_are_accepted(text, tmp_path):
    helper = "    def helper(self, near): return near.mean()\n" if "merge" in text else ""
    (tmp_path / "own.py").write_text(
        "import functools, pydantic\nimport fedscale as fs\n"
        f"class Own(fs.Merge):\n    {text}\n{helper}"
    )
    assert small("davg_adam_pt", **{"merge.name": f"{tmp_path}/own.py:Own"}).merge.origin


def test_the_guide_has_an_example_of_every_component_kind():
    written = set(re.findall(r"class \w+\(fs\.(\w+)\)", PAGE))
    kinds = {"Merge", "Local", "Regime", "Graph", "Data", "Optimizer", "Head", "Metric", "Task"}
    assert written == {*kinds, "Classification"}
    assert len(COMMANDS) == 5


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS, ids=lambda words: words[2].split(":")[-1])
def test_commands_in_the_component_guide_are_accepted(command, workdir, capsys):
    small = [word for word in BRIEF if command[1] != "afl" or not word.startswith("local.")]
    status, output = run_cli(command, capsys, *small)
    assert status == 0 and "completed" in output.out, output.err


@pytest.mark.slow
@pytest.mark.parametrize("method, part, more", PARTS, ids=lambda value: str(value)[:40])
def test_examples_run(method, part, more, workdir, capsys):
    status, output = run_cli(["run", method, part], capsys, *more, *BRIEF)
    assert status == 0 and "completed" in output.out, output.err


def test_multi_label_classification(workdir, tmp_path):
    """Load multi-label data from arrays and from a file, and recompute F1 independently."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(400, 6)).astype(np.float32)
    y = (x[:, :4] > [-0.5, 0, 0.5, 1]).astype(int)
    np.savez(tmp_path / "own.npz", x=x, y=y)
    keys = {"task": "several.py:Several", "backbone.name": "mlp", "data.clients": 3, "rounds": 8}
    keys |= {"local.lr": 0.3, "local.batch_size": 7, "metric.average": "macro"}
    keys["metric.name"] = "sklearn.metrics:f1_score"
    run = fedscale.run(fedscale.preset("fedavg", data=(x, y), **keys))
    f1 = run.rounds["f1_mean"].iloc[-1]
    assert f1 > 0.8
    test = run.config.data.load().test
    predicted, labels = fedscale.load_model(run)(x[test.rows]).numpy() > 0, y[test.rows] > 0
    both = predicted.sum(1) + labels.sum(1)
    assert (test.targets == labels).all() and len(test) > 50
    per_sample = np.where(both, 2 * (predicted & labels).sum(1) / np.maximum(both, 1), 1)
    assert per_sample.mean() == pytest.approx(f1, abs=1e-6)
    each = 2 * (predicted & labels).sum(0) / (predicted.sum(0) + labels.sum(0))
    assert run.rounds["f1_score"].iloc[-1] == pytest.approx(each.mean(), abs=1e-6)
    file = fedscale.preset("fedavg", **{**keys, "data.name": str(tmp_path / "own.npz")})
    assert (file.data.load().test.targets == test.targets).all()
    with pytest.raises(
        ConfigError, match=r"=classification: .* multi-label.* target_type='multilabel'"
    ):
        fedscale.preset("fedavg", data=(x, y), **{"backbone.name": "mlp"})
    with pytest.raises(ConfigError, match="same labels: there is nothing to predict"):
        fedscale.preset("fedavg", data=(x, 0 * y), **keys)
    with pytest.raises(ConfigError, match="400 of 1,600 labels are missing"):
        fedscale.preset("fedavg", data=(x, np.where([1, 1, 1, 0], y, np.nan)), **keys)


def small(method, **more):
    return fedscale.preset(method, **{**dict(word.split("=") for word in SMALL), **more})


@pytest.mark.slow
def test_documented_fedprox_and_scaffold_match_the_built_in_ones(workdir):
    for method, part in (("fedprox", "prox.py:Prox"), ("scaffold", "control.py:Control")):
        custom = fedscale.run(small(method, **{"local.name": part}))
        built_in = fedscale.run(small(method))
        assert (custom.payload["head.weight"] == built_in.payload["head.weight"]).all()


def test_server_breaks_ties_equally_for_all_clients(workdir):
    """With nearest=1, the two closest models always have the same Krum score."""
    run = fedscale.run(small("fedavg", **{"merge.name": "krum.py:Krum", "merge.nearest": 1}))
    assert all((value == value[:1]).all() for value in run.payload.values())


@pytest.mark.slow
def test_loss_based_client_sampling_resumes_exactly(workdir, tmp_path):
    keys = {"regime.name": "choice.py:Choice", "regime.part": 2, "rounds": 5, "eval_every": 1}
    c = small("fedavg", **keys)
    loaded = load_problem(c)

    def start(root=""):
        sink = Sink(root, "s")
        return RoundOrchestrator(c, loaded, loaded.dataset, InlinePool(1, "cpu"), sink, True)

    whole, chosen = start(), []
    for number in range(5):
        losses = whole.executor.collect_client_stats()["loss"]
        drawn = c.rng(c.regime, number + 1).permutation(len(losses))[:10]
        right = {*drawn[np.argsort(-losses[drawn])][:2].tolist()}
        before = whole.payload()["head.weight"]
        whole.advance()
        chosen.append(right)
        assert whole.tables["rounds"][-1]["active_clients"] == 2
        assert (before == before[:1]).all(), "the server's model"
    assert len({frozenset(each) for each in chosen}) > 1
    first = start(str(tmp_path))
    first.advance()
    first.advance()
    again = start(str(tmp_path))
    assert again.committed == 2
    while not again.done:
        again.advance()
    for name, value in whole.payload().items():
        assert (again.payload()[name] == value).all()


def test_compressed_message_sizes_are_recorded(workdir):
    sent = [
        fedscale.run(small("fedavg", **part)).rounds["bytes_sent"].iloc[0]
        for part in ({}, {"local.name": "topk.py:TopK", "local.share": 0.1})
    ]
    assert sent[1] == pytest.approx(0.2 * sent[0], rel=0.01)  # 10% of values, plus indices


STEPS = """
import torch
import torch.nn.functional as F
import fedscale as fs

class Body(fs.Local):
    def train(self, me):
        head = me.fit(me.trained.only("head")).params
        fixed = me.fit(fixed=head).params
        assert fixed.keys() == me.trained.keys() - head.keys()
        plain = me.fit({k: me.trained[k] for k in fixed}).params
        assert not all(torch.equal(fixed[k], plain[k]) for k in fixed)
        return head | fixed

class Steps(fs.Local):
    def initial(self, me):
        return {"sent.steps": torch.zeros(len(me.ids))}

    def train(self, me):
        fit = me.fit()
        wide = {k: v.double() for k, v in fit.params.items()}
        return wide | {"sent.steps": fit.steps}

class Empty(fs.Local):
    def train(self, me): return me.fit(me.trained.only("body")).params

class Late(fs.Local):
    def eval_parameters(self, me): return me.fit().params

class Again(fs.Local):
    def receive(self, near, merged): return near.fit().params

class Plain(fs.Local):
    def train(self, me): return me.fit(loss=self.entropy).params
    def entropy(self, own, labels): return F.cross_entropy(own.logits, labels, reduction="none")

class Mean(Plain):
    def entropy(self, own, labels): return F.cross_entropy(own.logits, labels)

class Spare(fs.Local):
    def train(self, me): return me.fit(models={"other": me.trained}).params

class Counts(fs.Local):
    def initial(self, me): return {"sent.steps": torch.ones(len(me.ids), dtype=torch.int64)}

class Whole(fs.Local):
    def initial(self, me): return {"kept.trust": torch.ones(len(me.ids), dtype=torch.int64)}
    def train(self, me): return {"kept.trust": 0.9 * me.payload["kept.trust"]}
"""


@pytest.mark.slow
def test_parts_of_a_model_are_trained_in_turn(workdir):
    (workdir / "steps.py").write_text(STEPS)
    run = fedscale.run(small("fedavg", **{"local.name": "steps.py:Body"}))
    assert run.summary["status"] == "completed"


@pytest.mark.slow
def test_entries_keep_their_type(workdir):
    """Integer and float64 results are converted to the entry's dtype."""
    (workdir / "steps.py").write_text(STEPS)
    more = {"data.train_size": 90, "regime.participation": 1, "local.batch_size": 1}
    run = fedscale.run(small("fedavg", **{"local.name": "steps.py:Steps", **more}))
    assert {str(value.dtype) for value in run.payload.values()} == {"float32"}
    steps = run.payload["sent.steps"]
    assert (steps == steps[0]).all() and steps[0] % 1


NORMED = """
from torch import nn

def make(shape, num_classes):
    return nn.Sequential(
        nn.Conv2d(shape[0], 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.AdaptiveAvgPool2d(4),
        nn.Flatten(), nn.Dropout(0.5), nn.Linear(64, num_classes),
    )
"""


@pytest.mark.slow_except("fedavg-more0")
@pytest.mark.parametrize(
    ("method", "more"),
    [
        ("fedavg", {}),
        ("fedavg", {"backbone.name": "normed.py:make"}),
        ("davg_adam_pt", {}),
        ("promptfl", {}),
    ],
)
def test_custom_cross_entropy_matches_the_default_loss(workdir, method, more):
    (workdir / "steps.py").write_text(STEPS)
    (workdir / "normed.py").write_text(NORMED)
    runs = [
        fedscale.run(small(method, rounds=2, **more, **part, **{"local.steps": 2}))
        for part in ({"local.name": "train"}, {"local.name": "steps.py:Plain"})
    ]
    for name, value in runs[0].payload.items():
        np.testing.assert_allclose(runs[1].payload[name], value, rtol=1e-3, atol=1e-5)


@pytest.mark.slow
def test_moon_equals_fedavg_only_in_the_first_round(workdir):
    """In the first round the received model is the last one: the contrast is constant."""
    change = {"local.name": "moon.py:Moon", "local.mu": 5}
    for rounds, alike in ((1, True), (2, False)):
        plain, moon = (
            fedscale.run(small("fedavg", rounds=rounds, **part)).payload["conv1.weight"]
            for part in ({}, change)
        )
        assert np.allclose(plain, moon, rtol=1e-3, atol=1e-5) == alike


@pytest.mark.slow
def test_private_updates_are_clipped_and_all_clients_hold_the_same_noise(workdir):
    def run(**keys):
        keys = {f"local.{key}": value for key, value in keys.items()}
        result = fedscale.run(small("fedavg", rounds=1, **{"regime.average": "uniform", **keys}))
        whole = np.concatenate([v.reshape(len(v), -1) for v in result.payload.values()], 1)
        assert (whole == whole[0]).all()
        return whole[0]

    private = "private.py:Private"
    plain, free = run(), run(name=private, clip=1e9, noise=0)
    np.testing.assert_allclose(free, plain, rtol=1e-5, atol=1e-6)
    start, clipped = run(name=private, clip=1e-9, noise=0), run(name=private, clip=0.01, noise=0)
    assert 0 < np.linalg.norm(clipped - start) <= 0.0101 < np.linalg.norm(plain - start)
    noisy = run(name=private, clip=0.01, noise=10)
    senders = 5  # a quarter of the clients
    assert np.std(noisy - clipped) == pytest.approx(10 * 0.01 / senders, rel=0.1)


LOSSES = """
import torch
import fedscale as fs

class Watched(fs.Merge):
    columns = ("here", "mean", "zero")
    def merge(self, near):
        mean = near.mean()
        near.log("here", near.losses())
        near.log("mean", near.losses(mean))
        near.log("zero", near.losses(0 * mean))
        again = near.mean(near.received.trained)
        assert all(torch.equal(again[name], mean[name]) for name in mean)
        return mean
"""


@pytest.mark.slow
def test_aggregation_can_evaluate_candidate_models(workdir):
    (workdir / "losses.py").write_text(LOSSES)
    run = fedscale.run(small("dpsgd", **{"merge.name": "losses.py:Watched"}))
    last = run.rounds.iloc[-1]
    assert last["zero"] == pytest.approx(np.log(10), rel=1e-5)
    assert last["here"] < last["mean"] < last["zero"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "part, text",
    [
        ("Empty", "fit() has nothing to train"),
        ("Late", "fit() can only be called in train()"),
        ("Again", "fit() can only be called in train()"),
        ("Whole", "kept.trust was initialized as torch.int64 but is now a float; make it"),
        ("Counts", "sent.steps is torch.int64 and is averaged; initialize it with 1.0, not 1"),
        ("Mean", "loss returns () for "),
        ("Spare", "fit() got models (other) without a loss"),
    ],
)
def test_invalid_local_updates_report_the_cause(workdir, capsys, part, text):
    (workdir / "steps.py").write_text(STEPS)
    status, output = run_cli(["run", "fedavg", f"local.name=steps.py:{part}"], capsys, *SMALL)
    assert status == FAILED and text in output.err


BAD = """
import threading
import torch
import fedscale as fs

LOCK = threading.Lock()

class Plain: pass
class Shape(fs.Merge):
    def merge(self, near): return near.received.trained.at(slice(3))
class Unknown(fs.Merge):
    def merge(self, near): return {"heads": near.trained["head.bias"]}
class Nothing(fs.Merge):
    def merge(self, near): return None
class Text(fs.Merge):
    def merge(self, near): return {"head.bias": "zero"}
class NaN(fs.Merge):
    def merge(self, near): return near.trained * float("nan")
class One(fs.Merge):
    def merge(self, near): return near.each(lambda values: values[99])
class Late(fs.Local):
    def train(self, me):
        if me.step.round == 3 and me.active[5]:
            raise RuntimeError("no more")
        return super().train(me)
class Adds(fs.Local):
    def train(self, me): return me.trained | {"new": torch.zeros(len(me.ids))}
class Trains(fs.Local):
    def initial(self, me): return {"new": torch.zeros(len(me.ids))}
class Checks(fs.Merge):
    size: int = 3
    def check(self, run):
        if self.size > 2: raise ValueError("merge.size=3: allowed are 1 and 2")
class Breaks(fs.Merge):
    def check(self, run): return 1 / 0
class Listed(fs.Merge):
    sizes: list = [1, 2]
class Locked(fs.Merge):
    def merge(self, near):
        with LOCK: return {}
class Weights(fs.Regime):
    def steps(self, run, facts, start):
        yield fs.Step(round=start, weights=torch.ones(3, 3).numpy())
class Sums(fs.Regime):
    def steps(self, run, facts, start):
        M = run.data.clients
        yield fs.Step(round=start, weights=torch.ones(M, M).numpy())
class Short(fs.Regime):
    def steps(self, run, facts, start):
        yield fs.Step(round=start, weights=torch.eye(run.data.clients).numpy())
class Jumps(fs.Regime):
    def steps(self, run, facts, start):
        yield fs.Step(round=start + 1, weights=torch.eye(run.data.clients).numpy())
class Twice(fs.Data):
    def split(self, labels, clients, rng): return [[0]] * clients
class Far(fs.Data):
    def split(self, labels, clients, rng): return [[10**9 + c] for c in range(clients)]
class Few(fs.Data):
    def split(self, labels, clients, rng): return []
class Falls(fs.Data):
    def split(self, labels, clients, rng): return labels.nothing
class NoGraph(fs.Graph):
    def draw(self, clients, rng): return 3
class Misspelt(fs.Merge):
    def merg(self, near): return near.each(self.first)
    def first(self, values): return values[0]
class Forgets(fs.Merge):
    def merge(self, near): return near.each(self.first)
    def first(self, values): values[0]
class Empty(fs.Regime): pass
"""

BEFORE = [
    ("merge.name=none.py:Trimmed", "none.py: No such file"),
    ("merge.name=bad.py:None_", "bad.py has no None_; it has "),
    ("merge.name=bad.py:Plain", "Plain is not a subclass of fs.Merge"),
    ("merge.name=bad.py:Late", "Late is not a subclass of fs.Merge"),
    ("local.name=bad.py:Shape", "Shape is not a subclass of fs.Local"),
    ("merge.name=bad.py:", "expected FILE.py:Merge"),
    ("merge.name=syntax.py:A", "syntax.py:2: SyntaxError"),
    ("merge.name=raises.py:A", "raises.py:3: ZeroDivisionError: division by zero"),
    ("merge.name=imports.py:A", "imports.py:1: ModuleNotFoundError: No module named 'nowhere'"),
    ("merge.name=untyped.py:A", "trim needs a type"),
    ("merge.name=no.such.module:A", "No module named 'no'"),
    ("merge.name=trimed", "merge.name=trimed: unknown name; did you mean trimmed_mean? use"),
    ("merge.name=trimmed.py:Trimmed merge.trim=x", "merge.trim=x: input should be a valid integer"),
    (f"merge.name=trimmed.py:Trimmed merge.trim={10**20}", "must fit in a 64-bit integer"),
    ("merge.name=trimmed.py:Trimmed merge.epsilon=1", "has no such setting; it has head, trim"),
    ("merge.name=bad.py:Checks", "merge.size=3: allowed are 1 and 2"),
    ("merge.name=bad.py:Breaks", "ZeroDivisionError"),
    ("merge.name=bad.py:Listed", "must be a number, a string"),
    ("merge.name=bad.py:Misspelt", "has first, merg, which is never called because"),
    ("merge.name=program.py:A", "program.py: this module exits when it is imported; move its"),
    ("merge.name=bad.py:Locked workers=2", "cannot be sent to workers: cannot pickle"),
    ("data.partition=bad.py:Twice", "returned overlapping partitions"),
    ("data.partition=bad.py:Far", "split() returned sample indices outside"),
    ("data.partition=bad.py:Few", "split() returned 0 index arrays"),
    ("data.partition=bad.py:Falls", "bad.py:"),
]
LATER = [
    (
        "merge.name=bad.py:Shape",
        "round 1, aggregation, clients 0–7, merge.name=bad.py:Shape, merge",
    ),
    ("merge.name=bad.py:Unknown", "returned the unknown tensor heads; .*prompts, head.w"),
    ("merge.name=bad.py:Nothing", "returned NoneType, not a dict"),
    ("merge.name=bad.py:Text", "head.bias is str, not a tensor"),
    ("merge.name=bad.py:Forgets", "first returned NoneType, not a tensor"),
    ("merge.name=bad.py:NaN", "client 0, merge.name=bad.py:NaN, merge: prompts is not finite"),
    ("merge.name=bad.py:One", r"client 0, merge.name=bad.py:One, merge: bad.py:\d+: IndexError"),
    ("local.name=bad.py:Late", r"round 3, client 5, local.*bad.py:\d+: RuntimeError: no more"),
    ("local.name=bad.py:Adds", "returned the unknown tensor new"),
    ("local.name=bad.py:Trains", "new must be named kept.* or sent.*"),
    ("regime.name=bad.py:Weights", r"yielded weights of shape \(3, 3\), not \(8, 8\)"),
    ("regime.name=bad.py:Sums", "row 0 sums to 8, not to 1"),
    ("regime.name=bad.py:Short", "round 2, .* yielded nothing, although total"),
    ("regime.name=bad.py:Jumps", "yielded round 2 instead of round 1"),
    ("regime.name=bad.py:Empty", "Empty must implement steps"),
    ("graph.name=bad.py:NoGraph", "returned int, but must return a graph on the nodes 0 to 7"),
]


@pytest.fixture
def bad(workdir):
    (workdir / "bad.py").write_text(BAD)
    (workdir / "syntax.py").write_text("import fedscale as fs\nclass A(fs.Merge:\n")
    (workdir / "raises.py").write_text("import fedscale as fs\n\n1 / 0\n")
    (workdir / "imports.py").write_text("import nowhere\n")
    (workdir / "program.py").write_text("import sys\nsys.exit(0)\n")
    (workdir / "untyped.py").write_text(
        "import fedscale as fs\nclass A(fs.Merge):\n    trim = 0.1\n"
    )
    return workdir


@pytest.mark.slow_except(
    "merge.name=none.py:Trimmed-*", "merge.name=syntax.py:A-*", "merge.name=bad.py:Checks-*"
)
@pytest.mark.parametrize("words, message", BEFORE, ids=lambda value: value[:45])
def test_invalid_components_are_rejected_before_the_run(words, message, bad, capsys):
    status, output = run_cli(["run", "dpsgd_pt", *words.split()], capsys, *SMALL)
    assert status == BAD_INPUT and output.err.count("\n") == 1, output.err
    assert message in output.err and output.out == ""


@pytest.mark.slow
@pytest.mark.parametrize("words, message", LATER, ids=lambda value: value[:45])
def test_failing_components_record_the_cause(words, message, bad, tmp_path, capsys):
    records = ["--results", str(tmp_path)]
    settings = [*SMALL, "local.steps=1"]
    status, output = run_cli(["run", "dpsgd_pt", *words.split(), *records], capsys, *settings)
    assert status == FAILED and output.err.count("\n") == 1, output.err
    assert re.search(message, output.err), output.err
    runs = fedscale.load(tmp_path / "runs", "runs")
    assert list(runs["status"]) == ["failed"] and re.search(message, runs["reason"][0])


def test_code_is_part_of_the_run_id(workdir):
    def name(text):
        (workdir / "same.py").write_text(text)
        return fedscale.preset("dpsgd_pt", **{"merge.name": "same.py:Trimmed"}).run_id

    text = (workdir / "trimmed.py").read_text()
    first = name(text)
    assert name(text) == first
    assert name(text.replace("mean(0)", "sum(0)")) != first
    assert name(text) == first


def test_reruns_are_announced_only_after_code_changes(workdir):
    def plan(recorded=()):
        sweep = fedscale.Sweep("dpsgd_pt", overrides={"merge.name": "trimmed.py:Trimmed"}, seeds=2)
        grid = Plan.make(sweep, Request(seeds=sweep.seeds)).grid
        runs = recorded or [config for config, _ in grid]
        rows = {"run_id": [c.run_id for c in runs], "config": [c.json_text() for c in runs]}
        return [config for config, _ in grid], reuse.describe_code_changes(grid, pd.DataFrame(rows))

    first, output = plan()
    assert output == []  # unfinished ones, or repeated by --fresh
    (workdir / "trimmed.py").write_text(
        (workdir / "trimmed.py").read_text().replace("mean(0)", "sum(0)")
    )
    now, output = plan(first)
    assert output[0].startswith("trimmed.py:Trimmed has changed since 2 of these runs")
    assert plan([*first, *(run.replace({"eval_every": 7}) for run in now)])[1] == []


def test_old_hashes_are_distinguished_from_code_changes(workdir):
    run = small("dpsgd_pt", **{"merge.name": "trimmed.py:Trimmed"})
    code = run.code("merge")
    before = {"run_id": ["before"], "config": [run.json_text().replace(code, code[:12])]}
    assert reuse.describe_code_changes([(run, "")], pd.DataFrame(before)) == []


@pytest.mark.slow
def test_only_the_changed_component_is_reported(workdir):
    def grid():
        parts = {"merge.name": "trimmed.py:Trimmed", "optimizer.name": "sign.py:Sign"}
        sweep = fedscale.Sweep("dpsgd_pt", overrides=parts, seeds=1)
        return Plan.make(sweep, Request(seeds=sweep.seeds)).grid

    runs = [config for config, _ in grid()]
    rows = {"run_id": [c.run_id for c in runs], "config": [c.json_text() for c in runs]}
    (workdir / "sign.py").write_text((workdir / "sign.py").read_text().replace(".sign()", ""))
    (output,) = reuse.describe_code_changes(grid(), pd.DataFrame(rows))
    assert output.startswith("sign.py:Sign has changed")


def test_imported_sibling_modules_are_part_of_the_run_id(workdir):
    (workdir / "helper.py").write_text("def middle(values): return values.median(0).values\n")
    (workdir / "uses.py").write_text(
        "import fedscale as fs\nimport helper\n"
        "class Median(fs.Merge):\n"
        "    def merge(self, near): return near.each(helper.middle)\n"
    )
    run = fedscale.preset("dpsgd_pt", **{"merge.name": "uses.py:Median"})
    (workdir / "helper.py").write_text("def middle(values): return values.mean(0)\n")
    assert fedscale.preset("dpsgd_pt", **{"merge.name": "uses.py:Median"}).run_id != run.run_id
    assert "helper" not in sys.modules


@pytest.mark.slow
def test_package_modules_are_not_treated_as_siblings(workdir):
    """In a checkout, fedscale must not count as user code, or Ray would fail to pickle it."""
    (workdir / "fedscale").symlink_to(Path(fedscale.__file__).parent)
    (workdir / "uses.py").write_text(
        "import fedscale as fs, fedscale.engine.orchestrator\nclass Own(fs.Merge): pass\n"
    )
    code = (
        "import sys, fedscale.config.loading as loading, fedscale.core.part as part;"
        "print(loading);module = 'fedscale.engine.orchestrator'; print(module in sys.modules);"
        "loading.load('uses.py:Own', part.Part); print(module in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=workdir)
    assert str(workdir) in done.stdout and done.stdout.endswith("False\nTrue\n"), done.stderr


@pytest.mark.slow
def test_records_are_read_without_the_file(workdir, tmp_path, capsys):
    (workdir / "gone.py").write_text((workdir / "trimmed.py").read_text())
    command = ["run", "dpsgd_pt", "merge.name=gone.py:Trimmed", "--results", str(tmp_path)]
    assert run_cli(command, capsys, *BRIEF)[0] == 0
    (workdir / "gone.py").unlink()
    runs = fedscale.load(tmp_path / "runs", "runs")
    assert runs["merge.name"][0] == "gone.py:Trimmed" and runs["merge.trim"][0] == 1
    with without_figures():
        status, output = run_cli(["report", str(tmp_path)], capsys)
    assert status == 0 and "│ D-PSGD-PT " in output.out


@pytest.mark.slow
def test_run_id_ignores_the_rest_of_a_script(tmp_path):
    """Changes elsewhere in the script do not change the run ID."""
    script = """
        import fedscale as fs
        RATE = {rate}
        def halve(values): return RATE * values.mean(0)
        class Mine(fs.Merge):
            def merge(self, near): return near.each(halve)
        {other}
        print(fs.preset("dpsgd_pt", merge=Mine()).run_id)
    """

    def name(rate, other):
        file = tmp_path / "script.py"
        file.write_text(textwrap.dedent(script).format(rate=rate, other=other))
        done = subprocess.run([sys.executable, file], capture_output=True, text=True, check=True)
        return done.stdout

    assert name(0.5, "") == name(0.5, "seeds = range(9)") != name(0.25, "")


@pytest.mark.slow
def test_custom_columns_are_recorded(workdir, tmp_path):
    class Counts(fedscale.Merge):
        columns = ("listened",)

        def merge(self, near):
            near.log("listened", (near.weights != 0).sum(1))
            return {}

    keys = dict(word.split("=") for word in BRIEF)
    run = fedscale.preset("dpsgd_pt", merge=Counts(), **keys)
    result = fedscale.run(run, results=str(tmp_path))
    assert (result.rounds["listened"] == 6).all()
    fedscale.run(fedscale.preset("dpsgd_pt", **keys), results=str(tmp_path))
    rounds = fedscale.load(tmp_path / "runs")
    assert rounds["listened"].notna().sum() == 2 and len(rounds) == 4


def test_weights_may_follow_the_clients_losses():
    from fedscale.local.clients import Near

    near = object.__new__(Near)
    near.ids, near.weights = range(2), torch.tensor([[0.5, 0.5, 0], [0, 1, 0]]).double()
    near.senders, near.run = torch.arange(3), fedscale.preset("fedavg")
    near.reported, near.asked = torch.tensor([1.0, 3.0, torch.nan]), set()
    values = fedscale.Payload(x=torch.tensor([0.0, 1.0, 9.0]))
    assert near.mean(values, by=near.loss)["x"].tolist() == [0.75, 1]
    assert near.mean(values, by=0 * near.loss)["x"].tolist() == [0.5, 1], "the original weights"
    assert near.mean(values, by=1 / near.loss)["x"].tolist() == [0.25, 1], "1/0 has no weight"
    with pytest.raises(ValueError, match=r"the weight of client 0 is -0\.5"):
        near.mean(values, by=-near.loss)
    assert near.asked == {"loss"}, "the loss counts as traffic"


def test_unmet_needs_are_reported_before_the_run():
    class Needs(fedscale.Merge):
        needs = {"server"}  # noqa: RUF012

    assert small("fedavg", merge=Needs())
    with pytest.raises(fedscale.ConfigError, match=r"Needs: needs regime.name=server;"):
        small("dpsgd", merge=Needs())


def test_unbatched_hooks_match_batched_ones(workdir):
    from fedscale.config.loading import load

    class Alone(load("control.py:Control", fedscale.Local)):
        batched = False

    keys = {**dict(word.split("=") for word in SMALL), "data.clients": 4}
    slow = fedscale.run(fedscale.preset("fedavg", local=Alone(), **keys))
    fast = fedscale.run(fedscale.preset("fedavg", **{"local.name": "control.py:Control", **keys}))
    assert slow.summary["warnings"] == fast.summary["warnings"]
    assert abs(slow.payload["head.weight"] - fast.payload["head.weight"]).max() < 1e-6


def test_built_in_classes_are_pickled_by_reference():
    """Pickled by value, they would differ from the workers' classes or fail to pickle."""
    from ray.cloudpickle import cloudpickle

    from fedscale.identity import serialization
    from fedscale.models.prompted.bundled import ConvStem

    network = torch.nn.Sequential(ConvStem(32), torch.nn.Flatten())
    run = fedscale.preset("fedavg", backbone=network)
    assert run.backbone.origin
    serialization.check_serializable(run.parts, far=True)
    assert "fedscale" not in cloudpickle.list_registry_pickle_by_value()


def test_every_setting_is_explained():
    """The generated settings.md is up to date, and --dry-run has the same help texts."""
    assert (
        Path(__file__).parents[2] / "docs/reference/settings.md"
    ).read_text() == help_texts.render_reference()
    output = help_texts.settings_help(fedscale.preset("dfrost"))
    assert output["regime.participation"].startswith("Fraction of the clients")

"""Results, warnings and refusals depend on what a method does, and not on how it is written."""

import inspect
import re
import textwrap

import pandas as pd
import pytest

import fedscale as fs
from fedscale.algorithms.ccvr import CCVR
from fedscale.algorithms.runtime import features
from tests.support import edited_project, tabular
from tests.support.corrections import faults
from tests.support.tiny_run import untimed

UPDATE, AGGREGATE = "client_update(self, client, message)", "aggregate(self, server, updates)"
LOSS = "client_loss(self, client, outputs, y)"
LOOP = """optimizer = client.optimizer(client.model.parameters())
for x, y in client.loader():
    optimizer.zero_grad()
    client.loss(client.model(x), y).backward()
    optimizer.step()
"""
TRAIN = "client.train(client.model)\n"
SEND = "return {'model': client.model.state_dict()}"
DEFAULT = "fs.Algorithm.aggregate(self, server, updates)"
SCORE = """x, y = next(iter(server.client.loader()))
for update in updates:
    server.predict(server.model, x, update['model'])
"""
MIX = "server.model.load_state_dict(fs.average([u['model'] for u in updates], {}))"
DEADLINE = {"devices.sample_flops": 1e8, "devices.deadline": 0.13, "devices.late": "partial"}
RING = {"graph.name": "ring"}
TIMED = RING | {"devices.name": "uniform", "devices.speed": 1e-6}
STOPPING = {"early_stopping.patience": 1}
MEDIAN = {"merge.name": "median"}
GOSSIP = "protocol = 'gossip'"

# Each case has a declaration, a hook, its body, settings, and a refusal or a check of the last row.
CASES = {
    "own loop": ("", UPDATE, LOOP + SEND, DEADLINE, "devices.late=partial"),
    "both loops": ("", UPDATE, TRAIN + LOOP + SEND, DEADLINE, "devices.late=partial"),
    "client.train": ("", UPDATE, TRAIN + SEND, DEADLINE, lambda row: row["gradient_steps"] == 8),
    "scoring": (GOSSIP, AGGREGATE, SCORE + DEFAULT, TIMED, lambda row: row["sim_seconds"] > 0),
    "no own client": ("", AGGREGATE, SCORE + DEFAULT, {}, "server.client does not work"),
    "rounds": ("", UPDATE, "client.config.rounds\n" + TRAIN + SEND, STOPPING, "last phase"),
    "total_steps": ("", AGGREGATE, "server.config.total_steps\n" + DEFAULT, STOPPING, "last phase"),
    "other rounds": ("rounds = 2", UPDATE, "self.rounds\n" + TRAIN + SEND, STOPPING, len),
    "default rule": ("", AGGREGATE, DEFAULT, MEDIAN, len),
    "own rule": ("", AGGREGATE, MIX.format(None), MEDIAN, "median was not applied"),
    "graph's weights": (
        GOSSIP,
        AGGREGATE,
        MIX.format("[u.weight for u in updates]"),
        RING,
        lambda row: row["rho"] > 0,
    ),
    "own weights": (
        GOSSIP,
        AGGREGATE,
        "fs.output_layer(server.model).weight\n" + MIX.format(None),
        RING,
        lambda row: pd.isna(row["rho"]),
    ),
    "loss": ("", LOSS, "return 0 * outputs.sum()", {}, lambda row: row["gradient_steps"] == 16),
    "exchanges": (
        "exchanges = 2",
        UPDATE,
        "client.log('left', self.exchanges - client.exchange)\n" + TRAIN + SEND,
        {},
        lambda row: row["left"] == 0.5,
    ),
}


def styles(declaration, hook, body):
    """Return equivalent sources of a class `Mine`."""

    def function(signature, body):
        return f"def {signature}:\n{textwrap.indent(body, '    ')}\n"

    def method(body):
        members = f"{declaration}\n{function(hook, body)}"
        return f"class Mine(fs.Algorithm):\n{textwrap.indent(members, '    ')}"

    party = "server" if hook == AGGREGATE else "client"
    return [
        method(body),
        method(body).replace("Mine", "Base") + "class Mine(Base):\n    pass\n",
        function(f"my_{hook}", body) + method(f"return my_{hook}"),
        re.sub(rf"(?<!\.)\b{party}\b", "node", method(body)),
        method(f"{party}.model.train()\n{body}"),
    ]


def config(source, keys, file):
    file.write_text(f"import fedscale as fs\n{source}")
    settings = {"rounds": 1, "local.epochs": 1, "local.batch_size": 4, "data.partition": "iid"}
    return tabular.config(f"{file}:Mine", 4, 16, **settings, **keys, **{"regime.participation": 1})


@pytest.mark.slow_except("own loop")
@pytest.mark.parametrize("case", CASES)
def test_refactoring_a_method_changes_nothing(case, tmp_path):
    *parts, keys, expected = CASES[case]
    runs = []
    for index, source in enumerate(styles(*parts)):
        run = config(source, keys, tmp_path / f"style_{index}.py")
        if isinstance(expected, str):
            with pytest.raises(features.SettingsConflictError, match=expected):
                fs.run(run)
        else:
            runs.append(fs.run(run))
    for run in runs:
        assert expected(run.rounds.iloc[-1])
        rows = (untimed(each.rounds).select_dtypes("number") for each in (run, runs[0]))
        pd.testing.assert_frame_equal(*rows, check_exact=True)
        assert run.summary["warnings"] == runs[0].summary["warnings"]


@pytest.mark.slow_except("calls0")
@pytest.mark.parametrize("calls", [(4,), (2, 2), (1, 1, 1, 1)])
def test_a_deadline_allows_the_same_steps_however_the_epochs_are_divided(calls):
    class Divided(fs.Algorithm):
        def client_update(self, client, message):
            for epochs in calls:
                client.train(client.model, epochs=epochs)
            return {"model": client.model.state_dict()}

    keys = DEADLINE | {"rounds": 1, "local.batch_size": 4, "data.partition": "iid"}
    keys |= {"devices.deadline": 0.4, "regime.participation": 1}
    ordinary = fs.run(tabular.config("fedavg", 4, 16, **keys, **{"local.epochs": 4}))
    divided = fs.run(tabular.config(Divided, 4, 16, **keys, **{"local.epochs": 2}))
    assert divided.summary["gradient_steps"] == ordinary.summary["gradient_steps"] == 4 * 8


def test_a_conflict_in_the_first_round_stops_a_sweep(cache, without_ray, tmp_path, capsys):
    source = styles(*CASES["own rule"][:3])[0]
    (tmp_path / "mine.py").write_text(f"import fedscale as fs\n{source}")
    settings = "data.name=synthetic backbone.name=linear data.clients=4 rounds=1 merge.name=median"
    assert edited_project.fedscale(f"sweep mine.py:Mine {settings} --seeds 3") == 2
    assert "median was not applied" in capsys.readouterr().err.splitlines()[-1]
    assert len(list(tmp_path.rglob("*.log"))) == 1


def test_a_subclass_does_not_stop_before_its_last_phase():
    class Empty(CCVR):
        pass

    class Delegating(CCVR):
        def client_update(self, client, message):
            return super().client_update(client, message)

    with pytest.raises(fs.ConfigError, match="last phase"):
        tabular.config(Empty, **STOPPING)
    with pytest.raises(fs.ConfigError, match="last phase"):
        fs.run(tabular.config(Delegating, **STOPPING, **{"backbone.name": "mlp"}))


def test_exchanges_without_models_cannot_skip_the_aggregation_rule():
    class Counting(fs.Algorithm):
        exchanges = 2

        def client_update(self, client, message):
            return {"count": 1}

        def aggregate(self, server, updates):
            server.state["count"] = len(updates)

    with pytest.raises(fs.ConfigError, match="median was not applied"):
        fs.run(tabular.config(Counting, **MEDIAN))


def test_the_built_in_algorithms_declare_the_features_that_they_use():
    patterns = {
        features.TO: r"fs\.To\b",
        features.OWN_CLIENT: r"server\.client\b",
        features.RUN_LENGTH: r"config\.(rounds|total_steps)",
        features.OWN_AGGREGATION: r"(?s)def aggregate(?!.*super\(\)\.aggregate)",
    }
    for name in fs.Algorithm._lazy_names():
        kind = fs.Algorithm._import(name)
        source = inspect.getsource(inspect.getmodule(kind))
        for feature, pattern in patterns.items():
            assert features.is_declared(kind(), feature) == bool(re.search(pattern, source)), name


@pytest.mark.slow_except("own loop-*")
@pytest.mark.parametrize(
    ("case", "cause"),
    [
        ("own loop", "ignore the deadline"),
        ("scoring", "server.client"),
        ("rounds", "last phase"),
        ("own weights", "rho"),
        ("exchanges", "one exchange"),
        ("loss", "ignore a custom algorithm's client_loss()"),
    ],
)
def test_a_stored_run_that_may_be_wrong_is_not_reused_silently(case, cause, tmp_path):
    *parts, keys, _ = CASES[case]
    run = config(styles(*parts)[0], keys, tmp_path / "stored.py")

    warning = "so a round has one exchange"
    assert cause in faults(run, "0.7.0", warnings=warning)
    assert cause not in faults(run, "0.8.0", warnings=warning)

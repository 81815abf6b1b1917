"""A tracker holds one run per run ID with every stored evaluation, whatever failed meanwhile."""

import json
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pandas as pd
import pytest

import fedscale
from fedscale.cli.main import cli
from fedscale.config import ConfigError
from fedscale.core.install import install_command
from fedscale.store.io import lock
from fedscale.store.parquet import evaluations, packs, store
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.sweep.options import run_command
from fedscale.sweep.output import delivery, tracker_clients, tracking
from tests.support import records
from tests.support.inline_tune import inline_tune


@pytest.fixture(scope="module")
def services(tmp_path_factory):
    """Point MLflow and W&B at local files, with their telemetry off; yield the folder."""
    folder = tmp_path_factory.mktemp("tracked")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{folder}/mlflow.db")
        patch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
        patch.setenv("WANDB_MODE", "offline")
        patch.setenv("WANDB_ERROR_REPORTING", "false")
        patch.setenv("WANDB_DIR", str(folder))
        for needs in ("mlflow.tracking", "tensorboard", "wandb"):
            pytest.importorskip(needs)
        yield folder


@pytest.fixture
def client(services):
    from mlflow.tracking import MlflowClient

    return MlflowClient()


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    """A sweep of synthetic runs, which have an evaluation in every second round."""
    monkeypatch.setattr(delivery, "INTERVAL_S", 0.01)
    root, name, messages = str(tmp_path), tmp_path.name, []

    def write(status="completed", seed=0, **options):
        return records.write(root, name, records.config(seed), status, **options)

    def fill(tracker):
        return tracking.fill(tracker, root, name, messages.append)

    def follow(*trackers):
        return tracking.Tracking(trackers, root, name, messages.append)

    return SimpleNamespace(**locals())


def in_mlflow(client, sweep):
    """Return the name, state and evaluated rounds of each tracked run."""
    runs = client.search_runs([client.get_experiment_by_name(sweep.name).experiment_id])
    history = {r: client.get_metric_history(r.info.run_id, "accuracy_mean") for r in runs}
    return sorted(
        (r.info.run_name, r.info.status, sorted(m.step for m in history[r])) for r in runs
    )


def wait_until_sent(trackers):
    deadline = time.monotonic() + 120
    while any(each.waiting for each in trackers.deliveries.values()):
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
@pytest.mark.parametrize("ending, state", [("crash", "RUNNING"), ("interrupt", "KILLED")])
def test_a_resumed_run_continues_its_mlflow_run(sweep, client, ending, state):
    with sweep.follow("mlflow") as trackers:
        trackers.changed([name := sweep.write("running", upto=2), "never-started"])
        wait_until_sent(trackers)
        assert ending == "crash" or trackers.finish([name], is_interrupted=True)
    assert in_mlflow(client, sweep) == [(name, state, [2])]
    with sweep.follow("mlflow") as trackers:
        trackers.changed([sweep.write("running", upto=4)])
        wait_until_sent(trackers)
        assert in_mlflow(client, sweep) == [(name, "RUNNING", [2, 4])]
        sweep.write()
        packs.pack(sweep.root, sweep.name)
        assert trackers.finish([name])
    assert sweep.fill("mlflow") and in_mlflow(client, sweep) == [(name, "FINISHED", [2, 4, 6])]


def test_sweeps_open_an_sqlite_database_one_at_a_time(services, client, monkeypatch):
    def connect():
        assert lock._has_lock(str(services))
        return client

    monkeypatch.setattr("mlflow.tracking.MlflowClient", connect)
    assert tracker_clients.MLflow("results", "locked").client is client
    assert not lock._has_lock(str(services))


@pytest.mark.slow
def test_mlflow_shows_how_each_run_ended(sweep, client):
    states = {"pruned": "FINISHED", "diverged": "FAILED", "failed": "FAILED", "running": "KILLED"}
    names = [sweep.write(status, seed, upto=2) for seed, status in enumerate(states)]
    assert sweep.fill("mlflow")
    assert in_mlflow(client, sweep) == [
        (n, s, [2]) for n, s in zip(names, states.values(), strict=True)
    ]
    experiment = client.get_experiment_by_name(sweep.name).experiment_id
    (pruned,) = client.search_runs([experiment], "tags.status = 'pruned'")
    assert pruned.info.run_name == names[0] and pruned.data.params["merge.epsilon"] == "0.01"


@pytest.mark.slow
@pytest.mark.parametrize("call", ["create_run", "log_batch", "set_terminated"])
def test_a_request_whose_reply_was_lost_duplicates_nothing(sweep, client, call, monkeypatch):
    original, calls = getattr(type(client), call), []

    def lose_reply(*args, **kwargs):
        calls.append(original(*args, **kwargs))
        if len(calls) == 1 + (call == "log_batch"):  # The first batch has the parameters.
            raise ConnectionError("no reply")
        return calls[-1]

    monkeypatch.setattr(type(client), call, lose_reply)
    name = sweep.write()
    assert sweep.fill("mlflow") and in_mlflow(client, sweep) == [(name, "FINISHED", [2, 4, 6])]
    assert sweep.messages[0] == "--track mlflow: ConnectionError: no reply; sending will be retried"


@pytest.mark.slow
def test_a_rerun_gets_a_new_tracked_run_only_if_its_results_differ(sweep, client):
    name = sweep.write()
    assert sweep.fill("mlflow")
    store.delete_live_run(sweep.root, sweep.name, name)
    sweep.write("running", upto=2)
    assert sweep.fill("mlflow") and in_mlflow(client, sweep) == [(name, "FINISHED", [2, 4, 6])]
    sweep.write(accuracy=0.75)
    assert sweep.fill("mlflow") and sweep.fill("mlflow")
    assert [run[0] for run in in_mlflow(client, sweep)] == [name, f"{name} (replaced)"]
    experiment = client.get_experiment_by_name(sweep.name).experiment_id
    (best,) = client.search_runs([experiment], "metrics.accuracy_mean = 0.75")
    assert best.info.run_name == name


@pytest.mark.slow
def test_a_run_that_an_earlier_release_tracked_in_part_is_completed(sweep, client):
    name = sweep.write()
    old = client.create_run(client.create_experiment(sweep.name), run_name=name).info.run_id
    client.log_param(old, "workers", 2)
    client.log_metric(old, "accuracy_mean", 0.5 * 4 / 6, step=4)
    assert sweep.fill("mlflow") and in_mlflow(client, sweep) == [(name, "FINISHED", [2, 4, 6])]


def test_tensorboard_has_each_evaluation_once_after_a_resume(sweep, services):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for options in ({"status": "running", "upto": 4}, {}, {}):
        sweep.write(**options)
        assert sweep.fill("tensorboard")
    (folder,) = Path(sweep.root, "tensorboard", sweep.name).iterdir()
    events = EventAccumulator(str(folder)).Reload()
    assert [event.step for event in events.Scalars("accuracy_mean")] == [2, 4, 6]


def hparams_of(events):
    from tensorboard.plugins.hparams import metadata

    (content,) = events.PluginTagToContent(metadata.PLUGIN_NAME).values()
    return metadata.parse_session_start_info_plugin_data(content).hparams


def test_tensorboard_names_runs_by_their_varying_settings(sweep, services):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def write(status="completed", upto=None, **settings):
        config = records.config(3, **settings)
        return records.write(sweep.root, sweep.name, config, status, upto=upto)

    root = Path(sweep.root, "tensorboard", sweep.name)
    first = write(epsilon=0.5, note="a")
    (root / first).mkdir(parents=True)  # as release 0.11 has left it
    assert sweep.fill("tensorboard")
    with sweep.follow("tensorboard") as trackers:
        trackers.changed([second := write("running", 2, epsilon=2.0, note="a")])
        wait_until_sent(trackers)
        trackers.changed([third := write(epsilon=2.0, note="../b")])  # It renames an open run.
        wait_until_sent(trackers)
        assert trackers.finish([write(epsilon=2.0, note="a")]) and not sweep.messages[1:]
    names = {}
    for folder in root.iterdir():
        events = EventAccumulator(str(folder)).Reload()
        assert [event.step for event in events.Scalars("accuracy_mean")] == [2, 4, 6]
        hparams = hparams_of(events)
        assert f"epsilon={hparams['merge.epsilon'].number_value:g} " in folder.name
        names[hparams["run_id"].string_value] = folder.name.rpartition(" ")[0]
    assert names == {
        first: "dfrost merge.epsilon=0.5 merge.note=a seed=3",
        second: "dfrost merge.epsilon=2 merge.note=a seed=3",
        third: "dfrost merge.epsilon=2 merge.note=.._b seed=3",
    }


@pytest.mark.slow
def test_wandb_keeps_its_id_and_the_last_offline_run_is_whole(sweep, services, monkeypatch):
    import wandb

    calls = []
    for method in ("log", "mark_preempting", "finish"):
        original = getattr(wandb.Run, method)

        def spy(run, *args, method=method, original=original, **kwargs):
            calls.append((run.id, kwargs.get("step", kwargs.get("exit_code", method))))
            return original(run, *args, **kwargs)

        monkeypatch.setattr(wandb.Run, method, spy)
    for status, upto in (("running", 2), ("pruned", 4), ("pruned", 4)):
        sweep.write(status, upto=upto)
        assert sweep.fill("wandb")
    ids, events = zip(*calls, strict=True)
    assert len({*ids}) == 1 and events == (2, "mark_preempting", 1, 2, 4, 0)


def test_an_online_wandb_run_is_resumed_after_the_steps_that_arrived(sweep, monkeypatch):
    server, library = {}, ModuleType("wandb")

    def init(id, resume, **_):
        steps = server.setdefault(id, [])
        assert resume == "allow"
        run = SimpleNamespace(id=id, resumed=bool(steps), step=max(steps, default=-1) + 1)
        run.log, run.summary = lambda row, step, commit: steps.append(step), {}
        run.finish = run.mark_preempting = lambda **_: None
        return run

    settings = SimpleNamespace(mode="online", base_url="", entity=None)
    library.init, library.Settings = init, SimpleNamespace
    library.setup = lambda _: SimpleNamespace(settings=settings)
    monkeypatch.setitem(sys.modules, "wandb", library)
    sweep.write("running", upto=4)
    assert sweep.fill("wandb")
    (steps,) = server.values()
    steps.pop()  # A crash lost the last upload.
    sweep.write()
    assert sweep.fill("wandb") and [*server.values()] == [[2, 4, 6]]


@pytest.fixture
def fake(monkeypatch):
    """Register a tracker "fake" that stores rounds in `steps` and calls `before(run_id)` first."""
    state = SimpleNamespace(steps={}, before=lambda run_id: None)

    class Fake:
        def __init__(self, results, sweep):
            state.before("")

        def receipt(self, run_id):
            return tracker_clients.Receipt()

        def begin(self, run, replace):
            state.before(run.run_id)
            state.steps[run.run_id] = []

        def log(self, run_id, evaluations, receipt):
            state.steps[run_id] += evaluations

        def end(self, run, receipt):
            pass

    monkeypatch.setitem(tracking.TRACKERS, "fake", Fake)
    return state


def test_a_tracker_that_was_down_catches_up_during_the_sweep(sweep, fake):
    attempts = Counter()

    def down_at_first(run_id):
        attempts[run_id] += 1
        if attempts[run_id] < 3:
            raise ConnectionError("nobody answers")

    fake.before = down_at_first
    with sweep.follow("fake") as trackers:
        trackers.changed([name := sweep.write()])
        wait_until_sent(trackers)
    assert fake.steps == {name: [2, 4, 6]} and len(sweep.messages) == 1


@pytest.mark.slow
def test_rejected_runs_do_not_block_the_others_and_the_remedy_is_named(sweep, fake):
    *rejected, last = (sweep.write(seed=seed) for seed in range(delivery.MAX_ERRORS + 1))
    fake.before = lambda run_id: 1 / (run_id not in rejected)
    assert not sweep.fill("fake") and fake.steps == {last: [2, 4, 6]}
    assert sweep.messages[-1].endswith(f"fedscale track fake {sweep.root} --sweep {sweep.name}")


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["FLUSH_TIMEOUT_S", "STALL_TIMEOUT_S"])
def test_a_hanging_tracker_delays_neither_the_sweep_nor_other_trackers(
    sweep, fake, limit, services, monkeypatch
):
    release = threading.Event()
    fake.before = lambda run_id: release.wait()
    monkeypatch.setattr(tracking, limit, 0.5)
    with sweep.follow("fake", "tensorboard") as trackers:
        trackers.changed([name := sweep.write()])
        wait_until_sent(SimpleNamespace(deliveries={"": trackers.deliveries["tensorboard"]}))
        assert not trackers.finish([name], is_interrupted=limit == "FLUSH_TIMEOUT_S")
    release.set()
    assert sweep.messages[0].startswith("--track fake: some results were not sent")


def test_a_run_that_is_packed_or_unpacked_while_it_is_read_is_read_whole(sweep, monkeypatch):
    name, history = sweep.write("failed"), evaluations.History(sweep.root, sweep.name)
    list_files = evaluations.list_live_files

    def pack_first(system, folder, table):
        if table == "rounds":
            packs.pack(sweep.root, sweep.name)
        return list_files(system, folder, table)

    with monkeypatch.context() as patch:
        patch.setattr(evaluations, "list_live_files", pack_first)
        assert [*history.read(name, after=2).evaluations] == [4, 6]
    packs.remove_or_unpack(sweep.root, sweep.name, reopen=[name])
    assert history.stored([name, "other"]) == [name]
    assert [*history.read(name).evaluations] == [2, 4, 6]


def test_a_run_without_rounds_reports_its_clusters(sweep):
    name = records.write(sweep.root, sweep.name, records.config(rounds=0), links=True)
    run = evaluations.History(sweep.root, sweep.name).read(name)
    assert run.evaluations == {0: {"S": 2.0, "score": 2.0, "chosen": 1.0}}


def test_the_command_fills_a_tracker_unless_the_sweep_is_running(sweep, client, capsys):
    name, words = sweep.write(), ["track", "mlflow", sweep.root]
    with lock.hold_lock(f"{sweep.root}/{sweep.name}", lambda: None):
        assert run_command(cli, words) == 2
    assert run_command(cli, [*words, "--sweep", "other"]) == 2
    assert capsys.readouterr().err.count("error: ") == 2
    assert run_command(cli, words) == 0 and "mlflow is up to date" in capsys.readouterr().out
    assert in_mlflow(client, sweep) == [(name, "FINISHED", [2, 4, 6])]


def test_unusable_tracker_is_rejected_before_the_sweep_starts(monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(tracking.TRACKERS, "wandb", type("Missing", (), {"needs": "no_such_one"}))
    arguments = ["sweep", "fedavg", "local.lr=0.1,0.2", "--track", "wandb", "--dry-run"]
    assert run_command(cli, arguments) == 2
    assert install_command("wandb") in capsys.readouterr().err
    (tmp_path / "a_folder").mkdir()  # importable as a namespace package, like ./wandb
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(tracking.TRACKERS["wandb"], "needs", "a_folder")
    with pytest.raises(ConfigError, match=r"--track wandb: .* is not installed"):
        tracking.check(["wandb"], "results")
    with pytest.raises(ConfigError, match="track=other: unknown tracker; choose from tensorboard"):
        tracking.check(["other"], "results")
    with pytest.raises(ConfigError, match="cannot write to s3://bucket/results"):
        tracking.check(["tensorboard"], "s3://key:secret@bucket/results")


def test_wandb_login_is_checked_before_the_sweep_starts(monkeypatch):
    """`wandb.init` would ask for a key in the middle of the sweep."""
    library = ModuleType("wandb")
    library.Settings = SimpleNamespace
    library.setup = lambda settings: SimpleNamespace(settings=SimpleNamespace(mode=modes[0]))
    library.login = lambda prompt, verify: not (prompt or verify) and keys[0]
    monkeypatch.setitem(sys.modules, "wandb", library)
    modes, keys = ["online"], [True]
    tracking.check(["wandb"], "results")
    keys[0] = False
    with pytest.raises(ConfigError, match=r"not logged in .*; run `wandb login`"):
        tracking.check(["wandb"], "results")
    modes[0] = "offline"
    tracking.check(["wandb"], "results")


TINY = ["data.clients=4", "data.train_size=20", "data.test_size=10", "rounds=4", "eval_every=2"]


@pytest.fixture(scope="module")
def tracked(services):
    """Track a sweep of one reused and one new run; return its folder and its evaluated rounds."""
    from mlflow.tracking import MlflowClient

    MlflowClient().delete_experiment(MlflowClient().create_experiment("tracked"))
    words = [
        "sweep",
        "dpsgd",
        *TINY,
        "graph.name=ring",
        "backbone.name=linear",
        "--name",
        "tracked",
    ]
    words += ["--workers", "0", "--address", "local", "--seeds"]
    flags = [f"--track={name}" for name in tracking.TRACKERS]
    with inline_tune(table=False):
        for more in (["0"], ["0,1", *flags], ["0,1", *flags]):
            assert run_command(cli, [*words, *more]) == 0
    rounds = fedscale.load("results/tracked")
    return services, rounds[rounds["accuracy_mean"].notna()].set_index(["run_id", "round"])


def assert_equal(logged, rounds):
    """Assert that {(run, round, column): value} contains exactly the saved metrics."""
    columns = [name for name in SCHEMAS["rounds"].names if name in rounds]
    numbers = rounds[columns].select_dtypes("number")
    recorded = {(*row, name): v for name, values in numbers.items() for row, v in values.items()}
    assert len(rounds) == 4
    assert logged == {key: pytest.approx(v) for key, v in recorded.items() if pd.notna(v)}


@pytest.mark.slow
def test_tensorboard_matches_the_saved_results(tracked):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    logged = {}
    for folder in (tracked[0] / "results/tensorboard/tracked").iterdir():
        events = EventAccumulator(str(folder)).Reload()
        run_id = hparams_of(events)["run_id"].string_value
        for name in events.Tags()["scalars"]:
            logged |= {(run_id, e.step, name): e.value for e in events.Scalars(name)}
    assert_equal(logged, tracked[1])


@pytest.mark.slow
def test_mlflow_matches_the_saved_results_in_a_restored_experiment(tracked):
    from mlflow.tracking import MlflowClient

    logged, client = {}, MlflowClient()
    experiment = client.get_experiment_by_name("tracked")
    assert experiment.lifecycle_stage == "active"
    for run in client.search_runs([experiment.experiment_id]):
        assert run.info.status == "FINISHED" and run.data.params["method"] == "dpsgd"
        for name in run.data.metrics:
            each = client.get_metric_history(run.info.run_id, name)
            logged |= {(run.info.run_name, m.step, name): m.value for m in each}
    assert_equal(logged, tracked[1])


@pytest.mark.slow
def test_wandb_logs_each_run_once_offline(tracked):
    saved = [json.loads(path.read_text()) for path in tracked[0].glob("results/*/_wandb/*/*")]
    assert [run["receipt"][::2] for run in saved] == [[4, "completed"]] * 2
    for run in saved:
        assert len([*tracked[0].glob(f"wandb/offline-run-*-{run['id']}/*.wandb")]) == 1

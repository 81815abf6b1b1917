"""Accidents are retried and bad nodes avoided, on a simulated cluster with a simulated clock."""

import errno
import os
import pickle
import re
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

import fedscale as fs
from fedscale.cluster import capacity
from fedscale.cluster.node_check import _inspect, node_check
from fedscale.engine.diagnosis import attach, diagnose
from fedscale.engine.errors import ClientFailedError, error_context
from fedscale.regimes.graphs.topology import NotConnectedError
from fedscale.store.history import provenance
from fedscale.store.io import files
from fedscale.sweep.execution import experiment, nodes, outage, probes, retries
from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.execution.outcomes import Outcome, classify
from fedscale.sweep.proposers.grid import Grid

SMALL = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 2, "rounds": 2}
FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    for module in (experiment, nodes, outage, probes, retries):
        monkeypatch.setattr(module, "time", clock)
    return clock


class Cluster(Grid):
    """A grid on nodes with one place each, which take a waiting trial every five seconds."""

    signature = ""

    def __init__(self, names, num_runs, patch, clock):
        super().__init__(
            [SimpleNamespace(run_id=n, method="Mine") for n in range(num_runs)], lambda run: 1
        )
        self.names, self.clock = list(names), clock
        self.scores, self.lines, self.attempts = {}, [], []
        patch.setattr(capacity, "live_nodes", self.live_nodes)
        patch.setattr(capacity, "max_node_count", lambda address: 1)
        stage = SimpleNamespace(
            dispatcher=Dispatcher([self], lambda run: None),
            context=SimpleNamespace(problems={}, title=str, sweep="main"),
            max_silence=None,
            outdated_attempts={},
            address="local",
            is_followed=False,
            fits=bool,
            describe_shortage=lambda nodes: "a run needs a worker",
            tell=self.lines.append,
        )
        self.relay = experiment._Relay(stage, None, None, nodes.Nodes(bool, self.lines.append))

    def live_nodes(self):
        return [capacity.Machine(1, _id=name, _name=name) for name in self.names]

    def finish(self, run, score):
        assert run.run_id not in self.scores
        self.scores[run.run_id] = score

    def run(self, outcome_of):
        relay, trial_ids, waiting = self.relay, count(), {}
        while not relay.retries.stop_reason:
            if relay.needs_experiment:
                relay.needs_experiment, waiting = False, {}
                relay.retries.requeue()
            while len(waiting) < 6 and (config := relay.suggest(trial_id := next(trial_ids))):
                if config == relay.FINISHED:
                    return
                waiting[trial_id] = config
            for name in list(self.names):
                if allowed := [key for key in waiting if name not in waiting[key]["avoided"]]:
                    run = waiting.pop(allowed[0])["run"]
                    self.end(allowed[0], name, run, outcome_of(name, run.run_id))
            self.clock.sleep(5)
            assert self.clock.now < 10_000
            relay.must_stop()

    def end(self, trial_id, name, run, outcome):
        self.clock.sleep(0.01)
        self.attempts.append((name, run.run_id))
        result = {"outcome": outcome, "nodes": [name], "reason": "cause", "fatal": None}
        result |= {"blamed": [], "signature": self.signature or f"error of run {run.run_id}"}
        result |= {"done": True, "conclusive": outcome.is_scored, "rounds_done": 1}
        result |= {"score": float(outcome is Outcome.RESULT), "lacked_memory": False}
        self.relay.retries.observe(trial_id, result)
        self.relay.on_trial_complete(trial_id, result)


@pytest.fixture
def cluster(monkeypatch, clock):
    return lambda names, num_runs=60: Cluster(names, num_runs, monkeypatch, clock)


def from_worker(cause):
    """Return the error that reaches an orchestrator if a client actor's code raises `cause`."""
    with pytest.raises(ClientFailedError) as raised, error_context("round 1", [0]):
        raise cause
    return pickle.loads(pickle.dumps(attach(raised.value, diagnose(raised.value))))


@pytest.mark.parametrize(
    "error, outcome",
    [
        (fs.DivergedError("loss"), Outcome.RESULT),
        (fs.StoreError("NO_SUCH_UPLOAD"), Outcome.STORAGE_ERROR),
        (from_worker(FULL), Outcome.STORAGE_ERROR),
        (from_worker(fs.StoreError("down")), Outcome.STORAGE_ERROR),
        (from_worker(KeyError(f"TimeoutError, out of memory, {FULL}")), Outcome.EXCEPTION),
        (from_worker(ConnectionResetError()), Outcome.SHORTAGE),
        (fs.WorkerLostError("died"), Outcome.MACHINE_ERROR),
        (FileNotFoundError(errno.ENOENT, "No such file"), Outcome.EXCEPTION),
        (MemoryError(), Outcome.SHORTAGE),
        (from_worker(RuntimeError("CUDA out of memory")), Outcome.SHORTAGE),
        (NotConnectedError("too sparse"), Outcome.EXCEPTION),
    ],
)
def test_errors_are_classified(error, outcome):
    assert classify(error) is outcome


@pytest.mark.parametrize("fault", list(Outcome)[1:])
@pytest.mark.parametrize("bad", ["a", "abc"])
def test_bad_nodes_fail_no_run_and_are_named_and_avoided(cluster, fault, bad):
    sweep = cluster("abcd", 100)
    sweep.signature = "the same in every run"
    sweep.run(lambda node, run: fault if node in bad else Outcome.RESULT)
    assert list(sweep.scores.values()) == [1] * 100
    assert sweep.relay.nodes.excluded == set(bad)
    assert sum(node == "a" for node, _ in sweep.attempts) < 15
    (line,) = (line for line in sweep.lines if line.startswith("node a gets no runs"))
    assert line.endswith("cause")


@pytest.mark.parametrize("names, num_attempts", [("a", 1), ("ab", 2), ("abcde", 3)])
@pytest.mark.parametrize("fault, score", [(Outcome.EXCEPTION, 0), (Outcome.MACHINE_ERROR, None)])
def test_a_run_that_fails_everywhere_blames_no_node(cluster, names, num_attempts, fault, score):
    sweep = cluster(names)
    sweep.run(lambda node, run: fault if run < 10 else Outcome.RESULT)
    assert sweep.scores == {run: score if run < 10 else 1 for run in range(60)}
    assert len(sweep.attempts) == len(set(sweep.attempts)) == 50 + 10 * num_attempts
    assert not sweep.lines


@pytest.mark.parametrize("names", ["a", "abc"])
def test_an_outage_fails_no_run_and_blames_no_node(cluster, clock, names):
    sweep = cluster(names)
    sweep.run(lambda *_: Outcome.STORAGE_ERROR if 10 < clock.now < 290 else Outcome.RESULT)
    assert list(sweep.scores.values()) == [1] * 60 and not sweep.relay.nodes.excluded


@pytest.mark.parametrize("names", ["a", "abc"])
def test_a_sweep_without_a_store_stops_after_five_minutes(cluster, clock, names):
    sweep = cluster(names)
    sweep.run(lambda *_: Outcome.STORAGE_ERROR)
    assert sweep.relay.retries.stop_reason == "no results could be saved for 5 minutes: cause"
    assert 300 < clock.now < 320 and set(sweep.scores.values()) <= {None}


def test_a_shortage_is_retried_on_the_only_node_but_does_not_block_a_search(cluster):
    sweep = cluster("a", 2)
    sweep.run(lambda _, run: Outcome.RESULT if run and sweep.attempts[2:] else Outcome.SHORTAGE)
    assert sweep.scores == {0: 0, 1: 1} and sweep.attempts.count(("a", 0)) == 3


def test_a_run_that_can_never_be_saved_does_not_block_the_others(cluster):
    sweep = cluster("a")
    sweep.run(lambda node, run: Outcome.RESULT if run else Outcome.STORAGE_ERROR)
    assert sweep.scores == {0: None} | dict.fromkeys(range(1, 60), 1)


def test_a_sweep_without_nodes_stops_after_twenty_minutes(cluster, clock):
    sweep = cluster("a")
    sweep.run(lambda *_: sweep.names.clear() or Outcome.RESULT)
    assert "too few nodes" in sweep.relay.retries.stop_reason and 1200 < clock.now < 1230


def test_a_retry_does_not_wait_for_a_lost_node(cluster, clock):
    def fail_once_and_lose_the_other_node(node, run):
        sweep.names[:] = "a"
        return Outcome.RESULT if sweep.attempts else Outcome.EXCEPTION

    sweep = cluster("ab", 1)
    sweep.relay._refreshed_at = 5  # The loss is noticed only after the retry has been placed.
    sweep.run(fail_once_and_lose_the_other_node)
    assert sweep.scores == {0: 1} and 10 < clock.now < 60


def test_an_outage_does_not_send_a_run_back_to_the_node_that_failed_it(cluster, clock):
    def outcome_of(node, run):
        if node == "x":
            return Outcome.EXCEPTION
        return Outcome.STORAGE_ERROR if clock.now < 60 else Outcome.RESULT

    sweep = cluster("xab", 1)
    sweep.run(outcome_of)
    assert sweep.scores == {0: 1} and sweep.attempts.count(("x", 0)) == 1


@pytest.mark.parametrize("bad", ["x", "xy"])
@pytest.mark.parametrize("absence", ["replaced", "fails its check"])
def test_bad_nodes_fail_no_run_while_the_good_one_is_away(cluster, clock, bad, absence):
    sweep = cluster(f"a{bad}", 20)
    sweep.signature = "the same in every run"

    def advance(seconds):
        clock.now += seconds
        is_away = clock.now < 200
        if absence == "replaced":
            sweep.names[:] = bad if is_away else f"b{bad}"
        else:
            sweep.relay.nodes._record_checks({"a": "the disk is full" if is_away else ""})

    clock.sleep = advance
    sweep.run(lambda node, run: Outcome.EXCEPTION if node in bad else Outcome.RESULT)
    assert list(sweep.scores.values()) == [1] * 20
    assert sum("wait up to 5 minutes for other nodes" in line for line in sweep.lines) == 1


@pytest.mark.parametrize("num_runs, earliest, latest", [(2, 300, 340), (3, 0, 60)])
def test_a_bug_on_a_replacement_waits_until_that_is_proven_or_for_five_minutes(
    cluster, clock, num_runs, earliest, latest
):
    def replace_the_node_and_fail_one_run(node, run):
        sweep.names[:] = "b"
        sweep.relay.nodes.refresh()
        return Outcome.EXCEPTION if run == 1 else Outcome.RESULT

    sweep = cluster("a", num_runs)
    sweep.run(replace_the_node_and_fail_one_run)
    assert sweep.scores == {run: int(run != 1) for run in range(num_runs)}
    assert earliest < clock.now < latest


def test_the_driver_waits_only_for_an_outage_and_only_once(tmp_path, clock):
    should_retry = outage.DriverRetries(str(tmp_path), print, lambda: False)

    def num_attempts(cause):
        with pytest.raises(fs.StoreError) as raised, files.as_store_error("file"):
            raise cause
        return next(n for n in count(1) if not should_retry(raised.value, n))

    assert num_attempts(OSError(errno.EACCES, "")) == 5 and clock.now == 0.5 + 1 + 2
    assert num_attempts(FULL) > 20 and 300 < clock.now < 320
    assert num_attempts(FULL) == 1


@pytest.mark.usefixtures("without_ray")
def test_a_sweep_resumes_a_run_after_storage_errors(tmp_path, monkeypatch, clock, capsys):
    from fedscale.engine.checkpointing import Checkpointer

    save = Checkpointer.save

    def save_unless_full(checkpointer, round, *args, **kwargs):
        if round == 2 and clock.now < 1:
            raise fs.StoreError(FULL.strerror)
        return save(checkpointer, round, *args, **kwargs)

    monkeypatch.setattr(Checkpointer, "save", save_unless_full)
    sweep = fs.Sweep("fedavg", seeds=1, eval_every=1, overrides=SMALL, report=lambda *_: [])
    sweep.run(results=str(tmp_path))
    assert sweep.runs["status"].tolist() == ["completed"]
    assert sweep.rounds["round"].tolist() == [1, 2] and clock.now == 0.5 + 1
    output = capsys.readouterr().out
    assert output.count(FULL.strerror) == 1 and "failed" not in output


class Importing(fs.Algorithm):
    def aggregate(self, server, updates):
        import nowhere_installed
        import scipy.linalg

        return nowhere_installed.mean(scipy.linalg.norm(updates))


def test_the_check_of_a_node_names_what_differs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with node_check(str(tmp_path), [fs.preset("fedavg", algorithm=Importing(), **SMALL)]) as check:
        os.chdir("/")
        assert check.prepare_process() == "" and tmp_path.samefile(".")
        assert check.packages == ("scipy",)
        patched = {"numpy": check.versions["numpy"] + "9"}
        assert replace(check, versions=patched).prepare_process() == ""
        differences = {
            "but the driver has 1.0": {"versions": {"torch": "1.0"}},
            "it lacks labtools": {"packages": ("labtools",)},
            "No module named 'labtools'": {"custom_runs": b"clabtools\nMine\n."},
            "is not the driver's": {"results": str(tmp_path / "own disk")},
        }
        for message, changes in differences.items():
            assert message in replace(check, **changes).prepare_process()
    assert not list(tmp_path.iterdir())


def test_a_cluster_without_a_usable_node_is_refused(cluster, tmp_path, monkeypatch):
    def poll(probes, node_ids, timeout_s):
        problem, differences = _inspect(probes.check)
        probes.differences = dict.fromkeys(node_ids, differences)
        return dict.fromkeys(node_ids, problem)

    monkeypatch.setattr(nodes.Probes, "poll", poll)
    sweep = cluster("ab")
    health = sweep.relay.nodes
    with node_check(str(tmp_path), []) as check:
        health.admit(replace(check, packages=("only_for_the_driver",)))
        health.admit(replace(check, versions={"torch": "1.0"}))
        (warning,) = sweep.lines
        assert not health.excluded and warning.startswith("warning: node a has torch")
        with pytest.raises(fs.ConfigError, match=r"node a cannot take runs: it has fed.*1 more"):
            health.admit(replace(check, versions={provenance.DISTRIBUTION: "0.1"}))


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_the_driver_loads_the_data_that_a_search_chooses_for_a_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(capacity, "max_node_count", lambda address: 2)
    monkeypatch.setattr("fedscale.sweep.trial.load_problem", None)  # Workers lack the files.
    grid = {"data.train_size": fs.Axis(low=100, high=400)}
    iid = SMALL | {"data.partition": "iid", "data.synthetic_samples": 1000}
    sweep = fs.Sweep("fedavg", seeds=1, grid=grid, search=2, overrides=iid, report=lambda *_: [])
    sweep.run(results=f"file://{tmp_path}")
    assert sweep.runs["status"].tolist() == ["completed"] * 2
    assert sweep.runs["data.train_size"].between(101, 399).all()


@pytest.mark.parametrize("names, first_bug", [("ab", 0), ("abcdefgh", 12)])
def test_a_bug_is_not_repeated_once_several_nodes_have_shown_it(cluster, names, first_bug):
    sweep = cluster(names, 40)
    sweep.signature = "KeyError"
    sweep.run(lambda _, run: Outcome.RESULT if run < first_bug else Outcome.EXCEPTION)
    # The retry that proves the bug waits behind the six trials that are already queued.
    assert len(sweep.scores) == 40 and len(sweep.attempts) <= 40 + 6


@pytest.mark.parametrize("names", ["ab", "abcdefgh"])
def test_an_error_that_no_run_repeats_is_not_a_bug(cluster, names):
    def fail_once_on_every_node(node, run):
        is_first_attempt = all(earlier != run for _, earlier in sweep.attempts)
        is_hit = is_first_attempt and len(names) <= run < 2 * len(names)
        return Outcome.EXCEPTION if is_hit else Outcome.RESULT

    sweep = cluster(names, 40)
    sweep.signature = "CUDA error: unspecified launch failure"
    sweep.run(fail_once_on_every_node)
    assert list(sweep.scores.values()) == [1] * 40


def test_only_the_node_of_the_failed_worker_is_avoided(cluster):
    relay = cluster("abc", 1).relay
    relay.suggest("first")
    result = {"outcome": Outcome.EXCEPTION, "nodes": ["a", "b"], "blamed": ["b"], "fatal": None}
    relay.observe("first", result | {"reason": "KeyError", "signature": "s", "title": "Mine"})
    relay.on_trial_complete("first", result)
    assert relay.suggest("second")["avoided"] == ["b"]


@pytest.mark.parametrize(
    "deaths, crashed", [("aaaaaa", "a"), ("xaybza", "ab"), ("uvwxya", ""), ([""] * 6, "")]
)
def test_only_deaths_on_living_nodes_are_the_runs_fault(cluster, deaths, crashed):
    relay = cluster("ab", 1).relay
    for trial_id, node in enumerate(deaths):
        assert relay.suggest(trial_id)["restarted"] == bool(trial_id)
        assert relay.retries.lose(trial_id, node) == (trial_id < 5)
        blamed = relay.retries.crashed_nodes(trial_id)
        relay.on_trial_complete(trial_id, error=True)
    assert blamed == tuple(crashed)


def test_a_run_survives_any_number_of_losses_with_progress_between_them(cluster):
    relay = cluster("a", 1).relay
    for trial_id in range(20):
        relay.suggest(trial_id)
        progress = {"outcome": Outcome.RESULT, "nodes": ["a"], "done": False, "rounds_done": 1}
        relay.retries.observe(trial_id, progress)
        assert relay.retries.lose(trial_id, "a")
        relay.on_trial_complete(trial_id, error=True)


@pytest.mark.parametrize("is_autoscaled, minutes", [(False, range(25)), (True, [0, 1, 5, 21])])
def test_checks_let_an_autoscaler_remove_a_bad_node(monkeypatch, clock, is_autoscaled, minutes):
    checked = []
    check = SimpleNamespace(submit=lambda node: checked.append(clock.now / 60))
    ray = SimpleNamespace(wait=lambda answers, **_: (answers, []), get=lambda _: ("broken", ""))
    monkeypatch.setattr(probes, "ray", ray)
    checks = probes.Probes(check, is_autoscaled)
    for _ in range(25):
        checks.poll("a")
        clock.sleep(60)
    assert checked == list(minutes)


class Buggy(fs.Algorithm):
    def client_update(self, client, message):
        raise KeyError(f"weights of seed {client.config.seed}")


@pytest.mark.usefixtures("without_ray")
def test_an_error_is_printed_when_it_first_occurs(tmp_path, capsys):
    fs.Sweep(Buggy, seeds=2, overrides=SMALL).run(results=str(tmp_path))
    before, between, _ = re.split(r"run \d/2", capsys.readouterr().out)
    assert "KeyError: 'weights of seed 0'" in before and "KeyError" not in between


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_lost_trial_withholds_only_its_own_methods_winner(tmp_path, monkeypatch, capsys):
    start = experiment.Trial._start_run

    def start_or_lose(trial, run):
        if run.method == "fedprox":
            raise fs.WorkerLostError("preempted")
        return start(trial, run)

    sweep = fs.Sweep(["fedavg", "fedprox"], seeds=1, tune=1, overrides=SMALL)
    with monkeypatch.context() as patch:
        patch.setattr(experiment.Trial, "_start_run", start_or_lose)
        sweep.run(results=str(tmp_path))
    assert "fedprox: not tested, because a trial was lost" in capsys.readouterr().out
    assert sweep.runs["method"].tolist() == ["fedavg"]
    sweep.run(results=str(tmp_path))
    assert sweep.runs["status"].tolist() == ["completed"] * 2


def test_a_run_that_lacks_memory_beside_others_gets_the_machine_once(cluster):
    grid = cluster("a", num_runs=3)
    queue = grid.relay.retries
    killed = {"outcome": Outcome.CRASH, "nodes": ["a"], "blamed": ["a"], "fatal": None}
    killed |= {"reason": "its process died", "lacked_memory": True}
    assert [queue.start(trial_id).run_id for trial_id in ("greedy", "modest")] == [0, 1]
    for trial_id in ("greedy", "modest"):
        assert queue.observe(trial_id, killed) and queue.start("blocked") is None
        queue.finish(trial_id, None)

    assert queue.start("greedy alone").run_id == 0 and queue.start("blocked") is None
    assert not queue.observe("greedy alone", killed | {"done": False})
    queue.finish("greedy alone", None)
    assert queue.start("modest alone").run_id == 1 and queue.start("blocked") is None
    grid.end("modest alone", "a", SimpleNamespace(run_id=1), Outcome.RESULT)

    assert queue.start("last").run_id == 2
    assert not queue.observe("last", killed)  # It has had the machine from the start.
    assert grid.scores == {0: None, 1: 1.0}


@pytest.mark.parametrize(
    ("node", "is_short", "pauses"),
    [("", True, [2, 4, 8, 16, 32]), ("a", True, [0] * 5), ("", False, [0] * 5)],
)
def test_restarts_pause_only_if_memory_is_too_short_to_start(
    cluster, clock, node, is_short, pauses
):
    queue = cluster("a", num_runs=2).relay.retries
    queue.start("trial")
    for pause in pauses:
        assert queue.lose("trial", node, lacked_memory=is_short)
        queue.finish("trial", None)
        died_at = clock.now
        while (run := queue.start("trial")) is None:
            clock.sleep(1)
        assert (run.run_id, clock.now - died_at) == (0, pause)
    assert not queue.lose("trial", node, lacked_memory=is_short)

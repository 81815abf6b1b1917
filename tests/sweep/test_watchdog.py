"""Silent runs are named, and ended only at the user's limit, on a simulated clock."""

from types import SimpleNamespace

import pytest

import fedscale as fs
from fedscale.cluster.heartbeat import Beat, Heartbeat
from fedscale.cluster.stacks import ActorProcess, StackFrame
from fedscale.sweep.execution import watchdog

ORCHESTRATOR, IDLE, BUSY = (ActorProcess(node, 1, "") for node in "abc")
CALL = StackFrame("/lib/fedscale/engine/client_actors.py", "40", "_dispatch")
HOOK = StackFrame("/project/mine.py", "7", "aggregate")
LOOP = StackFrame("/lib/ray/worker.py", "1", "main_loop")


class Run:
    """A trial with two workers, one of which is in the user's code."""

    def __init__(self, patch, limit, has_result=True):
        self.now, self.beats, self.lines, self.killed, self.alive = 0, 0, [], [], "abc"
        self.stacks = {ORCHESTRATOR: [LOOP], IDLE: [LOOP], BUSY: [HOOK, CALL, LOOP]}
        inspection = SimpleNamespace(poll=lambda is_overdue: self.stacks)
        patch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: self.now))
        patch.setattr(watchdog, "Inspection", lambda processes: inspection)
        patch.setattr(watchdog, "kill_trial", lambda trial: self.killed.append(self.now))
        patch.setattr(Heartbeat, "read", lambda _: Beat(self.beats, list(self.stacks)))
        patch.setattr(Heartbeat, "end", lambda _: None)
        self.messages = {}
        patch.setattr(watchdog, "take_progress", lambda run_id: self.messages.pop(run_id, ""))
        nodes = SimpleNamespace(
            tell=self.lines.append, names=",".join, is_alive=lambda node: node in self.alive
        )
        self.dog = watchdog.Watchdog(nodes, limit, title=lambda run: "Mine")
        run = SimpleNamespace(run_id="s1")
        self.dog.add(SimpleNamespace(trial_id="t", config={"run": run}, status=1, RUNNING=1))
        if has_result:
            self.dog.note_result("t")

    def be_silent(self, seconds):
        for _ in range(seconds // 5):
            self.now += 5
            self.dog.check()


def test_without_a_limit_a_run_is_only_named(monkeypatch):
    run = Run(monkeypatch, None)
    run.be_silent(3600)
    assert run.lines[0].startswith("Mine on c: no progress for 130 s, at mine.py:7 in aggregate")
    assert len(run.lines) == 3 and not run.killed


@pytest.mark.parametrize("has_result, seconds", [(True, 60), (False, 180)])
def test_the_limit_ends_the_attempt_and_blames_the_busy_node(monkeypatch, has_result, seconds):
    run = Run(monkeypatch, 60, has_result)
    run.be_silent(1000)
    (killed_at,) = run.killed
    _, hang = run.dog.note_death("t")
    assert seconds < killed_at <= seconds + 15 and hang.node_ids == ["c"]
    assert 'mine.py", line 7' in hang.log


@pytest.mark.parametrize("round_seconds", [5, 500])
def test_a_steady_run_is_left_alone_at_any_pace(monkeypatch, round_seconds):
    run = Run(monkeypatch, 600, has_result=False)
    for number in range(1, 30):
        run.be_silent(round_seconds)
        run.beats += 1
        if number % 10 == 0:
            run.dog.note_result("t")
    assert not run.lines and not run.killed


def test_progress_within_a_call_is_shown_and_postpones_the_limit(monkeypatch):
    run = Run(monkeypatch, 60)
    for block in range(9):
        run.be_silent(20)
        run.messages["s1"] = f"block {block}"
    run.be_silent(60)
    assert run.lines == ["block 0", "block 3", "block 6"] and not run.killed
    run.be_silent(20)
    assert run.killed


def test_a_suspension_a_lost_node_and_a_download_are_no_hang(monkeypatch):
    run = Run(monkeypatch, 60)
    run.be_silent(10)
    run.now += 36_000
    run.be_silent(30)
    run.alive = "ab"
    run.be_silent(300)
    assert not run.lines
    run.alive = "abc"
    run.stacks[BUSY].insert(0, StackFrame("/lib/fedscale/models/pretrained/hub.py", "1", "fetch"))
    run.be_silent(1000)
    del run.stacks[BUSY][0]
    run.be_silent(60)
    assert not run.killed and run.lines[0].endswith("waiting for a download")
    run.be_silent(100)
    assert run.killed


@pytest.mark.parametrize("limit", [0, -1, float("nan"), "1h", True])
def test_an_invalid_limit_is_refused(limit):
    with pytest.raises(fs.ConfigError, match=r"max_silence=.*at least 5 seconds"):
        fs.Sweep("fedavg").run(max_silence=limit)


@pytest.mark.parametrize(
    "stack, is_scored",
    [([HOOK, CALL], True), ([], False), ([StackFrame("/torch/hub.py", "1", "load"), CALL], False)],
)
def test_every_silence_ends_but_only_the_runs_own_is_scored(monkeypatch, stack, is_scored):
    run = Run(monkeypatch, 60)
    run.stacks[BUSY] = stack
    run.be_silent(3800)
    assert run.dog.note_death("t")[1].outcome.is_scored == is_scored


def test_a_replaced_worker_gets_time_to_start(monkeypatch):
    run = Run(monkeypatch, 60)
    run.be_silent(10)
    run.stacks[BUSY._replace(pid=2)] = run.stacks.pop(BUSY)
    run.be_silent(180)
    assert not run.killed

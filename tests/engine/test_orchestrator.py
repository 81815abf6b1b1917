"""The orchestrator: state updates, stored results, errors and exact resuming."""

import gc
import random
import re

import numpy as np
import pandas as pd
import pytest
import torch

import fedscale as fs
from fedscale.engine import api, blocks
from fedscale.engine.errors import ClientFailedError, DivergedError
from fedscale.engine.rounds.training import LocalTrainer
from fedscale.local import cohort
from fedscale.merge import mean
from fedscale.store.checkpoints import checkpoint
from fedscale.store.parquet import reading
from tests.support import tabular, tiny_run
from tests.support.tiny_run import (
    execute,
    finish,
    orchestrator,
    problem,
    same,
    untimed,
)

pytestmark = pytest.mark.usefixtures("small_transformers")


def config(method="dfrost", **overrides):
    """Return the tiny run, by default with one local step per round."""
    return tiny_run.config(method, tiny_run.KEYS | {"local.steps": 1}, **overrides)


def train_locally(run, step, payload):
    """Return the payload after local training, without aggregation."""
    context = run.pool.workers[0].context
    return payload | blocks.arrays(LocalTrainer(context, step).run(context.ids, payload).changed)


def frames(run):
    return {name: pd.DataFrame(rows) for name, rows in run.tables.items()}


@pytest.fixture(scope="module")
def finished(small_transformers):
    return finish(orchestrator(config()))


def test_records_have_every_round_and_every_client_once(finished):
    rounds, clients = frames(finished)["rounds"], frames(finished)["clients"]
    assert rounds["round"].tolist() == [1, 2, 3]
    assert rounds["accuracy_mean"].notna().tolist() == [False, True, True]
    assert clients.groupby("round").size().to_dict() == {2: 8, 3: 8}
    last = clients[clients["round"] == 3]["accuracy"]
    assert rounds["accuracy_mean"].iloc[-1] == pytest.approx(last.mean())
    assert rounds["accuracy_std"].iloc[-1] == pytest.approx(last.std(ddof=0))
    assert rounds["rho"].between(0, 1 + 1e-12).all()
    assert clients["samples"][:8].sum() == 160


def test_bytes_are_what_neighbours_exchange(finished):
    width, classes, prompts, degree, clients = 32, 40, 3, 3, 8
    head = 4 * (classes * width + classes)
    row = finished.tables["rounds"][0]
    assert row["bytes_prompts"] == clients * degree * 4 * prompts * width
    assert row["bytes_sent"] == row["bytes_prompts"] + clients * degree * head


@pytest.mark.slow
def test_training_improves_on_the_untrained_state():
    few = {"rounds": 4, "eval_every": 4, "data.partition": "iid", "local.epochs": 4}
    run = finish(orchestrator(tiny_run.config(**few)))
    losses = frames(run)["rounds"]["loss"]
    assert losses.iloc[-1] < losses.iloc[0] - 0.05


@pytest.mark.slow_except("dfrost", "dfedavgm_pt")
@pytest.mark.parametrize("method", ["dfrost", "davg_adam_pt", "dfedavgm_pt", "dpsgd_pt"])
def test_aggregation_matches_the_method(method):
    run = orchestrator(config(method, rounds=1, eval_every=1))
    before = run.payload()
    step = next(run.steps)
    execute(run, step)
    after = run.payload()
    trained = train_locally(run, step, before)
    heads = np.einsum("uv,vkd->ukd", step.weights, trained["head.weight"].astype(float))
    np.testing.assert_allclose(after["head.weight"], heads, atol=1e-6)
    mean = np.einsum("uv,vnd->und", step.weights, trained["prompts"].astype(float))
    close = np.allclose(after["prompts"], mean, atol=1e-6)
    assert close == (method != "dfrost")


def test_idle_and_isolated_clients_keep_their_state():
    c = config(rounds=1, eval_every=1, **{"regime.participation": 0.5})
    run = orchestrator(c)
    before, step = run.payload(), next(run.steps)
    execute(run, step)
    after = run.payload()
    assert step.active.sum() == 4
    for key, value in before.items():
        assert np.array_equal(value[~step.active], after[key][~step.active])
        assert not np.array_equal(value[step.active], after[key][step.active])
    alone = orchestrator(
        config(rounds=1, eval_every=1, **{"graph.name": "erdos_renyi", "graph.probability": 1e-12})
    )
    before, step = alone.payload(), next(alone.steps)
    trained = train_locally(alone, step, before)
    execute(alone, step)
    after = alone.payload()
    assert same(after, {key: trained[key] for key in after})


def test_local_head_is_not_mixed():
    run = orchestrator(config(rounds=1, eval_every=1, **{"merge.head": "local"}))
    before, step = run.payload(), next(run.steps)
    row = execute(run, step)
    trained = train_locally(run, step, before)
    assert np.array_equal(run.payload()["head.weight"], trained["head.weight"])
    assert row["bytes_sent"] == row["bytes_prompts"] == 3 * before["prompts"].nbytes


@pytest.mark.slow_except("keys0")
@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"merge.start": "sample", "graph.link_drop": 0.3, "regime.participation": 0.7},
        {"prompts.init": "per_client", "optimizer.name": "sgd", "optimizer.momentum": 0.9},
        {"merge.schedule": "anneal", "graph.resample": False},
        {"merge.tolerance": 1e-4, "merge.start": "updated", "graph.name": "ring"},
    ],
)
def test_resume_continues_bit_for_bit(tmp_path, keys):
    c = config(rounds=3, eval_every=2, **keys, **{"local.steps": 2})
    whole = finish(orchestrator(c))
    root = str(tmp_path)
    first = orchestrator(c, root)
    first.advance()
    del first
    second = finish(orchestrator(c, root, resume=True))
    assert second.tables["rounds"][0]["round"] == 3
    assert same(second.payload(), whole.payload())
    for name in ("rounds", "clients"):
        stored = reading.load(tmp_path / "tiny", name)
        plain = frames(whole)[name]
        columns = [column for column in untimed(plain).columns]
        plain = plain[columns].where(plain[columns].notna(), np.nan)
        pd.testing.assert_frame_equal(stored[columns], plain, check_dtype=False, check_exact=True)
    assert reading.completed_run_ids(root, "tiny") == {c.run_id}


class Jittered(fs.Merge):
    """Add noise from the global generators of torch, NumPy and Python."""

    batched = False

    def merge(self, near):
        shift = random.random() + np.random.normal()
        return {k: v + 0.01 * (torch.randn_like(v) + shift) for k, v in near.mean().items()}


class JitteredTogether(Jittered):
    """The batched version of Jittered."""

    batched = True


@pytest.mark.slow
@pytest.mark.parametrize("merge", [Jittered(), JitteredTogether()])
def test_global_random_draws_are_reproducible_and_isolated(merge, tmp_path):
    c = config(rounds=3, eval_every=1, merge=merge)
    whole = finish(orchestrator(c)).payload()
    orchestrator(c, str(tmp_path)).advance()
    torch.rand(1), np.random.rand(), random.random()
    before = torch.get_rng_state(), np.random.get_state()[1].copy(), random.getstate()
    assert same(finish(orchestrator(c, str(tmp_path), resume=True)).payload(), whole)
    after = torch.get_rng_state(), np.random.get_state()[1], random.getstate()
    assert torch.equal(before[0], after[0]) and (before[1] == after[1]).all()
    assert before[2] == after[2]
    assert len({row.tobytes() for row in whole["prompts"]}) == len(whole["prompts"])


def test_checkpoint_preserves_the_order_of_entries(tmp_path):
    """A different order would change the rounding of sums over entries after resuming."""
    state = {name: np.arange(3.0) for name in ("prompts", "head.weight", "kept.m", "head.bias")}
    checkpoint.write(str(tmp_path), "s", "run-1", checkpoint.Checkpoint(7, state, {"seconds": 1.5}))
    result = checkpoint.read(tmp_path / "s", "run-1")
    assert result is not None and result.round == 7 and result.past == {"seconds": 1.5}
    assert list(result.payload) == list(state)


@pytest.mark.slow
def test_resumed_run_keeps_its_start_time_and_duration(tmp_path):
    c = config(rounds=2, eval_every=1)
    orchestrator(c, str(tmp_path)).advance()
    saved = checkpoint.read(tmp_path / "tiny", c.run_id)
    assert saved is not None and saved.past["seconds"] > 0
    past = {**saved.past, "start": "2026-01-01T00:00:00+00:00", "seconds": 1000.0}
    again = checkpoint.Checkpoint(saved.round, saved.payload, past, attempt=saved.attempt)
    checkpoint.write(str(tmp_path), "tiny", c.run_id, again)
    finish(orchestrator(c, str(tmp_path), resume=True))
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["start"] == "2026-01-01T00:00:00+00:00" and 1000 < row["seconds"] < 1100


@pytest.mark.slow
def test_changed_precision_restarts_the_run(tmp_path, monkeypatch):
    """On the machine that resumes, precision=auto may resolve to another dtype."""
    c = config(rounds=2, eval_every=1, precision="auto")
    monkeypatch.setattr("fedscale.engine.worker.precision_of", lambda *_: "bfloat16")
    orchestrator(c, str(tmp_path)).advance()
    monkeypatch.setattr("fedscale.engine.worker.precision_of", lambda *_: "float32")
    again = orchestrator(c, str(tmp_path), resume=True)
    assert again.committed == 0
    finish(again)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["precision"] == "float32" and "checkpoint used bfloat16" in row["warnings"]
    assert same(again.payload(), finish(orchestrator(c)).payload())


def test_damaged_checkpoint_restarts_the_run(tmp_path):
    c = config(rounds=2, eval_every=1)
    orchestrator(c, str(tmp_path)).advance()
    (path,) = tmp_path.glob("tiny/_state/*.safetensors")
    path.write_bytes(path.read_bytes()[:100])
    assert checkpoint.read(tmp_path / "tiny", c.run_id) is None
    again = orchestrator(c, str(tmp_path), resume=True)
    assert again.committed == 0
    finish(again)
    assert len(reading.load(tmp_path / "tiny")) == 2


@pytest.mark.slow
def test_the_record_of_a_run_is_written_at_its_start_and_its_end(tmp_path):
    run = orchestrator(config(eval_every=1), str(tmp_path))
    (record,) = tmp_path.glob("tiny/_live/*/run~*.parquet")
    begun = record.stat().st_mtime_ns
    prepared = reading.load(tmp_path / "tiny", "runs")["seconds"].iloc[0]
    assert prepared > 0, "setup time counts"
    run.advance()
    assert reading.load(tmp_path / "tiny", "runs")["status"].tolist() == ["running"]
    assert record.stat().st_mtime_ns == begun
    finish(run)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "completed" and row["seconds"] > prepared


@pytest.mark.slow
@pytest.mark.parametrize("table", ["rounds", "clients"])
def test_checkpoint_without_results_restarts_the_run(tmp_path, table):
    c, root = config(rounds=3, eval_every=1), str(tmp_path)
    whole = finish(orchestrator(c, root))
    gone = {"rounds": 1, "clients": 3}[table]
    folder = tmp_path / "tiny" / "_live" / c.run_id
    next(folder.glob(f"{table}-{gone:05d}-*")).unlink()
    again = orchestrator(c, root, resume=True)
    assert again.committed == 0
    assert same(finish(again).payload(), whole.payload())
    assert len(reading.load(tmp_path / "tiny", "clients")) == 3 * 8
    assert reading.completed_run_ids(root, "tiny") == {c.run_id}


def test_divergence_names_round_and_client_and_is_recorded(tmp_path):
    c = tiny_run.config(**{"optimizer.name": "sgd", "local.lr": 1e30, "local.epochs": 3})
    run = orchestrator(c, str(tmp_path))
    with pytest.raises(DivergedError, match=r"round \d+, client \d+: "):
        finish(run)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "diverged" and "client" in row["reason"]
    assert reading.completed_run_ids(str(tmp_path), "tiny") == frozenset()


@pytest.mark.parametrize("eval_every", [3, 40])
def test_a_diverged_run_keeps_every_round_before_the_divergence(tmp_path, eval_every):
    inputs = np.random.default_rng(0).normal(size=(40, 4))
    np.savez(tmp_path / "rows.npz", x=inputs, y=inputs.sum(axis=1))
    settings = {"data.name": str(tmp_path / "rows.npz"), "data.partition": "iid", "rounds": 40}
    settings |= {"data.clients": 2, "backbone.name": "linear", "local.lr": 30, "local.epochs": 1}

    def stored_rounds(name, **more):
        with pytest.raises(DivergedError) as raised:
            fs.run(fs.preset("fedavg", **settings, **more), results=tmp_path / name)
        return fs.load(tmp_path / name), int(re.search(r"round (\d+)", str(raised.value))[1])

    every_round, diverged_in = stored_rounds("every", eval_every=1)
    for _ in ("first attempt", "repeated"):
        rounds, _ = stored_rounds("few", eval_every=eval_every)
        assert rounds["round"].tolist() == [*range(1, diverged_in)] and diverged_in > 7
        assert rounds["loss"].tolist() == every_round["loss"].tolist()
        assert rounds["loss"].is_monotonic_increasing
        is_evaluated = rounds.filter(["r2_mean"]).notna().any(axis=1)
        assert is_evaluated.tolist() == (rounds["round"] % eval_every == 0).tolist()
    assert fs.load(tmp_path / "few", "final")["round"].isna().all()


def test_a_failing_client_names_round_client_and_cause(tmp_path):
    run = orchestrator(tiny_run.config(), str(tmp_path))
    data = run.pool.workers[0].context.cached_data
    data.labels[data.rows[5][3]] = 10_000
    with pytest.raises(ClientFailedError, match=r"^round 1, client 5: IndexError: Target 10000"):
        finish(run)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "failed" and "round 1, client 5" in row["reason"]


@pytest.mark.slow
@pytest.mark.parametrize("error", [MemoryError(), torch.OutOfMemoryError("CUDA out of memory.")])
@pytest.mark.parametrize("limit", [1, 3])
def test_out_of_memory_names_round_and_clients(tmp_path, monkeypatch, error, limit):
    run, whole = orchestrator(config(), str(tmp_path)), cohort.train
    run.advance()

    def tight(*args, active, clients, **kwargs):
        if 2 in np.asarray(clients)[active] and active.sum() >= limit:
            raise error
        return whole(*args, active=active, clients=clients, **kwargs)

    monkeypatch.setattr(cohort, "train", tight)
    if limit == 3 and isinstance(error, torch.OutOfMemoryError):  # Fewer clients at once fit.
        assert finish(run).run_record["status"] == "completed"
        return
    who = "client 2" if limit == 1 else "clients 0–7"
    cause = "MemoryError" if type(error) is MemoryError else "the GPU ran out of memory; lower"
    with pytest.raises(ClientFailedError, match=rf"^round 3, {who}: {cause}"):
        finish(run)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "failed" and "\n" not in row["reason"]
    assert reading.load(tmp_path / "tiny")["round"].tolist() == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["aggregation", "evaluation"])
def test_errors_outside_of_training_name_round_and_clients(stage, monkeypatch, tmp_path):
    run = orchestrator(config(), str(tmp_path))

    def broken(*args):
        raise MemoryError

    learner = type(run.pool.workers[0].learner)
    target = (mean, "mean_merge") if stage == "aggregation" else (learner, "evaluate")
    monkeypatch.setattr(*target, broken)
    number = 1 if stage == "aggregation" else 2
    with pytest.raises(
        ClientFailedError, match=rf"^round {number}, {stage}, clients 0–7: MemoryError"
    ):
        finish(run)
    assert reading.load(tmp_path / "tiny", "runs")["status"].tolist() == ["failed"]


@pytest.mark.slow
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_images_that_are_not_finite_make_the_run_diverge_and_name_the_client(value, tmp_path):
    run = orchestrator(tiny_run.config(), str(tmp_path))
    data = run.pool.workers[0].context.cached_data
    data.inputs[data.rows[5][0]] = value
    with pytest.raises(DivergedError, match=r"^round 1, client 5: loss nan"):
        finish(run)
    row = reading.load(tmp_path / "tiny", "runs").iloc[0]
    assert row["status"] == "diverged" and "client 5" in row["reason"]


def test_run_returns_tables_payload_and_summary(monkeypatch):
    monkeypatch.setattr(api, "load_problem", lambda c: problem())
    seen = []
    result = api.run(config(), on_measure=seen.append)
    assert result.rounds["round"].tolist() == [1, 2, 3]
    assert [record["round"] for record in seen] == [2, 3]
    assert result.payload["prompts"].shape == (8, 3, 32)
    assert result.summary["status"] == "completed"
    assert result.summary["accuracy_mean"] == result.rounds["accuracy_mean"].iloc[-1]


@pytest.mark.slow
def test_later_runs_leave_the_garbage_collector_as_it_is():
    """Only the first run's imports are frozen, so the garbage of later runs is collected."""
    finish(orchestrator(config(rounds=1)))
    before = gc.get_freeze_count()
    finish(orchestrator(config(rounds=1)))
    assert gc.isenabled() and gc.get_freeze_count() == before


def test_a_short_sampled_run_skips_the_cache_and_has_the_same_results():
    keys = {"regime.clients_per_round": 3, "local.batch_size": 4, "eval_every": 4}
    short, long = (tabular.start(tabular.config(rounds=n, **keys)) for n in (4, 5))
    assert short.pool.workers[0].context.cached_data is None
    assert long.pool.workers[0].context.cached_data is not None
    assert short.advance()["loss"] == long.advance()["loss"]
    assert short.tables["clients"] == long.tables["clients"]

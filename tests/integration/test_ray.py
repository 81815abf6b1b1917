"""Runs on Ray workers agree with in-process runs and report errors in one line."""

import os
import re
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest

import fedscale
from fedscale.cluster import capacity, sessions
from fedscale.cluster.capacity import Machine
from fedscale.config import ConfigError
from fedscale.store.parquet import reading
from tests.support import tabular
from tests.support.tiny_run import ONE_DOMAIN, config, finish, untimed


@pytest.mark.slow
def test_workers_match_an_in_process_run_and_leave_the_callers_session_open():
    import ray

    few_images = {**ONE_DOMAIN, "data.clients": 4, "data.train_size": 20}
    scaffold = tabular.config("scaffold", **{"regime.clients_per_round": 5})
    with sessions.session("local"):
        before = ray.get_runtime_context().get_job_id()
        for run, workers in ((config(**few_images), 2), (scaffold, 1)):
            agree(fedscale.run(run, workers=workers), fedscale.run(run))
        assert ray.is_initialized() and ray.get_runtime_context().get_job_id() == before
    assert not ray.is_initialized()


@pytest.fixture
def long_temporary_folder(monkeypatch, tmp_path):
    """Set a temporary folder that a new session must avoid, because sockets need short paths."""
    deep = tmp_path / ("x" * 120)
    deep.mkdir()
    monkeypatch.delenv("RAY_TMPDIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(deep))


@pytest.mark.slow
@pytest.mark.usefixtures("long_temporary_folder")
def test_live_nodes_on_two_workers_survive_the_death_of_one_within_a_round(tmp_path):
    marker = tmp_path / "kill"

    class Mortal(fedscale.Algorithm):
        def client_update(self, client, message):
            if client.step == 5 and client.id == 3 and marker.exists():
                marker.unlink()
                os._exit(1)
            client.train(client.model)
            return {"model": client.model.state_dict()}

    keys = {"regime.mix_after": "batch", "local.steps": 3, "local.batch_size": 4}
    keys |= {"optimizer.momentum": 0.5}
    run = tabular.config("dpsgd", algorithm=Mortal(), rounds=2, eval_every=1, workers=2, **keys)
    undisturbed = finish(tabular.start(run))
    assert undisturbed.executor.has_live_nodes
    marker.touch()
    result = fedscale.run(run, address="local")
    assert not marker.exists()
    assert len(result.payload)
    for name, weights in result.payload.items():
        np.testing.assert_array_equal(weights, undisturbed.payload()[name], err_msg=name)


def agree(result, inline):
    assert result.payload.keys() == inline.payload.keys()
    for key, value in inline.payload.items():
        np.testing.assert_allclose(result.payload[key], value, atol=1e-4)
    pd.testing.assert_frame_equal(
        untimed(result.rounds), untimed(inline.rounds), rtol=1e-3, atol=1e-4
    )
    assert result.rounds["accuracy_mean"].tolist() == pytest.approx(
        inline.rounds["accuracy_mean"].tolist(), nan_ok=True
    )


def test_gpu_shares_that_do_not_fit_are_rejected():
    for share, gpus in (("0.5", 0), ("1", 0), ("0.25", 0)):
        with pytest.raises(ConfigError, match=f"gpus_per_worker={share}"):
            capacity.check_fit(config(workers=1, gpus_per_worker=share), [Machine(9, gpus)])
    eight = config(workers=8, gpus_per_worker="0.4")
    with pytest.raises(ConfigError, match="6 would fit"):
        capacity.check_fit(eight, [Machine(9, 2)])
    assert capacity.check_fit(config(workers=6, gpus_per_worker="0.4"), [Machine(9, 2)]) == 0.3333
    assert capacity.check_fit(config(workers=8), [Machine(9, 2)]) == 0.25
    assert capacity.check_fit(config(workers=2), [Machine(9, 0)]) == 0
    assert capacity.check_fit(config(workers=1), [Machine(9, 4)]) == 1


def test_a_stale_address_does_not_hang(monkeypatch, tmp_path):
    (tmp_path / "ray").mkdir()
    (tmp_path / "ray" / "ray_current_cluster").write_text("127.0.0.1:1")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    assert sessions.resolve("auto") == "local"


@pytest.mark.slow
def test_a_divergence_in_a_worker_is_one_line(tmp_path):
    method, where = "ssdfl", "initial gradients"
    keys = ["local.lr=1e30", "rounds=1", "data.train_size=60"]
    command = [sys.executable, "-m", "fedscale.cli", "run", method, *keys, "workers=1"]
    places = ["--address", "local", "--results", str(tmp_path)]
    done = subprocess.run([*command, *places], capture_output=True, text=True, timeout=240)
    assert done.returncode == 1
    last = done.stderr.strip().splitlines()
    assert len(last) == 1 and re.match(rf"{method}-s0-\w+: {where}, client 0: ", last[0])
    row = reading.load(tmp_path / "runs", "runs").iloc[0]
    assert row["status"] == "diverged" and row["reason"].startswith(where)


@pytest.mark.slow
@pytest.mark.parametrize(
    "load", ["cluster.sessions import import_ray", "sweep.tune_runner import import_tune"]
)
def test_ray_is_told_to_be_quiet_before_it_is_imported(load):
    """Ray reads some environment variables only on import."""
    code = f"from fedscale.{load} as load; load()\nfrom ray._private import ray_constants as ray\n"
    code += "assert not ray.RAY_DEDUP_LOGS and not ray.AUTOSCALER_EVENTS"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0

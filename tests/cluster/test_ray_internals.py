"""Ray's private interfaces: used in one module, present in the pinned version, and optional."""

import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from pyarrow.fs import LocalFileSystem
from ray._private import node, ray_constants

import fedscale
from fedscale.cluster import local, ray_internals
from fedscale.sweep import tune_runner


def test_only_one_module_imports_private_ray_modules():
    sources = Path(fedscale.__file__).parent.rglob("*.py")
    private = re.compile(r"(from|import) ray\.(_|experimental)")
    users = {path.name for path in sources if private.search(path.read_text())}
    assert users == {"ray_internals.py"}


@pytest.mark.slow
@pytest.mark.filterwarnings("error:this Ray version")
def test_pinned_ray_needs_no_fallback():
    import ray
    from ray.tune.execution.class_cache import _ActorClassCache

    assert ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR == "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
    with tune_runner._tune_session("local"):
        pids = ray_internals.prepare_shutdown(force=False)
        processes = {psutil.Process(pid).name(): psutil.Process(pid) for pid in pids}
        assert processes.keys() == {"gcs_server", "raylet"}
        (agent,) = processes["raylet"].children()  # Neither a dashboard agent nor an idle worker
        assert agent.cmdline()[0].startswith("ray::RuntimeEnvAgent")
        assert ray_internals.diagnose_cluster(ray.get_runtime_context().gcs_address, "") == ""

        class Trainable:
            def environment(self):
                return ray.get_runtime_context().runtime_env, os.environ["RAY_CHDIR_TO_TRIAL_DIR"]

        actor = _ActorClassCache().get(Trainable).remote()
        assert ray.get(actor.environment.remote(), timeout=60) == ({}, "0")


def test_missing_interface_warns_and_keeps_the_other_overrides(monkeypatch):
    monkeypatch.delattr(node.Node, "start_api_server")
    monkeypatch.setattr(ray_constants, "ENABLE_RAY_CLUSTER", True)
    with pytest.warns(RuntimeWarning, match="cloud metadata"), ray_internals.isolated_nodes():
        assert not ray_constants.ENABLE_RAY_CLUSTER
    assert ray_constants.ENABLE_RAY_CLUSTER and not hasattr(node.Node, "start_api_server")
    with pytest.warns(RuntimeWarning, match="retry limit"):
        ray_internals.reset_failure_count(object())


@pytest.mark.filterwarnings("error:this Ray version")
def test_a_snapshot_is_copied_at_once_and_a_failed_copy_is_ignored(tmp_path):
    from ray.train._internal.storage import _FilesystemSyncer

    syncer = _FilesystemSyncer(storage_filesystem=LocalFileSystem())
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    (snapshot / "state.json").write_text("{}")
    with ray_internals.synchronous_snapshots():
        syncer.sync_up(str(tmp_path / "missing"), str(tmp_path / "copy"))
        syncer.sync_up(str(snapshot), str(tmp_path / "copy"))
    assert (tmp_path / "copy/state.json").read_text() == "{}"


def test_start_timeout_is_one_line_and_ends_rays_processes(monkeypatch):
    started = []

    def time_out(folder, **options):
        for argument in (folder, "unrelated"):
            waiting = ["sh", "-c", "echo; read line", argument]
            started.append(subprocess.Popen(waiting, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            started[-1].stdout.readline()
        raise Exception(message)

    message = "The current node timed out during startup"
    assert message in Path(node.__file__).read_text()
    monkeypatch.setattr(ray_internals, "init_local", time_out)
    with pytest.raises(fedscale.ConfigError, match="did not start within"), local.session():
        pass
    for process in started:
        process.communicate(b"\n")
    assert [process.returncode for process in started] == [-9, 0]


@pytest.mark.slow
def test_a_client_without_a_token_gets_a_remedy_instead_of_a_crash(tmp_path):
    program = (
        "from fedscale.cluster.ray_internals import diagnose_cluster;"
        "print(diagnose_cluster('127.0.0.1:9', ''))"
    )
    environment = {k: v for k, v in os.environ.items() if not k.startswith("RAY_AUTH")}
    environment["HOME"] = str(tmp_path)
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert "has no authentication token" in output and "RAY_AUTH_MODE=disabled" in output


def test_a_cluster_without_tokens_is_named(monkeypatch):
    from ray._private.authentication.authentication_constants import TOKEN_AUTH_ERROR_MESSAGE

    monkeypatch.setattr(ray_internals, "reload_authentication", lambda: True)
    monkeypatch.setattr(ray_internals, "_probe", lambda *_: TOKEN_AUTH_ERROR_MESSAGE)
    assert "set RAY_AUTH_MODE=disabled" in ray_internals.diagnose_cluster("127.0.0.1:9", "")

"""Ray's private interfaces: used in one module, present in the pinned version, and optional."""

import re
from pathlib import Path

import pytest
from ray._private import node, ray_constants

import fedscale
from fedscale.placement import ray_internals, sessions


def test_only_one_module_imports_private_ray_modules():
    sources = Path(fedscale.__file__).parent.rglob("*.py")
    private = re.compile(r"(from|import) ray\.(_|experimental)")
    users = {path.name for path in sources if private.search(path.read_text())}
    assert users == {"ray_internals.py"}


@pytest.mark.filterwarnings("error:this Ray version")
def test_pinned_ray_needs_no_fallback():
    import ray

    assert ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR == "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
    with sessions.session("local"):
        assert ray_internals.prepare_shutdown(force=False)
        assert ray_internals.diagnose_cluster(ray.get_runtime_context().gcs_address, "") == ""


def test_missing_interface_warns_and_keeps_the_other_overrides(monkeypatch):
    monkeypatch.delattr(node.Node, "start_api_server")
    monkeypatch.setattr(ray_constants, "ENABLE_RAY_CLUSTER", True)
    with pytest.warns(RuntimeWarning, match="cloud metadata"), ray_internals.isolated_nodes():
        assert not ray_constants.ENABLE_RAY_CLUSTER
    assert ray_constants.ENABLE_RAY_CLUSTER and not hasattr(node.Node, "start_api_server")
    with pytest.warns(RuntimeWarning, match="retry limit"):
        ray_internals.reset_failure_count(object())

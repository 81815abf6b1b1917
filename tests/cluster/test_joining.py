"""A cluster that cannot be joined is an error, and never a local run."""

import socket

import pytest

from fedscale.cli import doctor
from fedscale.cluster import local, ray_internals, sessions
from fedscale.config import ConfigError


@pytest.fixture
def address(tmp_path, monkeypatch):
    """Leave the file of `ray start`, with a port on which nothing listens."""
    for name in ("RAY_ADDRESS", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "ray").mkdir()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        (tmp_path / "ray" / "ray_current_cluster").write_text(address)
        yield address


@pytest.mark.parametrize(
    ("token", "reply", "cause"),
    [
        ("", "", "has no authentication token"),
        ("dummy", "InvalidAuthToken", "rejected the authentication token"),
        ("dummy", "token authentication disabled", "RAY_AUTH_MODE=disabled"),
    ],
)
def test_a_refusal_is_reported(address, monkeypatch, token, reply, cause):
    monkeypatch.setattr(sessions, "_probe_port", lambda address: sessions._Reply.GRPC)
    monkeypatch.setattr(ray_internals, "reload_authentication", lambda: bool(token))
    monkeypatch.setattr(ray_internals, "_probe", lambda client, address: reply)
    with pytest.raises(ConfigError, match=f"cannot join .*{address}: .*{cause}.*--address=local$"):
        sessions.resolve("auto")
    assert cause in doctor._describe_cluster()
    assert sessions.resolve("local") == "local"


def test_a_dead_cluster_is_an_error_only_on_a_head_node(address, tmp_path):
    (tmp_path / "ray_bootstrap_config.yaml").touch()  # The Slurm script leaves an empty one.
    assert sessions.resolve("auto") == "local"
    (tmp_path / "ray_bootstrap_config.yaml").write_text("cluster_name: fedscale")
    with pytest.raises(ConfigError, match="no cluster answers there; restart it, or delete"):
        sessions.resolve("auto")


def test_a_missing_token_file_gets_one_line(address, tmp_path, monkeypatch):
    sessions.import_ray()
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "gone"))
    with pytest.raises(ConfigError, match=r"gone: this file is missing"), local._token():
        pass

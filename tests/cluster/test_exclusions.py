"""One list keeps secrets out of the Docker image and off a cluster's nodes."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
EXCLUDED = [
    *(".env", ".env.local", "prod.env", "sweeps/.env", ".envrc", ".netrc", ".aws/credentials"),
    *("keys/cluster.pem", "privacy.key", "id_ed25519", "config/secrets.toml", "kaggle.json"),
    *(".git/config", ".git/modules/data/config", "vendor/lib/.git/config"),
    *(".venv/bin/python", "venv/bin/python", "wandb/settings", "mlruns/0/meta.yaml", "results/a"),
]
COPIED = ["mine.py", "environment.py", "data/results/a.csv", "fedscale/core/credentials.py"]
HISTORY = ".git/HEAD"


def is_in_image(path):
    """Apply the rules of docs.docker.com/build/concepts/context to the list."""
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        assert line.startswith(("**/", "/", "./")), "rsync reads other patterns differently"
        pattern = re.escape(str(Path(line)).lstrip("/"))
        pattern = pattern.replace(r"\*\*/", "(.+/)?").replace(r"\*", "[^/]*")
        if re.fullmatch(f"{pattern}(/.*)?", path):
            return False
    return True


def test_the_image_gets_no_secrets_and_no_history():
    assert (ROOT / "clusters" / "Dockerfile.dockerignore").samefile(ROOT / ".dockerignore")
    assert [path for path in (*EXCLUDED, HISTORY, *COPIED) if is_in_image(path)] == COPIED


def test_the_image_gets_the_whole_package():
    files = [path for path in (ROOT / "fedscale").rglob("*") if "__pycache__" not in path.parts]
    assert all(is_in_image(str(path.relative_to(ROOT))) for path in files)


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize("cluster_file", ["cluster.yaml", "clusters/own.yaml"])
def test_nodes_get_no_secrets(cluster_file, tmp_path):
    from ray.autoscaler._private.command_runner import SSHCommandRunner

    project, node = tmp_path / "project", tmp_path / "node"
    for name in (*EXCLUDED, HISTORY, *COPIED):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    shutil.copy(ROOT / ".dockerignore", project)
    options = yaml.safe_load((ROOT / cluster_file).read_text())
    filters = SSHCommandRunner._create_rsync_filter_args(None, options)
    subprocess.run(["rsync", "-a", *filters, f"{project}/", node], check=True)
    copied = {str(path.relative_to(node)) for path in node.rglob("*") if path.is_file()}
    assert copied == {*COPIED, HISTORY, ".dockerignore"}

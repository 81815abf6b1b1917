"""The cluster configuration files pass Ray's validation and contain the required settings."""

import copy
import re
import runpy
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
AWS, OWN = ROOT / "cluster.yaml", ROOT / "clusters" / "own.yaml"
ALL = [AWS, *sorted(path for path in (ROOT / "clusters").iterdir())]
MACHINE_PATH = re.compile(r"(^|[\s\"'=:])/(home(?!/ray/)|root|work|Users|mnt|data)\b")
EXTRAS = '-e ".[language,huggingface]"'
each_cluster_file = pytest.mark.parametrize("path", [AWS, OWN], ids=lambda path: path.name)


def read(path):
    return yaml.safe_load(path.read_text())


def validate(content):
    from ray.autoscaler._private.util import prepare_config, validate_config

    validate_config(prepare_config(copy.deepcopy(content)))


def commands(content, kind):
    """Return the setup or start commands of a cluster file, in order."""
    names = {
        "setup": ("initialization_commands", "setup_commands"),
        "start": ("head_start_ray_commands", "worker_start_ray_commands"),
    }[kind]
    return [line for name in names for line in content.get(name, [])]


@each_cluster_file
def test_ray_validation_passes_and_rejects_misspelled_keys(path):
    validate(read(path))
    with pytest.raises(Exception, match="setup_comands"):
        validate({**read(path), "setup_comands": []})


def test_ray_validation_rejects_inconsistent_node_types():
    content = read(AWS)
    content["available_node_types"]["gpu"]["max_worker"] = 1
    with pytest.raises(Exception, match="max_worker"):
        validate(content)
    with pytest.raises(Exception, match="head_node_type"):
        validate({**read(AWS), "head_node_type": "heads"})


@each_cluster_file
def test_token_authentication_is_on_and_the_dashboard_is_local(path):
    from ray.autoscaler._private.commands import _ships_local_auth_token

    content = read(path)
    starts = [line for line in commands(content, "start") if "ray start" in line]
    assert len(starts) == 2 and all("RAY_AUTH_MODE=token" in line for line in starts)
    assert "--dashboard-host=127.0.0.1" in starts[0]
    assert _ships_local_auth_token(content)
    assert "export RAY_AUTH_MODE=token" in " ".join(content["setup_commands"])  # `ray exec`
    assert all("0.0.0.0" not in line and "--num-gpus" not in line for line in starts)


@each_cluster_file
def test_nodes_install_the_pinned_project_with_extras(path):
    import ray

    content = read(path)
    assert content["file_mounts"]["~/fedscale"] == "."
    installer, *install = [line for line in content["setup_commands"] if "pip install " in line]
    assert installer.endswith("--upgrade pip")
    assert len(install) == 1 and install[0].startswith("cd ~/fedscale && python -m pip install")
    assert "-c constraints.txt" in install[0] and install[0].endswith(EXTRAS)
    for package in re.findall(r" ([a-z0-9]+(?:[=<>!~]\S+)?)(?= )", install[0].split("txt")[1]):
        assert "==" in package, package
    assert f'"{ray.__version__}"' in " ".join(content["setup_commands"])


@each_cluster_file
def test_results_go_to_shared_storage(path):
    places = re.findall(r"FEDSCALE_RESULTS=(\S+?)'", " ".join(read(path)["setup_commands"]))
    assert len(places) == 1 and "://" in places[0]
    assert any(word in places[0] for word in ("YOUR-BUCKET", "SHARED-DISK"))  # to be filled in


@each_cluster_file
def test_every_command_is_valid_bash(path):
    for line in commands(read(path), "setup") + commands(read(path), "start"):
        assert subprocess.run(["bash", "-n", "-c", line]).returncode == 0, line


@pytest.mark.parametrize("path", ALL, ids=lambda path: path.name)
def test_no_installer_can_ask_a_question(path):
    """Ray runs the setup on a terminal at which nobody types, and sudo drops exported variables."""
    lines = [line for line in path.read_text().splitlines() if not line.lstrip().startswith("#")]
    for command in re.split(r"&&|\|\||;|\s- |RUN ", " ".join(lines)):
        if "pip install" in command:
            assert "--no-input" in command
        elif re.search(r"apt(-get)? .*install", command):
            assert " -y " in command and "sudo DEBIAN_FRONTEND=noninteractive " in command


def test_aws_cluster_has_an_idle_head_and_bounded_spot_workers():
    content = read(AWS)
    head, gpu = content["available_node_types"]["head"], content["available_node_types"]["gpu"]
    assert content["head_node_type"] == "head" and head["max_workers"] == 0
    assert head["resources"] == {"CPU": 0, "GPU": 0}
    assert "InstanceMarketOptions" not in head["node_config"]
    assert gpu["node_config"]["InstanceMarketOptions"]["MarketType"] == "spot"
    assert '"All G and VT Spot Instance Requests"' in AWS.read_text()  # 0 on new accounts
    assert gpu["resources"] == {"CPU": 4, "GPU": 1}
    assert 0 < gpu["max_workers"] <= content["max_workers"] and gpu["min_workers"] == 0
    assert content["idle_timeout_minutes"] > 0
    profiles = [kind["node_config"]["IamInstanceProfile"]["Name"] for kind in (head, gpu)]
    assert profiles == ["fedscale-head", "fedscale-worker"]  # workers may not start machines


def test_paper_scale_run_fits_on_the_aws_cluster():
    from fedscale.cluster.capacity import Machine, check_fit
    from fedscale.config import preset

    kinds = read(AWS)["available_node_types"].values()
    machines = [
        Machine(kind["resources"]["CPU"], kind["resources"]["GPU"])
        for kind in kinds
        for _ in range(max(1, kind["max_workers"]))
    ]
    assert check_fit(preset("dfrost", "paper", workers=4), machines) == 1.0
    quarters = preset("dfrost", "paper", workers=4, gpus_per_worker="0.25")
    assert (
        check_fit(quarters, [Machine(0), Machine(4, 1)]) == 0.25
    )  # one machine holds the whole run


def test_the_manual_states_the_size_of_the_paid_sweep():
    sweep = runpy.run_path(str(ROOT / "sweeps/dfrost_eps.py"))["SWEEP"]._at_scale("paper")
    runs = (len(sweep.points("paper")) + len(sweep.reference_points())) * len(sweep.seeds)
    assert f"full sweep has {runs} runs" in (ROOT / "docs/guide/clusters.md").read_text()


def test_on_premises_cluster_uses_autoscaler_v1():
    head = read(OWN)["head_start_ray_commands"][-1]
    assert "RAY_enable_autoscaler_v2=0" in head.split("ray start")[0]


@pytest.mark.parametrize("path", ALL, ids=lambda path: path.name)
def test_no_machine_specific_paths_or_secrets(path):
    for line in path.read_text().splitlines():
        assert not MACHINE_PATH.search(line), line
        assert not re.search(r"[A-Z0-9]{16,}|[0-9a-f]{32,}", line), line


@pytest.fixture
def run_with_fakes(tmp_path, monkeypatch):
    """Return a function that runs bash with a fake Ray command and returns its calls.

    Each call is prefixed with its usage-report URL.
    """
    calls = tmp_path / "calls"
    record = f'echo "${{RAY_USAGE_STATS_REPORT_URL-outside}} ray $*" >> {calls}'
    (tmp_path / "ray").write_text(f"#!/bin/bash\n[[ $1 == stop ]] || {record}\n")
    (tmp_path / "ray").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.delenv("RAY_USAGE_STATS_REPORT_URL", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))

    def run(*words):
        calls.write_text("")
        subprocess.run(["bash", *words], check=True, timeout=60)
        return calls.read_text().splitlines()

    return run


@each_cluster_file
def test_usage_reporting_is_disabled(path, run_with_fakes):
    """Ray reports even that statistics are disabled, unless the report URL is empty."""
    (start,) = run_with_fakes("-c", read(path)["head_start_ray_commands"][-1])
    assert start.startswith(" ray start --head --port=6379 ")
    image = (ROOT / "clusters" / "Dockerfile").read_text()
    assert 'ENV RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=""\n' in image


def test_head_does_not_query_cloud_metadata(tmp_path, monkeypatch):
    """Ray queries metadata services only if the `ray up` bootstrap file is missing."""
    from ray._common.usage import usage_lib

    name = "ray_bootstrap_config.yaml"
    (tmp_path / name).touch()
    assert f"RUN touch /home/ray/{name}\n" in (ROOT / "clusters" / "Dockerfile").read_text()
    queries = []
    monkeypatch.setattr(usage_lib, "get_cloud_from_metadata_requests", lambda: queries.append(1))
    usage_lib.get_cluster_config_to_report(str(tmp_path / name))
    assert not queries
    usage_lib.get_cluster_config_to_report(str(tmp_path / "missing"))
    assert queries


def test_kubernetes_job_uses_the_pinned_ray_version():
    import ray

    cluster = read(ROOT / "clusters" / "kuberay.yaml")["spec"]["rayClusterSpec"]
    assert cluster["rayVersion"] == ray.__version__ and cluster["authOptions"]["mode"] == "token"
    image = (ROOT / "clusters" / "Dockerfile").read_text()
    assert f"rayproject/ray:{ray.__version__}-" in image and f"-c constraints.txt {EXTRAS}" in image


def test_kuberay_sends_the_whole_sweep_to_the_head():
    """KubeRay pastes the entrypoint unquoted into the submitter pod's shell."""
    entry = read(ROOT / "clusters" / "kuberay.yaml")["spec"]["entrypoint"].strip()
    script = f'ray() {{ printf "%s\\n" "$@"; }}; ray job submit --no-wait -- {entry} ; echo end'
    sent = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    *words, end = sent.stdout.splitlines()[4:]
    assert (words, end, sent.stderr) == (entry.split(), "end", "")
    command, path, *_ = words
    place = "/home/ray/fedscale/"
    assert command == "python" and (ROOT / path.removeprefix(place)).is_file()
    assert f"WORKDIR {place[:-1]}" in (ROOT / "clusters" / "Dockerfile").read_text()


def test_the_guide_and_the_cluster_file_give_the_same_commands():
    guide = (ROOT / "docs/guide/clusters.md").read_text()
    lines = re.search(r"```sh\n(.*?)```", guide, re.S)[1].splitlines()
    commands = [line for line in lines if not line.startswith("#")]
    assert commands == re.findall(r"^# {6}(.*)", AWS.read_text(), re.M)[: len(commands)]

"""GPUs that PyTorch cannot use are skipped, and `fedscale doctor` explains why."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import fedscale as fs
from fedscale.cli import doctor
from fedscale.cluster import local, ray_internals, sessions
from fedscale.core import machine


def test_a_missing_driver_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(machine, "_diagnose_driver", str)
    assert doctor.describe_gpus(str(tmp_path)) == "none (training runs on the CPU)"
    (tmp_path / "nvidia0").touch()
    assert "driver is missing" in doctor.describe_gpus(str(tmp_path))


@pytest.mark.parametrize(
    ("status", "version", "built_for", "message"),
    [
        (0, 12020, "13.0", r"only CUDA 12\.2 and PyTorch needs 13\.0.*run: .*cu126"),
        (0, 11080, "13.0", r"only CUDA 11\.8; update the driver$"),
        (0, 12040, None, "no CUDA support.*cu126"),
        (0, 13010, None, "no CUDA support.*cu132"),
        (803, 13000, "13.0", "CUDA error 803"),
        (100, 12020, "13.0", "^$"),  # A head node has the driver, but no GPU.
    ],
)
def test_the_remedy_fits_the_driver(monkeypatch, status, version, built_for, message):
    driver = SimpleNamespace(
        cuInit=lambda flags: status,
        cuDriverGetVersion=lambda pointer: setattr(pointer._obj, "value", version),
    )
    monkeypatch.setattr("ctypes.CDLL", lambda name: driver)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", built_for)
    assert re.search(message, machine.diagnose_gpus())
    assert machine.local_gpus() == 0


@pytest.mark.parametrize(
    ("capability", "driver_version", "built_for", "remedy"),
    [
        ((12, 0), 12080, "13.0", "; update the driver to one for CUDA 13, which this GPU needs$"),
        ((12, 0), 12080, "12.6", "; update the driver .* and then run: .*cu132"),
        ((12, 0), 13000, "12.6", "; run: .*cu132"),
        ((7, 0), 12080, "13.0", "; run: .*cu126"),
        ((7, 0), 13000, None, "GPU, run: .*cu126"),
        ((3, 7), 12000, None, "look for a build"),
    ],
)
def test_the_remedy_fits_the_gpu_too(monkeypatch, capability, driver_version, built_for, remedy):
    driver = SimpleNamespace(
        cuInit=lambda flags: 0,
        cuDriverGetVersion=lambda out: setattr(out._obj, "value", driver_version),
        cuDeviceGetAttribute=lambda out, key, _: setattr(out._obj, "value", capability[key - 75]),
    )
    monkeypatch.setattr(machine, "_load_driver", lambda: driver)
    monkeypatch.setattr(machine, "_visible_gpus", lambda: int(built_for == "12.6"))
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_50", "sm_90"])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda index: capability)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "Some GPU")
    monkeypatch.setattr(torch.version, "cuda", built_for)
    monkeypatch.setattr(torch.version, "__version__", "2.16.0")
    assert re.search(remedy, machine.diagnose_gpus())


def test_the_advised_pytorch_is_the_pinned_one(monkeypatch):
    monkeypatch.setattr("sys.prefix", "elsewhere")
    monkeypatch.setattr("importlib.metadata.version", lambda name: "2.16.0")
    advised = re.findall(r"(\S+)\+cu132", machine._torch_install_command("cu132"))
    pins = (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()
    assert len(advised) == 2 and set(advised) <= set(pins)


def test_make_replaces_pytorch_only_in_its_own_environment(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "CHECKOUT", tmp_path)
    monkeypatch.setattr("sys.prefix", str(tmp_path / ".venv"))
    assert re.search(r" torch==[\d.]+\+cu126 ", machine._torch_install_command("cu126"))
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv/runtime-installed").touch()
    assert machine._torch_install_command("cu126").endswith(" install TORCH_BUILD=cu126")


@pytest.mark.parametrize(
    ("capabilities", "architectures", "remedy"),
    [
        ([(7, 0)], "sm_75 sm_80 sm_120 compute_120", "cu126"),
        ([(8, 0), (6, 1)], "sm_75 sm_80", "CUDA_VISIBLE_DEVICES"),
        ([(12, 0)], "sm_70 sm_90", "look for a build"),
        ([(7, 5), (8, 9)], "sm_75 sm_86", None),
        ([(12, 0)], "sm_90 compute_90", None),
        ([(9, 0)], "gfx90a", None),
    ],
)
def test_gpus_without_kernels_are_not_used(monkeypatch, capabilities, architectures, remedy):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(capabilities))
    monkeypatch.setattr(torch.cuda, "get_arch_list", architectures.split)
    monkeypatch.setattr(torch.cuda, "get_device_capability", capabilities.__getitem__)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "Some GPU")
    monkeypatch.setattr(torch.version, "__version__", "2.16.0+cu132")
    monkeypatch.setattr(machine, "_load_driver", lambda: None)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    started = {}
    monkeypatch.setattr(ray_internals, "init_local", lambda _, **options: started.update(options))
    monkeypatch.setattr(local, "_shutdown", lambda: None)
    with local.session():
        assert started["num_gpus"] == (0 if remedy else len(capabilities))
    assert sessions.preflight(fs.preset("fedavg", workers=0), "local") == (0 if remedy else 1)
    assert (
        remedy in doctor.describe_gpus()
        if remedy
        else doctor.describe_gpus().startswith("Some GPU")
    )

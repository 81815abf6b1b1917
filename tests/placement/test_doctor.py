"""GPUs that PyTorch cannot use are skipped, and `fedscale doctor` explains why."""

import pytest
import torch

import fedscale as fs
from fedscale.placement import doctor, local, ray_internals, sessions


def test_old_driver_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert doctor.describe_gpus(str(tmp_path)) == "none (training runs on the CPU)"
    (tmp_path / "nvidia0").touch()
    assert "built for CUDA 13.0 and the driver may be older" in doctor.describe_gpus(str(tmp_path))


@pytest.mark.parametrize(
    ("capabilities", "architectures", "remedy"),
    [
        ([(7, 0)], "sm_75 sm_80 sm_120 compute_120", "CUDA 12.6"),
        ([(8, 0), (6, 1)], "sm_75 sm_80", "CUDA_VISIBLE_DEVICES"),
        ([(12, 0)], "sm_70 sm_90", "a newer CUDA version"),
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
    started = {}
    monkeypatch.setattr(ray_internals, "init_local", lambda _, **options: started.update(options))
    monkeypatch.setattr(local, "_shutdown", lambda: None)
    with local.session():
        assert started.get("num_gpus") == (0 if remedy else None)
    assert sessions.preflight(fs.preset("fedavg", workers=0), "local") == (0 if remedy else 1)
    assert (
        remedy in doctor.describe_gpus()
        if remedy
        else doctor.describe_gpus().startswith("Some GPU")
    )

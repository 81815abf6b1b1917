"""`fedscale doctor` says why a GPU is not used."""

import torch

from fedscale.placement import doctor


def test_gpus_whose_driver_is_too_old_are_told_of(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert doctor.gpus(str(tmp_path)) == "none (runs on the processors)"
    (tmp_path / "nvidia0").touch()
    assert "made for CUDA 13.0, the driver may be older" in doctor.gpus(str(tmp_path))

"""Seed PyTorch's global random generators."""

from __future__ import annotations

import torch


def seed_rng(seed: int, device: torch.device) -> None:
    """Seed the generators of the CPU and `device`; `torch.manual_seed` takes far longer."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed(seed)

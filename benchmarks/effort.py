"""Time a user's own training loop with and without the measurement of its backward passes.

python benchmarks/effort.py

On a 2.0 GHz Xeon, the measurement added 16 % to a bare step of an MLP with 25,000 weights.
"""

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.overrides import BaseTorchFunctionMode

from fedscale.algorithms.runtime import backward
from fedscale.algorithms.runtime.effort import Effort

REPETITIONS = 60
STEPS = 20


@contextmanager
def measured() -> Iterator[None]:
    """Measure as during a hook of an algorithm."""
    with backward.measuring():
        backward.use_meter(backward.BackwardMeter(Effort()))
        yield


# The last two are PyTorch's public ways to observe a loop. Here they do no work at all.
OBSERVERS = {
    "nothing": nullcontext,
    "fedscale's measurement": measured,
    "an empty global forward hook": lambda: register_module_forward_hook(lambda *_: None),
    "an empty TorchFunctionMode": BaseTorchFunctionMode,
}


def compare(width: int) -> None:
    """Print each observer's CPU time over that of the plain loop, for an MLP of this width."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, width), nn.ReLU(), nn.Linear(width, 10))
    backward.declare_model(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    x = torch.randn(50, 1, 28, 28)
    y = torch.randint(10, (50,))
    seconds: dict[str, list[float]] = {name: [] for name in OBSERVERS}
    for _ in range(REPETITIONS):
        for name, observer in OBSERVERS.items():
            with observer():
                start = time.process_time()
                for _ in range(STEPS):
                    optimizer.zero_grad()
                    F.cross_entropy(model(x), y).backward()
                    optimizer.step()
                seconds[name].append(time.process_time() - start)
    plain = seconds.pop("nothing")
    print(f"width {width}: {1e3 * statistics.median(plain) / STEPS:.2f} ms per step")
    for name, times in seconds.items():
        ratio = statistics.median(ours / theirs for ours, theirs in zip(times, plain, strict=True))
        print(f"  {name}: {ratio:.3f}")


if __name__ == "__main__":
    torch.set_num_threads(1)
    compare(32)
    compare(512)

"""Give the processes of a Ray job the simulated GPU, through `worker_process_setup_hook`."""

import os
from contextlib import ExitStack
from pathlib import Path

MEMORY = 8 * 10**9
_simulation = ExitStack()


def set_up():
    """Start the simulation when a worker does, so that other processes need not import PyTorch."""
    from fedscale.core import machine
    from fedscale.engine import client_actors
    from tests.support import gpu_turns

    import_worker = client_actors.import_worker
    memory = gpu_turns.MEMORY if "GPU_TURNS" in os.environ else MEMORY

    def import_and_simulate():
        client_actors.import_worker = import_worker
        worker_class = import_worker()
        import torch

        from tests.support.fake_gpu import simulated_gpu

        _simulation.enter_context(simulated_gpu(memory))
        torch.cuda.set_per_process_memory_fraction = record_limit
        if "GPU_TURNS" in os.environ:
            gpu_turns.install(worker_class, Path(os.environ["GPU_TURNS"]))
        return worker_class

    client_actors.import_worker = import_and_simulate
    machine.gpu_memory = lambda: memory


def record_limit(fraction):
    """Write this process's GPU and memory limit to the folder that `GPU_LIMITS` names."""
    record = Path(os.environ["GPU_LIMITS"], str(os.getpid()))
    record.write_text(f"{os.environ['CUDA_VISIBLE_DEVICES']} {fraction}")

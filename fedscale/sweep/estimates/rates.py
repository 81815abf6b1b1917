"""The hardware that an estimate assumes. Nothing else holds such figures."""

GPU_FLOPS = 35e12
"""The speed of one GPU, in operations per second."""
GPU_STEP_SECONDS = 0.002
"""The minimum duration of an optimizer step on a GPU. It determines the speed of a model that is
too small to keep the GPU busy."""
GPU_CONTEXT_BYTES = 600 * 10**6
"""The GPU memory of a process before it holds any tensor."""
GPU_BYTES = 24 * 10**9
"""The memory of one GPU, as on the workers of `cluster.yaml`."""
CORES_PER_GPU = 4
"""The CPU cores beside each GPU, as on those workers."""

CORE_FLOPS = 50e9
"""The speed of one CPU core."""
CORE_PASS_SECONDS = 1.4e-6
"""The overhead of one sample's pass on a CPU, which determines the speed of a very small model.
The value lies between those measured for SSD-FL's MLP on an AMD EPYC and on a 2.0 GHz Xeon."""

"""A simulated GPU: tensors live in host memory but report the device `cuda`.

Like a real GPU, it rejects operations that mix devices and conversions of GPU tensors to NumPy. It
therefore checks tensor placement and exercises the CUDA code paths, but not speed or rounding.
"""

from contextlib import contextmanager
from unittest import mock

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

CPU, GPU = torch.device("cpu"), torch.device("cuda:0")
CROSS_DEVICE = ("copy_", "__get__", "__set__", "_has_compatible_shallow_copy_type")
"""Operations that accept tensors on different devices."""
SYNCHRONIZING = ("item", "tolist", "__bool__", "__float__", "__int__", "__index__", "nonzero")
"""Operations that synchronize the host with the GPU."""


def _storage(tensor):
    while torch._C._functorch.is_batchedtensor(tensor):  # Inside vmap.
        tensor = torch._C._functorch.get_unwrapped(tensor)
    return tensor.untyped_storage()


def device_of(tensor):
    """Return a tensor's simulated device; None for untracked tensors and other objects."""
    if not isinstance(tensor, Tensor):
        return None
    try:
        return getattr(_storage(tensor), "place", None)
    except (RuntimeError, NotImplementedError):  # The tensor has no storage.
        return None


def assign_device(result, device):
    for each in tree_leaves(result) if device else ():
        if isinstance(each, Tensor) and device_of(each) is None:
            try:
                _storage(each).place = device
            except (RuntimeError, NotImplementedError):
                return result
    return result


class FakeGenerator(torch.Generator):
    """A CPU generator that remembers the device it was created for."""

    def __new__(cls, device="cpu"):
        generator = super().__new__(cls)
        generator.place = GPU if torch.device(device).type == "cuda" else CPU
        return generator


class FakeGpuMode(TorchFunctionMode):
    """Simulates one GPU while active; `waits` counts host synchronizations."""

    def __init__(self):
        super().__init__()
        self.waits = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs, name = dict(kwargs or {}), getattr(func, "__name__", "")
        first = args[0] if args and isinstance(args[0], Tensor) else None
        if (first is not None and first.is_meta) or str(kwargs.get("device")) == "meta":
            return func(*args, **kwargs)
        if func == Tensor.is_cuda.__get__:
            return device_of(first) == GPU
        if func == Tensor.device.__get__:
            return device_of(first) or CPU
        if name in ("to", "cpu", "cuda") and first is not None:
            return self.move(name, first, args[1:], kwargs)
        if name in ("numpy", "__array__") and device_of(first) == GPU:
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        device = kwargs.get("device")
        if device is not None:
            kwargs["device"] = "cpu"
            device = GPU if torch.device(device).type == "cuda" else CPU
        self.waits += name in SYNCHRONIZING and device_of(first) == GPU
        self.waits += name in ("tensor", "as_tensor") and device == GPU
        self.waits += name == "new_tensor" and device_of(first) == GPU
        result = func(*args, **kwargs)
        device = device or self.common(name, args, kwargs)
        if device and getattr(kwargs.get("generator"), "place", device) != device:
            raise RuntimeError(f"{name}: expected a generator on {device}")
        return assign_device(result, device)

    def common(self, name, args, kwargs):
        """Return the device of an operation's tensors, raising an error if they differ."""
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if name in ("__getitem__", "__setitem__"):  # indices may be on the CPU
            first, *others = map(device_of, tree_leaves(args[:2]))
            assert first != CPU or GPU not in others, "a tensor on the CPU, indices on the GPU"
            self.waits += first == GPU and CPU in others
            tensors = tensors[:1]
        places = {device_of(each) for each in tensors if each.ndim or device_of(each) == GPU} - {
            None
        }
        if len(places) > 1 and name not in CROSS_DEVICE:
            where = [(device_of(each), tuple(each.shape)) for each in tensors]
            raise RuntimeError(f"{name}: expected all tensors to be on the same device {where}")
        return places.pop() if places else None if tensors else CPU

    def move(self, name, tensor, args, kwargs):
        """Copy a tensor to another device or type, as `Tensor.to` does."""
        source, copy = device_of(tensor), kwargs.pop("copy", False)
        target, dtype, non_blocking = source, None, False
        if name != "to":
            target = CPU if name == "cpu" else GPU
        elif args and isinstance(args[0], Tensor):
            target, dtype = device_of(args[0]), args[0].dtype
        else:
            requested, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
            if requested is not None and requested.type == "meta":
                return tensor.to(*args, **kwargs)
            target = source if requested is None else GPU if requested.type == "cuda" else CPU
        self.waits += target != source and not non_blocking
        return assign_device(
            tensor.to(dtype or tensor.dtype, copy=copy or target != source), target
        )


@contextmanager
def simulated_gpu(memory=2**36):
    """Simulate a machine with one GPU that has `memory` bytes."""
    real, from_numpy, fork = torch.autograd.grad, torch.from_numpy, torch.random.fork_rng

    def grad(outputs, inputs, *args, **options):
        result = real(outputs, inputs, *args, **options)
        for g, x in zip(result, [inputs] if isinstance(inputs, Tensor) else inputs, strict=True):
            assign_device(g, device_of(x) or CPU)
        return result

    with (
        mock.patch("torch.autograd.has_torch_function", lambda tensors: False),
        mock.patch("torch.autograd.grad", grad),
        mock.patch("torch.Generator", FakeGenerator),
        mock.patch("torch.from_numpy", lambda array: assign_device(from_numpy(array), CPU)),
        mock.patch("torch.random.fork_rng", lambda devices=(), enabled=True: fork([], enabled)),
        mock.patch("fedscale.placement.sessions.local_gpus", lambda: 1),
        mock.patch.multiple(
            "torch.cuda",
            synchronize=lambda device=None: None,
            empty_cache=lambda: None,
            mem_get_info=lambda device=None: (memory, memory),
            get_rng_state=lambda device=None: torch.get_rng_state(),
            manual_seed=lambda seed: None,
        ),
        mock.patch("torch.cuda.get_device_name", lambda device=None: "simulated"),
        FakeGpuMode() as mode,
    ):
        yield mode

"""A simulated GPU: tensors live in host memory but report the device `cuda`.

Like a real GPU, it rejects operations that mix devices, conversions to NumPy, generators of the
wrong device, operators without a CUDA kernel, and antialiased resizing by a large factor. Its
driver reports a compute mode. It counts operators, synchronizations and copied bytes, and records
which operators would use TF32.

A CUDA graph records its operators and their tensors, and repeats them without any Python code.
As on a real GPU, its capture fails if it needs the host.

It says nothing about speed, memory use, streams, cuDNN or rounding, and covers only one thread.

A tensor is on the GPU if its storage is marked, so views share their device. `PlacementMode` sees
the Python calls and checks their devices. `KernelMode` sees the ATen operators beneath them,
including those of backward passes, and marks their results.
"""

import math
import sys
from collections import Counter
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
import torch.utils.checkpoint
from torch import Tensor
from torch._C import DisableTorchFunction
from torch._C._functorch import get_unwrapped, is_functorch_wrapped_tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _get_current_dispatch_mode
from torch.utils._pytree import tree_map_only

CPU, GPU = torch.device("cpu"), torch.device("cuda:0")
CONTAINERS = list, tuple, dict
STREAM = SimpleNamespace(wait_stream=lambda stream: None)
CROSS_DEVICE = {
    *("copy_", "__set__", "_has_compatible_shallow_copy_type"),
    *("view_as", "expand_as", "reshape_as", "is_same_size", "tensor_split"),
}
"""Functions whose further arguments may be on another device than the first."""
NO_HOST_SCALARS = {"cat", "stack", "index_select", "gather"}
"""Functions that reject even 0-dimensional CPU tensors beside GPU tensors."""
RECURRENT = {"lstm", "gru", "rnn_tanh", "rnn_relu"}
SYNCHRONIZING = {
    *("_local_scalar_dense", "equal", "allclose", "nonzero", "masked_select", "bincount"),
    *("_unique2", "unique_dim", "unique_consecutive", "_linalg_check_errors", "_linalg_eigh"),
}
"""Operators that wait for the GPU, because the host needs their result or its shape."""
FLOAT_ONLY = {"mm", "bmm", "mv", "dot", "addmm", "addmv", "baddbmm"}
NO_KERNEL_LAUNCH = {
    *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "set_"),
    *("detach", "lift_fresh", "_unsafe_view", "unsafe_split", "is_same_size"),
    "_local_scalar_dense",
}
ANTIALIASING_RADII = {"_upsample_bilinear2d_aa": 1, "_upsample_bicubic2d_aa": 2}
SHARED_MEMORY_BYTES = 48 * 1024
CPU_ALTERNATIVES = ("_scaled_dot_product_flash_attention_for_cpu", "mkldnn_rnn_layer")
"""Operators that PyTorch selects only because the tensors are really on the CPU."""


@dataclass
class Usage:
    """The work done on the simulated GPU so far."""

    operators: Counter = field(default_factory=Counter)
    """Kernel launches by ATen operator."""
    wait_sites: Counter = field(default_factory=Counter)
    """Synchronizations by the line of fedscale that caused them."""
    tf32_operators: Counter = field(default_factory=Counter)
    """The launches in `operators` that PyTorch's flags would have computed in TF32."""
    bytes_to_gpu: int = 0
    bytes_to_host: int = 0
    recording: list | None = None
    """The calls of the graph that is being captured."""

    @property
    def waits(self):
        """The number of times that the host has waited for the GPU."""
        return self.wait_sites.total()

    def require_no_capture(self):
        if self.recording is not None:
            raise RuntimeError("operation not permitted when stream is capturing")

    def wait(self):
        self.require_no_capture()
        frame = sys._getframe()
        while frame.f_back and not frame.f_globals.get("__name__", "").startswith("fedscale."):
            frame = frame.f_back
        self.wait_sites[f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"] += 1

    def transfer(self, size, target, blocking=True):
        self.require_no_capture()
        self.bytes_to_gpu += size * (target == GPU)
        self.bytes_to_host += size * (target == CPU)
        if blocking:
            self.wait()


def _tensors(value):
    """Return the tensors in nested lists, tuples and dicts; `tree_leaves` is much slower."""
    if isinstance(value, Tensor):
        return [value]
    found = []
    if isinstance(value, CONTAINERS):
        for each in value.values() if isinstance(value, dict) else value:
            if isinstance(each, Tensor):
                found.append(each)
            elif isinstance(each, CONTAINERS) and each:
                found += _tensors(each)
    return found


def _storage(tensor):
    while is_functorch_wrapped_tensor(tensor):  # Inside vmap or grad.
        tensor = get_unwrapped(tensor)
    with DisableTorchFunction():
        return tensor.untyped_storage()


def device_of(tensor):
    """Return a tensor's simulated device, which is the CPU unless it was marked."""
    try:
        return getattr(_storage(tensor), "place", CPU)
    except RuntimeError, NotImplementedError:  # The tensor has no storage.
        return CPU


def assign_device(result, device):
    """Mark all tensors in `result` as being on `device`, and return `result`."""
    for tensor in _tensors(result):
        try:  # noqa: SIM105, because `suppress` takes longer than the assignment
            _storage(tensor).place = device
        except RuntimeError, NotImplementedError:
            pass
    return result


def _simulated(device):
    return GPU if torch.device(device).type == "cuda" else CPU


class FakeGenerator(torch.Generator):
    """A CPU generator that remembers the device it was created for."""

    def __new__(cls, device="cpu"):
        generator = super().__new__(cls)
        generator.place = _simulated(device)
        return generator


class CpuAutocast(torch.autocast):
    """Autocast for any device, using the CPU's lists of operators to cast."""

    def __init__(self, device_type, *args, **kwargs):
        super().__init__("cpu", *args, **kwargs)


@cache
def _runs_on_cuda(operator):
    name = operator.name()
    has_kernel = torch._C._dispatch_has_computed_kernel_for_dispatch_key(name, "CUDA")
    return has_kernel or name.removeprefix("aten::").startswith(CPU_ALTERNATIVES)


@cache
def _returns_an_argument(operator):
    return any(value.alias_info for value in operator._schema.returns)


def _check_antialiasing(images, size, radius):
    """Apply the limit of `upsample_gen2d_aa_out_cuda_template`, at its smallest block of 32 × 1."""
    factors = [max(1, old / new) for old, new in zip(images.shape[-2:], size, strict=True)]
    height, width = (1 + 2 * math.ceil(radius * factor) for factor in factors)
    needed = images.element_size() * (32 * width + 33 * height)
    if needed > SHARED_MEMORY_BYTES:
        raise RuntimeError(f"Too much shared memory required: {needed} vs {SHARED_MEMORY_BYTES}")


def _uses_tf32(name, tensor):
    if tensor.dtype != torch.float32:
        return False
    if name.startswith("convolution"):
        return torch.backends.cudnn.conv.fp32_precision == "tf32"
    return name in FLOAT_ONLY and torch.backends.cuda.matmul.fp32_precision == "tf32"


def fake_driver(exclusive):
    """Return a stand-in for libcuda that reports only a compute mode."""

    def get_attribute(pointer, attribute, device):
        pointer._obj.value = 3 if exclusive and attribute == 20 else 0  # as in cuda.h
        return 0

    return SimpleNamespace(cuInit=lambda flags: 0, cuDeviceGetAttribute=get_attribute)


class KernelMode(TorchDispatchMode):
    """Checks and counts the ATen operators that run on GPU tensors, and marks their results."""

    def __init__(self, usage):
        super().__init__()
        self.usage, self.transferring = usage, False

    @classmethod
    def _should_skip_dynamo(cls):  # Otherwise the first operator imports torch._dynamo.
        return False

    @contextmanager
    def transfer(self):
        """Ignore the operators that implement a copy between devices."""
        before, self.transferring = self.transferring, True
        try:
            yield
        finally:
            self.transferring = before

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        with DisableTorchFunction():
            result = func(*args, **(kwargs or {}))
            if func.is_view:  # It has the storage of its input, and so the device.
                return result
            if self.usage.recording is not None and torch.Tag.inplace_view not in func.tags:
                # Like a kernel's arguments, the aliases keep their shapes, and have no gradients.
                call = tree_map_only(Tensor, torch.ops.aten.detach, (args, kwargs or {}, result))
                self.usage.recording.append((func, *call))
            inputs = [] if self.transferring else _tensors((args, kwargs))
            if GPU in map(device_of, inputs):
                self.launch(func, args, inputs)
                if not _returns_an_argument(func):
                    assign_device(result, GPU)
            return result

    def launch(self, operator, args, inputs):
        name = operator.overloadpacket.__name__
        if not _runs_on_cuda(operator):
            raise NotImplementedError(f"{operator.name()} has no CUDA kernel")
        if name in FLOAT_ONLY and not (inputs[-1].is_floating_point() or inputs[-1].is_complex()):
            raise NotImplementedError(f"{name} has no CUDA kernel for {inputs[-1].dtype}")
        if name in ANTIALIASING_RADII:
            _check_antialiasing(*args[:2], ANTIALIASING_RADII[name])
        if _uses_tf32(name, inputs[0]):
            self.usage.tf32_operators[name] += 1
        if name not in NO_KERNEL_LAUNCH:
            self.usage.operators[name] += 1
        indices = _tensors(args[1:2]) if name.startswith("index") else []
        masked = any(index.dtype == torch.bool for index in indices)
        if name in SYNCHRONIZING or masked or operator is torch.ops.aten.repeat_interleave.Tensor:
            self.usage.wait()


class FakeGraph:
    """A CUDA graph. Its capture also runs the operators, which that of a real one does not."""

    def __init__(self, usage):
        self.usage, self.calls = usage, []

    def capture_begin(self, pool, capture_error_mode):
        self.usage.recording = self.calls

    def capture_end(self):
        self.usage.recording = None

    @torch.enable_grad()  # Otherwise, oneDNN's LSTM keeps nothing for its backward pass.
    def replay(self):
        with DisableTorchFunction(), torch._C._AutoDispatchBelowAutograd():
            for operator, args, kwargs, recorded in self.calls:
                results = _tensors(operator(*args, **kwargs))
                for old, new in zip(_tensors(recorded), results, strict=True):
                    if old.data_ptr() != new.data_ptr():
                        old.data.copy_(new)


class PlacementMode(TorchFunctionMode):
    """Gives PyTorch's Python functions the device semantics of CUDA."""

    def __init__(self, kernels):
        super().__init__()
        self.kernels, self.usage = kernels, kernels.usage

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs, name = dict(kwargs or {}), getattr(func, "__name__", "")
        first = args[0] if args and isinstance(args[0], Tensor) else None
        is_meta = (first is not None and first.is_meta) or str(kwargs.get("device")) == "meta"
        is_operator = isinstance(func, torch._ops.OpOverload)
        if is_meta or (is_operator and sys._getframe(2).f_code.co_name == "__torch_dispatch__"):
            return func(*args, **kwargs)  # The latter comes from a mode such as FlopCounterMode.
        if first is None:
            return self.compute(func, name, args, kwargs)
        device = device_of(first)
        if name == "__get__":
            known = {"device": device, "is_cuda": device == GPU, "is_cpu": device == CPU}
            attribute = getattr(func.__self__, "__name__", "")
            if attribute in known:
                return known[attribute]
            return assign_device(func(*args), GPU) if device == GPU else func(*args)
        if name == "backward":
            with self:  # Custom backward functions and hooks must see the simulated devices.
                return torch.autograd.backward(first, kwargs.pop("gradient", None), **kwargs)
        if name in ("to", "cpu", "cuda", "type_as"):
            return self.move(name, first, args[1:], kwargs)
        if name in ("tensor", "as_tensor") and kwargs.get("device") is not None:
            kwargs = {"device": kwargs["device"], "dtype": kwargs.get("dtype")}
            return self.move("to", first, (), {**kwargs, "copy": name == "tensor"})
        if name in ("numpy", "__array__", "tolist") and device == GPU:
            if name != "tolist" and not kwargs.get("force"):
                raise TypeError("can't convert cuda:0 device type tensor to numpy")
            return func(self.move("cpu", first, (), {}), *args[1:], **kwargs)
        return self.compute(func, name, args, kwargs)

    def compute(self, func, name, args, kwargs):
        """Call a function on the device that its `device` argument or its tensors determine."""
        explicit = kwargs.get("device") is not None
        device = _simulated(kwargs["device"]) if explicit else self.common(name, args, kwargs)
        generator = kwargs.get("generator")
        if generator is not None and getattr(generator, "place", CPU) != device:
            raise RuntimeError(f"{name}: expected a generator on {device}")
        if explicit:
            with self.kernels.transfer():
                result = func(*args, **{**kwargs, "device": "cpu"})
            self.usage.operators[name] += device == GPU and not (
                "empty" in name or "tensor" in name
            )
        else:
            result = func(*args, **kwargs)
        if device == CPU:
            return result
        if name in ("tensor", "as_tensor", "new_tensor") and result is not next(iter(args), None):
            with self.kernels.transfer():
                result = result.clone()  # It may share its memory with a NumPy array.
            self.usage.transfer(result.nbytes, GPU)
        if name in RECURRENT and torch.backends.cudnn.enabled and result[0].requires_grad:
            _, training, *_ = (flag for flag in args if isinstance(flag, bool))
            if not training:
                result[0].register_hook(_reject_recurrent_backward)
        if name == "_pack_padded_sequence":
            return assign_device(result[0], GPU), assign_device(result[1], CPU)
        return assign_device(result, GPU)

    def common(self, name, args, kwargs):
        """Return the device of a function's tensors, raising an error if CUDA would reject them."""
        tensors = _tensors((args, kwargs))
        if name in RECURRENT:  # The batch sizes of a packed sequence stay on the CPU.
            tensors = [tensor for tensor in tensors if tensor.is_floating_point()]
        devices = [device_of(tensor) for tensor in tensors]
        if GPU not in devices:
            return CPU
        if name in ("__getitem__", "__setitem__"):
            return self.index(*args)
        if name == "copy_" and devices[0] != devices[1]:
            blocking = not (kwargs.get("non_blocking") or any(args[2:]))
            self.usage.transfer(tensors[1].nbytes, devices[0], blocking)
        if name == "_pack_padded_sequence" and devices[1] == GPU:
            raise RuntimeError("pack_padded_sequence: the lengths must be on the CPU")
        if name in CROSS_DEVICE or name == "_pack_padded_sequence":
            return devices[0]
        in_place = name.startswith("__i") or (name.endswith("_") and not name.endswith("__"))
        no_scalars = name in NO_HOST_SCALARS or (in_place and devices[0] == CPU)
        if any(device_of(each) == CPU and (each.ndim or no_scalars) for each in tensors):
            where = [(str(device_of(each)), tuple(each.shape)) for each in tensors[:6]]
            raise RuntimeError(f"{name}: expected all tensors to be on the same device {where}")
        return GPU

    def index(self, tensor, key, value=None):
        """Check `tensor[key]` or `tensor[key] = value`, and return the tensor's device."""
        device = device_of(tensor)
        arrays = [
            each
            for each in (key if isinstance(key, tuple) else [key])
            if isinstance(each, list | range)
            or (isinstance(each, Tensor | np.ndarray) and each.ndim)
        ]
        for array in arrays:
            source = device_of(array) if isinstance(array, Tensor) else CPU
            if (device, source) == (CPU, GPU):
                raise RuntimeError("a tensor on the CPU cannot take indices on the GPU")
            if source != device:
                self.usage.transfer(getattr(array, "nbytes", 8 * len(array)), GPU)
        if isinstance(value, Tensor) and device_of(value) != device:
            if arrays and value.ndim:
                raise RuntimeError("index_put_: expected all tensors to be on the same device")
            self.usage.transfer(value.nbytes, device)
        return device

    def move(self, name, tensor, args, kwargs):
        """Copy a tensor to another device or type, as `Tensor.to` does."""
        source, copy = device_of(tensor), kwargs.pop("copy", False)
        dtype, non_blocking = None, kwargs.get("non_blocking", False)
        if name in ("cpu", "cuda"):
            target = _simulated(name)
        elif args and isinstance(args[0], Tensor):
            target, dtype = device_of(args[0]), args[0].dtype
        else:
            requested, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
            if requested is not None and requested.type == "meta":
                return tensor.to(*args, **kwargs)
            target = source if requested is None else _simulated(requested)
        layout = {key: kwargs[key] for key in kwargs.keys() & {"memory_format"}}
        if target == source:
            return assign_device(tensor.to(dtype or tensor.dtype, copy=copy, **layout), target)
        with self.kernels.transfer():
            result = tensor.to(dtype or tensor.dtype, copy=True, **layout)
        self.usage.transfer(result.nbytes, target, not non_blocking)
        return assign_device(result, target)


def _reject_recurrent_backward(gradient):
    raise RuntimeError("cudnn RNN backward can only be called in training mode")


@contextmanager
def simulated_gpu(memory=2**36, exclusive=False):
    """Simulate a machine with one GPU that has `memory` bytes and bfloat16; yield its `Usage`."""
    real, fork, kernels = torch.autograd.grad, torch.random.fork_rng, KernelMode(Usage())

    def grad(outputs, inputs, *args, **options):
        result = real(outputs, inputs, *args, **options)
        # Gradient edges have no device, so their gradients get that of the output.
        sources = _tensors(inputs) or _tensors(outputs)[:1] * len(result)
        for gradient, x in zip(result, sources, strict=True):
            assign_device(gradient, device_of(x))
        return result

    with (
        mock.patch("torch.autograd.has_torch_function", lambda tensors: False),
        mock.patch("torch.autograd.grad", grad),
        mock.patch("torch.Generator", FakeGenerator),
        mock.patch("torch.autocast", CpuAutocast),
        mock.patch("torch.backends.cudnn.is_acceptable", lambda tensor: False),
        mock.patch(
            "torch.random.fork_rng", lambda devices=(), enabled=True, **_: fork([], enabled)
        ),
        # Activation checkpointing would compare a simulated device with a real one.
        mock.patch.dict(
            torch.utils.checkpoint._allowed_determinism_checks_to_fns,
            default=lambda tensor: {"shape": tensor.shape, "dtype": tensor.dtype},
        ),
        mock.patch.multiple(
            "fedscale.core.machine",
            _visible_gpus=lambda: 1,
            gpu_memory=lambda: memory,
            _load_driver=lambda: fake_driver(exclusive),
        ),
        mock.patch.multiple(
            "torch.cuda",
            synchronize=lambda device=None: None,
            get_arch_list=list,
            empty_cache=lambda: None,
            mem_get_info=lambda device=None: (memory, memory),
            get_rng_state=lambda device=None: torch.get_rng_state(),
            manual_seed=lambda seed: None,
            get_device_name=lambda device=None: "simulated",
            is_bf16_supported=lambda *args, **kwargs: True,
            is_current_stream_capturing=lambda: False,
            CUDAGraph=partial(FakeGraph, kernels.usage),
            graph_pool_handle=object,
            current_stream=lambda device=None: STREAM,
            stream=nullcontext,
            get_sync_debug_mode=int,
            set_sync_debug_mode=lambda mode: None,
        ),
        mock.patch.multiple(
            "fedscale.models.fast.cuda_graphs",
            _streams=lambda device: [STREAM] * 2,
            may_observe_operators=lambda: _get_current_dispatch_mode() is not kernels,
        ),
        kernels,
        PlacementMode(kernels),
    ):
        yield kernels.usage

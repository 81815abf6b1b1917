"""A GPU that is not there: tensors lie in this machine's memory, but say that they are on `cuda`.

What real GPUs refuse is refused here: operations on tensors of two devices, NumPy arrays of tensors
that are on the GPU. So code that runs here puts every tensor where it belongs, and takes the way
that it takes on GPUs. Speed, memory and rounding are this processor's.
"""

from contextlib import contextmanager
from unittest import mock

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

CPU, GPU = torch.device("cpu"), torch.device("cuda:0")
ACROSS = ("copy_", "__get__", "__set__", "_has_compatible_shallow_copy_type")
"""Operations that take tensors of two devices."""
READS = ("item", "tolist", "__bool__", "__float__", "__int__", "__index__", "nonzero")
"""Operations for which the processor waits until the GPU has done all that it was told."""


def place(tensor):
    """The device that a tensor says it is on; None = made where nobody looked, or no tensor."""
    if not isinstance(tensor, Tensor):
        return None
    try:
        return getattr(tensor.untyped_storage(), "place", None)
    except (RuntimeError, NotImplementedError):  # inside vmap
        return None


def put(found, device):
    for each in tree_leaves(found) if device else ():
        if isinstance(each, Tensor) and place(each) is None:
            try:
                each.untyped_storage().place = device
            except (RuntimeError, NotImplementedError):
                return found
    return found


class Pretended(TorchFunctionMode):
    """While it is entered there is one GPU. `waits` counts the times it was waited for."""

    def __init__(self):
        super().__init__()
        self.waits = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs, name = dict(kwargs or {}), getattr(func, "__name__", "")
        own = args[0] if args and isinstance(args[0], Tensor) else None
        if func == Tensor.device.__get__:
            return place(own) or CPU
        if name in ("to", "cpu", "cuda") and own is not None:
            return self.moved(name, own, args[1:], kwargs)
        if name in ("numpy", "__array__") and place(own) == GPU:
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        device = kwargs.get("device")
        if device is not None:
            kwargs["device"] = "cpu"
            device = GPU if torch.device(device).type == "cuda" else CPU
        self.waits += name in READS and place(own) == GPU
        self.waits += name in ("tensor", "as_tensor") and device == GPU
        found = func(*args, **kwargs)
        return put(found, device or self.common(name, args, kwargs))

    def common(self, name, args, kwargs):
        """The device of an operation's tensors."""
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if name in ("__getitem__", "__setitem__"):  # indices may be on the processor
            own, *others = map(place, tree_leaves(args[:2]))
            assert own != CPU or GPU not in others, "a tensor on the processor, indices on the GPU"
            self.waits += own == GPU and CPU in others
            tensors = tensors[:1]
        places = {place(each) for each in tensors if each.ndim or place(each) == GPU} - {None}
        if len(places) > 1 and name not in ACROSS:
            where = [(place(each), tuple(each.shape)) for each in tensors]
            raise RuntimeError(f"{name}: expected all tensors to be on the same device {where}")
        return places.pop() if places else None if tensors else CPU

    def moved(self, name, tensor, args, kwargs):
        """Copy a tensor to another device or type, as `Tensor.to` does."""
        here, copy = place(tensor), kwargs.pop("copy", False)
        there, dtype, patient = here, None, False
        if name != "to":
            there = CPU if name == "cpu" else GPU
        elif args and isinstance(args[0], Tensor):
            there, dtype = place(args[0]), args[0].dtype
        else:
            asked, dtype, patient, _ = torch._C._nn._parse_to(*args, **kwargs)
            there = here if asked is None else GPU if asked.type == "cuda" else CPU
        self.waits += there != here and not patient
        return put(tensor.to(dtype or tensor.dtype, copy=copy or there != here), there)


@contextmanager
def pretended_gpu():
    """Enter a machine with one GPU, also for autograd's Python functions."""
    real, from_numpy, fork = torch.autograd.grad, torch.from_numpy, torch.random.fork_rng

    def grad(outputs, inputs, *args, **options):
        found = real(outputs, inputs, *args, **options)
        for g, x in zip(found, [inputs] if isinstance(inputs, Tensor) else inputs, strict=True):
            put(g, place(x) or CPU)
        return found

    with (
        mock.patch("torch.autograd.has_torch_function", lambda tensors: False),
        mock.patch("torch.autograd.grad", grad),
        mock.patch("torch.from_numpy", lambda array: put(from_numpy(array), CPU)),
        mock.patch("torch.random.fork_rng", lambda devices=(), enabled=True: fork([], enabled)),
        mock.patch("fedscale.placement.sessions.local_gpus", lambda: 1),
        mock.patch.multiple(
            "torch.cuda",
            synchronize=lambda device=None: None,
            empty_cache=lambda: None,
            mem_get_info=lambda device=None: (2**36, 2**36),
            get_rng_state=lambda device=None: torch.get_rng_state(),
            manual_seed=lambda seed: None,
        ),
        mock.patch("torch.cuda.get_device_name", lambda device=None: "pretended"),
        Pretended() as mode,
    ):
        yield mode

"""The CPUs, memory and GPUs available to this process.

Python reports the host's resources even inside a container. The container's limits are read from
Linux control groups (cgroups v1 or v2, at any nesting depth), and the smallest limit applies.
"""

from __future__ import annotations

import ctypes
import os
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from rich import filesize

from fedscale.core.install import CHECKOUT, pip_command
from fedscale.core.lazy import torch

CGROUP_ROOT = Path("/sys/fs/cgroup")
"""Mount point of the cgroup file system."""
CGROUP_MEMBERSHIP = Path("/proc/self/cgroup")
"""File that lists the cgroups of this process."""
GPU_FILES = ("nvidia", "nvhost", "nvmap", "kfd", "dxg")
"""Prefixes of GPU device files in /dev: NVIDIA (including Jetson), AMD and WSL."""
_TORCH_BUILDS = {12: "cu126", 13: "cu132"}
"""PyTorch's build for each major CUDA version. It runs on every driver of that major version."""
_TORCH_VERSIONS = {
    "cu126": {"torch": "2.14.1", "torchvision": "0.29.1"},
    "cu132": {"torch": "2.16.0", "torchvision": "0.29.2"},
}
"""The last versions that have a build for CUDA 12, and the versions in constraints.txt."""
_CAPABILITIES = {12: range(50, 100), 13: range(75, 1000)}
"""The compute capabilities that each of these builds supports; 75 stands for 7.5."""
_CAPABILITY_ATTRIBUTES = (75, 76)
"""The attributes of `cuDeviceGetAttribute` for the major and the minor compute capability."""
_COMPUTE_MODE_ATTRIBUTE = 20
_EXCLUSIVE_PROCESS = 3
"""The compute mode in which only one process at a time can use a GPU."""
_NO_CUDA_DEVICE = (34, 100)
"""The results of `cuInit` with the toolkit's stub library, and without a visible GPU."""

OUT_OF_MEMORY_ADVICE = (
    "close other programs, start fewer runs at once (cpus_per_worker=2 halves their number), or "
    "lower local.batch_size, data.clients or the model's size"
)
"""Remedy appended to out-of-memory messages."""


def cpu_count() -> int:
    """Return the number of CPUs that this process may use.

    A container's fractional CPU limit is rounded down, but the result is at least 1.
    """
    if hasattr(os, "sched_getaffinity"):
        allowed = len(os.sched_getaffinity(0))
    else:
        allowed = os.cpu_count() or 1
    return max(1, int(min([allowed, *_cpu_limits()])))


def _cpu_limits() -> Iterator[float]:
    """Yield the CPU limit, in cores, of each Linux control group that contains this process."""
    for folder in _cgroup_folders("cpu"):
        # cgroups v2 keeps the quota and the period in one file, and v1 in two.
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            numbers = [number for name in names for number in _numbers(folder / name)]
            if len(numbers) == 2 and min(numbers) > 0:
                quota, period = numbers
                yield quota / period


def memory_limit() -> int:
    """Return the container's memory limit in bytes, or 0 if there is none."""
    limits = [
        limit
        for folder in _cgroup_folders("memory")
        for name in ("memory.max", "memory.limit_in_bytes")
        for limit in _numbers(folder / name)
        if 0 < limit < 2**60  # cgroups v1 writes "unlimited" as a huge number
    ]
    return int(min(limits, default=0))


def total_memory() -> int:
    """Return the bytes of physical memory, or the container's limit if that is smaller."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(physical, memory_limit() or physical)


def free_memory() -> int:
    """Return the bytes of RAM that are available now, or the total RAM if that is unknown."""
    for line in _lines(Path("/proc/meminfo")):
        if line.startswith("MemAvailable:"):
            return min(total_memory(), 1024 * int(line.split()[1]))
    return total_memory()


def memory_kills() -> int:
    """Return a counter that increases whenever Linux's out-of-memory killer ends a process."""
    counters = [Path("/proc/vmstat")]
    for folder in _cgroup_folders("memory"):
        counters += [folder / "memory.events", folder / "memory.oom_control"]
    count = 0
    for path in counters:
        for line in _lines(path):
            name, _, value = line.partition(" ")
            if name == "oom_kill" and value.isdecimal():
                count += int(value)
    return count


def is_out_of_memory(error: BaseException | None, host: bool = False) -> bool:
    """Return whether an exception or one of its causes is a failed allocation of GPU memory.

    With `host`, failed allocations of main memory count too.
    """
    gpu = r"(CUDA|HIP)( error:)? out of memory|CU[A-Z]+_STATUS_ALLOC_FAILED"
    pattern = f"{gpu}|can't allocate memory" if host else gpu
    while error is not None:
        if isinstance(error, RuntimeError) and re.search(pattern, str(error)):
            return True
        if host and isinstance(error, MemoryError):
            return True
        error = error.__cause__
    return False


def describe_out_of_memory(text: str) -> str:
    """Return a message for the user if a Ray worker was killed because memory ran out.

    `text` is Ray's error message. Return "" if the failure had another cause.
    """
    usage = re.search(r"was ([\d.]+)GB used / ([\d.]+)GB limit", text)
    # Ray also lists the processes by memory use; this finds the size and command of the first.
    top_process = re.search(r"MEM\(GB\)\s+COMMAND\s+\d+\s+([\d.]+)\s+(.+)", text)
    if usage:
        detail = f"{usage[1]} of {usage[2]} GB were in use"
        if top_process:
            detail += f", {top_process[1]} GB by: {top_process[2].strip()[:80]}"
    elif memory_kills() > INITIAL_OOM_KILLS:
        limit = memory_limit()
        detail = "Linux killed a process"
        if limit:
            detail += f" at {filesize.decimal(limit)}"
    else:
        return ""
    return f"out of memory ({detail}); {OUT_OF_MEMORY_ADVICE}"


def _cgroup_folders(controller: str) -> Iterator[Path]:
    """Yield the directories of the Linux control groups (cgroups) that limit this process.

    `controller` is "cpu" or "memory". Each cgroup is followed by its ancestors, for both cgroups v1
    and v2. Inside a container, some of these directories may not exist.
    """
    # A line is "ID:CONTROLLERS:PATH". The single hierarchy of cgroups v2 has the name "".
    path_by_hierarchy = {"": "", controller: ""}
    for line in _lines(CGROUP_MEMBERSHIP):
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        for hierarchy in controllers.split(","):
            if hierarchy in path_by_hierarchy and ".." not in path:
                path_by_hierarchy[hierarchy] = path.strip("/")
    for hierarchy, path in path_by_hierarchy.items():
        root = CGROUP_ROOT / hierarchy
        folder = root / path
        depth = len(folder.parts) - len(root.parts)
        yield folder
        yield from folder.parents[:depth]


def _numbers(path: Path) -> tuple[float, ...]:
    """Parse the numbers in a cgroup file ("max" becomes -1); return () if it is unreadable."""
    words = " ".join(_lines(path)).split()
    try:
        return tuple(-1.0 if word == "max" else float(word) for word in words)
    except ValueError:
        return ()


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except OSError, ValueError:
        return []


def local_gpus() -> int:
    """Return the number of usable GPUs on this machine.

    If the installed PyTorch build cannot use one of the GPUs, print a warning and return 0.
    """
    if problem := diagnose_gpus():
        _warn_once(f"training runs on the CPU, because {problem}")
        return 0
    return _visible_gpus()


def gpu_memory() -> int:
    """Return the bytes of memory of this machine's smallest GPU, or 0 if it has none."""
    sizes = [torch.cuda.get_device_properties(index).total_memory for index in range(local_gpus())]
    return min(sizes, default=0)


def has_exclusive_gpu() -> bool:
    """Return whether one of this machine's GPUs admits only one process at a time."""
    driver = _load_driver()
    if driver is None:
        return False
    driver.cuInit(0)  # Neither this nor the query creates a context, which would occupy the GPU.
    for index in range(max(1, _visible_gpus())):
        mode = ctypes.c_int()  # A failed query leaves 0, the default mode.
        driver.cuDeviceGetAttribute(ctypes.byref(mode), _COMPUTE_MODE_ATTRIBUTE, index)
        if mode.value == _EXCLUSIVE_PROCESS:
            return True
    return False


def _visible_gpus() -> int:
    """Count the GPUs that PyTorch sees, skipping its slow import if there is no GPU driver."""
    if "torch" not in sys.modules and sys.platform == "linux":
        if not any(path.name.startswith(GPU_FILES) for path in Path("/dev").iterdir()):
            return 0
    # Device files also exist when the driver is too old for this PyTorch build.
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def diagnose_gpus() -> str:
    """Return the cause and the remedy if PyTorch cannot use an NVIDIA GPU here, otherwise ""."""
    num_gpus = _visible_gpus()
    if not num_gpus:
        return _diagnose_driver()
    try:
        return _diagnose_kernels(num_gpus)
    except RuntimeError as error:  # The first query of a GPU initializes CUDA.
        cause, _, _ = str(error).partition("\n")
        return f"PyTorch cannot initialize CUDA ({cause}); check the GPU with nvidia-smi"


def _load_driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def _cuda_version(driver: ctypes.CDLL) -> tuple[int, int]:
    """Return the newest CUDA version that the driver supports, as (major, minor)."""
    version = ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.byref(version))
    return divmod(version.value // 10, 100)  # 12020 means CUDA 12.2.


def _first_capability(driver: ctypes.CDLL) -> int:
    """Return the first GPU's compute capability, such as 86 for 8.6, or 0 if it is unknown."""
    major, minor = ctypes.c_int(), ctypes.c_int()
    with suppress(AttributeError):  # A library that stands in for the driver may lack the function.
        for value, attribute in zip((major, minor), _CAPABILITY_ATTRIBUTES, strict=True):
            driver.cuDeviceGetAttribute(ctypes.byref(value), attribute, 0)
    return 10 * major.value + minor.value


def _diagnose_driver() -> str:
    """Explain why PyTorch sees no GPU, or return "" if NVIDIA's driver sees none either."""
    driver = _load_driver()
    if driver is None:
        return ""
    status = driver.cuInit(0)
    if status in _NO_CUDA_DEVICE:
        return ""
    if status:
        return f"the NVIDIA driver fails with CUDA error {status}; check it with nvidia-smi"
    major, minor = _cuda_version(driver)
    old_driver = f"the NVIDIA driver supports only CUDA {major}.{minor}"
    if major < min(_TORCH_BUILDS):
        return f"{old_driver}; update the driver"
    remedy = _gpu_remedy(_first_capability(driver))
    built_for = torch.version.cuda
    if not built_for:
        return f"this PyTorch build has no CUDA support; to use the GPU, {remedy}"
    if major < int(built_for.partition(".")[0]):
        return f"{old_driver} and PyTorch needs {built_for}; {remedy}"
    return "PyTorch cannot initialize CUDA; call torch.cuda.init() in Python to see why"


def _gpu_remedy(capability: int) -> str:
    """Say how to get a PyTorch build that supports both the driver and a GPU of `capability`."""
    no_known_build = "look for a build that supports the GPU on pytorch.org"
    suitable = [
        cuda for cuda in _TORCH_BUILDS if not capability or capability in _CAPABILITIES[cuda]
    ]
    if not suitable:
        return no_known_build
    driver = _load_driver()
    driver_cuda = _cuda_version(driver)[0] if driver else max(suitable)
    cuda = max((each for each in suitable if each <= driver_cuda), default=min(suitable))
    build = _TORCH_BUILDS[cuda]
    install = f"run: {_torch_install_command(build)}"
    has_suitable_build = (torch.version.cuda or "").startswith(f"{cuda}.")
    if cuda <= driver_cuda:
        is_installed = has_suitable_build and torch.version.__version__.endswith(build)
        return no_known_build if is_installed else install
    update = f"update the driver to one for CUDA {cuda}, which this GPU needs"
    return update if has_suitable_build else f"{update}, and then {install}"


def _diagnose_kernels(num_gpus: int) -> str:
    """Name a GPU for which this PyTorch build has no kernels, or return "" if there is none."""
    architectures = " ".join(torch.cuda.get_arch_list())
    # For example, "sm_86" is a build for compute capability 8.6.
    builds = [
        (kind, int(version)) for kind, version in re.findall(r"(sm|compute)_(\d+)", architectures)
    ]
    if not builds:  # not a CUDA build
        return ""
    for index in range(num_gpus):
        major, minor = torch.cuda.get_device_capability(index)
        older_builds = [
            (kind, version) for kind, version in builds if version <= 10 * major + minor
        ]
        # Binary kernels (sm) run within one major version, PTX (compute) on every later GPU.
        if any(kind == "compute" or version // 10 == major for kind, version in older_builds):
            continue
        remedy = _gpu_remedy(10 * major + minor)
        hide = "hide this GPU with CUDA_VISIBLE_DEVICES, or " if num_gpus > 1 else ""
        return (
            f"this PyTorch build has no kernels for GPU {index} "
            f"({torch.cuda.get_device_name(index)}, compute capability {major}.{minor}); "
            f"{hide}{remedy}"
        )
    return ""


def _torch_install_command(build: str) -> str:
    """Return a shell command that replaces PyTorch by another build, such as "cu126"."""
    environment = Path(sys.prefix)
    if environment == CHECKOUT / ".venv" and (environment / "runtime-installed").exists():
        # `make` has to remember the build, or its next installation would restore the default.
        return shlex.join(["make", "-C", str(CHECKOUT), "install", f"TORCH_BUILD={build}"])
    packages = [f"{name}=={release}+{build}" for name, release in _TORCH_VERSIONS[build].items()]
    index = f"https://download.pytorch.org/whl/{build}"
    return pip_command("install", *packages, "--index-url", index)


@cache
def _warn_once(message: str) -> None:
    print(f"warning: {message}", file=sys.stderr)


INITIAL_OOM_KILLS = memory_kills()
"""Value of the out-of-memory kill counter when this process started."""

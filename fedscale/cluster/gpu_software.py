"""Keep a machine's own CUDA software from breaking PyTorch, and name the conflicts that remain.

PyTorch's wheels bring all CUDA libraries except the driver. Cloud images and cluster modules put
other versions on `LD_LIBRARY_PATH`, which the dynamic loader searches before a library's own
folder. Nothing here changes an environment variable.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

import torch

_CUDNN = "libcudnn.so.9"
_CUDNN_PARTS = "libcudnn_*.so.9"
_CUDNN_BASE_PARTS = ("libcudnn_graph.so.9", "libcudnn_ops.so.9")
"""The parts on which the others depend, in the order in which they must be loaded."""
_DRIVER = "libcuda.so.1"
_JIT_SWITCH = "TORCH_DISABLE_NATIVE_JIT"
_MAPPED_FILES = Path("/proc/self/maps")


def prepare_process() -> None:
    """Let this process train on a GPU beside another cuDNN, and without a C compiler.

    Where the user has chosen kernels with one of PyTorch's variables, that choice stays.
    """
    own_folder = _cudnn_folder()
    if own_folder and _other_cudnn_folder():
        _load_cudnn_parts(own_folder)
    if _JIT_SWITCH not in os.environ:
        _disable_triton_operators()
    # Before version 9.26, cuDNN's attention with a mask can give NaN gradients on an H100, where it
    # is the default (PyTorch issue 196678). The other fused kernels remain.
    if not any(name.startswith("TORCH_CUDNN_SDPA_") for name in os.environ):
        torch.backends.cuda.enable_cudnn_sdp(enabled=False)


def _load_cudnn_parts(folder: Path) -> None:
    """Load all parts of the cuDNN in `folder` by their full paths.

    cuDNN loads its parts by name on first use, and fails if they have different versions. The
    loader prefers a library that is already loaded to any on its search path.
    """
    base_parts = [folder / name for name in _CUDNN_BASE_PARTS]
    for part in [*base_parts, *sorted(folder.glob(_CUDNN_PARTS))]:
        with suppress(OSError):  # cuDNN itself reports a broken part, if the run needs it.
            ctypes.CDLL(str(part))


def _disable_triton_operators() -> None:
    """Use PyTorch's precompiled kernels for all operators. `torch.compile` is not affected.

    PyTorch 2.14 gives batched outer products to Triton, which raises without a C compiler and
    Python's headers. All nodes use the same kernels, whether or not they have a compiler.
    """
    with suppress(ImportError, AttributeError):  # Earlier versions have no such operators.
        from torch.backends import python_native

        python_native.triton.enabled = False  # type: ignore[attr-defined]


class _SymbolInfo(ctypes.Structure):
    """The result of the C function `dladdr`."""

    _fields_ = (
        ("file", ctypes.c_char_p),
        ("file_address", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("address", ctypes.c_void_p),
    )


def _cudnn_folder() -> Path | None:
    """Return the folder of the cuDNN that PyTorch uses, which `LD_PRELOAD` may have chosen."""
    if sys.platform != "linux":
        return None
    info = _SymbolInfo()
    try:
        cudnn = ctypes.CDLL(_CUDNN, mode=os.RTLD_NOLOAD)
        ctypes.CDLL("libdl.so.2").dladdr(cudnn.cudnnGetVersion, ctypes.byref(info))
    except OSError, AttributeError:  # This build of PyTorch has no cuDNN.
        return None
    return Path(os.fsdecode(info.file)).parent


def _first_on_search_path(pattern: str) -> Path | None:
    """Return the first library on `LD_LIBRARY_PATH` whose name matches `pattern`."""
    for folder in filter(None, os.environ.get("LD_LIBRARY_PATH", "").split(":")):
        with suppress(OSError):
            for library in sorted(Path(folder).glob(pattern)):
                return library
    return None


def _other_cudnn_folder() -> Path | None:
    """Return the folder from which cuDNN would load the parts of another installation."""
    other_part = _first_on_search_path(_CUDNN_PARTS)
    own_folder = _cudnn_folder()
    if other_part is None or own_folder is None:
        return None
    is_own = other_part.resolve() == (own_folder / other_part.name).resolve()
    return None if is_own else other_part.parent


def conflicts() -> list[str]:
    """Return each conflict between this machine's software and PyTorch, with its remedy."""
    if not torch.version.cuda:
        return []
    found = [_driver_conflict(), _cudnn_conflict(), _library_conflict(), _compiler_conflict()]
    return [conflict for conflict in found if conflict]


def _driver_conflict() -> str:
    driver = _first_on_search_path(_DRIVER)
    if driver is None or torch.cuda.is_available():
        return ""
    # The CUDA toolkit has a stub for linking, and a driver library for some data-centre GPUs.
    if not {"stubs", "compat"} & set(driver.parent.parts):
        return ""
    return (
        f"{driver} hides the NVIDIA driver's own library; "
        f"remove {driver.parent} from LD_LIBRARY_PATH"
    )


def _cudnn_conflict() -> str:
    folder = _other_cudnn_folder()
    if folder is None:
        return ""
    return (
        f"{folder} has another cuDNN than PyTorch's. fedscale's runs avoid it, but convolutions in "
        "other programs can fail with CUDNN_STATUS_SUBLIBRARY_LOADING_FAILED; "
        f"remove {folder} from LD_LIBRARY_PATH"
    )


def _library_conflict() -> str:
    """Name the loaded libraries of which PyTorch's wheels have their own copy."""
    wheels = Path(torch.__file__).parents[1] / "nvidia"
    own_libraries = list(wheels.glob("*/lib/*.so.*"))
    own_files = {library.resolve() for library in own_libraries}
    # A loaded file's name can be longer, such as libcublas.so.13.2.1 for libcublas.so.13.
    own_names = tuple(f"{library.name}." for library in own_libraries)
    others = [
        str(file)
        for file in _loaded_files()
        if f"{file.name}.".startswith(own_names) and file not in own_files
    ]
    if not others:
        return ""
    return (
        f"PyTorch has loaded {', '.join(others)} in place of its own copy; if training on the GPU "
        "fails, remove that from LD_PRELOAD and its folder from LD_LIBRARY_PATH"
    )


def _loaded_files() -> list[Path]:
    try:
        lines = _MAPPED_FILES.read_text(errors="replace").splitlines()
    except OSError:
        return []
    # A line ends with the path of the mapped file, if it has one.
    return sorted({Path(line[line.index("/") :]) for line in lines if "/" in line})


def _compiler_conflict() -> str:
    lacking = missing_build_tools()
    if not lacking or os.environ.get(_JIT_SWITCH, "1") == "1":
        return ""
    return (
        f"{_JIT_SWITCH}={os.environ[_JIT_SWITCH]} makes runs on a GPU use Triton, which fails "
        f"without {lacking}; unset the variable, or {install_build_tools()}"
    )


def missing_build_tools() -> str:
    """Return what Triton lacks to compile its launcher on this machine, or ""."""
    compilers = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    headers = Path(sysconfig.get_path("include", "posix_prefix"))
    lacking = []
    if not any(map(shutil.which, compilers)):
        lacking.append(f"a C compiler ({' or '.join(compilers)})")
    if not (headers / "Python.h").exists():
        lacking.append("Python's headers")
    return " and ".join(lacking)


def install_build_tools() -> str:
    """Return the advice on how to get what `missing_build_tools` names."""
    headers = f"python{sysconfig.get_python_version()}-dev"
    return f"install what is missing (on Debian and Ubuntu: sudo apt install g++ {headers})"

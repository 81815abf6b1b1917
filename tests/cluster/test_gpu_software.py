"""Workers avoid a machine's own cuDNN and need no compiler; the doctor names what remains."""

import _ctypes
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml
from rich.console import Console

from fedscale.cli import doctor, gpu_check
from fedscale.cluster import gpu_software
from tests.support.fake_gpu import simulated_gpu

ROOT = Path(__file__).parents[2]
WHEELS = Path(torch.__file__).parents[1] / "nvidia"
CUDNN = WHEELS / "cudnn/lib"
needs_cuda_build = pytest.mark.skipif(not CUDNN.is_dir(), reason="needs PyTorch's CUDA wheels")
WORKER = """
import ctypes as c, json, os, sys
import torch  # A user's script may import it first.
from fedscale.engine.client_actors import ClientWorkerActor

variables = dict(os.environ)
ClientWorkerActor(1, sys.argv[1])

# Every convolution begins by describing a tensor, which needs no GPU.
cudnn, tensor = c.CDLL("libcudnn.so.9"), c.c_void_p()
cudnn.cudnnGetErrorString.restype = c.c_char_p
cudnn.cudnnBackendCreateDescriptor(17, c.byref(tensor))
alignment, dtype, name = (900, 3, [16]), (901, 1, [0]), (906, 3, [1])
shape, strides = (902, 3, [2, 3, 8, 8]), (903, 3, [192, 64, 8, 1])
for key, kind, values in (alignment, dtype, shape, strides, name):
    array = (c.c_int64 * len(values))(*values)
    cudnn.cudnnBackendSetAttribute(tensor, key, kind, c.c_int64(len(values)), array)

kernels = torch._C._dispatch_dump("aten::bmm").splitlines()
print(json.dumps({
    "cudnn": cudnn.cudnnGetErrorString(cudnn.cudnnBackendFinalize(tensor)).decode(),
    "triton": "RegisterCUDA" not in next(line for line in kernels if line.startswith("CUDA:")),
    "cudnn attention": torch.backends.cuda.cudnn_sdp_enabled(),
    "changed": [name for name in variables if os.environ.get(name) != variables[name]],
}))
"""


@pytest.fixture(autouse=True)
def plain_machine(monkeypatch):
    for name in ("LD_LIBRARY_PATH", "TORCH_DISABLE_NATIVE_JIT", "CC"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def other_cudnn(tmp_path):
    """Return a folder in which small libraries stand in for another version of cuDNN."""
    folder = tmp_path / "cuda [12]"
    folder.mkdir()
    for library in CUDNN.glob("libcudnn*.so.9"):
        shutil.copy(_ctypes.__file__, folder / library.name)
    return folder


@pytest.fixture
def driver(tmp_path):
    """Return a folder with a driver that finds no GPU. One part of cuDNN needs it to load."""
    part = CUDNN / "libcudnn_engines_runtime_compiled.so.9"
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", part], text=True)
    no_device = 100
    functions = re.findall(r"\bcu[A-Z]\w+", symbols)
    source = "\n".join(f"int {name}() {{ return {no_device}; }}" for name in functions)
    library = tmp_path / "driver" / "libcuda.so.1"
    library.parent.mkdir()
    command = ["gcc", "-shared", "-fPIC", "-x", "c", "-", "-o", library]
    subprocess.run(command, input=source, text=True, check=True)
    return library.parent


def start_worker(device, **variables):
    command = [sys.executable, "-c", WORKER, device]
    return json.loads(subprocess.check_output(command, env=os.environ | variables))


def doctor_says():
    console = Console(width=1000)
    with console.capture() as capture:
        console.print(doctor.overview())
    return capture.get()


@pytest.mark.slow
@needs_cuda_build
def test_a_gpu_worker_uses_its_own_cudnn_and_precompiled_kernels(other_cudnn, driver):
    assert start_worker("cuda", LD_LIBRARY_PATH=f"/missing:{other_cudnn}:{driver}") == {
        "cudnn": "CUDNN_STATUS_SUCCESS",
        "triton": False,
        "cudnn attention": False,
        "changed": [],
    }


@pytest.mark.slow
@needs_cuda_build
def test_a_cpu_worker_shows_that_the_other_cudnn_would_fail(other_cudnn):
    seen = start_worker("cpu", LD_LIBRARY_PATH=str(other_cudnn))
    assert seen["cudnn"] == "CUDNN_STATUS_SUBLIBRARY_LOADING_FAILED"
    assert seen["triton"] and seen["cudnn attention"]


@pytest.mark.slow
@needs_cuda_build
def test_kernels_that_the_user_chose_stay():
    seen = start_worker("cuda", TORCH_DISABLE_NATIVE_JIT="0", TORCH_CUDNN_SDPA_DEPRIORITIZED="0")
    assert seen["triton"] and seen["cudnn attention"] and not seen["changed"]


@needs_cuda_build
def test_the_doctor_names_another_cudnn(other_cudnn, monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", f":{other_cudnn}:{CUDNN}")
    assert f"remove {other_cudnn} from LD_LIBRARY_PATH" in doctor_says()


@needs_cuda_build
def test_harmless_search_paths_are_no_conflict(other_cudnn, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(CUDNN)
    (tmp_path / "libcudnn_ops_infer.so.8").touch()
    for path in ("", tmp_path, tmp_path / "link", f"{CUDNN}:{other_cudnn}"):
        monkeypatch.setenv("LD_LIBRARY_PATH", str(path))
        assert gpu_software.conflicts() == []


@needs_cuda_build
def test_the_doctor_names_a_library_that_replaces_the_wheels(tmp_path, monkeypatch):
    own = next(WHEELS.glob("*/lib/libcublasLt.so.*")).resolve()
    other = f"/usr/local/cuda/lib64/{own.name}.1.4"
    files = (own, other, "/usr/lib/libcuda.so.580.1", "[heap]")
    (tmp_path / "maps").write_text("".join(f"7f-80 r--p 00 08:01 42  {file}\n" for file in files))
    monkeypatch.setattr(gpu_software, "_MAPPED_FILES", tmp_path / "maps")
    (conflict,) = gpu_software.conflicts()
    assert conflict.startswith(f"PyTorch has loaded {other} in place") and "LD_PRELOAD" in conflict


@needs_cuda_build
@pytest.mark.parametrize(("name", "hides"), [("stubs", True), ("compat", True), ("lib64", False)])
def test_the_doctor_names_a_library_that_hides_the_driver(tmp_path, monkeypatch, name, hides):
    (tmp_path / name).mkdir()
    (tmp_path / name / "libcuda.so.1").touch()
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path / name))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert (f"remove {tmp_path / name} from" in "".join(gpu_software.conflicts())) == hides
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert gpu_software.conflicts() == []


@needs_cuda_build
def test_missing_build_tools_conflict_only_with_a_request_for_triton(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_software.sysconfig, "get_path", lambda *_: str(tmp_path))
    monkeypatch.setenv("CC", "no-such-cc")
    assert gpu_software.conflicts() == []
    assert "missing: a C compiler (no-such-cc) and Python's headers" in doctor_says()

    monkeypatch.setenv("TORCH_DISABLE_NATIVE_JIT", "0")
    (conflict,) = gpu_software.conflicts()
    assert "unset the variable" in conflict and "apt install g++ python3." in conflict

    (tmp_path / "Python.h").touch()
    monkeypatch.setenv("CC", sys.executable)
    assert gpu_software.conflicts() == []


def test_the_gpu_check_gives_the_nodes_conflicts_beside_a_failure(monkeypatch):
    monkeypatch.setattr(gpu_software, "conflicts", lambda: ["the cause; the remedy"])
    with simulated_gpu():
        text, passed = gpu_check._check_libraries()
        assert passed and text.endswith("conflict: the cause; the remedy")
        monkeypatch.setattr(torch, "bmm", lambda *_: subprocess.check_call("false"))
        text, passed = gpu_check._check_libraries()
    assert not passed and "CalledProcessError" in text and "the remedy" in text


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            "/usr/local/cuda-13.2/lib:/opt/my libs:/usr/local/cuda/lib64:/usr/lib",
            "/opt/my libs:/usr/lib",
        ),
        ("/usr/local/cuda/lib", ""),
        ("", ""),
    ],
)
def test_aws_nodes_drop_only_the_images_cuda_folders(tmp_path, before, after):
    commands = yaml.safe_load((ROOT / "cluster.yaml").read_text())["setup_commands"]
    setup = "\n".join(command for command in commands if ".fedscale.sh" in command)
    script = f"{setup}\n{setup}\nsource ~/.bashrc; printenv LD_LIBRARY_PATH"
    login = {"HOME": str(tmp_path), "PATH": os.defpath, "LD_LIBRARY_PATH": before}
    done = subprocess.run(["bash", "-c", script], env=login, capture_output=True, text=True)
    assert done.stdout == f"{after}\n"

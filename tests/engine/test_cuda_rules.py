"""The rules of a real GPU: the flags for TF32, the limit of resizing, and exclusive mode."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from fedscale.cluster import capacity
from fedscale.data.catalogue import Split
from fedscale.engine import devices
from fedscale.local import ondemand
from fedscale.models import resizing
from fedscale.models.full.preprocessing import InputTransform
from fedscale.models.pretrained.specs import BackboneSpec
from fedscale.models.prompted.fast import preprocess_images
from fedscale.models.tf32 import tf32_scope
from fedscale.sweep.execution.gpu_sharing import plan_gpus
from tests.support.fake_gpu import simulated_gpu
from tests.sweep.test_gpu_sharing import SMALL as SMALL_MODEL
from tests.sweep.test_gpu_sharing import make_plan, server  # noqa: F401

SMALL = {"rounds": 1, "data.clients": 2, "data.train_size": 10, "data.test_size": 10}
BACKENDS = torch.backends
CPU, GPU = torch.device("cpu"), torch.device("cuda")
USER_FLAGS = {
    "global": lambda: setattr(BACKENDS, "fp32_precision", "tf32"),
    "convolutions": lambda: setattr(BACKENDS.cudnn.conv, "fp32_precision", "tf32"),
    "products": lambda: setattr(BACKENDS.cuda.matmul, "fp32_precision", "tf32"),
    "older flag": lambda: setattr(BACKENDS.cudnn, "allow_tf32", True),
    "bfloat16": lambda: torch.set_float32_matmul_precision("medium"),
}


@pytest.fixture
def restored_flags():
    with tf32_scope(enabled=False):
        yield
        BACKENDS.fp32_precision = "none"


def precisions():
    operations = BACKENDS.cuda.matmul, BACKENDS.cudnn.conv, BACKENDS.cudnn.rnn
    return [operation.fp32_precision for operation in (*operations, BACKENDS.mkldnn.matmul)]


@pytest.mark.parametrize("enabled", [False, True])
@pytest.mark.parametrize("flag", USER_FLAGS)
def test_the_scope_overrides_and_restores_a_users_flags(restored_flags, flag, enabled):
    USER_FLAGS[flag]()
    before = precisions()
    with tf32_scope(enabled):
        assert precisions() == ["tf32" if enabled else "ieee"] * 3 + ["ieee"]
        # Libraries still read the older flags, which fails if they disagree with the newer ones.
        assert BACKENDS.cuda.matmul.allow_tf32 == BACKENDS.cudnn.allow_tf32 == enabled
        assert torch.get_float32_matmul_precision() == ("high" if enabled else "highest")
    assert precisions() == before


def model_that_enables_tf32(num_classes):
    for flag in ("global", "convolutions", "products"):
        USER_FLAGS[flag]()
    return nn.Sequential(nn.Conv2d(1, 2, 5, 4), nn.Flatten(), nn.Linear(72, num_classes))


@pytest.mark.parametrize("precision", ["float32", "tf32"])
def test_a_run_has_the_precision_that_it_records(restored_flags, precision):
    config = fs.preset("fedavg", backbone=model_that_enables_tf32, precision=precision, **SMALL)
    with simulated_gpu() as gpu:
        run = fs.run(config)
    assert run.summary["precision"] == precision
    assert gpu.operators["convolution_backward"]
    assert bool(gpu.tf32_operators["convolution_backward"]) == (precision == "tf32")


def prompted_inputs(images, device):
    spec = BackboneSpec.__new__(BackboneSpec)
    vars(spec).update(image_size=4, mean=(0.5,) * 3, std=(0.5,) * 3)
    return preprocess_images(images, spec, device)


def cnn_inputs(images, device):
    transform = InputTransform(shape=(1, 4, 4), has_images=True, averages_channels=True)
    return transform.inputs(images, device)


def mixed_inputs(images, device):
    return InputTransform(shape=(3, 4, 4), has_images=True, mixed=True).inputs(images, device)


def resized_batch(images, device):
    transform = InputTransform(shape=(3, *images.shape[1:3]), has_images=True, size=(4, 4))
    return transform.ready(transform.inputs(images, device))


@pytest.mark.parametrize("prepare", [prompted_inputs, cnn_inputs, mixed_inputs, resized_batch])
@pytest.mark.parametrize("side", [80, 400])
def test_large_images_are_shrunk_as_on_a_cpu(prepare, side, monkeypatch):
    images = np.random.default_rng(0).integers(0, 256, (5, side, side, 3), np.uint8)
    expected = prepare(images, CPU)
    monkeypatch.setattr(resizing, "_MAX_VALUES", 2 * images[0].size)
    with simulated_gpu():
        actual = prepare(images, GPU)
        assert actual.is_cuda
        assert torch.equal(actual.cpu(), expected)


@pytest.mark.parametrize(("mode", "factor"), [("bicubic", 47), ("bilinear", 93)])
def test_the_simulated_gpu_has_the_limit_of_resizing(mode, factor):
    def shrink(side):
        return F.interpolate(torch.ones(1, 1, side, side, device=GPU), 2, mode=mode, antialias=True)

    with simulated_gpu():
        shrink(2 * factor - 1)
        with pytest.raises(RuntimeError, match="Too much shared memory"):
            shrink(2 * factor + 4)


def test_inputs_are_cached_in_smaller_batches_if_memory_runs_out():
    samples = np.arange(300, dtype=np.float32)[:, None]
    split = Split((samples,), np.zeros(300, np.int64), np.zeros(300, np.int64), np.arange(300))

    def prepare(batch):
        if len(batch) > 20:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return torch.tensor(batch, device=GPU)

    with simulated_gpu():
        cache = ondemand.load_inputs(split, np.arange(300), prepare)
        np.testing.assert_array_equal(cache.cpu().numpy(), samples)


@pytest.mark.usefixtures("server")
def test_an_exclusive_gpu_is_shared_only_on_request():
    nodes = [capacity.Machine(32, 1)]
    automatic, stated, wide = make_plan(4), make_plan(4, gpus_per_worker=0.5), make_plan(1, 2)
    with simulated_gpu():
        assert plan_gpus(automatic, nodes, SMALL_MODEL).share == 0.25
    with simulated_gpu(exclusive=True):
        assert plan_gpus(automatic, nodes, SMALL_MODEL).share == 1
        assert plan_gpus(stated, nodes, SMALL_MODEL).share == 0.5
        remedies = r"EXCLUSIVE_PROCESS .* use workers=1, or set gpus_per_worker=0\.5"
        with pytest.raises(fs.ConfigError, match=remedies):
            plan_gpus(wide, nodes, SMALL_MODEL)
        with pytest.raises(fs.ConfigError, match=remedies):
            capacity.admit(wide.widest)


def test_an_occupied_gpu_gets_a_remedy(monkeypatch):
    def refuse(device):
        raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")

    monkeypatch.setattr(torch.cuda, "mem_get_info", refuse)
    with pytest.raises(RuntimeError, match="exclusive mode; set gpus_per_worker=1"):
        devices.configure_memory("cuda")

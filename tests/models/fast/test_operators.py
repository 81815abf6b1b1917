"""Replaced operators change results only by rounding, on each kind of processor."""

import itertools
import platform
import threading
from collections import Counter
from typing import ClassVar

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedscale as fs
from fedscale.engine.problems import load_problem
from fedscale.models import passes
from fedscale.models.builtin.architectures import resnet
from fedscale.models.fast import choice, direct, layers, operators, processor, products, winograd
from tests.algorithms.examples import Plain
from tests.models.full.test_direct import CLASSES, configure, convolutional, mlp
from tests.support import tabular, torch_names
from tests.support.tiny_run import finish, same

needs_onednn = pytest.mark.skipif(platform.machine() != "x86_64", reason="it needs oneDNN")
PROCESSORS = ["avx2", pytest.param("slow mkl", marks=needs_onednn)]
SHORT = {"data.clients": 2, "local.steps": 2}


def pretend(monkeypatch, kind):
    monkeypatch.setattr(processor, "has_avx2_only", lambda: kind == "avx2")
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: kind == "slow mkl")
    if kind == "slow mkl":
        monkeypatch.setattr(products, "cpu_has_bfloat16", lambda: True)
        if not products._keeps_float32():  # This processor has AMX, and would round.
            monkeypatch.setattr(products, "ONEDNN_PRECISION", "ieee")
            monkeypatch.setattr(products, "_keeps_float32", lambda: True)


def flag():
    return torch.backends.mkldnn.matmul.fp32_precision


@pytest.fixture(params=PROCESSORS)
def calls(request, monkeypatch):
    """Replace the operators of small layers too, and count the calls of the faster kernels."""
    pretend(monkeypatch, request.param)
    monkeypatch.setattr(choice, "MIN_SAVING_PER_LAYER", 0)
    monkeypatch.setattr(products, "MIN_SIDE", 4)
    monkeypatch.setattr(products, "MIN_MULTIPLICATIONS", 1)
    monkeypatch.setattr(winograd, "DIRECT_COST", 100)
    monkeypatch.setattr(winograd, "DIRECT_BACKWARD_COST", 100)
    monkeypatch.setattr(direct, "MIN_WEIGHTS_ALONE", 1)
    counts = Counter()

    def count(module, name):
        kernel = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *args: counts.update([name]) or kernel(*args))

    count(winograd, "forward")
    count(winograd, "backward")
    torch.manual_seed(0)
    return counts


def chosen_operators():
    calls = [
        choice.LayerCall(nn.Conv2d(8, 8, 3), (1, 8, 8, 8), 1),
        choice.LayerCall(nn.Linear(8, 8), (1, 8), 1),
    ]
    return choice.choose(calls, 8, bfloat16=False)


def known():
    first = nn.Conv2d(1, 8, 3, padding=1), nn.Tanh()
    second = nn.Conv2d(8, 8, 3, bias=False), nn.GroupNorm(2, 8), nn.Tanh()
    dense = nn.Flatten(), nn.Linear(288, 16), nn.Tanh(), nn.Linear(16, CLASSES)
    return nn.Sequential(*first, *second, *dense)


class Unknown(nn.Module):
    """It takes the plain path, and uses attention, checkpointing, `view` and a sparse matrix."""

    def __init__(self):
        super().__init__()
        self.images = known()[:5]
        layer = nn.TransformerEncoderLayer(8, 2, 16, 0.0, "gelu", batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 1)
        self.head = nn.Linear(8, CLASSES)

    def forward(self, x):
        tokens = checkpoint(self.images, x, use_reentrant=False).view(len(x), 8, -1).mT
        is_padding = (torch.arange(36) >= 30).expand(len(x), -1)
        features = self.encoder(tokens, src_key_padding_mask=is_padding).mean(1)
        return self.head(torch.mm(torch.eye(8).to_sparse(), features.T).T)


@needs_onednn
@pytest.mark.parametrize("shape", [(40, 33, 50), (300, 200, 8), (512, 512, 512), (3, 40, 33, 50)])
def test_products_of_any_strides_are_not_rounded(shape, monkeypatch):
    pretend(monkeypatch, "slow mkl")
    *batch, rows, inner, columns = shape

    def variants(*size):
        values = torch.randn(*batch, *size)
        with_gaps = values.repeat_interleave(2, -1)[..., ::2]
        return values, values.mT.contiguous().mT, with_gaps, values[..., :1].expand_as(values)

    for left, right in itertools.product(variants(rows, inner), variants(inner, columns)):
        with products.in_onednn:
            product = left @ right
        exact = left.double() @ right.double()
        assert ((product - exact).abs() < 2e-5 * (left.abs() @ right.abs())).all()


def test_a_processor_that_rounds_keeps_mkl(monkeypatch):
    matmul = torch.Tensor.__matmul__
    monkeypatch.setattr(torch.Tensor, "__matmul__", lambda a, b: matmul(a.bfloat16().float(), b))
    monkeypatch.setattr(products, "_keeps_float32", products._keeps_float32.__wrapped__)
    monkeypatch.setattr(products, "cpu_has_bfloat16", lambda: True)
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: True)
    assert not products.can_use_onednn()


def test_the_flag_lasts_until_the_last_thread_has_left():
    before, has_entered, may_leave = flag(), threading.Event(), threading.Event()

    def stay():
        with products.in_onednn:
            has_entered.set()
            may_leave.wait()

    other = threading.Thread(target=stay)
    with products.in_onednn:
        other.start()
        has_entered.wait()
    in_between = flag()
    may_leave.set()
    other.join()
    assert (in_between, flag()) == ("bf16", before)


def products_with_options():
    # PyTorch does not give products up to 16 × 16 × 16 to oneDNN.
    total, left, right = (torch.arange(576.0).add(shift).sin().view(24, 24) for shift in range(3))
    results = []
    for options in {}, {"alpha": -0.3}, {"beta": 0.5}, {"beta": 0, "alpha": 2}:
        results += [
            torch.addmm(total[0], left, right, **options),
            torch.baddbmm(total[None], left[None], right[None], **options),
            total.clone().addmm_(left, right, **options),
            total.clone()[None].baddbmm_(left[None], right[None], **options),
        ]
    return [*results, left.double() @ right.double(), left.long() @ right.long()]


def convolutions_with_options():
    images = torch.arange(2304.0).sin().view(4, 16, 6, 6).requires_grad_()
    weight = torch.arange(2304.0).cos().view(16, 16, 3, 3).div(12).requires_grad_()
    bias = torch.ones(16, requires_grad=True)
    channels_last = torch.channels_last
    outputs = [
        F.conv2d(images, weight, bias),
        F.conv2d(images, weight, padding=(2, 1)),
        F.conv2d(images.contiguous(memory_format=channels_last), weight),
        F.conv2d(images, weight.contiguous(memory_format=channels_last)),
        F.conv2d(images, weight.detach()),
        F.conv2d(images[0], weight, padding="same"),
        F.conv2d(images, weight, stride=2),
        F.conv2d(images, weight, dilation=2),
        F.conv2d(images, weight[:, :8], groups=2),
        F.conv_transpose2d(images, weight),
    ]
    loss = sum(output.square().mean() for output in outputs)
    grads = torch.autograd.grad(loss, [images, weight, bias], create_graph=True)
    second = torch.autograd.grad(grads[0].square().sum(), weight)
    return outputs, [grad.contiguous() for grad in (*grads, *second)]


def test_operators_keep_their_options_dtypes_and_strides(calls):
    with operators.replacing(chosen_operators()):
        results = products_with_options(), convolutions_with_options()
    assert calls
    expected = products_with_options(), convolutions_with_options()
    torch.testing.assert_close(results, expected, check_stride=True)


def test_a_backward_pass_under_autocast_keeps_float32(calls):
    images, weight = torch.randn(4, 16, 6, 6), torch.randn(16, 16, 3, 3)
    loss = F.conv2d(images.requires_grad_(), weight.requires_grad_()).square().mean()
    expected = torch.autograd.grad(loss, [images, weight], retain_graph=True)
    with operators.replacing(chosen_operators()), torch.autocast("cpu", torch.bfloat16):
        torch.testing.assert_close(torch.autograd.grad(loss, [images, weight]), expected)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("is_padded", [False, True])
@torch.no_grad()
def test_pytorchs_fused_encoder_evaluates_under_autocast(is_padded, calls):
    layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
    encoder, tokens = nn.TransformerEncoder(layer, 2).eval(), torch.randn(3, 6, 8).bfloat16()
    mask = (torch.arange(6) >= 4).expand(3, -1) if is_padded else None
    expected = encoder(tokens.float(), src_key_padding_mask=mask)
    with operators.replacing(chosen_operators()), torch.autocast("cpu", torch.bfloat16):
        result = encoder(tokens, src_key_padding_mask=mask)
    torch.testing.assert_close(result.float(), expected, rtol=0.02, atol=0.02)


@pytest.mark.parametrize("kernel", [3, 7])
def test_a_black_background_gives_a_zero_bias_no_gradient(kernel, calls):
    layer, images = nn.Conv2d(32, 32, kernel, padding=kernel // 2), torch.zeros(16, 32, 8, 8)
    nn.init.zeros_(layer.bias)
    images[..., :2, :2] = 1
    expected = torch.autograd.grad(layer(images).relu().sum(), layer.bias)
    layers.accelerate(layer)
    with operators.replacing(chosen_operators()):
        assert torch.equal(*torch.autograd.grad(layer(images).relu().sum(), layer.bias), *expected)


class Images(nn.Module):
    """It applies `function` to a convolution's output."""

    def __init__(self, function):
        super().__init__()
        self.first, self.function = nn.Conv2d(1, 8, 3), function
        self.head = nn.Linear(288, CLASSES)

    def forward(self, x):
        return self.head(self.function(self.first(x)).flatten(1))


def through_view(x):
    F.relu(x.view(x.size(0), -1), inplace=True)
    return x


def behind_view(x):
    flat = x.flatten(1)
    x *= 2
    return flat


def through_contiguous(x):
    x.contiguous().relu_()
    return x


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (through_view, "an in-place operation on a view"),
        (behind_view, "an in-place operation on a view"),
        (through_contiguous, "an in-place operation on a view"),
        (lambda x: x.flatten(1).relu_(), ""),
        (lambda x: F.max_pool3d(x, 1), "max_pool3d"),
        (nn.AvgPool3d(1), "AvgPool3d"),
    ],
)
def test_a_model_that_depends_on_the_memory_layout_takes_the_plain_path(function, reason):
    config = configure(lambda: Images(function))
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert reason in learner.plain_reason and bool(learner.plain_reason) == bool(reason)


def test_errors_are_pytorchs_and_end_the_replacement(calls):
    expectation = pytest.raises(RuntimeError, match="cannot be multiplied")
    with expectation, operators.replacing(chosen_operators()):
        torch.ones(8, 8) @ torch.ones(9, 8)
    products_with_options(), convolutions_with_options()
    assert not calls and not operators.active()


def test_pytorchs_kernels_remain_if_operators_cannot_be_intercepted(calls):
    with torch_names.hidden("TorchDispatchMode"), operators.replacing(chosen_operators()):
        products_with_options(), convolutions_with_options()
    assert not calls


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize(
    ("make", "settings"),
    [
        (known, {"optimizer.momentum": 0.9}),
        (Unknown, {}),
        (known, {"algorithm": Plain()}),
        (known, {"backbone.train": "head"}),
        pytest.param(known, {"local.name": "scaffold"}, marks=pytest.mark.slow),
        pytest.param(known, {"backbone.train": "lora"}, marks=pytest.mark.slow),
        pytest.param(known, {"privacy.name": "dp_sgd", "privacy.noise": 0}, marks=pytest.mark.slow),
        pytest.param(known, {"devices.name": "uniform"}, marks=pytest.mark.slow),
        pytest.param(
            known, {"devices.name": "uniform", "algorithm": Plain()}, marks=pytest.mark.slow
        ),
    ],
)
def test_runs_equal_those_with_pytorchs_own_kernels(make, settings, calls):
    settings = settings | SHORT
    expected = fs.run(configure(make, fast_paths=False, **settings))
    assert not calls
    result = fs.run(configure(make, **settings))
    assert calls and not operators.active()
    assert torch.get_float32_matmul_precision() == "highest"
    tabular.assert_close(result.payload, expected.payload, 1e-5)
    for column in {"loss", "train_loss", "sim_seconds"} & {*expected.rounds}:
        values = (run.rounds[column].to_numpy(float, na_value=0) for run in (result, expected))
        np.testing.assert_allclose(*values, rtol=1e-5)


class Recurrent(nn.Module):
    """It records the flag in each forward pass. Its constructor changes the precision."""

    flags: ClassVar = set()

    def __init__(self):
        super().__init__()
        torch.set_float32_matmul_precision("high")
        self.gru, self.head = nn.GRU(8, 32, batch_first=True), nn.Linear(32, CLASSES)

    def forward(self, x):
        self.flags.add(flag())
        return self.head(self.gru(x[:, 0])[0][:, -1])


class ReadsThePrecision(Plain):
    def client_update(self, client, message):
        assert operators.active().onednn
        assert (flag(), torch.get_float32_matmul_precision()) == ("ieee", "highest")
        return super().client_update(client, message)


@pytest.mark.parametrize("calls", PROCESSORS[1:], indirect=True)
def test_the_flag_is_hidden_from_hooks_and_does_not_outlast_a_run(calls):
    expected = fs.run(configure(Recurrent, fast_paths=False, **SHORT))
    before = flag()
    Recurrent.flags.clear()
    tabular.assert_close(fs.run(configure(Recurrent, **SHORT)).payload, expected.payload, 1e-5)
    assert products.ONEDNN_PRECISION in Recurrent.flags
    fs.run(configure(Recurrent, algorithm=ReadsThePrecision(), **SHORT))
    assert (flag(), torch.get_float32_matmul_precision()) == (before, "highest")


def test_a_run_resumes_exactly_with_any_number_of_threads(calls, tmp_path):
    config = configure(known, eval_every=1, **SHORT)
    whole = finish(tabular.start(config)).payload()
    single_threaded = calls.total()
    tabular.start(config, tmp_path).advance()
    assert same(finish(tabular.start(config, tmp_path, resume=True)).payload(), whole)
    calls.clear()
    assert same(finish(tabular.start(config.replace({"cpus_per_worker": 2}))).payload(), whole)
    assert calls.total() == single_threaded


def test_the_threads_of_the_pool_use_the_callers_operators(calls):
    passes.use_threads(2)
    with operators.replacing(chosen_operators()):
        used = [*passes.parallel_map(lambda _: operators.active(), range(4), torch.device("cpu"))]
    assert used == [chosen_operators()] * 4


@pytest.mark.parametrize(
    ("kind", "blocks", "width", "is_replaced"),
    [
        ("avx2", (1, 1), 64, True),
        ("avx2", (1, 1), 16, False),
        ("slow mkl", (1, 1), 16, False),
        ("slow mkl", (1, 1), 256, True),
        ("other", (1, 1), 64, False),
    ],
)
def test_only_a_model_that_gains_is_intercepted(kind, blocks, width, is_replaced, monkeypatch):
    pretend(monkeypatch, kind)

    def make():
        return resnet((1, 8, 8), CLASSES, blocks, width, "group")

    config = configure(make)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert bool(learner._faster_operators(512).kernels) is is_replaced
    assert not learner._faster_operators(1).kernels


@pytest.mark.parametrize(
    ("layer", "shape", "options", "expected"),
    [
        (nn.Linear(784, 200), (1, 200), {}, "nothing"),
        (nn.Linear(1024, 1024), (1, 1024), {}, "flag"),
        (nn.Linear(1024, 1024), (1, 1024), {"has_attention": True}, "operators"),
        (nn.Linear(1024, 1024), (1, 1024), {"in_hook": True}, "operators"),
        (nn.Linear(1024, 384), (1, 384), {"has_attention": True}, "nothing"),
        (nn.GRU(256, 256, batch_first=True), (1, 20, 256), {}, "flag"),
        (nn.GRU(256, 256), (20, 1, 256), {"in_hook": True}, "nothing"),
        (nn.Conv2d(32, 64, 5, padding=2), (1, 64, 14, 14), {}, "flag"),
        (nn.Conv2d(512, 512, 3, stride=2, padding=1), (1, 512, 1, 1), {}, "flag"),
        (nn.Conv2d(6, 16, 5), (1, 16, 10, 10), {}, "nothing"),
        (nn.Linear(1024, 1024), (1, 1024), {"bfloat16": True}, "nothing"),
        (nn.Linear(8, 8), (1, 8), {"bfloat16": True, "has_attention": True}, "operators"),
    ],
)
def test_the_choice_where_mkl_is_slow(layer, shape, options, expected, monkeypatch):
    pretend(monkeypatch, "slow mkl")
    monkeypatch.setattr(choice, "cpu_has_bfloat16", lambda: True)
    calls = [choice.LayerCall(layer, shape, 1)]
    chosen = choice.choose(calls, 32, **{"bfloat16": False} | options)
    assert ("operators" if chosen.kernels else "flag" if chosen else "nothing") == expected


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize(("make", "expected"), [(Unknown, True), (known, False)])
def test_attention_is_detected(make, expected):
    config = configure(make)
    learner = config.backbone.learner(config, load_problem(config), "float32", "cpu")
    assert learner.network._has_attention is expected


@pytest.mark.parametrize(
    ("vectors", "is_amd", "expected"),
    [("AVX512", True, True), ("AVX512", False, False), ("AVX2", True, False)],
)
def test_mkl_is_slow_only_on_amd_with_avx512(vectors, is_amd, expected, monkeypatch):
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: vectors)
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: True)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"sse4a": is_amd}, raising=False)
    assert processor.has_slow_mkl.__wrapped__() is expected


def test_emulated_bfloat16_rounds_like_pytorchs_kernels(monkeypatch):
    monkeypatch.setattr(choice, "cpu_has_bfloat16", lambda: False)
    torch.manual_seed(0)
    left, right, images = torch.randn(20, 64), torch.randn(64, 30), torch.randn(2, 8, 6, 6)

    def results():
        with torch.autocast("cpu", torch.bfloat16):
            return left @ right, F.conv2d(images, images[:, :, :3, :3])

    with operators.replacing(choice.choose([], 1, bfloat16=True)):
        emulated = results()
    torch.testing.assert_close(emulated, results(), rtol=2**-7, atol=2**-10)
    assert (emulated[0] == results()[0]).float().mean() > 0.95


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize(
    ("make", "alone", "path"),
    [
        (mlp, 2**19, "batched linear layers"),
        (convolutional, 1, "faster CPU kernels"),
        (convolutional, 2**19, "grouped convolutions"),
    ],
)
def test_bfloat16_keeps_the_fast_paths(make, alone, path, native, monkeypatch):
    monkeypatch.setattr(choice, "cpu_has_bfloat16", lambda: native)
    monkeypatch.setattr(direct, "MIN_WEIGHTS_ALONE", alone)
    settings = {"data.clients": 2, "data.partition": "iid", "local.batch_size": 40, "rounds": 1}
    config = configure(make, precision="bfloat16", **settings)
    learner = config.backbone.learner(config, load_problem(config), "bfloat16", "cpu")
    assert path in learner._describe_path()
    start = learner.initial([0], init="shared")["head.weight"][0].numpy()
    fast, plain, exact = (
        fs.run(config.replace(changes)).payload["head.weight"][0] - start
        for changes in ({}, {"fast_paths": False}, {"precision": "float32"})
    )
    size = np.linalg.norm(exact)
    assert np.linalg.norm(fast - plain) < 0.03 * size
    assert 1e-4 * size < np.linalg.norm(fast - exact) < 0.05 * size

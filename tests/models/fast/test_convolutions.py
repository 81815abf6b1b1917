"""The faster convolutions and pooling layers, compared with PyTorch's in float64."""

import copy
import itertools

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from fedscale.models.fast import convolutions, layers, onednn, processor, winograd
from fedscale.models.fast.kernels import Kernels
from fedscale.models.fast.layouts import layout_of

LAYOUTS = torch.contiguous_format, torch.channels_last


@pytest.fixture(autouse=True)
def every_method_is_available(monkeypatch):
    monkeypatch.setattr(processor, "has_slow_mkl", lambda: False)
    monkeypatch.setattr(processor, "has_avx2_only", lambda: True)
    torch.manual_seed(0)


def error(value, exact):
    return float((value.detach() - exact.detach()).norm() / exact.detach().norm())


def output_and_gradients(model, images):
    images = images.detach().requires_grad_()
    output = model(images)
    direction = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).to(output)
    return output, *torch.autograd.grad(output, [images, *model.parameters()], direction)


def accelerated(model):
    fast = copy.deepcopy(model)
    layers.accelerate(fast)
    return fast


@pytest.mark.parametrize("tile", winograd.POINTS)
@pytest.mark.parametrize("seed", range(30))
def test_winograd_convolution_and_its_gradients(seed, tile, monkeypatch):
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(winograd, "TILES_PER_BLOCK", int(rng.choice([1, 5, 256])))
    batch, inputs, outputs = rng.integers(1, 6, 3).tolist()
    padding = rng.integers(0, 4, 2).tolist()
    size = [max(1, 3 - 2 * pixels) + int(rng.integers(0, 12)) for pixels in padding]
    images = torch.randn(batch, inputs, *size).contiguous(memory_format=LAYOUTS[seed % 2])
    weight = torch.randn(outputs, inputs, 3, 3)
    operands = images.double().requires_grad_(), weight.double().requires_grad_()
    exact = F.conv2d(*operands, padding=padding)
    grad = torch.randn(exact.shape)
    expected = exact, *torch.autograd.grad(exact, operands, grad.double())
    results = (
        winograd.forward(images, weight, padding, tile),
        *winograd.backward(grad, images, weight, padding, tile),
    )
    for result, reference in zip(results, expected, strict=True):
        assert result.shape == reference.shape
        assert error(result, reference) < 3e-6


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(("kernel", "stride", "size"), [(3, 2, 8), (5, 1, 8), (5, 2, 3), (7, 1, 3)])
def test_a_depthwise_layer_trains_in_float32_under_autocast(kernel, stride, size, layout):
    layer = nn.Conv2d(24, 24, kernel, stride, kernel // 2, groups=24)
    images = torch.randn(4, 24, size, size).contiguous(memory_format=layout)
    with torch.autocast("cpu", torch.bfloat16):
        output, *grads = output_and_gradients(accelerated(layer), images)
        rounded, *rounded_grads = output_and_gradients(layer, images)
    assert (output.dtype, output.stride()) == (rounded.dtype, rounded.stride())
    assert error(output, layer(images)) < error(rounded, layer(images))
    assert max(map(error, grads, rounded_grads)) < 0.01


def test_winograd_keeps_the_precision_of_float32():
    images, weight = torch.randn(2, 256, 8, 8).relu(), torch.randn(64, 256, 3, 3)
    exact = F.conv2d(images.double(), weight.double(), padding=1)
    assert error(winograd.forward(images, weight, (1, 1), 4), exact) < 1.5e-6


@pytest.mark.parametrize(
    ("output_shape", "channels", "tile"),
    [
        ((32, 64, 32, 32), 64, 4),
        ((32, 512, 4, 4), 512, 2),
        ((32, 16, 32, 32), 16, None),
        ((1, 512, 4, 4), 512, None),
    ],
)
def test_winograd_is_chosen_only_for_wide_layers_with_enough_pixels(output_shape, channels, tile):
    plan = winograd.plan(output_shape, channels, torch.channels_last, backward=False)
    assert (plan.tile if plan.saving > 0 else None) == tile


CASES = {
    "large kernel": ("fourier", (16, 32, 8, 8), (32, 32, 7), {"padding": 3}),
    "few pixels": ("patches", (3, 4, 2, 3), (4, 64, 3), {"padding": 1}),
    "uneven": ("patches", (2, 4, 7, 5), (4, 64, (3, 2)), {"stride": (3, 2), "dilation": (2, 1)}),
    "pointwise": ("patches", (3, 20, 2, 2), (20, 64, 1), {"bias": False}),
    "strided pointwise": ("patches", (3, 20, 4, 4), (20, 64, 1), {"stride": 2}),
    "one pixel": ("depthwise", (3, 8, 1, 1), (8, 8, 3), {"padding": 1, "groups": 8}),
    "cropped": ("depthwise", (3, 8, 2, 5), (8, 16, 7), {"padding": 3, "groups": 8, "stride": 2}),
    "much padding": ("depthwise", (3, 8, 2, 2), (8, 8, 3), {"padding": 3, "groups": 8}),
    "even kernel": ("depthwise", (3, 8, 2, 3), (8, 8, 6), {"padding": 2, "groups": 8}),
    "one channel": (None, (8, 1, 9, 9), (1, 8, 3), {}),
    "single weights": (None, (8, 1, 9, 9), (1, 3, 1), {}),
    "groups": (None, (1, 8, 2, 2), (8, 64, 3), {"padding": 1, "groups": 2}),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("case", CASES)
def test_a_layer_keeps_its_values_gradients_and_layout(case, layout):
    method, shape, sizes, options = CASES[case]
    layer = nn.Conv2d(*sizes, **options)
    arguments = convolutions.Options(layer.stride, layer.padding, layer.dilation, layer.groups)
    images = torch.randn(shape).clone(memory_format=layout)
    shapes = images.shape, layer.weight.shape
    assert convolutions._choose_method(*shapes, arguments, True, False) == method
    expected = output_and_gradients(copy.deepcopy(layer).double(), images.double())
    results = output_and_gradients(accelerated(layer), images)
    with Kernels({}):
        results += output_and_gradients(layer, images)
    for result, reference in zip(results, 2 * expected, strict=True):
        assert error(result, reference) < 1e-6
    for kind in LAYOUTS:
        is_of_kind = layer(images).is_contiguous(memory_format=kind)
        assert results[0].is_contiguous(memory_format=kind) == is_of_kind
    if layout == torch.contiguous_format:
        assert all(grad.is_contiguous() for grad in results[1 : len(expected)])


@pytest.mark.parametrize(
    "options", [{"padding": "same"}, {"padding": 1, "padding_mode": "reflect"}]
)
def test_other_kinds_of_padding_are_left_to_pytorch(options):
    layer, images = nn.Conv2d(4, 64, 3, **options), torch.randn(1, 4, 3, 3)
    assert torch.equal(accelerated(layer)(images), layer(images))


@pytest.mark.parametrize("shape", [(1, 5, 3, 3), (1, 4, 1, 1)])
def test_pytorch_reports_wrong_shapes(shape):
    with pytest.raises(RuntimeError, match=r"to have 4 channels|Kernel size can't be greater"):
        accelerated(nn.Conv2d(4, 64, 3))(torch.randn(shape))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("options", [(2,), (3, 2, 1), (2, 2, 0, 1, False, True)])
def test_pooling_keeps_its_values_gradients_and_layout(options, layout):
    layer = nn.MaxPool2d(*options)
    images = torch.randn(2, 3, 6, 8).relu().clone(memory_format=layout)  # Zeros make ties.
    results = *output_and_gradients(accelerated(layer), images), accelerated(layer)(images)
    expected = *output_and_gradients(layer, images), layer(images)
    torch.testing.assert_close(results, expected, rtol=0, atol=0, check_stride=True)


def small_network():
    first = nn.Conv2d(1, 8, 3), nn.MaxPool2d(2), nn.Tanh()
    return nn.Sequential(*first, nn.Conv2d(8, 8, 5, padding=2, groups=8), nn.Conv2d(8, 64, 3))


def penalty(model, images):
    (grad,) = torch.autograd.grad(model(images).square().sum(), images, create_graph=True)
    return grad.square().sum()


USES = {
    "checkpoint": lambda model, x: checkpoint(model, x, use_reentrant=False).sum(),
    "second derivative": penalty,
    "vmap": lambda model, x: torch.func.vmap(model)(x[:, None]).sum(),
    "one image": lambda model, x: model(x[0]).sum(),
    "float64": lambda model, x: model.double()(x.double()).sum(),
}


@pytest.mark.parametrize("use", USES)
def test_an_accelerated_model_can_be_used_like_any_other(use):
    model, images = small_network(), torch.randn(3, 1, 8, 8, requires_grad=True)
    gradients = [
        torch.autograd.grad(USES[use](network, images), [*network.parameters()])
        for network in (accelerated(model), model)
    ]
    torch.testing.assert_close(*gradients)


def count_flops(model, images):
    with FlopCounterMode(display=False) as counter:
        model(images)
    return torch.tensor(counter.get_total_flops())


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        count_flops,
        lambda model, x: torch.compile(model, backend="eager", fullgraph=True)(x),
    ],
    ids=["count", "compile"],
)
def test_compilers_and_counters_see_pytorchs_own_operators(use):
    torch.compiler.reset()  # The compiler skips code on which it has given up in another test.
    model = nn.Sequential(nn.Conv2d(32, 32, 7, padding=3), nn.MaxPool2d(2))
    images = torch.randn(16, 32, 8, 8)
    assert torch.equal(use(accelerated(model), images), use(model, images))


def test_a_deep_copy_uses_its_own_weights():
    original = accelerated(small_network())
    copied = copy.deepcopy(original)
    for parameter in copied.parameters():
        nn.init.zeros_(parameter)
    images = torch.randn(3, 1, 8, 8)
    assert original(images).any() and not copied(images).any()
    assert not layers.has_own_forward(copied[1])


def test_a_shallow_copy_with_other_parameters_uses_them():
    """Libraries for meta-learning copy a layer this way."""
    layer = copy.copy(accelerated(nn.Conv2d(4, 64, 3)))
    layer._parameters = {name: 0 * value for name, value in layer._parameters.items()}
    assert not layer(torch.randn(1, 4, 3, 3)).any()


def test_a_trial_on_few_samples_notices_a_layer_with_the_faulty_kernel():
    layer = accelerated(nn.Conv2d(4, 64, 1, stride=2))
    with onednn.RejectFaultyKernel(), pytest.raises(RuntimeError, match="channels-first"):
        layer(torch.randn(1, 4, 2, 2))


@pytest.mark.parametrize("kind", [nn.Conv2d, nn.ConvTranspose2d])
def test_narrow_strided_layers_get_the_default_layout(kind):
    layer, images = kind(4, 4, 1, stride=2), torch.randn(20, 4, 8, 8)
    with Kernels({}):
        results = output_and_gradients(layer, images.clone(memory_format=torch.channels_last))
    torch.testing.assert_close(results, output_and_gradients(layer, images), rtol=0, atol=0)


@pytest.mark.parametrize("order", [*itertools.permutations(range(4))])
def test_the_layout_of_permuted_images_is_that_of_pytorchs_result(order):
    images, weight = torch.randn(4, 4, 4, 4).permute(order), torch.randn(4, 4, 3, 3)
    assert F.conv2d(images, weight).is_contiguous(memory_format=layout_of(images, weight))

"""Attention in blocks, compared with PyTorch's kernels in float64."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from fedscale.models.fast import attention, operators

FUSED = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
FUSED_BACKWARD = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward


def random_case(seed, monkeypatch):
    """Return a query, a key, a value and options, in several layouts and with small blocks."""
    rng = np.random.default_rng(seed)
    torch.manual_seed(seed)
    monkeypatch.setattr(attention, "SCORES_PER_BLOCK", int(rng.choice([1, 60, 300, 2**18])))
    monkeypatch.setattr(attention, "MIN_ROWS_PER_BLOCK", int(rng.choice([1, 3])))
    samples, key_heads, repeats = rng.integers(1, 4, 3).tolist()
    length, keys, features = rng.integers(1, 12, 3).tolist()
    heads = key_heads * repeats

    def tensor(heads, tokens):
        values = 2 * torch.randn(samples, tokens, heads, features).transpose(1, 2)
        return values.contiguous() if rng.random() < 0.5 else values

    options = {"scale": [None, 0.3][seed % 2]}
    if seed % 3 == 1:
        options["is_causal"] = True
    if seed % 3 == 2:
        shapes = (length, keys), (samples, 1, 1, keys), (samples, heads, length, keys)
        shape = shapes[rng.integers(3)]
        options["attn_mask"] = torch.randn(shape).masked_fill(torch.rand(shape) < 0.6, -torch.inf)
    return (tensor(heads, length), tensor(key_heads, keys), tensor(key_heads, keys)), options


def output_and_gradients(inputs, options, dtype):
    inputs = [tensor.detach().to(dtype).requires_grad_() for tensor in inputs]
    options = {k: v.to(dtype) if torch.is_tensor(v) else v for k, v in options.items()}
    output = F.scaled_dot_product_attention(*inputs, **options, enable_gqa=True)
    direction = torch.arange(output.numel()).sin().bfloat16().view(output.shape).to(dtype)
    return output, *torch.autograd.grad(output, inputs, direction)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 0.02)])
@pytest.mark.parametrize("seed", range(45))
def test_attention_and_its_gradients(seed, dtype, tolerance, monkeypatch):
    inputs, options = random_case(seed, monkeypatch)
    inputs = [tensor.to(dtype) for tensor in inputs]
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        exact = output_and_gradients(inputs, options, torch.float64)
    built = []
    original = attention._Attention
    monkeypatch.setattr(
        attention, "_Attention", lambda *a, **k: built.append(1) or original(*a, **k)
    )
    with operators.replacing(operators.Replacements(operators._ATTENTION)):
        results = output_and_gradients(inputs, options, dtype)
    assert len(built) == 2
    for result, reference in zip(results, exact, strict=True):
        assert result.dtype == dtype
        assert (result - reference).abs().max() <= tolerance * max(3, reference.abs().max())


@pytest.mark.parametrize("seed", range(30))
def test_either_pass_may_run_in_pytorchs_kernel(seed, monkeypatch):
    inputs, options = random_case(seed, monkeypatch)
    arguments = 0.0, options.pop("is_causal", False)
    results = attention.forward(*inputs, *arguments, **options)
    expected = FUSED(*inputs, *arguments, **options)
    grad = torch.randn_like(expected[0])
    results += attention.backward(grad, *inputs, *expected, *arguments, **options)
    expected += FUSED_BACKWARD(grad, *inputs, *results[:2], *arguments, **options)
    torch.testing.assert_close(results, expected, rtol=1e-4, atol=1e-4, check_stride=True)


def test_a_block_of_a_long_sequence_has_few_scores():
    tokens = torch.zeros(2, 3, 4096, 4)
    problem = attention._Attention(tokens, tokens, tokens, None, None, is_causal=False)
    assert problem.scores(next(problem.blocks())).shape == (1, 1, 128, 4096)

"""PyTorch's private names stand in one module, and the loss of one gives no wrong result."""

import ast
import re
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import fedscale as fs
from fedscale.core import torch_internals
from fedscale.engine.errors import ClientFailedError
from tests.algorithms.examples import Plain
from tests.support import tabular, tiny_run, torch_names

pytestmark = pytest.mark.usefixtures("small_transformers")


def perceptron(shape, num_classes):
    return nn.Sequential(nn.Linear(shape[0], 512), nn.ReLU(), nn.Linear(512, num_classes))


def normalized(shape, num_classes):
    return nn.Sequential(nn.Linear(shape[0], 8), nn.BatchNorm1d(8), nn.Linear(8, num_classes))


def layer_normalized(shape, num_classes):
    """It is large enough for ghost clipping."""
    hidden = nn.Linear(shape[0], 512), nn.ReLU(inplace=True), nn.Linear(512, 512), nn.LayerNorm(512)
    return nn.Sequential(*hidden, nn.Linear(512, num_classes))


def hooked(shape, num_classes):
    """The fast paths would not call this hook."""
    model = perceptron(shape, num_classes)
    model[0].register_forward_hook(lambda layer, inputs, output: 2 * output)
    return model


def depthwise(shape, num_classes):
    """Its hook selects the plain path, and its kernel is larger than the image."""
    images = nn.Linear(shape[0], 16), nn.Unflatten(1, (4, 2, 2))
    convolution = nn.Conv2d(4, 4, 3, padding=1, groups=4)
    convolution.register_forward_hook(lambda layer, inputs, output: 2 * output)
    return nn.Sequential(*images, convolution, nn.Flatten(), nn.Linear(16, num_classes))


def convolutional(shape, num_classes):
    images = nn.Linear(shape[0], 16), nn.Unflatten(1, (1, 4, 4))
    features = nn.Conv2d(1, 4, 3), nn.MaxPool2d(2), nn.Flatten()
    return nn.Sequential(*images, *features, nn.Linear(4, num_classes))


def spectral(shape, num_classes):
    return nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(shape[0], num_classes)))


def compiled(shape, num_classes):
    first, activation, last = perceptron(shape, num_classes)
    last.compile(backend="eager")
    return nn.Sequential(first, torch.compile(activation, backend="eager"), last)


class Unusual(nn.Module):
    """It has two inputs, attention, a frozen parameter and a cache that changes its size."""

    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(tabular.FEATURES, 1, batch_first=True)
        self.scale = nn.Parameter(torch.ones(1), requires_grad=False)
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self.head = nn.Linear(tabular.FEATURES, tabular.CLASSES)

    def forward(self, first, second):
        if self.training and len(first) == 7:
            self.cache = torch.zeros(len(first))
        tokens = torch.stack([first, second], dim=1)
        return self.head(self.scale * self.attention(tokens, tokens, tokens)[0].mean(1))


class NewModels(fs.Algorithm):
    def client_update(self, client, message):
        teacher = client.new_model()
        optimizer = torch.optim.SGD(client.model.parameters(), lr=client.lr)
        for x, _ in client.loader():
            optimizer.zero_grad()
            nn.functional.mse_loss(client.model(*x), teacher(*x).detach()).backward()
            optimizer.step()
        return {"model": client.model.state_dict()}


def small(method="fedavg", backbone=perceptron, **keys):
    keys = {"rounds": 2, "local.batch_size": 4, "regime.participation": 1} | keys
    return tabular.config(method, clients=2, backbone=backbone, **keys)


def unusual(**keys):
    torch.manual_seed(0)
    data = tuple(((x, -x), y) for x, y in tabular.dataset(20))
    return small(backbone=Unusual(), data=data, **keys)


def prompted(**keys):
    keys = {"rounds": 1, "data.clients": 4, "cpus_per_worker": 1} | keys
    return tiny_run.config("dpsgd_pt", **keys)


PRIVATE = {"privacy.name": "dp_sgd", "privacy.noise": 0, "privacy.clip": 0.5}
MOMENTUM = {"optimizer.momentum": 0.9, "optimizer.weight_decay": 0.01}
CLIPPED = {"optimizer.max_grad_norm": 0.1}
LIVE_NODES = {"graph.name": "complete", "regime.mix_after": "batch"}
EVA = {"backbone.name": "timm:eva02_tiny_patch14_224", "backbone.image_size": 28}
RUNS = {
    "perceptron": small,
    "normalized": lambda: small(backbone=normalized, **{"local.batch_size": 1000}),
    "hooked": lambda: small(backbone=hooked),
    "depthwise": lambda: small(backbone=depthwise),
    "grouped": lambda: small(backbone=convolutional),
    "compiled": lambda: small(backbone=compiled),
    "momentum": lambda: small(algorithm=Plain(), **MOMENTUM),
    "clipped": lambda: small(algorithm=Plain(), optimizer="adam", **CLIPPED),
    "gossip": lambda: small("dpsgd", algorithm=Plain(), **LIVE_NODES),
    "fedrep": lambda: small("fedrep"),
    "unusual": lambda: unusual(**{"local.batch_size": 7}),
    "new models": lambda: unusual(algorithm=NewModels()),
    "private": lambda: small(backbone=layer_normalized, **PRIVATE),
    "spectral": lambda: small(backbone=spectral, **PRIVATE),
    "simulated": lambda: small(devices="uniform"),
    "prompts": prompted,
    "general prompts": lambda: prompted(**EVA),
}

# Each name stands with a run that uses it.
REPLACEABLE = {
    "_BatchNorm": "normalized",
    "_C": "grouped",
    "_add_batch_dim": "grouped",
    "_base": "private",
    "_compiled_call_impl": "compiled",
    "_conv_forward": "depthwise",
    "_foreach_add": "momentum",
    "_foreach_add_": "momentum",
    "_foreach_copy_": "gossip",
    "_foreach_mul_": "momentum",
    "_forward_hooks": "hooked",
    "_functorch": "grouped",
    "_backward_pre_hooks": "fedrep",
    "_get_current_dispatch_mode": "depthwise",
    "_global_backward_hooks": "perceptron",
    "_global_backward_pre_hooks": "perceptron",
    "_global_forward_hooks": "fedrep",
    "_global_forward_pre_hooks": "perceptron",
    "_global_optimizer_post_hooks": "perceptron",
    "_global_optimizer_pre_hooks": "perceptron",
    "_linear_pointwise": "prompts",
    "_load_from_state_dict": "gossip",
    "_load_state_dict_post_hooks": "gossip",
    "_load_state_dict_pre_hooks": "gossip",
    "_log_softmax_backward_data": "perceptron",
    "_optimizer_step_post_hooks": "clipped",
    "_optimizer_step_pre_hooks": "clipped",
    "_orig_mod": "compiled",
    "_parameters": "gossip",
    "_reorder_linear_weight": "prompts",
    "_save_to_state_dict": "gossip",
    "_should_skip_dynamo": "simulated",
    "_softmax_backward_data": "prompts",
    "_state_dict_hooks": "gossip",
    "_unwrap_batched": "grouped",
    "current_level": "grouped",
}
INDISPENSABLE = {
    "TorchDispatchMode": "simulated",
    "_SpectralNorm": "spectral",
    "_backward_hooks": "perceptron",
    "_forward_pre_hooks": "spectral",
    "_modules": "general prompts",
    "_non_persistent_buffers_set": "unusual",
    "_post_accumulate_grad_hooks": "perceptron",
    "_python_dispatch": "simulated",
    "_pytree": "perceptron",
    "_reset_parameters": "new models",
    "_trilinear": "simulated",
    "_version": "unusual",
    "flop_registry": "simulated",
    "tree_flatten": "new models",
    "tree_leaves": "perceptron",
    "tree_map": "perceptron",
    "tree_map_only": "perceptron",
    "tree_unflatten": "new models",
}
# Later versions of PyTorch have a public function instead.
SLOW = {"compiled", "general prompts", "_should_skip_dynamo"}  # These import PyTorch's compiler.


def cases(runs_by_name):
    return [
        pytest.param(name, run, marks=[pytest.mark.slow] if SLOW & {name, run} else [])
        for name, run in runs_by_name.items()
    ]


def train(run):
    result = fs.run(RUNS[run]())
    weights = {name: rows for name, rows in result.payload.items() if rows.dtype == np.float32}
    return {**weights, "loss": result.rounds["loss"].to_numpy(float)}


usual_result = cache(train)


def test_every_name_is_tested():
    assert {*REPLACEABLE, *INDISPENSABLE, "_engine_run_backward"} == torch_names.NAMES


@pytest.mark.parametrize(("name", "run"), cases(REPLACEABLE))
def test_a_run_gives_the_same_result_without_a_replaceable_name(name, run):
    expected = usual_result(run)
    with torch_names.hidden(name):
        tabular.assert_close(train(run), expected, 1e-5)


@pytest.mark.parametrize(("name", "run"), cases(INDISPENSABLE))
def test_a_run_that_needs_a_missing_name_names_the_version(name, run):
    usual_result(run)  # The run has no other fault.
    version = re.escape(f"PyTorch {torch.__version__} lacks ")
    with torch_names.hidden(name), pytest.raises(Exception, match=version) as raised:
        train(run)
    assert isinstance(raised.value, fs.ConfigError | ClientFailedError)
    assert name in str(raised.value) and "\n" not in str(raised.value)


def test_a_run_whose_gradients_cannot_be_counted_warns_and_trains_the_same():
    expected = usual_result("momentum")
    warning = pytest.warns(RuntimeWarning, match=re.escape(f"PyTorch {torch.__version__} "))
    with torch_names.hidden("_engine_run_backward"), warning:
        tabular.assert_close(train("momentum"), expected)


def test_the_installed_pytorch_needs_no_fallback():
    layer = nn.Linear(1, 1)
    assert not torch_internals.describe_global_hooks()
    assert not torch_internals.may_have_hooks(layer)
    assert not torch_internals.may_customize_state_dict(layer)
    assert not torch_internals.may_be_view(layer.weight)
    assert torch_internals.can_wrap_backward()
    assert torch_internals.can_unwrap_vmap()


def foreign_names(tree):
    """Yield private imports and attributes of `torch`, and the known names on any object."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and torch_names.PRIVATE.match(node.attr):
            owner = ast.unparse(node.value)
            is_of_torch = owner.partition(".")[0] in ("torch", "nn", "F", "aten")
            if is_of_torch or (node.attr in torch_names.NAMES | {"_buffers"} and owner != "self"):
                yield node.attr
        elif isinstance(node, ast.Constant) and node.value in torch_names.NAMES:
            yield node.value
        elif isinstance(node, ast.Import | ast.ImportFrom):
            statement = ast.unparse(node)
            if re.match(r"(from|import) torch\b", statement):
                yield from torch_names.PRIVATE.findall(statement)


@pytest.mark.slow
def test_no_other_module_uses_a_private_name():
    """Ruff bans the names that a module imports, but cannot tell the type of an object."""
    home = Path(torch_internals.__file__)
    uses = [
        f"{path.relative_to(home.parent)}: {name}"
        for path in home.parent.rglob("*.py")
        if path != home
        for name in foreign_names(ast.parse(path.read_text()))
    ]
    assert uses == []

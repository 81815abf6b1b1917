"""Every kind of model must end with the weights that a plain PyTorch loop gives it.

The clients take full-batch steps, so the order of their samples does not matter.
"""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedscale as fs
from fedscale.models.fast.direct import MIN_WEIGHTS_TOGETHER
from tests.models.zoo import architectures, habits  # noqa: F401
from tests.models.zoo.registry import INPUTS, LABELS, MODELS, SIZES, TRAIN

ROUNDS, EPOCHS, LR = 2, 2, 0.1
OPTIMIZERS = {"sgd": {}, "momentum": {"momentum": 0.9, "weight_decay": 0.05}}
"""Plain SGD allows the fastest paths, and weight decay reveals parameters without a gradient."""
PATHS = {"default": {}, "algorithm": {"algorithm.name": "fedavg"}}


def factory(kind):
    """Return a seeded factory. It refers to one model only, because run IDs hash what it uses."""
    make = MODELS[kind][0]

    def build():
        torch.default_generator.manual_seed(0)
        return make()

    return build


def plain_fedavg(kind, options):
    """Return the global model after FedAvg in which each client builds a module of its own."""
    x, y = torch.tensor(INPUTS[MODELS[kind][1]][:TRAIN]), torch.tensor(LABELS[:TRAIN])
    server = factory(kind)()
    options = dict(options)
    max_grad_norm = options.pop("max_grad_norm", None)
    for _ in range(ROUNDS):
        total = dict.fromkeys(server.state_dict(), 0)
        for inputs, labels in zip(x.split(SIZES), y.split(SIZES), strict=True):
            model = factory(kind)().train()
            model.load_state_dict(server.state_dict())
            optimizer = torch.optim.SGD(model.parameters(), LR, **options)
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                getattr(model, "loss", F.cross_entropy)(model(inputs.clone()), labels).backward()
                if max_grad_norm:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
                optimizer.step()
            for name, value in model.state_dict().items():
                total[name] = total[name] + value.double() * len(labels) / TRAIN
        for name, value in server.state_dict().items():
            value.copy_(total[name] if value.is_floating_point() else total[name].round())
    return server.eval()


def run_fedavg(kind, settings):
    x = INPUTS[MODELS[kind][1]]
    clients = np.arange(len(SIZES)).repeat(SIZES)
    data = (x[:TRAIN], LABELS[:TRAIN], clients), (x[TRAIN:], LABELS[TRAIN:])
    common = {
        "data.partition": "natural",
        "data.scale": "none",
        "regime.participation": 1,
        "local.batch_size": max(SIZES),
        "local.epochs": EPOCHS,
        "local.lr": LR,
        "rounds": ROUNDS,
        "eval_every": ROUNDS,
        "cpus_per_worker": 1,
    }
    return fs.run(fs.preset("fedavg", backbone=factory(kind), data=data, **common | settings))


def assert_matches_the_loop(kind, settings, options):
    expected = plain_fedavg(kind, options)
    run = run_fedavg(kind, settings | {f"optimizer.{k}": v for k, v in options.items()})
    trained = fs.load_model(run).network
    torch.testing.assert_close(trained.state_dict(), expected.state_dict(), rtol=1e-4, atol=2e-5)
    x, y = torch.tensor(INPUTS[MODELS[kind][1]][TRAIN:]), torch.tensor(LABELS[TRAIN:])
    with torch.no_grad():
        logits = expected(x.clone())
        torch.testing.assert_close(trained(x.clone()), logits, rtol=1e-3, atol=1e-4)
    accuracy = (logits.argmax(1) == y).double().mean().item()
    assert run.rounds["accuracy_mean"].iloc[-1] == pytest.approx(accuracy)


ALSO_ON_EVERY_PATH = (
    "logistic_regression",
    "convolution_with_batch_norm",
    "tied_weights",
    "stacked_bidirectional_gru",
    "MaskedTransformer",
    "embedding_with_padding",
    "embedding_with_maximum_norm",
    "MixtureOfExperts",
    "LowRankAdapter",
)


def cases():
    """Yield each model with the paths and optimizers that may treat it in a special way."""
    for kind, (make, _) in MODELS.items():
        if kind == "sparse_embedding":
            continue
        yield kind, "default", "momentum"
        # From this size, plain SGD changes the weights during the backward pass.
        is_large = sum(each.numel() for each in make().parameters()) >= MIN_WEIGHTS_TOGETHER
        if is_large or kind in ALSO_ON_EVERY_PATH:
            yield kind, "default", "sgd"
        # An algorithm trains a copy of the module, which must keep its hooks and other state.
        if make.__module__ == habits.__name__ or kind in ALSO_ON_EVERY_PATH:
            yield kind, "algorithm", "momentum"


@pytest.mark.slow_except(
    "logistic_regression-*",
    "convolution_with_batch_norm-*",
    "embedding_with_padding-default-sgd",
    "wide_perceptron-default-momentum",
)
@pytest.mark.parametrize(("kind", "path", "optimizer"), [*cases()])
def test_model_trains_as_in_a_plain_loop(kind, path, optimizer):
    assert_matches_the_loop(kind, PATHS[path], OPTIMIZERS[optimizer])


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
def test_a_sparse_embedding_trains_as_in_a_plain_loop(path):
    """`torch.optim.SGD` itself cannot apply weight decay to a sparse gradient."""
    assert_matches_the_loop("sparse_embedding", PATHS[path], OPTIMIZERS["sgd"])


@pytest.mark.slow_except("wide_perceptron-momentum")
@pytest.mark.parametrize("option", ["momentum", "weight_decay", "max_grad_norm"])
@pytest.mark.parametrize("kind", ["wide_perceptron", "pooling"])
def test_no_shortcut_for_plain_sgd_drops_an_option_of_the_optimizer(kind, option):
    assert_matches_the_loop(kind, PATHS["default"], {option: 0.1})


def test_there_are_at_least_eighty_kinds_of_model():
    assert len(MODELS) >= 80

"""The models of the standard benchmarks have their published sizes and structure."""

import pytest
import torch
import torchvision

import fedscale as fs
from fedscale.models.builtin.lstm import LSTM, _LeafLSTM

GREY, COLOUR = (1, 28, 28), (3, 32, 32)


def build(name, shape, classes, **settings):
    overrides = {f"backbone.{key}": value for key, value in {"name": name, **settings}.items()}
    return fs.preset("fedavg", overrides=overrides).backbone.build(shape, classes, {})


@pytest.mark.slow_except("2nn-*", "lenet-shape4-*")
@pytest.mark.parametrize(
    ("name", "shape", "classes", "settings", "parameters"),
    [
        ("2nn", GREY, 10, {}, 199_210),
        ("fedavg_cnn", GREY, 10, {}, 1_663_370),
        ("fedavg_cnn", COLOUR, 100, {"padding": False}, 924_708),
        ("lenet", COLOUR, 10, {}, 62_006),
        ("lenet", GREY, 10, {}, 44_426),
        ("emnist_cnn", GREY, 62, {}, 1_206_590),
        ("resnet20", COLOUR, 10, {}, 272_474),
        ("resnet20", COLOUR, 10, {"norm": "group"}, 272_474),
        ("resnet18", COLOUR, 10, {}, 11_173_962),
        ("resnet18", COLOUR, 100, {"norm": "group", "stem": "imagenet"}, 11_227_812),
    ],
)
def test_parameter_counts(name, shape, classes, settings, parameters):
    model = build(name, shape, classes, **settings)
    assert sum(each.numel() for each in model.parameters()) == parameters
    assert model(torch.randn(2, *shape)).shape == (2, classes)
    assert bool([*model.buffers()]) == (name.startswith("resnet") and "norm" not in settings)


def test_the_lstm_has_an_embedding_of_8_and_two_layers_of_256():
    model = LSTM().build((81,), 256, {})
    gates = 4 * 256 * ((8 + 256 + 2) + (256 + 256 + 2))
    parameters = sum(each.numel() for each in model.parameters())
    assert parameters == 256 * 8 + gates + 257 * 256 == 866_560


def test_leafs_lstm_has_its_parameter_count_and_computes_what_pytorch_computes():
    def count(model):
        return sum(each.numel() for each in model.parameters())

    # LEAF's stacked_lstm.py: 80 characters, an embedding of 8 and two BasicLSTMCells of 256.
    gates = 4 * 256 * ((8 + 256 + 1) + (256 + 256 + 1))
    assert count(_LeafLSTM().build((81,), 80, {})) == 80 * 8 + gates + 257 * 80 == 817_872
    ours = _LeafLSTM(width=5).build((81,), 80, {}).lstm
    theirs, weights = torch.nn.LSTM(8, 5, 2, batch_first=True), {}
    for i, layer in enumerate(ours.layers):
        weights |= {f"weight_ih_l{i}": layer.weight_ih_l0[:, :-1], f"bias_hh_l{i}": torch.zeros(20)}
        weights |= {
            f"weight_hh_l{i}": layer.weight_hh_l0,
            f"bias_ih_l{i}": layer.weight_ih_l0[:, -1],
        }
    theirs.load_state_dict(weights)
    x = torch.randn(3, 7, 8)
    torch.testing.assert_close(ours(x)[0], theirs(x)[0])
    torch.testing.assert_close(ours(x[:, 4:], ours(x[:, :4])[1])[0], theirs(x)[0][:, 4:])


def test_resnet18_computes_what_torchvision_computes():
    ours = build("resnet18", COLOUR, 7, norm="group", stem="imagenet")
    theirs = torchvision.models.resnet18(
        num_classes=7, norm_layer=lambda c: torch.nn.GroupNorm(2, c)
    )
    theirs.load_state_dict(dict(zip(theirs.state_dict(), ours.state_dict().values(), strict=True)))
    x = torch.randn(2, *COLOUR)
    torch.testing.assert_close(ours(x), theirs(x))


def test_images_that_are_too_small_are_refused():
    small = {"backbone.name": "lenet", "data.image_size": 8, "data.train_size": 100}
    with pytest.raises(fs.ConfigError, match="8 × 8 pixels are too small"):
        fs.run(fs.preset("fedavg", overrides=small))

"""Models with several inputs, and with tuples or dictionaries as outputs."""

import copy
from collections import namedtuple

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

import fedscale as fs
from fedscale.data.custom.packing import InputArrays, common_layout
from fedscale.models.modules import output_layer
from tests.support.modules import assert_module_matches_learner, setup

RNG = np.random.default_rng(0)
IMAGE = torch.tensor(RNG.normal(size=(40, 1, 3, 3)), dtype=torch.float32)
TOKENS, Y = torch.tensor(RNG.integers(9, size=(40, 5))), torch.arange(40) % 2
NAMED = {"tokens": TOKENS, "image": IMAGE}
Result = namedtuple("Result", "logits aux")


@pytest.fixture(autouse=True)
def seeded_weights():
    torch.manual_seed(0)


class Two(nn.Module):
    def __init__(self, num_classes=2):
        super().__init__()
        self.embedding, self.fc = nn.Embedding(9, 4), nn.Linear(13, num_classes)

    def forward(self, image, tokens):
        return self.fc(torch.cat([image.flatten(1), self.embedding(tokens).mean(1)], 1))


class Whole(Two):
    def forward(self, x):
        return super().forward(**x) if isinstance(x, dict) else super().forward(*x)


class Items(torch.utils.data.Dataset):
    def __init__(self, item):
        self.item = item

    def __len__(self):
        return len(Y)

    def __getitem__(self, index):
        return self.item(IMAGE[index], TOKENS[index], Y[index])


def config(data, backbone, **keys):
    keys = {"data.clients": 3, "rounds": 2, "local.lr": 0.5, "local.batch_size": 64, **keys}
    keys |= {"local.epochs": 1, "regime.participation": 1}
    return fs.preset("fedavg", data=data, backbone=backbone, **keys)


def descend(model, forward):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(forward(), Y).backward()
        optimizer.step()
    return forward().detach()


FORMS = {
    "arrays": ((IMAGE.double().numpy(), TOKENS.numpy()), Y.numpy()),
    "named arrays": (NAMED, Y),
    "flat items": TensorDataset(IMAGE, TOKENS, Y),
    "nested items": Items(lambda a, b, y: ((a, b), y)),
    "named items": Items(lambda a, b, y: ({"tokens": b, "image": a}, y)),
    "loader": DataLoader(TensorDataset(IMAGE, TOKENS, Y), 7),
    "collated": DataLoader(
        Items(lambda a, b, y: ({"tokens": b, "image": a}, y)),
        2,
        collate_fn=lambda items: default_collate(items),
    ),
}


@pytest.mark.slow_except("arrays-Two")
@pytest.mark.parametrize(
    ("form", "kind"), [*((form, Two) for form in FORMS), ("arrays", Whole), ("named items", Whole)]
)
def test_several_inputs_train_as_in_a_plain_loop(form, kind, tmp_path):
    data, model = FORMS[form], kind()
    run = fs.run(config((data, data), copy.deepcopy(model)))
    assert "one client at a time" not in (run.summary["warnings"] or "")
    expected = descend(model, lambda: Two.forward(model, IMAGE, TOKENS))
    assert run.summary["accuracy_mean"] == pytest.approx(np.mean((expected.argmax(1) == Y).numpy()))
    fs.save_model(run, tmp_path / "model.safetensors")
    loaded = fs.load_model(tmp_path / "model.safetensors", backbone=kind)
    torch.testing.assert_close(loaded(data[0] if isinstance(data, tuple) else data), expected)


def test_a_loaded_model_takes_arguments_and_unlabelled_datasets():
    by_position, by_name = (
        fs.load_model(fs.run(config((x, Y), Two))) for x in ((IMAGE, TOKENS), NAMED)
    )
    unlabelled = Items(lambda a, b, _: {"image": a, "tokens": b, "id": "a.png"})
    assert torch.equal(by_name(**NAMED), by_name(unlabelled))
    assert torch.equal(by_name(**NAMED), by_name(DataLoader(unlabelled, 7)))
    assert torch.equal(by_position(IMAGE, TOKENS), by_position(TensorDataset(IMAGE, TOKENS)))
    with pytest.raises(ValueError, match="input 1 is missing"):
        by_position(IMAGE)


def test_packing_is_lossless():
    arrays = {
        "ids": RNG.integers(-(2**62), 2**62, size=6),
        "flags": RNG.random((6, 3)) < 0.5,
        "pixels": RNG.integers(256, size=(6, 3, 5), dtype=np.uint8),
        "values": RNG.normal(size=(6, 1)).astype(np.float32),
    }
    layout = common_layout([InputArrays(arrays, np.asarray)])
    inputs = layout.unpack(torch.tensor(layout.pack(arrays)))
    for name, array in arrays.items():
        torch.testing.assert_close(inputs[name], torch.tensor(array), rtol=0, atol=0)


def test_factories_get_every_shape_and_lazy_layers_are_initialized():
    def make(shape):
        assert shape == {"tokens": (5,), "image": (1, 3, 3)}
        model = Two()
        model.fc = nn.LazyLinear(2)
        return model

    assert_module_matches_learner(config((NAMED, Y), make))
    run = fs.run(config((NAMED, Y), make, **{"backbone.train": "head"}))
    assert fs.load_model(run).trained.keys() == {"head.weight", "head.bias"}


class Siamese(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc = nn.Linear(5, 2)

    def forward(self, a, b):
        assert a.dtype == b.dtype
        return self.fc(a - 2.0 * b) / 9


@pytest.mark.parametrize("convert", [lambda x: x, lambda x: x / 9])
def test_inputs_of_one_shape_stay_separate(convert):
    data, model = Items(lambda _, b, y: ((convert(b), convert(b.flip(0))), y)), Siamese()
    run, x = fs.run(config((data, data), copy.deepcopy(model))), convert(TOKENS)
    expected = descend(model, lambda: model(x, x.flip(1)))
    torch.testing.assert_close(fs.load_model(run)((x, x.flip(1))), expected)


def test_the_names_of_inputs_identify_the_data():
    first, second = (config(({a: IMAGE, b: IMAGE + 1}, Y), Two) for a, b in ("ab", "ba"))
    assert first.run_id != second.run_id


@pytest.mark.parametrize(
    ("data", "keys", "message"),
    [
        ((NAMED, Y), {"backbone": "mlp"}, "takes one input, but the samples have several"),
        ((NAMED, Y), {"data.image_size": 8}, "several inputs"),
        ((NAMED, Y), {"data.scale": "standard"}, "several inputs"),
        (({**NAMED, "other": Y}, Y), {}, "unexpected keyword argument 'other'"),
        (({**NAMED, "image": IMAGE.log()}, Y), {}, "input image has missing"),
        (({**NAMED, "image": IMAGE[:9]}, Y), {}, r"the inputs have \[9, 40\] samples"),
        (Items(lambda a, _, y: (a, "a.png", y)), {}, "input 1 is not numeric"),
        (TensorDataset(IMAGE, Y, torch.arange(40)), {}, "is its index"),
        (((NAMED, Y), ({"image": IMAGE}, Y)), {}, "input tokens is missing"),
    ],
)
def test_bad_inputs_are_refused(data, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.run(config(data, **{"backbone": Two, **keys}))


class Structured(nn.Module):
    def __init__(self, wrap):
        super().__init__()
        self.body, self.fc, self.aux = nn.Linear(9, 6), nn.Linear(6, 2), nn.Linear(6, 2)
        self.wrap = wrap

    def forward(self, x):
        features = self.body(x).tanh()
        return self.wrap(features, self.fc(features), self.aux(features))


OUTPUTS = {
    "features first": lambda h, z, _: (h, z),
    "list with a scalar": lambda h, z, _: [z, h.sum(), None],
    "only in training": lambda h, z, _: (h, z) if torch.is_grad_enabled() else z + 0,
    "logits": lambda h, z, aux: {"aux": aux, "logits": z, "features": h},
    "out": lambda _, z, aux: {"out": z, "aux": aux},
    "other names": lambda h, z, _: {"embedding": h, "scores": z},
    "named tuple": lambda _, z, aux: Result(z, aux),
}


@pytest.mark.slow_except("features first")
@pytest.mark.parametrize("form", OUTPUTS)
def test_the_prediction_is_found_among_the_outputs(form):
    model, x = Structured(OUTPUTS[form]), IMAGE.flatten(1)
    settings = config(((x, Y), (x, Y)), copy.deepcopy(model))
    expected = descend(model, lambda: model.fc(model.body(x).tanh()))
    torch.testing.assert_close(fs.load_model(fs.run(settings))(x), expected)
    if form != "only in training":
        module = setup(settings)[1].build()
        assert output_layer(module) is module.fc


class PlainLoop(fs.Algorithm):
    def client_update(self, client, message):
        model, optimizer = client.model, client.optimizer(client.model.parameters())
        for x, y in DataLoader(client.dataset, 64) if client.id else client.loader():
            client.loss(model(**x) if isinstance(x, dict) else model(*x), y).backward()
            optimizer.step()
        return {"model": model.state_dict()}


class TwoWithFeatures(Two):
    def forward(self, image, tokens):
        return image.flatten(1), super().forward(image, tokens)


@pytest.mark.slow_except("dictionary-Algorithm")
@pytest.mark.parametrize("algorithm", [fs.Algorithm, PlainLoop])
@pytest.mark.parametrize("x", [NAMED, (IMAGE, TOKENS)], ids=["dictionary", "tuple"])
def test_algorithms_get_several_inputs_and_may_pass_on_all_outputs(algorithm, x):
    model = TwoWithFeatures()
    run = fs.run(config(((x, Y), (x, Y)), copy.deepcopy(model), algorithm=algorithm()))
    torch.testing.assert_close(fs.load_model(run)(x), descend(model, lambda: model(**NAMED)[1]))


def test_transformers_outputs():
    outputs = pytest.importorskip("transformers.utils.generic")

    def wrap(h, z, _):
        return outputs.ModelOutput({"hidden": h, "logits": z})

    assert_module_matches_learner(config((IMAGE.flatten(1), Y), Structured(wrap)))


@pytest.mark.parametrize(
    ("wrap", "count"), [(lambda _, z, aux: (z, aux), "2"), (lambda h, *_: {"h": h}, "none")]
)
def test_an_unclear_prediction_is_refused(wrap, count):
    with pytest.raises(fs.ConfigError, match=f"{count} of the model's outputs .* under 'logits'"):
        fs.run(config((IMAGE.flatten(1), Y), Structured(wrap)))


@pytest.mark.parametrize(
    "inputs",
    [
        lambda a, b: (a[0, 0], a[0, 1].double()),
        lambda a, b: (b.float() / 7, b),
        lambda a, b: [b + row for row in range(8)],
    ],
)
def test_arrays_of_one_shape_are_the_same_dataset_as_their_stack(inputs):
    apart = Items(lambda a, b, y: (inputs(a, b), y))
    stacked = Items(lambda a, b, y: (np.stack(inputs(a, b)), y))
    assert fs.Data.settings_for(apart) == fs.Data.settings_for(stacked)

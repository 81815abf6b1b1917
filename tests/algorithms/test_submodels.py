"""HeteroFL, FjORD, and the narrower models that they train."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedscale as fs
from tests.support.recorded import assert_close, config, record, stepped

TWO = {"algorithm.levels": 2}


def narrow(model, x, units):
    """Return the hidden activations of an MLP's first units, and the matching output weights."""
    return model[:-1](x)[:, :units], model[-1].weight[:, :units]


def first_units(weights, units):
    return {
        "1.weight": weights["1.weight"][:units],
        "1.bias": weights["1.bias"][:units],
        "3.weight": weights["3.weight"][:, :units],
        "3.bias": weights["3.bias"],
    }


@pytest.mark.parametrize("method", ["heterofl", "fjord"])
def test_each_element_is_averaged_over_the_clients_that_hold_it(method):
    _, calls = record(method, **TWO, **{"data.partition": "lognormal"})
    sent, sizes = zip(*((c.update["weights"], len(c.y)) for c in calls[1].values()), strict=True)
    assert [len(each["1.bias"]) for each in sent] == [8, 4, 8, 4]
    merged = calls[2][0].message["weights"]
    inner = fs.average([first_units(each, 4) for each in sent], sizes)
    assert_close(first_units(merged, 4), inner)
    assert_close(calls[2][1].message["weights"], inner)
    assert_close(merged["1.weight"][4:], fs.average(sent[::2], sizes[::2])["1.weight"][4:])


@pytest.mark.slow_except("heterofl")
@pytest.mark.parametrize("method", ["heterofl", "fjord"])
def test_small_clients_send_and_compute_less(method):
    link = {"devices.name": "uniform", "devices.latency": 0, "devices.bandwidth": 1e12}
    settings = {"regime.participation": 0.25, "rounds": 6, "eval_every": 1}
    rounds = fs.run(config(method, **TWO, **link, **settings)).rounds
    seconds = rounds["sim_seconds"].diff().fillna(rounds["sim_seconds"])
    by_size = seconds.groupby(rounds["bytes_sent"]).mean()
    assert by_size.index.tolist() == [4 * (10 * units + 3) for units in (4, 8)]
    assert by_size.iloc[0] < 0.6 * by_size.iloc[1]


def test_heterofl_scales_the_activations_of_a_narrow_model():
    _, calls = record("heterofl", **TWO)
    call = calls[1][1]
    z, weight = narrow(call.model, call.x, 4)
    loss = F.cross_entropy(F.linear(2 * z, weight, call.model[-1].bias), call.y)
    assert_close(call.update["weights"], first_units(stepped(call.model, loss), 4))


def test_fjord_distils_the_widest_model_into_a_random_narrower_one():
    _, calls = record("fjord", **TWO, clients=16, rounds=1)
    drawn = set()
    for call in [*calls[1].values()][::2]:
        teacher = call.model(call.x)
        student = F.linear(*narrow(call.model, call.x, 4), call.model[-1].bias)
        soft = F.cross_entropy(student, teacher.softmax(1).detach())
        hard = F.cross_entropy(teacher, call.y)
        options = [stepped(call.model, loss) for loss in (hard, hard + soft)]
        sent = call.update["weights"]
        index = int(not sent["3.bias"].allclose(options[0]["3.bias"], atol=1e-6))
        assert_close(sent, options[index])
        drawn.add(index)
    assert drawn == {0, 1}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["heterofl", "fjord"])
def test_running_statistics_come_from_the_full_width_clients(method):
    _, calls = record(method, **TWO, **{"backbone.batch_norm": True})
    sent = [call.update["weights"].get("2.running_mean") for call in calls[1].values()]
    assert sent[1] is None
    assert_close(calls[2][0].message["weights"]["2.running_mean"], (sent[0] + sent[2]) / 2)


@pytest.mark.parametrize("method", ["heterofl", "fjord", "fedmd", "fml"])
def test_a_model_without_a_width_is_refused(method):
    with pytest.raises(fs.ConfigError, match=r"backbone\.name=linear: .* `width` argument"):
        config(method, **TWO, **{"backbone.name": "linear"})


@pytest.mark.slow
@pytest.mark.parametrize("method", ["heterofl", "fjord"])
def test_few_full_width_clients_with_skewed_labels_cause_a_warning(method):
    def warns(**keys):
        return "full width" in (fs.run(config(method, rounds=1, **keys)).summary["warnings"] or "")

    skewed = {"data.partition": "dirichlet", "data.alpha": 0.5}
    assert warns(**TWO, **skewed) and not warns(**TWO)
    assert not warns(**skewed, **{"algorithm.levels": 1})
    assert not warns(**TWO, **skewed, clients=20, **{"regime.participation": 0.1})


def test_every_layer_of_the_cnn_is_narrowed():
    backbone = fs.preset("heterofl", "offline", {"backbone.channels": "10-30"}).backbone
    assert backbone.width_arguments(0.1) == {"channels": "1-3"}
    assert backbone.width_arguments(0.25) == {"channels": "3-8"}


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_a_recurrent_submodel_has_the_first_units_of_every_gate(kind):
    torch.manual_seed(0)
    wide, small, x = kind(3, 6), kind(3, 2), torch.randn(5, 3)
    wide.weight_hh_l0.data[:, 2:] = 0  # The other units no longer affect the first two.
    indices = fs.submodel_indices(small, wide)
    small.load_state_dict({key: value[indices[key]] for key, value in wide.state_dict().items()})
    assert_close(small(x)[0], wide(x)[0][:, :2])


def test_a_wider_model_is_no_submodel():
    with pytest.raises(ValueError, match="weight does not fit"):
        fs.submodel_indices(nn.Linear(2, 5), nn.Linear(2, 4))

"""A sweep refuses an inherited setting that a custom component never reads."""

import pytest

import fedscale as fs
from fedscale.algorithms.fedlc import FedLC
from fedscale.config import BASES
from fedscale.config.unread_settings import unread_settings
from fedscale.merge.ot import OT
from fedscale.merge.server_optimizers.fedopt import ServerSGD
from fedscale.sweep.tuning.default_ranges import default_axes

ALL = {f"merge.{name}" for name in OT.model_fields.keys() - BASES["merge"].model_fields.keys()}


class Variant(OT):
    def merge(self, neighbourhood):
        return fs.Payload(prompts=neighbourhood.mean()["prompts"] / (1 + self.epsilon))


class Extends(OT):
    def merge(self, neighbourhood):
        return super().merge(neighbourhood)


class Delegates(OT):
    def merge(self, neighbourhood):
        return OT.merge(self, neighbourhood)


def count_steps(neighbourhood):
    return neighbourhood.run.merge.steps


class ReadsTheRun(OT):
    def merge(self, neighbourhood):
        return fs.Payload(prompts=neighbourhood.mean()["prompts"] * count_steps(neighbourhood))


class Reflects(OT):
    def merge(self, neighbourhood):
        return fs.Payload(**{name: getattr(neighbourhood.run.merge, name) for name in ["lam"]})


class Inherits(OT):
    pass


@pytest.mark.parametrize(
    ("merge", "expected"),
    [
        (Variant, ALL - {"merge.epsilon"}),
        (ReadsTheRun, ALL - {"merge.steps"}),
        *((merge, set()) for merge in (Extends, Delegates, Reflects, Inherits, OT)),
    ],
)
def test_a_setting_is_unread_only_if_no_code_can_read_it(merge, expected):
    assert unread_settings(fs.preset("dfrost", merge=merge())).keys() == expected


class Uncalibrated(FedLC):
    def client_loss(self, client, outputs, y):
        return outputs.sum()


class Plain(ServerSGD):
    pass


def test_other_kinds_of_components_are_checked_too():
    assert unread_settings(fs.preset(Uncalibrated)).keys() == {"algorithm.tau"}
    assert not unread_settings(fs.preset("fedavg", server=Plain()))


@pytest.mark.parametrize(
    "declared",
    [
        {"grid": {"merge.schedule": ["fixed", "anneal"]}},
        {"cases": {"fixed": {}, "annealed": {"merge.schedule": "anneal"}}},
    ],
)
def test_a_sweep_refuses_rows_that_differ_in_an_unread_setting(declared, tmp_path):
    sweep = fs.Sweep("dfrost", overrides={"merge": Variant()}, **declared)
    with pytest.raises(fs.ConfigError, match=r"merge\.schedule=\w+: Variant inherits this setting"):
        sweep.run(results=str(tmp_path), dry_run=True)


def test_tuning_has_no_default_range_for_an_unread_setting():
    axes = default_axes(fs.preset("dfrost", merge=Variant()), {}, None)
    assert "merge.epsilon" in axes and "merge.lam" not in axes

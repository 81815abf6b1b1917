"""A subclass of any built-in component can add a setting of its own."""

import re
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.config import help_texts
from fedscale.config.slots import BASES
from fedscale.merge.ot import OT
from tests.config import setting_cases as cases
from tests.config.test_each_setting import CASES, configure, example_files  # noqa: F401


def selections():
    """Yield (slot, settings) for a run with each built-in component."""
    for slot in BASES:
        method = help_texts.REFERENCE_METHODS.get(slot, "fedavg")
        if getattr(fs.preset(method), slot):
            yield pytest.param(slot, {"method": method}, id=f"{slot} of {method}")
    for case in CASES:
        # The other names select no component, or a class that is made for a model or function.
        if case.is_selector and case.value != "none" and ":" not in str(case.value):
            settings = case.selection | (case.look_up(cases.COMPANIONS) or {}) | case.setting
            yield pytest.param(case.key.partition(".")[0], settings, id=str(case))


@pytest.mark.slow
@pytest.mark.parametrize(("slot", "settings"), list(selections()))
def test_a_subclass_with_its_own_setting_trains(slot, settings):
    rounds = 2 if settings.get("algorithm.name") == "ccvr" else 1  # Its last one only calibrates.
    config = configure(tuple((settings | {"rounds": rounds}).items()))
    built_in = getattr(config, slot)

    class Variant(type(built_in)):
        strength: float = 1.0

    variant = Variant(**built_in.model_dump(exclude_unset=True))
    if built_in.key == "dp_sgd":
        with pytest.raises(fs.ConfigError, match="does not cover the custom"):
            config.replace({slot: variant})
        return
    run = fs.run(config.replace({slot: variant}).replace({f"{slot}.strength": 2}))
    assert run.summary["status"] == "completed"
    assert run.config.flat()[f"{slot}.strength"] == 2


@pytest.mark.slow
def test_the_documented_variant_equals_the_transport_only_with_its_cost(tmp_path, monkeypatch):
    page = (Path(__file__).parents[2] / "docs/reference/dfrost.md").read_text()
    (code,) = re.findall(r"```python\n# cosine.py\n(.*?)```", page, re.S)
    (command,) = re.findall(r"fedscale sweep dfrost (merge.name=cosine.py.*) --name", page)
    monkeypatch.chdir(tmp_path)
    Path("cosine.py").write_text(code)
    settings = dict(word.split("=") for word in command.split())
    costs = settings.pop("merge.cost").split(",")
    variant = configure((("method", "dfrost"), ("rounds", 2))).replace(settings)
    runs = {cost: fs.run(variant.replace({"merge.cost": cost})) for cost in costs}
    runs["built-in"] = fs.run(variant.replace({"merge.name": "ot"}))
    prompts = {name: run.payload["prompts"] for name, run in runs.items()}
    shares = {name: run.rounds["merge_transported"] for name, run in runs.items()}
    np.testing.assert_allclose(shares["squared"], shares["built-in"], atol=1e-5)
    built_in = prompts["built-in"]
    np.testing.assert_allclose(prompts["squared"], built_in, atol=1e-6)
    assert np.linalg.norm(prompts["cosine"] - built_in) > 0.05 * np.linalg.norm(built_in)


@pytest.mark.slow
def test_a_subclass_of_the_transport_can_call_its_merge():
    class Damped(OT):
        step: float = 0.5

        def merge(self, neighbourhood):
            own = neighbourhood.trained["prompts"]
            merged = super().merge(neighbourhood)["prompts"]
            return fs.Payload(prompts=own.lerp(merged, self.step))

    config = configure((("method", "dfrost"), ("rounds", 1)))
    own, half, whole = (
        fs.run(config.replace({"merge": Damped(step=step)})).payload["prompts"]
        for step in (0, 0.5, 1)
    )
    np.testing.assert_allclose(whole, fs.run(config).payload["prompts"], atol=1e-6)
    np.testing.assert_allclose(half, (own + whole) / 2, atol=1e-6)
    assert not np.allclose(own, whole)

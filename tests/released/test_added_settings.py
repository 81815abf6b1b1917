"""A setting that is added to an existing component changes no stored run and no other method.

`records/` must not import the components, so `core/keys.py` repeats what their fields declare.
After adding a setting or a component, run `python tests/released/test_added_settings.py`.
"""

import json
import re
from collections import defaultdict
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.config.methods import METHODS
from fedscale.config.run import RunConfig
from fedscale.config.settings import choices
from fedscale.config.slots import BASES
from fedscale.core import keys

PINS = Path(__file__).with_name("first_settings.json")
"""The settings with which each component was introduced."""
UPDATE = "run python tests/released/test_added_settings.py"


def components():
    """Return the fields of each built-in component, by "slot.name". "" has the top-level ones."""
    top_level = {name: field for name, field in RunConfig.model_fields.items() if name not in BASES}
    found = {"": top_level}
    for slot, base in BASES.items():
        classes = choices(base)
        if slot == "algorithm":
            classes = {name: base.class_for(name) for name in base._lazy_names()}
        found |= {f"{slot}.{name}": cls.model_fields for name, cls in classes.items()}
    return found


def key_of(component, setting):
    return f"{component.partition('.')[0]}.{setting}".lstrip(".")


def derive(declared, pins):
    """Return the missing entries of `LATER`, all of `ONLY_FOR`, and the pins of all components."""
    pins = dict(pins)
    for component, fields in declared.items():
        first = [name for name in fields if key_of(component, name) not in keys.LATER]
        pins.setdefault(component, " ".join(sorted(first)))
    first_keys = {key_of(component, name) for component in pins for name in pins[component].split()}

    missing = {}
    owners = defaultdict(list)
    for component, fields in declared.items():
        for name, field in fields.items():
            key = key_of(component, name)
            owners[key].append(component.partition(".")[2])
            if key in keys.LATER or key in keys.LAYOUT_KEYS or name in pins[component].split():
                continue
            assert key not in first_keys, f"{key} would change other components' run IDs; rename it"
            missing[key] = field.default

    only_for = {}
    for key in sorted({*keys.LATER, *missing}):
        slot, _, name = key.partition(".")
        if name and name != BASES[slot].selector and name not in BASES[slot].model_fields:
            only_for[key] = tuple(sorted(owners[key]))
    return missing, only_for, dict(sorted(pins.items()))


def updated_source(source, missing, only_for):
    """Return the text of `keys.py` with further entries in `LATER`, and with a new `ONLY_FOR`."""

    def entries(values):
        return [f"    {key!r}: {value!r},\n".replace("'", '"') for key, value in values.items()]

    later = re.search(r"    \*\*ALWAYS_OMITTED,\n(.*?)}\n", source, re.DOTALL)
    lines = sorted([*later[1].splitlines(keepends=True), *entries(missing)])
    source = source.replace(later[1], "".join(lines))
    table = re.search(r"\nONLY_FOR: .*?{\n(.*?)}\n", source, re.DOTALL)
    return source.replace(table[1], "".join(entries(only_for)))


@pytest.fixture(scope="module")
def declared():
    return components()


def test_the_tables_of_added_settings_follow_the_declarations(declared):
    pins = json.loads(PINS.read_text())
    missing, only_for, all_pins = derive(declared, pins)
    assert not missing, UPDATE
    assert {key: tuple(sorted(names)) for key, names in keys.ONLY_FOR.items()} == only_for, UPDATE
    assert pins == all_pins, UPDATE


def test_a_new_field_gets_both_entries(declared):
    pins = json.loads(PINS.read_text())
    default = declared["backbone.mlp"]["batch_norm"]
    extended = declared | {"merge.ot": declared["merge.ot"] | {"rescale": default}}
    missing, only_for, _ = derive(extended, pins)
    tables = {}
    exec(updated_source(Path(keys.__file__).read_text(), missing, only_for), tables)
    assert tables["LATER"] == keys.LATER | {"merge.rescale": False}
    assert tables["ONLY_FOR"] == only_for and only_for["merge.rescale"] == ("ot",)

    clashing = declared | {"merge.mean": declared["merge.mean"] | {"epsilon": default}}
    with pytest.raises(AssertionError, match="rename it"):
        derive(clashing, pins)


def test_reading_a_new_run_adds_no_setting():
    for method in METHODS:
        config = json.loads(fs.preset(method).json_text())
        assert keys.fill_added_settings(config) == config, f"{method}: {UPDATE}"


if __name__ == "__main__":
    missing, only_for, pins = derive(components(), json.loads(PINS.read_text()))
    path = Path(keys.__file__)
    path.write_text(updated_source(path.read_text(), missing, only_for))
    PINS.write_text(json.dumps(pins, indent=1) + "\n")
    for key, value in missing.items():
        print(f"stored runs count as {key}={value!r}; if they behaved otherwise, correct {path}")

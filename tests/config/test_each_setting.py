"""Every setting and component name of settings.md runs alone, at a non-default value.

A case selects the component that owns the setting, and otherwise only makes the run small. The run
must complete under a new run ID. A setting that needs others must be refused in one line without
them, and complete with them. The tables in `setting_cases` list these and the other exceptions.

A case only configures its run if another case trains through the same code: see `needs_training`.
"""

from contextlib import suppress
from functools import cache

import pytest

import fedscale as fs
from fedscale.core.keys import LAYOUT_KEYS
from fedscale.data import catalogue
from fedscale.engine import api
from fedscale.models.pretrained import registry
from tests.config import setting_cases as cases

CASES = list(cases.documented_cases())
WITH_TRAINED_SETTING = [case.selection for case in CASES if case.owner and not case.is_rescaled]


@pytest.fixture(scope="module", autouse=True)
def example_files(tmp_path_factory, small_transformers):
    """Work in a folder with the files that the cases name, and with small pretrained models."""
    folder = tmp_path_factory.mktemp("settings")
    cases.write_files(folder)
    small, timm = (registry.LIBRARIES[p] for p in (registry.BUNDLED_PREFIX, registry.TIMM_PREFIX))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setattr(catalogue, "read", cache(catalogue.read))  # a fifth of a small run's time
        patch.setattr(api, "MAX_DEFAULT_CPUS", 1)
        patch.setitem(
            registry.LIBRARIES,
            registry.TIMM_PREFIX,
            lambda name: (timm if name.startswith("timm:test_") else small)(name),
        )
        yield


@cache
def configure(pairs):
    settings = dict(pairs)
    method = settings.pop("method")
    small = cases.SMALL | cases.SMALL_METHODS.get(method, {})
    if settings.keys() & {"data.folds", "data.validation"}:  # These runs use no test set.
        del small["data.test_size"]
    if method != "dfrost" and "backbone.name" not in settings:
        small |= cases.NARROW_CNN
    return fs.preset(method, overrides=small | settings)


def run_id(settings):
    return configure(tuple(settings.items())).run_id


def assert_completes(settings):
    assert fs.run(configure(tuple(settings.items()))).summary["status"] == "completed"


def assert_refused(settings):
    with pytest.raises(fs.ConfigError) as refusal:
        assert_completes(settings)
    assert len(str(refusal.value).splitlines()) == 1


def needs_training(case, settings):
    """Return whether a case reaches code that no other one does.

    A component trains with its defaults unless it already trains with one of its settings changed.
    In both ways, it reads the numbers that other cases only scale.
    """
    if case.is_selector:
        return settings not in WITH_TRAINED_SETTING
    return not case.is_rescaled or bool(case.look_up(cases.COMPANIONS))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_setting_works_alone(case):
    settings = case.selection | case.setting
    if case.key in cases.DERIVED:
        assert_refused(settings)
        return
    if companions := case.look_up(cases.COMPANIONS):
        assert_refused(settings)
        settings |= companions | case.setting
    if case.key not in cases.NEED_RAY and needs_training(case, settings):
        assert_completes(settings)

    changed = run_id(settings)
    keeps_id = case.key in LAYOUT_KEYS or bool(case.look_up(cases.SAME_RUN_ID))
    with suppress(fs.ConfigError):  # The other settings may be invalid without this one.
        default = run_id({key: settings[key] for key in settings if key not in case.setting})
        assert (changed == default) == keeps_id


@pytest.mark.slow
def test_the_cases_cover_the_settings_reference():
    assert {case.key for case in CASES} >= cases.keys_in_reference() and len(CASES) > 350


def test_the_tables_name_existing_cases():
    names = {name for case in CASES for name in case.names}
    for table in (
        cases.VALUES,
        cases.STAND_INS,
        cases.COMPANIONS,
        cases.SAME_RUN_ID,
    ):
        assert not table.keys() - names

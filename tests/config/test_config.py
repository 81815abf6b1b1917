"""Run configurations: run IDs, overrides, worker layout and the available components."""

import json
import subprocess
import sys
from functools import cache
from itertools import product
from typing import Literal, get_args, get_origin

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedscale.config import (
    BASES,
    LAYOUT_KEYS,
    ConfigError,
    RunConfig,
    check_key,
    from_json,
    gpu_share,
    parse_overrides,
    preset,
)
from fedscale.config.methods import METHODS
from fedscale.config.settings import choices, find_component_class
from fedscale.core.keys import ALWAYS_CONNECTED, OPTIONAL_SLOTS
from fedscale.data import catalogue
from fedscale.engine.problems import load_problem
from fedscale.local.base import Train
from fedscale.local.fedprox import FedProx
from fedscale.models.base import FROZEN_BACKBONES

MODULES = ("linear", "mlp", "2nn", "fedavg_cnn", "lenet", "emnist_cnn", "resnet20", "resnet18")


@pytest.mark.slow_except("dfrost-offline", "fedasync-offline")
@pytest.mark.parametrize("scale", ["offline", "paper"])  # test_pretrained.py has the third
@pytest.mark.parametrize("method", METHODS)
def test_presets_are_valid_and_survive_json(method, scale):
    c = preset(method, scale)
    assert c.method == method and c.scale == scale
    assert from_json(c.json_text()) == c
    tree = json.loads(c.json_text())
    for slot, base in BASES.items():
        part = getattr(c, slot)
        expected = {base.selector: part.key, **part.model_dump()} if part else None
        if part and part.correction:
            expected["code"] = f"corrected: {part.correction}"
        assert tree.get(slot) == expected


def test_paper_preset_matches_the_published_setup():
    c = preset("dfrost", "paper")
    assert (c.data.name, c.data.clients, c.graph.degree, c.rounds) == ("five", 50, 5, 40)
    assert (c.backbone.key, c.prompts.count) == ("vit_b32", 10)
    assert (c.optimizer.key, c.local.lr, c.local.epochs, c.local.batch_size) == (
        "adam",
        1e-4,
        5,
        16,
    )
    assert (c.merge.epsilon, c.merge.sigma2, c.merge.lam, c.merge.steps) == (0.01, 1, 0.001, 50)
    assert preset("dpsgd_pt", "paper").local.epochs == 1
    assert preset("dfedavgm_pt", "paper").optimizer.momentum == 0.99


def test_choices_are_the_implementations():
    others = {"cnn", "lstm", "leaf_lstm"}
    assert set(choices(BASES["backbone"])) == {*FROZEN_BACKBONES, *MODULES, *others}
    assert set(METHODS) >= {"dfrost", "davg_adam_pt", "dfedavgm_pt", "dpsgd_pt"}
    assert preset("dfrost").data.name in catalogue.CATALOGUE
    for slot, base in BASES.items():
        assert all(kind.slot == slot for kind in choices(base).values())


def test_run_id_ignores_the_worker_layout():
    c = preset("dfrost", "paper")
    for layout in ({"workers": 2}, {"clients_per_worker": 5}, {"gpus_per_worker": 0}):
        assert c.replace(layout).run_id == c.run_id
    for change in ({"seed": 1}, {"merge.epsilon": 0.02}, {"rounds": 3}, {"data.alpha": 0.3}):
        assert c.replace(change).run_id != c.run_id


@pytest.mark.slow
def test_setting_values_are_typed_and_never_none():
    for method in METHODS:
        for key, value in preset(method).flat().items():
            check_key(key)
            assert type(value) in (int, float, str, bool)
    assert RunConfig().content() == preset("dfrost", "paper").content()


def test_string_and_typed_overrides_are_equivalent():
    typed = preset("dfrost", "offline", rounds=6, **{"merge.epsilon": 0.1, "graph.resample": False})
    words = parse_overrides(["rounds=6", "merge.epsilon=1e-1", "graph.resample=false"])
    assert preset("dfrost", "offline", words) == typed


def test_configurations_are_frozen():
    with pytest.raises(Exception, match="frozen"):
        preset("dfrost").merge.epsilon = 1.0
    with pytest.raises(ConfigError, match=r"merge\.epsilon=-1"):
        preset("dfrost").replace({"merge.epsilon": -1})


EXAMPLES = {  # where neither the type nor the default says what else is allowed
    "data.name": ["domains40", "mnist", "cifar100"],
    "data.public": ["100"],
    "backbone.channels": ["4-8"],
    "backbone.weights": ["random"],
    "devices.file": ["fast.csv"],
    "early_stopping.monitor": ["loss"],
    "graph.file": ["star.txt"],
    "graph.edges": [" ".join(f"0-{client} {client}-0" for client in range(1, 8))],
    "local.ranks": ["1-4"],
    "lora.target_modules": ["1"],
}


def other_values(key, kind, name, value):
    """Return candidate values of a setting that differ from the current one."""
    annotation = kind.model_fields[name].annotation
    if get_origin(annotation) is Literal:
        return [each for each in get_args(annotation) if each != value]
    if key in EXAMPLES:
        return [each for each in EXAMPLES[key] if each != value]
    if isinstance(value, bool):
        return [not value]
    if isinstance(value, int):
        return [value + 1, value + 2, value - 1]
    assert isinstance(value, float), f"{key}: give another value in EXAMPLES"
    return [value + 0.125, value / 2, value * 2]


ONE_VALUE = [("mixed", "carry"), ("tthf", "tau_r"), ("d2", "prompt_lr")]
ONE_VALUE += [(name, key) for name in ("text", "aligned") for key in ("start", "head_init")]
ONE_VALUE += [(name, "head") for name in ("ntk", "dense", "coboosting")]
SHARED = ("dirichlet", "dirichlet_per_class", "extreme", "iid", "labels_per_client", "lognormal")
ONE_VALUE += [(name, key) for name in SHARED for key in ("label", "scale", "text")]  # custom data
ONE_VALUE += [(name, "connect") for name in ALWAYS_CONNECTED]
ONE_VALUE += product(("directed_ring", "exponential"), ("resample", "connect"))
ONE_VALUE += [("label_flip", "on"), ("backdoor", "on")]
ONE_VALUE += [("hetlora", "prompt_lr"), ("adaptive", "mode")]
ONE_VALUE += [("dp_sgd", "mode"), ("dp_sgd", "statistics_clip")]
"""Inherited settings for which a component accepts only one value."""
NEEDS = {
    **{name: {"backbone.train": "lora"} for name in MODULES},
    **{
        name: {"backbone.name": "mlp", "backbone.train": "lora"}
        for name in ("products", "standard", "hetlora")
    },
    "gaussian": {"privacy.mode": "local", "regime.participation": 0.5},
    "csv": {"devices.file": "slow.csv"},
    "edge_list": {"graph.file": "ring.txt"},
    **{name: {"diagnostics": True} for name in ("cstc", "sdfl", "pdfl", "stc")},
}
"""Overrides that a component needs before its other settings apply."""
SETTING_NEEDS = {
    "privacy.calibration": {"privacy.epsilon": 2},
    "privacy.randomness": {"privacy.noise": 1},
    "data.client_groups": {"data.label_noise": 0.1},
    "data.fold": {"data.folds": 5},
    "data.permute_labels": {"data.local_test": 0.25, "data.client_groups": 2, "data.rotation": 90},
    "data.rotation": {"data.local_test": 0.25, "data.client_groups": 2, "data.rotation": 90},
    "data.unseen_clients": {"data.local_test": 0.25},
    "devices.late": {"devices.deadline": 1000},
    "graph.directed": {"regime.name": "push_sum"},
    "graph.edges": {"graph.file": "", "graph.edges": " ".join(f"{u}-7 7-{u}" for u in range(7))},
    "local.lr_step_rounds": {"local.lr_schedule": "step"},
    "local.lr_step_factor": {"local.lr_schedule": "step"},
    "regime.mix_after": {"local.steps": 2},
    "regime.staleness_b": {"regime.staleness": "hinge"},
}
"""Overrides without which a setting has no effect."""


@pytest.fixture(scope="module")
def example_files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("settings")
    for name, speed in (("slow", 1), ("fast", 2)):
        rows = f"{speed},1,1,0,1\n" * 20
        (folder / f"{name}.csv").write_text(f"speed,upload,download,latency,availability\n{rows}")
    (folder / "ring.txt").write_text(
        "".join(f"{u} {(u + 1) % 8}\n{(u + 1) % 8} {u}\n" for u in range(8))
    )
    (folder / "star.txt").write_text("".join(f"0 {u}\n{u} 0\n" for u in range(1, 8)))
    return folder


TABLE_SETTINGS = {
    "group_by": "ward_id",
    "order_by": "a",
    "split_column": "split",
    "keep_columns": "ward_id",
    "exclude_columns": "b",
    "use_validation": True,
}
SETTINGS = [
    (slot, name, setting)
    for slot, base in BASES.items()
    for name, kind in choices(base).items()
    for setting in kind.model_fields
    if setting not in (*kind.derived, "sha256", "label", "client", "scale")  # need custom data
    and name not in ("natural", "lstm", "leaf_lstm", "generation", "segmentation")  # custom data
    and not setting.startswith("synthetic_")  # tested below
    and slot != "warm_start"  # tested with saved runs, because only their weights count
    and setting not in ("layout", *TABLE_SETTINGS)  # tested below
    and setting not in ("exact_labels", "merge_labels")  # Only the data's hash tells their effect.
    and setting != "pooled_variance"  # tested with the folds of a regression
    and setting != "test_client"  # tested with named clients
    and not setting.startswith("mask_")  # tested with masks
    and (name, setting) not in ONE_VALUE
]


@cache
def all_presets():
    return [preset(method) for method in METHODS]


def configs_using(slot, name):
    """Yield configurations that use a component: presets first, then modified presets."""
    base = BASES[slot]
    runs = all_presets()
    yield from (c for c in runs if getattr(getattr(c, slot), "key", "") == name)
    for c, extra in product(runs, (NEEDS.get(name, {}), {})):
        try:
            yield c.replace({f"{slot}.{base.selector}": name, **extra})
        except ConfigError:
            continue


@pytest.mark.slow_except("merge-ot-*", "local-fedprox-*", "optimizer-sgd-*")
@pytest.mark.parametrize(
    ("slot", "name", "setting"), SETTINGS, ids=["-".join(each) for each in SETTINGS]
)
def test_every_component_setting_changes_the_run_id(
    slot, name, setting, example_files, monkeypatch
):
    monkeypatch.chdir(example_files)
    key = f"{slot}.{setting}"
    for c in configs_using(slot, name):
        try:
            c = c.replace(SETTING_NEEDS.get(key, {}))
        except ConfigError:
            continue
        part = getattr(c, slot)
        for value in other_values(key, type(part), setting, getattr(part, setting)):
            try:
                changed = c.replace({key: value})
            except ConfigError:
                continue
            expected = str(example_files / value) if setting == "file" else value
            assert getattr(getattr(changed, slot), setting) == expected
            assert changed.run_id != c.run_id
            return
    pytest.fail(f"{key}: no other value was allowed")


@pytest.mark.usefixtures("cache")
def test_the_layout_of_a_folder_changes_the_run_id(tmp_path):
    for site, year in product(("north", "south"), (2020, 2021)):
        file = tmp_path / "sites" / site / f"{year}.csv"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("a,label\n" + "".join(f"{n}.5,{n % 2}\n" for n in range(20)))
    keys = {"data.name": "sites", "data.partition": "natural", "backbone.name": "linear"}
    by_site = preset("fedavg", **keys, **{"data.layout": "{client}/*.csv"})
    by_year = preset("fedavg", **keys, **{"data.layout": "*/{client}.csv"})
    assert by_site.run_id != by_year.run_id


@pytest.mark.usefixtures("cache")
@pytest.mark.parametrize(("setting", "value"), TABLE_SETTINGS.items())
def test_the_settings_of_a_table_change_the_run_id(tmp_path, setting, value):
    splits = ["train", "train", "train", "val", "test"] * 20
    rows = [f"{n}.5,{n % 3},{n % 7},{n % 2},{split}\n" for n, split in enumerate(splits)]
    (tmp_path / "rows.csv").write_text("a,b,ward_id,label,split\n" + "".join(rows))
    keys = {"data.name": "rows.csv", "data.validation": 0.2, "backbone.name": "linear"}
    config = preset("fedavg", **keys)
    assert config.replace({f"data.{setting}": value}).run_id != config.run_id


@pytest.mark.parametrize("setting", [{"alpha": 2}, {"beta": 2}, {"iid": True}, {"samples": 20}])
def test_synthetic_data_settings_change_the_run_id(setting):
    config = preset("fedavg", **{"data.name": "synthetic", "backbone.name": "linear"})
    overrides = {f"data.synthetic_{name}": value for name, value in setting.items()}
    assert config.replace(overrides).run_id != config.run_id


def test_run_settings_change_the_run_id_except_labels_and_layout():
    c = preset("dfrost")
    changes = {
        "method": "davg_adam_pt",
        "seed": 1,
        "rounds": 3,
        "eval_every": 4,
        "precision": "float32",
        "diagnostics": True,
        "scale": "paper",
        "case": "mild",
        "workers": 2,
        "clients_per_worker": 5,
        "cpus_per_worker": 2,
        "gpus_per_worker": 0,
        "compile": True,
    }
    assert {*changes, *BASES, "fast_paths", "overridden"} == set(RunConfig.model_fields)
    assert preset("fedavg", fast_paths=False).run_id != preset("fedavg").run_id
    for key, value in changes.items():
        same = key in (*LAYOUT_KEYS, "scale", "case")
        assert (c.replace({key: value}).run_id == c.run_id) == same, key


EMPTY = {
    "fedopal": {"graph": "graph.degree=3"},
    "dense": {"graph": "graph.degree=3", "prompts": "prompts.count=5"},
    "ssdfl": {"prompts": "prompts.count=5"},
    "afl": {
        "local": "local.lr=0.1",
        "optimizer": "optimizer.carry=True",
        "graph": "graph.degree=3",
    },
}
"""Method → its unused slots, each with an example setting."""


@pytest.mark.parametrize("method", EMPTY)
def test_settings_of_unused_slots_are_rejected(method):
    c = preset(method)
    assert {slot for slot in BASES if getattr(c, slot) is None} == {
        *EMPTY[method],
        "metric",
        *OPTIONAL_SLOTS,
    }
    for slot, word in EMPTY[method].items():
        with pytest.raises(ConfigError, match=f"^{word}: a run with .* has no use for {slot} "):
            c.replace(parse_overrides([word]))
        spare = []
        assert preset(method, "offline", parse_overrides([word]), spare=spare) == c
        assert spare == [word.partition("=")[0]]
        for kind in choices(BASES[slot]).values():
            with pytest.raises(ConfigError, match=f"has no use for {slot} "):
                preset(method, **{slot: kind()})


@pytest.mark.slow
def test_another_process_plans_the_same_run_ids_without_torch_or_ray():
    code = """if True:
        import sys
        from fedscale.config import preset
        from fedscale.sweep import Axis, Request, Sweep
        from fedscale.sweep.planning.plan import Plan

        space = {
            "merge.epsilon": Axis(tuple(0.01 + k / 1000 for k in range(20))),
            "local.lr": Axis(tuple(1e-4 * (k + 1) for k in range(5))),
        }
        sweep = Sweep("dfrost", name="many", grid=space)
        plan = Plan.make(sweep, Request(seeds=(0, 1), address="local"))
        print(preset("dfrost", "offline", seed=3).run_id)
        print(len(plan.run_ids), *{name.split(".")[0] for name in sys.modules} & {"torch", "ray"})
    """
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    expected = [preset("dfrost", "offline", seed=3).run_id, "200"]
    assert done.stdout.splitlines()[-2:] == expected  # Progress lines may precede them.


@settings(deadline=None, derandomize=True, max_examples=50)
@given(clients=st.integers(4, 60), workers=st.integers(0, 60))
def test_blocks_cover_all_clients_once(clients, workers):
    keys = {"data.clients": clients, "graph.name": "ring", "workers": workers}
    if workers > clients:
        with pytest.raises(ConfigError, match="workers="):
            preset("dfrost", "offline", keys)
        return
    blocks = preset("dfrost", "offline", keys).blocks()
    assert [c for block in blocks for c in block] == list(range(clients))
    assert len(blocks) == max(workers, 1) and min(map(len, blocks)) >= 1


@settings(deadline=None, derandomize=True, max_examples=50)
@given(per=st.integers(1, 60), clients=st.integers(4, 60))
def test_clients_per_worker_bounds_every_block(per, clients):
    keys = {"data.clients": clients, "graph.name": "ring", "clients_per_worker": per}
    blocks = preset("dfrost", "offline", keys).blocks()
    assert [c for block in blocks for c in block] == list(range(clients))
    assert max(map(len, blocks)) <= per


@pytest.mark.parametrize(
    ("asked", "given"),
    list(
        {
            "0": 0,
            "1": 1,
            "2": 2,
            "0.5": 0.5,
            "0.4": 0.3333,
            "0.3333": 0.3333,
            "0.25": 0.25,
            "0.18": 0.1666,
            "0.6": 0.5,
            "auto": -1,
        }.items()
    ),
)
def test_gpu_shares_pack(asked, given):
    assert gpu_share(asked) == pytest.approx(given, abs=1e-12)


def test_negative_zero_gives_the_same_run_id():
    assert (
        preset("fedopal", **{"head.lam": -0.0}).run_id
        == preset("fedopal", **{"head.lam": 0}).run_id
    )
    keys = {"clients_per_worker": 1_000_000}
    assert preset("dfrost", "offline", keys).clients_per_worker == "1000000"


@pytest.mark.slow
def test_run_id_depends_on_the_contents_of_a_weights_file(tmp_path, monkeypatch):
    """The file's path does not matter, but replacing its contents gives a new run."""
    monkeypatch.chdir(tmp_path)
    one, two = tmp_path / "one.safetensors", tmp_path / "two.safetensors"
    one.write_bytes(b"weights")
    two.write_bytes(b"weights")
    config = preset("dfrost", **{"backbone.weights": "one.safetensors"})
    assert config.backbone.weights == str(one) and len(config.backbone.sha256) == 64
    assert config.run_id == preset("dfrost", **{"backbone.weights": str(two)}).run_id
    one.write_bytes(b"others!")
    changed = preset("dfrost", **{"backbone.weights": str(one)})
    assert changed.run_id != config.run_id
    # An existing configuration keeps the hash, even on a machine without the file.
    assert from_json(config.json_text()) == config
    with pytest.raises(
        ConfigError, match=r"backbone\.weights=.*no longer matches backbone\.sha256"
    ):
        load_problem(config)
    assert config.replace({"seed": 1}).backbone == config.backbone
    assert config.replace({"backbone.weights": "random"}).backbone.sha256 == ""
    assert config.replace({"backbone.weights": str(one)}).run_id == changed.run_id


@pytest.mark.parametrize(
    ("method", "changes", "says"),
    [
        ("fedavg", {"local.prompt_lr": 0.1}, "local.prompt_lr=0.1: .*no prompts are trained"),
        (
            "dfrost",
            {"graph.name": "erdos_renyi", "graph.probability": 0.5, "graph.degree": 3},
            "graph.degree=3: this setting changes nothing in this run .graph.probability=0.5",
        ),
    ],
)
def test_a_setting_that_changes_nothing_is_refused(method, changes, says):
    with pytest.raises(ConfigError, match=says):
        preset(method).replace(changes)
    spare = []
    preset(method, overrides=changes, spare=spare)
    assert spare == [key for key in changes if says.startswith(key)]


def test_graph_degree_overrides_the_edge_probability():
    run = preset("dfrost", overrides={"graph.name": "erdos_renyi", "graph.probability": 0.5})
    assert run.replace({"graph.degree": 3}).graph.probability == 0


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_overriding_with_the_default_changes_nothing(method):
    run = preset(method)
    skipped = ["method", "scale", "merge.code", "algorithm.code"]  # labels of corrections
    # A degree would decide the probability of links.
    skipped += ["graph.degree"] * (
        run.graph is not None and run.graph.display_name == "erdos_renyi"
    )
    # These are refused, because they have no effect on the method.
    skipped += [key for key in run.ignored_settings if key.startswith(("regime.", "devices."))]
    skipped += run.ignored_settings.keys() & {"local.prompt_lr", "graph.resample", "graph.connect"}
    skipped.append("devices.code")  # This labels a correction, and is no setting.
    defaults = {key: value for key, value in run.flat().items() if key not in skipped}
    assert preset(method, overrides=defaults) == run
    # The settings that a method shares with FedAvg are overridden one by one only there.
    shared = {} if method == "fedavg" else preset("fedavg").flat()
    for key, value in defaults.items():
        if value != shared.get(key):
            assert preset(method, overrides={key: value}) == run, key


def test_preset_settings_apply_while_the_component_class_is_unchanged():
    def rate(**changes):
        return preset("fedopal", overrides=changes).local.prompt_lr

    assert rate() == rate(**{"local.mu": 1}) == rate(local=FedProx(mu=1)) == 0.001
    assert rate(local=FedProx(prompt_lr=0.5)) == 0.5
    assert rate(**{"local.name": "train"}) == 0.02


def test_setting_mu_keeps_a_custom_component():
    class Pulled(Train):
        mu: float = 0.5

    run = preset("fedavg", local=Pulled())
    for changed in (
        run.replace({"local.mu": 0.1}),
        preset("fedavg", **{"local.mu": 0.1}, local=Pulled()),
    ):
        assert (type(changed.local), changed.local.mu) == (type(run.local), 0.1)
    everything = preset("fedopal", overrides={"local.on": "all"}).replace({"local.mu": 0.3})
    assert everything.local.on == "all"


def test_standard_task_names_are_aliases_of_the_stored_ones(tmp_path):
    assert preset("fedavg", **{"task.name": "classification"}).run_id == preset("fedavg").run_id
    table = tmp_path / "table.csv"
    table.write_text("x,label\n" + "".join(f"{n % 7},{n % 11}\n" for n in range(110)))
    keys = {"data.name": str(table), "data.clients": 2, "backbone.name": "mlp"}
    regression = preset("fedavg", **keys, **{"task.name": "regression"})
    assert regression.run_id == preset("fedavg", **keys, task="numbers").run_id
    assert regression.run_id != preset("fedavg", **keys).run_id
    assert find_component_class(BASES["task"], "causal_lm") is find_component_class(
        BASES["task"], "tokens"
    )


@pytest.mark.parametrize(
    ("key", "closest"),
    [
        ("epsilon", "merge.epsilon"),
        ("locl.lr", "local.lr"),
        ("local.epoch", "local.epochs"),
        ("zzz", r"\S+"),
    ],
)
def test_an_unknown_key_suggests_the_closest_three(key, closest):
    with pytest.raises(ConfigError, match=rf"did you mean {closest}\? Other close keys: \S+, \S+$"):
        preset("dfrost", **{key: 1})


def test_custom_columns_may_be_named_like_optional_slots():
    class Noting(BASES["local"]):
        columns = ("compression", "privacy")

    assert preset("fedavg", local=Noting()).local.columns == ("compression", "privacy")

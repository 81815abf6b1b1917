"""One case for each setting and component name that docs/reference/settings.md is generated from.

Values follow from a setting's type, bounds and default. The tables hold the rest, under the name
`key`, `key=value` or `owner key`.
"""

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Literal, get_args, get_origin

import numpy as np
from pydantic import TypeAdapter, ValidationError

import fedscale as fs
from fedscale.config import help_texts
from fedscale.config.settings import inherited_settings
from fedscale.config.slots import BASES, DEFAULTS

SMALL = {"rounds": 2, "data.clients": 6, "data.train_size": 60, "data.test_size": 20}
NARROW_CNN = {"backbone.channels": "2-2"}

SMALL_METHODS = {"dfrost": {"data.name": "fashion", "data.partition": "iid", "local.steps": 1}}
"""Further reductions for the methods whose defaults are slower than FedAvg's."""

EXAMPLES = {
    "backbone.name=timm:NAME": "timm:test_vit",
    "backbone.name=hf:VISION_MODEL": "hf:./vit",
    "backbone.name=hf:LANGUAGE_MODEL": "hf:./llama",
    "backbone.name=FILE.py:FUNCTION": "custom.py:make",
    "algorithm.name=FILE.py:CLASS": "custom.py:Twice",
    "transform.name=FILE.py:CLASS": "custom.py:Half",
    "augment.name=FILE.py:NAME": "custom.py:turn",
    "batch_transform.name=FILE.py:NAME": "torchvision.transforms.v2:MixUp",
    "loss.name=FILE.py:NAME": "torch.nn:CrossEntropyLoss",
}
"""Examples of the component names that are patterns."""

SHORT_DISTILLATION = {"merge.epochs": 1, "merge.generator_steps": 1, "merge.generator_width": 4}
STAND_INS = {
    "backbone.name=timm:test_vit": {"backbone.weights": "random"},
    "algorithm.name=ccvr": {"algorithm.steps": 1},
    "algorithm.name=feddf": {"algorithm.steps": 1},
    "algorithm.name=fedgen": {"algorithm.steps": 1},
    "task.name=generation": {"task.max_new_tokens": 1},
    "backbone.name=lstm": {"backbone.width": 4},
    "backbone.name=leaf_lstm": {"backbone.width": 4},
    **{
        f"backbone.name={name}": {"backbone.width": 4}
        for name in ("fedavg_cnn", "emnist_cnn", "resnet20", "resnet18")
    },
    "merge.name=pfpt": {"merge.loops": 1},
    "merge.name=dense": SHORT_DISTILLATION,
    "merge.name=coboosting": SHORT_DISTILLATION,
}
"""Settings that avoid a component's download or long training.

The test also replaces the pretrained models that need a download with a small transformer.
"""

PREFERRED_OWNERS = ("mlp", "nano", "hf:VISION_MODEL", "ssdfl", "fedbuff", "dense", "topk")
"""The components that stand for the others that share a setting."""

NEED_RAY = ("workers", "clients_per_worker")
"""These start Ray workers, so only their configuration is checked here."""

DERIVED = ("data.sha256",)
"""fedscale computes these from the data, so it must refuse any other value."""

VALUES = {
    "algorithm.refit_before_eval": False,
    "privacy.count_noise": 20,
    "privacy.epsilon": 4,
    "case": "other",
    "clients_per_worker": 3,
    "gpus_per_worker": 0,  # Other values need a GPU.
    "eval_every": 1,
    "data.name": "scenes",
    "data.label": "topic",
    "data.client": "topic",
    "data.group_by": "a",
    "data.order_by": "a",
    "data.split_column": "part",
    "data.keep_columns": "ward_id",
    "data.exclude_columns": "b",
    "data.layout": "{split}/{client}.csv",
    "data.test_client": "u1",
    "data.text": "title",
    "data.mask_classes": "2+1+0",
    "data.mask_ignore": "2",
    "data.synthetic_samples": 12,
    "data.image_size": 16,
    "data.train_size": 80,
    "data.test_size": 30,
    "data.clients": 5,
    "data.public": "10",
    "data.rotation": 30.0,
    "data.sha256": "0" * 64,
    "backbone.channels": "2-4",
    "backbone.weights": "random",
    "backbone.image_size": 32,
    "backbone.length": 16,
    "lora.target_modules": "all-linear",
    "merge.limit": 100,
    "local.ranks": "1-4",
    "graph.file": "edges.txt",
    "graph.edges": "0-1 1-2 2-3 3-4 4-5 5-0 0-3",
    "devices.file": "devices.csv",
    "early_stopping.monitor": "loss",
    "warm_start.path": "saved/runs",
    "warm_start.run": "fedprox",
}
"""Values that do not follow from the type, bounds and default."""

TABLE = {"data.name": "table.csv", "backbone.name": "mlp"}
MASKS = {"data.name": "masks.npz", "backbone.name": "custom.py:segment"}
SEGMENTATION = {**MASKS, "task.name": "segmentation"}
INSTRUCTIONS = {"data.name": "pairs.jsonl", "task.name": "causal_lm"}
ALL_SAMPLES = {"data.train_size": 0, "data.test_size": 0}
SHIFT = {"data.client_groups": 2, "data.local_test": 0.25}
SYNTHETIC = {
    **ALL_SAMPLES,
    "data.name": "synthetic",
    "backbone.name": "linear",
    "data.synthetic_samples": 10,
}
LORA = {"backbone.name": "mlp", "backbone.train": "lora"}
PROMPTS = {"backbone.name": "nano"}
CLOSED_FORM = {**PROMPTS, "regime.average": "uniform", "regime.participation": 1}
RIDGE = {**CLOSED_FORM, "head.name": "ridge"}
ONE_SHOT = {"regime.participation": 1, "rounds": 1}
GOSSIP = {"regime.name": "gossip"}
CLOCK = {"devices.name": "uniform"}
FIXED_GRAPH = {"graph.resample": False}
BUDGET = {"privacy.epsilon": 2}
PUSH_SUM = {"regime.name": "push_sum"}

COMPANIONS = {
    "optimizer.nesterov": {"optimizer.momentum": 0.9},
    "diagnostics": {"regime.name": "ssdfl", **FIXED_GRAPH},
    "local.prompt_lr": PROMPTS,
    "privacy.noise": {"privacy.epsilon": 0},
    **{f"privacy.name={name}": BUDGET for name in ("adaptive", "dp_sgd", "gaussian")},
    "algorithm.own_best_round": {"early_stopping.patience": 0, "early_stopping.min_delta": 1},
    "task.name=causal_lm": {"data.name": "pairs.jsonl", "backbone.name": "hf:./llama"},
    "task.name=generation": {"data.name": "pairs.jsonl", "backbone.name": "hf:./llama"},
    "task.name=regression": {**TABLE, "data.label": "a", "data.partition": "iid"},
    "task.name=segmentation": MASKS,
    "data.partition=natural": TABLE | ALL_SAMPLES,
    "data.label": TABLE,
    "data.group_by": TABLE,
    "data.order_by": TABLE,
    "data.split_column": TABLE | {"data.name": "parts.csv"},
    "data.fold": {"data.folds": 3},
    "data.keep_columns": TABLE | {"data.name": "splits.csv"},
    "data.exclude_columns": TABLE,
    "data.exact_labels": TABLE,
    "data.merge_labels": TABLE,
    "data.use_validation": TABLE | {"data.name": "splits.csv", "data.validation": 0.2},
    "data.test_client": TABLE | ALL_SAMPLES,
    "data.layout": TABLE | ALL_SAMPLES | {"data.name": "sites", "data.clients": 2},
    "data.client": TABLE | ALL_SAMPLES | {"data.clients": 3},
    "data.text": {"data.name": "texts.csv", "backbone.name": "hf:./bert"},
    "data.mask_classes": SEGMENTATION,
    "data.mask_ignore": SEGMENTATION,
    "data.scale=standard": TABLE,
    "data.scale=center": {"backbone.name": "mlp"},
    "data.scale=keep": {"backbone.name": "mlp"},
    "data.unseen_clients": {"data.local_test": 0.25},
    "data.client_groups": {"data.label_noise": 0.5},
    "data.rotation": SHIFT,
    "data.permute_labels": SHIFT,
    "data.synthetic_alpha": SYNTHETIC,
    "data.synthetic_beta": SYNTHETIC,
    "data.synthetic_iid": SYNTHETIC,
    "data.synthetic_samples": SYNTHETIC,
    "backbone.name=lstm": {**INSTRUCTIONS, "data.text": "prompt"},
    "backbone.name=leaf_lstm": {**INSTRUCTIONS, "data.text": "prompt"},
    "backbone.name=hf:./llama": INSTRUCTIONS,
    "backbone.rank": {"backbone.train": "lora"},
    "backbone.gradient_checkpointing": {"backbone.train": "lora"},
    "backbone.keep_classifier": {"backbone.name": "hf:./tuned"},
    "prompts.pool": {"prompts.count": 1},
    "lora.name=standard": LORA,
    "algorithm.name=feddf": {"data.public": "10"},
    "algorithm.name=fedmd": {"data.public": "10"},
    "algorithm.name=fltrust": {"data.public": "10"},
    **{
        f"algorithm.name={name}": GOSSIP
        for name in ("qg_dsgdm", "decentlam", "dfedsam", "epidemic", "dispfl", "dac")
    },
    **{f"algorithm.name={name}": GOSSIP | FIXED_GRAPH for name in ("relaysgd", "l2c")},
    "local.name=d2": {**GOSSIP, **FIXED_GRAPH, "regime.lazy": True},
    "local.name=feddyn": {"regime.average": "uniform"},
    "local.name=hetlora": LORA,
    "local.lr_step_rounds": {"local.lr_schedule": "step"},
    "local.lr_step_factor": {"local.lr_schedule": "step", "local.lr_step_rounds": 1},
    "local.on=prompts": PROMPTS,
    "merge.name=barycenter": PROMPTS,
    "merge.name=matched": PROMPTS,
    "merge.name=coboosting": ONE_SHOT,
    "merge.name=dense": ONE_SHOT,
    "merge.name=fedbn": {"backbone.name": "mlp", "backbone.batch_norm": True},
    "merge.name=ntk": {**GOSSIP, "backbone.name": "mlp"},
    "merge.name=ot": PROMPTS,
    "merge.name=pfpt": PROMPTS,
    "merge.name=products": {**LORA, "backbone.name": "custom.py:make"},
    "graph.name=directed_ring": PUSH_SUM,
    "graph.name=edge_list": {**PUSH_SUM, "graph.file": "edges.txt"},
    "graph.name=exponential": PUSH_SUM,
    "graph.edges": {"graph.file": ""},
    **{f"regime.name={name}": CLOCK for name in ("async_gossip", "fedasync", "fedbuff")},
    **{
        f"regime.name={name}": FIXED_GRAPH
        for name in ("cstc", "pdfl", "sdfl", "ssdfl", "stc", "tthf")
    },
    "ssdfl regime.mix_after": {"local.steps": 2},
    "regime.staleness_b": {"regime.staleness": "hinge"},
    "regime.average=none": {"regime.participation": 1},
    "regime.restat": RIDGE,
    "head.name=fedcgs": CLOSED_FORM,
    "head.name=fedpft": {**CLOSED_FORM, "data.train_size": 150},
    "head.name=ridge": CLOSED_FORM,
    "head.normalise": PROMPTS,
    "devices.name=csv": {"devices.file": "devices.csv"},
    "devices.late": {"devices.deadline": 0.5},
    "privacy.statistics_clip": {**RIDGE, "rounds": 1, "prompts.count": 0},
    "attack.on=prompts": PROMPTS,
    "compression.gamma": GOSSIP,
    "warm_start.name=saved": {"warm_start.path": "other/runs", "warm_start.run": "fedavg"},
}
"""The settings that a setting is refused without."""

SAME_RUN_ID = {
    "algorithm.own_best_round": "it is the default with early stopping",
    "privacy.name=gaussian": "it is the default mechanism",
    "gaussian privacy.calibration": "`all_rounds` is the default if the server adds the noise",
    "privacy.randomness=seed": "built-in datasets use the seed by default",
    "warm_start.name=saved": "`warm_start.path` already selects it",
    "data.exact_labels": "the data's hash tells whether any labels are merged",
    "data.merge_labels": "the data's hash tells whether any labels are merged",
    "data.scale=none": "`auto` resolves to `none` for images",
    "task.name=causal_lm": "a causal language model makes this the default task",
}
"""Why a setting that is not in `LAYOUT_KEYS` leaves the run ID unchanged."""


@dataclass(frozen=True)
class Case:
    key: str
    value: Any
    owner: str
    """The name of the component that has the setting; empty for selectors and run settings."""
    selection: dict
    """The method and the settings that select the owner."""
    is_selector: bool = False
    is_rescaled: bool = False
    """Whether the value only scales a real default, which is neither 0 nor 1."""

    def __str__(self):
        return f"{self.owner} {self.key}={self.value}".strip()

    @property
    def setting(self):
        return {self.key: self.value, **STAND_INS.get(f"{self.key}={self.value}", {})}

    @property
    def names(self):
        return f"{self.owner} {self.key}", f"{self.key}={self.value}", self.key

    def look_up(self, table):
        return next((table[name] for name in self.names if name in table), None)


def other_values(key, owner, field, default):
    """Return the values to try: all other options, or one small valid number."""
    for name in (f"{owner} {key}", key):
        if name in VALUES:
            return [VALUES[name]]
    if get_origin(field.annotation) is Literal:
        return [option for option in get_args(field.annotation) if option != default]
    if isinstance(default, bool):
        return [not default]
    candidates = {
        int: lambda: (2, 3, default + 1),
        float: lambda: (default / 2, 0.5, default * 2),
    }.get(field.annotation, tuple)()
    bounded = TypeAdapter(Annotated[field.annotation, field])
    for value in candidates:
        with suppress(ValidationError):
            if value not in (default, SMALL.get(key)):
                return [bounded.validate_python(value)]
    raise LookupError(f"add a value for {key} to VALUES in {__file__}")


def slot_cases(slot):
    """Yield a case for each component of a kind, and for each line that documents a setting."""
    method = help_texts.REFERENCE_METHODS.get(slot, "fedavg")
    default, classes = getattr(fs.preset(method), slot), help_texts._documented_classes(slot)
    selector, selections = f"{slot}.{BASES[slot].selector}", {}
    for name, kind in classes.items():
        selections[name] = {"method": method}
        if kind is not type(default):
            value = EXAMPLES.get(f"{selector}={name}", name)
            case = Case(selector, value, "", {"method": method}, is_selector=True)
            yield case
            selections[name] |= case.setting | (case.look_up(COMPANIONS) or {})
    implied = [name for name, kind in classes.items() if kind is type(default or DEFAULTS[slot])]
    for names, lines in help_texts._setting_lines(classes, {}, default).items():
        owner = next(name for name in (*implied, *PREFERRED_OWNERS, *names) if name in names)
        kind, selection = classes[owner], selections[owner]
        inherited = inherited_settings(default, kind, {}) if default else {}
        for key in keys_in("\n".join(lines)):
            field = kind.model_fields[name := key.partition(".")[2]]
            current = selection.get(key, inherited.get(name, field.default))
            for value in other_values(key, owner, field, current):
                is_rescaled = isinstance(current, float) and current not in (0, 1)
                yield Case(key, value, owner, selection, is_rescaled=is_rescaled and value != 0)


def documented_cases():
    fedavg = fs.preset("fedavg")
    for key, field in fs.RunConfig.model_fields.items():
        if key not in (*BASES, "method", "scale", "overridden"):
            for value in other_values(key, "", field, getattr(fedavg, key)):
                yield Case(key, value, "", {"method": "fedavg"})
    for slot in BASES:
        yield from slot_cases(slot)


def keys_in(text):
    return re.findall(r"(?m)^ *- `([\w.]+)=", text)


def keys_in_reference():
    return {*keys_in(help_texts.render_reference())}


CUSTOM = """
import fedscale as fs
from torch import nn

def make(num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 4), nn.Tanh(), nn.Linear(4, num_classes))

def segment(num_classes):
    return nn.Conv2d(3, num_classes, 1)

class Twice(fs.Algorithm):
    def client_update(self, client, message):
        client.train(client.model, epochs=2)
        return {"model": client.model.state_dict()}

class Half(fs.Transform):
    def apply(self, update, rng):
        return update / 2

def turn(image):
    return image.rotate(10)
"""


def write_files(folder):
    """Write the custom code, data and models that the tables name."""
    import timm
    import transformers

    from tests.support import languages

    for method, name, rounds in (
        ("fedavg", "saved", 2),
        ("fedavg", "other", 1),
        ("fedprox", "other", 2),
    ):
        fs.run(
            fs.preset(method, **SMALL | NARROW_CNN | {"rounds": rounds}), results=str(folder / name)
        )
    rng = np.random.default_rng(0)
    (folder / "custom.py").write_text(CUSTOM)
    (folder / "edges.txt").write_text("".join(f"{u} {(u + 1) % 6}\n" for u in range(6)))
    devices = "".join(f"{u + 1},{u + 2},20,0.01,1\n" for u in range(6))
    (folder / "devices.csv").write_text(f"speed,upload,download,latency,availability\n{devices}")

    def words(count):
        return " ".join(rng.choice(languages.WORDS, count))

    rows = [f"{words(6)},{words(6)},{n % 2},{n % 3},{n % 7}\n" for n in range(120)]
    (folder / "texts.csv").write_text("text,title,label,topic,client\n" + "".join(rows))
    rows = [f"{rng.normal(3)},{rng.normal()},{n % 2},{n % 3},u{n % 7}\n" for n in range(120)]
    (folder / "table.csv").write_text("a,b,label,topic,client\n" + "".join(rows))
    splits = ["train", "train", "train", "val", "test"]
    marked = [f"{splits[n % 5]},{n % 7},{row}" for n, row in enumerate(rows)]
    (folder / "splits.csv").write_text("split,ward_id,a,b,label,topic,client\n" + "".join(marked))
    (folder / "parts.csv").write_text("part,ward_id,a,b,label,topic,client\n" + "".join(marked))
    (folder / "sites/train").mkdir(parents=True)
    for site, own in (("north", rows[:60]), ("south", rows[60:])):
        (folder / f"sites/train/{site}.csv").write_text("a,b,label,topic,user\n" + "".join(own))
    pairs = [{"prompt": words(3), "response": words(40)} for _ in range(120)]
    (folder / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    images = rng.integers(0, 256, (120, 8, 8, 3), dtype=np.uint8)
    np.savez(folder / "masks.npz", x=images, y=images[..., 0] // 86)
    languages.write_architecture(folder / "llama", "llama", max_position_embeddings=256)
    languages.write_architecture(folder / "bert", "bert", max_position_embeddings=256)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(**sizes, intermediate_size=8, image_size=16, patch_size=8)
    transformers.ViTModel(config).save_pretrained(folder / "vit")
    tuned = timm.create_model("test_resnet", num_classes=10)
    timm.models._hub.save_for_hf(tuned, folder / "tuned", safe_serialization=True)

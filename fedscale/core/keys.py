"""Lists of settings that need special handling in run IDs and stored results.

For example, worker counts are left out of run IDs, and a setting that a stored run lacks is read
with its neutral value.

A run ID contains a hash of the run's settings, so that stored results can be reused. A slot is a
section of the configuration that holds one replaceable component, such as `merge` for the
aggregation rule. A setting's key has the form `slot.name`, or only `name` at the top level.
"""

from __future__ import annotations

from typing import Any

from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.introspection.signatures import own_annotations

LAYOUT_KEYS = (
    "workers",
    "clients_per_worker",
    "cpus_per_worker",
    "gpus_per_worker",
    "compile",
    "scale",
    "overridden",
    "case",
)
"""Resource settings and labels. They do not affect results and are not part of the run ID."""

SCHEDULE_KEY = "local.lr_schedule"
"""The setting that selects a run's `scheduler`, and then repeats `scheduler.name`."""

NOISE_SOURCE_KEYS = ("privacy.randomness", "privacy.sha256")
"""The settings that choose the random numbers of a private run, but not their distribution.

Runs that differ only in these are repetitions of one configuration.
"""

ALWAYS_OMITTED: dict[str, Any] = {
    "task.name": "classes",
    "task.measures": "accuracy",
    "data.validation": 0.0,
    "data.label": "",
    "data.text": "",
    "data.amounts": False,
    "data.image_size": 0,
    "data.scale": "none",
    "optimizer.weight_decay": 0.0,
    "prompts.start": "noise",
}
"""Settings that are left out of a run ID whenever they have these values.

The rule goes by the key alone, so it also covers a user's component with a field of the same name.
The table is closed: add new settings to `LATER` instead.
"""

LATER: dict[str, Any] = {
    **ALWAYS_OMITTED,
    "algorithm.finetune_lr": 0.0,
    "algorithm.own_best_round": False,
    "algorithm.pretrain_epochs": 0,
    "algorithm.refit_before_eval": False,
    "algorithm.restart_lr": False,
    "attack.first_round": 1,
    "attack.last_round": 0,
    "backbone.batch_norm": False,
    "backbone.conv_init": "pytorch",
    "backbone.gradient_checkpointing": False,
    "backbone.keep_classifier": False,
    "backbone.template": "auto",
    "compile": False,
    "data.client": "",
    "data.client_groups": 1,
    "data.eval_clients": 0,
    "data.exact_labels": False,
    "data.exclude_columns": "",
    "data.fold": 0,
    "data.folds": 0,
    "data.group_by": "",
    "data.keep_columns": "",
    "data.label_noise": 0.0,
    "data.layout": "",
    "data.local_test": 0.0,
    "data.mask_classes": "",
    "data.mask_ignore": "",
    "data.masks": False,
    "data.merge_labels": False,
    "data.order_by": "",
    "data.permute_labels": False,
    "data.public": "",
    "data.public_sha256": "",
    "data.rotation": 0.0,
    "data.split_column": "",
    "data.split_sha256": "",
    "data.synthetic_alpha": 1.0,
    "data.synthetic_beta": 1.0,
    "data.synthetic_iid": False,
    "data.synthetic_samples": 0,
    "data.test_client": "",
    "data.unseen_clients": 0,
    "data.use_validation": False,
    "early_stopping.tie_break": "earliest",
    "fast_paths": True,
    "local.drop_last": False,
    "local.drop_tiny_batch": False,
    "local.lr_schedule": "constant",
    "local.lr_step_factor": 0.1,
    "scheduler.steps_per_round": 1,
    "local.lr_step_rounds": 10,
    "local.random_crop": 0,
    "local.random_flip": False,
    "local.warmup_rounds": 0,
    "optimizer.max_grad_norm": 0.0,
    "optimizer.nesterov": False,
    "privacy.calibration": "all_rounds",
    "privacy.randomness": "auto",
    "privacy.sha256": "",
    "prompts.head_init": "zeros",
    "regime.clients_per_round": 0,
    "regime.mix_after": "instance",
    "server.follow_schedule": False,
    "task.pooled_variance": False,
    "warm_start.head": "saved",
}
"""Settings that a stored run may lack, each with its neutral value, at which it has no effect.

At that value the setting is omitted from the run ID, so stored runs keep their IDs. For the keys
that are not in `ALWAYS_OMITTED`, only the built-in setting is omitted. If a user's component has
an unrelated field of the same name, that field always enters the run ID.
"""

ONLY_FOR: dict[str, tuple[str, ...]] = {
    "algorithm.finetune_lr": ("fedavg_ft", "fedbabu"),
    "algorithm.own_best_round": ("local_only",),
    "algorithm.pretrain_epochs": ("fedmd",),
    "algorithm.refit_before_eval": ("fedrep", "pfedme"),
    "algorithm.restart_lr": ("fedavg_ft", "fedbabu"),
    "backbone.batch_norm": ("mlp",),
    "backbone.conv_init": ("cnn",),
    "backbone.gradient_checkpointing": (),
    "backbone.keep_classifier": (),
    "backbone.template": (),
    "optimizer.nesterov": ("sam", "sgd"),
    "privacy.calibration": ("dp_sgd", "gaussian"),
    "regime.clients_per_round": ("gossip", "server"),
    "regime.mix_after": ("cstc", "gossip", "pdfl", "sdfl", "ssdfl", "stc", "tthf"),
    "server.follow_schedule": ("sgd",),
    "task.pooled_variance": ("numbers",),
}
"""The keys of `LATER` that only some components have, each with the names of those components.

For example, `fill_added_settings` adds `backbone.batch_norm` only to runs with `backbone.name=mlp`.
The settings of language models list no component, so they are never filled in.
`python tests/released/test_added_settings.py` writes this table from the components' fields, and
adds each new setting to `LATER` with its default.
"""

OPTIONAL_SLOTS = (
    "lora",
    "scheduler",
    "server",
    "privacy",
    "attack",
    "compression",
    "devices",
    "algorithm",
    "transform",
    "early_stopping",
    "warm_start",
    "weight_averaging",
    "augment",
    "batch_transform",
    "loss",
)
"""Slots that stay empty unless a method or the user fills them."""

TRAINING_SLOTS = ("local", "optimizer", "augment", "batch_transform", "loss")
"""The slots that a run without local training does not use."""

SOMETIMES_EMPTY_SLOTS = (
    "optimizer",
    "prompts",
    "local",
    "merge",
    "graph",
    "head",
    "metric",
    *OPTIONAL_SLOTS,
)
"""The optional slots, and those that some runs do not need, such as `graph` with a server."""

SPELLINGS = {
    "task.name": {"classification": "classes", "regression": "numbers", "causal_lm": "tokens"}
}
"""Values that are documented under one name, but stored in results and run IDs under another.

For example, a user writes `task.name=regression`, and the results store "numbers".
"""

ALWAYS_CONNECTED = ("barabasi_albert", "complete", "grid", "ring")
"""Topologies that are always connected.

`graph.connect` has no effect on them, so their run IDs are computed with `graph.connect=allow`.
"""


def spell_setting(key: str, value: str) -> str:
    """Return `key=value` for a message, with the documented spelling of a stored value."""
    documented = {stored: name for name, stored in SPELLINGS.get(key, {}).items()}
    return f"{key}={documented.get(value, value)}"


def selector_key(slot: str) -> str:
    """Return the key of the setting that selects a component, such as `graph.name` for "graph"."""
    return "data.partition" if slot == "data" else f"{slot}.name"


def fill_added_settings(config: dict[str, Any]) -> dict[str, Any]:
    """Complete a stored configuration with the neutral values of the settings that it lacks.

    `config` is nested by slot, as in {"rounds": 5, "local": {"lr": 0.1}}.
    """
    result = {**config}
    for key, value in LATER.items():
        slot, _, name = key.partition(".")
        if not name:  # a top-level setting
            result.setdefault(key, value)
            continue
        if slot in SOMETIMES_EMPTY_SLOTS and slot not in result:
            continue  # The run has no component in this slot.
        settings = result.get(slot, {})
        selector = selector_key(slot).partition(".")[2]  # This is "name" or "partition".
        component = settings.get(selector)  # For the slot "regime", this may be "gossip".
        applies = key not in ONLY_FOR or component in ONLY_FOR[key]
        if key == "backbone.keep_classifier":  # Pretrained vision models have no fixed names.
            applies = str(component).startswith(("timm:", "hf:")) and "image_size" in settings
        if not applies:
            continue
        result[slot] = {name: value, **settings}  # A stored value takes precedence.
    return result


RUNS = "runs"
"""Name of the sweep that single runs are recorded in."""


def is_neutral_addition(model: Any, name: str) -> bool:
    """Return whether the setting `name` can be left out of the run ID.

    This holds for a built-in setting of `LATER` at its neutral value, as `local.warmup_rounds=0`
    is. It never holds for a field that a user's class declares. `model` is a component or a
    `RunConfig`.
    """
    slot = getattr(type(model), "slot", "")
    key = f"{slot}.{name}" if slot else name
    value = vars(model)[name]
    # `RunConfig` itself leaves the settings in `ALWAYS_OMITTED` out of the run ID at their neutral
    # values, even if a user's class declares them.
    if key in ALWAYS_OMITTED:
        return False
    # The additions are the settings in `LATER` and some fields of `RunConfig`: its optional
    # components, such as "privacy", and "overridden", which lists the changes to a benchmark.
    is_addition = key in (*LATER, *OPTIONAL_SLOTS, "overridden")
    if not is_addition:
        return False
    neutral_value = LATER.get(key)  # This is None for those fields of `RunConfig`.
    declarer = next(base for base in type(model).__mro__ if name in own_annotations(base))
    return is_builtin_class(declarer) and bool(value == neutral_value)


HASHED_HOOKS = {
    "Part": {"eval_parameters": "deploy", "finalize": "serve"},
    "Data": {"split": "share"},
    "Head": {"feature_statistics": "describe"},
    "Optimizer": {"effective_steps": "reach"},
    "Regime": {"collect_client_stats": "survey"},
    "Task": {"target_type": "takes"},
}
"""The words that stand for these hooks in stored run IDs and in seeds. They must never change."""
SEED_NAMES = {name: word for hooks in HASHED_HOOKS.values() for name, word in hooks.items()}
TARGET_TYPES = {"classes": "multiclass", "numbers": "continuous", "several": "multilabel"}
"""The label type that a dataset stores → the `Task.target_type` that accepts it."""

"""`RunConfig`, the immutable and validated description of one run.

It holds one component of each kind, such as the model and the aggregation rule. Settings have
dotted keys such as `merge.epsilon`, and each is an int, float, str or bool so that it fits a typed
Parquet column. This module imports neither PyTorch nor Ray, so invalid input is rejected quickly.

A component is a `Part`, and the field that holds it is called its slot. The first half of this
module defines `RunConfig`, its validation and its run ID. The second half is `build`, which creates
a configuration from a method's values and the user's overrides.

Several functions have the decorator `backward_compatible`. It translates the names and formats of
older releases, and its string names the function in `fedscale.compat` that does so.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import ConfigDict, Field, SkipValidation, ValidationError, model_validator

from fedscale import seeds
from fedscale.algorithms._runtime.base import Algorithm
from fedscale.benchmarks._base import NAME as SCALE_NAME
from fedscale.compat.decorators import backward_compatible, renamed_attributes
from fedscale.compat.members import is_neutral_addition, legacy_members, names_used
from fedscale.config._early_stopping import EarlyStopping
from fedscale.config._personalization import is_personalized
from fedscale.config._warm_start import WarmStart
from fedscale.config.settings import (
    ConfigError,
    Leaf,
    apply_overrides,
    check_needs,
    choices,
    find_component_class,
    format_validation_error,
    gpu_share,
    iter_settings,
    suggest_keys,
)
from fedscale.config.slots import (
    BASES,
    DEFAULTS,
    call_config_hook,
    check_columns,
    component_settings,
    fill_slot,
    is_switched_off,
    reconcile_task_and_data,
    requested_task,
    resolve_component,
    with_defaults,
)
from fedscale.data.base import Data
from fedscale.graphs.base import Graph
from fedscale.graphs.rounds import uses_custom_weights
from fedscale.heads.base import Head
from fedscale.identity.portable import PortableModel
from fedscale.local.base import Local
from fedscale.local.optimizers import Optimizer
from fedscale.merge.base import Merge
from fedscale.metrics._component import Metric
from fedscale.models.base import Backbone, Prompts
from fedscale.models.lora import LoRA
from fedscale.part import Part, overrides_hook
from fedscale.records.keys import (
    ALWAYS_CONNECTED,
    ALWAYS_OMITTED,
    LATER,
    LAYOUT_KEYS,
    OPTIONAL_SLOTS,
)
from fedscale.regimes.base import Regime
from fedscale.server_optimizers.base import ServerOptimizer
from fedscale.tasks.base import Task
from fedscale.tasks.causal_lm import Tokens
from fedscale.tasks.classification import CLASSES
from fedscale.timing.devices import Devices
from fedscale.updates._transform import Transform
from fedscale.updates.attacks import Attack
from fedscale.updates.compression import Compression
from fedscale.updates.privacy import Privacy

METHOD_NAME = r"^[A-Za-z][A-Za-z0-9_]{0,63}$"
MAX_STEPS = 99_999
"""Maximum steps per run, limited by the five digits in result file names."""


# These two decorators serve programs for older releases, in which some members had other names. For
# example, `config.cycles` still works, and returns `config.regime.cycles`.
@legacy_members
@renamed_attributes(analytic="head.from_statistics", cycles="regime.cycles")
class RunConfig(PortableModel):
    """The complete, immutable configuration of one run. Usually created with `preset`.

    A component that the run does not use is None. For example, a run with a server has no graph.

    Examples:
        >>> import fedscale as fs
        >>> config = fs.preset("fedavg")
        >>> changed = config.replace({"local.lr": 0.1})
        >>> changed.local.lr, changed.graph, changed.run_id == config.run_id
        (0.1, None, False)
    """

    model_config = ConfigDict(frozen=True, extra="forbid", arbitrary_types_allowed=True)

    method: Annotated[str, Field(pattern=METHOD_NAME)] = "dfrost"
    """Name of the method, as listed by `fedscale methods`."""
    scale: Annotated[str, Field(pattern=SCALE_NAME)] = "paper"
    """The preset scale or benchmark that the settings started from. Only a label."""
    overridden: str | None = None
    """On a benchmark, the keys of the settings that were changed, separated by spaces; otherwise
    None. Only a label, which `preset` and `replace` maintain."""
    case: str = ""
    """Name of the sweep case that this run belongs to. Only a label."""
    seed: Annotated[int, Field(ge=0, le=2**62)] = 0
    """Seed of all random number streams."""
    rounds: Annotated[int, Field(ge=0, le=99_999)] = 40
    """Number of communication rounds, or cycles in SSD-FL, where 0 only forms the clusters."""
    eval_every: Annotated[int, Field(ge=1, le=99_999)] = 1
    """Evaluation interval in rounds. The final round is always evaluated."""
    precision: Literal["auto", "float32", "tf32", "bfloat16"] = "auto"
    """Compute dtype. `auto` is bfloat16 for prompt tuning and for LoRA on language models, on
    hardware that has it, and otherwise float32. `tf32` is float32 with faster, less precise matrix
    products and convolutions on GPUs that have TF32, and plain float32 elsewhere."""
    diagnostics: bool = False
    """Also record the quantities bounded by Theorem 1 of D-FROST (merge_objective, merge_delta,
    merge_bound) or by (28), (31) and (32) of SSD-FL (gaps, stationarity). Slows the run.
    """
    # These fields are the slots. Pydantic skips them, because the validator `_parts` below builds
    # their components. `backbone` is the model, `local` the local update, `merge` the aggregation
    # rule, `server` the server optimizer, `regime` the communication protocol and `head` the
    # classifier.
    task: SkipValidation[Task] = CLASSES
    data: SkipValidation[Data]
    backbone: SkipValidation[Backbone]
    prompts: SkipValidation[Prompts]
    lora: SkipValidation[LoRA | None] = None
    algorithm: SkipValidation[Algorithm | None] = None
    local: SkipValidation[Local]
    optimizer: SkipValidation[Optimizer]
    merge: SkipValidation[Merge]
    server: SkipValidation[ServerOptimizer | None] = None
    graph: SkipValidation[Graph]
    regime: SkipValidation[Regime]
    head: SkipValidation[Head]
    metric: SkipValidation[Metric]
    devices: SkipValidation[Devices | None] = None
    transform: SkipValidation[Transform | None] = None
    privacy: SkipValidation[Privacy | None] = None
    attack: SkipValidation[Attack | None] = None
    compression: SkipValidation[Compression | None] = None
    early_stopping: SkipValidation[EarlyStopping | None] = None
    warm_start: SkipValidation[WarmStart | None] = None
    workers: Annotated[int, Field(ge=0, le=100_000)] = 0
    """Number of Ray worker processes per run. 0 runs in the current process, without Ray."""
    clients_per_worker: Annotated[str, Field(pattern=r"^(auto|[1-9][0-9]{0,8})$")] = "auto"
    """Clients per worker process, as an alternative to setting `workers`."""
    cpus_per_worker: Annotated[int, Field(ge=0, le=1024)] = 0
    """CPUs reserved per worker. 0 means up to 8 for a single run without Ray, otherwise 1."""
    gpus_per_worker: Annotated[
        str, Field(pattern=r"^(auto|[0-9]+(\.[0-9]*)?([eE]-?[0-9]+)?|\.[0-9]+)$")
    ] = "auto"
    """GPUs per worker: a whole number or a fraction 1/k. `auto` gives each worker one GPU, or
    shares them if there are more workers than GPUs.
    """
    compile: bool = False
    """Run the training step through `torch.compile`. Results change only by rounding. If the model
    or the machine cannot compile, the run continues without it and warns."""
    fast_paths: bool = True
    """Use faster, equivalent code for the models that are known to allow it. `false` trains every
    model as a plain `nn.Module` with autograd and `torch.optim`, to check a result."""

    # The decorator converts arguments that have the first release's format to the current one.
    @backward_compatible("calls.run_config")
    def __init__(self, **values: Any) -> None:
        """Validate the settings; each component may be an object or a mapping of its settings.

        Omitted components use their defaults.
        """
        super().__init__(**values)

    # Pydantic calls `_parts` with the constructor's arguments, and `_check` with the new object.
    @model_validator(mode="before")
    @classmethod
    def _parts(cls, values: Any) -> Any:
        """Build every component, adapt them to each other, and set the unused ones to None."""
        if not isinstance(values, Mapping):
            return values
        values = {**values}
        # These two settings are stored as text, because they may be "auto", but accept numbers.
        for key in ("clients_per_worker", "gpus_per_worker"):
            if isinstance(values.get(key), int | float) and not isinstance(values[key], bool):
                values[key] = repr(values[key])
        # `with_defaults` adds the default component of each missing slot that is not optional, and
        # `fill_slot` turns a mapping of settings into a component.
        parts = {slot: fill_slot(slot, value) for slot, value in with_defaults(values).items()}
        # The task and the data must agree on whether the labels are classes, numbers or masks.
        parts["task"], parts["data"] = reconcile_task_and_data(parts["task"], parts["data"])  # type: ignore[arg-type]
        # Unless the user has chosen how prompts are initialized, they get the model's default.
        parts["prompts"] = parts["prompts"].suited(parts["backbone"])  # type: ignore[attr-defined]
        # A graph that refers to clients by name looks those names up in the dataset.
        parts["graph"] = parts["graph"]._for_data(parts["data"])  # type: ignore[attr-defined]
        # A component can make others unnecessary, as a server does the graph. `call_config_hook`
        # calls the method with `parts`, and turns an error in custom code into a ConfigError.
        unused = {
            slot for part in parts.values() for slot in call_config_hook(part.unused_slots, parts)
        }
        # `BASES` maps every slot to the base class of its components.
        return values | {slot: None if slot in unused else parts.get(slot) for slot in BASES}

    @model_validator(mode="after")
    def _check(self) -> RunConfig:
        """Check that the settings and components are compatible with each other."""
        # This inherited method hashes the source code of the custom components. The hashes enter
        # the run ID, so that editing such a component gives a new run.
        self._identify(self.own_parts)
        if not self.case.isprintable():
            raise ValueError(
                f"case={self.case!a}: this run label contains a control character; use printable "
                "characters only"
            )
        if self.rounds == 0 and not self.regime.forms_clusters:
            raise ValueError(
                f"rounds=0: must be at least 1 when {self.regime.as_setting} (0 is only "
                "valid for methods that form clusters, such as ssdfl)"
            )
        # A step is one communication round. `total_steps` usually equals `rounds`, but is larger in
        # protocols in which that setting counts cycles of several steps.
        if self.total_steps > MAX_STEPS:
            raise ValueError(
                f"rounds={self.rounds}: the run would have {self.total_steps} steps, but at most "
                f"{MAX_STEPS} are supported; reduce rounds, or the communication steps per round "
                "(regime.tau_a and regime.tau_r)"
            )
        _check_components(self)
        # With `fast_paths=false`, the model is trained as an ordinary `nn.Module`. This is called
        # the plain path, and not every model has one.
        if not (self.fast_paths or self.backbone._has_plain_path):
            raise ValueError(
                f"fast_paths=false: {self.backbone.as_setting} has no plain path in this run, "
                "because prompt tuning, pretrained language models and custom learners have their "
                "own training code; remove the setting"
            )
        # A protocol records diagnostics by overriding the method `observer`.
        regime_has_diagnostics = type(self.regime).observer is not Regime.observer
        if self.diagnostics and not (regime_has_diagnostics or self.merge.has_diagnostics):
            raise ValueError(
                f"diagnostics=True: there is nothing to record with {self.merge.as_setting} and "
                f"{self.regime.as_setting}, which define no convergence diagnostics; remove this "
                "setting"
            )
        # These two calls raise an error if the settings of the workers are invalid.
        self.blocks()
        gpu_share(self.gpus_per_worker)
        return self

    def __deepcopy__(self, memo: Any = None) -> RunConfig:
        return self  # immutable

    @property
    def parts(self) -> tuple[Part, ...]:
        """All components that the run uses: data partition, model, aggregation rule and so on."""
        return tuple(part for slot in BASES if (part := getattr(self, slot)) is not None)

    @property
    def own_parts(self) -> tuple[Part, ...]:
        """The custom components, that is, those not built into fedscale."""
        # `origin` says where a custom class was loaded from, and is None for a built-in class.
        return tuple(part for part in self.parts if part.origin)

    @property
    def ignored_settings(self) -> dict[str, str]:
        """The settings that have no effect in this run, as {dotted key: explanation}."""
        return {
            f"{part.slot}.{name}": reason
            for part in self.parts
            for name, reason in part.ignored_settings(self).items()
        }

    def blocks(self) -> list[range]:
        """Return the range of client IDs assigned to each worker (one range when `workers=0`)."""
        clients = self.data.clients
        per_worker = self.clients_per_worker
        count = self.workers
        if per_worker != "auto":
            count = -(-clients // int(per_worker))  # rounded up
            if self.workers not in (0, count):
                raise ValueError(
                    f"clients_per_worker={per_worker}: {clients} clients need {count} workers, but "
                    f"workers={self.workers}; set only one of the two"
                )
        if count > clients:
            raise ValueError(
                f"workers={count}: there are more workers than clients; use at most {clients}"
            )
        if per_worker == "auto":  # The ranges are as equal as possible.
            num_ranges = max(count, 1)
            bounds = [i * clients // num_ranges for i in range(num_ranges + 1)]
        else:  # The last worker gets the remainder.
            bounds = [min(i * int(per_worker), clients) for i in range(count + 1)]
        return [range(a, b) for a, b in pairwise(bounds)]

    @property
    def total_steps(self) -> int:
        """The total number of communication rounds in the run.

        It can exceed `rounds`: in SSD-FL, for example, that setting counts cycles of several
        rounds.
        """
        return self.regime.total(self)

    @property
    def trains(self) -> bool:
        """Whether the run includes local training, which training-free methods such as AFL skip."""
        return self.local is not None

    @property
    def personalized(self) -> bool:
        """Whether each client has its own model or layers, as in Ditto and FedBN."""
        # With `merge.head=local`, the classifier head is not aggregated.
        return self.merge.head == "local" or any(map(is_personalized, self.parts))

    @property
    def serves(self) -> bool:
        """Whether the server trains a final model after the last round."""
        # A component does this training in its method `finalize`, for example by distillation.
        return any(overrides_hook(part, "finalize") for part in self.parts)

    @property
    def _depends_on_length(self) -> bool:
        """Whether the first rounds of this run may differ from a complete run with fewer rounds."""
        if self.serves:  # The server's final training follows whichever round is the last.
            return True
        # Each of the `rounds` takes the same number of steps, so a remainder means that the
        # protocol appends a step to the run. For example, 40 rounds take 41 steps with
        # `regime.restat=true`, which recomputes the classifier's feature statistics at the end.
        has_extra_final_step = self.total_steps % self.rounds != 0
        if has_extra_final_step:
            return True
        if not self.algorithm:
            return False
        # An algorithm may read the length of the run, as in `client.config.rounds`. `names_used`
        # returns the attribute and global names that occur in the code of its class.
        return bool(names_used(type(self.algorithm)) & {"rounds", "total_steps"})

    @property
    def cpus(self) -> int:
        """CPUs that Ray reserves for a worker."""
        return self.cpus_per_worker or 1

    @property
    def uses_ray(self) -> bool:
        """Whether clients run in Ray worker processes."""
        return self.workers > 0 or self.clients_per_worker != "auto"

    def stream(self, purpose: str, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return a random generator determined by the run's seed, `purpose`, round and client.

        `purpose` names what the numbers are used for and must be one of `seeds.PURPOSES`.
        """
        return seeds.stream(self.seed, purpose, round, client)

    def rng(self, part: Part, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return a random generator determined by the seed, class of `part`, round and client."""
        return seeds.component_stream(self.seed, type(part).__name__, round, client)

    def flat(self) -> dict[str, Leaf]:
        """Return every setting under its dotted key, in declaration order."""
        settings: dict[str, Leaf] = {}
        for key in type(self).model_fields:
            value = getattr(self, key)
            if value is None:
                continue
            if key in BASES:
                # The result has the component's name, its settings and the hash of its source code.
                # The inherited method `code` returns that hash, or "" for a built-in component.
                by_name = component_settings(value, self.code(key))
                settings |= {f"{key}.{name}": setting for name, setting in by_name.items()}
            else:
                settings[key] = value
        return settings

    def json_text(self) -> str:
        """Return the configuration as JSON, with sorted keys and no spaces."""
        tree = {
            key: component_settings(value, self.code(key)) if isinstance(value, Part) else value
            for key in type(self).model_fields
            if (value := getattr(self, key)) is not None
        }
        return json.dumps(tree, sort_keys=True, separators=(",", ":"))

    # The decorator changes the result only for SSD-FL. It converts the clustering settings to their
    # earlier form, so that stored runs keep their IDs.
    @backward_compatible("clusters.content")
    def content(self) -> dict[str, Leaf]:
        """Return the settings that are hashed into the run ID, omitting hardware and display names.

        Weight files, custom data and custom code are identified by content, not by path.
        """
        settings = self.flat()
        custom_slots = self._identities.keys()  # `_check` has hashed the code in these slots.
        # A selector is the setting that chooses a component's class, such as `merge.name`. For a
        # custom class it may contain a file path, which must not affect the run ID.
        for slot in custom_slots:
            part = getattr(self, slot)
            settings[f"{slot}.{part.selector}"] = type(part).__name__
        has_custom_graph = "graph" in custom_slots
        # `graph.connect` says how to treat a disconnected graph. If a built-in topology is always
        # connected, all values of that setting give the same run, and therefore the same ID.
        if settings.get("graph.name") in ALWAYS_CONNECTED and not has_custom_graph:
            settings["graph.connect"] = "allow"
        # Older releases ignored the mixing weights that a custom graph provides, so their results
        # must not be reused. `graph.mixing` is not a real setting, and only changes the run's hash.
        if has_custom_graph and uses_custom_weights(self):
            settings["graph.mixing"] = "as drawn"

        omitted = self._keys_outside_run_id(settings)
        return {key: value for key, value in settings.items() if key not in omitted}

    def _keys_outside_run_id(self, settings: Mapping[str, Leaf]) -> list[str]:
        """Return the keys that are left out when the run's `settings` are hashed."""
        # `LAYOUT_KEYS` are the labels, such as `case`, and hardware settings, such as `workers`.
        omitted = [*LAYOUT_KEYS, *_file_location_keys(self, settings)]
        # `LATER` maps each setting that was added after the first release to the value that gives
        # the previous behaviour. For example, a run with `fast_paths=True` is hashed without that
        # key, and so has the same ID as before the setting existed.
        for key, previous_value in LATER.items():
            if settings.get(key) == previous_value and self._may_omit(key):
                omitted.append(key)
        return omitted

    def _may_omit(self, key: str) -> bool:
        """Return whether a key from `LATER` may be left out of this run's ID.

        It may be, unless it belongs to a custom component whose author has declared a field of the
        same name. For example, a user's own attack may have had a field `first_round` before the
        built-in attacks got one. Its value has always been hashed, and must remain so.
        """
        slot, _, name = key.partition(".")
        is_top_level = not name
        if is_top_level:
            return True
        # `ALWAYS_OMITTED` has a few keys of `LATER` that an earlier release omitted even for custom
        # components. They are still omitted, so that the run IDs of that release stay valid.
        if key in ALWAYS_OMITTED:
            return True
        component = getattr(self, slot)
        if not component.origin:  # The component is built in.
            return True
        # A custom class may omit the setting only if it inherits the field from a built-in class.
        return is_neutral_addition(component, name)

    @cached_property
    def run_id(self) -> str:
        """The run ID: method, seed and a hash of the settings that affect results."""
        return run_id_of(self.content())

    # The decorator translates the keys of older releases in `overrides` to the current ones.
    @backward_compatible("calls.replace")
    def replace(self, overrides: Mapping[str, Any], spare: list[str] | None = None) -> RunConfig:
        """Return a validated copy with `overrides` applied. They and `spare` are as in `preset`.

        Raises:
            ConfigError: a key is unknown or a value is invalid.
        """
        # An override that does not apply to this run is an error, unless `spare` is a list. `build`
        # then appends its key to that list instead.
        fields = ((key, getattr(self, key)) for key in type(self).model_fields)
        return build({k: value for k, value in fields if value is not None}, overrides, spare)


def _check_components(run: RunConfig) -> None:
    """Let each component reject a run that it cannot work in."""
    # An algorithm and a privacy mechanism have mandatory checks in `_check_run`. These are separate
    # from the method `check`, because a user's subclass may override that one.
    if run.algorithm is not None:
        run.algorithm._check_run(run)
    check_needs(run.parts)  # What one component `needs`, such as a server, another must offer.
    if run.privacy is not None:
        call_config_hook(run.privacy._check_run, run)
    for part in run.parts:
        call_config_hook(part.check, run)
        # The result columns that a custom component adds must not have the name of a built-in
        # column or of a field of `RunConfig`. The name of an optional slot, such as "privacy", is
        # allowed, because only its dotted keys are columns.
        if part.origin and part.columns:
            check_columns(part, type(run).model_fields.keys() - OPTIONAL_SLOTS)


def _file_location_keys(run: RunConfig, settings: Mapping[str, Leaf]) -> list[str]:
    """Return the keys that only say where a file is, so that moving it keeps the run ID.

    A setting named `sha256` identifies such a file by a hash of its contents instead.
    """
    keys = []
    if settings.get("backbone.sha256"):
        keys.append("backbone.weights")
    if settings["data.sha256"]:
        keys.append("data.name")
    else:  # The name identifies this dataset, so its empty hash is left out instead.
        keys.append("data.sha256")
    # `derived` lists a component's computed settings. It has "sha256" if a file is read.
    for part in (run.devices, run.graph):
        if part and "sha256" in part.derived:
            keys.append(f"{part.slot}.file")
    return [*keys, "warm_start.path", "warm_start.run"]


def run_id_of(content: Mapping[str, Leaf]) -> str:
    """Return the run ID, `METHOD-sSEED-HASH`, for a dict of the settings that affect results."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    return f"{content['method']}-s{content['seed']}-{digest}"


# The decorator accepts the earlier keys of renamed settings without calling this function.
@backward_compatible("calls.check_key")
def check_key(key: str, value: Any = "") -> None:
    """Reject a key that is neither a top-level setting nor a dotted key such as `merge.epsilon`.

    Raises:
        ConfigError: suggests the three closest keys.
    """
    # A custom component may have any setting, so only the slot of a dotted key is checked here.
    is_component_setting = key.partition(".")[0] in BASES and "." in key
    if is_component_setting or key in _known_keys():
        return
    if key in BASES:  # For "merge", this suggests "merge.name".
        raise ConfigError(f"{key}={value}: unknown key; did you mean {key}.{BASES[key].selector}?")
    raise ConfigError(f"{key}={value}: unknown key; {suggest_keys(key, _known_keys())}")


def _known_keys() -> list[str]:
    """Return the keys of the run settings and of all built-in components."""
    # `overridden` is maintained automatically, so users cannot set it.
    keys = [key for key in RunConfig.model_fields if key not in (*BASES, "overridden")]
    for slot, base in BASES.items():
        # `choices` returns the slot's built-in classes by name.
        names = [name for cls in choices(base).values() for name in cls.model_fields]
        keys += [f"{slot}.{name}" for name in dict.fromkeys([base.selector, *names])]
    return keys


# The decorator translates overrides of SSD-FL's earlier clustering settings to the current ones.
@backward_compatible("clusters.build")
def build(
    values: Mapping[str, Any], typed: Mapping[str, Any], spare: list[str] | None = None
) -> RunConfig:
    """Build a configuration from base values and the user's overrides.

    Args:
        values: `RunConfig` fields, including components. Omitted fields use defaults.
        typed: overrides, as values by dotted key or components by kind, such as "merge".
        spare: if given, overrides that do not apply to this run are appended to this list instead
            of raising an error.

    Raises:
        ConfigError: names the key, its value and the remedy.
    """
    # `typed` has the overrides as the user typed them. What happens to an override that does not
    # apply to the run depends on `spare`, here and in all the helpers below:
    #
    # - A single run passes None, and such an override raises a ConfigError.
    # - A sweep passes a list, because it gives the same overrides to all of its methods. For
    #   example, `server.lr` applies to FedAvg, but is only appended to the list for gossip.

    # 1. Add or remove the optional components that the overrides switch on or off.
    switched_values, overrides = _switch_optional_slots(values, typed, spare)

    # 2. Apply the overrides. Only then is it known which of them have no effect on the run.
    run = _create_run(values, switched_values, overrides, spare)
    ignored = _ignored_overrides(run, overrides)
    if not ignored:
        return run
    if spare is None:
        key = ignored[0]
        raise ConfigError(
            f"{key}={overrides[key]}: this setting changes nothing in this run "
            f"({run.ignored_settings[key]}); remove it"
        )

    # 3. Build the run again without the ignored overrides, so that it does not store their values.
    # This call gets a throwaway list, because `spare` already has the keys that it would append.
    spare += ignored
    effective_overrides = {key: overrides[key] for key in overrides if key not in ignored}
    return build(switched_values, effective_overrides, [])


def _create_run(
    base_values: Mapping[str, Any],
    switched_values: Mapping[str, Any],
    overrides: Mapping[str, Any],
    spare: list[str] | None,
) -> RunConfig:
    """Apply `overrides` to `switched_values`, and return the validated run.

    `switched_values` are the run's fields after optional components were switched on or off.
    `base_values` are its fields from before that, and serve only to find out what has changed.
    """
    # The fields are divided into the components and the top-level settings, such as `rounds`.
    parts = with_defaults(switched_values)
    run_settings = {key: value for key, value in switched_values.items() if key not in BASES}
    task = requested_task(overrides)  # It is None unless the overrides select a task.
    if task:
        # `reading` returns data settings that parse the labels in the way that the task needs.
        is_regression = task._target_type == "continuous"
        is_segmentation = task._target_type == "masks"
        parts["data"] = parts["data"].reading(is_regression, is_segmentation)

    overrides_by_slot = _apply_in_place(overrides, run_settings, parts, spare)
    if spare is not None:
        _drop_unsupported_additions(parts, base_values, overrides_by_slot)
    is_on_benchmark = base_values.get("overridden") is not None
    if is_on_benchmark:
        run_settings["overridden"] = _overridden(base_values, run_settings | parts, overrides)

    run = _validate(run_settings, parts, task)
    _reject_unused_components(run, parts, overrides_by_slot, spare)
    return run


def _drop_unsupported_additions(
    parts: dict[str, Any], base_values: Mapping[str, Any], overrides_by_slot: Mapping[str, Any]
) -> None:
    """Delete the optional components that the overrides have added but the run cannot support.

    For example, a sweep with `server.lr=0.1` adds a server optimizer to each of its methods. This
    function deletes it from the `parts` of a gossip method, which would be invalid with it.
    `base_values` are the run's fields without the overrides.
    """
    for slot in OPTIONAL_SLOTS:
        is_added = base_values.get(slot) is None and slot in overrides_by_slot
        if is_added and not _is_supported(slot, parts):
            del parts[slot]  # `_reject_unused_components` later reports its overrides as spare.


def _apply_in_place(
    overrides: Mapping[str, Any],
    run_settings: dict[str, Any],
    parts: dict[str, Any],
    spare: list[str] | None,
) -> dict[str, dict[str, Any]]:
    """Apply overrides to the top-level `run_settings` and to the components in `parts`.

    Return the overridden settings by slot, such as {"local": {"lr": 0.1}}. A slot whose component
    was only replaced as a whole has an empty dict.
    """
    by_slot: dict[str, dict[str, Any]] = {}
    for key, value in overrides.items():
        slot, dot, name = key.partition(".")
        if slot in BASES and not dot:  # a whole component, as in merge=Median()
            parts[slot] = resolve_component(slot, parts[slot], value)
            by_slot.setdefault(slot, {})
            continue
        check_key(key, value)
        if dot:
            by_slot.setdefault(slot, {})[name] = value
        else:
            run_settings[key] = value
    for slot, settings in by_slot.items():
        if settings:
            parts[slot] = _override(parts[slot], settings, spare)
    return by_slot


def _overridden(
    before: Mapping[str, Any], after: Mapping[str, Any], overrides: Mapping[str, Any]
) -> str:
    """Return the keys, separated by spaces, in which a run differs from its benchmark.

    `before` and `after` are the run's fields without and with the `overrides`. The keys that
    `before` already lists as overridden are kept.
    """
    keys = before["overridden"].split()
    old_parts = with_defaults(before)
    keys += _changed_run_settings(before, after, overrides)
    for slot, base in BASES.items():
        old = old_parts.get(slot)
        new = after.get(slot)
        if type(old) is not type(new):
            # Replacing a component changes the benchmark, unless the new one is the method that is
            # being tested. If a user tests the class `MyMethod`, the run's `method` is "MyMethod".
            is_tested_method = type(new).__name__ == before["method"]
            if not is_tested_method:
                keys.append(f"{slot}.{base.selector}")
        if new is not None and new is not old:
            keys += _changed_component_settings(slot, old, new, overrides)
    return " ".join(dict.fromkeys(keys))


def _changed_run_settings(
    before: Mapping[str, Any], after: Mapping[str, Any], overrides: Mapping[str, Any]
) -> list[str]:
    """Return the top-level settings, such as `rounds`, to which the overrides give a new value.

    The seed, the labels and the hardware settings (`LAYOUT_KEYS`) do not change a benchmark.
    """
    changed = []
    for key in overrides:
        is_top_level_setting = key in after and key not in BASES
        if not is_top_level_setting or key in ("seed", *LAYOUT_KEYS):
            continue
        old_value = before.get(key, RunConfig.model_fields[key].default)
        # The values are compared as text, because an override may still be a string like "true".
        if str(old_value).lower() != str(after[key]).lower():
            changed.append(key)
    return changed


def _changed_component_settings(
    slot: str, old: Part | None, new: Part, overrides: Mapping[str, Any]
) -> list[str]:
    """Return the dotted keys of the settings that the user gave `new` and that differ in `old`."""
    # The user gives a setting either by its dotted key, or as an argument of a whole component, as
    # in merge=OT(epsilon=0.1). Pydantic records such arguments in `model_fields_set`.
    arguments = new.model_fields_set if slot in overrides else ()
    changed = []
    for name, value in iter_settings(new):
        # If the old component lacks the setting, the value is compared with its default instead.
        default = getattr(type(new).model_fields.get(name), "default", None)
        is_given = name in arguments or f"{slot}.{name}" in overrides
        if is_given and getattr(old, name, default) != value:
            changed.append(f"{slot}.{name}")
    return changed


def _reject_unused_components(
    run: RunConfig,
    parts: dict[str, Any],
    by_slot: Mapping[str, Mapping[str, Any]],
    spare: list[str] | None,
) -> None:
    """Raise a ConfigError for overrides of an unused component, such as a graph in FedAvg.

    `by_slot` groups the overrides by kind of component. If `spare` is a list, their keys are
    appended to it instead.
    """
    for slot, settings in by_slot.items():
        if getattr(run, slot) is not None:
            continue
        # `settings` is empty if the user passed a whole component and none of its dotted keys.
        if spare is not None:
            spare += [f"{slot}.{name}" for name in settings] if settings else [slot]
            continue
        cause = next(part for part in parts.values() if slot in part.unused_slots(parts))
        # The message names the first overridden setting, or else the choice of the component.
        choice = (parts[slot].selector, parts[slot].display_name)  # such as ("name", "ring")
        name, value = next(iter(settings.items()), choice)
        raise ConfigError(
            f"{slot}.{name}={value}: a run with {cause.as_setting} has no use for {slot} "
            "settings; remove this setting or choose another method"
        )


def _ignored_overrides(run: RunConfig, overrides: Mapping[str, Any]) -> list[str]:
    """Return the keys of the user's overrides that have no effect on this run.

    A setting that was added after the first release is not reported while it has its value from
    `LATER`, which gives the previous behaviour. Programs can therefore still pass the whole output
    of `RunConfig.flat()` as overrides.
    """
    keys = sorted(overrides.keys() & run.ignored_settings.keys())
    return [key for key in keys if key not in LATER or run.flat().get(key) != LATER[key]]


def _override(component: Part, settings: Mapping[str, Any], spare: list[str] | None) -> Part:
    """Return a copy of a component, such as the optimizer, with the given settings changed.

    If `spare` is a list, unknown keys are appended to it instead of raising an error.
    """
    base = BASES[component.slot]
    if spare is not None:
        # The settings may also select another class, whose fields then apply.
        new_class = find_component_class(base, settings.get(base.selector, type(component)))
        known = {base.selector, *new_class.model_fields}
        spare += [f"{base.slot}.{name}" for name in settings if name not in known]
        settings = {name: value for name, value in settings.items() if name in known}
    return apply_overrides(component, base, settings)


def _switch_optional_slots(
    values: Mapping[str, Any], overrides: Mapping[str, Any], spare: list[str] | None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Enable or disable optional components, such as the server optimizer, from the overrides.

    The name "none" disables a component, and overriding one of its settings enables it. Return
    copies of `values` and `overrides`; the latter lacks the keys of the slots that stay empty.
    """
    values = {**values}
    overrides = {**overrides}
    for slot in OPTIONAL_SLOTS:
        selector = f"{slot}.{BASES[slot].selector}"
        keys = [key for key in overrides if key.partition(".")[0] == slot]
        # The user chooses a component as in `server.name=adam`, or as in `server="adam"`.
        choice = overrides.get(selector, overrides.get(slot, ""))
        is_empty = values.get(slot) is None
        if is_switched_off(slot, choice):
            values[slot] = None
            _discard_overrides(slot, keys, overrides, spare)
        elif keys and is_empty:
            if _should_fill_slot(slot, keys, is_sweep=spare is not None):
                values[slot] = DEFAULTS[slot]  # `build` then applies the overrides to it.
            else:
                _discard_overrides(slot, keys, overrides, spare)
    return values, overrides


def _discard_overrides(
    slot: str, keys: list[str], overrides: dict[str, Any], spare: list[str] | None
) -> None:
    """Delete the `keys` of a slot that stays empty from `overrides`.

    Any settings of the missing component would have no effect. They are appended to `spare` or, if
    that is None, raise a ConfigError.
    """
    selector = f"{slot}.{BASES[slot].selector}"
    ignored = [key for key in keys if key not in (slot, selector)]
    if spare is not None:
        spare += ignored
    elif ignored:
        raise ConfigError(
            f"{ignored[0]}={overrides[ignored[0]]}: this setting has no effect with "
            f"{selector}=none, which disables that component; remove one of the two settings"
        )
    for key in keys:
        del overrides[key]


def _should_fill_slot(slot: str, keys: list[str], is_sweep: bool) -> bool:
    """Return whether overriding `keys` adds the default component to the empty `slot`.

    In a single run, any key does. In a sweep, a key must choose the slot's component or be a
    setting of the default one. For example, `server.tau` is meant for the sweep's methods with an
    adaptive server optimizer. It must not add the default one, SGD, to a method that has none.
    """
    if not is_sweep:
        return True
    default_settings = (f"{slot}.{name}" for name in type(DEFAULTS[slot]).model_fields)
    known = {slot, f"{slot}.{BASES[slot].selector}", *default_settings}
    return any(key in known for key in keys)


def _is_supported(slot: str, parts: Mapping[str, Part]) -> bool:
    """Return whether an optional component, such as a server optimizer, can be added to a run.

    `slot` names the kind of component. The run's existing components (`parts`) must provide every
    capability listed in the `needs` attribute of that kind's base class.
    """
    offered = {capability for part in parts.values() for capability in part.offers}
    return set(BASES[slot].needs) <= offered


def _validate(
    run_settings: Mapping[str, Any], parts: Mapping[str, Part], task: Task | None
) -> RunConfig:
    """Build and validate a `RunConfig` from top-level settings and components.

    `task` is the task that the user chose, if any. Raise ConfigError if it does not suit the
    dataset's labels, as with classification of fractional labels.
    """
    is_language_model = getattr(parts["backbone"], "predicts_tokens", False)
    # A language model predicts tokens instead of the default task, classification.
    if is_language_model and task is None and parts["task"] == CLASSES:
        parts = {**parts, "task": Tokens()}
    try:
        run = RunConfig(**run_settings, **parts)
    except ValidationError as error:
        raise ConfigError(format_validation_error(error)) from None
    # Validation replaces classification by regression if the labels have fractions.
    if task and type(run.task) is not type(task):
        raise ConfigError(
            f"{task.as_setting}: the labels of {run.data.name} have fractions, so they cannot be "
            "class indices; use task.name=regression"
        )
    return run

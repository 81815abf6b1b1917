"""`RunConfig`, the immutable and validated description of one run.

It holds one component of each kind, such as the model and the aggregation rule. Settings have
dotted keys such as `merge.epsilon`, and each is an int, float, str or bool so that it fits a typed
Parquet column. This module imports neither PyTorch nor Ray, so invalid input is rejected quickly.

A component is a `Part`, and the field that holds it is called its slot. The first half of this
module defines `RunConfig`, its validation and its run ID. The second half is `build`, which creates
a configuration from a method's values and the user's overrides.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from pydantic import ConfigDict, Field, SkipValidation, ValidationError, model_validator

from fedscale.algorithms.runtime import features
from fedscale.algorithms.runtime.base import Algorithm
from fedscale.algorithms.runtime.shared_members import shared_members
from fedscale.benchmarks.definition.base import NAME as SCALE_NAME
from fedscale.config.benchmark_changes import overridden_keys
from fedscale.config.counted_operations import with_operation_correction
from fedscale.config.early_stopping import EarlyStopping
from fedscale.config.exits import exit_as_error
from fedscale.config.group_rates import with_group_correction
from fedscale.config.kept_classifier import with_classifier_corrections
from fedscale.config.known_keys import known_keys
from fedscale.config.loader_transform import with_loader_transform
from fedscale.config.named_data import (
    check_default_task,
    metric_for_labels,
    suited_to_data,
    without_preset_sizes,
)
from fedscale.config.needs import check_needs
from fedscale.config.optional_slots import switch_optional_slots, without_unsupported_additions
from fedscale.config.personalization import is_personalized
from fedscale.config.run_defaults import with_run_defaults
from fedscale.config.run_id_keys import keys_outside_run_id
from fedscale.config.scheduling import select_scheduler, with_scheduler
from fedscale.config.settings import (
    ConfigError,
    Leaf,
    apply_overrides,
    expand_integer,
    find_component_class,
    format_validation_error,
    gpu_share,
    suggest_keys,
)
from fedscale.config.slots import (
    BASES,
    call_config_hook,
    check_columns,
    component_settings,
    fill_slot,
    reconcile_task_and_data,
    requested_task,
    resolve_component,
    with_defaults,
    with_labels_for_task,
)
from fedscale.config.stated import record_preset_settings
from fedscale.config.warm_start import WarmStart
from fedscale.config.weight_averaging import WeightAveraging
from fedscale.core import hashed_clustering, seeds
from fedscale.core.containers.mappings import without
from fedscale.core.credentials import is_placeholder
from fedscale.core.keys import ALWAYS_CONNECTED, SCHEDULE_KEY, selector_key
from fedscale.core.keys import LATER as NEUTRAL_VALUES
from fedscale.core.part import Part, overrides_hook
from fedscale.data.base import Data
from fedscale.data.checks.image_range import with_default_range
from fedscale.heads.base import Head
from fedscale.identity.portable import PortableModel
from fedscale.local.augment import Augment
from fedscale.local.base import Local
from fedscale.local.batch_transform import BatchTransform
from fedscale.local.loss import Loss
from fedscale.local.optimizers import Optimizer
from fedscale.local.schedulers import Scheduler
from fedscale.merge.base import Merge
from fedscale.merge.complete_graph import labelled_merge
from fedscale.merge.server_optimizers.base import ServerOptimizer
from fedscale.models.base import Backbone, Prompts
from fedscale.models.lora import LoRA
from fedscale.models.prompt_advice import how_to_get_prompts
from fedscale.regimes.base import Regime
from fedscale.regimes.graphs.base import Graph
from fedscale.regimes.graphs.rounds import uses_custom_weights
from fedscale.regimes.ssdfl.cycles import SSDFL
from fedscale.regimes.timing.devices import Devices
from fedscale.store.run_ids import hash_settings
from fedscale.tasks.base import Task
from fedscale.tasks.causal_lm import Tokens
from fedscale.tasks.classification import CLASSES
from fedscale.tasks.metrics.component import Metric
from fedscale.updates.attacks import Attack
from fedscale.updates.compression import Compression
from fedscale.updates.privacy import Privacy
from fedscale.updates.transform import Transform

METHOD_NAME = r"^[A-Za-z][A-Za-z0-9_]{0,63}$"
MAX_STEPS = 99_999
"""Maximum steps per run, limited by the five digits in result file names."""
_MAX_SEED = 2**62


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
    seed: Annotated[int, Field(ge=0, le=_MAX_SEED)] = 0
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
    scheduler: SkipValidation[Scheduler | None] = None
    augment: SkipValidation[Augment | None] = None
    batch_transform: SkipValidation[BatchTransform | None] = None
    loss: SkipValidation[Loss | None] = None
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
    weight_averaging: SkipValidation[WeightAveraging | None] = None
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
    """Has no effect, because a GPU replays the passes of every fast path as CUDA graphs."""
    fast_paths: bool = True
    """Use faster, equivalent code for the models that are known to allow it. `false` trains every
    model as a plain `nn.Module` with autograd and `torch.optim`, to check a result."""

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
        # These two settings are stored as text, because they may be "auto", but accept numbers.
        numbers_as_text = {
            key: repr(values[key])
            for key in ("clients_per_worker", "gpus_per_worker")
            if isinstance(values.get(key), int | float) and not isinstance(values[key], bool)
        }
        fields = {**values, **numbers_as_text}
        parts = _compatible_components(fields)
        # A component can make others unnecessary, as a server does the graph. `call_config_hook`
        # calls the method with `parts`, and turns an error in custom code into a ConfigError.
        unused = {
            slot for part in parts.values() for slot in call_config_hook(part.unused_slots, parts)
        }
        # `BASES` maps every slot to the base class of its components.
        return fields | {slot: None if slot in unused else parts.get(slot) for slot in BASES}

    @model_validator(mode="after")
    def _check(self) -> RunConfig:
        """Check that the settings and components are compatible with each other."""
        # This inherited method hashes the source code of the custom components. The hashes enter
        # the run ID, so that editing such a component gives a new run.
        self._identify(self.own_parts)
        _check_case_and_rounds(self)
        _check_components(self)
        _check_supported_options(self)
        if self.privacy is not None:  # Its defaults depend on the data and on client sampling.
            vars(self)["privacy"] = self.privacy._for_run(self)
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
        num_workers = self.workers
        if per_worker != "auto":
            num_workers = -(-clients // int(per_worker))  # rounded up
            if self.workers not in (0, num_workers):
                raise ValueError(
                    f"clients_per_worker={per_worker}: {clients} clients need {num_workers} "
                    f"workers, but workers={self.workers}; set only one of the two"
                )
        if num_workers > clients:
            raise ValueError(
                f"workers={num_workers}: there are more workers than clients; use at most {clients}"
            )
        if per_worker == "auto":  # The ranges are as equal as possible.
            num_ranges = max(num_workers, 1)
            bounds = [i * clients // num_ranges for i in range(num_ranges + 1)]
        else:  # The last worker gets the remainder.
            bounds = [min(i * int(per_worker), clients) for i in range(num_workers + 1)]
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
        # If a user's hook reads `client.config.rounds`, that is noticed only while it runs.
        return bool(self.algorithm) and features.is_declared(self.algorithm, features.RUN_LENGTH)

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

    def _used_fields(self) -> dict[str, Any]:
        """Return the values of the fields that are not None, in declaration order."""
        keys = type(self).model_fields
        return {key: value for key in keys if (value := getattr(self, key)) is not None}

    def flat(self) -> dict[str, Leaf]:
        """Return every setting under its dotted key, in declaration order."""
        settings: dict[str, Leaf] = {}
        for key, value in self._used_fields().items():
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
            for key, value in self._used_fields().items()
        }
        return json.dumps(tree, sort_keys=True, separators=(",", ":"))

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
        if self.scheduler:  # Its label may contain a file's name too.
            settings[SCHEDULE_KEY] = settings["scheduler.name"]
        has_custom_graph = "graph" in custom_slots
        # `graph.connect` says how to treat a disconnected graph. If a built-in topology is always
        # connected, all values of that setting give the same run, and therefore the same ID.
        if settings.get("graph.name") in ALWAYS_CONNECTED and not has_custom_graph:
            settings["graph.connect"] = "allow"
        # The next two keys are not settings. They only mark these runs in the hash.
        if has_custom_graph and uses_custom_weights(self):
            settings["graph.mixing"] = "as drawn"
        if self.algorithm and self.algorithm.origin and (shared := shared_members(self.algorithm)):
            settings["algorithm.shared members"] = " ".join(shared)

        # A secret grants access to something, and must not decide which results are reused.
        settings |= {key: "" for key, value in settings.items() if is_placeholder(key, value)}

        omitted = keys_outside_run_id(self, settings)
        content = without(settings, *omitted)
        if isinstance(self.regime, SSDFL):
            clustering = {name: content[f"regime.{name}"] for name in hashed_clustering.SETTINGS}
            del content["regime.clustering"]
            hashed = hashed_clustering.as_hashed(clustering)
            content |= {f"regime.{name}": value for name, value in hashed.items()}
        return content

    @property
    def _keeps_optimizer_state(self) -> bool:
        """Whether a client stores its optimizer state between rounds.

        It does with `optimizer.carry`, and within the cycles of a protocol such as SSD-FL.
        """
        return bool(self.trains and (self.optimizer.carry or self.regime.cycles))

    @cached_property
    def run_id(self) -> str:
        """The run ID: method, seed and a hash of the settings that affect results."""
        return run_id_of(self.content())

    def replace(self, overrides: Mapping[str, Any], spare: list[str] | None = None) -> RunConfig:
        """Return a validated copy with `overrides` applied. They and `spare` are as in `preset`.

        Raises:
            ConfigError: a key is unknown or a value is invalid.
        """
        # An override that does not apply to this run is an error, unless `spare` is a list. `build`
        # then appends its key to that list instead.
        run = build(self._used_fields(), overrides, spare)
        rebuilt = [part for part in run.parts if part is not getattr(self, part.slot)]
        record_preset_settings(rebuilt, overrides, earlier=self.parts)
        return run

    def _with_seeds(self, run_seeds: Iterable[int]) -> Iterator[RunConfig]:
        """Yield this run with each seed, as `replace` would, but validate it only once."""
        validated: RunConfig | None = None
        content: dict[str, Leaf] = {}
        # No built-in check depends on the seed, but a custom one may, and so may a graph's draw.
        depends_on_seed = any(
            isinstance(part, Graph) or overrides_hook(part, "check") for part in self.own_parts
        )
        for seed in run_seeds:
            is_valid_seed = type(seed) is int and 0 <= seed <= _MAX_SEED
            if validated is not None and is_valid_seed and not depends_on_seed:
                run = validated.model_copy(update={"seed": seed})
                vars(run).pop("ticket", None)  # A worker would take the copy for the original.
            else:
                run = validated = self.replace({"seed": seed})
                content = run.content()
            # This fills the cached property, for which the other settings need no second reading.
            vars(run)["run_id"] = run_id_of(content | {"seed": run.seed})
            yield run


def _compatible_components(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the components in a run's `fields` by slot, built and adapted to each other."""
    # `with_defaults` adds the default component of each missing slot that is not optional, and
    # `fill_slot` turns a mapping of settings into a component.
    parts: dict[str, Any] = {
        slot: fill_slot(slot, value) for slot, value in with_defaults(fields).items()
    }
    # The task and the data must agree on whether the labels are classes, numbers or masks.
    task, data = reconcile_task_and_data(parts["task"], parts["data"])
    data = data._for_run(stops_early=parts.get("early_stopping") is not None)
    if parts.get("warm_start") is None:  # A saved model brings its own range of images.
        data = with_default_range(data, parts["backbone"])
    # Unless the user has chosen how prompts are initialized, they get the model's default.
    prompts = parts["prompts"].suited(parts["backbone"])
    # A graph that refers to clients by name looks those names up in the dataset.
    graph = parts["graph"]._for_data(data)
    parts |= {"task": task, "data": data, "prompts": prompts, "graph": graph}
    parts = with_run_defaults(with_scheduler(parts))
    parts = with_group_correction(parts)
    parts["merge"] = labelled_merge(parts)
    parts["metric"] = metric_for_labels(parts["metric"], task, data)
    return with_classifier_corrections(with_operation_correction(parts))


def _check_case_and_rounds(run: RunConfig) -> None:
    """Raise a ValueError if the case label or the number of rounds is invalid."""
    if not run.case.isprintable():
        raise ValueError(
            f"case={run.case!a}: this run label contains a control character; use printable "
            "characters only"
        )
    if run.rounds == 0 and not run.regime.forms_clusters:
        raise ValueError(
            f"rounds=0: must be at least 1 when {run.regime.as_setting} (0 is only "
            "valid for methods that form clusters, such as ssdfl)"
        )
    # A step is one communication round. `total_steps` usually equals `rounds`, but is larger in
    # protocols in which that setting counts cycles of several steps.
    if run.total_steps > MAX_STEPS:
        raise ValueError(
            f"rounds={run.rounds}: the run would have {run.total_steps} steps, but at most "
            f"{MAX_STEPS} are supported; reduce rounds, or the communication steps per round "
            "(regime.tau_a and regime.tau_r)"
        )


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
        # column or of a field of `RunConfig`.
        if part.origin and part.columns:
            check_columns(part, type(run).model_fields)


def _check_supported_options(run: RunConfig) -> None:
    """Raise a ValueError if the components cannot honour `fast_paths=false` or `diagnostics`."""
    # With `fast_paths=false`, the model is trained as an ordinary `nn.Module`. This is called
    # the plain path, and not every model has one.
    if not (run.fast_paths or run.backbone._has_plain_path):
        raise ValueError(
            f"fast_paths=false: {run.backbone.as_setting} has no plain path in this run, "
            "because prompt tuning, pretrained language models and custom learners have their "
            "own training code; remove the setting"
        )
    if run.diagnostics and not _has_diagnostics(run.regime, run.merge):
        raise ValueError(
            f"diagnostics=True: there is nothing to record with {run.merge.as_setting} and "
            f"{run.regime.as_setting}, which define no convergence diagnostics; remove this "
            "setting"
        )


def _has_diagnostics(regime: Regime, merge: Merge) -> bool:
    """Return whether `diagnostics=true` would record anything with these components."""
    return overrides_hook(regime, "observer") or merge.has_diagnostics


def run_id_of(content: Mapping[str, Leaf]) -> str:
    """Return the run ID, `METHOD-sSEED-HASH`, for a dict of the settings that affect results."""
    return hash_settings(content)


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
    return _build(with_loader_transform(values, typed), typed, spare)


def _build(
    values: Mapping[str, Any], typed: Mapping[str, Any], spare: list[str] | None
) -> RunConfig:
    # What happens to an override that does not apply to the run depends on `spare`, which the
    # helpers below call `inapplicable_keys`:
    #
    # - A single run passes None, and such an override raises a ConfigError.
    # - A sweep passes a list, because it gives the same overrides to all of its methods. For
    #   example, `server.lr` applies to FedAvg, but is only appended to the list for gossip.

    # 1. Add or remove the optional components that the overrides switch on or off.
    scheduled_values, overrides = select_scheduler(values, typed)
    switched_values, overrides = switch_optional_slots(scheduled_values, overrides, spare)

    # 2. Apply the overrides. Only then is it known which of them have no effect on the run.
    run = _create_run(values, switched_values, overrides, inapplicable_keys=spare)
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
    effective_overrides = without(overrides, *ignored)
    return _build(switched_values, effective_overrides, [])


@exit_as_error(ConfigError)
def _create_run(
    base_values: Mapping[str, Any],
    switched_values: Mapping[str, Any],
    overrides: Mapping[str, Any],
    inapplicable_keys: list[str] | None,
) -> RunConfig:
    """Apply `overrides` to `switched_values`, and return the validated run.

    `switched_values` are the run's fields after optional components were switched on or off.
    `base_values` are its fields from before that, and serve only to find out what has changed.
    """
    task = requested_task(overrides)  # It is None unless the overrides select a task.
    initial_parts = with_labels_for_task(with_defaults(switched_values), task)
    # Unlike a preset, a benchmark states its settings, so they do not give way to the data.
    is_on_benchmark = base_values.get("overridden") is not None
    if not is_on_benchmark:
        initial_parts = without_preset_sizes(initial_parts, overrides)
    grouped = _group_overrides(overrides, initial_parts)
    parts = _overridden_components(initial_parts, grouped, inapplicable_keys)
    parts = with_scheduler(parts, may_load=True)
    if not is_on_benchmark:
        parts = suited_to_data(parts, initial_parts, overrides)
    check_default_task(parts)
    is_sweep = inapplicable_keys is not None
    if is_sweep:  # `_reject_unused_components` reports the overrides of a dropped component.
        parts = without_unsupported_additions(parts, base_values, grouped.by_slot)

    run_settings = without(switched_values, *BASES)
    run_settings |= grouped.top_level
    requests_diagnostics = str(overrides.get("diagnostics")).lower() in ("true", "yes", "1")
    can_record = _has_diagnostics(parts["regime"], parts["merge"])
    if inapplicable_keys is not None and requests_diagnostics and not can_record:
        inapplicable_keys.append("diagnostics")
        run_settings["diagnostics"] = False
    if is_on_benchmark:
        run_settings["overridden"] = overridden_keys(
            base_values, run_settings | parts, overrides, RunConfig.model_fields
        )

    run = _validate(run_settings, parts, task)
    _reject_unused_components(run, parts, grouped.by_slot, inapplicable_keys)
    return run


class _GroupedOverrides(NamedTuple):
    """The user's overrides, grouped by what they change."""

    top_level: dict[str, Any]
    """The settings that belong to no component, such as {"rounds": 10}."""
    components: dict[str, Part]
    """The components that are replaced as a whole, such as {"merge": Median()}."""
    by_slot: dict[str, dict[str, Any]]
    """The settings of every overridden slot, such as {"local": {"lr": 0.1}, "merge": {}}."""


def _group_overrides(overrides: Mapping[str, Any], parts: Mapping[str, Part]) -> _GroupedOverrides:
    """Check the overrides' keys, group them, and build the components that replace `parts`."""
    top_level = {}
    components = {}
    by_slot: dict[str, dict[str, Any]] = {}
    for key, value in overrides.items():
        if key in BASES:
            components[key] = resolve_component(key, parts[key], value, overrides)
            by_slot.setdefault(key, {})
            continue
        check_key(key, value)
        slot, dot, name = key.partition(".")
        if dot:
            by_slot.setdefault(slot, {})[name] = _as_typed(type(parts.get(slot)), name, value)
        else:
            top_level[key] = _as_typed(RunConfig, key, value)
    # A dataset with natural clients would otherwise replace a partition such as data="iid".
    if isinstance(overrides.get("data"), str | Data) and by_slot["data"]:
        by_slot["data"].setdefault(Data.selector, type(components["data"]))
    return _GroupedOverrides(top_level, components, by_slot)


def _as_typed(model: type, name: str, value: Any) -> Any:
    """Let an integer setting take a text such as "3e6", which is how YAML loads that number."""
    field = getattr(model, "model_fields", {}).get(name) if isinstance(value, str) else None
    return expand_integer(value) if field and field.annotation is int else value


def _overridden_components(
    initial_parts: dict[str, Any], grouped: _GroupedOverrides, inapplicable_keys: list[str] | None
) -> dict[str, Any]:
    """Return the components with whole ones replaced first, and single settings changed second."""
    parts = initial_parts | grouped.components
    for slot, settings in grouped.by_slot.items():
        if settings:
            parts[slot] = _override(parts[slot], settings, inapplicable_keys)
    return parts


def _override(
    component: Part, settings: Mapping[str, Any], inapplicable_keys: list[str] | None
) -> Part:
    """Return a copy of a component, such as the optimizer, with the given settings changed.

    If `inapplicable_keys` is a list, unknown keys are appended to it instead of raising an error.
    """
    base = BASES[component.slot]
    if inapplicable_keys is not None:
        # The settings may also select another class, whose fields then apply.
        new_class = find_component_class(base, settings.get(base.selector, type(component)))
        settings = new_class._as_scalars(settings)
        known = {base.selector, *new_class.model_fields}
        inapplicable_keys += [f"{base.slot}.{name}" for name in settings if name not in known]
        settings = {name: value for name, value in settings.items() if name in known}
    return apply_overrides(component, base, settings)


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


def _reject_unused_components(
    run: RunConfig,
    parts: dict[str, Any],
    by_slot: Mapping[str, Mapping[str, Any]],
    inapplicable_keys: list[str] | None,
) -> None:
    """Raise a ConfigError for overrides of an unused component, such as a graph in FedAvg.

    `by_slot` groups the overrides by kind of component. If `inapplicable_keys` is a list, their
    keys are appended to it instead.
    """
    for slot, settings in by_slot.items():
        if getattr(run, slot) is not None:
            continue
        # `settings` is empty if the user passed a whole component and none of its dotted keys.
        if inapplicable_keys is not None:
            inapplicable_keys += [f"{slot}.{name}" for name in settings] if settings else [slot]
            continue
        cause = next(part for part in parts.values() if slot in part.unused_slots(parts))
        # The message names the first overridden setting, or else the choice of the component.
        choice = (parts[slot].selector, parts[slot].display_name)  # such as ("name", "ring")
        name, value = next(iter(settings.items()), choice)
        remedy = "remove this setting or choose another method"
        if slot == "prompts":
            remedy = f"{how_to_get_prompts(run.backbone)}, or remove this setting"
        raise ConfigError(
            f"{slot}.{name}={value}: a run with {cause.as_setting} has no use for {slot} "
            f"settings; {remedy}"
        )


def _ignored_overrides(run: RunConfig, overrides: Mapping[str, Any]) -> list[str]:
    """Return the keys of the user's overrides that have no effect on this run.

    An optional feature's setting is not reported while its value turns that feature off. Programs
    can therefore pass the whole output of `RunConfig.flat()` as overrides.
    """
    keys = sorted(overrides.keys() & run.ignored_settings.keys())
    return [
        key
        for key in keys
        if key not in NEUTRAL_VALUES or run.flat().get(key) != NEUTRAL_VALUES[key]
    ]


def check_key(key: str, value: Any = "") -> None:
    """Reject a key that is neither a top-level setting nor a dotted key such as `merge.epsilon`.

    Raises:
        ConfigError: suggests the three closest keys.
    """
    # A custom component may have any setting, so only the slot of a dotted key is checked here.
    is_component_setting = key.partition(".")[0] in BASES and "." in key
    if is_component_setting or key in known_keys(RunConfig):
        return
    if key in BASES:  # For "merge", this suggests "merge.name".
        raise ConfigError(f"{key}={value}: unknown key; did you mean {selector_key(key)}?")
    raise ConfigError(f"{key}={value}: unknown key; {suggest_keys(key, known_keys(RunConfig))}")

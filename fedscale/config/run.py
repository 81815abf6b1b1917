"""RunConfig: everything that decides a run, as one frozen, checked value.

It has slots with a part each. Settings are addressed by dotted keys (`merge.epsilon`); each is an
int, float, str or bool, never None, and so fits a typed Parquet column. This module is light (no
torch, no Ray): bad input is refused before anything starts.
"""

from __future__ import annotations

import difflib
import hashlib
import json
from collections.abc import Mapping
from functools import cached_property
from itertools import pairwise
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import ConfigDict, Field, SkipValidation, ValidationError, model_validator

from fedscale import seeds
from fedscale.compat.decorators import backward_compatible, renamed_attributes
from fedscale.compat.members import is_neutral_addition, legacy_members
from fedscale.config.settings import (
    ConfigError,
    Leaf,
    changed,
    check_needs,
    choices,
    find,
    gpu_share,
    one_line,
)
from fedscale.config.slots import (
    BASES,
    DEFAULTS,
    agreed,
    asked,
    check_columns,
    fill,
    given,
    named,
    task_of,
)
from fedscale.data.base import Data
from fedscale.graphs.base import Graph
from fedscale.heads.base import Head
from fedscale.heads.metric import Metric
from fedscale.identity.portable import Carried
from fedscale.local.base import Local
from fedscale.local.optimizers import Optimizer
from fedscale.merge.base import Merge
from fedscale.models.base import Backbone, Prompts
from fedscale.part import Part
from fedscale.records.keys import ALWAYS_OMITTED, IN_ONE_PIECE, LATER, LAYOUT_KEYS
from fedscale.regimes.base import Regime
from fedscale.tasks.base import Task
from fedscale.tasks.classification import CLASSES

MOST_STEPS = 99_999
"""Steps of a run that the names of the records' files have room for."""


@legacy_members
@renamed_attributes(analytic="head.from_statistics", cycles="regime.cycles")
class RunConfig(Carried):
    """One run: a method on data, over a graph, with a seed.

    A slot is None where the other parts have no use for it: a run with a server has no graph.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", arbitrary_types_allowed=True)

    method: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,63}$")] = "dfrost"
    """Name in `fedscale.methods`."""
    scale: Annotated[str, Field(pattern=r"^[a-z]{1,64}$")] = "paper"
    """A label: whose settings the run began with."""
    case: str = ""
    """Name of the sweep's case that this run belongs to; a label, like `scale`."""
    seed: Annotated[int, Field(ge=0, le=2**62)] = 0
    """Of all random numbers."""
    rounds: Annotated[int, Field(ge=0, le=99_999)] = 40
    """Of communication, or SSD-FL's cycles; 0: the run only says how it would group clients."""
    eval_every: Annotated[int, Field(ge=1, le=99_999)] = 1
    """Rounds from one measurement to the next; the last is always measured."""
    precision: Literal["auto", "float32", "bfloat16"] = "auto"
    """auto: bfloat16 where prompts are trained and the processor or GPU has it, else float32."""
    diagnostics: bool = False
    """Record what theorems bound: merge_objective, merge_delta, merge_bound (Theorem 1 of D-FROST),
    in cycles gaps and stationarity beside their bounds (28), (31), (32) of SSD-FL. Costs time."""
    task: SkipValidation[Task] = CLASSES
    data: SkipValidation[Data]
    backbone: SkipValidation[Backbone]
    prompts: SkipValidation[Prompts]
    local: SkipValidation[Local]
    optimizer: SkipValidation[Optimizer]
    merge: SkipValidation[Merge]
    graph: SkipValidation[Graph]
    regime: SkipValidation[Regime]
    head: SkipValidation[Head]
    metric: SkipValidation[Metric]
    workers: Annotated[int, Field(ge=0, le=100_000)] = 0
    """ClientWorkers of a run; 0 = in this process, without Ray."""
    clients_per_worker: Annotated[str, Field(pattern=r"^(auto|[1-9][0-9]{0,8})$")] = "auto"
    """Gives the number of workers, in place of `workers`."""
    cpus_per_worker: Annotated[int, Field(ge=0, le=1024)] = 0
    """CPUs that a worker computes on, and Ray reserves; 0 = up to 8 for a single run without Ray,
    else 1."""
    gpus_per_worker: Annotated[
        str, Field(pattern=r"^(auto|[0-9]+(\.[0-9]*)?([eE]-?[0-9]+)?|\.[0-9]+)$")
    ] = "auto"
    """Share of a GPU per worker: 0, 1, 2, … or 1/k; auto = a whole one, or a share where there are
    more workers than GPUs."""

    @backward_compatible("calls.run_config")
    def __init__(self, **values: Any) -> None:
        """Take parts for slots, or mappings with their settings; what is left out has defaults."""
        super().__init__(**values)

    @model_validator(mode="before")
    @classmethod
    def _parts(cls, values: Any) -> Any:
        if not isinstance(values, Mapping):
            return values
        values = {**values}
        for key in ("clients_per_worker", "gpus_per_worker"):
            if isinstance(values.get(key), int | float) and not isinstance(values[key], bool):
                values[key] = repr(values[key])
        parts = {slot: fill(slot, values.get(slot, DEFAULTS[slot])) for slot in BASES}
        parts["task"], parts["data"] = agreed(parts["task"], parts["data"])  # type: ignore[arg-type]
        parts["prompts"] = parts["prompts"].suited(parts["backbone"])  # type: ignore[attr-defined]
        spare = {slot for part in parts.values() for slot in asked(part.unused_slots, parts)}
        return values | {slot: None if slot in spare else part for slot, part in parts.items()}

    @model_validator(mode="after")
    def _check(self) -> RunConfig:
        self._identify(self.own_parts)
        if not self.case.isprintable():
            raise ValueError(f"case={self.case!a}: allowed are printable characters")
        if self.rounds == 0 and not self.regime.forms_clusters:
            raise ValueError(
                f"rounds=0: must be at least 1 when {self.regime.as_setting} (0 forms the "
                "clusters of ssdfl and ends)"
            )
        if self.total_steps > MOST_STEPS:
            raise ValueError(
                f"rounds={self.rounds}: {self.total_steps} steps in all, at most {MOST_STEPS} are "
                "allowed (regime.tau_a, regime.tau_r)"
            )
        check_needs(self.parts)
        for part in self.parts:
            asked(part.check, self)
            if part.origin and part.columns:
                check_columns(part, type(self).model_fields)
        observed = type(self.regime).observer is not Regime.observer
        if self.diagnostics and not (observed or self.merge.has_diagnostics):
            raise ValueError(
                "diagnostics=True: there is nothing to record; must be False when "
                f"{self.merge.as_setting} and {self.regime.as_setting}"
            )
        self.blocks()
        gpu_share(self.gpus_per_worker)
        return self

    def __deepcopy__(self, memo: Any = None) -> RunConfig:
        return self  # it is frozen

    @property
    def parts(self) -> tuple[Part, ...]:
        """The parts of all slots that are filled."""
        return tuple(part for slot in BASES if (part := getattr(self, slot)) is not None)

    @property
    def own_parts(self) -> tuple[Part, ...]:
        """Those from outside of the package."""
        return tuple(part for part in self.parts if part.origin)

    @property
    def ignored_settings(self) -> dict[str, str]:
        """Keys that change nothing in this run, each with the reason."""
        found = ((part.slot, part.ignored_settings(self)) for part in self.parts)
        return {f"{slot}.{name}": why for slot, own in found for name, why in own.items()}

    def blocks(self) -> list[range]:
        """Return the contiguous block of clients of each worker (one block when `workers=0`)."""
        clients, per = self.data.clients, self.clients_per_worker
        count = self.workers
        if per != "auto":
            count = -(-clients // int(per))
            if self.workers not in (0, count):
                raise ValueError(
                    f"clients_per_worker={per}: {clients} clients then need workers={count} "
                    f"(or 0 = unset), got workers={self.workers}"
                )
        if count > clients:
            raise ValueError(
                f"workers={count}: at most one per client, allowed 0 to data.clients={clients}"
            )
        bounds = [i * clients // max(count, 1) for i in range(max(count, 1) + 1)]
        if per != "auto":
            bounds = [min(i * int(per), clients) for i in range(count + 1)]
        return [range(a, b) for a, b in pairwise(bounds)]

    @property
    def total_steps(self) -> int:
        """Steps of the whole run, the last number in the records' `round`."""
        return self.regime.total(self)

    @property
    def trains(self) -> bool:
        """Whether clients have anything to train."""
        return self.local is not None

    @property
    def serves(self) -> bool:
        """Whether a server learns a model after the last round."""
        return any(type(part).serve is not Part.serve for part in self.parts)

    @property
    def cpus(self) -> int:
        """CPUs that Ray reserves for a worker."""
        return self.cpus_per_worker or 1

    @property
    def uses_ray(self) -> bool:
        """Whether the clients live in worker processes."""
        return self.workers > 0 or self.clients_per_worker != "auto"

    def stream(self, purpose: str, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return random numbers of the package's own parts; see `seeds.stream`."""
        return seeds.stream(self.seed, purpose, round, client)

    def rng(self, part: Part, round: int = 0, client: int = 0) -> np.random.Generator:
        """Return random numbers that depend on the seed, the part's class, round and client."""
        return seeds.own_stream(self.seed, type(part).__name__, round, client)

    def flat(self) -> dict[str, Leaf]:
        """Return every setting under its dotted key, in declaration order."""
        found: dict[str, Leaf] = {}
        for key in type(self).model_fields:
            value = getattr(self, key)
            if key not in BASES:
                found[key] = value
            elif value is not None:
                found |= {
                    f"{key}.{name}": leaf for name, leaf in named(value, self.code(key)).items()
                }
        return found

    def json_text(self) -> str:
        """Return the canonical JSON: sorted keys, no spaces."""
        tree = {
            key: named(value, self.code(key)) if isinstance(value, Part) else value
            for key in type(self).model_fields
            if (value := getattr(self, key)) is not None
        }
        return json.dumps(tree, sort_keys=True, separators=(",", ":"))

    @backward_compatible("clusters.content")
    def content(self) -> dict[str, Leaf]:
        """Return what decides the results: all settings but the layout and the labels.

        Weights from a file, a user's data and code count by what is in them, not by where they lie.
        """
        found = self.flat()
        for slot in self._identities:
            part = getattr(self, slot)
            found[f"{slot}.{part.selector}"] = type(part).__name__
        if found.get("graph.name") in IN_ONE_PIECE and "graph" not in self._identities:
            found["graph.connect"] = "allow"
        weights = ["backbone.weights"] if found.get("backbone.sha256") else []
        data = "data.name" if found["data.sha256"] else "data.sha256"
        later = [
            key for key, value in LATER.items() if found.get(key) == value and self._may_omit(key)
        ]
        left = (*LAYOUT_KEYS, *weights, *later, data)
        return {key: value for key, value in found.items() if key not in left}

    def _may_omit(self, key: str) -> bool:
        """Return whether a key of `LATER` is the built-in setting, not a custom namesake."""
        slot, _, name = key.partition(".")
        if not name or key in ALWAYS_OMITTED or not getattr(self, slot).origin:
            return True
        return is_neutral_addition(getattr(self, slot), name)

    @cached_property
    def run_id(self) -> str:
        """Name of the run: method, seed and a hash of its content."""
        return run_id_of(self.content())

    @backward_compatible("calls.replace")
    def replace(self, overrides: Mapping[str, Any], spare: list[str] | None = None) -> RunConfig:
        """Return a copy with dotted keys changed, or whole parts, checked again; see `build`.

        Raises:
            ConfigError: an unknown key or a value that is not allowed.
        """
        found = ((key, getattr(self, key)) for key in type(self).model_fields)
        return build({k: value for k, value in found if value is not None}, overrides, spare)


def run_id_of(content: Mapping[str, Leaf]) -> str:
    """Return the run ID for the settings returned by `RunConfig.content`."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    digest = hashlib.sha256(text.encode()).hexdigest()[:12]
    return f"{content['method']}-s{content['seed']}-{digest}"


@backward_compatible("calls.check_key")
def check_key(key: str, value: Any = "") -> None:
    """Refuse a key that no run has.

    Raises:
        ConfigError: says what is like it.
    """
    if key in _keys() or (key.partition(".")[0] in BASES and "." in key):
        return
    if key in BASES:
        raise ConfigError(f"{key}={value}: unknown key; did you mean {key}.{BASES[key].selector}?")
    near = difflib.get_close_matches(key, _keys(), n=1) or [
        k for k in _keys() if k.rsplit(".", 1)[-1] == key.rsplit(".", 1)[-1]
    ]
    hint = f"did you mean {near[0]}?" if near else f"allowed: {', '.join(_keys())}"
    raise ConfigError(f"{key}={value}: unknown key; {hint}")


def _keys() -> list[str]:
    """Return every key that some run of the package's parts has."""
    found = [key for key in RunConfig.model_fields if key not in BASES]
    for slot, base in BASES.items():
        names = [name for kind in choices(base).values() for name in kind.model_fields]
        found += [f"{slot}.{name}" for name in dict.fromkeys([base.selector, *names])]
    return found


@backward_compatible("clusters.build")
def build(
    values: Mapping[str, Any], typed: Mapping[str, Any], spare: list[str] | None = None
) -> RunConfig:
    """Return a run from values of its fields, changed by dotted keys or whole parts.

    Args:
        values: field → value; parts for slots, others take their defaults.
        typed: what a user wants changed: `merge.epsilon` → 0.1, or `merge` → a part.
        spare: takes the keys of settings that this run does not have; None = they are refused.

    Raises:
        ConfigError: one line naming the key, the value and what is allowed.
    """
    parts = {slot: values.get(slot, DEFAULTS[slot]) for slot in BASES}
    plain = {key: value for key, value in values.items() if key not in BASES}
    if task := task_of(typed):  # it says how labels are read
        parts["data"] = parts["data"].reading(task.takes == "numbers")
    words: dict[str, dict[str, Any]] = {}
    for key, value in typed.items():
        slot, dot, name = key.partition(".")
        if slot in BASES and not dot:
            parts[slot] = given(slot, parts[slot], value)
            words.setdefault(slot, {})
            continue
        check_key(key, value)
        if dot:
            words.setdefault(slot, {})[name] = value
        else:
            plain[key] = value
    for slot, own in words.items():
        if not own:  # a whole part
            continue
        if spare is not None:
            kind = find(BASES[slot], own.get(BASES[slot].selector, type(parts[slot])))
            known = {BASES[slot].selector, *kind.model_fields}
            spare += [f"{slot}.{name}" for name in own if name not in known]
            own = {name: value for name, value in own.items() if name in known}
        parts[slot] = changed(parts[slot], BASES[slot], own)
    run = _made(plain, parts, task)
    for slot, own in words.items():
        if getattr(run, slot) is not None:
            continue
        if spare is None:
            who = next(p for p in parts.values() if slot in p.unused_slots(parts))
            name, value = next(iter(own.items()), (parts[slot].selector, parts[slot].display_name))
            raise ConfigError(
                f"{slot}.{name}={value}: a run with {who.as_setting} has no use for {slot}"
            )
        spare += [f"{slot}.{name}" for name in own] or [slot]
    if idle := sorted(typed.keys() & run.ignored_settings.keys()):
        if spare is None:
            text = f"{idle[0]}={typed[idle[0]]}: changes nothing in this run"
            raise ConfigError(f"{text} ({run.ignored_settings[idle[0]]})")
        spare += idle
        return build(values, {key: typed[key] for key in typed if key not in idle}, [])
    return run


def _made(plain: Mapping[str, Any], parts: Mapping[str, Part], task: Task | None) -> RunConfig:
    """Return a run of these values; task: the one that a user named."""
    try:
        run = RunConfig(**plain, **parts)
    except ValidationError as error:
        raise ConfigError(one_line(error)) from None
    if task and type(run.task) is not type(task):
        raise ConfigError(
            f"{task.as_setting}: the labels of {run.data.name} have fractions; allowed: numbers"
        )
    return run

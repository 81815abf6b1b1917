"""From what earlier versions had to what there is today, by names."""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, FrameType, ModuleType
from typing import Any

PACKAGE = __name__.partition(".")[0]
_PASSED = (PACKAGE, "analysis", "pandas", "importlib", "pydantic")
"""Packages whose lines are not those of a user."""

RENAMED_MODULES = {
    "config.faults": "config.user_errors",
    "config.typed": "config.overrides",
    "data.own": "data.custom",
    "data.own.arrays": "data.custom.arrays",
    "data.own.brought": "data.custom.loading",
    "data.own.cached": "data.custom.cached",
    "data.own.columns": "data.custom.columns",
    "data.own.decoding": "data.custom.decoding",
    "data.own.delimited": "data.custom.delimited",
    "data.own.doubts": "data.custom.validation",
    "data.own.facts": "data.custom.metadata",
    "data.own.frame": "data.custom.frame",
    "data.own.hashing": "data.custom.hashing",
    "data.own.hub": "data.custom.hub",
    "data.own.labels": "data.custom.labels",
    "data.own.leaf": "data.custom.leaf",
    "data.own.listing": "data.custom.listing",
    "data.own.making": "data.custom.conversion",
    "data.own.mapped": "data.custom.mapped",
    "data.own.objects": "data.custom.objects",
    "data.own.pictured": "data.custom.image_folders",
    "data.own.plays": "data.custom.plays",
    "data.own.readers": "data.custom.readers",
    "data.own.table": "data.custom.table",
    "data.own.text_files": "data.custom.text_files",
    "data.own.texts": "data.custom.texts",
    "data.own.values": "data.custom.values",
    "data.own.written": "data.custom.parsing",
    "data.part": "data.component",
    "data.shares": "data.partitioning",
    "earlier": "compat",
    "earlier.backbones": "compat.backbones",
    "earlier.calls": "compat.calls",
    "earlier.clusters": "compat.clusters",
    "earlier.doors": "compat.aliases",
    "earlier.frames": "compat.frames",
    "earlier.members": "compat.members",
    "earlier.records": "compat.records",
    "earlier.settings": "compat.settings",
    "engine.asking": "engine.hooks",
    "engine.crew": "engine.worker_group",
    "engine.measuring": "engine.evaluation",
    "identity.beside": "identity.shadowing",
    "identity.carried": "identity.portable",
    "identity.naming": "identity.fingerprint",
    "identity.travel": "identity.serialization",
    "local.own_loss": "local.custom_loss",
    "models.keeping": "models.side_effects",
    "models.language.part": "models.language.component",
    "models.language.reading": "models.language.tokenization",
    "models.language.using": "models.language.inference",
    "models.language.whole": "models.language.full",
    "models.made": "models.factories",
    "models.networks": "models.registry",
    "models.prompted.joining": "models.prompted.dispatch",
    "models.whole": "models.full",
    "models.whole.augment": "models.full.augment",
    "models.whole.cnn": "models.full.cnn",
    "models.whole.dropout": "models.full.dropout",
    "models.whole.lstm": "models.full.lstm",
    "models.whole.mlp": "models.full.mlp",
    "models.whole.network": "models.full.network",
    "models.whole.own": "models.full.custom",
    "models.whole.pictures": "models.full.preprocessing",
    "models.whole.plain": "models.full.plain",
    "models.whole.probing": "models.full.probing",
    "models.whole.stacked": "models.full.stacked",
    "placement.room": "placement.capacity",
    "records.claim": "records.lock",
    "records.newest": "records.loading",
    "records.taken": "records.reuse",
    "report.deciding": "report.sequential",
    "report.page": "report.html_report",
    "sweep.suggesting": "sweep.suggestions",
    "sweep.tuning": "sweep.tune_runner",
    "sweep.until": "sweep.adaptive_seeds",
    "tasks.classes": "tasks.classification",
    "tasks.numbers": "tasks.regression",
    "tasks.tokens": "tasks.causal_lm",
}
"""Module path in release ad9028a → its current path."""

MODULES = {
    **RENAMED_MODULES,
    "api": "engine.api",
    "blocks": "engine.blocks payload",
    "checkpoint": "records.checkpoint",
    "claim": "records.lock",
    "cluster": "placement.sessions",
    "config.told": "config.help_texts",
    "data.partition": "data.partitioning",
    "diagnostics": "regimes.ssdfl.bounds",
    "doctor": "placement.doctor",
    "exchange": "engine.evaluation",
    "files": "records.files",
    "formation": "regimes.ssdfl.formation",
    "interrupt": "sweep.interrupt",
    "keys": "records.keys",
    "local.learner": "models.learner",
    "local.memory": "engine.devices",
    "local.prompting": "models.prompted.learner",
    "models.backbone": "compat.backbones models.weights models.sizes models.prompted.shipped",
    "models.cnn": "models.full.cnn",
    "models.convit": "models.prompted.timm",
    "models.dropout": "models.full.dropout",
    "models.formula": "models.recipes.formula",
    "models.frozen": "models.prompted.frozen",
    "models.layers": "models.prompted.layers",
    "models.mlp": "models.full.mlp",
    "models.network": "models.full.network",
    "models.own": "models.full.custom",
    "models.pictures": "models.full.preprocessing",
    "models.pretrain": "models.recipes.pretrain",
    "models.probe": "models.recipes.probe",
    "models.prompting": "models.prompted.learner",
    "models.published": "models.weights models.sizes",
    "models.scenes": "models.recipes.scenes",
    "models.shipped": "models.prompted.shipped",
    "models.skills": "models.recipes.skills",
    "models.stacked": "models.full.stacked",
    "models.text": "models.prompted.text",
    "models.tower": "models.prompted.tower",
    "models.trying": "models.full.probing",
    "models.vit": "models.prompted.timm",
    "options": "sweep.options",
    "orchestrator": "engine.orchestrator engine.worker_group",
    "parts": "config",
    "plan": "sweep.plan",
    "pools": "engine.pools",
    "presets": "config methods",
    "problems": "engine.problems",
    "progress": "sweep.progress",
    "provenance": "records.provenance",
    "reading": "records.reading",
    "records.renamed": "compat.settings",
    "regimes.cluster": "regimes.ssdfl.cycles",
    "regimes.step": "part",
    "room": "placement.capacity",
    "rows": "engine.rows",
    "rules": "config",
    "schedule": "engine.steps local.optimizers",
    "schemas": "records.schemas",
    "server": "heads merge",
    "server.analytic": "heads.analytic",
    "server.coboosting": "merge.coboosting",
    "server.dense": "merge.dense",
    "server.fedcgs": "heads.fedcgs",
    "server.fedpft": "heads.mixtures",
    "search": "sweep.search records.journal",
    "store": "records.store records.files records.reading records.schemas",
    "sweep.importance": "report.importance",
    "sweep.words": "sweep.parse",
    "trial": "sweep.trial",
    "tuning": "sweep.tune_runner",
    "worker": "engine.errors engine.worker",
}
"""Module that is gone → where its names are today: the first of these modules that has one."""

NAMES = {
    "checkpoint.read": "compat.calls:read_state",
    "config.KEYS": "compat.calls:KEYS",
    "config.choices": "compat.calls:choices",
    "config.from_flat": "compat.calls:from_flat",
    "engine.measuring.held": "engine.evaluation:model_entries",
    "engine.problems.suits": "engine.problems:check_data",
    "config.presets.parse_overrides": "config.overrides:parse_overrides",
    "config.told.of": "config.help_texts:of_run",
    "config.told.told": "config.help_texts:of_class",
    "data.own.brought.Brought": "data.custom.metadata:UserData",
    "data.own.brought.HELD": "data.custom.metadata:ARRAYS_PREFIX",
    "data.own.brought.HUB": "data.custom.metadata:HUB_PREFIX",
    "data.partition.PARTITIONS": "compat.calls:PARTITIONS",
    "data.partition.split": "compat.calls:split",
    "graphs.conductance.cheeger_bound": "compat.calls:cheeger_bound",
    "graphs.partitions.Part": "graphs.partitions:Subgraph",
    "graphs.scores.Problem": "graphs.scores:ScoreInputs",
    "keys.leaves": "compat.settings:leaves",
    "interrupt.resume_command": "compat.calls:resume_command",
    "local.statistics.normalise": "models.prompted.learner:normalise",
    "merge.mean.mean_merge": "payload:mean_merge",
    "merge.pfpt.HELD": "payload:PROMPT_COUNTS",
    "metrics.payload_bytes": "compat.calls:payload_bytes",
    "models.prompted.DTYPES": "models.prompted.fast:DTYPES",
    "models.prompted.Precision": "models.prompted.fast:Precision",
    "models.prompted.Prompted": "models.prompted.fast:FastPrompted",
    "models.prompting.HELD": "payload:PROMPT_COUNTS",
    "models.prompted.native_bfloat16": "models.prompted.fast:native_bfloat16",
    "models.prompted.scaled": "models.prompted.fast:scaled",
    "parts.BackboneConfig": "compat.calls:settings_of_a_part",
    "parts.DataConfig": "compat.calls:settings_of_a_part",
    "parts.GraphConfig": "compat.calls:settings_of_a_part",
    "parts.HeadConfig": "compat.calls:settings_of_a_part",
    "parts.LocalConfig": "compat.calls:settings_of_a_part",
    "parts.MergeConfig": "compat.calls:settings_of_a_part",
    "parts.Part": "part:Part",
    "parts.PromptConfig": "compat.calls:settings_of_a_part",
    "parts.RegimeConfig": "compat.calls:settings_of_a_part",
    "parts.ServerConfig": "compat.calls:settings_of_a_part",
    "payload.Seen": "payload:Outputs",
    "problems.suits": "engine.problems:check_data",
    "files.settled": "records.files:absolute_path",
    "records.claim.held": "records.lock:is_locked",
    "records.claim.locked": "compat.calls:locked",
    "records.files.settled": "records.files:absolute_path",
    "server.fedpft.mixtures": "heads.mixtures:fit",
    "store.load": "records.loading:load",
}
"""Function or class that is gone from its module → MODULE:NAME today."""

GONE = {
    "data.partition": ("dirichlet extreme labels_per_client iid", "fedscale.data.base"),
    "heads": ("GRAM deploy describe_data head_error learn", "fs.Head, fedscale.heads.sums"),
    "merge.ot": ("SCHEDULES", "fs.preset(…, **{'merge.schedule': …})"),
    "metrics": ("barycenter wasserstein2_squared", "ot.lp and ot.emd2 of the library POT"),
    "local.cohort": ("Devices Memory Settings", "fs.Optimizer, fedscale.local.optimizers"),
    "local.optimizers": ("NAMES Moments adam build sgd", "its classes Adam, SGD, SAM and Mixed"),
    "records.store": (
        "Place SCHEMAS STATUSES check_writable completed reaches tables write_bytes",
        "fedscale.load, and fedscale.records.files, reading and schemas",
    ),
    "regimes.gossip": ("steps", "its class Gossip"),
    "regimes.server": ("steps", "its class Server"),
    "server.analytic": (
        "Message afl_aggregate afl_join afl_message message_bytes",
        "fedscale.heads.sums",
    ),
    "server.fedcgs": ("message_bytes", "the column bytes_sent"),
    "graphs.topology": (
        "TOPOLOGIES build check connect permuted small_world",
        "fs.Graph, with connect='bridge', and the classes of fedscale.graphs.base",
    ),
}
"""Module → names that it has lost, and what to use in their place."""

CALLS = {
    "graphs.conductance:conductance": "conductance",
    "records.loading:load": "load",
    "records.reading:_runs": "records.runs",
    "records.tables:write_columns": "records.write_columns",
    "sweep.axes:Axis.__getattr__": "attribute",
    "sweep.axes:Axis.__init__": "axis",
    "sweep.ledger:Ledger.pack": "records.pack",
    "sweep.options:run_command": "run_command",
    "sweep.sweep:Request.__init__": "request",
    "sweep.sweep:Sweep.__getattr__": "attribute",
    "sweep.sweep:Sweep.__init__": "sweep",
    "sweep.sweep:Sweep.run": "run_sweep",
}
"""MODULE:FUNCTION of today → the function of `earlier.calls`, or of another module here, that is
called in its place, with it as the first argument."""


def open_doors() -> None:
    """Let imports find what earlier versions had; nothing is loaded before somebody asks."""
    if not any(isinstance(finder, Doors) for finder in sys.meta_path):
        sys.meta_path.insert(0, Doors())


class Doors(MetaPathFinder, Loader):
    """Finds modules that are gone, and adds to others what they have lost."""

    def __init__(self) -> None:
        places = [name.rpartition(".")[0] for name in NAMES]
        places += [place.partition(":")[0] for place in CALLS]
        self.mended = {*places, *GONE, "part"} - MODULES.keys()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how a module is loaded that this has to do with, else None."""
        package, _, name = fullname.partition(".")
        if package != PACKAGE or not (name in self.mended or name in MODULES):
            return None
        others = (finder for finder in sys.meta_path if finder is not self)
        specs = (finder.find_spec(fullname, path, target) for finder in others)
        found = next((spec for spec in specs if spec is not None), None)
        if found is None:
            folder = any(other.startswith(f"{name}.") for other in MODULES)
            return ModuleSpec(fullname, self, is_package=folder) if name in MODULES else None
        if found.loader is not None and name in self.mended:
            load = found.loader.exec_module
            vars(found.loader)["exec_module"] = functools.partial(mend, name, load)
        return found

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave it to Python."""

    def get_code(self, fullname: str) -> CodeType:
        """Return what `python -m` runs: the module at its place of today."""
        place = MODULES[fullname.partition(".")[2]].split()[0]
        call = f"run_module('{PACKAGE}.{place}', run_name='__main__', alter_sys=True)"
        return compile(f"import runpy\nrunpy.{call}", fullname, "exec")

    def exec_module(self, module: ModuleType) -> None:
        """Make a module of which every name leads on."""
        name = module.__name__.partition(".")[2]
        vars(module)["__getattr__"] = functools.partial(attribute, name)


def attribute(module: str, name: str) -> Any:
    """Return what an earlier version had in a module under a name.

    Raises:
        ImportError: it is gone; says what to use.
        AttributeError: there was no such name.
    """
    before = f"{module}.{name}"
    if before in MODULES:
        return import_module(f"{PACKAGE}.{before}")
    place, _, now = NAMES.get(before, "").partition(":")
    if place:
        return getattr(_home(place, before, now), now)
    lost, instead = GONE.get(module, ("", ""))
    if name not in lost.split() and (name[:2] == "__" or module not in MODULES):
        raise AttributeError(f"module '{PACKAGE}.{module}' has no attribute {name!r}")
    for place in MODULES.get(module, "").split():
        if name in vars(import_module(f"{PACKAGE}.{place}")):
            return getattr(_home(place, before, name), name)
    instead = instead or " and ".join(f"{PACKAGE}.{p}" for p in MODULES[module].split())
    raise ImportError(f"{PACKAGE}.{before} is gone; there is {instead}")


def _home(place: str, before: str, now: str) -> ModuleType:
    if not place.startswith("compat."):
        say(f"{PACKAGE}.{before} is now {PACKAGE}.{place}.{now}")
    return import_module(f"{PACKAGE}.{place}")


def mend(name: str, load: Any, module: ModuleType) -> None:
    """Load a module; let it take what it once took, and lead on to what it has lost."""
    load(module)
    kind = {"part": "Part"}.get(name)
    if kind and "called" not in vars(getattr(module, kind)):
        import_module(f"{PACKAGE}.compat.members").legacy_members(getattr(module, kind))
    if name in GONE or any(before.rpartition(".")[0] == name for before in NAMES):
        vars(module).setdefault("__getattr__", functools.partial(attribute, name))
    for place, also in CALLS.items():
        home, _, path = place.partition(":")
        if home == name:
            *owners, function = path.split(".")
            owner = functools.reduce(getattr, owners, module)
            original = getattr(owner, function, _no_attribute)
            if original is _no_attribute and function != "__getattr__":
                continue
            if not getattr(original, "__code__", mend.__code__).co_filename.endswith("ators.py"):
                setattr(owner, function, _taking(original, also))


def _no_attribute(owner: Any, name: str) -> Any:
    raise AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}")


def _taking(original: Any, also: str) -> Any:
    """Return a function that takes today's arguments, and those of earlier versions."""
    home, _, name = also.rpartition(".")
    home = home or "calls"

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return getattr(import_module(f"{PACKAGE}.compat.{home}"), name)(original, *args, **kwargs)

    return call


_SAID = set[str]()


def asked_inside() -> bool:
    """Whether a function of `calls` answers to this package, not to a user's program."""
    return _package(sys._getframe(3)) == PACKAGE


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def say(text: str) -> None:
    """Tell once what something is called now, as a warning about the line that asks for it."""
    if text in _SAID:
        return
    _SAID.add(text)
    level, frame = 2, sys._getframe(1)
    while frame.f_back and _package(frame) in _PASSED:
        level, frame = level + 1, frame.f_back
    warnings.warn(text, FutureWarning, stacklevel=level)

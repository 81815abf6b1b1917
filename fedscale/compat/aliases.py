"""An import hook that resolves the module paths and names of older releases.

`AliasFinder` creates an empty alias module for each removed module. It also gives every fedscale
module a `__getattr__`, `resolve_old_name`, which finds a missing name at its current place. For
example, `from fedscale.api import run` imports an alias whose `run` comes from `engine.api`.

Two sets of tables record the changes. `MODULES` and `NAMES` in this file cover the earliest ones,
up to the release with the git revision ad9028a, and `compat.renames` covers all later ones. A name
is followed through both, so the tables here need no editing when a definition moves again. All
paths omit the prefix "fedscale.".
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any

from fedscale.compat.decorators import PACKAGE, warn_once
from fedscale.compat.locations import Location, current_location, parse_location, successors
from fedscale.compat.renames import RENAMED_MODULES

# An entry such as "blocks": "engine.blocks payload" says that the module `blocks` was split into
# `engine.blocks` and `payload`. `RENAMED_MODULES` adds the modules that were only renamed.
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
    "models.backbone": "compat.backbones models.weights models.sizes models.prompted.bundled",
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
    "models.shipped": "models.prompted.bundled",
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
"""Maps each removed module to the modules that replaced it, separated by spaces.

A name from the removed module is searched for in these modules, in the given order.
"""

# This table has the definitions that a search by module would miss. For example, the entry
# "config.told.of": "config.help_texts:of_run" says that `of` is now called `of_run`.
NAMES = {
    "blocks.prompt_counts": "compat._signatures:prompt_counts",
    "checkpoint.read": "compat.calls:read_state",
    "config.KEYS": "compat.calls:KEYS",
    "config.choices": "compat.calls:choices",
    "config.from_flat": "compat.calls:from_flat",
    "diagnostics.watch": "compat._signatures:watch",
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
    "records.store.Place": "records.files:Place",
    "records.store.check_writable": "records.files:check_writable",
    "records.store.write_bytes": "records.files:write_bytes",
    "records.store.SCHEMAS": "records.schemas:SCHEMAS",
    "records.store.STATUSES": "records.schemas:STATUSES",
    "records.store.completed": "records.reading:completed",
    "records.store.reaches": "records.reading:reaches",
    "records.store.tables": "records.reading:tables",
    "regimes.cluster.within": "compat._signatures:within",
    "regimes.gossip.draw": "compat.functional.topologies:draw",
    "regimes.gossip.steps": "compat.functional.schedules:gossip_steps",
    "regimes.server.steps": "compat.functional.schedules:server_steps",
    "server.fedcgs.message_bytes": "compat.functional.analytic:fedcgs_message_bytes",
    "server.fedpft.mixtures": "heads.mixtures:fit",
    "store.load": "report._loading:load",
}
"""Maps an old dotted name to its replacement, which is written as "module:name"."""

# This table is a short form of further entries of `NAMES`. For example, the entry for `merge.ot`
# says that its former `SCHEDULES` is now in the module `compat.functional.transport`.
RESTORED = {
    "data.partition": ("partitions", "dirichlet extreme labels_per_client iid"),
    "graphs.topology": ("topologies", "TOPOLOGIES build check connect permuted small_world"),
    "heads": ("heads", "COUNTS GRAM SUMS deploy describe_data head_error learn"),
    "local.cohort": ("optimizers", "Devices Memory Settings"),
    "local.optimizers": ("optimizers", "NAMES Moments adam build sam sgd"),
    "merge.ot": ("transport", "SCHEDULES"),
    "metrics": ("transport", "barycenter wasserstein2_squared"),
    "server.analytic": (
        "analytic",
        "Message afl_aggregate afl_join afl_message message_bytes ridge_solve solve",
    ),
}
"""The names of an early release (git revision a9610d0) that `compat.functional` still provides.

Each old module maps to a module in `compat.functional` and to the names, separated by spaces.
"""

# This adds entries such as "merge.ot.SCHEDULES": "compat.functional.transport:SCHEDULES".
NAMES |= {
    f"{module}.{name}": f"compat.functional.{wrappers}:{name}"
    for module, (wrappers, names) in RESTORED.items()
    for name in names.split()
}


def install_import_hook() -> None:
    """Install the import hook that keeps module paths and names of older releases importable.

    The module that replaces an old one is imported only when it is used.
    """
    if not any(isinstance(finder, AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, AliasFinder())
    for name, module in list(sys.modules.items()):  # modules imported before the hook
        if name.startswith(f"{PACKAGE}."):
            _with_old_names(module)


class AliasFinder(MetaPathFinder):
    """Import hook that creates alias modules and lets existing modules resolve old names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the import spec of a current or removed fedscale module, or None for others."""
        package, _, name = fullname.partition(".")
        if package != PACKAGE or not name:
            return None
        spec = PathFinder.find_spec(fullname, path, target)  # Python's usual search for a file
        # A spec without an origin is only a directory, such as a removed package whose __pycache__
        # was left behind. It does not count as a current module.
        if spec is not None and spec.origin:
            if type(spec.loader) is SourceFileLoader:
                spec.loader = _SourceLoader(fullname, spec.origin)
            return spec
        # The module has no source file, so it gets an alias if an older release had it.
        if not _is_in_rename_tables(name):
            return None
        # The alias must be a package if the old module had submodules.
        is_package = any(other.startswith(f"{name}.") for other in MODULES)
        return ModuleSpec(fullname, _AliasLoader(), is_package=is_package)


def _with_old_names(module: ModuleType) -> ModuleType:
    """Give a module `resolve_old_name` as its `__getattr__`, unless it already has one."""
    path = module.__name__.partition(".")[2]  # the module's name without "fedscale."
    vars(module).setdefault("__getattr__", partial(resolve_old_name, path))
    return module


class _SourceLoader(SourceFileLoader):
    """An import loader that lets a module's renamed definitions be accessed by their old names."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _with_old_names(ModuleType(spec.name))


class _AliasLoader(Loader):
    """An import loader for a removed module, which forwards attribute access to its replacement."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _with_old_names(ModuleType(spec.name))

    def exec_module(self, module: ModuleType) -> None:
        pass  # An alias has no code of its own.

    def get_code(self, fullname: str) -> CodeType:
        """Return code that makes `python -m OLD_PATH` run the current module."""
        old_path = fullname.partition(".")[2]
        current = _replacements(old_path)[0]
        call = f"run_module('{PACKAGE}.{current}', run_name='__main__', alter_sys=True)"
        return compile(f"import runpy\nrunpy.{call}", fullname, "exec")


def resolve_old_name(module: str, name: str) -> Any:
    """Return the object that an older release offered as `fedscale.<module>.<name>`.

    Raises:
        ImportError: the module was split up and none of its replacements has the name.
        AttributeError: any other module does not have the name.
    """
    old_path = f"{module}.{name}"
    if name == "__all__" and _is_alias(module):  # `from module import *` asks for this name.
        return _public_names(module)
    if name == "__all__" and (retired := _retired_from(module)):
        current = [defined for defined in vars(_import(module)) if not defined.startswith("_")]
        return [*current, *retired]
    not_found = f"module '{PACKAGE}.{module}' has no attribute {name!r}"
    if name.startswith("__"):  # Python looks up optional attributes, such as `__path__`.
        raise AttributeError(not_found)
    if _is_in_rename_tables(old_path):  # `name` is a submodule and not a definition.
        return _import(old_path)

    location = next(_candidates(module, name), None)
    if location is not None:
        current_module, current_name = location
        # The modules in `compat` only serve old code, so no warning recommends them.
        if not current_module.startswith("compat."):
            warn_once(f"{PACKAGE}.{old_path} is now {PACKAGE}.{current_module}.{current_name}")
        # `attrgetter` also follows a dotted name, such as "Class.method".
        return attrgetter(current_name)(_import(current_module))

    # The name was not found. If its module was reorganized, the error says where to look. It is an
    # ImportError, because `from ... import` discards the message of an AttributeError.
    if _was_reorganized(module):
        new_modules = " and ".join(f"{PACKAGE}.{new}" for new in _replacements(module))
        raise ImportError(
            f"{PACKAGE}.{old_path} no longer exists because its module was reorganized; look "
            f"for a replacement in {new_modules}"
        )
    raise AttributeError(not_found)


def _was_reorganized(module: str) -> bool:
    """Return whether a module was removed in favour of others, rather than merely renamed."""
    return module in MODULES and module not in RENAMED_MODULES and _is_alias(module)


def _candidates(module: str, name: str) -> Iterator[Location]:
    """Yield the (module, name) pairs where a definition from an older release may be now.

    The caller uses only the first pair, so later modules are imported only if they are needed.
    """
    # An explicit entry in `NAMES` comes first. `parse_location` splits its "module:name" into a
    # pair, and `current_location` follows any later moves to the present (module, name).
    if target := NAMES.get(f"{module}.{name}"):
        yield current_location(*parse_location(target))
    # Then the module itself is searched, followed by the modules that replaced it.
    for searched_module in (module, *_replacements(module)):
        yield from _matches_in(searched_module, name)


def _matches_in(module: str, name: str) -> Iterator[Location]:
    """Yield the current (module, name) of each definition that `module.name` may have meant."""
    # First, the module may have defined the name before the definition was moved or renamed.
    # `successors()` is the table of these changes in `compat.renames`, as a dict from each old
    # (module, name) to the new one.
    if (module, name) in successors():
        yield current_location(module, name)

    # Second, the module may still have the name.
    namespace = vars(_import(module))
    if name in namespace:
        yield module, name

    # Third, the module may have imported the name from elsewhere.
    yield from _renamed_imports(namespace, name)


def _renamed_imports(namespace: dict[str, Any], name: str) -> Iterator[Location]:
    """Yield the definitions that were once called `name`, and that a module now imports.

    Suppose that a module had `from hooks import ask`, and that `ask` was renamed to `call_hook`.
    The module's `namespace` now holds `call_hook`, so its name `ask` means ("hooks", "call_hook").
    """
    for old_module, old_name in successors():
        if old_name == name:
            location = current_location(old_module, old_name)
            if _is_imported_into(namespace, location):
                yield location


def _is_imported_into(namespace: dict[str, Any], location: Location) -> bool:
    """Return whether a module's namespace holds the object at `location`, under the same name."""
    module, name = location
    # A module that has not been loaded counts as empty, and is not imported for this check.
    definitions = getattr(sys.modules.get(f"{PACKAGE}.{module}"), "__dict__", {})
    return name in namespace and definitions.get(name) is namespace[name]


def _public_names(module: str) -> list[str]:
    """Return the names that `from module import *` provides for a module of an older release."""
    names: set[str] = set()
    for searched_module in (module, *_replacements(module)):
        names.update(vars(_import(searched_module)))
        names.update(_moved_from(searched_module))
    for old_path in NAMES:
        old_module, _, old_name = old_path.rpartition(".")
        if old_module == module:
            names.add(old_name)
    return sorted(name for name in names if not name.startswith("_"))


def _replacements(module: str) -> list[str]:
    """Return the current modules that took over a removed module's names."""
    listed = MODULES.get(module, "").split()
    # A listed module may itself have been renamed since.
    return [RENAMED_MODULES.get(path, path) for path in listed]


def _moved_from(module: str) -> list[str]:
    """Return the old names of the definitions that were renamed in a module or have left it."""
    return [old_name for old_module, old_name in successors() if old_module == module]


def _retired_from(module: str) -> list[str]:
    """Return the names of the functions that have left a module for `compat.retired`."""
    return [
        old_name
        for (old_module, old_name), (new_module, _) in successors().items()
        if old_module == module and new_module.startswith("compat.retired.")
    ]


def _is_in_rename_tables(module: str) -> bool:
    """Return whether the tables list a module of an older release, which may still exist."""
    return module in MODULES or bool(_moved_from(module))


def _is_alias(module: str) -> bool:
    """Return whether importing a module gives an empty alias module instead of a source file."""
    return isinstance(_import(module).__loader__, _AliasLoader)


def _import(module: str) -> ModuleType:
    return import_module(f"{PACKAGE}.{module}")

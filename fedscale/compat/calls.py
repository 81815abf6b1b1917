"""Adapters that translate the calls of older releases, and replacements for removed helpers.

The first three sections of this file hold adapters: for configurations, for sweeps, and for results
and graphs. A current function with the decorator `@backward_compatible("calls.NAME")` passes each
call to the adapter NAME, which also receives the undecorated function as `original`. The last
section holds the replacements. Each adapter and each replacement can be read on its own.

The "first release" is commit a9610d0. An "older release" is any release before the current one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale._containers.mappings import without
from fedscale.compat import clusters, settings
from fedscale.compat._old_overrides import is_legacy_key, renaming_notes, translate_overrides
from fedscale.compat._unused_overrides import MakeRun, build_leniently
from fedscale.compat.aliases import resolve_old_name
from fedscale.compat.decorators import called_by_package, warn_once
from fedscale.part import ConfigError

if TYPE_CHECKING:
    from fedscale.config import RunConfig

Settings = Mapping[str, Any]
MODEL_INPUT_PREFIXES = ("backbone.", "data.", "task.")
"""Prefixes of the settings that a language model needs to form a valid configuration."""


# Adapters for configurations


def preset(
    original: Any,
    method: str,
    scale: str = "offline",
    overrides: Settings | None = None,
    spare: list[str] | None = None,
    *,
    benchmark: Any = None,
    **more: Any,
) -> RunConfig:
    """Build a configuration with `preset`, accepting the overrides of older releases.

    Renamed setting keys are translated. A setting that the first release accepted for every method
    is dropped with a warning if `method` does not use it, so that older programs can share
    overrides between methods. The command line and sweeps still reject such settings.

    A caller that passes a list as `spare` receives the keys of the dropped settings in that list,
    and gets no warning.
    """
    as_written = {**(overrides or {}), **more}

    def make_run(changes: Settings, spare: list[str] | None) -> RunConfig:
        return original(method, scale, changes, spare, benchmark=benchmark)

    if any(map(is_legacy_key, as_written)):
        translated = translate_overrides(as_written, _provisional_run(make_run, as_written))
    else:
        translated = as_written
    try:
        if spare is not None:  # The caller has asked for unused settings to be dropped.
            return build_leniently(make_run, translated, spare)
        # Without that request, settings are dropped only for programs that may have been written
        # for the first release. Calls that fedscale itself makes are never such programs.
        if _overrides_whole_component(translated) or called_by_package():
            return make_run(translated, None)
        return build_leniently(make_run, translated, None)
    except ConfigError as error:
        # The error names the translated keys, so notes relate them to what the user wrote.
        notes = renaming_notes(overrides or {})
        # `METHOD_NOTES` explains the method names whose meaning has changed, such as "fedavg". It
        # used to train prompts, so prompt settings suggest that the old method is meant.
        has_changed_meaning = method in settings.METHOD_NOTES
        if has_changed_meaning and any(key.startswith("prompts.") for key in translated):
            notes.append(f"{method} is {settings.METHOD_NOTES[method]}")
        raise ConfigError(f"{error} ({'; '.join(notes)})" if notes else str(error)) from None


def _provisional_run(make_run: MakeRun, overrides: Settings) -> RunConfig:
    """Build an approximation of the requested run before its overrides have been translated.

    The translation depends on the run's components, such as whether it has prompts. These follow
    from the method and the model, so only the override that chooses the model is applied.
    """
    model_choice = (
        {"backbone.name": overrides["backbone.name"]} if "backbone.name" in overrides else {}
    )
    try:
        return make_run(model_choice, [])  # With a `spare` list, unused overrides are not errors.
    except ConfigError:
        # Some models, such as language models, are valid only with a suitable dataset and task.
        model_and_data = {
            key: value
            for key, value in overrides.items()
            if key.startswith(MODEL_INPUT_PREFIXES) and not is_legacy_key(key)
        }
        return make_run(model_and_data, [])


def _overrides_whole_component(overrides: Settings) -> bool:
    """Return whether an override replaces a component as a whole, as merge="ot" does.

    The first release could only override single settings, as in {"merge.name": "ot"}, so such a
    call comes from a newer program.
    """
    component_names = settings.UNIVERSAL_SETTINGS.keys()  # "data", "local", "merge" and so on
    return not overrides.keys().isdisjoint(component_names)


def replace(
    original: Any, run: RunConfig, overrides: Settings, spare: list[str] | None = None
) -> RunConfig:
    """Call `RunConfig.replace` with setting keys of older releases translated to current ones."""
    changes = (
        translate_overrides(overrides, run) if any(map(is_legacy_key, overrides)) else overrides
    )
    return original(run, changes, spare)


def check_key(original: Any, key: str, value: Any = "") -> None:
    """Reject an unknown setting key, but accept the old names of renamed settings.

    `original` is the current validation function, which knows only the new names.
    """
    if settings.current_key(key) == key:
        original(key, value)


def run_config(original: Any, run: RunConfig, **values: Any) -> None:
    """Initialize a `RunConfig`, first converting settings given in the first release's format."""
    if settings.is_first_release(values):
        # The conversion gives a separate `RunConfig`. `original`, the class's `__init__`, must
        # initialize `run` itself, so it gets the converted fields as its arguments.
        upgraded = upgrade_configuration(values)
        fields = {name: getattr(upgraded, name) for name in type(upgraded).model_fields}
        values = {name: value for name, value in fields.items() if value is not None}
    original(run, **values)


def from_json(original: Any, text: str, **own: Any) -> RunConfig:
    """Parse a JSON run configuration, converting it if the first release wrote it."""
    tree = settings.parse_config(text)
    # `own` holds custom components, such as merge=MyRule(). The first release had no such argument.
    if not own and settings.is_first_release(tree):
        return upgrade_configuration(tree)
    return original(text, **own)


def upgrade_configuration(tree: Settings) -> RunConfig:
    """Convert a nested dict of settings from the first release to the equivalent `RunConfig`."""
    from fedscale.config import preset

    # The method and the scale are passed to `preset` separately, and the other two are dropped.
    skipped = ("method", "scale", "cpus_per_worker", "backbone.sha256")
    flat = dict(settings.leaves(tree))  # the settings by dotted key
    translated = settings.translate_keys(without(flat, *skipped))
    # Current presets may evaluate on a subset of the test set, decay the learning rate, or limit
    # the number of local steps. These values turn all three off, unless the old settings use them.
    complete = {"data.eval_size": 0, "local.decay": 1.0, "local.steps": 0} | translated
    method = str(flat.get("method", "dfrost"))
    method = settings.METHODS.get(method, method)  # the current name of a renamed method
    # With a `spare` list as its last argument, `preset` skips the settings that the method lacks.
    return preset(method, str(flat.get("scale", "paper")), complete, [])


def help_texts(original: Any, run: RunConfig) -> dict[str, str]:
    """Return the help text of each of a run's settings, by key.

    If the run's method name meant something else in an older release, the text for `method`
    explains the change.
    """
    texts = original(run)
    note = settings.METHOD_NOTES.get(run.method)
    return {**texts, "method": note} if note else texts


def part_attribute(original: Any, part: Any, name: str) -> Any:
    """Look up a component attribute that only older releases had, such as `config.regime.rule`.

    Other names are passed on to `original`, the component's normal `__getattr__`.
    """
    # Older programs read `config.merge.name` to get "ot". That value is now in `display_name`. A
    # class's `selector` is the old attribute's name: "name" for most, and "partition" for data.
    if name == type(part).selector:
        return part.display_name
    # SSD-FL's removed settings `rule` and `accept` are derived from its current ones.
    if (value := clusters.attribute(part, name)) is not None:
        return value
    old_key = f"{part.slot}.{name}"  # For example, "local.momentum".
    new_key = settings.current_key(old_key)
    if new_key != old_key:
        raise AttributeError(
            f"{old_key} is now {new_key}; this setting was renamed, so use the new name"
        )
    return original(part, name)


# Adapters for sweeps


def axis(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Initialize a sweep `Axis`, accepting `grid` as the old name of the `values` argument."""
    if "grid" in kwargs:
        kwargs["values"] = tuple(kwargs.pop("grid"))
    original(self, *args, **kwargs)


def request(original: Any, self: Any, *args: Any, resume: bool = False, **kwargs: Any) -> None:
    """Initialize a sweep's options, ignoring the obsolete `resume` flag: sweeps always resume."""
    original(self, *args, **kwargs)


SWEEP_PARAMETERS = """name methods report space cases paper_cases seeds references overrides
paper_overrides metric mode penalty about advice""".split()  # noqa: SIM905
"""Positional parameters of `Sweep` in the first release."""


def sweep(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Initialize a `Sweep`, also accepting the first release's arguments, such as `space`.

    In such old-style calls, `overrides` applies only to the "offline" dataset and model preset.
    """
    # The current signature has one positional argument, the methods. A call such as
    # Sweep("a", ["dfrost"]) or Sweep("a", methods=["dfrost"]) has the old order, in which the name
    # comes first. Its positional arguments are turned into keyword arguments.
    if len(args) > 1 or "methods" in kwargs:
        kwargs = {**dict(zip(SWEEP_PARAMETERS, args, strict=False)), **kwargs}
        args = ()

    has_removed_argument = "space" in kwargs or "paper_overrides" in kwargs
    if has_removed_argument:
        _initialize_old_sweep(original, self, args, kwargs)
    elif _may_be_old_sweep_call(args, kwargs):
        warn_once(
            "Sweep(name=…, methods=…, overrides=…) applies the overrides at offline scale only; "
            "use offline= for that, or Sweep(METHODS, overrides=…) for every scale"
        )
        _initialize_old_sweep(original, self, args, kwargs)
    else:
        original(self, *args, **kwargs)


def _initialize_old_sweep(
    original: Any, self: Any, args: Sequence[Any], kwargs: dict[str, Any]
) -> None:
    """Initialize a `Sweep` from the first release's arguments."""
    methods = args[0] if args else kwargs.pop("methods")
    baseline_methods = kwargs.get("references", {}).values()  # The keys are the baselines' labels.
    _warn_about_changed_methods((*methods, *baseline_methods))
    # `space` is now called `grid`, and the overrides of a scale are passed under that scale's name.
    axes = {settings.current_key(key): axis for key, axis in kwargs.pop("space", {}).items()}
    scales = {"offline": kwargs.pop("overrides", {}), "paper": kwargs.pop("paper_overrides", {})}
    original(self, methods, grid=axes, **scales, **kwargs)


def _may_be_old_sweep_call(args: Sequence[Any], kwargs: Settings) -> bool:
    """Return whether a call of `Sweep` that is valid now could also be from the first release.

    An example is `Sweep(name="a", methods=["dfrost"], overrides={"rounds": 2})`.
    """
    has_only_old_names = not args and kwargs.keys() <= set(SWEEP_PARAMETERS)
    return has_only_old_names and "name" in kwargs and "overrides" in kwargs


def _warn_about_changed_methods(methods: Sequence[Any]) -> None:
    """Warn about each method name, such as "fedavg", that used to mean another method."""
    method_names = {method for method in methods if type(method) is str}
    for method in method_names & settings.METHOD_NOTES.keys():
        warn_once(f"{method} is {settings.METHOD_NOTES[method]}")


def run_sweep(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
    """Run a sweep, also accepting the old call `sweep.run(Request(…))`.

    The old form returns the exit status.
    """
    if not args:
        return original(self, **kwargs)
    from fedscale.sweep import running
    from fedscale.sweep.plan import Plan

    # `args` holds the `Request` with the sweep's options, and `Plan.make` lists the sweep's runs.
    return running.run(Plan.make(self, *args))


def run_command(original: Any, command: Any, arguments: Sequence[str] | None = None) -> int:
    """Handle a sweep's command line, ignoring the old `--resume` flag: sweeps always resume."""
    words = sys.argv[1:] if arguments is None else list(arguments)
    if "--resume" in words:
        words = [word for word in words if word != "--resume"]
        print("--resume is no longer needed: sweeps resume automatically", file=sys.stderr)
        if arguments is None:
            sys.argv[1:] = words  # the printed resume command is built from sys.argv
    return original(command, words)


# Adapters for results and graphs


def load(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Call `fedscale.load`, letting filters and the returned table use older column names."""
    from fedscale.compat.frames import Records
    from fedscale.records._frames import as_list

    # `where` maps column names to the accepted values. It is `load`'s third positional argument.
    where = kwargs.get("where") or (args[2] if len(args) > 2 else None) or {}

    # 1. Set aside the filters on columns that the stored table may lack. These are SSD-FL's removed
    # settings and the `server.*` keys in their old meaning.
    derived_filters = {
        key: where[key] for key in (*clusters.REMOVED_KEYS, *settings.REUSED) if key in where
    }

    # 2. Load the table with the other filters, translated if they may have old names or values.
    keys_to_translate = {*settings.RENAMED, *settings.OLD_SELECTORS}
    if derived_filters or where.keys() & keys_to_translate:
        stored_filters = without(where, *derived_filters)
        args = args[:2]  # The new `where` is passed by keyword instead of by position.
        kwargs = {**kwargs, "where": settings.translate_keys(stored_filters)}
    loaded = original(*args, **kwargs)
    table = Records(loaded)
    table.attrs = loaded.attrs

    # 3. Apply the filters from step 1. `Records` is a DataFrame that derives an old column from the
    # current ones when it is read.
    for key, value in derived_filters.items():
        column = table[key]
        wanted = as_list(value)
        # The value "none" also selects the rows in which the column is empty.
        table = table[column.isin(wanted) | (column.isna() & ("none" in wanted))]
    return table.reset_index(drop=True) if derived_filters else table


def conductance(original: Any, A: Any, order: Any = "auto", method: str = "auto") -> float:
    """Return a graph's conductance, also for calls with the arguments of older releases.

    The second argument tells the two forms apart:

    - The current call is `conductance(A, order)`, where `order` is an array of nodes.
    - An old call is `conductance(A, method)`, where the optional `method` is "auto", "exact" or
      "sweep", and `A` is an adjacency matrix or a graph.
    """
    is_current_call = not isinstance(order, str)
    if is_current_call:
        return original(A, order)
    from fedscale.regimes.ssdfl import _conductance
    from fedscale.regimes.ssdfl._fiedler import spectrum

    if order != "auto":  # In conductance(A, "exact"), the method has arrived in `order`.
        method = order
    A = _matrix(A)
    if method not in ("auto", "exact", "sweep"):
        raise ValueError(
            f"method={method!r}: unknown method for computing a graph's conductance; use auto, "
            "exact or sweep"
        )
    if method == "exact" and A.shape[0] > 20:
        raise ValueError(
            "method='exact': exact conductance can be computed for at most 20 nodes, but the "
            f"graph has {A.shape[0]}; use method='sweep' for an approximation"
        )
    # `spectrum(A).order` sorts the nodes by the Fiedler vector. The current function chooses the
    # method itself, and also handles disconnected graphs.
    if method == "auto" or not _conductance.connected(A):
        return original(A, spectrum(A).order)
    if method == "exact":
        return _conductance.exact(A)
    return _conductance.sweep_conductance(A, spectrum(A).order)


def _matrix(A: Any) -> Any:
    """Return a sparse or dense matrix; a NetworkX graph gives its Metropolis mixing matrix."""
    import networkx as nx

    if not isinstance(A, nx.Graph):
        return A if hasattr(A, "tocsr") else np.asarray(A, dtype=np.float64)
    from fedscale.graphs.mixing import metropolis

    return metropolis(nx.convert_node_labels_to_integers(A))


# Replacements for removed helpers
#
# Only older programs use these definitions. The tables in `compat.aliases` and `compat.renames`
# map the old names to them. For example, `fedscale.checkpoint.read` resolves to `read_state`.

PARTITIONS = ("dirichlet", "extreme", "labels_per_client", "iid")
"""The partition schemes that the removed constant `data.partition.PARTITIONS` listed."""


def cheeger_bound(A: Any) -> float:
    """Return Cheeger's lower bound (1 − λ₂)/2 on the conductance of a graph or mixing matrix `A`.

    λ₂ is the second-largest eigenvalue of the mixing matrix.
    """
    from fedscale.regimes.ssdfl._fiedler import spectrum

    return (1 - spectrum(_matrix(A)).lambda2) / 2


def from_flat(values: Settings) -> RunConfig:
    """Build a run configuration from settings such as `{"local.lr": 0.1}`.

    Missing settings take the defaults of the D-FROST method.
    """
    from fedscale.config import build

    # The arguments are the initial components (none), the overrides and the `spare` list.
    return build({}, settings.translate_keys(values), [])


def split(labels: Any, domains: Any, *, name: str, seed: int, **how: Any) -> list[Any]:
    """Partition a dataset among clients and return each client's sample indices.

    `name` selects the scheme, such as "dirichlet". The keyword arguments in `how` are its settings;
    those that the scheme does not have are ignored.
    """
    from fedscale.config.settings import choices, make_component
    from fedscale.data.base import Data

    scheme = choices(Data)[name]  # the class of the partition
    known = {key: value for key, value in how.items() if key in scheme.model_fields}
    return list(make_component(scheme, known).rows(labels, domains, seed))


def payload_bytes(payload: Settings, prefix: str = "") -> int:
    """Return the size in bytes of one client's tensors whose names start with `prefix`."""
    # Each tensor has one row per client, so `value[0]` is the first client's part.
    return sum(int(value[0].nbytes) for key, value in payload.items() if key.startswith(prefix))


def locked(folder: str) -> AbstractContextManager[None]:
    """Return a context manager that holds the write lock of a sweep's folder."""
    from fedscale.records import lock

    # The second argument would be called if the lock were lost.
    return lock.hold_lock(folder, lambda: None)


def started_before_0_4(versions: object, warnings: object) -> bool:
    """Return whether a release older than 0.4.0 trained any round of a stored run."""
    from fedscale.records.provenance import started_before

    return started_before("0.4.0", versions, warnings)


def find_duplicates(items: Any, testing: np.ndarray) -> Iterator[str]:
    """Warn if test samples also occur in the training set."""
    from fedscale.data._overlap import INPUTS, split_warnings

    contents = (item if isinstance(item, str) else item.tobytes() for item in items)
    hashes = np.fromiter(map(hash, contents), np.int64)[:, None]
    return split_warnings({"training": hashes[~testing], "test": hashes[testing]}, [INPUTS])


def selects_cohort(run: RunConfig) -> bool:
    """Return whether the device simulation may change which clients participate in a round."""
    # This asks whether the communication protocol can plan a round for clients chosen elsewhere.
    return run.regime._accepts_cohorts()


def settings_of_a_part(**values: Any) -> Settings:
    """Return the keyword arguments as a dict of settings.

    Older programs call this function under the names of removed classes such as `DataConfig` and
    `LocalConfig`.
    """
    return values


def choices(part: Any, field: str) -> tuple[Any, ...]:
    """Return the allowed values of a component's setting `field`, from its `Literal` annotation."""
    from typing import get_args

    return get_args(part.model_fields[field].annotation)


def resume_command() -> str:
    """Return the shell command that resumes the current sweep."""
    from fedscale.sweep.interrupt import build_resume_command

    return build_resume_command(fresh=False)


def read_state(root: str, sweep: str, run_id: str | None = None) -> Any:
    """Read a checkpoint, as either `read(folder, run_id)` or `read(results, sweep, run_id)`."""
    from fedscale.records import checkpoint, files

    if run_id is None:  # In the form with two arguments, they are the sweep's folder and a run ID.
        return checkpoint.read(root, sweep)
    if not root:  # Without a results folder, nothing was saved.
        return None
    return checkpoint.read(files.join(root, sweep), run_id)


def __getattr__(name: str) -> Any:
    """Return the removed constant `KEYS`, or an object that has moved to another module."""
    if name == "KEYS":
        from fedscale.config import RunConfig

        return RunConfig().flat()
    return resolve_old_name("compat.calls", name)

"""Functions of today, called as earlier versions were: see `doors.CALLS` and `doors.NAMES`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.compat import clusters, settings
from fedscale.compat.decorators import called_by_package, warn_once
from fedscale.part import ConfigError

if TYPE_CHECKING:
    from fedscale.config import RunConfig

Settings = Mapping[str, Any]
SUBJECT = ("backbone.", "data.", "task.")
"""Whose settings a language model needs beside its name: alone it makes no run."""
PARTITIONS = ("dirichlet", "extreme", "labels_per_client", "iid")


def preset(
    original: Any,
    method: str,
    scale: str = "offline",
    overrides: Settings | None = None,
    spare: list[str] | None = None,
    **more: Any,
) -> RunConfig:
    """Take settings by earlier keys, and from programs one set of them for several methods.

    What a command line or a sweep asks for is still refused where a method lacks it.
    """
    changes = {**(overrides or {}), **more}

    def make(changes: Settings, spare: list[str] | None) -> RunConfig:
        return original(method, scale, changes, spare)

    if any(map(_old, changes)):
        network = {key: changes[key] for key in ("backbone.name",) if key in changes}
        try:
            run = make(network, [])
        except ConfigError:
            rest = {k: v for k, v in changes.items() if k.startswith(SUBJECT) and not _old(k)}
            run = make(rest, [])
        changes = _today(changes, run)
    try:
        with_parts = not changes.keys().isdisjoint(settings.EVERY)  # the first version took none
        return _made(make, changes, spare, with_parts or called_by_package())
    except ConfigError as error:
        before = {key: settings.replaced(key) for key in overrides or ()}
        notes = [f"{key} is now {now}" for key, now in before.items() if key != now]
        if method in settings.ANOTHER and any(key.startswith("prompts.") for key in changes):
            notes.append(f"{method} is {settings.ANOTHER[method]}")
        raise ConfigError(f"{error} ({'; '.join(notes)})" if notes else str(error)) from None


def _old(key: str) -> bool:
    """Whether a key may have another name today, or belong to a part that has to be chosen."""
    return key in ("prompts.init", "prompts.pool", "local.mu") or settings.replaced(key) != key


def replace(
    original: Any, run: RunConfig, overrides: Settings, spare: list[str] | None = None
) -> RunConfig:
    """As `preset`, of a run that is changed."""
    changes = _today(overrides, run) if any(map(_old, overrides)) else overrides
    return original(run, changes, spare)


def _today(changes: Settings, run: RunConfig) -> dict[str, Any]:
    """Return settings by today's keys; run: without them."""
    found = settings.today(changes)
    if run.prompts is None and "prompts.init" in found:
        found["backbone.init"] = found.pop("prompts.init")
    if run.prompts is not None and "prompts.pool" in found and "prompts.name" not in found:
        found["prompts.name"] = "pool" if int(found["prompts.pool"]) else "all"
        if found["prompts.name"] == "all":
            del found["prompts.pool"]
    has_mu = run.local is None or "mu" in type(run.local).model_fields
    if "local.mu" in found and not has_mu and found.keys().isdisjoint(("local", "local.name")):
        if float(found["local.mu"]):
            found |= {"local.name": "fedprox", "local.on": "prompts" if run.prompts else "all"}
        elif run.local.display_name == "train":
            del found["local.mu"]
    if run.optimizer is not None and run.optimizer.display_name == "mixed":  # kinds of SGD
        if changes.get("local.devices") == "same":
            found.setdefault("optimizer.name", "sgd")
        elif found.get("optimizer.name") == "sgd" and "local.optimizer" in changes:
            del found["optimizer.name"]
    return found


def _made(
    make: Callable[[Settings, list[str] | None], RunConfig],
    changes: Settings,
    spare: list[str] | None,
    strict: bool,
) -> RunConfig:
    """Make a run without the settings that it lacks, if every run of the first version had them."""
    try:
        return make(changes, spare)
    except ConfigError as error:
        if strict and spare is None:
            raise
        refused = error
    lacking: list[str] = []
    try:
        run = make(changes, lacking)
    except ConfigError:
        if "diagnostics" not in changes:
            raise refused from None
        lacking = ["diagnostics"]
        run = make({key: v for key, v in changes.items() if key != "diagnostics"}, lacking)
    if not all(settings.had_by_all(key) for key in lacking):
        raise refused from None
    if spare is None:
        warn_once(f"{run.method} has no use for {', '.join(lacking)}: left out")
    else:
        spare += lacking
    return run


def check_key(original: Any, key: str, value: Any = "") -> None:
    """Take earlier keys."""
    if settings.replaced(key) == key:
        original(key, value)


def run_config(original: Any, run: RunConfig, **values: Any) -> None:
    """Take the settings of the first version's parts."""
    if settings.is_first(values):
        made = configuration(values)
        fields = {name: getattr(made, name) for name in type(made).model_fields}
        values = {name: value for name, value in fields.items() if value is not None}
    original(run, **values)


def from_json(original: Any, text: str, **own: Any) -> RunConfig:
    """Read configurations of the first version's records."""
    tree = settings.tree(text)
    return original(text, **own) if own or not settings.is_first(tree) else configuration(tree)


def configuration(tree: Settings) -> RunConfig:
    """Return the run that a configuration of the first version stands for."""
    from fedscale.config import preset

    left = ("method", "scale", "cpus_per_worker", "backbone.sha256")
    flat = dict(settings.leaves(tree))
    found = settings.today({key: value for key, value in flat.items() if key not in left})
    whole = {"data.eval_size": 0, "local.decay": 1.0, "local.steps": 0} | found
    method = str(flat.get("method", "dfrost"))
    method = settings.METHODS.get(method, method)
    return preset(method, str(flat.get("scale", "paper")), whole, [])


def from_flat(values: Settings) -> RunConfig:
    """Return a run from dotted keys; those that are missing have the defaults of D-FROST."""
    from fedscale.config import build

    return build({}, settings.today(values), [])


def help_texts(original: Any, run: RunConfig) -> dict[str, str]:
    """Say where a method's name stood for another one."""
    found = original(run)
    another = settings.ANOTHER.get(run.method)
    return {**found, "method": another} if another else found


def part_attribute(original: Any, part: Any, name: str) -> Any:
    """Return the name of a part's class by the key that chooses it: `run.graph.name`."""
    if name == type(part).selector:
        return part.display_name
    if (value := clusters.attribute(part, name)) is not None:
        return value
    now = settings.replaced(f"{part.slot}.{name}")
    if now != f"{part.slot}.{name}":
        raise AttributeError(f"{part.slot}.{name} is now {now}")
    return original(part, name)


def axis(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Take `Axis(grid=…)`."""
    if "grid" in kwargs:
        kwargs["values"] = tuple(kwargs.pop("grid"))
    original(self, *args, **kwargs)


def request(original: Any, self: Any, *args: Any, resume: bool = False, **kwargs: Any) -> None:
    """Take `Request(resume=True)`: sweeps always go on."""
    original(self, *args, **kwargs)


POSITIONS = """name methods report space cases paper_cases seeds references overrides
paper_overrides metric mode penalty about advice""".split()  # noqa: SIM905
"""Arguments of the first version's sweeps."""


def sweep(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
    """Take the arguments of the first version, whose `overrides` were for the offline scale."""
    if len(args) > 1 or "methods" in kwargs:
        kwargs, args = {**dict(zip(POSITIONS, args, strict=False)), **kwargs}, ()
    sure = not kwargs.keys().isdisjoint({"space", "paper_overrides"})
    maybe = not args and {"name", "overrides"} <= kwargs.keys() <= {*POSITIONS}
    if not (sure or maybe):
        return original(self, *args, **kwargs)
    if not sure:
        warn_once(
            "overrides= beside name= and methods= counts at the offline scale only, and is called "
            "offline= now; Sweep(METHODS, overrides=…) counts at every scale"
        )
    methods = args[0] if args else kwargs.pop("methods")
    for method in {*methods, *kwargs.get("references", {}).values()} & settings.ANOTHER.keys():
        warn_once(f"{method} is {settings.ANOTHER[method]}")
    axes = {settings.replaced(key): axis for key, axis in kwargs.pop("space", {}).items()}
    scales = {"offline": kwargs.pop("overrides", {}), "paper": kwargs.pop("paper_overrides", {})}
    original(self, methods, grid=axes, **scales, **kwargs)


def run_sweep(original: Any, self: Any, *args: Any, **kwargs: Any) -> Any:
    """Take `SWEEP.run(Request(…))`, which returns the exit status."""
    if not args:
        return original(self, **kwargs)
    from fedscale.sweep import running
    from fedscale.sweep.plan import Plan

    return running.run(Plan.make(self, *args))


def run_command(original: Any, command: Any, arguments: Sequence[str] | None = None) -> int:
    """Take `--resume`."""
    words = sys.argv[1:] if arguments is None else list(arguments)
    if "--resume" in words:
        words = [word for word in words if word != "--resume"]
        print("--resume: a sweep goes on by itself now", file=sys.stderr)
        if arguments is None:
            sys.argv[1:] = words  # the command that goes on is made of them
    return original(command, words)


def conductance(original: Any, A: Any, order: Any = "auto", method: str = "auto") -> float:
    """Take a matrix or a graph alone, and a method: auto, exact or sweep."""
    if not isinstance(order, str):
        return original(A, order)
    from fedscale.graphs import conductance as by
    from fedscale.graphs.fiedler import spectrum

    method, A = method if order == "auto" else order, _matrix(A)
    if method not in ("auto", "exact", "sweep"):
        raise ValueError(f"method={method!r}: allowed: auto, exact, sweep")
    if method == "exact" and A.shape[0] > 20:
        raise ValueError(f"method='exact': {A.shape[0]} nodes have too many subsets; at most 20")
    if method == "auto" or not by.connected(A):
        return original(A, spectrum(A).order)
    return by.exact(A) if method == "exact" else by.swept(A, spectrum(A).order)


def cheeger_bound(A: Any) -> float:
    """Return (1 − λ₂)/2, which is at most the conductance."""
    from fedscale.graphs.fiedler import spectrum

    return (1 - spectrum(_matrix(A)).lambda2) / 2


def _matrix(A: Any) -> Any:
    import networkx as nx

    if not isinstance(A, nx.Graph):
        return A if hasattr(A, "tocsr") else np.asarray(A, dtype=np.float64)
    from fedscale.graphs.mixing import metropolis

    return metropolis(nx.convert_node_labels_to_integers(A))


def split(labels: Any, domains: Any, *, name: str, seed: int, **how: Any) -> list[Any]:
    """Return each client's samples under a partition; how: its settings."""
    from fedscale.config.settings import choices, make
    from fedscale.data.base import Data

    kind = choices(Data)[name]
    known = {key: value for key, value in how.items() if key in kind.model_fields}
    return list(make(kind, known).rows(labels, domains, seed))


def payload_bytes(payload: Settings, prefix: str = "") -> int:
    """Return the bytes of one client's entries whose names begin so."""
    return sum(int(value[0].nbytes) for key, value in payload.items() if key.startswith(prefix))


def locked(folder: str) -> AbstractContextManager[None]:
    """Keep other sweeps from writing to a sweep's folder while inside."""
    from fedscale.records import lock

    return lock.claimed(folder, lambda: None)


def settings_of_a_part(**values: Any) -> Settings:
    """Return settings that `RunConfig` takes for a slot."""
    return values


def choices(part: Any, field: str) -> tuple[Any, ...]:
    """Return the values that a setting may have."""
    from typing import get_args

    return get_args(part.model_fields[field].annotation)


def resume_command() -> str:
    """Return the command that goes on with this process's sweep."""
    from fedscale.sweep.interrupt import same_command

    return same_command(False)


def read_state(root: str, sweep: str, run_id: str | None = None) -> Any:
    """Return a run's state: `read(FOLDER, RUN)`, or `read(RESULTS, SWEEP, RUN)`."""
    from fedscale.records import checkpoint, files

    if run_id is None:
        return checkpoint.read(root, sweep)
    return checkpoint.read(files.join(root, sweep), run_id) if root else None


def __getattr__(name: str) -> Any:
    if name == "KEYS":
        from fedscale.config import RunConfig

        return RunConfig().flat()
    raise AttributeError(name)


def load(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Read a table that knows its columns by their earlier names, too."""
    from fedscale.compat.frames import Records

    where = kwargs.get("where") or (args[2] if len(args) > 2 else None) or {}
    gone = {key: where[key] for key in clusters.GONE if key in where}
    if gone or not where.keys().isdisjoint({*settings.RENAMED, *settings.CHOSEN}):
        where = settings.today({key: value for key, value in where.items() if key not in gone})
        args, kwargs = args[:2], {**kwargs, "where": where}
    found = Records(original(*args, **kwargs))
    for key, value in gone.items():
        found = found[found[key].isin(value if isinstance(value, list | tuple) else [value])]
    return found.reset_index(drop=True) if gone else found

"""All sweeps of a results folder on one page for the browser: one file, which needs no network."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd

from fedscale.config import fill
from fedscale.records import files, provenance, reading, schemas
from fedscale.records.loading import load
from fedscale.report import legends, scores, searches
from fedscale.report.tables import endings, noted, varying_keys
from fedscale.report.titles import describe

TEMPLATE = Path(__file__).with_name("page.html")
OF_SCORES = ("mean", "own_mean", "averaged", "min")
OTHERS = ("consensus_error", "prompt_spread", "disagreement", "loss")
"""Columns of `rounds` that the page can draw: of each task's score, and others."""
SECONDS = ["train_seconds", "merge_seconds", "measure_seconds"]


def write(results: files.Place, names: Sequence[str]) -> str:
    """Write `<results>/report.html` and return where it is.

    Args:
        results: folder or URI of the results.
        names: sweeps to show.

    Raises:
        StoreError: records cannot be read, or the page not written.
    """
    sweeps = []
    for name in names:
        place = files.join(results, name)
        with legends.used(place, reading.load(place, "runs")):
            sweeps.append(sweep(place, name))
    measures = list(dict.fromkeys(name for each in sweeps for name in each["measures"]))
    for run in (run for each in sweeps for run in each["runs"]):
        nothing = [None] * len(run["rounds"]["round"])
        run["rounds"] = {name: nothing for name in measures} | run["rounds"]
    content = {
        "made": f"{files.shown(results)}, {provenance.now()}",
        "measures": measures,
        "shares": [name for name in measures if scores.is_percent(name)],
        "sweeps": sweeps,
    }
    # "<" would let a text in the records end the script that holds them.
    text = json.dumps(content, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")
    page = TEMPLATE.read_text(encoding="utf-8").replace(">{}</script>", f">{text}</script>", 1)
    page = page.replace("<!-- searches -->", searches.html(results, names), 1)
    return files.write_bytes(results, "report.html", page.encode())


def sweep(place: files.Place, name: str) -> dict[str, Any]:
    """Return what the page shows of a sweep."""
    runs, rounds, clients = load(place, "runs"), load(place), load(place, "clients")
    fixed = schemas.SCHEMAS["runs"].names
    settings = runs[[column for column in runs.columns if column not in fixed]]
    one = [key for key in settings if settings[key].notna().all() and settings[key].nunique() == 1]
    own = settings.drop(columns=one).to_dict("records")
    tasks = scores.of(runs)
    measures = [f"{score.name}_{kind}" for score in tasks for kind in OF_SCORES]
    measures += [*OTHERS, *noted(rounds)]
    rounds = _measured(rounds).reindex(columns=[*rounds.columns, "bytes", "seconds", *measures])
    curves = dict(list(rounds.groupby("run_id", sort=False)))
    last = clients["round"] == clients.groupby("run_id")["round"].transform("max")
    of_clients = clients[last].groupby("run_id")[tasks[0].name].agg(list).to_dict()
    networks = _networks(place, runs)
    return {
        "name": name,
        "score": tasks[0].name,
        "about": f"{describe(runs)}: {endings(runs)}",
        "keys": varying_keys(runs),
        "measures": measures,
        "common": {str(key): _plain(settings[key].iloc[0]) for key in one},
        "runs": [
            {
                "id": run["run_id"],
                "name": legends.name(run["label"] or run["method"]),
                "reference": run["label"] != "",
                "seed": int(run["seed"]),
                "status": run["status"],
                "reason": _plain(run["reason"]),
                "seconds": _plain(run["seconds"]),
                "own": {k: _plain(v) for k, v in mine.items() if not _missing(v)},
                "rounds": {
                    column: [_plain(v) for v in curves.get(run["run_id"], rounds[:0])[column]]
                    for column in ("round", "bytes", "seconds", *measures)
                },
                "clients": [_plain(value) for value in of_clients.get(run["run_id"], [])],
                "network": networks.get(run["run_id"]),
            }
            for run, mine in zip(runs.to_dict("records"), own, strict=True)
        ],
    }


def _measured(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the measured rounds, with the bytes and seconds that were spent until then."""
    spent = pd.DataFrame(
        {
            "run_id": rounds["run_id"],
            "bytes": rounds["bytes_sent"].fillna(0),
            "seconds": rounds[SECONDS].fillna(0).sum(axis=1),
        }
    )
    until = spent.groupby("run_id", sort=False).cumsum()
    return rounds.assign(**until)[scores.measured(rounds).notna()]


def _networks(place: files.Place, runs: pd.DataFrame) -> dict[str, dict[str, Any]]:
    """Return the links between clients of each run that has some, and its clusters.

    Clusters are in the records. Other links are drawn again from the run's settings: those of the
    first round.
    """
    networks: dict[str, dict[str, Any]] = {}
    rows = load(place, "clusters")
    rows = rows[rows["chosen"].astype(bool) & rows["links"].notna()]
    for run_id, links, clusters in rows[["run_id", "links", "clusters"]].itertuples(False):
        networks[run_id] = _network(links, clusters)
    drawn: dict[tuple[Any, ...], dict[str, Any] | None] = {}
    deciding = [name for name in runs.columns if name.startswith("graph.")]
    for row in runs.to_dict("records"):
        if row["run_id"] in networks or _missing(row.get("graph.name")):
            continue
        key = (row["seed"], row["data.clients"], *(str(row[name]) for name in deciding))
        if key not in drawn:
            drawn[key] = _drawn(row["config"])
        if network := drawn[key]:
            networks[row["run_id"]] = network
    return networks


def _drawn(config: str) -> dict[str, Any] | None:
    """Return the first round's links; None of a graph whose code the records do not have."""
    run = json.loads(config)
    clients = run["data"]["clients"]
    try:
        graph: Any = fill("graph", run["graph"])
    except ValueError:
        return None
    of = SimpleNamespace(seed=run["seed"], data=SimpleNamespace(clients=clients))
    return _network(graph.network(of, 1).edges, [range(clients)])


def _network(links: Iterable[Any], clusters: Iterable[Any]) -> dict[str, Any]:
    return {
        "links": [[int(client) for client in pair] for pair in links],
        "clusters": [[int(client) for client in each] for each in clusters],
    }


def _missing(value: Any) -> bool:
    return value is None or value is pd.NA or value != value


def _plain(value: Any) -> Any:
    """Return a value as JSON has it, numbers with six digits."""
    if _missing(value):
        return None
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float):
        return float(f"{value:.6g}") if math.isfinite(value) else None
    return legends.name(value) if isinstance(value, str) else value

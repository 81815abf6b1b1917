"""Time writing and reading the results of many runs.

Command: python benchmarks/records.py [--runs N]... [--s3 written|copied] [--json]

Runs of 10 rounds and 12 clients are written and compacted as in a sweep, then read with
`fedscale.load`, pandas and, if installed, DuckDB. `--s3` starts a local S3 server (moto, from the
`dev` extra). `written` writes to it directly; `copied` uploads local files, which is faster.
"""

from __future__ import annotations

import json
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import quote

import click
import pandas as pd
from pyarrow import fs
from rich.console import Console
from rich.table import Table

import fedscale
from fedscale.records import files, packs, reading, schemas, store

ROUNDS, CLIENTS, SWEEP = 10, 12, "many"


def write(root: str, runs: int) -> None:
    """Write synthetic results for a sweep over ε with the given number of runs."""
    base = fedscale.preset("dfrost", "offline", {"rounds": ROUNDS, "data.clients": CLIENTS})
    tree = json.loads(base.json_text())
    empty = {name: dict.fromkeys(schemas.SCHEMAS[name].names[1:]) for name in ("rounds", "clients")}
    for number in range(runs):
        tree["seed"], tree["merge"]["epsilon"] = number % 5, 0.001 * (number // 5 + 1)
        run_id = f"dfrost-s{number % 5}-{number:08x}"
        record: dict[str, Any] = {
            **dict.fromkeys(schemas.SCHEMAS["runs"].names),
            **{"run_id": run_id, "method": "dfrost", "label": "", "seed": tree["seed"]},
            **{"config": json.dumps(tree), "status": "running", "steps": ROUNDS},
        }
        del record["sweep"]
        store.write_run(root, SWEEP, record)
        metrics = {"phase": "gossip", "loss": 0.5, "accuracy_mean": 0.001 * (number % 1000)}
        rows = [{**empty["rounds"], **metrics, "round": r + 1} for r in range(ROUNDS)]
        store.write_rows(root, SWEEP, run_id, "rounds", rows)
        each = {**empty["clients"], "round": ROUNDS, "accuracy": 0.5}
        last = [{**each, "client": client} for client in range(CLIENTS)]
        store.write_rows(root, SWEEP, run_id, "clients", last)
        store.write_run(root, SWEEP, {**record, "status": "completed"})
        if (number + 1) % packs.SIZE == 0 or number + 1 == runs:
            packs.pack(root, SWEEP)


def copy(source: str, root: str, runs: int) -> None:
    """Copy results from a local folder to `root`."""
    system, path = files.locate(root)
    fs.copy_files(source, path, destination_filesystem=system)


def read_with_pandas(folder: str, table: str) -> int:
    """Read a table with pandas and return its row count."""
    system, path = files.locate(f"{folder}/{table}" if "://" not in folder else folder)
    if "://" in folder:
        path = f"{path}/{table}"
    return len(pd.read_parquet(path, filesystem=None if system.type_name == "local" else system))


def read_with_duckdb(folder: str) -> int:
    """Count the rounds with DuckDB."""
    import duckdb

    query = f"SELECT avg(accuracy_mean), count(*) FROM read_parquet('{folder}/rounds/*.parquet')"
    ((_, count),) = duckdb.sql(query).fetchall()
    return int(count)


def measure(root: str, runs: int, fill: Callable[[str, int], None] = write) -> dict[str, float]:
    """Write runs with `fill` and read them back; return timings, file count and size."""
    folder, stats = files.join(root, SWEEP), {"runs": float(runs)}

    def timed(name: str, act: Callable[[], Any], expected: int | None = None) -> None:
        began = time.perf_counter()
        answer = act()
        stats[name] = time.perf_counter() - began
        count = answer if isinstance(answer, int) else len(answer) if answer is not None else None
        if expected is not None and count != expected:
            raise SystemExit(f"{name}: {count} rows or runs, not {expected}")

    timed("write", lambda: fill(root, runs))
    for table, rows in (("rounds", runs * ROUNDS), ("clients", runs * CLIENTS), ("runs", runs)):
        timed(f"load {table}", lambda table=table: fedscale.load(folder, table), rows)  # type: ignore[misc]
        timed(f"pandas {table}", lambda table=table: read_with_pandas(folder, table), rows)  # type: ignore[misc]
    timed("completed", lambda: reading.completed_run_ids(root, SWEEP), runs)
    try:
        import duckdb  # noqa: F401
    except ImportError:
        pass
    else:
        if "://" not in root:
            timed("duckdb", lambda: read_with_duckdb(folder), runs * ROUNDS)
    system, path = files.locate(folder)
    entries = system.get_file_info(fs.FileSelector(path, recursive=True))
    stored = [info for info in entries if info.is_file]
    stats["files per table"] = max(
        sum(info.path.startswith(f"{path}/{table}/") for info in stored)
        for table in schemas.SCHEMAS
    )
    stats["MB"] = sum(info.size for info in stored) / 1e6
    return stats


@contextmanager
def s3() -> Iterator[str]:
    """Start a local S3 server and yield the URI of a folder on it."""
    import boto3

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    quiet = subprocess.DEVNULL
    server = subprocess.Popen(command, stdout=quiet, stderr=quiet)
    key = {"AWS_ACCESS_KEY_ID": "any", "AWS_SECRET_ACCESS_KEY": "any"}
    os.environ.update(key, AWS_EC2_METADATA_DISABLED="true", AWS_DEFAULT_REGION="us-east-1")
    url = f"http://127.0.0.1:{port}"
    try:
        for _ in range(100):
            try:
                socket.create_connection(("127.0.0.1", port), 1).close()
                break
            except OSError:
                time.sleep(0.1)
        boto3.client("s3", endpoint_url=url).create_bucket(Bucket="records")
        yield f"s3://records/results?endpoint_override={quote(url, safe='')}&scheme=http"
    finally:
        server.kill()
        server.wait()


@click.command(help=__doc__)
@click.option("--runs", multiple=True, type=click.IntRange(1), default=(300, 3000, 10_000))
@click.option("--s3", "remote", type=click.Choice(["written", "copied"]), help="Use local S3.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON lines.")
def main(runs: tuple[int, ...], remote: str | None, as_json: bool) -> None:
    """Measure each run count in a temporary folder."""
    results: dict[str, dict[str, float]] = {}
    for count in runs:
        with tempfile.TemporaryDirectory(prefix="fedscale-records-") as folder:
            if remote != "written":
                results[f"{count:,} runs"] = measure(folder, count)
            if remote:
                fill = partial(copy, folder) if remote == "copied" else write
                with s3() as root:
                    results[f"{count:,} on S3"] = measure(root, count, fill)
    if as_json:
        print(json.dumps(results))
        return
    table = Table("seconds", *results)
    for name in list(next(iter(results.values())))[1:]:
        table.add_row(name, *(f"{stats.get(name, math.nan):,.3g}" for stats in results.values()))
    Console(width=None if sys.stdout.isatty() else 150).print(table)


if __name__ == "__main__":
    main()

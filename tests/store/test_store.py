"""Stored results round-trip through fedscale and through plain Parquet readers."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import fs

from fedscale.cli.main import cli
from fedscale.config import preset
from fedscale.store.io import files
from fedscale.store.io.files import StoreError
from fedscale.store.migrations.old_settings import RENAMED
from fedscale.store.parquet import packs, reading, schemas, store, tables
from fedscale.sweep.options import run_command
from tests.support import records
from tests.support.inline_tune import without_figures

TABLES = ("runs", "rounds", "clients", "clusters")
ODD_NAME = "res ü=1 100%20"


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """A sweep whose runs have ended and are not packed yet."""
    root = tmp_path_factory.mktemp("written")
    records.write_sweep(root)
    return root


@pytest.fixture
def live(tmp_path, written):
    return shutil.copytree(written, tmp_path / ODD_NAME)


@pytest.fixture(scope="module")
def packed_sweep(tmp_path_factory, written):
    root = shutil.copytree(written, tmp_path_factory.mktemp("packed") / ODD_NAME)
    packs.pack(root, "eps")
    return root


@pytest.fixture
def results(tmp_path, packed_sweep):
    return shutil.copytree(packed_sweep, tmp_path / ODD_NAME)


def to_legacy_layout(root):
    """Convert a sweep to the first release's layout, with one folder per run and table."""
    for path in list((root / "eps" / "_live").rglob("*.parquet")):
        table = path.name.removesuffix(".parquet").split("-")[0].replace("run", "runs")
        place = root / "eps" / table / f"run_id={path.parent.name}"
        place.mkdir(parents=True, exist_ok=True)
        path.rename(place / path.name)
    shutil.rmtree(root / "eps" / "_live")
    return root


def one_line(error):
    return "\n" not in str(error.value)


# What other readers see


def test_pandas_alone_reads_every_table(results):
    runs = pd.read_parquet(results / "eps" / "runs")
    rounds = pd.read_parquet(results / "eps" / "rounds")
    clients = pd.read_parquet(results / "eps" / "clients")
    assert (len(runs), len(rounds), len(clients)) == (15, 15 * 6, 15 * 3 * 4)
    for frame in (runs, rounds, clients):
        assert list(frame.columns).count("run_id") == 1
        assert set(frame["run_id"]) == set(runs["run_id"])
        assert all(isinstance(name, str) for name in frame["run_id"])
    assert not runs["merge.epsilon"].isna().any()
    joined = rounds.merge(runs, on="run_id")
    assert sorted(joined["merge.epsilon"].unique()) == [0.001, 0.01, 0.1, 1.0]


@pytest.mark.slow
def test_each_file_stores_its_run_id(live):
    for path in (live / "eps" / "_live").rglob("*.parquet"):
        assert set(pd.read_parquet(path)["run_id"]) == {path.parent.name}


def test_types_do_not_depend_on_the_data(tmp_path):
    one, two = records.config(0), records.config(1)
    empty = dict.fromkeys(schemas.SCHEMAS["rounds"].names, None)
    for config, row in ((one, records.round_row(1, 0.5, 1.0)), (two, empty)):
        record = records.run_record(config, reason=None, seconds=None, threads=None)
        store.write_run(tmp_path, "s", record)
        row = {k: v for k, v in row.items() if k != "run_id"} | {"round": 1, "phase": "gossip"}
        store.write_rows(tmp_path, "s", record["run_id"], "rounds", [row])
    files = [pq.read_schema(path) for path in (tmp_path / "s").rglob("rounds-*.parquet")]
    assert len(files) == 2 and files[0] == files[1] == schemas.SCHEMAS["rounds"]
    packs.pack(tmp_path, "s")
    assert pd.read_parquet(tmp_path / "s" / "rounds")["accuracy_mean"].dtype == float


@pytest.mark.slow
def test_the_sweep_folder_as_one_dataset_stacks_the_tables(results):
    (results / "eps" / "_state").mkdir()
    (results / "eps" / "_state" / "x.safetensors").write_bytes(b"state")
    (results / "eps" / "_lock").write_bytes(b"")
    stacked = pd.read_parquet(results / "eps")
    tables = {table: pd.read_parquet(results / "eps" / table) for table in TABLES}
    assert len(stacked) == sum(len(frame) for frame in tables.values())
    for frame in tables.values():
        assert set(frame.columns) <= set(stacked.columns)
    assert stacked["accuracy_mean"].sum() == pytest.approx(tables["rounds"]["accuracy_mean"].sum())
    assert stacked["merge.epsilon"].sum() == pytest.approx(tables["runs"]["merge.epsilon"].sum())


def test_the_file_of_all_columns_is_written_when_a_column_is_new(tmp_path):
    path = tmp_path / "s" / "all-columns.parquet"

    def record(config):
        store.write_run(tmp_path, "s", records.run_record(config))
        packs.pack(tmp_path, "s")
        return path.stat().st_ino, set(pq.read_schema(path).names)

    file, columns = record(records.config(0))
    assert record(records.config(1)) == (file, columns)
    other, wider = record(records.config(2, extra=1))
    assert other != file and wider == columns | {"merge.extra"}
    assert record(records.config(3)) == (other, wider)
    path.write_bytes(b"damaged")
    assert record(records.config(4))[1] == wider
    path.unlink()
    assert record(records.config(5, extra="text"))[1] == wider
    assert pq.read_schema(path).field("merge.extra").type == pa.string()


@pytest.mark.slow
def test_columns_added_at_the_same_time_are_all_kept(tmp_path):
    system = fs.LocalFileSystem()

    def add(name):
        columns = schemas.SCHEMAS["runs"].append(pa.field(name, pa.int64()))
        tables.write_columns(system, str(tmp_path), "runs", columns)

    names = [f"merge.extra{n}" for n in range(24)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, names))
    for path in ("all-columns.parquet", "runs/all-columns.parquet"):
        assert {*names} <= {*pq.read_schema(tmp_path / path).names}


def test_columns_survive_a_failed_read(tmp_path, monkeypatch):
    def pack(config):
        store.write_run(tmp_path, "s", records.run_record(config))
        packs.pack(tmp_path, "s")

    def silent(*_):
        raise StoreError("no answer")

    pack(records.config(0, extra=1))
    with monkeypatch.context() as cut, pytest.raises(StoreError, match="no answer"):
        cut.setattr(files, "get", silent)
        pack(records.config(1, other=1))
    pack(records.config(2, more=1))
    columns = {*pq.read_schema(tmp_path / "s" / "all-columns.parquet").names}
    assert {"merge.extra", "merge.other", "merge.more"} <= columns


def test_files_are_zstd_and_have_fixed_names(results):
    paths = sorted((results / "eps").rglob("*.*"))
    (pack,) = results.glob("eps/runs/pack-00001-*.parquet")
    packed = [f"{table}/{pack.name}" for table in TABLES]
    columns = [f"{table}all-columns.parquet" for table in ("", "runs/")]
    assert sorted(str(p.relative_to(results / "eps")) for p in paths) == sorted(packed + columns)
    for path in paths:
        file = pq.ParquetFile(path).metadata
        assert not file.num_rows or file.row_group(0).column(1).compression == "ZSTD"


# Round trip


def test_values_round_trip(tmp_path):
    config = records.config(3, epsilon=0.25)
    name = records.write(tmp_path, "s", config, accuracy=0.6, error=0.3)
    rounds = reading.load(tmp_path / "s")
    assert list(rounds["round"]) == [1, 2, 3, 4, 5, 6]
    np.testing.assert_allclose(rounds["accuracy_mean"][1::2], [0.2, 0.4, 0.6])
    assert rounds["accuracy_mean"][::2].isna().all() and rounds["measure_seconds"].isna().all()
    assert set(rounds["run_id"]) == {name} and set(rounds["merge.epsilon"]) == {0.25}
    row = rounds.iloc[0]
    assert (row["method"], row["seed"], row["status"], row["label"]) == (
        "dfrost",
        3,
        "completed",
        "",
    )
    run = reading.load(tmp_path / "s", "runs").iloc[0]
    expected = records.run_record(config)
    assert {k: run[k] for k in expected} == expected
    assert run["data.partition"] == "extreme" and run["rounds"] == 6 and run["sweep"] == "s"


def test_nan_is_null_and_infinity_is_kept(tmp_path):
    config = records.config()
    store.write_run(tmp_path, "s", records.run_record(config, "diverged"))
    row = records.round_row(1, float("nan"), np.float32("nan"), loss=float("inf"))
    path = store.write_rows(tmp_path, "s", records.run_id(config), "rounds", [row])
    table = pq.ParquetFile(path).read()
    assert table["accuracy_mean"].null_count == table["consensus_error"].null_count == 1
    assert table["loss"].to_pylist() == [float("inf")]


def test_rows_are_sorted_by_configuration(results):
    rounds = reading.load(results / "eps")
    runs = rounds.drop_duplicates("run_id")
    swept = runs[runs["label"] == ""]
    order = list(zip(swept["merge.epsilon"], swept["seed"], strict=True))
    assert order == sorted(order) and len(order) == 12
    assert list(rounds["round"]) == [1, 2, 3, 4, 5, 6] * 15
    clients = reading.load(results / "eps", "clients")
    keys = list(zip(clients["round"], clients["client"], strict=True))
    assert keys == [(r, k) for r in (2, 4, 6) for k in range(4)] * 15
    assert list(clients["run_id"].unique()) == list(rounds["run_id"].unique())


def test_where_takes_columns_of_the_table_and_of_the_run(results):
    where = {"merge.epsilon": [0.1, 1.0], "round": 6, "seed": 0}
    result = reading.load(results / "eps", where=where)
    assert list(result["merge.epsilon"]) == [0.1, 1.0] and list(result["round"]) == [6, 6]
    everything = reading.load(results / "eps")
    pd.testing.assert_frame_equal(
        reading.load(results / "eps", where={"seed": np.array([1, 2])}),
        everything[everything["seed"].isin([1, 2])].reset_index(drop=True),
    )
    none = reading.load(results / "eps", "clients", where={"seed": 7})
    assert len(none) == 0 and list(none.columns) == list(reading.load(results / "eps", "clients"))
    assert len(reading.load(results / "eps", "runs", where={"label": records.LABEL})) == 3


@pytest.mark.slow
def test_where_does_not_open_the_files_of_other_runs(live):
    name = reading.load(live / "eps", "runs")["run_id"][0]
    for path in (live / "eps" / "_live" / name).glob("rounds-*"):
        path.write_bytes(b"damaged")
    assert len(reading.load(live / "eps", where={"seed": [1, 2]})) == 10 * 6


def test_unpacked_packed_and_legacy_runs_read_identically(live):
    expected = {table: reading.load(live / "eps", table) for table in TABLES}

    def assert_unchanged(root):
        for table, rows in expected.items():
            pd.testing.assert_frame_equal(reading.load(root / "eps", table), rows)

    old = to_legacy_layout(shutil.copytree(live, live.with_name("old")))
    assert_unchanged(old)
    some = sorted(expected["runs"]["run_id"])[::2]
    assert packs.pack(live, "eps", some) == len(some) == 8
    assert_unchanged(live)
    for table, rows in expected.items():
        assert len(pd.read_parquet(old / "eps" / table)) == len(rows)
        assert set(pd.read_parquet(live / "eps" / table)["run_id"]) == {*some}
    assert packs.pack(live, "eps") == 7
    assert_unchanged(live)
    assert (
        len(reading.completed_run_ids(live, "eps"))
        == len(reading.completed_run_ids(old, "eps"))
        == 15
    )


@pytest.mark.slow
def test_an_object_store_uri(written):
    root = "fsspec+memory://bucket/my results"
    records.write_sweep(root)
    for table in TABLES:
        pd.testing.assert_frame_equal(
            reading.load(f"{root}/eps", table), reading.load(written / "eps", table)
        )
    assert reading.sweeps(root) == ["eps"]
    assert len(reading.completed_run_ids(root, "eps")) == 15


# Replays


def test_a_replay_overwrites(tmp_path):
    config = records.config()
    records.write(tmp_path, "s", config, status="running", upto=4, accuracy=0.1)
    before = sorted((tmp_path / "s").rglob("*"))
    records.write(tmp_path, "s", config, status="running", upto=4, accuracy=0.9)
    assert sorted((tmp_path / "s").rglob("*")) == before
    assert reading.load(tmp_path / "s")["accuracy_mean"].max() == pytest.approx(0.6)


@pytest.mark.slow
def test_rounds_are_never_duplicated(tmp_path):
    config = records.config()
    name = records.write(tmp_path, "s", config, upto=0)

    def write(first, last, loss):
        rows = [records.round_row(r, loss=loss) for r in range(first, last + 1)]
        return store.write_rows(tmp_path, "s", name, "rounds", rows)

    def losses():
        alone = pd.concat(
            pd.read_parquet(path) for path in sorted((tmp_path / "s").rglob("rounds-*.parquet"))
        )
        loaded = reading.load(tmp_path / "s")
        assert list(alone["round"]) == list(loaded["round"])
        assert list(alone["loss"]) == list(loaded["loss"])
        return list(loaded["loss"])

    write(1, 3, 1.0), write(4, 5, 2.0)
    assert losses() == [1, 1, 1, 2, 2]
    write(4, 6, 3.0)
    assert losses() == [1, 1, 1, 3, 3, 3]
    assert write(4, 5, 4.0).endswith("rounds-00004-00006.parquet")
    assert losses() == [1, 1, 1, 3, 3, 3]
    with pytest.raises(StoreError, match=r"rounds-00001-00003.parquet: .*overlaps the rounds 3..4"):
        write(3, 4, 5.0)
    assert losses() == [1, 1, 1, 3, 3, 3]


def test_a_reader_between_a_write_and_its_clean_up(tmp_path):
    """A file inside the range of another one is superseded, whichever is listed first."""
    config = records.config()
    name = records.write(tmp_path, "s", config, upto=4)
    folder = tmp_path / "s" / "_live" / name
    shutil.copytree(folder, tmp_path / "old")
    rows = [records.round_row(r, loss=9.0) for r in range(1, 5)]
    store.write_rows(tmp_path, "s", name, "rounds", rows)
    shutil.copytree(tmp_path / "old", folder, dirs_exist_ok=True)
    assert len(list(folder.glob("rounds-*"))) == 3
    assert list(reading.load(tmp_path / "s")["loss"]) == [9.0] * 4
    os.rename(folder / "rounds-00003-00004.parquet", folder / "rounds-00003-00005.parquet")
    with pytest.raises(StoreError, match=r"rounds-00003-00005.parquet: .*rounds 3..4 are also in"):
        reading.load(tmp_path / "s")


@pytest.mark.slow
@pytest.mark.parametrize(("packed", "is_legacy"), [(0, True), (7, False), (7, True), (15, False)])
def test_restarting_runs_deletes_only_their_rows(live, packed, is_legacy):
    names = sorted(reading.load(live / "eps", "runs")["run_id"])
    packs.pack(live, "eps", names[:packed])
    if is_legacy:
        to_legacy_layout(live)
    gone = {names[0], names[-1], "never"}
    packs.remove_or_unpack(live, "eps", delete=gone)
    packs.remove_or_unpack(live, "eps", delete=gone)
    for table in TABLES:
        assert set(reading.load(live / "eps", table)["run_id"]) == {*names} - gone
    assert packs.clean_up(live, "eps") == {*names} - gone
    packs.remove_or_unpack(live, "eps", delete=names)
    assert reading.completed_run_ids(live, "eps") == packs.clean_up(live, "eps") == set()


@pytest.mark.slow
def test_resumed_run_is_unpacked(results):
    before = {table: reading.load(results / "eps", table) for table in TABLES}
    name = before["runs"]["run_id"][0]
    packs.remove_or_unpack(results, "eps", reopen=[name])
    assert reading.has_rounds(results, "eps", name, 6) and not reading.has_rounds(
        results, "eps", name, 7
    )
    assert name not in set(pd.read_parquet(results / "eps" / "rounds")["run_id"])
    store.write_rows(results, "eps", name, "rounds", [records.round_row(r) for r in (5, 6)])
    store.write_rows(results, "eps", name, "rounds", [records.round_row(7)])
    assert len(reading.load(results / "eps")) == len(before["rounds"]) + 1
    packs.pack(results, "eps")
    result = reading.load(results / "eps")
    pd.testing.assert_frame_equal(
        result[result["round"] < 7].reset_index(drop=True), before["rounds"]
    )
    for table in ("runs", "clients", "clusters"):
        pd.testing.assert_frame_equal(reading.load(results / "eps", table), before[table])


class Killed(BaseException):
    """Simulates a process that is killed without cleaning up."""


@pytest.mark.slow
@pytest.mark.parametrize("early", [0, 1])
def test_packing_is_crash_safe(tmp_path, early, monkeypatch):
    """Kill packing at each write or deletion in turn, then pack again."""
    live = tmp_path / "live"
    records.write_sweep(live, epsilons=(0.1,), seeds=(0,))
    names = sorted(reading.load(live / "eps", "runs")["run_id"])
    packs.pack(live, "eps", names[:early])
    before = {table: reading.load(live / "eps", table) for table in TABLES}

    def check(root, whole):
        for table, expected in before.items():
            pd.testing.assert_frame_equal(reading.load(root / "eps", table), expected)
            if (root / "eps" / table).exists():
                alone = pd.read_parquet(root / "eps" / table)
                keys = [k for k in ("run_id", "round", "client", "S") if k in alone]
                assert not alone.duplicated(keys).any()
                assert len(alone) == len(expected) or not whole
        assert len(reading.completed_run_ids(root, "eps")) == 2

    for number in range(1, 100):
        root, left = shutil.copytree(live, live.with_name(f"killed {number}")), [number]

        def counted(act, left=left):
            def instead(*given):
                left[0] -= 1
                if not left[0]:
                    raise Killed
                return act(*given)

            return instead

        with monkeypatch.context() as patch:
            patch.setattr(files, "put", counted(files.put))
            remove = counted(shutil.rmtree)
            patch.setattr(packs, "_remove", lambda _, all, do=remove: [*map(do, all)])
            try:
                packs.pack(root, "eps")
                break
            except Killed:
                pass
        check(root, False)
        packs.pack(root, "eps")
        check(root, True)
        assert not list((root / "eps" / "_live").iterdir())
    assert number > 2 - early + 4


@pytest.mark.slow
@pytest.mark.parametrize("goes", ["delete", "reopen"])
def test_unpacking_is_crash_safe(tmp_path, goes, monkeypatch):
    """Kill the rewrite of a pack at each write or deletion, then clean up and pack again."""
    live = tmp_path / "live"
    records.write_sweep(live, epsilons=(0.1,), seeds=(0, 1))
    name, *others = sorted(reading.load(live / "eps", "runs")["run_id"])
    with monkeypatch.context() as patch:
        patch.setattr(packs, "SIZE", 2)
        packs.pack(live, "eps", [name, others[0]])
        packs.pack(live, "eps")
    assert len(list((live / "eps" / "runs").glob("pack-*"))) == 2
    before = {table: reading.load(live / "eps", table) for table in TABLES}
    for number in range(1, 100):
        root, left = shutil.copytree(live, live.with_name(f"killed {number}")), [number]

        def killed(*given, left=left, act=files.put):
            left[0] -= 1
            if not left[0]:
                raise Killed
            return act(*given)

        with monkeypatch.context() as patch:
            patch.setattr(files, "put", killed)
            patch.setattr(files, "delete_path", partial(killed, act=files.delete_path))
            with contextlib.suppress(Killed):
                packs.remove_or_unpack(root, "eps", **{goes: [name]})
        packs.clean_up(root, "eps")
        if goes == "delete":
            packs.remove_or_unpack(root, "eps", delete=[name])
            shutil.copytree(
                unpacked_files(live, tmp_path / "own", name), root / "eps" / "_live" / name
            )
        packs.pack(root, "eps")
        for table, expected in before.items():
            pd.testing.assert_frame_equal(reading.load(root / "eps", table), expected)
            assert len(pd.read_parquet(root / "eps" / table)) == len(expected)
        if left[0] > 0:
            break
    assert number > 4


@pytest.mark.slow
def test_rows_that_an_earlier_release_had_only_half_appended_are_dropped(results):
    for path in list(results.glob("eps/*/pack-*")):
        path.rename(path.with_name("pack-00001.parquet"))
    runs = results / "eps/runs/pack-00001.parquet"
    pq.write_table(pq.ParquetFile(runs).read().slice(1), runs)
    assert len(reading.load(results / "eps")) == 14 * 6
    packs.clean_up(results, "eps")
    assert len(pd.read_parquet(results / "eps/rounds")) == 14 * 6


def unpacked_files(root, copy, name):
    """Return a folder with the per-run files of a packed run."""
    if not copy.exists():
        shutil.copytree(root, copy)
        packs.remove_or_unpack(copy, "eps", reopen=[name])
    return copy / "eps" / "_live" / name


def test_completed_requires_status_and_all_rows(tmp_path):
    whole = records.write(tmp_path, "s", records.config(0))
    records.write(tmp_path, "s", records.config(1), status="failed")
    records.write(tmp_path, "s", records.config(2), status="running")
    records.write(tmp_path, "s", records.config(3), upto=4)
    hole = records.write(tmp_path, "s", records.config(4))
    (tmp_path / "s" / "_live" / hole / "rounds-00003-00004.parquet").unlink()
    records.write(tmp_path, "s", records.config(5), upto=0)
    assert reading.completed_run_ids(tmp_path, "s") == {whole}
    packs.pack(tmp_path, "s")
    assert reading.completed_run_ids(tmp_path, "s") == {whole}
    shutil.rmtree(tmp_path / "s" / "clients")
    assert reading.completed_run_ids(tmp_path, "s") == frozenset()
    assert reading.completed_run_ids(tmp_path, "other") == set()
    assert reading.completed_run_ids(tmp_path / "nowhere", "s") == set()


# Ignored and damaged files


def test_folders_of_runs_without_a_record_mean_nothing_is_completed(tmp_path):
    assert reading.completed_run_ids(tmp_path, "s") == frozenset()
    (tmp_path / "s" / "_live" / "a").mkdir(parents=True)  # killed before the first record
    (tmp_path / "s" / "_live" / "a" / ".run.parquet.1.tmp").write_bytes(b"PAR1")
    assert reading.completed_run_ids(tmp_path, "s") == frozenset()


@pytest.mark.slow
def test_temporary_files_are_ignored(results):
    before = reading.load(results / "eps")
    folder = results / "eps" / "rounds"
    whole = next(folder.glob("pack-*")).read_bytes()
    (folder / ".pack-00002.parquet.0123.tmp").write_bytes(whole[:100])
    (folder / ".pack-00002.parquet").write_bytes(whole)
    (folder / "_notes").write_text("hello")
    pd.testing.assert_frame_equal(reading.load(results / "eps"), before)
    assert len(pd.read_parquet(results / "eps" / "rounds")) == len(before)


def damage(data, how):
    footer = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
    return {
        "empty": b"",
        "truncated": data[: len(data) // 2],
        "foreign": b"not parquet at all, but long enough to hold a footer",
        "footer": data[:footer] + bytes(60) + data[footer + 60 :],
        "pages": data[:4] + bytes(200) + data[204:],
        "one bit": data[:60] + bytes([data[60] ^ 1]) + data[61:],
    }[how]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "how"),
    [
        ("runs", "empty"),
        ("runs", "pages"),
        ("rounds", "truncated"),
        ("rounds", "one bit"),
        ("clients", "footer"),
        ("clusters", "foreign"),
    ],
)
def test_a_damaged_file_is_named_in_one_line(live, table, how):
    path = next((live / "eps").rglob(f"{table.replace('runs', 'run')}*.parquet"))
    kept = path.read_bytes()
    path.write_bytes(damage(kept, how))
    assert packs.pack(live, "eps") == 14  # the run with the damaged file stays where it is
    for _ in range(2):
        with pytest.raises(StoreError) as caught:
            reading.load(live / "eps", table)
        assert str(path) in str(caught.value) and one_line(caught)
        if not path.name.startswith("pack-"):
            path.write_bytes(kept)
            path = next(live.glob(f"eps/{table}/pack-*"))
            path.write_bytes(damage(path.read_bytes(), how))


@pytest.mark.slow
def test_foreign_files_are_reported(live):
    results = to_legacy_layout(live)
    path = next((results / "eps" / "rounds").rglob("*.parquet"))
    other = path.with_name("rounds-00007-00007.parquet")
    pq.write_table(pa.table({"x": [1]}), other)
    with pytest.raises(StoreError, match=r"rounds-00007-00007.parquet: .* of the rounds result"):
        reading.load(results / "eps")
    other.unlink()
    shutil.copy(path, path.parents[1] / "rounds.csv")
    with pytest.raises(StoreError, match=r"rounds.csv: this is not a file of the rounds table"):
        reading.load(results / "eps")
    (path.parents[1] / "rounds.csv").unlink()
    wrong = path.parents[1] / "run_id=dfrost-s0-unknown"
    shutil.copytree(path.parent, wrong)
    with pytest.raises(StoreError, match=r"unknown/.*: .* missing from the runs table"):
        reading.load(results / "eps")
    shutil.rmtree(path.parent)
    wrong.rename(path.parent)
    assert len(reading.load(results / "eps")) == 90
    first, second = sorted((results / "eps" / "rounds").iterdir())[:2]
    shutil.copy(next(first.iterdir()), next(second.iterdir()))
    with pytest.raises(StoreError, match=r"another run's results"):
        reading.load(results / "eps")


@pytest.mark.slow
def test_invalid_folder_table_or_column_raises(results, monkeypatch):
    monkeypatch.chdir(results)
    with pytest.raises(StoreError, match=r"^\.: .*not the folder of a sweep .*sweeps in it: eps$"):
        reading.load(".")
    for place in ("nowhere", "eps/rounds", "s3:///x", "nowhere://x"):
        with pytest.raises(StoreError) as caught:
            reading.load(place)
        assert one_line(caught) and place.split("/")[0] in str(caught.value)
    with pytest.raises(
        ValueError, match=r"table='x': .*no result table.*; choose from runs, rounds, clients"
    ):
        reading.load("eps", "x")
    with pytest.raises(ValueError, match="unknown column 'epsilon'"):
        reading.load("eps", where={"epsilon": 1})


@pytest.mark.slow
def test_failed_rerun_keeps_the_completed_run(tmp_path):
    def pack(**how):
        packs.pack(tmp_path, "s", [records.write(tmp_path, "s", records.config(), **how)], True)
        (row,) = reading.load(tmp_path / "s", "runs").to_dict("records")
        return row["status"], len(reading.load(tmp_path / "s"))

    assert pack(status="failed", upto=2) == ("failed", 2)
    assert pack() == ("completed", 6)
    assert pack(status="failed", upto=4) == ("completed", 6)
    assert not list((tmp_path / "s" / "_live").iterdir())


def test_temporary_files_are_cleaned_up(tmp_path):
    records.write(tmp_path, "s", records.config())
    packs.pack(tmp_path, "s")
    left = [tmp_path / "s" / f"{name}.{'0' * 32}.tmp" for name in (".a", "rounds/.b", "_state/.c")]
    for path in left:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"half")
    packs.clean_up(tmp_path, "s")
    assert not any(path.exists() for path in left) and len(reading.load(tmp_path / "s")) == 6


def test_concurrently_deleted_folder_is_recreated(tmp_path, monkeypatch):
    made = []

    def make(folder, known=files._make_folder):
        known(folder)
        made.append(folder)
        if len(made) == 1:
            os.rmdir(folder)

    monkeypatch.setattr(files, "_make_folder", make)
    files.write_bytes(tmp_path / "new", "file", b"whole")
    assert (tmp_path / "new" / "file").read_bytes() == b"whole"


def test_sweep_listing_skips_empty_sweeps(tmp_path):
    """`--fresh` takes the records away before the first run starts."""
    for sweep in ("kept", "emptied", "runs"):
        run_id = records.write(tmp_path, sweep, records.config())
        packs.pack(tmp_path, sweep, [run_id], alone=True)
    packs.remove_or_unpack(tmp_path, "emptied", delete=[run_id])
    assert reading.sweeps(tmp_path) == ["kept", "runs"]
    with pytest.raises(
        StoreError, match=r"not the folder of a sweep .*; sweeps in it: kept, runs$"
    ):
        reading.load(tmp_path)


def test_a_folder_removed_under_a_run_is_noticed(tmp_path):
    config = records.config()
    name = records.write(tmp_path / "r", "s", config, upto=2)
    shutil.rmtree(tmp_path / "r")
    with pytest.raises(StoreError, match=r"no record of this run .was the results folder removed"):
        store.write_rows(tmp_path / "r", "s", name, "rounds", [records.round_row(3)])
    assert not (tmp_path / "r").exists()


# Rows that are wrong


def bad_rows():
    good = records.round_row(1)
    yield {k: v for k, v in good.items() if k != "rho"}, "rounds: a row has no field rho"
    yield {**good, "mine": "1"}, r"rounds.mine='1': expected double"
    yield {**good, "active_clients": 1.5}, r"rounds.active_clients=1.5: expected int32"
    yield {**good, "active_clients": True}, r"rounds.active_clients=True: expected int32"
    yield {**good, "active_clients": 2**40}, "rounds result table .*1099511627776"
    yield {**good, "loss": "1"}, r"rounds.loss='1': expected double"
    yield {**good, "phase": None}, r"rounds.phase=None: expected string"


@pytest.mark.parametrize(("row", "message"), list(bad_rows()))
def test_a_bad_row_names_its_field(tmp_path, row, message):
    config = records.config()
    store.write_run(tmp_path, "s", records.run_record(config, "running"))
    with pytest.raises(ValueError, match=message) as caught:
        store.write_rows(tmp_path, "s", records.run_id(config), "rounds", [row])
    assert one_line(caught)
    assert not list(tmp_path.rglob("rounds-*"))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"status": "done"}, "runs.status='done': .* use one of running, completed"),
        ({"run_id": "0123"}, "run_id='0123': a run ID must start with a letter"),
        ({"run_id": "a/b"}, "run_id='a/b': a run ID must start with a letter"),
        ({"config": "{"}, "runs.config='{': expected a JSON object"),
        ({"config": '{"a": {"b": null}}'}, "a.b=None: .* to a bool"),
        ({"config": '{"a": [1]}'}, r"a=\[1\]: .* to a bool"),
        ({"config": '{"loss": 1}'}, "loss=1: .* result column has the same name"),
        ({"merge.epsilon": 1.0}, "unknown field merge.epsilon"),
    ],
)
def test_a_bad_run_names_its_field(tmp_path, change, message):
    with pytest.raises(ValueError, match=message):
        store.write_run(tmp_path, "s", {**records.run_record(records.config()), **change})
    assert list(tmp_path.iterdir()) == []


def test_duplicate_rows_and_missing_rounds(tmp_path):
    config = records.config()
    store.write_run(tmp_path, "s", records.run_record(config, "running"))
    twice = [records.client_row(1, 0), records.client_row(1, 0)]
    with pytest.raises(ValueError, match="clients: two rows have the same round and client"):
        store.write_rows(tmp_path, "s", records.run_id(config), "clients", twice)
    with pytest.raises(ValueError, match=r"clients\.noted='good': expected double"):
        row = {**records.client_row(1, 0), "noted": "good"}
        store.write_rows(tmp_path, "s", records.run_id(config), "clients", [row])
    apart = [records.round_row(1), records.round_row(3)]
    with pytest.raises(
        ValueError, match=r"rounds: expected one row for each round 1\.\.3, got \[1, 3\]"
    ):
        store.write_rows(tmp_path, "s", records.run_id(config), "rounds", apart)


# Runs whose columns differ


@pytest.mark.slow
@pytest.mark.parametrize(
    "methods", [("dfrost", "ssdfl", "afl"), ("ssdfl", "afl", "dfrost"), ("afl", "dfrost", "ssdfl")]
)
def test_other_readers_see_the_settings_of_all_runs(tmp_path, methods):
    """Runs have different settings, but Parquet readers take the schema from the first file."""
    runs = {method: preset(method, precision="float32") for method in methods}
    for method, run in runs.items():
        records.write(tmp_path, "s", json.loads(run.json_text()), upto=2)
        packs.pack(tmp_path, "s", alone=method == "afl")
    keys_of = {method: {*run.flat()} for method, run in runs.items()}
    assert (
        "merge.epsilon" in keys_of["dfrost"] - keys_of["ssdfl"] and "local.lr" not in keys_of["afl"]
    )
    for result in (pd.read_parquet(tmp_path / "s" / "runs"), reading.load(tmp_path / "s", "runs")):
        result = result.set_index("method")
        assert set.union(*keys_of.values()) <= {"method", *result.columns}
        for method, run in runs.items():
            row = result.loc[method].dropna().to_dict()
            assert {key: row.get(key, method) for key in keys_of[method]} == run.flat()
            assert not (set.union(*keys_of.values()) - keys_of[method]) & row.keys()
    assert set.union(*keys_of.values()) <= {*pd.read_parquet(tmp_path / "s").columns}


@pytest.mark.slow_except("first0")
@pytest.mark.parametrize("first", [{}, {"mine": 0.5}])
def test_other_readers_see_custom_columns(tmp_path, first):
    for seed, more in enumerate((first, {"mine": 1.5}, {"other": 2.5}, {})):
        config = records.config(seed)
        store.write_run(tmp_path, "s", records.run_record(config))
        rows = [records.round_row(1), records.round_row(2, **more)]
        store.write_rows(tmp_path, "s", records.run_id(config), "rounds", rows)
        packs.pack(tmp_path, "s", alone=True)
    for result in (
        pd.read_parquet(tmp_path / "s" / "rounds"),
        pd.read_parquet(tmp_path / "s"),
        reading.load(tmp_path / "s"),
    ):
        assert sorted(result["mine"].dropna()) == [*first.values(), 1.5]
        assert result["other"].dropna().tolist() == [2.5] and result["rho"].notna().sum() == 8


@pytest.mark.pairwise
@pytest.mark.slow_except("True-1-values0-read0")
@pytest.mark.parametrize(
    ("values", "read"),
    [
        ((3, 0.5), [3.0, 0.5]),
        ((3, "three"), ["3", "three"]),
        ((True, 3), ["true", "3"]),
        (("a", False), ["a", "false"]),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("alone", [True, False])
def test_a_setting_of_two_types_is_a_number_or_text(tmp_path, values, read, order, alone):
    for seed, value in list(enumerate(values))[::order]:
        records.write(tmp_path, "s", records.config(seed, extra=value))
        packs.pack(tmp_path, "s", alone=alone)
    records.write(tmp_path, "s", records.config(2))
    packs.pack(tmp_path, "s")
    for result in (pd.read_parquet(tmp_path / "s" / "runs"), reading.load(tmp_path / "s", "runs")):
        result = result.set_index("seed")["merge.extra"]
        assert result[[0, 1]].tolist() == read and pd.isna(result[2])


@pytest.mark.slow
def test_records_of_an_earlier_version_have_the_new_keys(tmp_path, capsys):
    for method in ("dfrost", "davg_adam_pt"):
        config = records.config(method=method)
        for key in RENAMED:
            slot, name = key.split(".")
            config.setdefault(slot, {})[name] = "adam" if key == "local.optimizer" else 1
        records.write(tmp_path, "s", config)
    runs = reading.load(tmp_path / "s", "runs")
    assert (runs["optimizer.name"] == "adam").all() and (runs["merge.limit"] == 1).all()
    assert {*RENAMED.values()} <= {*runs.columns} and not {*RENAMED} & {*runs.columns}
    assert len(reading.load(tmp_path / "s", where={"regime.participation": 1})) == 12
    with without_figures():
        assert run_command(cli, ["report", str(tmp_path)]) == 0
    output = capsys.readouterr().out
    assert "│ D-FROST " in output and "│ DAvg-Adam-PT " in output and "50" in output


# Kills and imports


@pytest.mark.slow
def test_a_killed_writer_leaves_whole_files_only(tmp_path):
    code = f"""
import sys
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from tests.support import records
from fedscale.store.parquet import reading, schemas, store
config = records.config(rounds=2000)
store.write_run({str(tmp_path)!r}, "s", records.run_record(config, "running"))
for r in range(1, 2001):
    rows = [records.round_row(r)]
    store.write_rows({str(tmp_path)!r}, "s", records.run_id(config), "rounds", rows)
"""
    writer = subprocess.Popen([sys.executable, "-B", "-c", code])
    folder = tmp_path / "s" / "_live"
    while (written := len(list(folder.rglob("rounds-*.parquet")))) < 20 and writer.poll() is None:
        time.sleep(0.01)
        if written:  # before its first row there is no sweep to read
            assert len(reading.load(tmp_path / "s")) >= written
    writer.send_signal(signal.SIGKILL)
    writer.wait()
    rounds = list(reading.load(tmp_path / "s")["round"])
    assert len(rounds) >= 20 and rounds == list(range(1, len(rounds) + 1))


@pytest.mark.slow
def test_neither_torch_nor_ray_is_imported():
    modules = "fedscale.store.parquet.store, fedscale.report.build"
    code = f"import sys, {modules}; print([m for m in ('torch', 'ray') if m in sys.modules])"
    done = subprocess.run([sys.executable, "-B", "-c", code], capture_output=True, text=True)
    assert done.stdout == "[]\n", done.stderr


def test_every_column_has_one_type_over_the_tables():
    runs = schemas.run_table({**records.run_record(records.config()), "sweep": "s"})
    columns = schemas.all_columns(runs.schema)
    assert {name for schema in schemas.SCHEMAS.values() for name in schema.names} <= set(
        columns.names
    )
    assert all(field.nullable for field in columns)

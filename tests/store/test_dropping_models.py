"""`fedscale runs clean FOLDER SELECTOR` deletes models, but keeps scores and needed sources."""

import pytest

import fedscale as fs
from fedscale.store.checkpoints import checkpoint, retention
from fedscale.store.history import versions
from fedscale.store.history.versions import Use, Version
from fedscale.store.io import files
from fedscale.store.parquet import store
from tests.support import records
from tests.support.edited_project import fedscale, sweep

pytestmark = pytest.mark.usefixtures("project")


def save(name, source="", **options):
    """Store a run with a checkpoint, which has started from the run `source`."""
    config = records.config(seed=len(name))
    if source:
        config["warm_start"] = {"name": "saved", "path": f"results/{name[1:]}", "sha256": source}
        version = Version("warm_start.sha256", f"results/{name[1:]}", source)
        versions.write(f"results/{name}", Use(version, "2026", sources=[source]))
    row = records.run_record(config, **options)
    store.write_run("results", name, row)
    files.write_bytes(f"results/{name}", f"_state/{row['run_id']}.safetensors", b"weights")
    return row["run_id"]


def test_an_indirect_source_of_a_warm_start_is_needed():
    first = save("a")
    middle = save("aa", source=first)
    last = save("aaa", source=middle)
    needed = retention.needed_by_warm_starts("results", removed={"a": [first], "aa": [middle]})
    assert needed == {middle: last, first: middle}
    assert not retention.needed_by_warm_starts("results", {"aa": [middle], "aaa": [last]})


@pytest.mark.slow
def test_sources_and_unfinished_runs_keep_their_checkpoints(capsys):
    source = save("a")
    head = save("aa", source=source)
    unfinished = save("bbb", status="running")
    assert fedscale("runs clean results method=dfrost --yes") == 0
    output = capsys.readouterr().out
    assert f"kept {source}, because {head} started from it" in output
    assert f"kept {unfinished}, because it has not completed" in output
    saved = [checkpoint.saved_runs("results", name) for name in ("a", "aa", "bbb")]
    assert saved == [{source}, set(), {unfinished}]
    assert fedscale("runs clean results seed=9 --yes") == 2


@pytest.mark.slow
def test_a_run_without_its_model_loads_and_is_reused(capsys):
    assert sweep("fedavg --seeds 0-1") == 0
    before = fs.load("results/main")
    dropped, kept = before["run_id"].unique()
    assert fedscale("runs clean results/main seed=0 --dry-run") == 0
    assert checkpoint.saved_runs("results", "main") == {dropped, kept}
    assert fedscale("runs clean results/main seed=0 --yes") == 0
    assert checkpoint.saved_runs("results", "main") == {kept}
    for name in ("main", "other"):
        assert sweep("fedavg --seeds 0-1", name) == 0
        assert fs.load(f"results/{name}").equals(before)  # This includes the durations.

    message = "deleted, as by `fedscale runs clean`.* --fresh"
    with pytest.raises(fs.ConfigError, match=message):
        fs.load_model("results/main", seed=0)
    with pytest.raises(fs.ConfigError, match=message):
        fs.preset("fedavg", **{"warm_start.path": "results/main"})
    fs.load_model("results/main", seed=1)

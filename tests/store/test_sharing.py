"""Merging copies of a results folder, corrected inputs, and what must not be stored."""

import json
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

import fedscale as fs
from fedscale.config.recording import recording
from fedscale.core.credentials import without_credentials
from fedscale.store import current
from fedscale.store.checkpoints import checkpoint
from fedscale.store.history import inputs, invocation, provenance, revisions
from fedscale.store.io import files
from fedscale.store.parquet import packs, store
from fedscale.store.searches import inherited, journal, selection_updates, tuning
from fedscale.store.searches.trials import commit_journals
from fedscale.store.searches.tuning import Selection
from tests.support import records
from tests.support.edited_project import SMALL, fedscale, sweep, write_method
from tests.support.shared_project import TABLE, copy_over, write_rows

SECRET = "dummy123456"


def record(folder, factor=None, path="mine.py", base=SMALL, **settings):
    """Record a command and its run without training. `factor` is the version of the code."""
    if factor is not None:
        write_method(factor, path=path)
    config = fs.preset("fedavg" if factor is None else f"{path}:Mine", **base | settings)
    with recording(folder, [config], lambda: [config.run_id]):
        row = records.run_record(json.loads(config.json_text()), run_id=config.run_id)
        store.write_run(*folder.split("/"), row)
    return config


def statuses(folder, *configs):
    runs = current.StoredSweep(folder).runs.set_index("run_id")["version_status"]
    return " ".join(runs[config.run_id] for config in configs)


def merges():
    """Yield the two results of merging the folders a and b."""
    for first, second in ("ab", "ba"):
        copy_over(first, first + second)
        copy_over(second, first + second)
        yield first + second


def winner(config, trials=1):
    chosen = {"local.lr": config.local.lr}
    return Selection(config.method, "", chosen, [], "", [0.5] * trials, {}, config.content())


def test_a_fix_stays_current_although_the_other_copy_ran_the_old_code_later(project):
    old = record("a/s", 1)
    record("a/s", 2)
    fixed = record("a/s", 3)
    late = record("b/s", 1, seed=1)
    record("b/ablation", 1)
    for root in merges():
        assert statuses(f"{root}/s", old, late, fixed) == "superseded superseded current"
        assert statuses(f"{root}/ablation", old) == "stale"
    record("ab/s", 1)  # This reverts the edits, and an older copy does not undo that.
    copy_over("a", "ab")
    assert statuses("ab/s", old, fixed) == "current superseded"


@pytest.mark.slow
@pytest.mark.parametrize("histories", [((1, 2), (1, 3)), ((3, 2), (2, 3)), ((2,), (3,))])
def test_versions_without_an_order_stay_apart_until_a_command_chooses(project, histories):
    ours = [record("a/s", factor) for factor in histories[0]][-1]
    theirs = [record("b/s", factor) for factor in histories[1]][-1]
    for root in merges():
        with pytest.warns(UserWarning, match="of the code of Mine, and neither follows the other"):
            assert {*fs.load(f"{root}/s", "runs")["run_id"]} == {ours.run_id, theirs.run_id}
    record("ab/s", 2)
    assert statuses("ab/s", ours, theirs) == "current superseded"


def test_a_repeated_command_adds_no_version(project):
    for seed in range(3):
        record("a/s", 1, seed=seed)
    assert len([*project.glob("a/s/_versions/*")]) == 1


def test_one_name_for_two_classes_is_reported(project):
    record("a/s", 1)
    record("a/s", 2, path="moved.py")
    with pytest.warns(UserWarning, match="different code in mine.py:Mine and moved.py:Mine"):
        fs.load("a/s", "runs")


def test_a_corrected_file_outdates_its_runs(project):
    write_rows(1, scale=1e4)  # The correction also changes `data.scale`.
    shutil.copy("rows.csv", "faulty.csv")
    old, left = (record("a/s", base=TABLE, rounds=rounds) for rounds in (1, 2))
    record("a/other", base=TABLE)
    write_rows(2)
    new = record("a/s", base=TABLE, rounds=1, **{"data.name": str(project / "rows.csv")})
    assert statuses("a/s", old, left, new) == "superseded stale current"
    with pytest.warns(UserWarning, match=r"earlier version of rows\.csv"):
        fs.load("a/other", "runs")
    kept = fs.preset("fedavg", **TABLE | {"data.name": "faulty.csv"})
    with recording("a/s", [kept], list):  # The old content is now a dataset of its own.
        assert statuses("a/s", old, left, new) == "current current current"


def test_validation_files_and_each_reading_of_a_dataset_have_their_own_history():
    data = {"data.name": "hf:a/b", "data.sha256": "a", "data.split_sha256": "b"}
    (whole,) = inputs.of_settings(data)
    (ablated,) = inputs.of_settings(data | {"data.exclude_columns": "age"})
    assert whole.name != ablated.name
    validated = inputs.of_settings(data | {"data.use_validation": True})
    assert [version.code for version in validated] == ["a", "b"]


def test_co_authors_may_keep_a_file_in_different_folders(project, monkeypatch):
    for name, seed in (("a", 0), ("b", 1)):
        (project / f"of_{name}" / name).mkdir(parents=True)
        monkeypatch.chdir(project / f"of_{name}")
        write_rows(1, path=f"{name}/rows.csv")
        record("results/s", base=TABLE, seed=seed, **{"data.name": f"{name}/rows.csv"})
    copy_over(project / "of_a/results", "results")
    assert fs.load("results/s", "runs")["data.name"].tolist() == ["b/rows.csv"] * 2


@pytest.mark.parametrize(
    ("repeated", "expected"), [(0.5, "superseded stale"), (0.3, "stale stale")]
)
def test_a_partial_rerun_keeps_the_other_values_of_an_inherited_setting(
    project, repeated, expected
):
    tuned = winner(fs.preset("fedavg", **{"local.lr": 0.3}))
    inherited.write("a/s", [inherited.Inherited("Mine", "the sweep main", tuned)])
    old = [record("a/s", 1, **{"local.lr": lr}) for lr in (0.5, 2.0)]
    record("a/s", 2, **{"local.lr": repeated})
    assert statuses("a/s", *old) == expected


def test_the_winners_of_both_copies_count(project):
    def tune(folder, factor, lr, trials):
        config = record(folder, factor, **{"local.lr": lr})
        selection_updates.add(folder, [winner(config, trials)])
        return config

    first = tune("a/s", None, 0.1, trials=9)
    copy_over("a", "b")
    retuned = tune("a/s", None, 0.2, trials=2)
    short, long = tune("a/s", 1, 0.3, trials=2), tune("b/s", 1, 0.4, trials=3)
    for root in merges():
        assert statuses(f"{root}/s", first, retuned, short, long) == " ".join(
            2 * ["unselected current"]
        )
    edited = tune("ab/s", 2, 0.5, trials=2)
    assert fedscale(f"runs remove ab/s {edited.run_id} --yes") == 0
    assert sorted(statuses("ab/s", short, long).split()) == ["stale", "unselected"]
    assert len(tuning.read("ab/s")) == 2


def test_an_earlier_releases_file_cannot_undo_a_change(project):
    files.write_bytes("a", "_f.json", b'{"x": 1, "y": 1, "z": 1}')
    copy_over("a", "b")
    revisions.write("a", "_f.json", b'{"x": 2, "y": 1}')
    copy_over("b", "a")
    assert json.loads(revisions.read("a", "_f.json")) == {"x": 2, "y": 1}
    revisions.write("b", "_f.json", b'{"x": 1, "y": 3, "z": 1}')
    for root in merges():
        assert json.loads(revisions.read(root, "_f.json")) == {"x": 2, "y": 3}


def test_merged_journals_keep_each_search_at_its_longest(project):
    def search(name, trials):
        return {"about": {"name": name}, "events": [["ask", n, {}] for n in range(trials)]}

    for root, searches in (("a", [search("x", 1), search("y", 3)]), ("b", [search("x", 2)])):
        journal.write(root, searches)
        commit_journals(root)
    for root in merges():
        assert journal.read(root) == [search("y", 3), search("x", 2)]


def test_trials_are_recognized_under_any_name(project):
    for name in ("main", "main-validation", "main-validation-b"):
        record(f"a/{name}")
    journal.write("a/main-validation-b/_searches/fedavg-0", [])
    assert fs.load("a", "runs")["sweep"].tolist() == ["main", "main-validation"]


@pytest.mark.slow
def test_the_trials_of_a_removed_method_recommend_no_command(project, capsys):
    config = record("a/main-validation", 1)
    journal.write("a/main-validation/_searches/Mine-0", [])
    tuning.write("a/main", [winner(record("a/main", 1))])
    record("a/other", 2)
    assert current.StoredSweep("a/main-validation").stale_notes([config.run_id])
    assert fedscale("runs remove a/main method=Mine --yes") == fedscale("runs list a") == 0
    assert "To rerun" not in capsys.readouterr().out


def test_runs_that_an_earlier_releases_copy_has_overwritten_are_reported(project, capsys):
    for seed, root in enumerate("ab"):
        run_id = record(f"{root}/s", seed=seed).run_id
        files.write_bytes(root, f"s/_state/{run_id}.safetensors", b"0")
        packs.pack(root, "s")
        (pack,) = project.glob(f"{root}/s/runs/pack-*")
        pack.rename(pack.with_name("pack-00001.parquet"))
    copy_over("a", "b")
    with pytest.warns(UserWarning, match=f"lost the results of 1 of its runs, such as {run_id}"):
        fs.load("b/s", "runs")
    shutil.rmtree("b/s/_commands")
    assert fedscale("runs list b") == 0 and run_id in capsys.readouterr().out


@pytest.mark.slow
def test_a_chain_of_warm_starts_is_stale_kept_and_restorable(project, capsys):
    def train(method, source=""):
        start = {"warm_start.path": "results/runs", "warm_start.run": source} if source else {}
        return fs.run(fs.preset(method, **SMALL | start), results="results").config

    write_method(1)
    chain = [train("mine.py:Mine"), train("fedavg", "Mine")]
    (saved,) = project.glob("results/runs/_state/fedavg-*")
    chain.append(train("fedprox", saved.stem))
    write_method(2)
    train("mine.py:Mine")
    shutil.move("results", "moved")
    assert statuses("moved/runs", *chain) == "superseded stale stale"
    assert "earlier version of the weights" in repr(fs.compare("moved/runs"))
    assert fedscale("runs clean moved --yes") == 0
    assert len(checkpoint.saved_runs("moved", "runs")) == 4
    assert fedscale(f"runs remove moved {chain[0].run_id} --dry-run") == 0
    assert f"warning: {chain[1].run_id} started from" in capsys.readouterr().out
    assert fedscale("runs show moved method=fedavg --restore copy") == 0
    runpy.run_path("copy/rerun_restored.py")
    original = current.load("moved/runs", where={"method": "fedavg"})
    assert original[["run_id", "loss"]].equals(fs.load("copy/results")[["run_id", "loss"]])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("s3://id:12/a+b@lab/x?endpoint_override=h:90", "s3://lab/x?endpoint_override=h:90"),
        ("a=s3://i:p@x,s3://j:q@y: failed", "a=s3://x,s3://y: failed"),
        ("postgres://me:p@ss@host:5432/db", "postgres://host:5432/db"),
        ("https://token@host/x?api_key=abc: denied", "https://host/x?api_key=HIDDEN: denied"),
        ('["abfs://box@host/x?sig=a", "b"]', '["abfs://box@host/x?sig=HIDDEN", "b"]'),
        ("http://host:8080/model@main?key=train&sort_key=a", None),
        (f"https://host?secretKey=a&key={'b' * 20}", "https://host?secretKey=HIDDEN&key=HIDDEN"),
        ('["ray://host:10001","a@b"]', None),
    ],
)
def test_only_credentials_are_removed(text, expected):
    assert without_credentials(text) == (expected or text)


def stored_secrets():
    stored = [path for path in Path("results").rglob("*") if path.is_file()]
    return [path for path in stored if SECRET.encode() in path.read_bytes()]


def test_a_git_ignored_module_is_named_and_not_stored(project, caplog, capsys):
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".gitignore").write_text("constants.py\n")
    write_method(1, field="from constants import URL as _URL; url: str = _URL")
    Path("constants.py").write_text(f"UNIT = 1.0\nURL = 'https://me:{SECRET}@host.invalid'\n")
    for seed in (0, 1):
        run = fs.run(fs.preset("mine.py:Mine", **SMALL, seed=seed), results="results")
    assert SECRET in run.config.algorithm.url
    fs.save_model(run, "results/model.safetensors")
    assert not stored_secrets() and SECRET not in fs.load("results", "runs").to_csv()
    assert caplog.text.count("not stored with the results: constants.py") == 1
    assert caplog.text.count("now contains your source code (mine.py)") == 1
    assert fedscale("runs show results method=Mine --restore copy") == 0
    assert "constants.py was not stored" in capsys.readouterr().out


@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_no_source_is_stored_if_git_cannot_be_asked(project, monkeypatch, caplog, fault):
    if fault == "missing":
        monkeypatch.setenv("PATH", "")
    record("outside/s", 1)
    Path(".git").write_text("gitdir: gone")
    record("inside/s", 1)
    assert Path("outside/s/_source").exists() and not Path("inside/s/_source").exists()
    assert caplog.text.count("possibly ignored by git, which failed") == 1


def test_a_printed_configuration_has_no_password(project):
    write_method(1, field="url: str = ''")
    config = fs.preset("mine.py:Mine", **{"algorithm.url": f"https://me:{SECRET}@host.invalid"})
    text = f"{config!r} {config} {config.algorithm}"
    assert SECRET not in text and text.count("https://host.invalid") == 3


@pytest.mark.slow
def test_a_tuned_grid_of_uris_shows_no_password(project, capsys):
    write_method(1, field="url: str = ''")
    uris = ",".join(f"https://me:{SECRET}@{host}.invalid" for host in "ab")
    assert sweep(f"mine.py:Mine algorithm.url={uris} --tune 1 --seeds 0") == 0
    assert not stored_secrets() and SECRET not in "".join(capsys.readouterr())


def test_commits_account_for_ignored_untracked_and_installed_files(project, monkeypatch):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    Path(".gitignore").write_text("ignored.py\n.venv\n")
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run(["git", *identity, *words], check=True)
    for name in ("ignored.py", "new.py", ".venv/__init__.py", "below/data"):
        files.write_bytes(project, name, b"")
    monkeypatch.chdir("below")
    assert invocation.user_revision([str(project / "ignored.py")]).isalnum()
    assert invocation.user_revision([__file__, str(project / "new.py")]).endswith("-dirty")
    monkeypatch.setattr(provenance, "PACKAGE_FOLDER", project / ".venv")
    assert provenance.revision.__wrapped__() == ""

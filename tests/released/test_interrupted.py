"""Interrupted sweeps of older releases resume to the same results, and their models load."""

import io
import math
import runpy
import warnings
from contextlib import redirect_stdout
from dataclasses import replace

import numpy as np
import pytest
from optuna.samplers import TPESampler
from record_release import COLUMNS, IMAGES, node_state, run_until, stored_rounds

import fedscale as fs
from fedscale.papers import PAPERS
from fedscale.store.searches import tuning
from tests.support.recorded_hashes import use_hashes_of
from tests.support.summaries import summary_of

VERSIONS = (
    "ff312ef",
    "ad9028a",
    "24fd958",
    "1cc4646e",
    "326b504d",
    "fd0c20b2",
    "dade2ebb",
    "d17800a2",
    "a3e8e23f",
    "b1f9b944",
    "d6ddcbca",
    "a083a885",
    "d54a5761",
    "940e61d4",
)
WITHOUT_PORTABLE_HASH = VERSIONS[: VERSIONS.index("b1f9b944")]
"""Only later releases store what another Python needs to recognize their custom code."""
LAST_TWO = VERSIONS[-2:]
FOLDER = "results/interrupted"
REPEATED = {
    "complete",
    "complete custom",
    "complete method",
    "complete client state",
    "complete server state",
    "complete early stopping",
}
"""These runs repeat one of their own or of the last release, with another seed or value."""


@pytest.fixture
def release(request, unpack_release, without_figures, monkeypatch):
    release = unpack_release(request.param)
    if release.version in WITHOUT_PORTABLE_HASH:
        request.getfixturevalue("with_recorded_hashes")
    monkeypatch.chdir(release.folder)
    release.script = runpy.run_path("interrupted.py")
    # The components of the other runs use removed names; see test_renamed_hooks.py.
    release.labels = {*release.runs}
    release.runs = {label: release.runs[label] for label in release.script["RUNS"]}
    return release


def planned(release, label):
    method, overrides = release.script["RUNS"][label]
    return fs.preset(method, "offline", overrides, [])  # Like the sweep, it skips unused settings.


def run_only(release, labels):
    """Run the part of the release's sweep that has these labels."""
    references = {label: release.script["RUNS"][label] for label in labels}
    plain = {"plain": release.script["SAMPLED"]}
    sweep = fs.Sweep("fedavg", name="interrupted", cases=plain, references=references, seeds=1)
    sweep.run(address="local", workers=0, results="results")


def assert_same_rounds(rounds, expected, label):
    """Compare a run's rounds with the recorded ones, which another CPU may have rounded."""
    actual = rounds[COLUMNS].to_numpy(float)
    np.testing.assert_allclose(actual, np.array(expected["rounds"], float), 1e-4, err_msg=label)
    for column, values in expected.get("columns", {}).items():
        np.testing.assert_allclose(rounds[column].to_numpy(float), values, 1e-4, err_msg=label)


@pytest.mark.slow_except("dade2ebb")
@pytest.mark.parametrize("release", VERSIONS[2:], indirect=True)
def test_a_new_run_has_the_recorded_id_and_results(release, monkeypatch):
    use_hashes_of(release, monkeypatch)
    for label, expected in release.runs.items():
        config = planned(release, label)
        assert config.run_id == expected["run_id"], label
        if label in REPEATED and release.version != VERSIONS[-1]:
            continue
        run = fs.run(config)
        assert run.config.run_id == expected["run_id"], label
        assert_same_rounds(run.rounds, expected, label)
        if label.startswith("10,000"):
            assert not run.summary["warnings"], "the hooks see only the sampled clients"


@pytest.mark.slow
@pytest.mark.parametrize("release", VERSIONS[3:9], indirect=True)
@pytest.mark.usefixtures("with_recorded_hashes")
def test_models_train_as_they_did_on_every_path(release, monkeypatch):
    problems = []
    for label, expected in release.unstored.items():
        method, overrides = release.script["UNSTORED"][label]
        with monkeypatch.context() as patch:
            if (release.version, label) == ("1cc4646e", "built-in mlp"):
                # This run has BatchNorm and a last batch of one sample, which is skipped since 0.9.
                patch.setattr("fedscale.models.full.stacked.Stacked._min_batch_size", 1)
            run = fs.run(fs.preset(method, overrides=overrides))
        try:
            assert run.config.run_id == expected["run_id"], f"{label} has another run ID"
            assert_same_rounds(run.rounds, expected, label)
            logits = fs.load_model(run)(IMAGES)
            np.testing.assert_allclose(logits, expected["logits"], atol=1e-4, err_msg=label)
        except AssertionError as error:
            problems.append(str(error))
    assert not problems, "\n".join(problems)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["24fd958", "dade2ebb", *LAST_TWO], indirect=True)
@pytest.mark.usefixtures("without_corrections")
def test_a_tuned_sweep_is_reused(release, capsys):
    sweep = runpy.run_path("tuned.py")["SWEEP"]
    before = fs.load("results/tuned-validation", "runs")
    sweep.run(address="local", workers=0, results="results")
    assert "rounds in total" not in capsys.readouterr().out, "nothing is trained again"
    assert fs.load("results/tuned-validation", "runs").equals(before) and len(before) >= 6
    chosen = {each.name: each.chosen for each in tuning.read("results/tuned")}
    assert chosen == release.tuned["chosen"]
    assert sorted(sweep.runs["run_id"]) == release.tuned["run_ids"]
    assert sweep.table()["accuracy"].tolist() == pytest.approx(release.tuned["accuracy"])


def assert_resumes_to_the_same_results(release):
    """Repeat the release's sweep, compare all its runs, and return what it prints."""
    before = fs.load(FOLDER, "runs").set_index("label")
    assert {*before["status"]} == {"running", "completed"} and {*before.index} == release.labels
    with redirect_stdout(io.StringIO()) as output:
        release.script["SWEEP"].run(address="local", workers=0, results="results")
    after = fs.load(FOLDER, "runs", replaced=True).set_index("run_id")
    is_planned = after["label"].isin(list(release.runs))
    unfinished = {*after.index[is_planned & (after["status"] != "completed")]}
    assert not unfinished, output.getvalue()
    rounds = fs.load(FOLDER)
    assert len(rounds[rounds["label"] == "complete custom"]) == 4, "a reused run counts once"
    for label, expected in release.runs.items():
        run_id = planned(release, label).run_id
        assert after.loc[run_id, "start"] == before.loc[label, "start"], f"{label} started over"
        assert_same_rounds(rounds[rounds["run_id"] == run_id], expected, label)
    return output.getvalue()


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.parametrize("release", VERSIONS[1:-2], indirect=True)
@pytest.mark.usefixtures("without_ray", "without_corrections")
def test_an_interrupted_sweep_resumes_to_the_same_results(release):
    assert_resumes_to_the_same_results(release)


@pytest.mark.slow
@pytest.mark.parametrize("release", LAST_TWO, indirect=True)
@pytest.mark.usefixtures("without_ray")
def test_the_last_release_resumes_without_training_a_stored_round(release):
    runs = fs.load(FOLDER, "runs").set_index("run_id")
    assert set(runs["version_status"]) == {"current"}
    before = fs.load(FOLDER).set_index(["run_id", "round"])["train_seconds"]
    output = assert_resumes_to_the_same_results(release)
    assert f"3 of {len(runs)} runs are complete" in output
    assert f"{runs['steps'].sum() - len(before)} rounds in total" in output
    after = fs.load(FOLDER).set_index(["run_id", "round"])["train_seconds"]
    assert after[before.index].equals(before) and len(after) == runs["steps"].sum()


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.parametrize("release", ["24fd958"], indirect=True)
@pytest.mark.usefixtures("without_ray")
def test_invalidated_runs_train_again_and_the_others_resume(release):
    before = fs.load(FOLDER, "runs").set_index("label")
    is_invalidated = before["version_status"] == "invalidated"
    one_of_each_kind = before.drop_duplicates(["version_status", "status"]).index
    assert {*is_invalidated[one_of_each_kind]} == {False, True}
    run_only(release, one_of_each_kind)
    after = fs.load(FOLDER, "runs").set_index("run_id")
    for label in one_of_each_kind:
        expected = release.runs[label]
        run_id = planned(release, label).run_id
        assert after.loc[run_id, "version_status"] == "current", label
        assert (after.loc[run_id, "start"] != before.loc[label, "start"]) == is_invalidated[label]
        assert_same_rounds(fs.load(FOLDER, where={"run_id": run_id}), expected, label)


@pytest.mark.slow
@pytest.mark.final_table(computed=False)
@pytest.mark.parametrize("release", ["fd0c20b2"], indirect=True)
@pytest.mark.usefixtures("without_ray")
def test_a_run_counts_again_once_its_source_rules_the_bug_out(release):
    where = {"label": "complete custom"}
    before = fs.load(FOLDER, "runs", where)
    run_only(release, ["complete custom"])
    after = fs.load(FOLDER, "runs", where)
    assert [*before["version_status"], *after["version_status"]] == ["invalidated", "current"]
    assert after["start"].item() == before["start"].item()


@pytest.mark.parametrize("release", ["1cc4646e"], indirect=True)
def test_a_sweep_of_only_invalidated_runs_still_loads(release):
    assert len(fs.load(FOLDER, "final", replaced=True)) == len(release.labels)
    for table in ("final", "rounds", "clients"):
        with pytest.warns(UserWarning, match="leaves out 11 invalidated runs"):
            assert fs.load(FOLDER, table, short=True).empty


@pytest.fixture
def recorded_rounding(release, monkeypatch):
    """Round Optuna's suggestions as the recording CPU did, because run IDs hash every digit."""
    if release.version in VERSIONS[7:]:  # These search no real-valued setting.
        return
    searched = "test-runs" if "test-runs" in release.stopped else "race-finalists"
    trials = fs.load(f"{searched}/main-validation", "runs")
    tuned = trials.filter(["local.lr", "algorithm.tau", "algorithm.smoothing"])
    recorded = [value for key in tuned for value in tuned[key].dropna()]
    independent, relative = TPESampler.sample_independent, TPESampler.sample_relative

    def rounded(value):
        return next((old for old in recorded if math.isclose(old, value, rel_tol=1e-12)), value)

    def sample_relative(*args):
        return {key: rounded(value) for key, value in relative(*args).items()}

    monkeypatch.setattr(TPESampler, "sample_independent", lambda *args: rounded(independent(*args)))
    monkeypatch.setattr(TPESampler, "sample_relative", sample_relative)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name"),
    [
        *(("fd0c20b2", name) for name in ("tuning", "test-runs", "warm-start", "reproduce")),
        *(("dade2ebb", name) for name in ("race-trials", "race-finalists")),
        ("d17800a2", "two-objectives"),
        ("a3e8e23f", "private-folds"),
        ("b1f9b944", "search"),
        ("d6ddcbca", "log-range"),
        ("a083a885", "components"),
        ("d54a5761", "custom-search"),
        ("940e61d4", "optimizer-search"),
    ],
    indirect=["release"],
)
@pytest.mark.final_table(computed=False)
@pytest.mark.usefixtures("without_ray", "without_corrections", "recorded_rounding")
def test_an_interrupted_command_trains_only_what_remains(release, name, monkeypatch):
    table = [item for item in PAPERS["ssdfl"].items if item.name == "table1"]
    monkeypatch.setitem(PAPERS, "ssdfl", replace(PAPERS["ssdfl"], items=table))  # a short report
    command, _ = runpy.run_path("stopped.py")["COMMANDS"][name]
    expected = release.stopped[name]
    assert run_until(command, name) == expected["remaining"]
    actual = stored_rounds(name)
    assert actual.keys() == expected["runs"].keys()
    for label, run in expected["runs"].items():
        np.testing.assert_allclose(actual[label]["rounds"], run["rounds"], 1e-4, err_msg=label)


@pytest.mark.slow_except("fd0c20b2")
@pytest.mark.parametrize("release", VERSIONS, indirect=True)
def test_saved_models_and_stored_runs_predict_as_before(release):
    complete = {label: run for label, run in release.runs.items() if "logits" in run}
    assert len(complete) >= 2
    for label, expected in complete.items():
        method, overrides = release.script["RUNS"][label]
        backbone = overrides.get("backbone", overrides.get("backbone.name"))
        custom = {} if backbone in (None, "cnn") else {"backbone": backbone}
        algorithm = {"algorithm": method} if ":" in method else {}
        with warnings.catch_warnings():
            warnings.simplefilter("error", UserWarning)
            if release.version == "ff312ef":  # Its hashes have another format.
                warnings.filterwarnings("ignore", ".*cannot check whether")
            run = fs.load_run(FOLDER, expected["run_id"], **custom, **algorithm)
        for model in (fs.load_model(run), fs.load_model(f"{label}.safetensors", **custom)):
            np.testing.assert_allclose(model(IMAGES), expected["logits"], atol=1e-5, err_msg=label)
        if "state" in expected:
            state = node_state(run)
            assert state.keys() == expected["state"].keys(), label
            for path, values in expected["state"].items():
                np.testing.assert_allclose(state[path], values, atol=1e-5, err_msg=path)


@pytest.mark.slow_except("a3e8e23f")
@pytest.mark.parametrize("version", ["ff312ef", "a3e8e23f"])
def test_unedited_code_that_cannot_be_checked_is_not_called_changed(
    version, unpack_release, monkeypatch
):
    release = unpack_release(version)
    monkeypatch.chdir(release.folder)
    expected = release.runs["complete custom"]
    with pytest.warns(UserWarning, match="cannot check whether backbone=.*another version of Py"):
        run = fs.load_run(FOLDER, expected["run_id"], backbone="parts/tiny.py:make")
    np.testing.assert_allclose(fs.load_model(run)(IMAGES), expected["logits"], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["24fd958", *LAST_TWO], indirect=True)
def test_an_edited_model_is_neither_loaded_silently_nor_reused(release, monkeypatch):
    use_hashes_of(release, monkeypatch)
    source = release.folder / "parts/tiny.py"
    source.write_text(source.read_text().replace("AdaptiveAvg", "AdaptiveMax"))
    run_id = release.runs["complete custom"]["run_id"]
    # With other library versions than the stored ones, this is only a warning.
    with warnings.catch_warnings(), pytest.raises((fs.ConfigError, UserWarning), match="changed"):
        warnings.simplefilter("error", UserWarning)
        fs.load_run(FOLDER, run_id, backbone="parts/tiny.py:make")
    assert planned(release, "complete custom").run_id != run_id


@pytest.mark.slow
@pytest.mark.parametrize("version", ["ff312ef", "a3e8e23f"])
@pytest.mark.final_table(computed=False)
@pytest.mark.usefixtures("without_ray", "without_corrections", "without_figures")
@pytest.mark.filterwarnings("ignore:stale results", "ignore:.*superseded run")
def test_runs_with_other_ids_stay_stored_and_join_no_mean_after_training_again(
    version, unpack_release, monkeypatch, capsys
):
    release = unpack_release(version)
    monkeypatch.chdir(release.folder)
    before = fs.load(FOLDER, where={"label": "complete custom"})
    method, overrides = runpy.run_path("interrupted.py")["RUNS"]["complete custom"]
    sweep = fs.Sweep(method, name="interrupted", overrides=overrides, seeds=1)
    sweep.run(address="local", workers=0, results="results")
    assert "has changed" not in capsys.readouterr().out

    (old_id,), (new_id,) = before["run_id"].unique(), sweep.runs["run_id"]
    assert new_id != old_id
    kept = fs.load(FOLDER, where={"run_id": old_id}, replaced=True)
    assert kept[COLUMNS].equals(before[COLUMNS])
    assert summary_of(FOLDER).rows["runs"].max() == 1, "no mean has the only seed twice"

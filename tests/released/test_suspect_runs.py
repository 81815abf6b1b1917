"""Reusing results that an older release may have computed wrongly prints one warning."""

import json
import re
from pathlib import Path

import pandas as pd
import pytest
from torch import nn

import fedscale as fs
from fedscale.store.history import provenance
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.sweep.migrations.corrections import CORRECTIONS
from fedscale.sweep.migrations.older_runs import match_older_runs

OLD = json.dumps({"fedscale-sweeps": "0.1.0"})


class LocalNorm(fs.Merge):
    def not_sent(self, step):
        return ("bn",)


class OwnTraining(fs.Local):
    def train(self, me):
        return me.fit().params


class OwnClipping(fs.Privacy):
    def clip_update(self, update, bound):
        return update.clamp(-bound, bound)


class Outputs(fs.Regression):
    target_type = "multilabel"


def model(shape, classes):
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(classes))


LORA = {"backbone": model, "backbone.train": "lora", "backbone.rank": 4}


def error(labels, predicted):
    return abs(labels - predicted).mean()


def messages(run, versions=OLD, warnings="", planned=None, last_batch=False):
    row = {"run_id": run.run_id, "config": run.json_text(), **run.flat()}
    stored = pd.DataFrame([row | {"versions": versions, "warnings": warnings}])
    lines = match_older_runs("unused", "s", [planned or run], stored)
    # Every custom model gets the warning about last batches, which has a test of its own.
    return [line for line in lines if ("last batch" in line) == last_batch]


def test_models_that_may_have_batch_norm_are_reported():
    versions = json.dumps({"fedscale-sweeps": "0.8.0"})
    plain = fs.preset("fedavg", backbone="mlp")
    assert not messages(plain, versions, last_batch=True)
    for run in (plain.replace({"backbone.batch_norm": True}), fs.preset("fedavg", backbone=model)):
        assert messages(run, versions, last_batch=True)
        assert not messages(run, provenance.versions(), last_batch=True)


@pytest.mark.slow_except("fedavg-settings0-causes0")
@pytest.mark.parametrize(
    ("method", "settings", "causes"),
    [
        ("fedavg", {}, []),
        ("ditto", {}, []),
        ("dfrost", {}, []),
        ("fedavg", {"metric": error}, []),
        ("fedavg", {"backbone": model}, ["dropout"]),
        ("ditto", {"backbone": model}, ["dropout", "BatchNorm"]),
        ("ditto", {"backbone.name": "timm:resnet18", "backbone.weights": "random"}, ["BatchNorm"]),
        ("fedavg", {"merge": LocalNorm()}, ["not_sent"]),
    ],
)
def test_the_warning_names_only_possible_causes(method, settings, causes):
    run = fs.preset(method, **settings)
    lines = [line for line in messages(run) if "predate fedscale 0.6.0" not in line]
    assert len(lines) == bool(causes)
    assert [w for w in ("dropout", "BatchNorm", "not_sent", "outputs") if w in str(lines)] == causes
    assert not messages(run, provenance.versions())


class Mine(fs.Algorithm):
    def client_update(self, client, message):
        return super().client_update(client, message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "settings", "cause"),
    [
        ("fedavg", {"backbone": model}, "padding_idx"),
        ("fedavg", {"algorithm": Mine()}, "boolean mask"),
        ("local_only", {"data.unseen_clients": 2, "data.local_test": 0.25}, "unseen clients"),
        ("lg_fedavg", {}, "bytes_downloaded"),
        ("fedproto", {"regime.participation": 0.5}, "missed rounds"),
        ("cfl", {"regime.participation": 0.5}, "missed rounds"),
        ("cfl", {"regime.participation": 1}, None),
        ("fedavg", {"backbone.name": "mlp"}, None),
        ("moon", {}, None),
        ("dfrost", {}, None),
    ],
)
def test_runs_of_the_fifth_release_are_reported(method, settings, cause):
    run = fs.preset(method, **settings)
    lines = messages(run, json.dumps({"fedscale-sweeps": "0.5.0"}))
    assert [cause in line for line in lines] == ([True] if cause else [])
    assert not messages(run, provenance.versions())


@pytest.mark.slow
@pytest.mark.parametrize(("width", "warns"), [(8, True), (16, False)])
def test_thin_resnets_of_the_sixth_release_are_reported(width, warns):
    run = fs.preset("fedavg", **{"backbone.name": "resnet20", "backbone.width": width})
    lines = messages(run, json.dumps({"fedscale-sweeps": "0.6.0"}))
    assert ("oneDNN" in str(lines)) == warns
    assert not messages(run, provenance.versions())


def test_named_devices_with_unseen_clients_are_reported(tmp_path):
    path = tmp_path / "devices.csv"
    path.write_text("speed,bandwidth\n" + "1,10\n" * 20)
    seen = fs.preset("fedavg", **{"devices.name": "csv", "devices.file": str(path)})
    unseen = seen.replace({"data.unseen_clients": 2, "data.local_test": 0.25})
    versions = json.dumps({"fedscale-sweeps": "0.6.0"})
    assert "other clients' devices" in str(messages(unseen, versions))
    assert not messages(seen, versions)


def test_a_metric_of_several_outputs_is_reported():
    run = fs.preset("fedavg", metric=error).model_copy(update={"task": Outputs()})
    assert "several regression outputs" in messages(run)[0]


@pytest.mark.slow
def test_resumed_and_extended_runs_are_reported_but_unrelated_ones_are_not():
    run = fs.preset("fedavg", merge=LocalNorm(), rounds=2)
    assert messages(run, provenance.versions(), provenance.changed_versions(OLD))
    assert messages(run, planned=run.replace({"rounds": 3}))
    assert not messages(run, planned=fs.preset("fedavg", backbone=model))


def test_only_runs_that_continued_a_shorter_one_have_a_suspect_evaluation():
    run, note = fs.preset("fedavg", eval_every=5), "rounds 1 to 1 are those of fedavg-s0-0"
    assert "shorter run" in str(messages(run, warnings=note))
    assert "shorter run" not in str(messages(run))


@pytest.mark.slow_except("sgp-*")
@pytest.mark.parametrize(
    ("method", "settings", "cause"),
    [
        ("sgp", {}, "bytes_downloaded"),
        ("adpsgd", {}, "share its links"),
        ("fedavg", LORA | {"local.name": "hetlora", "devices": "uniform"}, "server's message"),
        ("dpsgd", {"compression": "topk", "graph.resample": True}, "first rounds"),
    ],
)
def test_corrected_bytes_and_times_are_reported(method, settings, cause):
    run, note = fs.preset(method, **settings), "rounds 1 to 1 are those of fedavg-s0-0"
    assert cause in str(messages(run, warnings=note))
    assert cause not in str(messages(fs.preset("fedavg", devices="uniform"), warnings=note))


def test_custom_hooks_that_can_read_the_clients_data_are_reported():
    class Mine(fs.Local):
        def train(self, me):
            return me.fit().params

    assert "clients.features" in str(messages(fs.preset("fedavg", local=Mine())))
    assert "clients.features" not in str(messages(fs.preset("scaffold", merge=LocalNorm())))


@pytest.mark.slow_except("local_only-*")
@pytest.mark.parametrize(
    ("method", "shared", "affected", "cause"),
    [
        ("local_only", {"data.local_test": 0.25}, {"data.unseen_clients": 2}, "unseen clients"),
        ("fedavg", {"backbone": model}, {"devices": "uniform"}, "grouped convolutions"),
        ("fedavg", {"local": OwnTraining()}, {"privacy.noise": 1}, "voids privacy_epsilon"),
        ("fedavg", LORA, {"lora.target_modules": ".*"}, "lm_head"),
    ],
)
def test_a_similar_run_is_reported_only_if_it_has_the_affected_setting(
    method, shared, affected, cause
):
    without = fs.preset(method, **shared)
    planned = without.replace(affected)
    shorter = planned.replace({"rounds": 1})
    assert cause in str(messages(shorter, planned=planned))
    assert cause not in str(messages(without, planned=planned))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slot", "reader", "other", "content", "cause"),
    [
        ("devices", "csv", "uniform", "speed,bandwidth\n1,10\n2,10\n", "the device file"),
        ("graph", "edge_list", "ring", "0 1\n1 0\n", "the edge list"),
    ],
)
def test_a_misread_file_is_reported_only_for_runs_that_read_one(
    tmp_path, slot, reader, other, content, cause
):
    path = tmp_path / "file.csv"
    path.write_text(content)
    base = fs.preset("dpsgd", graph="ring", **{"data.clients": 2})
    planned = base.replace({f"{slot}.name": reader, f"{slot}.file": str(path)})
    shorter = planned.replace({"rounds": 1})
    without_file = base.replace({f"{slot}.name": other})
    assert cause in str(messages(shorter, planned=planned))
    assert cause not in str(messages(without_file, planned=planned))


class WithOpacus(fs.Algorithm):
    def client_update(self, client, message):
        from opacus import GradSampleModule

        return {"model": GradSampleModule(client.model).state_dict()}


def test_an_opacus_loop_of_an_earlier_release_is_reported():
    versions = json.dumps({"fedscale-sweeps": "0.9.0"})
    assert "Opacus" in str(messages(fs.preset(WithOpacus), versions))
    assert "Opacus" not in str(messages(fs.preset("fedlc"), versions))


def test_a_warning_has_two_sentences_and_names_at_most_two_causes():
    keys = {"backbone": model, "devices": "uniform", "privacy": OwnClipping(noise=1)}
    run = fs.preset("fedavg", local=OwnTraining(), **keys)
    line = messages(run, json.dumps({"fedscale-sweeps": "0.4.0"}))[0]
    assert line == (
        f"warning: 1 stored run(s) predate fedscale 0.5.0 ({run.run_id}) and are wrong if "
        "clip_update() can exceed the L2 bound, which makes privacy_epsilon too small, or if "
        "custom training uses other clients' data or statistics, which voids privacy_epsilon, or "
        "in 2 other case(s). Check docs/development/upgrading-older.md, and rerun them with "
        "--fresh if a case applies."
    )


def test_the_headings_that_warnings_name_are_in_the_manual():
    page = (Path(__file__).parents[2] / "docs/development/upgrading-older.md").read_text()
    causes = " ".join(correction.cause for correction in CORRECTIONS)
    headings = re.findall(r"under '(.+?)'", causes)
    assert headings and all(f"### {heading}\n" in page for heading in headings)


def test_an_empty_sweep_has_no_warning():
    stored = SCHEMAS["runs"].empty_table().to_pandas()
    assert not match_older_runs("unused", "s", [fs.preset("fedavg", backbone=model)], stored)


@pytest.mark.parametrize(("other", "is_reported"), [("afl", True), ("dfrost", False)])
def test_prompted_runs_beside_promptless_ones_are_reported(other, is_reported):
    keys = {"backbone.name": "timm:vit_tiny_patch16_224", "backbone.weights": "random"}
    runs = [fs.preset(method, **keys) for method in ("fedopal", other)]
    rows = [{"run_id": r.run_id, "config": r.json_text(), "versions": OLD} | r.flat() for r in runs]
    text = str(match_older_runs("unused", "s", runs, pd.DataFrame(rows)))
    assert ("1 stored run(s)" in text and "without prompts" in text) == is_reported


@pytest.mark.parametrize(
    ("version", "warnings", "is_older"),
    [
        ("0.4.0", "", True),
        ("not installed", "", True),
        ("0.5.0", "", False),
        ("0.10.0", "", False),
        ("0.5.0", "started with other versions: fedscale-sweeps 0.4.0, torch 2.3.0", True),
        ("0.5.0", "started with other versions: numpy 0.1.0", False),
    ],
)
def test_releases_are_compared_by_number(version, warnings, is_older):
    stored = json.dumps({"fedscale-sweeps": version})
    assert provenance.started_before("0.5.0", stored, warnings) == is_older


def test_a_dry_run_names_the_affected_runs(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("fedscale.sweep.estimates.duration.BUDGET", 0)
    monkeypatch.setattr("fedscale.sweep.estimates.duration.preview", lambda *args: ())
    sweep = fs.Sweep("fedavg", seeds=1, merge=LocalNorm())
    stored = {}

    def recorded(plan):
        stored["run_id"] = plan.every[0].run_id
        return pd.DataFrame([stored | {"versions": OLD, "status": "running"}])

    monkeypatch.setattr("fedscale.sweep.planning.plan.Plan.recorded", recorded)
    for fresh in (False, True):
        sweep.run(results=str(tmp_path), address="local", dry_run=True, fresh=fresh)
        assert (f"0.4.0 ({stored['run_id']})" in capsys.readouterr().out) != fresh


class OwnRobustRule(fs.RobustMerge):
    def aggregate(self, updates, senders):
        return updates[0]


@pytest.mark.parametrize(
    ("graph", "clients", "bucket_size", "is_reported"),
    [
        ("complete", 12, 2, True),
        ("complete", 8, 1, True),
        ("complete", 12, 1, False),
        ("ring", 12, 2, False),
    ],
)
def test_a_custom_rule_on_a_complete_graph_is_reported(graph, clients, bucket_size, is_reported):
    settings = {"graph.name": graph, "data.clients": clients}
    run = fs.preset("dpsgd", merge=OwnRobustRule(bucket_size=bucket_size), **settings)
    lines = messages(run, json.dumps({"fedscale-sweeps": "0.13.0"}))
    assert ("the graph is complete" in str(lines)) == is_reported

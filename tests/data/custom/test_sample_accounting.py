"""Each sample trains, validates, tests or is reported as unused, whatever reads it."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedscale as fs
from fedscale.data.checks.unused_samples import unused_sample_warnings
from fedscale.data.custom import loading
from fedscale.data.partition.client_splits import partition_clients
from fedscale.data.show import PartitionSummary
from fedscale.models.language.tokenization import TokenizedTexts, next_token_dataset

pytestmark = pytest.mark.usefixtures("cache")
SITES = ("bern", "oslo", "rome")
SPLITS = {"train": range(20), "val": range(20, 26), "test": range(26, 34)}
STOPPING = {"early_stopping.patience": 0}
LAYOUTS = {
    "csv": "{client}/{split}.csv",
    "parquet": "{client}/{split}.parquet",
    "npz": "{client}/{split}.npz",
    "json": "*/{split}.json",
    "png": "{client}/{split}/{label}/*",
    "txt": "{client}/{split}/{label}/*",
}


def ids(splits, sites=SITES):
    return sorted(
        50 * SITES.index(site) + n for site in sites for s in splits.split() for n in SPLITS[s]
    )


def table(numbers):
    numbers = np.array(numbers)
    noise = np.random.default_rng(numbers).normal(size=len(numbers))
    return pd.DataFrame({"a": numbers + 0.25, "b": noise + numbers % 2, "label": numbers % 2})


def write(kind="csv", splits=SPLITS):
    """Write samples whose first value is their ID, and return the settings that read them."""
    for site in SITES:
        for split in splits:
            rows = table(ids(split, [site]))
            x, y = rows[["a", "b"]].to_numpy(), rows["label"].to_numpy()
            path = Path("data", site, f"{split}.{kind}")
            path.parent.mkdir(parents=True, exist_ok=True)
            if kind in ("csv", "parquet"):
                getattr(rows, f"to_{kind}")(path, index=False)
            elif kind == "npz":
                np.savez(path, x=x, y=y)
            elif kind == "json":
                users = {site: {"x": x.tolist(), "y": y.tolist()}}
                path.write_text(json.dumps({"users": [site], "user_data": users}))
            else:
                for number in ids(split, [site]):
                    write_sample(Path("data", site, split, f"c{number % 2}/{number}.{kind}"))
    return {"data.name": "data", "data.layout": LAYOUTS[kind]}


def write_sample(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".png":
        Image.new("L", (4, 4), int(path.stem)).save(path)
    else:
        path.write_text(f"{path.stem} is the number of this text")


def config(keys, method="fedavg"):
    usual = {"backbone.name": "linear", "data.partition": "natural", "data.scale": "none"}
    usual |= {"regime.participation": 1, "rounds": 2, "eval_every": 1, "cpus_per_worker": 1}
    return fs.preset(method, **usual | keys)


def ids_in(split, rows):
    batches = [batch.reshape(len(batch), -1) for _, batch in split.groups(np.array(rows))]
    return sorted(int(value) for batch in batches for value in batch[:, 0])


def uses(keys):
    """Return the IDs that train, that choose the round and that are scored, and the warnings."""
    run = config(keys)
    dataset = run.data.load()
    parts = partition_clients(run.data, dataset.train, 0, 0.1 if run.early_stopping else 0)
    stopping = parts.validation.indices if run.early_stopping else []
    warnings = [*run.data.dataset_metadata.warnings]
    warnings += unused_sample_warnings(run.data, dataset, parts, 0)
    return (
        ids_in(dataset.train, parts.indices),
        ids_in(dataset.train, stopping),
        ids_in(dataset.test, range(len(dataset.test))),
        "; ".join(text for text in warnings if "not used" in text or "ignored" in text),
    )


@pytest.mark.slow_except("csv")
@pytest.mark.parametrize("kind", ["csv", "parquet", "npz", "json", "png"])
def test_stated_splits_have_their_stated_uses(kind):
    keys = write(kind)
    assert uses(keys | STOPPING) == (ids("train"), ids("val"), ids("test"), "")
    assert uses(keys | {"data.validation": 0.2}) == (ids("train"), [], ids("val"), "")
    mixed = {"data.partition": "iid", "data.clients": 4}
    assert uses(keys | STOPPING | mixed) == (ids("train"), ids("val"), ids("test"), "")

    *plain, warning = uses(keys)
    assert plain == [ids("train"), [], ids("test")]
    assert "the validation files are not used" in warning

    trained, stopping, scored, _ = uses(keys | STOPPING | {"data.validation": 0.2})
    assert stopping and (sorted(trained + stopping), scored) == (ids("train"), ids("val"))

    *held_out, warning = uses(keys | STOPPING | {"data.test_client": "oslo"})
    others = ["bern", "rome"]
    assert held_out == [ids("train", others), ids("val", others), ids("train test", ["oslo"])]
    assert f"{len(ids('train val test')) - sum(map(len, held_out))} samples are not" in warning


@pytest.mark.slow_except("csv")
@pytest.mark.parametrize("kind", ["csv", "npz", "json", "png", "memory"])
def test_all_samples_of_the_other_sites_train_without_a_test_set(kind):
    in_memory = {"data": {site: table(ids("train", [site])) for site in SITES}}
    keys = in_memory if kind == "memory" else write(kind, ["train"])
    held_out = keys | {"data.test_client": "oslo"}
    assert uses(held_out) == (ids("train", ["bern", "rome"]), [], ids("train", ["oslo"]), "")
    assert "data.split_sha256" in config(held_out).content()  # 0.7 trained on four fifths.
    assert config(held_out).replace({"data.test_client": ""}).run_id == config(keys).run_id


def test_only_runs_that_use_validation_files_depend_on_them():
    keys = write("png")
    plain, stopping = config(keys), config(keys | STOPPING)
    assert "data.split_sha256" not in config(keys | {"data.test_client": "oslo"}).content()
    assert plain.replace(STOPPING).run_id == stopping.run_id
    assert config(keys | {"data.validation": 0.2}).replace({"data.validation": 0}) == plain
    Path("data").rename("edited")
    assert stopping.replace({"seed": 0}).run_id == stopping.run_id
    write_sample(Path("edited/oslo/val/c0/200.png"))
    keys["data.name"] = "edited"
    assert config(keys).run_id == plain.run_id
    assert config(keys | STOPPING).run_id != stopping.run_id


@pytest.mark.slow_except("fedavg")
@pytest.mark.parametrize("method", ["fedavg", "local_only"])
def test_validation_files_choose_the_round_and_leave_training_unchanged(method):
    keys = write() | {"data.scale": "standard"}
    if method == "local_only":  # Otherwise, the table has the losses of the clients' best models.
        keys["algorithm.own_best_round"] = False
    plain, run = fs.run(config(keys, method)), fs.run(config(keys | STOPPING, method))
    assert run.clients["loss"].tolist() == plain.clients["loss"].tolist()
    assert "the validation files are not used" in plain.summary["warnings"]
    hits = []
    for site in SITES:
        rows = table(ids("val", [site]))
        hits.extend(fs.load_model(run, site)(rows).argmax(1).numpy() == rows["label"])
    assert run.rounds["validation_value"].max() == pytest.approx(np.mean(hits))


@pytest.mark.slow
def test_validation_files_do_not_affect_the_scale_of_regression_targets():
    run = config(write() | STOPPING | {"task.name": "regression", "data.label": "a"})
    targets = table(ids("train"))["a"].to_numpy()
    assert run.task.unit(run.data.load()) == pytest.approx((targets.mean(), targets.std()))


def test_replacing_the_data_also_replaces_the_validation_files():
    keys = write() | STOPPING
    earlier = config(keys)
    table(range(200, 230)).to_csv("data/oslo/train.csv", index=False)
    loading._checked.clear()
    expected = config(keys).data
    assert expected.split_sha256 != earlier.data.split_sha256
    for change in ({"data.sha256": ""}, {"data.sha256": expected.sha256}, {"data.name": "./data"}):
        assert earlier.replace(change).data.split_sha256 == expected.split_sha256


CHANGED_SPLITS = [(SPLITS, STOPPING), (["train"], {"data.test_client": "oslo"})]


@pytest.mark.parametrize(("splits", "keys"), CHANGED_SPLITS)
def test_a_pinned_hash_gives_the_same_run_without_a_cache(cache, splits, keys):
    keys = write(splits=splits) | keys
    expected = config(keys)
    shutil.rmtree(cache)
    assert config(keys | {"data.sha256": expected.data.sha256}).run_id == expected.run_id


def test_early_stopping_does_not_evade_a_pinned_hash():
    keys = write()
    keys["data.sha256"] = config(keys).data.sha256
    table(range(200, 230)).to_csv("data/oslo/train.csv", index=False)
    with pytest.raises(fs.ConfigError, match="no longer matches"):
        config(keys | STOPPING)


@pytest.mark.slow
@pytest.mark.parametrize(("splits", "keys"), CHANGED_SPLITS)
def test_a_run_with_the_earlier_split_opens_unchanged_and_is_superseded(splits, keys):
    current = config(write(splits=splits) | keys)
    data = current.data.model_copy(update={"split_sha256": ""})  # as in release 0.7
    earlier = current.model_copy(update={"data": data})
    for run in (earlier, current):
        fs.run(run, results="results")
    for run in (earlier, current):
        assert fs.load_run("results/runs", run.run_id).config.run_id == run.run_id
    loaded = fs.load_run("results/runs", earlier.run_id).config
    assert len(loaded.data.load().train) < len(current.data.load().train)
    assert loaded.replace({}).run_id == current.run_id
    assert fs.load("results/runs", "runs")["run_id"].tolist() == [current.run_id]


def test_the_summary_counts_validation_samples():
    run = config(write())
    assert "samples in the validation set: 18" in PartitionSummary.of(run.data, 0).lines()
    tuning = PartitionSummary.of(run.replace({"data.validation": 0.2}).data, 0)
    assert tuning.lines()[0].endswith("for training, 18 for validation")


def test_a_shared_validation_file_serves_all_clients():
    keys = write(splits=["train", "test"])
    table(ids("val")).to_csv("data/val.csv", index=False)
    keys["data.layout"] += "|{split}.csv"
    assert uses(keys | STOPPING) == (ids("train"), ids("val"), ids("test"), "")


def test_validation_files_that_replace_unlabelled_test_files_do_not_also_choose_the_round():
    keys = write()
    for path in Path("data").glob("*/test.csv"):
        pd.read_csv(path).drop(columns="label").to_csv(path, index=False)
    trained, stopping, scored, _ = uses(keys | STOPPING)
    assert (sorted(trained + stopping), scored) == (ids("train"), ids("val"))


@pytest.mark.parametrize("pack", [False, True])
def test_validation_texts_stay_apart_when_they_are_cut_into_sequences(pack):
    keys = write("txt") | STOPPING | {"backbone.name": "lstm", "task.name": "causal_lm"}
    data = config(keys).data
    texts = data.load()
    numbers = np.array([int(text.split()[0]) for text in texts.train.images[0]])
    tokens = TokenizedTexts(numbers.repeat(3), 3 * np.arange(1, len(numbers) + 1))
    dataset, _ = next_token_dataset(texts, tokens, 999, 1000, 8, pack)
    parts = partition_clients(data, dataset.train, 0, 0.1)
    for partition, split in ((parts, "train"), (parts.validation, "val")):
        for rows, site in zip(partition, SITES, strict=True):
            assert {*dataset.train.images[0][rows].ravel()} - {-1, 999} == {*ids(split, [site])}


@pytest.mark.slow
def test_samples_that_a_partition_or_personal_scores_leave_out_are_reported():
    keys = write(splits=["train", "test"])
    one_class = {"data.partition": FirstTen, "data.clients": 2}
    assert "50 of 60 training samples are not used" in uses(keys | one_class)[3]
    assert not uses(keys | {"data.clients": 2, "data.public": 5})[3]
    keys["data.layout"] = "{client}/train.csv"
    run = fs.run(config(keys | {"data.local_test": 0.2}, "local_only"))
    assert "the 12 samples of the global test set are not used" in run.summary["warnings"]


class FirstTen(fs.Data):
    def split(self, labels, clients, rng):
        return np.array_split(np.arange(10), clients)

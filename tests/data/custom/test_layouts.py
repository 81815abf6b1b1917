"""The roles of a folder's names: stated by `data.layout`, or guessed and never silently wrong."""

import itertools
import random
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import fedscale as fs
from fedscale.cli.main import cli
from fedscale.config.overrides import parse_overrides
from fedscale.data.custom import labels, loading, opening
from fedscale.data.custom.folders.split_names import split_words
from fedscale.data.custom.table import BadDataError
from fedscale.sweep.options import run_command
from tests.data.custom.helpers import convert, label_names, warnings_of
from tests.support.named_datasets import encode

pytestmark = pytest.mark.usefixtures("cache")

SITES, CLASSES, SPLITS = ("north", "south", "west"), ("cat", "dog"), ("train", "test")


def write(form, sites=SITES, classes=CLASSES, splits=SPLITS, root="d"):
    """Write two samples per site, split and class. Return these three for each sample's number.

    `form` is a path with the fields client, split, label and n, the sample's number.
    """
    rows, files = [*itertools.product(sites, splits, classes)] * 2, {}
    for n, (client, split, label) in enumerate(rows):
        path = Path(root, form.format(client=client, split=split, label=label, n=n))
        files.setdefault(path, []).append(n)
    for path, numbers in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        names = [rows[n][2] for n in numbers]
        if path.suffix == ".png":
            path.write_bytes(encode(np.full((2, 2), numbers[0] + 20, np.uint8)))
        elif path.suffix == ".txt":
            path.write_text(str(numbers[0]))
        elif path.suffix == ".npz":
            np.savez(path, x=np.c_[numbers] + 0.5, y=names)
        else:
            lines = (f"{n}.{n % 3}5,{label}\n" for n, label in zip(numbers, names, strict=True))
            path.write_text("a,label\n" + "".join(lines))
    return {n: (client, split == splits[1], label) for n, (client, split, label) in enumerate(rows)}


def roles(data):
    """Return what `write` returns, according to a dataset that was read."""
    if data.metadata.texts:
        numbers = [*map(int, data.items)]
    else:
        numbers = data.items.reshape(len(data.items), -1)[:, 0].astype(int)
        numbers = (numbers - 20 * data.metadata.has_images).tolist()
    clients = [None] * len(numbers)
    if data.clients is not None:
        clients = [str(data.client_names[n]) if n >= 0 else None for n in data.clients]
    found = zip(clients, data.testing.tolist(), label_names(data), strict=True)
    return dict(zip(numbers, found, strict=True))


def agree(found, truth, clients=True):
    """Return whether splits and classes are right, and the clients up to their names."""
    if {n: each[1:] for n, each in found.items()} != {n: each[1:] for n, each in truth.items()}:
        return False
    pairs = {(found[n][0], truth[n][0]) for n in truth}
    return not clients or len(pairs) == len(dict(pairs)) == len({site for _, site in pairs})


def offers(message):
    return re.findall(r"data\.layout='([^']+)'", str(message))


def config(**keys):
    return fs.preset("fedavg", **{"data.name": "d", "backbone.name": "mlp", "rounds": 1, **keys})


def random_form(rng):
    """Return a path in which the fields have a random order, affixes and separators."""
    extension = rng.choice([".png", ".png", ".txt", ".csv", ".csv", ".npz"])
    has_label = extension in (".png", ".txt")
    fields = [
        rng.choice(["{client}", "{client}", "client_{client}", "{client}_data"]),
        rng.choice(["{split}", "{split}", "{split}_data", "{split}set"]),
        *(["{label}"] if has_label else []),
    ]
    rng.shuffle(fields)
    form = rng.choice(["", "", "export/"]) + fields[0]
    for previous, field in itertools.pairwise(fields):
        # No rule can tell a class called north-cat from a client and a class.
        joins_split = "{split}" in previous + field and "-" not in form.rpartition("/")[2]
        form += rng.choice("//-" if joins_split else "/") + field
    return form + ("/{n}" if has_label else rng.choice(["", "", "/data"])) + extension


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", [*range(20), 140, 199])
def test_random_layouts_are_read_exactly_or_never_silently_wrong(seed, monkeypatch):
    monkeypatch.setattr(labels, "HELD_OUT", 2)  # The wrong readings have tiny classes.
    rng = random.Random(seed)
    form = random_form(rng)
    splits = rng.choice([SPLITS, SPLITS, ("Training", "Validation")])
    truth = write(form, splits=splits)
    assert roles(convert("d", layout=form.replace("{n}", "*"))) == truth
    for natural in (False, True):
        try:
            data = convert("d", natural=natural)
        except BadDataError as error:
            patterns = offers(error)
        else:
            assert agree(roles(convert("d", layout=data.metadata.layout)), roles(data), False)
            if agree(roles(data), truth, clients=natural):
                continue
            patterns = offers(warnings_of(data))
            if natural and not data.metadata.clients:  # The partition refuses it with these.
                patterns = data.metadata.client_layouts
        readings = [roles(convert("d", layout=pattern)) for pattern in patterns]
        assert any(agree(reading, truth) for reading in readings), (form, patterns)


@pytest.mark.parametrize(
    ("name", "found"),
    [
        *(("client_1_test_data", "test"), ("mytrain", "train"), ("siteTest", "test")),
        *(("TESTSET", "test"), ("a2val", "val"), ("Validation-0", "validation")),
        *((name, "") for name in ("latest", "Valencia", "VALENCIA", "interval", "devon", "trains")),
    ],
)
def test_the_words_of_splits(name, found):
    assert "".join(word.split for word in split_words(name)) == found


@pytest.mark.parametrize(
    "form",
    [
        "{label}/{client}/{n}.png",
        "{label}/video{client}/{n}.png",
        "{split}/{label}/{client}/{n}.png",
        "{label}/type_{client}/{n}.png",
    ],
)
def test_subfolders_of_classes_are_read_as_in_earlier_releases(form):
    truth = write(form, sites="123")
    run = config(**{"data.clients": 2, "data.partition": "iid"})
    found = roles(convert("d"))
    assert all(found[n][2] == truth[n][2] for n in truth)
    assert (
        run.data.sha256 == opening.open_files(loading.resolve_path("d"), loading.ReadOptions())[1]
    )
    assert any("{client}/{label}" in offer for offer in offers(run.data.dataset_metadata.warnings))
    natural = run.replace({"data.partition": "natural"})
    assert natural.data.dataset_metadata.clients == 2 and natural.data.load().num_classes == 3
    assert run.data.load().class_names == CLASSES


@pytest.mark.parametrize("classes", [CLASSES, ("0", "1"), ("grade_1", "grade_2")])
def test_sites_above_their_splits_can_be_pooled(classes):
    truth = write("{client}/{split}/{label}/{n}.png", classes=classes)
    run = config(**{"data.clients": 2, "data.partition": "iid"})
    assert run.data.load().class_names == classes and roles(convert("d")) == truth
    assert "{label}/{split}/*" in offers(run.data.dataset_metadata.warnings)


def test_a_layout_on_which_the_releases_disagree_is_refused():
    truth = write("{label}/{split}/clip_{client}/{n}.png")
    with pytest.raises(fs.ConfigError, match="either could be the classes") as error:
        config(**{"data.clients": 2})
    assert "{label}/{split}/*" in offers(error.value)
    assert agree(roles(convert("d", layout="{label}/{split}/*")), truth, clients=False)


@pytest.mark.parametrize(
    ("form", "names", "message"),
    [
        ("{client}.csv", {"sites": ("oslo", "rome", "val_thorens")}, "is read as a val file"),
    ],
)
def test_one_name_like_a_split_is_reported_until_a_pattern_confirms_it(form, names, message):
    write(form, **names)
    data = convert("d")
    assert message in warnings_of(data)
    for pattern in offers(warnings_of(data)):
        assert message not in warnings_of(convert("d", layout=pattern))


@pytest.mark.parametrize(
    ("form", "names"),
    [
        ("{client}.csv", {"sites": ("a_data", "b_data", "server_val_data")}),
        ("{label}/{n}.png", {"classes": ("cat", "dog", "test_images")}),
        ("{label}/{n}.png", {"classes": ("cat_train", "dog_test")}),
        ("{label}/{n}.txt", {"classes": ("spam", "ham", "test2")}),
    ],
)
def test_a_name_for_held_out_data_is_refused_until_a_pattern_confirms_it(form, names):
    truth = write(form, **names)
    with pytest.raises(BadDataError, match=r"look like splits.*; otherwise set") as error:
        convert("d")
    confirmed = convert("d", layout=offers(error.value)[-1])
    assert len(confirmed.labels) == len(truth)


@pytest.mark.parametrize(
    ("form", "names"),
    [
        ("{client}.csv", {"sites": ("a_dev_1", "a_dev_2", "a_dev_3")}),
        ("{label}/{n}.png", {"classes": ("tube", "test_tube", "bullet_train")}),
        ("{label}/{n}.png", {"classes": ("valid", "invalid")}),
        ("{label}/{n}.png", {"classes": ("bus", "train")}),
    ],
)
def test_ordinary_names_with_a_word_for_a_split_get_no_message(form, names):
    truth = write(form, **names)
    data = convert("d")
    assert len(data.labels) == len(truth) and "split" not in warnings_of(data)


def test_a_shared_validation_file_is_offered_as_the_test_set():
    write("{client}_data.csv", sites=("client_0", "client_1", "server_val"))
    with pytest.raises(BadDataError, match="if they are splits") as error:
        convert("d")
    readings = (convert("d", layout=pattern) for pattern in offers(error.value))
    assert (2, 8) in [(data.metadata.clients, data.metadata.test) for data in readings]


def test_a_pattern_that_overlooks_the_splits_is_reported():
    write("{client}_{split}.csv")
    assert "add {split} to data.layout" in warnings_of(convert("d", layout="{client}.csv"))


def test_splits_without_a_separator_do_not_become_clients():
    truth = write("{client}{split}.csv")
    with pytest.raises(BadDataError, match="northtrain, northtest; if they are splits"):
        convert("d")
    assert roles(convert("d", layout="{client}{split}.csv")) == truth


def test_splits_can_have_any_names():
    truth = write("{client}/{split}.csv", splits=("fold1", "holdout", "fold2", "spare"))
    data = convert("d", layout="{client}/{split:train=fold1+fold2:val=spare:test=holdout}")
    assert roles(data).items() <= truth.items() and len(data.labels) == 36
    assert data.metadata._has_validation_files  # Runs that do not use them say so.


def test_a_pattern_selects_natural_clients_and_is_stored():
    write("{split}_client_{client}.csv", sites=("10", "2", "1"))
    with pytest.raises(fs.ConfigError, match=r"set data.layout='\{split\}_\{client\}.csv'"):
        config(**{"data.partition": "natural"})
    run = config(**parse_overrides(["data.layout={split}_client_{client}", "cpus_per_worker=1"]))
    assert (run.data.key, [*run.data.load().client_names]) == ("natural", [1, 2, 10])
    guessed = config(**{"data.clients": 2, "data.partition": "iid", "cpus_per_worker": 1})
    assert fs.run(guessed).summary["data_layout"] == "{split}*"


def test_folders_take_precedence_over_a_client_column_on_request():
    for site in SITES:
        Path("d", site).mkdir(parents=True)
        rows = (f"{n / 7},{site}{n // 2},{n % 2}\n" for n in range(20))
        Path("d", site, "train.csv").write_text("a,user_id,label\n" + "".join(rows))
    assert convert("d").metadata.layout == "*/{split}*" and convert("d").metadata.clients > 3
    for options in ({"client": "1"}, {"layout": "{client}/*"}):
        assert [*convert("d", **options).client_names] == [*SITES]


def test_patterns_for_label_tables_masks_arrays_and_leaf_files():
    truth = write("{client}-{split}/{n}.png", root="tables")
    for n, (client, testing, label) in truth.items():
        table = Path("tables", f"{client}-{SPLITS[testing]}", "labels.csv")
        text = table.read_text() if table.exists() else "file,label\n"
        table.write_text(f"{text}{n}.png,{label}\n")
    assert roles(convert("tables", layout="{client}-{split}/*")) == truth
    for client, split in itertools.product(SITES, SPLITS):
        for kind, array in (("x", np.random.rand(6, 2)), ("y", np.arange(6) % 2)):
            Path("arrays").mkdir(exist_ok=True)
            np.save(f"arrays/{client}_{split}_{kind}.npy", array)
        for kind in ("images", "masks"):
            Path(f"masks/{client}_{split}/{kind}").mkdir(parents=True)
            Path(f"masks/{client}_{split}/{kind}/a.png").write_bytes(encode(np.eye(4, dtype="u1")))
    for data in (
        convert("arrays", layout="{client}_{split}_*.npy"),
        convert("masks", layout="{client}_{split}/images/*", masks=True),
    ):
        assert [*data.client_names] == [*SITES] and data.metadata.train == data.metadata.test
    with pytest.raises(BadDataError, match="look like splits"):
        convert("masks", masks=True)
    Path("leaf").mkdir()
    for name, count in (("a", 2), ("b", 1)):
        data = {"x": [[0.5], [1.5]] * count, "y": [0, 1] * count}
        content = {"users": ["u"], "user_data": {"u": data}}
        Path(f"leaf/{name}.json").write_text(str(content).replace("'", '"'))
    assert convert("leaf", layout="{split:train=a:test=b}.json").metadata.test == 2


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data.layout": "{site}/*"}, "unknown or repeated field {site}"),
        ({"data.layout": "{client/*"}, "unbalanced"),
        ({"data.layout": "{split:training=a}/*"}, "malformed field"),
        (
            {"data.layout": "{split}/*.png"},
            "matches none .* fit data.layout='{client}/{split}.csv'",
        ),
        ({"data.layout": "{label}/*"}, "remove {label}"),
        ({"data.layout": "*/{split:test=train+test}.csv"}, "no training file"),
        ({"data.layout": "*/{split:train=a}.csv"}, "name 'a' .* not read: .*north/train.csv"),
        ({"data.layout": "*/{split:test=tst}.csv"}, "name 'tst' .* not read: .*north/test.csv"),
        ({"data.layout": "*/{split:train=Train+b}.csv"}, "name 'b' in data.layout; correct"),
        ({"data.layout": "{client}/*", "data.client": "a"}, "already names the clients"),
        ({"data.layout": "*", "data.name": "d/north/test.csv"}, "in a folder or archive"),
        ({"data.layout": "*", "data.name": "fashion"}, "in a folder or archive"),
    ],
)
def test_a_wrong_pattern_gets_one_line(keys, message):
    write("{client}/{split}.csv")
    with pytest.raises(fs.ConfigError, match=message):
        config(**keys)


def test_files_that_are_not_read_do_not_change_the_run_id():
    write("{client}.csv")
    before = config(**{"data.partition": "natural"})
    for name in ("README.md", "~$north.csv", "notes.docx"):
        Path("d", name).write_bytes(b"\0\1")
    after = config(**{"data.partition": "natural"})
    assert after.run_id == before.run_id
    assert "these files are ignored: notes.docx" in after.data.dataset_metadata.warnings[0]
    Path("d/north.csv").write_text(Path("d/north.csv").read_text().replace("5,", "6,"))
    assert config(**{"data.partition": "natural"}).run_id != before.run_id


@pytest.mark.slow
def test_baselines_whose_hash_covered_a_readme_stay_valid(without_ray, monkeypatch):
    write("{client}.csv")
    Path("d/README.md").write_text("Three hospitals.")
    keys = {"data.name": "d", "data.partition": "natural", "backbone.name": "linear", "rounds": 1}
    keys["local.lr"] = 0.1
    store = ["--store", "--tune", "0", "--seeds", "0"]
    Path("ours.py").write_text(
        f"import fedscale as fs\nOURS = fs.Benchmark('ours', {keys}, baselines=['fedavg'])\n"
    )
    with monkeypatch.context() as release:
        release.setattr(opening.Source, "hash_read", None)
        assert run_command(cli, ["benchmarks", "ours.py:OURS", *store]) == 0
    shutil.rmtree(loading.cached.root())
    command = "sweep fedprox --benchmark ours.py:OURS --baselines stored --seeds 0"
    assert run_command(cli, command.split()) == 0

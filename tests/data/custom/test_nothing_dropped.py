"""Every reader uses all of a user's data, or names what it leaves out."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from sklearn.datasets import load_iris

from fedscale.data.custom.labels import encode_labels
from tests.data.custom.helpers import convert, is_corrected, warnings_of

X, Y = np.random.default_rng(0).normal(size=(30, 3)), np.arange(30) % 2
TABLE = "a,label\n" + "".join(f"{x:.3f},{y}\n" for x, y in zip(X[:, 0], Y, strict=True))
ROWS = [{"a": x, "label": n % 2} for n, x in enumerate(X[:, 0].tolist())]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def leaf(rows=slice(None), **more):
    data = {"x": X[rows].tolist(), "y": Y[rows].tolist()}
    return json.dumps({"users": ["u"], "user_data": {"u": data, **more}})


def write(files):
    for number, (name, text) in enumerate(files.items()):
        path = Path("data", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if name.endswith(".png"):
            Image.new("L", (4, 4), 5 * number).save(path)
        else:
            path.write_text(text or f"text number {number}", "utf-8")
    return "data"


def classes(top="", ending="png", count=5):
    return {f"{top}{label}/{n}.{ending}": "" for label in "ab" for n in range(count)}


LISTED = "file,label,age\n" + "".join(f"{n}.png,{n % 2},{n}\n" for n in range(10))


@pytest.mark.slow_except("files0-*", "files5-*")
@pytest.mark.parametrize(
    ("files", "extra", "named"),
    [
        (classes(), {"clipart_train.txt": "a/0.png 0"}, "files are ignored: clipart_train.txt"),
        (classes("train/") | classes("test/"), classes("val/"), "10 in val/"),
        (classes("train/", "txt") | classes("test/", "txt"), classes("dev/", "txt"), "10 in dev/"),
        (classes("", "txt"), {"a/more.pdf": ""}, "a/more.pdf"),
        ({"train.csv": TABLE}, {"more.npz": ""}, "more.npz"),
        ({"train/a.json": leaf()}, {"spare/a.json": leaf()}, "spare/a.json"),
        ({"a.json": leaf()}, {"a.json": leaf(v={"x": [], "y": []})}, "v (not in users)"),
        ({"a.json": json.dumps({"data": ROWS, "info": {"year": 1}})},
         {"a.json": json.dumps({"data": ROWS, "more": {"a": [1]}})}, "keys are ignored: more"),
        ({"train.csv": TABLE}, {"test.csv": "a,b,label\n7,1,0\n8,2,1\n"}, "are ignored: b"),
        ({f"{n}.png": "" for n in range(10)} | {"labels.csv": LISTED.replace("age", "user")},
         {"labels.csv": LISTED}, "labels.csv are ignored: age"),
        (classes(), {"info.csv": "name,label\nfoo,a\nbar,b\n"}, "files are ignored: info.csv"),
    ],
)  # fmt: skip
def test_unread_parts_of_a_folder_are_named(files, extra, named):
    documents = dict.fromkeys(["README.md", "LICENSE", "Thumbs.db", "prepare.py"], "")
    assert "ignored" not in warnings_of(convert(write(files | documents)))
    Path("data").rename("clean")
    assert named in warnings_of(convert(str(Path(write(files | extra)).rename("more"))))


@pytest.mark.parametrize("name", ["my{}.json", "all_data_0_{}_9.json", "data/{}/a.json"])
def test_leaf_files_are_split_by_name(name):
    data = convert(
        write({name.format("train"): leaf(slice(20)), name.format("test"): leaf(slice(20, 30))})
    )
    assert data.testing.tolist() == [False] * 20 + [True] * 10
    assert is_corrected("data")


def test_arrays():
    arrays = {"x_train": X[:20], "y_train": Y[:20], "x_val": X[20:], "y_val": Y[20:]}
    np.savez("split.npz", **arrays, class_names=["a", "b"], version=2)
    data = convert("split.npz")
    assert (data.metadata.test, warnings_of(data), is_corrected("split.npz")) == (10, "", True)
    more = arrays | {"x_test": X[20:25], "y_test": Y[20:25], "table": X}
    for names in ("table", "x_val, y_val"):
        assert f"these arrays are ignored: {names}" in warnings_of(convert(more))
    assert "ignored" not in warnings_of(convert(load_iris()))


def test_later_frames_of_an_image():
    frame = Image.new("L", (4, 4))
    frame.save(Path(write(classes()), "a/stack.tif"), save_all=True, append_images=[frame])
    assert "1 images have several frames" in warnings_of(convert("data"))


@pytest.mark.parametrize(
    ("ids", "message"),
    [("ab", ""), ("AB", "no test client ID, such as A,"), ("aB", "lacks, such as B")],
)
def test_test_clients_that_match_no_training_client(ids, message):
    train, test = (X[:20], Y[:20], [*"aabb"] * 5), (X[20:], Y[20:], [*ids] * 5)
    warnings = warnings_of(convert((train, test)))
    assert message in warnings and bool(message) == ("client" in warnings)


@pytest.mark.parametrize("form", ["{}\xa0200,5", "{}\u202f200,5", "{} 200,5 €", "{}200,5\xa0%"])
def test_formatted_numbers_with_a_decimal_comma(form):
    lines = [f"{form.format(n + 1)};{'ab'[n % 2]}\n" for n in range(20)]
    data = convert(write({"a.csv": "income;label\n" + "".join(lines)}))
    assert data.items[:, 0].tolist() == [1200.5 + 1000 * n for n in range(20)]
    assert is_corrected("data")


def test_test_rows_of_a_table_that_is_passed_as_the_training_set():
    frame = pd.DataFrame(ROWS)
    marked = frame.assign(split=["train"] * 20 + ["test"] * 10)
    assert "10 rows marked as test are ignored" in warnings_of(convert((marked, frame[25:])))


def test_a_named_index():
    frame = pd.DataFrame(ROWS).assign(age=np.arange(30) ** 2)
    assert "index columns are ignored: age" in warnings_of(convert(frame.set_index("age")))
    assert "ignored" not in warnings_of(convert(frame.sample(frac=1, random_state=0)))


def test_labels_of_minus_and_plus_one_keep_both_class_names():
    labels = encode_labels(2 * Y - 1, None, known=["ham", "spam"])
    assert labels.names == ("ham", "spam") and labels.numbers.tolist() == Y.tolist()

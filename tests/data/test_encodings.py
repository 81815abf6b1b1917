"""Every reader accepts UTF-8, and refuses other text with one line that names the file."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fedscale as fs
from fedscale.config.recorded import from_json
from fedscale.data import utf8
from fedscale.data.custom import loading
from fedscale.data.custom.table import BadDataError
from fedscale.identity.files import file_sha256

pytestmark = pytest.mark.usefixtures("cache")

ENCODINGS = ["cp1252", "utf-16", "utf-16-le", "utf-16-be"]
CLASSES = ["café", "thé"] * 10
TABLE = "size,label\n" + "".join(f"{n % 7},{label}\n" for n, label in enumerate(CLASSES))
ROWS = [json.dumps({"durée": n % 7, "label": n % 2}, ensure_ascii=False) for n in range(20)]
LEAF = {"users": ["Zoé"], "user_data": {"Zoé": {"x": [[n] for n in range(20)], "y": [0, 1] * 10}}}
IMAGE_LABELS = "file,label\n" + "".join(f"{n}.png,{label}\n" for n, label in enumerate(CLASSES))
DATASETS = {
    "t.csv": TABLE,
    "t.txt": "\n\n".join(f"The café is {'very ' * n}near." for n in range(20)),
    "t.json": f"[{','.join(ROWS)}]",
    "t.jsonl": "\n".join(ROWS),
    "leaf.json": json.dumps(LEAF, ensure_ascii=False),
    "tables/test.csv": TABLE,
    "texts/good/0.txt": "A very good café",
    "images/labels.csv": IMAGE_LABELS,
}
SETTINGS = {
    "devices": ("fedavg", "csv", "speed,bandwidth,modèle\n" + "1,2,a\n" * 4),
    "graph": ("sgp", "edge_list", "# réseau\n0,1\n1,2\n2,3\n3,0\n"),
}


def write_dataset(file, encoding):
    """Write a dataset in which only `file` has this encoding, and return its name."""
    name = file.partition("/")[0]
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    if name == "tables":
        Path("tables/train.csv").write_text(TABLE, "utf-8")
    if name == "texts":
        for n in range(20):
            folder = Path("texts", ("good", "bad")[n % 2])
            folder.mkdir(exist_ok=True)
            (folder / f"{n}.txt").write_text(f"some more words {n}")
    if name == "images":  # Without the table, these folders would be the classes.
        for n in range(20):
            folder = Path("images", f"part{n // 10}")
            folder.mkdir(exist_ok=True)
            Image.fromarray(np.full((4, 4), 9 * n, np.uint8)).save(folder / f"{n}.png")
    Path(file).write_text(DATASETS[file], encoding)
    return name


@pytest.mark.parametrize("file", DATASETS)
def test_a_dataset_is_refused_until_it_is_saved_as_utf8(file):
    for encoding in ENCODINGS:
        name = write_dataset(file, encoding)
        with pytest.raises(BadDataError, match=f"{file} is not UTF-8 text .*; save it as UTF-8"):
            loading.inspect_dataset(name)
        loading._checked.clear()
    plain = loading.inspect_dataset(write_dataset(file, "utf-8"))
    loading._checked.clear()
    marked = loading.inspect_dataset(write_dataset(file, "utf-8-sig"))
    assert (marked.classes, marked.train, marked.test) == (plain.classes, plain.train, plain.test)


def configure(slot, encoding):
    method, name, text = SETTINGS[slot]
    Path("file.csv").write_text(text, encoding)
    keys = {f"{slot}.name": name, f"{slot}.file": "file.csv", "data.clients": 4}
    return fs.preset(method, **keys)


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("slot", SETTINGS)
def test_a_file_of_settings_is_refused(slot, encoding):
    with pytest.raises(fs.ConfigError, match=rf"{slot}.file=\S+file.csv: the file is not UTF-8"):
        configure(slot, encoding)


@pytest.mark.parametrize("slot", SETTINGS)
def test_a_stored_configuration_opens_although_its_file_is_not_utf8(slot):
    stored = json.loads(configure(slot, "utf-8").json_text())
    Path("file.csv").write_text(SETTINGS[slot][2], "cp1252")
    stored[slot]["sha256"] = file_sha256("file.csv")
    assert getattr(from_json(json.dumps(stored)), slot).sha256 == stored[slot]["sha256"]


@pytest.mark.parametrize("text", ["a,b\n1,2\n", "Привет всем участникам\n"])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_that_is_valid_utf8_is_refused(text, encoding):
    Path("t.txt").write_text(text, encoding)
    with pytest.raises(utf8.NotUtf8Error, match="NUL characters"):
        utf8.read_text("t.txt")


def test_a_stray_nul_is_dropped():
    Path("t.csv").write_text("si\0ze,label\n", "utf-8")
    assert utf8.read_text("t.csv") == "size,label\n"


def test_the_error_names_the_first_line_that_is_not_utf8():
    Path("t.csv").write_bytes(b"\xef\xbb\xbfa\nb\n\xe9\n")
    with pytest.raises(utf8.NotUtf8Error, match="see line 3"):
        utf8.read_text("t.csv")

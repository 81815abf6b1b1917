"""Miniatures of the built-in federated datasets, in the layout of the real files."""

import csv
import json
import string
from io import BytesIO

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

from fedscale.data.builtin.layouts import SOURCES

DOMAINS = {
    "pacs": ["art_painting", "cartoon", "photo", "sketch"],
    "office_home": ["Art", "Clipart", "Product", "Real World"],
}
OFFICE_HOME = """Alarm_Clock Backpack Batteries Bed Bike Bottle Bucket Calculator Calendar Candles
Chair Clipboards Computer Couch Curtains Desk_Lamp Drill Eraser Exit_Sign Fan File_Cabinet Flipflops
Flowers Folder Fork Glasses Hammer Helmet Kettle Keyboard Knives Lamp_Shade Laptop Marker Monitor
Mop Mouse Mug Notebook Oven Pan Paper_Clip Pen Pencil Postit_Notes Printer Push_Pin Radio
Refrigerator Ruler Scissors Screwdriver Shelf Sink Sneakers Soda Speaker Spoon TV Table Telephone
ToothBrush Toys Trash_Can Webcam"""
CLASSES = {
    "femnist": [*string.digits, *string.ascii_uppercase, *string.ascii_lowercase],
    "pacs": ["dog", "elephant", "giraffe", "guitar", "horse", "house", "person"],
    "office_home": OFFICE_HOME.split(),
    "fed_isic2019": [*"01234567"],
    "tiny_imagenet": [f"n{1443537 + n:08}" for n in range(200)],  # in the form of WordNet IDs
}


def write(root, name, clients=12):
    """Write a miniature into the data folder `root`; `clients` counts writers and roles."""
    folder = root / name.removesuffix("_pooled")
    folder.mkdir(parents=True, exist_ok=True)
    source, rng = SOURCES[folder.name], np.random.default_rng(0)
    paths = [folder / file.replace("*", "00000-of-00001") for file in source.forms[0]]
    for path in paths:
        if folder.name == "heart":
            _hospital(path, rng)
        elif name == "leaf_shakespeare":
            _roles(path, clients, rng)
        else:
            _images(path, name, source.classes, clients, rng)
    return folder


def encode(pixels, format="PNG"):
    """Return the bytes of an image file."""
    Image.fromarray(pixels).save(file := BytesIO(), format)
    return file.getvalue()


def _images(path, name, classes, clients, rng):
    count = {"femnist": max(25 * clients, 5 * classes), "tiny_imagenet": 2 * classes}
    count = count.get(name, max(48, 4 * classes))
    labels, rows = np.arange(count) % classes, np.arange(count)
    label, shape, format = "label", (16, 16, 3), "JPEG"
    if name == "femnist":
        label, shape, format = "character", (28, 28), "PNG"
        more = {"writer_id": [f"f{n:04}_14" for n in rows * clients // count], "hsf_id": rows % 8}
    elif name == "tiny_imagenet":
        shape, more = (64, 64, 3), {}
    elif name == "pacs":
        shape, more = (227, 227, 3), {"domain": np.array(DOMAINS[name])[rows * 4 // count]}
    elif name == "office_home":
        more = {"domain": np.array(DOMAINS[name])[rows * 4 // count]}
    else:
        more = {"center": rows * 6 // count}
    pixels = (rng.integers(0, 50, shape, np.uint8) + 200 * int(n) // classes for n in labels)
    images = [{"bytes": encode(each, format), "path": None} for each in pixels]
    kind = pa.struct([("bytes", pa.binary()), ("path", pa.string())])
    table = pa.table({"image": pa.array(images, kind), **more, label: labels})
    features = {label: {"names": CLASSES[name], "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(table.replace_schema_metadata(metadata), path)


def _roles(path, clients, rng):
    with path.open("w", newline="") as file:
        rows = csv.writer(file)
        rows.writerow(["character_id", "x", "y"])
        for role in range(clients):
            text = " ".join(rng.choice(["To", "be,", "or", "not", '"to"', "be."], 100))
            rows.writerows(
                (f"HAMLET_ROLE{role}", text[n : n + 80], text[n + 80])
                for n in range(len(text) - 80)
            )


def _hospital(path, rng):
    table = rng.integers(0, 5, (30, 14)).astype(str)
    table[:, 13], table[:, 11], table[0, 3] = np.arange(30) % 3, "?", "?"
    np.savetxt(path, table, "%s", ",")

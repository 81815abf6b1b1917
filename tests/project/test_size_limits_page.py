"""The manual's table of size limits agrees with the code."""

import csv
import re
import sys
from pathlib import Path

from PIL import Image

from fedscale.config import run
from fedscale.data import size_limits, utf8
from fedscale.data.component import Data
from fedscale.data.custom.tables import frame, nesting
from fedscale.data.custom.text import text_limits
from fedscale.local.base import Local
from fedscale.models.language import chat
from fedscale.regimes.graphs.base import MAX_EDGES
from fedscale.regimes.ssdfl.cycles import MAX_CLUSTERED_CLIENTS
from fedscale.sweep.planning import request

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
MB = 10**6


def upper_bound(component, setting):
    constraints = component.model_fields[setting].metadata
    return next(each.le for each in constraints if hasattr(each, "le"))


def test_the_table_has_the_limits_of_the_code():
    pixels = 2 * Image.MAX_IMAGE_PIXELS
    assert upper_bound(run.RunConfig, "rounds") == run.MAX_STEPS
    expected = {
        "Columns of a table": [size_limits.MAX_COLUMNS],
        "Characters in a column's name": [size_limits.MAX_NAME_LENGTH],
        "Text in a cell or an example": [text_limits.MAX_EXAMPLE_BYTES / MB],
        "A row of a CSV file": [size_limits.MAX_ROW_BYTES / MB],
        "A CSV, JSON or text file, after decompression": [1, utf8.MEMORY_PER_BYTE],
        "Nesting of JSON": [nesting.MAX_DEPTH],
        "Digits of an integer in JSON": [sys.int_info.default_max_str_digits],
        "Growth by padding": [size_limits.MAX_PADDING_FACTOR, size_limits.FREELY_PADDED_CELLS],
        "Messages in a conversation": [chat._MAX_MESSAGES],
        "Categories of a column": [frame.MAX_CATEGORIES, frame._MAX_KEPT_CATEGORIES],
        "Pixels of an image or a mask": [pixels, round(pixels / 10**6)],
        "A file of edges or devices": [size_limits.MAX_SETTINGS_FILE_BYTES / MB],
        "Characters in a cell of such a file": [csv.field_size_limit()],
        "Edges of a built-in graph": [MAX_EDGES],
        "Clients": [upper_bound(Data, "clients")],
        "Clients of SSD-FL and TT-HF": [MAX_CLUSTERED_CLIENTS],
        "Folds": [upper_bound(Data, "folds")],
        "Rounds, and steps of a protocol with several per round": [run.MAX_STEPS],
        "Local epochs": [upper_bound(Local, "epochs")],
        "Local steps": [upper_bound(Local, "steps")],
        "Batch size": [upper_bound(Local, "batch_size")],
        "Side of `data.image_size`": [upper_bound(Data, "image_size")],
        "Workers": [upper_bound(run.RunConfig, "workers")],
        "Seeds": [request.MAX_SEEDS],
        "Runs of a grid, and trials of a search": [request.MAX_RUNS],
        "Runs of a search": [request.MAX_SEARCH_RUNS],
    }
    section = PAGE.read_text().split("## Size limits")[1].split("\n## ")[0]
    _, *rows = re.findall(r"^\| (.+?) \| (.+?) \|", section, re.M)
    stated = {
        quantity: [int(number) for number in re.findall(r"\d+", limit.replace(",", ""))]
        for quantity, limit in rows
    }
    assert stated == expected

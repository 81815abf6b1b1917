"""Every field of an input format is classified as public or as a statistic of the samples."""

import dataclasses
import inspect
import re
from pathlib import Path

import fedscale as fs
from fedscale.data.custom.preprocessing import Preprocessor
from fedscale.data.custom.tables.frame import ColumnEncoder
from fedscale.data.custom.tables.parsing import FileFormat
from fedscale.data.format_statistics import CLASSIFIED_FIELDS
from fedscale.engine.problems import describe_dataset

KEY = r'"(\w+)": '
ASSIGNED_KEY = r'\["(\w+)"\] = '


def described_fields():
    source = inspect.getsource(describe_dataset)
    return {*re.findall(KEY, source), *re.findall(ASSIGNED_KEY, source)}


def preprocessing_fields():
    """Return the keys that `Preprocessor` documents, and those that the readers' code writes."""
    listed = " ".join(re.findall(r"- (`.*?`):", Preprocessor.__doc__))
    found = {*re.findall(r"`(\w+)`", listed)}
    for path in Path(fs.__file__).parent.glob("data/custom/**/*.py"):
        source = path.read_text()
        found.update(re.findall("preprocessing" + ASSIGNED_KEY, source))
        for literal in re.findall(r"(?:preprocessing|settings) ?= ?\{(.*?)\}", source, re.DOTALL):
            found.update(re.findall(KEY, literal))
    return found


def test_every_field_is_classified():
    sections = {
        "": described_fields(),
        "preprocessing.": preprocessing_fields(),
        "preprocessing.columns.": {field.name for field in dataclasses.fields(ColumnEncoder)},
        "preprocessing.file.": {field.name for field in dataclasses.fields(FileFormat)},
    }
    fields = {prefix + name for prefix, names in sections.items() for name in names}
    assert fields >= {"kinds", "kept_range", "preprocessing.offsets", "preprocessing.stacked"}
    assert not fields - CLASSIFIED_FIELDS, "Classify it in fedscale/data/format_statistics.py."

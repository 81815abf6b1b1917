"""LEAF's JSON: samples and labels of each user."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.data.custom.listing import File, halves
from fedscale.data.custom.table import BadData, Table, few
from fedscale.data.custom.values import padded

PICTURE = 28 * 28
"""Numbers of a FEMNIST sample; LEAF writes its pictures as fractions 0 … 1, row by row."""


def read(files: Sequence[File]) -> tuple[Table, Table | None]:
    """Read all files, or train/*.json and test/*.json.

    Raises:
        BadData: one is none of LEAF's, or not whole.
    """
    train, test = halves(files)
    return _users(train), None if test is None else _users(test)


def _users(files: Sequence[File]) -> Table:
    samples, labels, clients = [], [], []
    for file in files:
        try:
            with open(file.path, encoding="utf-8") as stream:
                content = json.load(stream)
        except ValueError:
            raise BadData(f"{os.path.basename(file.path)} is no whole JSON") from None
        if not isinstance(content, Mapping) or not {"users", "user_data"} <= content.keys():
            raise BadData(f"{os.path.basename(file.path)} is not LEAF's: it lacks users, user_data")
        for user in content["users"]:
            own = content["user_data"].get(user)
            if not isinstance(own, Mapping) or not {"x", "y"} <= own.keys():
                raise BadData(f"{os.path.basename(file.path)}: user {user} has no x and y")
            if len(own["x"]) != len(own["y"]):
                raise BadData(f"user {user} has {len(own['x'])} samples but {len(own['y'])} labels")
            if own["x"]:
                samples += _sequences(own["x"], user)
                labels.append(np.asarray(own["y"]))
                clients += [user] * len(own["y"])
    if not samples:
        raise BadData("has no samples")
    shapes, note = {each.shape[1:] for each in samples}, ""
    if len(shapes) == 1:
        items = np.concatenate(samples)
    elif all(each.dtype.kind in "iu" and each.ndim == 2 for each in samples):
        items, note = padded([row for each in samples for row in each])
    else:
        raise BadData(f"users' samples differ in size: {few([str(s) for s in sorted(shapes)])}")
    if items.dtype.kind == "f":
        items = items.astype(np.float32, copy=False)
    if items.shape[1:] == (PICTURE,) and items.min() >= 0:
        most = items.max()
        if most <= 1 or (items.dtype.kind in "iu" and most <= 255):
            items = np.rint(items * 255 if most <= 1 else items).astype(np.uint8)
            items = items.reshape(-1, 28, 28)
    return Table(items, np.concatenate(labels), np.array(clients), note, tokens=bool(note))


def _sequences(samples: Any, user: str) -> list[np.ndarray]:
    """Return a user's samples as an array, or as one each where their lengths differ."""
    try:
        rows = [np.asarray(samples)]
    except ValueError:
        rows = [np.asarray([each]) for each in samples if isinstance(each, list)]
    kinds = {each.dtype.kind for each in rows}
    if not rows or not kinds <= {"i", "u", "f"} or rows[0].ndim < 2 or len(rows) not in (
        1, len(samples),
    ):  # fmt: skip
        raise BadData(f"user {user}: samples are no lists of numbers; make arrays of them (.npz)")
    return [each.astype(np.float32) if each.dtype.kind == "f" else each for each in rows]

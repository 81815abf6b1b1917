"""Arrays by name, of a .npz file or a mapping in Python."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from fedscale.data.custom.table import CLIENTS, LABELS, SAMPLES, TOKENS, BadData, Table, few, key_of

ARRAYS = {"samples": SAMPLES, "labels": LABELS, "clients": CLIENTS}
"""What arrays are called: x and y, or x_train, train_x, x_test, test_x."""


def tables(
    by_name: Mapping[str, Any], label: str = "", read: Callable[[Any], np.ndarray] = np.asarray
) -> tuple[Table, Table | None]:
    """Return training and test table.

    Args:
        by_name: name → array.
        label: name of that of labels, if it was given.
        read: makes arrays of what is named.

    Raises:
        BadData: samples or labels are missing; says which names are allowed.
    """
    arrays = {key_of(name): array for name, array in by_name.items()}
    known = {**ARRAYS, "labels": (key_of(label),)} if label else ARRAYS

    def named(what: str, half: str) -> tuple[str, Any]:
        forms = ("{}_train", "train_{}", "{}") if half == "train" else ("{}_test", "test_{}")
        names = (form.format(name) for form in forms for name in known[what])
        return next(((name, arrays[name]) for name in names if name in arrays), ("", None))

    halves: list[Table | None] = []
    for half in ("train", "test"):
        (called, samples), (of_labels, labels) = named("samples", half), named("labels", half)
        if samples is None and labels is None and half == "test":
            halves.append(None)
            continue
        for what, array in (("samples", samples), ("labels", labels)):
            if array is None:
                raise BadData(
                    f"has no {half} {what}, only {few([*arrays], 12) or 'nothing'}; allowed names: "
                    f"{', '.join(known[what])} (with _test: for testing)"
                )
        tokens = any(name in called for name in TOKENS)
        clients = named("clients", half)[1]
        owners = None if clients is None else read(clients)
        halves.append(Table(read(samples), read(labels), owners, label=of_labels, tokens=tokens))
    assert halves[0] is not None
    return halves[0], halves[1]

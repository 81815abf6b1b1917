"""Make a paper's labels name the datasets and models that really ran."""

from __future__ import annotations

import re
from collections.abc import Callable

from fedscale.papers.declaration import Item
from fedscale.papers.report.experiments import Experiments

_BUNDLED_DATA = {"offline": "bundled images", "fashion": "bundled Fashion-MNIST"}


def corrector(experiments: Experiments, item: Item) -> Callable[[str], str]:
    """Return a function that corrects a label, a caption or a claim of an item.

    The paper's name stays, as in "CIFAR-10 in place of CIFAR-100", because `--rows` and `--columns`
    take it and because two columns may share a substitute.
    """
    substitutes = _substitutes(experiments, item)
    if not substitutes:
        return lambda text: text
    names = re.compile(rf"\b({'|'.join(map(re.escape, substitutes))})\b")

    def with_substitute(match: re.Match[str]) -> str:
        return f"{substitutes[match[0]]} in place of {match[0]}"

    return lambda text: names.sub(with_substitute, text)


def _substitutes(experiments: Experiments, item: Item) -> dict[str, str]:
    """Return what ran in place of each dataset and model, by the paper's name for it."""
    paper = experiments.paper
    substitutes = {}
    for position in item.positions:
        declared = paper.cell_settings(item, position)
        actual = experiments.cell(item, position).config.flat()
        for key, titles in (("data.name", paper.datasets), ("backbone.name", paper.models)):
            original = str(declared[key])
            name = str(actual[key])
            if name != original and original in titles:
                short_name = _BUNDLED_DATA.get(name) or name.rstrip("/").rpartition("/")[2]
                substitutes[titles[original]] = titles.get(name, short_name)
    return substitutes

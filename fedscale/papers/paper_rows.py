"""Turn the methods that a user adds to a paper's table into the settings of their rows."""

from __future__ import annotations

from collections.abc import Sequence

from fedscale.algorithms.runtime.declarations import protocol
from fedscale.config import ConfigError, preset
from fedscale.config.methods import METHODS
from fedscale.papers.declaration import Paper, Settings


def added_rows(paper: Paper, methods: Sequence[str]) -> dict[str, Settings]:
    """Return a row for each built-in method or FILE.py:Class."""
    rows: dict[str, Settings] = {}
    family = METHODS[paper.host].family
    for method in dict.fromkeys(methods):
        config = preset(method, "paper")
        if config.method in rows:
            raise ConfigError(f"{method}: two methods are called {config.method}; rename one")
        if config.algorithm:
            # The class's preset belongs to the method, as when it mixes after every mini-batch.
            kind = type(config.algorithm)
            own_settings = getattr(kind, "preset", {}) if protocol(kind) else {}
            rows[config.method] = {"method": paper.host, "algorithm.name": method, **own_settings}
        elif METHODS[method].family == family:
            rows[method] = {"method": method}
        else:
            related = [name for name, other in METHODS.items() if other.family == family]
            raise ConfigError(
                f"{method}: this method has another protocol or model than {paper.title}; add an "
                f"fs.Algorithm as FILE.py:Class, or one of {', '.join(related)}"
            )
    return rows

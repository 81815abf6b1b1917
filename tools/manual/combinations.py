"""Rewrite the table of which features combine: `python -m tools.manual.combinations`."""

from __future__ import annotations

import re
from typing import Any

import fedscale as fs
from tools.manual.checkout import ROOT
from tools.manual.markdown import markdown_table

PAGE = ROOT / "docs/reference/limits.md"
BLOCK = re.compile(r"(?<=<!-- combinations -->\n).*?(?=<!-- end -->)", re.S)

METHODS = {
    "Server": "fedavg",
    "Gossip": "dpsgd",
    "Clusters": "sdfl",
    "Push-sum": "sgp",
    "FedBuff": "fedbuff",
    "FedAsync": "fedasync",
    "AD-PSGD": "adpsgd",
}
CLIENT_LEVEL: dict[str, Any] = {"privacy.name": "gaussian", "privacy.epsilon": 2}
SAMPLE_LEVEL: dict[str, Any] = {"privacy.name": "dp_sgd", "privacy.epsilon": 2}
PRIVATE_FEDAVG = {"Private server": CLIENT_LEVEL, "Server with DP-SGD": SAMPLE_LEVEL}
FEATURES: dict[str, dict[str, Any]] = {
    "[Client-level privacy](privacy.md#client-level-privacy)": CLIENT_LEVEL,
    "[DP-SGD](privacy.md#sample-level-privacy)": SAMPLE_LEVEL,
    "[Compression](compression.md)": {"compression.name": "topk"},
    "[Attacks](byzantine.md)": {"attack.name": "sign_flip"},
    "[Robust aggregation](byzantine.md#robust-rules)": {"merge.name": "median"},
    "[Server optimizer](aggregation.md#server-optimizers)": {"server.name": "adam"},
    "[Simulated time](time.md)": {"devices.name": "lognormal"},
    "[Early stopping](phases.md)": {"early_stopping.patience": 5},
    "[Weight averaging](weight-averaging.md)": {"weight_averaging.name": "ema"},
    "[Local test sets](personalization.md)": {"data.local_test": 0.25},
    "[Cross-validation](cross-validation.md)": {"data.folds": 5, "data.fold": 0},
    "[A custom loss](algorithms.md), as in FedLC": {"algorithm.name": "fedlc"},
    "SCAFFOLD's control variates": {"local.name": "scaffold", "optimizer.name": "sgd"},
}


def is_accepted(method: str, settings: dict[str, Any]) -> bool:
    """Return whether fedscale accepts a method with these settings."""
    try:
        fs.preset(method, **settings)
    except fs.ConfigError:
        return False
    return True


def render_page() -> str:
    """Return the page with a current table."""
    header = ["Feature", *METHODS, *PRIVATE_FEDAVG]
    rows = []
    for feature, settings in FEATURES.items():
        accepted = [is_accepted(method, settings) for method in METHODS.values()]
        for privacy in PRIVATE_FEDAVG.values():
            # A run has only one privacy mechanism.
            has_other_privacy = "privacy.name" in settings and settings != privacy
            accepted.append(not has_other_privacy and is_accepted("fedavg", settings | privacy))
        rows.append([feature, *("yes" if cell else "no" for cell in accepted)])
    table = markdown_table(header, rows)
    return BLOCK.sub(f"\n{table}\n\n", PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")

"""SSD-FL's experiments: section VI and appendix G. Figure 1 is an illustration.

This file declares them for `fedscale reproduce`. It defines the rows and columns that recur, then a
function for each kind of table or figure, then all tables and figures (`ITEMS`), and finally the
settings that they share (`PAPER`).

SSD-FL trains in cycles, which the setting `rounds` counts. A cycle has τa steps of training and
gossip within clusters, and τr steps of gossip over the whole graph.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace

from fedscale.papers.declaration import (
    NEVER,
    Claim,
    Heading,
    Item,
    Paper,
    Scale,
    Settings,
    cross,
    levels,
    named,
    versus,
)

OURS = "SSD-FL"
# Rows and columns are dicts from a printed label to run settings. `named` builds one from the
# values of a single setting, here {"sDFL": {"method": "sdfl"}, "pDFL": {"method": "pdfl"}, …}.
METHODS = named(
    "method", {"sdfl": "sDFL", "pdfl": "pDFL", "stc": "STC", "cstc": "cSTC", "ssdfl": OURS}
)
DATASET_NAMES = {"fmnist": "FMNIST", "cifar10": "CIFAR10"}
DATASETS = named("data.name", DATASET_NAMES)
CIFAR = DATASETS["CIFAR10"]  # The default dataset, in `PAPER`, is FMNIST.
SKEWS: dict[str, Settings] = {
    "mild": {"data.labels_per_client": 3},
    "extreme": {"data.labels_per_client": 1},
}
OPTIMIZERS = named("optimizer.name", {"sgd": "SGD", "mixed": "heterogeneous"})
SGD = OPTIMIZERS["SGD"]  # The default, in `PAPER`, is heterogeneous optimizers.
TEN_DEVICES: Settings = {"data.clients": 10, "eval_every": 1}
"""Runs with ten devices are evaluated after every cycle, as the curves and the tables require."""
# `levels` is like `named` for numbers, here {"τa = 1": {"regime.tau_a": 1}, "τa = 3": …}.
TAU_A = levels("regime.tau_a", (1, 3, 5), "τa = {}")
TAU_R = levels("regime.tau_r", (3, 5), "τr = {}")
SIZES = {"10": TEN_DEVICES} | levels("data.clients", (20, 30, 40, 50))
GRAPHS = named(
    "graph.name",
    {
        "erdos_renyi": "RNG",
        "barabasi_albert": "PrefA",
        "random_geometric": "RGeo",
        "watts_strogatz": "small world",
        "complete": "complete",
    },
)
# `cross` makes one column for each combination, with the settings of all its parts. The column's
# key, called its heading, is a tuple of labels such as ("FMNIST", "mild", "0.1").
LINKS = cross(DATASETS, SKEWS, levels("graph.probability", (0.1, 0.2, 0.3, 0.4, 0.5)))
THRESHOLDS = {"mild": (65, 72), "extreme": (40, 45)}
"""The target accuracies in percent, by label skew. The tables count the cycles to reach each."""
CYCLES = 20
HARDEST = ("τr = 3", "extreme", "45 %")
SCORE_CHOICE = "We use 10 devices, do not normalize the bound, and omit infinite values."


def _cycles(name: str, subject: str, groups: Mapping[str, Settings], settings: Settings) -> Item:
    """Return one of the tables I to VI, without published values.

    Each of the `groups` of columns is divided by label skew and then by target accuracy, which
    gives headings such as ("τr = 3", "mild", "65 %"). `settings` apply to the whole table.
    """
    columns: dict[Heading, Settings] = {}
    for label, group in groups.items():
        for skew, thresholds in THRESHOLDS.items():
            targets = levels("threshold", thresholds, "{} %")
            columns |= cross({label: group}, {skew: SKEWS[skew]}, targets)
    return Item(
        name,
        f"Cycles to reach an accuracy on {subject}",
        rows=METHODS,
        columns=columns,
        # "measure" selects what a cell shows: here the cycles until its "threshold" is reached.
        settings={**TEN_DEVICES, "regime.tau_a": 1, "measure": "cycles", **settings},
        choice="The thresholds are those that the text names. We interpolate between cycles.",
    )


def _periods(name: str, subject: str, settings: Settings, *panels: Mapping[str, Settings]) -> Item:
    """Return a figure of learning curves for each intra-cluster period τa.

    Here and in the next two functions, `panels` is empty, or is `DATASETS` for a figure that
    repeats its panels for each dataset.
    """
    columns = cross(*panels, SKEWS, TAU_A)
    caption = f"Intra-cluster period, {subject}"
    return Item(
        name,
        caption,
        rows=METHODS,
        columns=columns,
        settings={**TEN_DEVICES, **settings},
        kind="curves",
    )


def _sizes(name: str, subject: str, settings: Settings, *panels: Mapping[str, Settings]) -> Item:
    """Return a figure of the accuracy against the number of devices."""
    columns = cross(*panels, SKEWS, SIZES)
    return Item(
        name,
        f"Network size, {subject}",
        rows=METHODS,
        columns=columns,
        settings=settings,
        kind="lines",
        x_label="devices",
    )


def _graphs(name: str, subject: str, settings: Settings, *panels: Mapping[str, Settings]) -> Item:
    """Return a figure of the accuracy on each kind of graph."""
    columns = cross(*panels, SKEWS, GRAPHS)
    return Item(
        name,
        f"Network architecture, {subject}",
        rows=METHODS,
        columns=columns,
        settings=settings,
        kind="bars",
    )


def _links(name: str, subject: str, settings: Settings) -> Item:
    """Return a figure of the accuracy against the probability of a link."""
    caption = f"Link probability, {subject}"
    return Item(
        name,
        caption,
        rows=METHODS,
        columns=LINKS,
        settings=settings,
        kind="lines",
        x_label="link probability",
    )


def _scores(name: str, subject: str, settings: Settings) -> Item:
    """Return a figure of the bound from which SSD-FL chooses its number of clusters."""
    return Item(
        name,
        f"Bound (28) for each number of clusters, {subject}",
        rows=TAU_A,
        columns=cross(SKEWS, DATASETS),
        # The bound is computed before training, so the runs need no cycles. A cell's value,
        # "best_clusters", is the feasible number of clusters with the lowest bound.
        settings={**TEN_DEVICES, "rounds": 0, "measure": "best_clusters", **settings},
        kind="curves",
        choice=SCORE_CHOICE,
    )


def _beats(id: str, others: Iterable[str], *heading: str, lead: float | None = None) -> Claim:
    """Return the claim that SSD-FL beats the methods `others` in the column with this `heading`.

    `id` names the claim, as in "S1". `lead` is the margin that the paper reports, for a claim whose
    margin does not follow from the published values of its cells.
    """
    rivals = "every baseline" if others == METHODS else ", ".join(others)
    text = f"SSD-FL beats {rivals} ({', '.join(heading)})"
    # `versus` pairs the cell of one row with those of the other rows, in each given column. By
    # default, a `Claim` says that the first cell of each pair is better.
    named_rivals = [] if others == METHODS else [*others]
    return Claim(id, text, versus(OURS, others, heading), lead=lead, named_rivals=named_rivals)


def _leads_throughout(id: str, other: str, dataset: str, lead: float | None = None) -> Claim:
    """Return appendix G-A's claim of a similar lead over `other` at every link probability."""
    headings = [heading for heading in LINKS if heading[0] == dataset]
    text = f"SSD-FL beats {other} at every link probability ({dataset})"
    return Claim(id, text, versus(OURS, [other], *headings), lead=lead, lead_applies_to_all=True)


def _ties_on_complete_graph(id: str, skew: str) -> Claim:
    heading = (skew, "complete")
    text = f"SSD-FL and sDFL are nearly identical ({', '.join(heading)})"
    return Claim(id, text, versus(OURS, ["sDFL"], heading), between=None)


def _one_cluster(id: str) -> Claim:
    cells = [(OURS, skew, "complete") for skew in SKEWS]
    text = "SSD-FL forms one cluster on a complete graph"
    return Claim(id, text, cells=cells, between=(-math.inf, 1), measure="best_clusters")


def _leads_in_all(id: str, subject: str, headings: Iterable[Heading]) -> Claim:
    return Claim(id, f"SSD-FL beats every baseline {subject}", versus(OURS, METHODS, *headings))


def _leads_at_every_size(id: str, *dataset: str) -> Claim:
    headings = [(*dataset, *heading) for heading in cross(SKEWS, SIZES)]
    # Section VI-D itself reports a tie with cSTC in this column.
    headings.remove((*dataset, "mild", "10"))
    return _leads_in_all(id, " with ".join(["at every size", *dataset]), headings)


def _leads_on_sparse_graphs(id: str, *dataset: str) -> Claim:
    headings = [(*dataset, *labels) for labels in cross(SKEWS, GRAPHS) if "complete" not in labels]
    return _leads_in_all(id, " with ".join(["on every sparse graph", *dataset]), headings)


def _is_fastest(id: str, group: str) -> list[Claim]:
    """Return appendix G-B's claim that table I's takeaways remain, at the lower thresholds."""
    return [
        _beats(f"{id}a", METHODS, group, "mild", "65 %"),
        _beats(f"{id}b", METHODS, group, "extreme", "40 %"),
    ]


def _lead_grows(id: str, *labels: str) -> Claim:
    return Claim(
        id,
        f"The lead over the best baseline grows from τa = 1 to 5 ({', '.join(labels)})",
        versus(OURS, METHODS, (*labels, "τa = 5")),
        exceeds=versus(OURS, METHODS, (*labels, "τa = 1")),
    )


def _fewer_clusters(id: str) -> Claim:
    text = "The best number of clusters falls from τa = 1 to 5 (mild, FMNIST)"
    pairs = versus("τa = 5", ["τa = 1"], ("mild", "FMNIST"))
    return Claim(id, text, pairs, needs_paper_scale=True)


# `replace` adds the paper's values and claims to a table or figure. A key of `published` identifies
# a cell by the label of its row, followed by the heading of its column.
ITEMS = (
    replace(
        _cycles("table1", "FMNIST", groups=TAU_R, settings={}),
        published={  # section VI-C
            (OURS, "τr = 3", "mild", "65 %"): 6.56,
            ("pDFL", "τr = 3", "mild", "65 %"): 7.51,
            (OURS, "τr = 3", "mild", "72 %"): 11.75,
            ("pDFL", "τr = 3", "mild", "72 %"): 13.80,
            (OURS, "τr = 3", "extreme", "40 %"): 8.98,
            ("pDFL", "τr = 3", "extreme", "40 %"): 11.01,
            ("sDFL", "τr = 3", "extreme", "45 %"): NEVER,
            ("pDFL", "τr = 3", "extreme", "45 %"): NEVER,
            ("STC", "τr = 3", "extreme", "45 %"): NEVER,
        },
        claims=(
            _beats("S5", METHODS, "τr = 3", "mild", "65 %"),
            _beats("S6", METHODS, "τr = 3", "mild", "72 %"),
            _beats("S7", METHODS, "τr = 3", "extreme", "40 %"),
            _beats("S8", ["sDFL", "pDFL", "STC"], "τr = 3", "extreme", "45 %"),
            replace(
                _beats("S11", METHODS, "τr = 5", "mild", "72 %", lead=0.67), named_rivals=["pDFL"]
            ),
            Claim(
                "S25",
                "The lead over the best baseline shrinks from τr = 3 to 5 (mild, 72 %)",
                versus(OURS, METHODS, ("τr = 3", "mild", "72 %")),
                exceeds=versus(OURS, METHODS, ("τr = 5", "mild", "72 %")),
                lead=1.38,
            ),
            Claim(
                "S26",
                "SSD-FL and cSTC reach 45 % within 20 cycles (τr = 3, extreme)",
                cells=[(row, *HARDEST) for row in (OURS, "cSTC")],
                between=(-math.inf, CYCLES),
                needs_paper_scale=True,
            ),
            Claim(
                "S27",
                "sDFL, pDFL and STC do not reach 45 % within 20 cycles (τr = 3, extreme)",
                cells=[(row, *HARDEST) for row in ("sDFL", "pDFL", "STC")],
                between=(CYCLES, math.inf),
                needs_paper_scale=True,
            ),
        ),
    ),
    replace(
        _cycles("table2", "CIFAR10", groups=TAU_R, settings=CIFAR),
        published={  # section VI-C
            (OURS, "τr = 3", "mild", "72 %"): 17.73,
            ("sDFL", "τr = 3", "mild", "72 %"): 18.64,
            (OURS, "τr = 3", "extreme", "40 %"): 11.21,
            ("pDFL", "τr = 3", "extreme", "40 %"): 12.60,
        },
        claims=(
            _beats("S9", METHODS, "τr = 3", "mild", "72 %"),
            _beats("S10", METHODS, "τr = 3", "extreme", "40 %"),
        ),
    ),
    replace(
        _cycles("table3", "FMNIST, with τr = 1", groups=OPTIMIZERS, settings={}),
        claims=[*_is_fastest("S28", "SGD"), *_is_fastest("S29", "heterogeneous")],
    ),
    replace(
        _cycles("table4", "FMNIST, with plain SGD", groups=TAU_R, settings=SGD),
        claims=_is_fastest("S30", "τr = 3"),
    ),
    replace(
        _cycles("table5", "CIFAR10, with τr = 1", groups=OPTIMIZERS, settings=CIFAR),
        claims=[*_is_fastest("S31", "SGD"), *_is_fastest("S32", "heterogeneous")],
    ),
    replace(
        _cycles("table6", "CIFAR10, with plain SGD", groups=TAU_R, settings={**CIFAR, **SGD}),
        claims=_is_fastest("S33", "τr = 3"),
    ),
    replace(
        _periods("figure2", "on FMNIST", settings={}),
        published={(OURS, "extreme", "τa = 5"): 46, ("STC", "extreme", "τa = 5"): 42},  # VI-B
        claims=(
            _beats("S1", METHODS, "extreme", "τa = 5"),
            _beats("S2", ["sDFL", "pDFL"], "extreme", "τa = 5", lead=9),
            _leads_in_all("S4", "with τa = 1", [(skew, "τa = 1") for skew in SKEWS]),
            _lead_grows("S34", "mild"),
            _lead_grows("S35", "extreme"),
        ),
    ),
    replace(
        _periods("figure3", "on CIFAR10", CIFAR),
        published={(OURS, "extreme", "τa = 5"): 35, ("STC", "extreme", "τa = 5"): 33},  # VI-B
        claims=(
            _beats("S3", METHODS, "extreme", "τa = 5"),
            _beats("S21", ["sDFL", "pDFL"], "extreme", "τa = 5", lead=4),
            _lead_grows("S36", "mild"),
            _lead_grows("S37", "extreme"),
        ),
    ),
    replace(
        _sizes("figure4", "on FMNIST", settings={}),
        published={  # section VI-D
            (OURS, "mild", "10"): 74.5,
            ("cSTC", "mild", "10"): 74.5,
            (OURS, "mild", "50"): 80,
            ("cSTC", "mild", "50"): 73,
        },
        claims=(
            _beats("S12", ["cSTC"], "mild", "50"),
            _beats("S22", ["cSTC"], "extreme", "50", lead=10),
            _leads_at_every_size("S38"),
        ),
    ),
    replace(
        _sizes("figure5", "on CIFAR10", CIFAR),
        claims=(_beats("S23", ["cSTC"], "extreme", "50", lead=4), _leads_at_every_size("S39")),
    ),
    replace(
        _graphs("figure6", "on FMNIST", settings={}),
        published={  # section VI-E
            (OURS, "mild", "PrefA"): 73.5,
            ("STC", "mild", "PrefA"): 67.7,
            (OURS, "extreme", "PrefA"): 44.8,
            ("STC", "extreme", "PrefA"): 37.6,
            (OURS, "mild", "RNG"): 81.1,
            ("STC", "mild", "RNG"): 78.2,
            (OURS, "extreme", "RNG"): 52.5,
            ("STC", "extreme", "RNG"): 50.6,
            (OURS, "mild", "complete"): 88.3,
            ("sDFL", "mild", "complete"): 88.2,
            (OURS, "extreme", "complete"): 80.9,
            ("sDFL", "extreme", "complete"): 81.0,
        },
        claims=(
            _beats("S13", METHODS, "mild", "PrefA"),
            _beats("S14", METHODS, "extreme", "PrefA"),
            _beats("S15", METHODS, "mild", "RNG"),
            _beats("S16", METHODS, "extreme", "RNG"),
            _ties_on_complete_graph("S17", "mild"),
            _ties_on_complete_graph("S18", "extreme"),
            _beats("S40", METHODS, "mild", "small world"),
            _beats("S41", METHODS, "extreme", "small world"),
            _beats("S42", METHODS, "mild", "RGeo"),
            _beats("S43", METHODS, "extreme", "RGeo"),
            _one_cluster("S44"),
        ),
    ),
    replace(
        _graphs("figure7", "on CIFAR10", CIFAR),
        claims=(_leads_on_sparse_graphs("S45"), _one_cluster("S46")),
    ),
    replace(
        _links("figure8", "with heterogeneous optimizers", settings={}),
        claims=(
            _leads_throughout("S19", "sDFL", "FMNIST", lead=4),
            _leads_throughout("S24", "pDFL", "FMNIST", lead=13),
            _leads_throughout("S47", "sDFL", "CIFAR10", lead=4),
            _leads_throughout("S48", "pDFL", "CIFAR10", lead=13),
        ),
    ),
    replace(
        _links("figure9", "with plain SGD", SGD),
        claims=(
            _leads_throughout("S49", "sDFL", "FMNIST"),
            _leads_throughout("S50", "pDFL", "FMNIST"),
            _leads_throughout("S51", "sDFL", "CIFAR10"),
            _leads_throughout("S52", "pDFL", "CIFAR10"),
        ),
    ),
    replace(
        _periods("figure10", "with plain SGD", SGD, DATASETS),
        claims=(
            _beats("S53", METHODS, "FMNIST", "extreme", "τa = 5"),
            _beats("S54", METHODS, "CIFAR10", "extreme", "τa = 5"),
            _lead_grows("S55", "FMNIST", "extreme"),
            _lead_grows("S56", "CIFAR10", "extreme"),
        ),
    ),
    replace(
        _sizes("figure11", "with plain SGD", SGD, DATASETS),
        claims=(_leads_at_every_size("S57", "FMNIST"), _leads_at_every_size("S58", "CIFAR10")),
    ),
    replace(
        _graphs("figure12", "with plain SGD", SGD, DATASETS),
        claims=(
            _leads_on_sparse_graphs("S59", "FMNIST"),
            _leads_on_sparse_graphs("S60", "CIFAR10"),
        ),
    ),
    replace(
        _scores("figure13", "with heterogeneous optimizers", settings={}),
        published={("τa = 1", "mild", "FMNIST"): 4, ("τa = 5", "mild", "FMNIST"): 2},  # G-C
        choice=f"{SCORE_CHOICE} The text gives the best numbers of clusters for mild skew without "
        "a dataset; we assign them to FMNIST.",
        claims=[_fewer_clusters("S20")],
    ),
    replace(
        _scores("figure14", "with plain SGD", SGD),
        claims=[_fewer_clusters("S61")],
    ),
)


CNN_CONSTANTS: Settings = {"regime.bound": 1.3, "regime.gamma": 1.0}
"""The gradient norm and smoothness of the paper's CNN with PyTorch's initialization.

They give another model or initialization similar clusters.
"""


def miniature(settings: Settings) -> Settings:
    """Shrink a cell's model, data and schedule for a CPU, but keep its graph of devices."""
    # All tables have τa = 1. They keep up to 20 cycles, so that the runs can reach the thresholds.
    has_table_period = settings["regime.tau_a"] == 1
    return {
        **settings,
        "backbone.name": "linear",
        "data.train_size": 600,
        "data.test_size": 300,
        "local.batch_size": 10,
        "rounds": min(int(settings["rounds"]), 20 if has_table_period else 4),
        "eval_every": 4 if has_table_period else settings["eval_every"],
        **CNN_CONSTANTS,
    }


def on_cpu(settings: Settings) -> Settings:
    """Replace the CNN by an MLP."""
    return {**settings, **CNN_CONSTANTS, "backbone.name": "mlp", "backbone.width": 32}


CPU = Scale(
    summary="An MLP with 32 hidden units replaces the CNN. The data, graph families and cycles "
    "are the paper's. All methods share the learning rate 0.005. Of five rates from 0.0025 to "
    "0.04, it brings SSD-FL nearest to table 1's cycles to 65 %, on validation data with six "
    "other seeds.",
    shrink=on_cpu,
    substitutes={name: name for name in DATASET_NAMES},
    seeds=range(20, 28),
    plan={
        "table1": [*ITEMS[0].columns],
        "table4": [heading for heading in ITEMS[0].columns if "τr = 3" in heading],
        "figure2": [heading for heading in cross(SKEWS, TAU_A) if "τa = 3" not in heading],
        "figure6": [*cross(SKEWS, GRAPHS)],
    },
    row_settings={row: {"local.lr": 0.005} for row in (OURS, "sDFL", "pDFL", "STC", "cSTC")},
)
OFFLINE = Scale(
    summary="A linear model trains on 600 images for 4 cycles (20 if τa = 1), and is tested on "
    "300.",
    shrink=miniature,
    substitutes={"fmnist": "fashion"},
    run_seconds=0.6,
)

_SHARED_CHOICES = (
    "A disconnected graph gets the fewest links that connect it, as Assumption 3 requires. "
    "With 10 devices, fewer than 1 % of the graphs are connected, so this shapes all tables.",
    "The CNN has 3 × 3 kernels, max pooling and no BatchNorm. STC and cSTC use each link with "
    "probability 1/2.",
    "Clusters follow Algorithms 1 and 2 as printed. These split a complete graph, although "
    "section VI-E reports one cluster; regime.clustering=planted keeps it whole.",
    "The text gives only the ranges of τa, the network size and the link probability; the "
    "steps are ours.",
)

UNCALIBRATED = Paper(
    name="ssdfl",
    title="SSD-FL",
    source="arXiv:2606.06687",
    settings={
        "method": "ssdfl",
        # section VI-A
        "data.name": "fmnist",
        "data.clients": 30,
        "backbone.name": "cnn",
        "optimizer.name": "mixed",
        "graph.name": "erdos_renyi",
        "graph.probability": 0.1,
        "regime.tau_a": 3,
        "regime.tau_r": 1,
        "regime.clustering": "paper",
        "regime.tolerance": 10,
        "rounds": CYCLES,
        # our choices
        "measure": "accuracy_averaged",
        "local.lr": 0.01,
        "local.batch_size": 64,
        "local.epochs": 1,
        "graph.connect": "bridge",
        "eval_every": 5,
        "data.eval_clients": 1,
    },
    choices=(
        "Accuracy is that of the average model. A training instance is one epoch, with a learning "
        "rate of 0.01 and batches of 64.",
        *_SHARED_CHOICES,
    ),
    items=ITEMS,
    datasets=DATASET_NAMES,
    headline="S5",
    host="sdfl",
    scales={"cpu": CPU, "offline": OFFLINE},
)

CALIBRATED: Settings = {"backbone.conv_init": "he", "local.lr": 0.02}
"""The choice of `python -m tools.manual.ssdfl_calibration`, for the paper's scale only."""
PAPER = replace(
    UNCALIBRATED,
    row_settings={row: {**CALIBRATED, **CNN_CONSTANTS} for row in METHODS},
    choices=(
        "Accuracy is that of the average model. A training instance is one epoch, with batches of "
        "64.",
        "The convolutions have He's initialization, and the learning rate is 0.02. We chose both "
        "on validation data, so that pDFL reaches 65 % on FMNIST about as soon as in table 1 "
        "(τr = 3, mild). Agreement in that cell is therefore no evidence. No other cell was "
        "calibrated.",
        "Clustering assumes the gradient norm 1.3 and the smoothness 1, which the CNN has with "
        "PyTorch's initialization. With the values measured at He's, the bound (28) is infinite.",
        *_SHARED_CHOICES,
    ),
)

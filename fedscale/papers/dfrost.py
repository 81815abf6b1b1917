"""D-FROST's experiments: section 6 and appendices A.2 and C to G. Figure 6 is an illustration.

This file declares them for `fedscale reproduce`. Each `Item` is one table or figure of the paper.
Its rows and columns map labels to run settings, and each cell is run with the settings of its row
and column, on top of the item's `settings` and the defaults in `PAPER`. An item also lists the
values that the paper reports, and the paper's claims, which are checked against our results.
"""

from __future__ import annotations

import math

from fedscale.papers.declaration import (
    BFLOAT16_CHOICE,
    FROZEN_PROMPTS,
    FROZEN_ROW,
    NOT_POSITIVE,
    Claim,
    Item,
    Pair,
    Paper,
    Scale,
    Settings,
    Tuning,
    cross,
    levels,
    named,
    ranked,
    versus,
)

OURS = "D-FROST"
DPSGD = "D-PSGD-PT"
DFEDAVGM = "DFedAvgM-PT"
DFEDSAM = "DFedSAM-PT"
# `named` maps each label to one value of a setting: {"D-PSGD-PT": {"method": "dpsgd_pt"}, ...}.
METHODS = named(
    "method", {"dpsgd_pt": DPSGD, "dfedavgm_pt": DFEDAVGM, "dfedsam_pt": DFEDSAM, "dfrost": OURS}
)
CONTROL = "Adam with averaging (our control)"
"""D-FROST without transport. The paper's baselines also differ from it in their optimizer."""
NO_PROMPTS = "DFedAvgM without prompts"
WITH_CONTROL = METHODS | named("method", {"davg_adam_pt": CONTROL})
BASELINES = {name: METHODS[name] for name in (DPSGD, DFEDAVGM, DFEDSAM)}
WITH_SELECTION = named(
    "method",
    {
        "dpsgd_pp": "D-PSGD-PT+",
        "dfedavgm_pp": "DFedAvgM-PT+",
        "dfedsam_pp": "DFedSAM-PT+",
        "dfrost_pp": OURS,
    },
)
FOUR_DATASET: Settings = {"data.name": "four", "data.clients": 40, "graph.degree": 4}
EXTREME: Settings = {"data.partition": "extreme"}
# `levels` is like `named`, for numbers: {"α = 0.5": {"data.alpha": 0.5}, ...}. `cross` makes
# columns, whose headings are tuples with one label per argument: {("α = 0.5",): {...}, ...}.
PARTITIONS = cross(levels("data.alpha", (0.5, 0.1), "α = {:g}") | {"extreme": EXTREME})
TOPOLOGY_NAMES = {
    "ring": "ring",
    "grid": "grid",
    "erdos_renyi": "Erdős–Rényi",
    "regular": "regular",
    "complete": "fully connected",
}
TOPOLOGIES = cross(named("graph.name", TOPOLOGY_NAMES))
WEAK_MIXING: dict[str, Settings] = {
    "grid": {"graph.name": "grid"},
    "ring": {"graph.name": "ring"},
    "ring, 60 % active": {"graph.name": "ring", "regime.participation": 0.6},
    "ring, link drop 0.2": {"graph.name": "ring", "graph.link_drop": 0.2},
}
BACKBONES = {"vit_b32": "ViT-B/32", "deit_b16": "DeiT-B/16", "convit_base": "ConViT-Base"}
# The titles of figure 4's three panels.
DROP = "link drop probability"
CLIENTS = "number of clients"
SAMPLED = "share of clients per round"


def _leads(id: str, partition: str, lead: float, rivals: tuple[str, ...] = ()) -> Claim:
    """Return the claim that D-FROST beats all baselines on a partition, by `lead` points."""
    # A cell is addressed as (row label, *column heading). `versus(row, others, *headings)` pairs
    # the cell of `row` with the cell of every different row in `others`, in each given column.
    pairs = versus(OURS, METHODS, (partition,))
    # A claim has an ID, such as "F1", and says that the first cell of each pair is the better one.
    # `lead` is the smallest of these margins according to the paper.
    text = f"D-FROST beats every baseline ({partition})"
    return Claim(id, text, pairs, lead=lead, named_rivals=rivals)


def _widens_with_skew(id: str) -> Claim:
    return Claim(
        id,
        "The lead over the best baseline is larger with the extreme partition than with α = 0.5",
        versus(OURS, METHODS, ("extreme",)),
        exceeds=versus(OURS, METHODS, ("α = 0.5",)),
    )


def _controls(prefix: str) -> list[Claim]:
    return [
        Claim(
            f"{prefix}{letter}",
            f"D-FROST beats Adam with averaging ({heading[0]})",
            versus(OURS, [CONTROL], heading),
            is_ours=True,
        )
        for letter, heading in zip("abc", PARTITIONS, strict=True)
    ]


def _converges_fastest(id: str, partition: str) -> Claim:
    text = f"D-FROST converges fastest ({partition})"
    return Claim(id, text, versus(OURS, METHODS, (partition,)), measure="accuracy_over_rounds")


def _denser_is_better(method: str) -> list[Pair]:
    """Pair a method's topologies in the order of section 6.2, where the two random graphs tie."""
    # `ranked` takes cells from best to worst, and pairs each one with the next.
    pairs = ranked((method, "grid"), (method, "ring"))
    for random_graph in ("regular", "Erdős–Rényi"):
        pairs += ranked((method, "fully connected"), (method, random_graph), (method, "grid"))
    return pairs


ITEMS = (
    Item(
        "table2",
        "Test accuracy on FiveDataset",
        rows={**WITH_CONTROL, FROZEN_ROW: {**WITH_CONTROL[CONTROL], **FROZEN_PROMPTS}},
        columns=PARTITIONS,
        published={  # section 6.2 and appendix F
            (OURS, "α = 0.5"): 81.95,
            (OURS, "α = 0.1"): 79.36,
            (OURS, "extreme"): 70.46,
            (DFEDSAM, "α = 0.1"): 66.74,
        },
        claims=(
            _leads("F1", "α = 0.5", lead=6.67),
            _leads("F2", "α = 0.1", lead=8.48),
            _leads("F3", "extreme", lead=18.57),
            _widens_with_skew("F23"),
            *_controls("F24"),
        ),
    ),
    Item(
        "table1",
        "Test accuracy on FourDataset",
        rows=WITH_CONTROL,
        columns=PARTITIONS,
        settings=FOUR_DATASET,
        published={  # appendix D, which gives DFedAvgM's values as differences
            (OURS, "α = 0.5"): 69.06,
            (OURS, "α = 0.1"): 63.94,
            (OURS, "extreme"): 58.24,
            (DFEDAVGM, "α = 0.5"): 63.28,
            (DFEDAVGM, "α = 0.1"): 59.72,
            (DFEDAVGM, "extreme"): 46.05,
        },
        claims=(
            _leads("F4", "α = 0.5", lead=5.78, rivals=(DFEDAVGM,)),
            _leads("F5", "α = 0.1", lead=4.22, rivals=(DFEDAVGM,)),
            _leads("F6", "extreme", lead=12.19, rivals=(DFEDAVGM,)),
            _widens_with_skew("F25"),
            *_controls("F26"),
        ),
    ),
    Item(
        "table3",
        "Test accuracy on five topologies",
        rows=METHODS,
        columns=TOPOLOGIES,
        published={(OURS, "regular"): 79.36, (DFEDSAM, "regular"): 66.74},
        claims=(
            # Unpacking `TOPOLOGIES` passes its keys, which are the headings of all five columns.
            Claim("F22", "D-FROST leads on every topology", versus(OURS, METHODS, *TOPOLOGIES)),
        ),
    ),
    Item(
        "table4",
        "Seconds per client and round",
        rows=METHODS,
        # "measure" selects the result that a cell shows. By default, it is the test accuracy.
        columns=cross(named("measure", {"merge_seconds": "aggregation", "round_seconds": "round"})),
        published={  # appendix F
            (OURS, "aggregation"): 0.63,
            (DFEDAVGM, "aggregation"): 0.26,
            (OURS, "round"): 42.93,
            (DPSGD, "round"): 8.68,
            (DFEDAVGM, "round"): 42.69,
            (DFEDSAM, "round"): 80.75,
        },
        claims=(
            Claim(
                "F14",
                "Averaging is faster than transport",
                versus(DFEDAVGM, [OURS], ("aggregation",)),
            ),
            Claim("F15", "D-FROST is faster than DFedSAM", versus(OURS, [DFEDSAM], ("round",))),
            Claim(
                "F27",
                "No baseline sends fewer bytes than D-FROST",
                [(rival, ours) for ours, rival in versus(OURS, METHODS, ("round",))],
                between=NOT_POSITIVE,
                measure="bytes_sent",
            ),
            Claim(
                "F28",
                "Transport takes at most 1.5 % of a round",
                cells=[(OURS, "round")],
                between=(-math.inf, 1.5),
                measure="merge_share",
                needs_paper_scale=True,
            ),
        ),
        # `choice` documents what we decided where the paper leaves something open.
        choice="The paper used an RTX A6000, so only orders and shares of times are judged.",
    ),
    Item(
        "figure1",
        "Convergence on FiveDataset",
        rows=METHODS,
        columns=PARTITIONS,
        kind="curves",
        claims=(
            _converges_fastest("F29", "α = 0.5"),
            _converges_fastest("F30", "α = 0.1"),
            _converges_fastest("F31", "extreme"),
        ),
        choice="The text names no target, so speed is the mean accuracy over the evaluated rounds.",
    ),
    Item(
        "figure2",
        "Consensus error of all methods",
        rows=METHODS,
        settings={"measure": "consensus_error"},
        kind="curves",
        # This item has a single column, so `versus` needs no heading.
        claims=(Claim("F20", "D-FROST has the lowest consensus error", versus(OURS, METHODS)),),
    ),
    Item(
        "figure3",
        "Test accuracy from sparse to dense topologies",
        rows=METHODS,
        columns=TOPOLOGIES,
        kind="bars",
        claims=(
            Claim(
                "F16",
                "Denser topologies raise every method's accuracy",
                [pair for method in METHODS for pair in _denser_is_better(method)],
            ),
        ),
    ),
    Item(
        "figure4",
        "Link failures, more clients and partial participation",
        rows=METHODS,
        # A heading is (panel title, value on the x axis), such as (DROP, "0.4"). The first argument
        # of each `cross` only contributes the title, so it has no settings.
        columns=cross({DROP: {}}, levels("graph.link_drop", (0, 0.1, 0.2, 0.3, 0.4)))
        | cross({CLIENTS: {}}, levels("data.clients", (50, 80, 100)))
        | cross({SAMPLED: {}}, levels("regime.participation", (1, 0.6, 0.2))),
        kind="lines",
        published={  # section 6.2
            (OURS, DROP, "0"): 79.36,
            (OURS, DROP, "0.4"): 77.29,
            (OURS, SAMPLED, "0.2"): 64.88,
        },
        claims=(
            Claim(
                "F8",
                "Link failures cost at most the published 2.07 points",
                ranked((OURS, DROP, "0"), (OURS, DROP, "0.4")),
                between=(-math.inf, 2.07),
            ),
            Claim(
                "F9",
                "D-FROST leads with twice the clients",
                versus(OURS, METHODS, (CLIENTS, "100")),
                lead=11,
            ),
            Claim(
                "F10",
                "D-FROST beats DFedAvgM when a fifth of the clients participate",
                versus(OURS, [DFEDAVGM], (SAMPLED, "0.2")),
                lead=12,
            ),
        ),
        choice="The text gives only the ends of each axis; the values between them are ours.",
    ),
    Item(
        "figure5",
        "Prompts per client under PFPT, on Fashion-MNIST",
        rows=named("method", {"pfpt_dec": "decentralized", "pfpt": "with a server"}),
        settings={
            "measure": "prompts_mean",
            "data.name": "fmnist",
            "data.clients": 20,
            "graph.degree": 4,
            "rounds": 3,
            "eval_every": 1,
            "merge.limit": 2000,
        },
        kind="curves",
        claims=(
            Claim(
                "F19",
                "Without a server, PFPT ends with more prompts",
                versus("with a server", ["decentralized"]),
            ),
        ),
        choice="The text says only that the number grows exponentially. We add PFPT with a server, "
        "and judge only whether there are more prompts without one. We stop after "
        "3 rounds, in which five neighbouring clients can already collect 1,250 prompts.",
    ),
    Item(
        "figure7",
        "Convergence on FourDataset",
        rows=METHODS,
        columns=PARTITIONS,
        settings=FOUR_DATASET,
        kind="curves",
    ),
    Item(
        "figure8",
        "D-FROST's consensus error on weakly mixing networks",
        rows=WEAK_MIXING,
        settings={"measure": "consensus_error"},
        kind="curves",
        claims=(
            Claim(
                "F17",
                "Weaker mixing raises the consensus error",
                ranked(("grid",), ("ring",), ("ring, 60 % active",), ("ring, link drop 0.2",)),
            ),
            Claim(
                "F32",
                "The consensus error never rises between evaluations",
                cells=[(row,) for row in WEAK_MIXING],
                between=NOT_POSITIVE,
                measure="consensus_rise",
            ),
        ),
    ),
    Item(
        "figure9",
        "Test accuracy against time per round",
        rows=METHODS,
        columns=cross(named("measure", {"round_seconds": "time", "accuracy_mean": "accuracy"})),
        kind="scatter",
        published={(OURS, "accuracy"): 79.36, (DFEDSAM, "accuracy"): 66.74},  # appendix F
        claims=(Claim("F7", "D-FROST beats DFedSAM", versus(OURS, [DFEDSAM], ("accuracy",))),),
    ),
    Item(
        "figure10",
        "Number of prompts, with the extreme partition",
        rows=levels("prompts.count", (5, 10, 20), "n = {}"),
        settings=EXTREME,
        kind="curves",
        published={("n = 5",): 63.35, ("n = 10",): 70.46},  # appendix G.1
        claims=(Claim("F11", "Ten prompts beat five", versus("n = 10", ["n = 5"])),),
        choice="The text names n = 5 and 10; we add 20.",
    ),
    Item(
        "figure11",
        "Frozen backbones",
        rows=METHODS,
        columns=cross(named("backbone.name", BACKBONES)),
        kind="bars",
        published={(OURS, "ViT-B/32"): 79.36},
        choice="The text does not list the methods; we run all four.",
    ),
    Item(
        "figure12",
        "Baselines with prompt selection, with the extreme partition",
        rows=WITH_SELECTION | BASELINES,
        settings=EXTREME,
        kind="curves",
        # Appendix G.3 gives these values approximately.
        published={(OURS,): 79, ("DFedAvgM-PT+",): 63, ("DFedSAM-PT+",): 58, ("D-PSGD-PT+",): 30},
        claims=(
            Claim("F12", "D-FROST beats the improved baselines", versus(OURS, WITH_SELECTION)),
            Claim("F13", "DFedSAM+ beats D-PSGD+", versus("DFedSAM-PT+", ["D-PSGD-PT+"])),
            Claim(
                "F33",
                "Prompt selection improves every baseline",
                [((f"{name}+",), (name,)) for name in BASELINES],
            ),
        ),
        choice="D-FROST also selects its prompts, since its published value exceeds table 2's. "
        "We add the baselines without selection, with which the text compares.",
    ),
    Item(
        "figure13",
        "Fixed and annealed entropy weight",
        rows=named("merge.schedule", {"fixed": "fixed ε", "anneal": "annealed ε"}),
        kind="curves",
        claims=(
            Claim(
                "F18",
                "Annealing does not improve the accuracy",
                versus("annealed ε", ["fixed ε"]),
                between=NOT_POSITIVE,
            ),
        ),
        choice="Annealing starts at ε = 1.",
    ),
)

SMALL_CLIENTS = {20: 6, 40: 6, 50: 8, 80: 12, 100: 16}
"""The miniature's number of clients for each of the paper's."""
SMALL_BACKBONES: dict[str, Settings] = {
    "vit_b32": {"backbone.name": "skills"},
    "deit_b16": {"backbone.name": "nano"},
    "convit_base": {"backbone.name": "nano", "backbone.weights": "random"},
}
"""The bundled transformers that stand in for the paper's."""


def miniature(settings: Settings) -> Settings:
    """Return a cell's settings with a model, data and schedule that are small enough for a CPU.

    All methods still share a learning rate.
    """
    # The caller has already replaced the dataset by a bundled one: "fashion", or "offline", which
    # joins four datasets (domains). `data.train_size` and `data.test_size` count per domain.
    domains = 1 if settings["data.name"] == "fashion" else 4
    return {
        **settings,
        **SMALL_BACKBONES[str(settings["backbone.name"])],
        "data.clients": SMALL_CLIENTS[int(settings["data.clients"])],
        "data.train_size": 80 // domains,
        "data.test_size": 40 // domains,
        "data.eval_size": 0,
        "data.eval_clients": 2,
        "local.lr": 0.01,
        "local.prompt_lr": 0.001,
        "local.epochs": 1 if str(settings["method"]).startswith("dpsgd") else 2,
        "local.batch_size": 8,
        "local.decay": 1.0,
        "optimizer.carry": False,
        "merge.loops": 5,
        "rounds": 3,
        "eval_every": 1,
    }


def on_cpu(settings: Settings) -> Settings:
    """Keep one domain with its ten clients, and shrink the model, images and training."""
    backbone = settings["backbone.name"]
    if backbone == "vit_b32":
        backbone = "timm:vit_tiny_patch16_224.augreg_in21k_ft_in1k"
    has_one_epoch = str(settings["method"]).startswith("dpsgd")
    return {
        **settings,
        "backbone.name": backbone,
        "backbone.image_size": 32,
        "precision": "float32",
        "prompts.start": "noise",
        "prompts.head_init": "zeros",
        "data.clients": max(10, int(settings["data.clients"]) // 5),
        "data.train_size": 3000,
        "data.test_size": 2000,
        "data.eval_size": 100,
        "data.eval_clients": 2,
        "local.lr": 0.03,
        "local.steps": 1 if has_one_epoch else 5,
        "local.batch_size": 4,
        "local.lr_schedule": "cosine",
        "optimizer.carry": str(settings["method"]).startswith(("dfrost", "davg_adam")),
        "eval_every": 2 * int(settings["eval_every"]),
    }


def _rates(head: float, prompts: float) -> dict[str, float]:
    return {"local.lr": head, "local.prompt_lr": prompts}


CPU_PLAN = {"table2": [("extreme",)], "figure1": [("extreme",)]}
CPU = Scale(
    summary="Ten clients on a 5-regular graph tune prompts for ViT-Ti/16 at 32 pixels. They share "
    "3,000 images of MNIST, one of FiveDataset's domains, and train for 40 rounds of 5 steps "
    "(D-PSGD: 1) with batches of 4. Two clients are tested on 2,000 images. Unlike in the paper, "
    "each method has its own tuned rates for head and prompts, with a cosine schedule. Because the "
    "rounds are short, heads start at zero and Adam keeps its moments.",
    shrink=on_cpu,
    substitutes={"five": "mnist", "four": "fmnist", "fmnist": "fmnist"},
    seeds=range(30, 38),
    plan=CPU_PLAN,
    extra_rows={NO_PROMPTS: {**METHODS[DFEDAVGM], "prompts.count": 0}},
    tunings=(
        Tuning([OURS], _rates(0.03, 0.04) | {"merge.epsilon": 0.01}, fixed=["merge.lam"]),
        Tuning([CONTROL], _rates(0.03, 0.04)),
        Tuning([FROZEN_ROW], {"local.lr": 0.1}),
        Tuning([NO_PROMPTS], {"local.lr": 0.03}),
        Tuning([DFEDAVGM, f"{DFEDAVGM}+"], _rates(0.005, 1)),
        Tuning([DFEDSAM, f"{DFEDSAM}+"], _rates(0.015, 3), fixed=["optimizer.rho"]),
        Tuning([DPSGD, f"{DPSGD}+"], _rates(0.03, 10)),
    ),
)
OFFLINE = Scale(
    summary="A bundled transformer trains for 3 rounds of 2 epochs on 80 images, and two clients "
    "are tested on 40.",
    shrink=miniature,
    substitutes={"five": "offline", "four": "fashion", "fmnist": "fashion"},
    run_seconds=3.5,
)

PAPER = Paper(
    name="dfrost",
    title="D-FROST",
    source="arXiv:2609.01802",
    settings={
        "method": "dfrost",
        "measure": "accuracy_mean",
        # appendix C; each method's optimizer and epochs are in fedscale/config/methods.py
        "data.name": "five",
        "data.clients": 50,
        "data.partition": "dirichlet",
        "data.alpha": 0.1,
        "backbone.name": "vit_b32",
        "prompts.count": 10,
        "graph.name": "regular",
        "graph.degree": 5,
        "local.lr": 1e-4,
        "local.batch_size": 16,
        "rounds": 40,
        # our choices
        "prompts.head_init": "uniform",
        "eval_every": 2,
        "data.eval_size": 500,
    },
    choices=(
        "Accuracy is the mean over all clients' models. Curves show every second round on 500 "
        "test images; the last round uses all.",
        "Appendix C.2 says that all methods use Adam, but then gives each baseline SGD or SAM. We "
        "follow the latter, with the shared learning rate.",
        "Heads have PyTorch's default initialization, as in PFPT's code, and are averaged. This "
        "handicaps plain SGD, unlike prompts.head_init=zeros. Optimizers restart in every round.",
        "All clients start from the same prompts, which favours aligned indices; "
        "prompts.init=per_client draws them independently.",
        "The paper names no checkpoint. ViT-B/32 is timm's augreg_in21k_ft_in1k.",
        "The head is linear, training masks no logits, and Adam has PyTorch's defaults. PFPT's "
        "code has a two-layer head on the ImageNet logits, masks the classes of other domains, and "
        "sets β2 = 0.98 and eps = 1e-6. We do not know whether the paper does the same.",
        "Images are resized to the model's input size and not cropped. PFPT's code resizes them "
        "to 256 pixels and crops the central 224.",
        BFLOAT16_CHOICE,
    ),
    items=ITEMS,
    datasets={
        "five": "FiveDataset",
        "four": "FourDataset",
        "fmnist": "Fashion-MNIST",
        "cifar10": "CIFAR-10",
        "mnist": "MNIST",
    },
    headline="F3",
    host="davg_adam_pt",
    scales={"cpu": CPU, "offline": OFFLINE},
    models=BACKBONES,
    prompt_rows=[OURS, CONTROL],  # Another optimizer could win by its head alone.
)

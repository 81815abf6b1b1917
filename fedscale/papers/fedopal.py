"""The experiments in section IV of the FedOPAL paper, declared for `fedscale reproduce`.

`ITEMS` describes the paper's three tables and its claims about them. Its figures are only
illustrations, so they are omitted. `CPU` and `OFFLINE` are the reduced scales, and `PAPER`
joins these parts with the settings that all tables share.
"""

from __future__ import annotations

import math
from itertools import combinations

from fedscale.papers.declaration import (
    BFLOAT16_CHOICE,
    FROZEN_PROMPTS,
    FROZEN_ROW,
    Claim,
    Item,
    Paper,
    Scale,
    Settings,
    cross,
    levels,
    named,
    ranked,
    versus,
)

OURS = "FedOPAL"
DATASET_NAMES = {"cifar10": "CIFAR-10", "cifar100": "CIFAR-100", "svhn": "SVHN", "dtd": "DTD"}
# `named` and `levels` map the labels of rows or columns to run settings. Here they give
# {"CIFAR-10": {"data.name": "cifar10"}, …} and {"α = 0.01": {"data.alpha": 0.01}, …}.
DATASETS = named("data.name", DATASET_NAMES)
THREE_DATASETS = {name: DATASETS[name] for name in ("CIFAR-10", "CIFAR-100", "SVHN")}
ALPHAS = levels("data.alpha", (0.01, 0.05, 0.1, 0.5), "α = {:g}")

FROZEN: Settings = {"backbone.train": "head", "backbone.image_size": 224}
RESNETS: dict[str, Settings] = {
    "fedavg_oneshot": {"backbone.name": "timm:resnet18", **FROZEN},
    "afl": {"backbone.name": "timm:resnet18", **FROZEN},
    "fedcgs": {"backbone.name": "timm:resnet18", **FROZEN},
    "fedpft": {"backbone.name": "timm:resnet50", **FROZEN},
}
"""Each baseline's model. Section IV-A4 names ResNet-18 and ResNet-50, but does not assign them."""

DEFAULT = "μ = 0.1, λ = 1e-06, E = 5"
"""The label of table 3's row with the default settings."""
LAMBDAS = levels("head.lam", (1e-3, 1, 10), "λ = {:g}")
SENSITIVITY = cross(THREE_DATASETS, levels("data.alpha", (0.1, 1), "α = {:g}"))
"""The columns of table 3. `cross` gives each combination a heading, such as ("SVHN", "α = 1")."""


def _on_resnet(method: str) -> Settings:
    return {"method": method, **RESNETS[method]}


BASELINES: dict[str, Settings] = {
    "FedAvg (ResNet)": _on_resnet("fedavg_oneshot"),
    "FedAvg (CLIP)": {"method": "fedavg_oneshot"},
    "AFL": _on_resnet("afl"),
    "FedPFT": _on_resnet("fedpft"),
    "FedCGS": _on_resnet("fedcgs"),
}
CONTROL = "AFL on FedOPAL's backbone (our control)"
"""FedOPAL without prompts. The paper's AFL also differs from it in its backbone."""
HEADLINE = ("CIFAR-100", "α = 0.01")


def _beats_afl(id: str, dataset: str) -> tuple[Claim, Claim]:
    """Return the abstract's claim on one dataset, and the same comparison with our control."""
    heading = (dataset, "α = 0.01")
    column = ", ".join(heading)
    claim = Claim(id, f"FedOPAL beats AFL ({column})", versus(OURS, ["AFL"], heading))
    text = f"FedOPAL beats AFL on the same backbone ({column})"
    return claim, Claim(f"{id}a", text, versus(OURS, [CONTROL], heading), is_ours=True)


def _insensitive_to_lambda(id: str, dataset: str) -> Claim:
    headings = [heading for heading in SENSITIVITY if heading[0] == dataset]
    text = f"λ changes the accuracy on {dataset} by at most half a point"
    return Claim(id, text, versus(DEFAULT, LAMBDAS, *headings), between=(-0.5, 0.5))


# Each `Item` is a table. A cell runs with `PAPER.settings`, updated by the settings of its column
# and its row, so a row with the settings {} runs FedOPAL. `choice` states what we chose where the
# paper is silent.
ITEMS = (
    Item(
        "table2",
        "Test accuracy of methods with pretrained backbones",
        rows={**BASELINES, OURS: {}, CONTROL: {"method": "afl"}, FROZEN_ROW: FROZEN_PROMPTS},
        columns=cross(DATASETS, ALPHAS),
        # The key of a cell is its row's label, followed by its column's heading.
        published={(OURS, "DTD", "α = 0.1"): 64, ("FedCGS", "DTD", "α = 0.1"): 2.13},
        # A `Claim` has an ID, a text and pairs of cells, of which the first should be better.
        # `versus(row, other_rows, heading)` pairs a row with each of the others in one column.
        claims=(
            Claim(
                "O2",
                "FedOPAL beats every baseline (CIFAR-100, α = 0.01)",
                versus(OURS, BASELINES, HEADLINE),
                lead=10.17,  # the published difference, in percentage points
                named_rivals=["FedCGS"],
            ),
            Claim(
                "O3", "FedOPAL beats FedCGS on DTD", versus(OURS, ["FedCGS"], ("DTD", "α = 0.1"))
            ),
            Claim(
                "O4",
                "FedCGS beats FedOPAL on SVHN",
                versus("FedCGS", [OURS], ("SVHN", "α = 0.1")),
            ),
            Claim(
                "O5",
                "α changes FedOPAL's accuracy on CIFAR-10 by at most 0.32 points",
                [*combinations([(OURS, "CIFAR-10", alpha) for alpha in ALPHAS], 2)],
                between=(-0.32, 0.32),
            ),
            *_beats_afl("O9", "CIFAR-10"),
            *_beats_afl("O10", "CIFAR-100"),
            *_beats_afl("O11", "DTD"),
            Claim(
                "O12",
                "AFL's accuracy drops as α falls (CIFAR-100)",
                ranked(("AFL", "CIFAR-100", "α = 0.5"), ("AFL", *HEADLINE)),
            ),
        ),
        choice="The text has several lists of α; we use those below 1. It gives the results on "
        "DTD and SVHN without an α; we assume the default, 0.1. We read its “0.32 % variance” as "
        "a range. FedPFT has a frozen ResNet-50, and the other baselines a ResNet-18. FedAvg has "
        "one round. FedCGS adds 0.001 to the diagonal of its covariance.",
    ),
    Item(
        "table1",
        "Test accuracy of methods with distillation",
        rows={
            "DENSE": {"method": "dense", "backbone.name": "cnn"},
            "Co-Boosting": {"method": "coboosting", "backbone.name": "cnn"},
            OURS: {},
        },
        columns=cross({"α = 0.1": {}, "IID": {"data.partition": "iid"}}, THREE_DATASETS),
        published={(OURS, "IID", "CIFAR-10"): 93.90},  # section IV-B
        claims=(
            Claim(
                "O1",
                "FedOPAL beats DENSE by over 50 points (IID, CIFAR-10)",
                versus(OURS, ["DENSE"], ("IID", "CIFAR-10")),
                between=(50, math.inf),
                needs_paper_scale=True,
            ),
            Claim(
                "O8",
                "FedOPAL beats DENSE and Co-Boosting (α = 0.1, CIFAR-10)",
                versus(OURS, ["DENSE", "Co-Boosting"], ("α = 0.1", "CIFAR-10")),
                needs_paper_scale=True,  # The miniature's distillation is too short to learn.
            ),
        ),
        choice="The text names only CIFAR-10; we use table 3's datasets. The baselines train "
        "SSD-FL's five-layer CNN for 100 epochs and distil it for 200. The paper gives them the "
        "models of their own papers, which our distillation does not support.",
        rows_with_another_model=("DENSE", "Co-Boosting"),
    ),
    Item(
        "table3",
        "FedOPAL's sensitivity to μ, λ and the local epochs E",
        rows={
            DEFAULT: {},
            **levels("local.mu", (0.01, 1), "μ = {:g}"),
            **LAMBDAS,
            **levels("local.epochs", (1, 10), "E = {}"),
        },
        columns=SENSITIVITY,
        claims=(  # section IV-C
            _insensitive_to_lambda("O6", "CIFAR-10"),
            _insensitive_to_lambda("O13", "CIFAR-100"),
            _insensitive_to_lambda("O14", "SVHN"),
            # The text puts the best μ anywhere from 0.1 to 1, so it does not rank these two.
            Claim(
                "O7",
                "μ = 0.1 beats 0.01 (CIFAR-100, α = 0.1)",
                versus(DEFAULT, ["μ = 0.01"], ("CIFAR-100", "α = 0.1")),
            ),
        ),
        choice="The values of E other than 5, and those of λ between 1e-06 and 10, are ours.",
    ),
)

SMALL_DISTILLATION: Settings = {
    "backbone.channels": "8-16",
    "merge.epochs": 2,
    "merge.generator_steps": 2,
    "merge.generator_width": 4,
}
SMALL_EPOCHS = {1: 1, 5: 2, 10: 4}
"""The reduced scales' local epochs for each of the paper's values of E."""


def miniature(settings: Settings) -> Settings:
    """Return a cell's settings with little data, a small model and short training.

    The caller has already replaced the paper's dataset by a bundled one: either "fashion", or
    "offline", which joins four source datasets.
    """
    # The two size settings apply to each source dataset, so the totals are divided among them.
    num_sources = 1 if settings["data.name"] == "fashion" else 4
    small = {key: value for key, value in settings.items() if key not in FROZEN}
    small["data.clients"] = 8
    small["data.train_size"] = 480 // num_sources  # FedPFT needs over 10 images of a class.
    small["data.test_size"] = 120 // num_sources
    if settings["method"] in ("dense", "coboosting"):
        return {**small, **SMALL_DISTILLATION}

    # No ResNet is bundled, so all other methods use "skills", a small bundled ViT.
    small["backbone.name"] = "skills"
    paper_epochs = int(settings.get("local.epochs", 5))
    epochs = SMALL_EPOCHS[paper_epochs]
    small["local.epochs"] = epochs
    small["local.batch_size"] = 4
    small["local.steps"] = 2 * epochs  # This limits the number of mini-batches in the round.
    small["local.prompt_lr"] = 0.02  # At the preset's rate, the prompts would hardly move.
    # Only the ResNet baselines have the `FROZEN` settings. They train only a head, without prompts.
    is_resnet_baseline = "backbone.train" in settings
    if is_resnet_baseline:
        small["prompts.count"] = 0
    return small


DINOV2: Settings = {
    "backbone.name": "hf:facebook/dinov2-small",
    "local.lr": 0.04,
    "local.prompt_lr": 4e-5,
}
"""The rates are those that the sweep `fedopal_tuned` chose for this model on validation data."""


def on_cpu(settings: Settings) -> Settings:
    """Replace CLIP by DINOv2-small, and use fewer epochs and fewer and smaller images."""
    small = {**settings, "data.train_size": 3000, "data.test_size": 3000, "precision": "float32"}
    if settings["backbone.name"] == "cnn":
        return small
    small["backbone.image_size"] = 56
    small["local.batch_size"] = 16
    small["local.epochs"] = SMALL_EPOCHS[int(settings.get("local.epochs", 5))]
    if settings["backbone.name"] == "clip_b16":
        return {**small, **DINOV2}
    return small


CPU = Scale(
    summary="Ten clients share 3,000 images of CIFAR-10, which also stands in for CIFAR-100, train "
    "for 2 epochs in place of 5, and are tested on 3,000 images. DINOv2-small replaces CLIP, and "
    "all pretrained backbones see 56 pixels. "
    "FedOPAL's prompt rate, FedAvg's head rate and FedCGS's λ are each the best of five to eight "
    "values on validation data. The other rates on DINOv2 come from the sweep fedopal_tuned. "
    "FedOPAL and AFL keep the paper's λ.",
    shrink=on_cpu,
    substitutes={"cifar10": "cifar10", "cifar100": "cifar10", "svhn": "svhn", "dtd": "dtd"},
    seeds=range(20, 24),
    plan={"table2": [HEADLINE]},
    row_settings={
        OURS: {"local.prompt_lr": 1.3e-5},
        "FedAvg (CLIP)": {"local.lr": 0.003},
        "FedAvg (ResNet)": {"local.lr": 0.081},
        "FedCGS": {"head.lam": 0.1},
    },
    objection="validation chose a rate at which the prompts barely move",
)
OFFLINE = Scale(
    summary="Eight clients share 480 images, take 4 steps each in place of 5 epochs, and are "
    "tested on 120. All pretrained backbones are the same bundled transformer, and distillation is "
    "too short to learn.",
    shrink=miniature,
    substitutes={"cifar10": "fashion", "cifar100": "offline"},
    run_seconds=1.5,
)

PAPER = Paper(
    name="fedopal",
    title="FedOPAL",
    source="arXiv:2607.08368",
    settings={
        "method": "fedopal",
        "measure": "accuracy_mean",
        # These settings come from section IV-A. Its values μ = 0.1, λ = 1e-6 and E = 5 are already
        # the defaults of the method `fedopal`.
        "backbone.name": "clip_b16",
        "data.clients": 10,
        "data.partition": "dirichlet",
        "data.alpha": 0.1,
    },
    choices=(
        "Clients tune 10 prompts and a zero head with Adam, at a rate of 0.001 in batches of 64.",
        "On CLIP, FedAvg's prompts start as noise. FedOPAL's start from image patches, because "
        "noise harmed it on validation data from a subset of CIFAR-100. Training from patches also "
        "trailed frozen prompts there, so tune local.prompt_lr and local.mu before you doubt the "
        "paper.",
        "The ResNets have timm's a1_in1k weights, whereas FedCGS's code names torchvision's.",
        "The default λ is 1e-06 as in section IV-A4, although table III's caption says 0.",
        "Each client draws its class weights from the Dirichlet distribution. At the same α, this "
        "gives less label skew than FedCGS's code, which divides each class in turn; "
        "data.partition=dirichlet_per_class does that.",
        BFLOAT16_CHOICE,
    ),
    items=ITEMS,
    datasets=DATASET_NAMES,
    headline="O2",
    host="fedavg_oneshot",
    scales={"cpu": CPU, "offline": OFFLINE},
    models={"clip_b16": "CLIP", "timm:resnet18": "ResNet"},
    prompt_rows=[OURS],
)

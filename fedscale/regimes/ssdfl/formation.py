"""Form SSD-FL's clusters from a run's topology, data and initial gradients.

Before round 1, the workers call `survey` to measure each client's loss and gradient at the initial
model. `form_groups` receives the measurements of all clients as `client_stats`, and passes them to
the clustering algorithm, `form_clusters`. `build_groups` wraps the clusters in a `Groups` object,
which is the engine's name for a clustering.

`run.regime` holds the protocol's settings, which `ssdfl.cycles` defines.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedscale.core import seeds
from fedscale.core.lazy import torch
from fedscale.core.part import Clients, RunSettings
from fedscale.core.payload import ClientStats, Payload
from fedscale.local.optimizers import assign_optimizers
from fedscale.regimes.base import Groups
from fedscale.regimes.graphs.rounds import round_edges

CLUSTERING = {
    # Take the fewest clusters that are all well connected. The rule is called "sound", and the
    # setting "planted" because it recovers the clusters that were planted in a generated graph.
    "planted": {"rule": "sound"},
    # Follow the paper's Algorithms 1 and 2 literally.
    "paper": {"rule": "literal"},
    # Split clusters as "planted" does, but take the clustering with the lowest convergence bound.
    "cycle": {"rule": "sound", "accept": "cycle"},
}
"""The arguments of `form_clusters` for each value of the setting `regime.clustering`."""
GRADIENT_SAMPLES = 256
"""Samples per client from which gradients at the initial point are estimated."""


def survey(clients: Clients) -> Payload:
    """Estimate each client's loss, gradient and smoothness on at most 256 of its samples.

    Returns:
        Tensors with one row per client: `loss`, the flattened `gradient`, and `smoothness`, the
        gradient's change per unit distance over one SGD step. All are zero for a client without
        data. `pixels` holds a random sample of each client's flattened uint8 images; it is empty
        unless all images have the same size and every client has data.

    Raises:
        FloatingPointError: an estimate is not finite.
    """
    samples_by_client = _draw_gradient_samples(clients)
    rows_with_data = [row for row, samples in enumerate(samples_by_client) if len(samples)]
    num_clients = len(clients.ids)
    # `clients.trained` maps each trainable parameter's name to a tensor of shape (clients, ...).
    parameter_count = sum(stacked[0].numel() for stacked in clients.trained.values())
    stats = {
        "loss": torch.zeros(num_clients, dtype=torch.float64),
        "gradient": torch.zeros(num_clients, parameter_count),
        "smoothness": torch.zeros(num_clients, dtype=torch.float64),
    }
    if rows_with_data:
        estimates = _estimate_at_initial_model(clients, samples_by_client, rows_with_data)
        for name, value in estimates.items():
            stats[name][rows_with_data] = value.cpu().to(stats[name].dtype)
    not_finite = ~stats["smoothness"].isfinite()
    if not_finite.any():
        client = clients.ids[int(not_finite.nonzero()[0])]
        raise FloatingPointError(
            f"initial gradients, client {client}: the gradient is NaN or infinite after one SGD "
            f"step with local.lr={clients.run.local.lr:g}; lower the learning rate"
        )
    return Payload(stats) | _pixels(clients)


def _estimate_at_initial_model(
    clients: Clients, samples_by_client: list[np.ndarray], rows_with_data: list[int]
) -> dict[str, torch.Tensor]:
    """Return the loss, gradient and smoothness of the clients in `rows_with_data`, one row each."""
    # All clients' samples are concatenated into one batch, and `batch_sizes` says how many of them
    # belong to each client.
    sample_indices = torch.from_numpy(
        np.concatenate([samples_by_client[row] for row in rows_with_data])
    )
    # `clients.model` is the learner, which runs the model for many clients at once. `data.stored`
    # holds the samples in the form that it expects.
    inputs = clients.data.stored.inputs[sample_indices].to(clients.model.device)
    labels = clients.data.labels[sample_indices].to(clients.model.device)
    batch_sizes = [len(samples_by_client[row]) for row in rows_with_data]

    # The smoothness is ‖g′ − g‖ / ‖η g‖, with the gradients g before and g′ after one SGD step.
    params = clients.trained.at(rows_with_data)
    # `gradients` returns each client's gradients, by parameter name, and its mean loss.
    grads, losses = clients.model.gradients(params, inputs, labels, batch_sizes)
    eta = clients.run.local.lr
    stepped_params = Payload({name: value - eta * grads[name] for name, value in params.items()})
    stepped_grads, _ = clients.model.gradients(stepped_params, inputs, labels, batch_sizes)
    gradient = torch.cat([grad.flatten(1) for grad in grads.values()], 1)  # (clients, parameters)
    stepped_gradient = torch.cat([grad.flatten(1) for grad in stepped_grads.values()], 1)
    gradient_change = (stepped_gradient - gradient).norm(dim=1)
    step_length = (eta * gradient.norm(dim=1)).clamp(min=1e-30)
    return {"loss": losses, "gradient": gradient, "smoothness": gradient_change / step_length}


def _draw_gradient_samples(clients: Clients) -> list[np.ndarray]:
    """Return up to `GRADIENT_SAMPLES` of each client's samples, as indices into `clients.data`."""
    samples_by_client = []
    for client, all_samples in zip(clients.ids, clients.data.rows, strict=True):
        # The samples are shuffled, because they may be sorted by label. Each use of randomness has
        # a named stream, which is "slopes" for these gradients. The 0 is the round.
        rng = seeds.stream(clients.run.seed, "slopes", 0, client)
        samples_by_client.append(rng.permutation(all_samples)[:GRADIENT_SAMPLES])
    return samples_by_client


def _pixels(clients: Clients) -> Payload:
    """Sample a fixed number of images per client, in a tensor (clients, images, pixels).

    SSD-FL measures how much two clients' inputs differ by the energy distance between these images.
    """
    from fedscale.regimes.ssdfl.heterogeneity import IMAGES_PER_DEVICE

    train_set = clients.dataset.train
    # A dataset may combine several sources, and `train_set.images` has one array for each of them.
    has_one_image_size = len({images.shape[1:] for images in train_set.images}) == 1
    sample_counts = clients.client_stats["samples"]  # This covers all clients of the run.
    if not (has_one_image_size and train_set.has_images and sample_counts.all()):
        return Payload(pixels=torch.zeros(len(clients.ids), 0, 0, dtype=torch.uint8))
    channels = 1 if train_set.grey else 3  # Grayscale images have one feature per pixel.
    pixels_by_client = []
    # `clients.rows` has each client's indices into `train_set`, which holds the raw images.
    for client, indices in zip(clients.ids, clients.rows, strict=True):
        # The ID is shifted by 1, because a baseline with random clusters (CSTC) draws them from
        # this stream with the ID 0.
        rng = seeds.stream(clients.run.seed, "clusters", 0, client + 1)
        picked = rng.choice(indices, IMAGES_PER_DEVICE, replace=len(indices) < IMAGES_PER_DEVICE)
        # `train_set.groups` yields a (positions, images) pair for each source. The images have the
        # shape (count, height, width, channels).
        images = np.concatenate([images for _, images in train_set.groups(np.sort(picked))])
        pixels_by_client.append(images[..., :channels].reshape(IMAGES_PER_DEVICE, -1))
    return Payload(pixels=torch.from_numpy(np.stack(pixels_by_client)))


def bound_constants(run: RunSettings, client_stats: ClientStats) -> dict[str, Any]:
    """Collect the inputs of SSD-FL's convergence bounds as keyword arguments of `form_clusters`.

    The gradient norm bound and the smoothness constants come from the client measurements in
    `client_stats`, unless the user set `regime.bound` or `regime.gamma`.
    """
    regime: Any = run.regime
    # The default of both settings is 0, which selects the estimate.
    bound = regime.bound or float(np.linalg.norm(client_stats["gradient"], axis=1).max())
    gamma = np.full(run.data.clients, regime.gamma) if regime.gamma else client_stats["smoothness"]
    class_counts = client_stats["labels"]  # (clients, classes)
    classes = np.arange(class_counts.shape[1])
    pixels = client_stats["pixels"]
    return {
        # A client with the class counts [2, 0, 1] gets the labels [0, 0, 2].
        "labels": [np.repeat(classes, counts) for counts in class_counts],
        "samples": [images / 255 for images in pixels] if pixels.size else None,
        "optimizers": describe_optimizers(run),
        "eta": run.local.lr,
        "tau_a": regime.tau_a,  # the training steps within clusters per cycle
        "tau_r": regime.tau_r,  # the global gossip steps per cycle
        "B": bound or 1.0,  # the bound on the gradient norm, or 1 if all gradients are zero
        "gamma": gamma.tolist(),  # each client's smoothness constant
        # This is the tolerated disagreement between models. SSD-FL's baselines, such as CSTC, also
        # evaluate the bounds, but lack this setting and get SSD-FL's default.
        "tolerance": getattr(regime, "tolerance", 10.0),
        "loss": client_stats["loss"].tolist(),
        "gradients": client_stats["gradient"],
    }


def describe_optimizers(run: RunSettings) -> list[tuple[str, float, float]]:
    """Return the name, proximal coefficient μ and momentum ρ of every client's optimizer."""
    if run.optimizer.key == "mixed":  # Each client has a randomly assigned optimizer.
        return assign_optimizers(run.seed, range(run.data.clients))
    momentum = getattr(run.optimizer, "momentum", 0.0)
    proximal_coefficient = getattr(run.local, "mu", 0.0)
    shared = (run.optimizer.display_name, proximal_coefficient, momentum)
    return [shared] * run.data.clients


def form_groups(run: RunSettings, client_stats: ClientStats) -> Groups:
    """Cluster the clients with Algorithm 1 of the SSD-FL paper.

    Raises:
        ValueError: a clustering option or a measured client statistic is invalid.
    """
    from fedscale.regimes.ssdfl.clusters import form_clusters

    regime: Any = run.regime  # Importing its class, `SSDFL`, would create a cycle.
    formed = form_clusters(
        run.graph.network(run),  # the topology as a NetworkX graph
        **bound_constants(run, client_stats),
        lazy=regime.lazy,  # whether gossip uses the mixing matrix (I + W)/2 instead of W
        # A cluster is well connected if its conductance reaches a threshold. These two settings
        # select the threshold's formula, and the cluster size that enters it.
        threshold=regime.threshold,
        threshold_size=regime.threshold_size,
        **_rule_arguments(regime),
    )
    # `formed.members` is the selected clustering. `formed.candidates` is a DataFrame with a row for
    # each number of clusters that was tried, and its column "chosen" marks the selected one.
    rows: list[dict[Any, Any]] = formed.candidates.to_dict("records")
    return build_groups(run, formed.members, rows, formed.warnings)


def _rule_arguments(regime: Any) -> dict[str, Any]:
    """Return the arguments of `form_clusters` that say how it searches for a clustering.

    The algorithm repeatedly splits a cluster in two. `regime.clustering` selects a rule for this,
    and two further settings override parts of the rule unless they have the value "by_rule".
    """
    arguments = dict(CLUSTERING[regime.clustering])
    if regime.split != "by_rule":
        arguments["split"] = regime.split  # where a cluster is cut
    if regime.order != "by_rule":
        arguments["order"] = regime.order  # which cluster is split next
    return arguments


def build_groups(
    run: RunSettings,
    members: Sequence[Sequence[int]],
    rows: Sequence[dict[str, Any]] = (),
    warnings: tuple[str, ...] = (),
) -> Groups:
    """Return a `Groups` object with the clusters of clients and the rows to save about them.

    There is one row per candidate clustering. The selected clustering's row also stores the graph's
    edges and the clients' optimizers, for plotting.

    Args:
        run: the run's configuration.
        members: the client IDs of each cluster.
        rows: one dict per candidate clustering; if empty, one row is created for `members`.
        warnings: caveats to record with the result.
    """
    from fedscale.regimes.ssdfl.clusters import COLUMNS

    edges = round_edges(run)
    if (num_components := len(edges.components())) > 1:
        problem = f"the graph has {num_components} disconnected components"
        warnings = (*warnings, f"{problem}; graph.connect=bridge joins them")
    # The baselines have fixed clusters and no candidates, so they get a single row. It fills only
    # three of the result table's `COLUMNS`. "S" is the number of clusters.
    empty_row = dict.fromkeys(COLUMNS)
    only_row = {**empty_row, "S": len(members), "clusters": members, "chosen": True}
    candidates = rows or [only_row]

    links = edges.pairs.tolist()  # the two client IDs of each edge
    optimizer_names = [name for name, _, _ in describe_optimizers(run)]
    plot_data: dict[str, Any] = {"links": links, "optimizers": optimizer_names}
    no_plot_data: dict[str, Any] = {"links": None, "optimizers": None}
    table = [row | (plot_data if row["chosen"] else no_plot_data) for row in candidates]
    return Groups([list(cluster) for cluster in members], table, warnings)

"""What an evaluation sends from the workers to the orchestrator, which makes table rows of it."""

from __future__ import annotations

from typing import TypedDict

import numpy as np

from fedscale.algorithms.runtime.effort import Effort

Columns = dict[str, np.ndarray]
"""One value per client for each of several result columns, by name."""


class _GroupDetails(TypedDict, total=False):
    """The items of a `GroupReport` that only some evaluations have."""

    # If each client is scored on its held-out samples (`data.local_test`)
    weight: np.ndarray
    """The number of those samples, or of their target tokens in next-token prediction."""

    # If all clients are scored on the global test set
    score_sum_per_sample: np.ndarray
    """Each test sample's score, summed over the group's clients, for the confidence interval."""
    weight_own: np.ndarray
    """The weight of each client's own test samples, if the dataset assigns them to clients."""

    # If clients have their own test samples, in either of these ways
    own: Columns
    """The loss and further metrics on those samples; NaN where a metric is undefined."""
    own_failures: Columns
    """True where a value of `own` is missing because of the predictions, and not of the labels."""
    note_weights: Columns
    """The clients' weights in the mean of a metric that uses only some of their samples."""

    # In a test, but not in the validation of early stopping
    columns: Columns
    """For the table of clients only: their descriptions, and what they last logged in training."""
    answers: list[dict[str, str]] | None
    """The text that the first client has generated, if the task generates any."""

    # Added once the models have been scored
    prompts: np.ndarray
    """The number of soft prompts in each client's model."""
    latest: Columns
    """The last values that an algorithm has logged during this evaluation."""
    effort: Effort
    """The training that an algorithm has done during this evaluation, such as fine-tuning."""


class GroupReport(_GroupDetails):
    """The metrics of a group of clients. An array has one value per client, unless it says not."""

    score: np.ndarray
    """The task's main metric, such as the accuracy."""
    score_own: np.ndarray
    """That metric on data that is distributed like the client's own."""
    loss: np.ndarray
    notes: Columns
    """All further metrics, such as {"f1": [0.75, 0.6]}."""


class WorkerReport(TypedDict):
    """The metrics of one worker's clients."""

    chunks: list[GroupReport]
    warnings: list[str]
    seconds: float


class PopulationReport(TypedDict, total=False):
    """The metrics of all clients together. A score is None if it was not computed."""

    measure: str
    """The name of the task's main metric."""
    images: int
    """The number of samples in the global test set, even if they are not images."""
    averaged: float | None
    """The score of the clients' averaged model on that set."""
    unseen: float | None
    """The mean score of the clients that never train, if the run has any."""
    warnings: list[str]
    seconds: float

    # These result columns compare the clients' models.
    consensus_error: float | None
    disagreement: float | None
    prompt_norm: float | None
    prompt_spread: float | None
    head_error: float | None

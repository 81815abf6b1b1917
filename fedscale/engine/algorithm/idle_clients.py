"""Decide what a client of an `Algorithm` sends and receives in a step in which it does not train.

Such a client was not sampled, or has no data, or participates in a step that only exchanges models.
No hook runs for it, but the aggregation and the count of the traffic still need its result.

Two of the client's stored arrays, called entries, describe its update:

- MASK has a 1 for each model tensor that the update has, and otherwise a 0.
- UPDATE has the update's dict without those tensors, encoded as bytes. A custom `aggregate` gets an
  update only from the clients that have set this entry in the current step.
"""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime.entries import MASK, UPDATE
from fedscale.core.steps.step import Step
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.blocks import Entries
from fedscale.engine.rounds.local_result import LocalResult


def idle_result(
    runner: AlgorithmRunner, step: Step, block: Entries, is_active: bool, has_data: bool
) -> LocalResult:
    """Return the result of one client that does not train.

    The model tensors that the result names as `withheld` do not count as traffic.

    Args:
        runner: says which hooks the algorithm overrides.
        step: the plan of the exchange.
        block: the client's stored entries.
        is_active: whether the client participates in the step.
        has_data: whether the client has training samples.
    """
    result = LocalResult(changed={}, loss=np.full(1, np.nan, np.float32))
    if runner.has_custom_aggregate and _only_exchanges_model(runner, step, is_active, has_data):
        # A custom `aggregate` reads only updates, so the client's model is sent as one.
        is_sent = _last_sent(runner, block)
        result.changed[UPDATE] = _encode_resent_update(runner, is_sent)
        result.changed[MASK] = is_sent.astype(np.float32)[None]
        result.withheld = _unsent_names(runner, is_sent)
        return result

    if runner.has_custom_broadcast:
        result.download = np.zeros(1)  # The hook has sent this client no bytes.
    if not runner.has_custom_aggregate:
        # The default aggregation is offered the same tensors as in the client's last update.
        result.withheld = _unsent_names(runner, _last_sent(runner, block))
    elif not runner.protects_whole_message:
        result.withheld = set(runner.models.names)  # The hook gets no update from this client.
    elif step.train and is_active:
        # Under privacy, a missing update would reveal that a sampled client has no data. Such a
        # client therefore sends its whole, unchanged model.
        result.changed[UPDATE] = runner.model_only_update
        result.changed[MASK] = np.ones_like(block[MASK])
    return result


def _only_exchanges_model(
    runner: AlgorithmRunner, step: Step, is_active: bool, has_data: bool
) -> bool:
    """Return whether a client participates in a step that has messages but no training."""
    if step.train or not is_active:
        return False
    # A client without data stays out, except under privacy, where its absence would show that.
    if not has_data and not runner.protects_whole_message:
        return False
    return bool(step.message_counts.values.any())


def _last_sent(runner: AlgorithmRunner, block: Entries) -> np.ndarray:
    """Return a flag per model tensor, which says whether the client's last update had it."""
    is_sent: np.ndarray = block[MASK][0] > 0
    if runner.protects_whole_message:  # Under privacy, every tensor is always sent.
        is_sent[:] = True
    return is_sent


def _encode_resent_update(runner: AlgorithmRunner, is_sent: np.ndarray) -> np.ndarray:
    """Return the entry UPDATE for an update that has only the model tensors in `is_sent`."""
    # An algorithm declares the keys of its updates in `uploads`. Only "model" can be resent.
    other_uploads = set(runner.algorithm.uploads or ()) - {"model"}
    if other_uploads or not is_sent.any():
        raise runner.hooks.error(
            "aggregate",
            f"{runner.run.regime.as_setting} has a round without training, in which clients can "
            'send only "model"; train in every round, or upload only "model"',
        )
    # Frozen weights are the same for all clients, so they never travel. An update with the whole
    # model only lists their keys, as in {"model": {"encoder.weight": None}}, and the receiver fills
    # in its own copies.
    frozen_keys = dict.fromkeys(runner.models.frozen) if is_sent.all() else {}
    row, _ = runner.codec.encode("client_update", {"model": frozen_keys}, label="")
    return row


def _unsent_names(runner: AlgorithmRunner, is_sent: np.ndarray) -> set[str]:
    """Return the entry names of the model tensors whose flag in `is_sent` is False."""
    return {name for name, flag in zip(runner.models.names, is_sent, strict=True) if not flag}

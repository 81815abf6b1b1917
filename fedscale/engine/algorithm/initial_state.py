"""Create the state with which a run of an `Algorithm` starts, by calling its `initialize` hook.

The engine stores state as a `Block`: a dict of named arrays, called entries, with one row per
client. All clients start alike, so every entry here has a single row.
"""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.effort import Effort
from fedscale.algorithms.runtime.entries import CLIENT, FIXED, LOGS, MASK, SERVER, STALENESS, UPDATE
from fedscale.algorithms.runtime.parties import Server
from fedscale.algorithms.runtime.values import EMPTY
from fedscale.core.part import overrides_hook
from fedscale.engine.algorithm.runner import SERVER_ID, AlgorithmRunner
from fedscale.engine.context import NO_STEP
from fedscale.store.checkpoints.state import Block


def initial_state(runner: AlgorithmRunner, block: Block) -> Block:
    """Call `initialize`, and return the entries that all clients and the server start with.

    `block` has the initial model. The result has only those of its tensors that the hook changed.
    """
    entries = _empty_entries(runner)
    has_empty_clients = not runner.context.client_stats["samples"].all()
    if runner.has_custom_aggregate and runner.run.regime.key == "push_sum" and has_empty_clients:
        raise runner.hooks.error(
            "aggregate",
            "push-sum needs an update from every client, but some have no samples; choose a "
            "partition without empty clients",
        )
    server = runner.server(NO_STEP, block | entries)
    if overrides_hook(runner.algorithm, "initialize"):
        entries |= _initialize(runner, server, block)
    return entries


def _empty_entries(runner: AlgorithmRunner) -> Block:
    """Return the entries besides the model's tensors, as they are before any hook has run."""
    # `uploads` declares the keys of the algorithm's updates, and is None if it declares none.
    sends_model = runner.algorithm.uploads is None or "model" in runner.algorithm.uploads
    num_tensors = len(runner.models.names)
    entries: Block = {
        # An update may hold only a part of the model. For example, the row [1, 1, 0, 0] says
        # that the client sends the first two of four tensors, so only those are aggregated.
        MASK: np.full((1, num_tensors), sends_model, np.float32),
        CLIENT: EMPTY,  # the encoded `client.state`
        SERVER: EMPTY,  # the encoded `server.state`
        LOGS: EMPTY,  # the encoded values that the client has last passed to `client.log`
    }
    if runner.has_custom_aggregate:
        # These two entries supply the rest of each `Update` that the hook receives.
        entries[UPDATE] = EMPTY  # the encoded items besides the model's tensors
        entries[STALENESS] = np.zeros(1, np.int64)  # `update.staleness`
    return entries


def _initialize(runner: AlgorithmRunner, server: Server, block: Block) -> Block:
    """Call `initialize`, and return the entries that it has changed."""
    # `setting.fixed` names the parameters that `initialize` has frozen. It may still hold those
    # of an earlier call.
    runner.environment.fixed.clear()
    trainable = [key for key, value in server.model.named_parameters() if value.requires_grad]
    # The engine stores only tensors, so it warns if the hook changes the model's structure,
    # such as the classes and options of its layers.
    structure_before = advice.structure(server.model)

    runner.hooks.call("initialize", server, SERVER_ID)

    # A party's `_activity` records what the hook has done besides returning a value. Its
    # `effort` counts the samples and the trainable weights in the hook's backward passes.
    measured = server._activity.effort
    runner.initial_effort = Effort(measured.samples, measured.weights)
    changed = runner.codec.changed_server_tensors("initialize", server, block)
    if changed and runner.run.warm_start:
        text = "warm_start: the algorithm's initialize() changes the saved weights"
        runner.context.warnings.add(text)
    changed |= runner.codec.encode_changed_state("initialize", server, SERVER)
    runner.outcomes.add_initial(changed)
    structure_after = advice.structure(server.model)
    runner.context.warnings.update(advice.structure_warnings(structure_before, structure_after))

    frozen = [
        key
        for key, value in server.model.named_parameters()
        if key in trainable and not value.requires_grad
    ]
    # Parameters that the hook has frozen, such as a head, are to be frozen on the clients too.
    # The entry FIXED carries their names to `runner.restore`. If the hook has frozen all
    # parameters, however, the clients would have nothing to train, so that is not passed on.
    if frozen and frozen != trainable:
        changed[FIXED], _ = runner.codec.encode("initialize", frozen, label="")
    return changed

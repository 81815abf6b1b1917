"""Add a round's models to their averages, as `swa_utils.AveragedModel.update_parameters` does.

The averages mirror the clients' state. A tensor that all clients share, such as a layer of the
global model, has one average, and a client's own tensor has its own.
"""

from __future__ import annotations

import numpy as np

from fedscale.config import ConfigError, RunConfig
from fedscale.config.weight_averaging import WeightAveraging
from fedscale.core.payload import BUFFERS, Payload
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.engine.context import RunContext
from fedscale.engine.device_store import DeviceStore
from fedscale.engine.errors import error_context
from fedscale.models.entries import is_model_entry
from fedscale.store.checkpoints.state import Block, as_rows
from fedscale.store.checkpoints.weight_averages import AVERAGE


def check_fixed_sizes(run: RunConfig, initial: Block) -> None:
    """Raise a ConfigError if a run averages tensors that a custom component may resize."""
    if run.weight_averaging and blocks.is_ragged(initial):
        raise ConfigError(
            f"{run.weight_averaging.as_setting}: the model's tensors can change in size, so they "
            "have no average; remove the weight_averaging settings"
        )


def add_round(context: RunContext, state: DeviceStore, averages: DeviceStore, round: int) -> None:
    """Add the models that a worker's `state` has after `round` to its `averages`."""
    averaging = context.run.weight_averaging
    assert averaging is not None
    num_averaged = averaging._num_averaged(round - 1)
    model_bytes = sum(value.nbytes for value in context.initial_model.values())
    device = context.device_for((), model_bytes)
    names = list(filter(is_model_entry, state.names))

    def updated(old: Entries, models: Entries, count: int) -> Entries:
        current = blocks.views(models, device, count)
        if num_averaged:
            new = _blend(averaging, blocks.tensors(old, device, count), current, num_averaged)
        else:
            new = blocks.tensors(current, device)
        return blocks.storable({AVERAGE + name: value for name, value in new.items()})

    with error_context(f"round {round}, weight averaging", context.clients):
        # A client keeps an average of its own even if it has since adopted a shared model.
        own = [
            name for name in names if name in state.private or AVERAGE + name in averages.private
        ]
        own_averages = [AVERAGE + name for name in own] if num_averaged else []
        stateful = np.union1d(state.stateful_clients(own), averages.stateful_clients())
        for ids in context.chunks(stateful, state.row_bytes):
            old = averages.load(ids, copy=False, names=own_averages)
            new = updated(old, state.load(ids, copy=False, names=own), len(ids))
            averages.write(as_rows(new, ids), owned=new)

        # These come last, because a client that has just got its own rows continues the old ones.
        common = [name for name in names if _is_shared_by_any(context, averages, AVERAGE + name)]
        old = averages.load_defaults(AVERAGE + name for name in common if num_averaged)
        averages.set_defaults(updated(old, state.load_defaults(common), 1))


def _is_shared_by_any(context: RunContext, averages: DeviceStore, name: str) -> bool:
    """Return whether a client, on this or another worker, may use an average's shared value."""
    return len(averages.stateful_clients([name])) < context.run.data.clients


def _blend(
    averaging: WeightAveraging, old: Payload, current: Payload, num_averaged: int
) -> Payload:
    """Update the averages `old` in place, and return them under the names of `current`."""
    averages = Payload({name.removeprefix(AVERAGE): value for name, value in old.items()})
    averaged_names = []
    for name, value in current.items():
        is_copied = name.startswith(BUFFERS) and not averaging.use_buffers
        if is_copied or not value.is_floating_point():
            averages[name].copy_(value)
        else:
            averaged_names.append(name)
    if averaged_names:
        update = averaging._multi_avg_fn()
        tensors = [averages[name] for name in averaged_names]
        update(tensors, [current[name] for name in averaged_names], num_averaged)
    return averages

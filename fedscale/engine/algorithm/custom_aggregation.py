"""Aggregate the updates of an `Algorithm`, by the run's own rule or by its `aggregate` hook.

`aggregate_updates` chooses between the two. The receivers of the updates are either a central
server or a group of gossip nodes. A typical hook looks like this:

    def aggregate(self, server, updates):
        super().aggregate(server, updates)  # This loads the mean into `server.model`.
        server.state["losses"] = [update["loss"] for update in updates]

The hook thus works with a module and with Python values. The engine instead keeps everything as
entries, which are named tensors with one row per client. Each tensor of the model is one entry, and
a Python value such as `server.state` is one entry whose rows hold its encoded bytes.

`_CustomAggregation` calls the hook for each receiver, and turns its effects back into entries.
`UpdateDecoder` builds the hook's `updates`, and `DefaultAggregation` serves `super().aggregate()`.
"""

from __future__ import annotations

import cmath
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.entries import CLIENT, NODE_OPTIMIZERS, SERVER, UPDATE, UPLOADS
from fedscale.algorithms.runtime.hook_errors import not_finite_error
from fedscale.algorithms.runtime.parties import Server, Update
from fedscale.algorithms.runtime.values import EMPTY
from fedscale.core.payload import Payload
from fedscale.engine import blocks
from fedscale.engine.algorithm.arrivals import MixingWeights
from fedscale.engine.algorithm.default_aggregation import DefaultAggregation
from fedscale.engine.algorithm.partial_updates import aggregate_partial_updates
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.algorithm.server_hooks import finish_server_hook
from fedscale.engine.algorithm.update_decoder import UpdateDecoder
from fedscale.engine.blocks import Entries
from fedscale.engine.client_axis import client_row
from fedscale.engine.device_store import DeviceStore, HoldEntry
from fedscale.engine.rounds.aggregation import Combine, weighted_means
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Near
from fedscale.updates.transform import transforms


def aggregate_updates(
    runner: AlgorithmRunner,
    report: StageReport,
    store: DeviceStore | None,
    neighbourhood: Near,
    means: Payload,
    combine: Combine,
) -> Payload:
    """Return the receivers' new entries as a `Payload`, which is a dict of tensors.

    Args:
        runner: runs the algorithm's hooks on this worker.
        report: collects the hook's logs and costs.
        store: may keep the receivers' new state on the GPU, instead of its encoding.
        neighbourhood: the inputs of the aggregation, which has these attributes:

            - `ids` and `senders` are the client IDs of the receivers and of the senders.
            - `weights` is the mixing matrix, with the shape (receivers, senders).
            - `before` has the receivers' entries from before local training.
            - `payload` has the receivers' entries from after local training.
            - `received` has the entries that the senders have sent.

        means: the entries that the workers have already averaged for a server.
        combine: the run's own aggregation. It takes a neighbourhood and `means`, and returns the
            receivers' new entries.
    """
    # Besides its model, a client sends up to three entries whose names start with `UPLOADS`:
    #
    # - MASK says which of the model's tensors the client has included in its update.
    # - UPDATE has the update's other items, such as {"loss": 0.3}, as encoded bytes.
    # - STALENESS is the update's age in an asynchronous run.
    #
    # They are moved to `extras`, so that only the model stays in `received`.
    received = neighbourhood.received
    extras = {name: received.pop(name) for name in list(received) if name.startswith(UPLOADS)}
    if not runner.has_custom_aggregate:
        return aggregate_partial_updates(runner, neighbourhood, extras, means, combine)

    # Transforms are the privacy, compression and attack components. They may replace the models
    # that the hook will see, as compressed gossip does.
    for transform in transforms(runner.run):
        transform._before_custom_merge(neighbourhood)
    state = _average_local_update_state(runner, neighbourhood)
    aggregation = _CustomAggregation(runner, report, store, neighbourhood, extras, combine)
    return aggregation.result() | state


def _average_local_update_state(runner: AlgorithmRunner, neighbourhood: Near) -> Payload:
    """Remove what the method's local update has sent from the neighbourhood, and average it.

    SCAFFOLD's global variate is the mean of all clients' variates only with the protocol's own
    weights, so it does not depend on what the hook does with the updates.
    """
    step = neighbourhood.step
    names = runner.local_update.sent_names if runner.local_update else ()
    received = {name: neighbourhood.received.pop(name) for name in names}
    means = weighted_means(step, neighbourhood.weights, received, are_finite=False)
    if step.order == "combine":  # The clients have sent their state from before training.
        for name in names:
            means[name] = means[name] + (neighbourhood.payload[name] - neighbourhood.before[name])
    return means


class _CustomAggregation:
    """Calls `aggregate` for each receiver of a neighbourhood, with its senders' updates.

    The receivers' entries exist in two versions: `old_entries` are those that the hooks get, and
    `result` returns the new ones. A `receiver_row` is a receiver's row in either of them.
    """

    def __init__(
        self,
        runner: AlgorithmRunner,
        report: StageReport,
        store: DeviceStore | None,
        neighbourhood: Near,
        extras: dict[str, Tensor],
        combine: Combine,
    ) -> None:
        self.runner = runner
        self.run = runner.run
        self.models = runner.models  # This converts between state dicts and entries.
        self.hooks = runner.hooks
        self.codec = runner.codec
        self.report = report
        self.store = store
        self.neighbourhood = neighbourhood
        self.decoder = UpdateDecoder(runner, neighbourhood, extras)

        # A hook expects `server.model` to be the model from before local training. The stored state
        # must be up to date, however, so three entries come from after training:
        #
        # - SERVER holds `server.state`.
        # - CLIENT holds a gossip node's `server.client.state`.
        # - NODE_OPTIMIZERS holds the state of the optimizers that a node's hook created earlier.
        current_state = neighbourhood.payload.only(SERVER, CLIENT, NODE_OPTIMIZERS)
        self.old_entries = neighbourhood.before | current_state
        self.old_block = blocks.storable(self.old_entries)
        self.default_aggregation = DefaultAggregation(
            runner, neighbourhood, self.old_entries, combine
        )
        # All receivers write their models into these entries, which saves stacking them afterwards.
        self.new_model_entries: dict[str, Tensor] = {}

    def result(self) -> Payload:
        """Return the new tensors and state of all receivers."""
        num_receivers = len(self.neighbourhood.ids)
        with self.hooks.session():
            changed_by_receiver = [
                self._aggregate_receiver(receiver_row) for receiver_row in range(num_receivers)
            ]

        # The result always has the model and the server's state. They start with their old values.
        initial_names = (*self.neighbourhood.received, SERVER)
        result = Payload({name: self.old_entries[name] for name in initial_names})
        # An entry that any hook has changed consists of the changed rows and the others' old rows.
        changed_names = dict.fromkeys(name for changed in changed_by_receiver for name in changed)
        for name in changed_names:
            if name in self.new_model_entries:  # The changed rows are already in place.
                result[name] = self._completed_tensor(name, changed_by_receiver)
            elif name in result:  # For example, this is the server's state.
                result[name] = _stacked_state(name, changed_by_receiver, old=self.old_entries[name])
            else:  # This is other state, such as CLIENT. If it is new, it has no old rows.
                old = self.neighbourhood.payload.get(name)
                result[name] = _stacked_state(name, changed_by_receiver, old)
        self._check_finite()
        # The entry UPDATE holds the encoded updates. They have been used, so it is reset to EMPTY,
        # which is the encoding of no value.
        return result | {UPDATE: torch.tensor(EMPTY).expand(num_receivers, -1)}

    def _aggregate_receiver(self, receiver_row: int) -> Entries:
        """Run the hook for one receiver, and return that receiver's rows of the changed entries."""
        runner = self.runner
        neighbourhood = self.neighbourhood
        has_central_server = self.run.regime.server
        receiver_id = 0 if has_central_server else neighbourhood.ids[receiver_row]
        updates = self.decoder.updates_for(receiver_row, receiver_id)
        if not updates:
            return {}
        # The hook may edit the updates, so this is noted before it runs.
        has_models = any(update.get("model") for update in updates)

        old_rows = client_row(self.old_block, receiver_row)
        server = runner.server(neighbourhood.step, old_rows, "aggregate", node=receiver_id)
        if NODE_OPTIMIZERS in old_rows:
            # An optimizer that the hook creates resumes from this state. A `Server` refuses
            # assignments to its private attributes, so they go through `vars`.
            vars(server)["_optimizer_states"] = self.codec.decode(old_rows[NODE_OPTIMIZERS])
        mixing_weights = MixingWeights(updates)
        super_rows = self._call_hook(server, receiver_row, receiver_id, updates, mixing_weights)
        self._check_aggregation(mixing_weights, has_models)

        # A central server normally has a single row, that of client 0. If a custom component needs
        # all clients at once, every client has a row and repeats the server's work. The logs and
        # costs of the repetitions go to a report that is discarded.
        repeats_central_server = neighbourhood.ids[receiver_row] != receiver_id
        report = StageReport() if repeats_central_server else self.report
        hold = self.store.holder(int(neighbourhood.ids[receiver_row])) if self.store else None
        state_rows = finish_server_hook(runner, "aggregate", server, receiver_id, report, hold)

        model_rows = {}
        if "model" in vars(server):  # This cached property is there only if the hook has used it.
            model_rows = self.models.write(
                self.codec.server_state_dict("aggregate", server),
                like=old_rows,
                block=self.new_model_entries,
                row_index=receiver_row,
                num_rows=len(neighbourhood.ids),
            )
        if has_models and not state_rows and self._ignored_its_senders(receiver_row, model_rows):
            runner.context.warnings.add(advice.UNCHANGED_SERVER)
        return super_rows | model_rows | state_rows | self._optimizer_states_to_store(server, hold)

    def _call_hook(
        self,
        server: Server,
        receiver_row: int,
        receiver_id: int,
        updates: list[Update],
        mixing_weights: MixingWeights,
    ) -> Entries:
        """Call `aggregate(server, updates)`, and return the rows that `super()` has changed."""
        changed: Entries = {}

        def default_aggregate(chosen: list[Update]) -> None:
            """Load the aggregate of the updates that the hook has chosen into `server.model`."""
            with server._activity.uncounted():  # The run's own rule takes no simulated time.
                merged = self.default_aggregation.apply(server, receiver_row, chosen, changed)
            changed.update(merged)
            mixing_weights.record_default_aggregation(chosen)

        vars(server)["_aggregate"] = default_aggregate  # `Algorithm.aggregate` calls it.
        with self.runner.counting_operations(server):  # Simulated time needs the hook's FLOPs.
            self.hooks.call("aggregate", server, receiver_id, updates)
        del vars(server)["_aggregate"]  # The reference cycle would keep the model alive.
        return changed

    def _check_aggregation(self, mixing_weights: MixingWeights, has_models: bool) -> None:
        """Reject a hook that has skipped the run's aggregation, and note if it has reweighted."""
        position = self.neighbourhood.step._position
        has_called_super = bool(mixing_weights.applied)
        # If a round has several exchanges, one without models need not aggregate, but some must.
        should_aggregate = has_models or position.exchanges == 1
        called_in = self.runner.exchanges_with_super
        called_in[position.exchange] = has_called_super or called_in.get(position.exchange, False)
        is_never_called = len(called_in) == position.exchanges and not any(called_in.values())
        is_skipped = is_never_called or (should_aggregate and not has_called_super)
        # An aggregation rule other than the mean, or a server optimizer, needs `super()`.
        components_needing_super = self.runner.components_needing_super
        if components_needing_super and is_skipped:
            problem = f"{components_needing_super[0].as_setting} was not applied"
            raise self.hooks.conflict(
                "aggregate", f"{problem}; call super().aggregate() in every round"
            )
        # If a node has replaced the graph's weights, the results omit the graph's mixing rate.
        if should_aggregate:
            self.report.has_own_weights |= mixing_weights.were_replaced(self.runner)

    def _ignored_its_senders(self, receiver_row: int, model_rows: dict[str, Tensor]) -> bool:
        """Return whether a receiver has kept its model, although it has received other ones."""
        device = self.default_aggregation.device
        has_changed = any(
            not self.old_entries[name][receiver_row].equal(value.to(device))
            for name, value in model_rows.items()
        )
        if has_changed:
            return False
        sender_rows = np.flatnonzero(self.decoder.weights[receiver_row])
        return any(
            not torch.allclose(received[sender_row], self.old_entries[name][receiver_row])
            for name, received in self.neighbourhood.received.items()
            for sender_row in sender_rows
        )

    def _optimizer_states_to_store(self, server: Server, hold: HoldEntry | None) -> Entries:
        """Return the entry with the state of a gossip node's optimizers, or {} to discard it."""
        # As for the optimizers of `client_update`, the state is needed if the protocol keeps it for
        # the next step (`remember`), or the user keeps it between rounds (`carry`).
        is_needed = self.neighbourhood.step.remember or self.run.optimizer.carry
        if self.run.regime.server or not is_needed:
            return {}
        states = server._updated_optimizer_states()
        if not states:
            return {}
        hold_states = partial(hold, NODE_OPTIMIZERS) if hold else None
        encoded, _size = self.codec.encode("aggregate", states, "optimizer", hold_states)
        return {NODE_OPTIMIZERS: encoded}

    def _completed_tensor(self, name: str, changed_by_receiver: list[Entries]) -> Tensor:
        """Return a new model tensor, with the old rows of the receivers that did not write it."""
        tensor = self.new_model_entries[name]
        for receiver_row, changed in enumerate(changed_by_receiver):
            if name not in changed:
                tensor[receiver_row] = self.old_entries[name][receiver_row]
        return tensor

    def _check_finite(self) -> None:
        """Raise an error if the hook has written NaN or an infinity to a model."""
        # A finite sum rules both out cheaply. `cmath` also accepts complex weights.
        if cmath.isfinite(sum(value.sum() for value in self.new_model_entries.values())):
            return
        old_arrays = blocks.arrays(self.old_entries)
        for name, value in blocks.arrays(self.new_model_entries).items():
            # A buffer, such as an attention mask, may have been infinite from the start.
            if not (np.isfinite(value) | (value == old_arrays[name])).all():
                raise not_finite_error(
                    self.runner.algorithm, "aggregate", self.neighbourhood.step.round
                )


def _stacked_state(name: str, changed_by_receiver: list[Entries], old: Tensor | None) -> Tensor:
    """Return an entry with one row per receiver: its new value, or else its row of `old`."""
    rows = []
    for receiver_row, changed in enumerate(changed_by_receiver):
        if name in changed:
            rows.append(changed[name])
        elif old is not None:
            rows.append(old[receiver_row : receiver_row + 1])
        else:
            rows.append(EMPTY)
    if all(map(blocks.is_on_gpu, rows)):  # such as the momentum of a server optimizer
        return torch.cat(rows)
    arrays = blocks.arrays({str(number): row for number, row in enumerate(rows)})
    return torch.from_numpy(blocks.stack([*arrays.values()]))  # `stack` pads the rows.

"""Collect what a server's hook, such as `aggregate`, has left behind besides the model.

The server is the central one, or the one that every gossip node has. Such a node may also train in
the hook, through `server.client`. The hook's logs, traffic and training are in `server._activity`,
from which they are added to the round's `StageReport`.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.entries import CLIENT, SERVER
from fedscale.algorithms.runtime.parties import Party, Server
from fedscale.core.part import overrides_hook
from fedscale.engine.algorithm.runner import AlgorithmRunner, as_notes
from fedscale.engine.device_store import HoldEntry
from fedscale.engine.rows import StageReport
from fedscale.regimes.timing.fleet import CENTRAL_SERVER
from fedscale.store.checkpoints.state import Block
from fedscale.updates.transform import is_faulty


def finish_server_hook(
    runner: AlgorithmRunner,
    hook: str,
    server: Server,
    id: int,
    report: StageReport,
    hold: HoldEntry | None = None,
) -> Block:
    """After a server's hook, add its logs and costs to `report`; return the changed state.

    The result has the entry SERVER if the hook has changed `server.state`, and the entry CLIENT
    if it has changed `server.client.state`. In gossip, `id` is the node's client ID.
    """
    parties: dict[str, Party] = {SERVER: server}
    # `client`, like `model`, is a cached property, so `vars` has it only if the hook used it.
    if "client" in vars(server):
        parties[CLIENT] = server.client
    changed: Block = {}
    for name, party in parties.items():
        hold_state = partial(hold, name) if hold else None
        changed |= runner.codec.encode_changed_state(hook, party, name, hold_state)
    record_server_hook(runner, server, id, report, has_state=bool(changed))
    return changed


def record_server_hook(
    runner: AlgorithmRunner, server: Server, id: int, report: StageReport, has_state: bool
) -> None:
    """Add the logs and costs of a server's hook to `report`, and warn about likely mistakes.

    `has_state` is whether the hook has stored anything in the server's or its client's state.
    """
    activity = server._activity
    used_client = "client" in vars(server)
    if activity.logs:
        report.notes.append(as_notes(activity.logged()))

    # These are the bytes that the hook has declared with `count_bytes`. The report takes the
    # clients' point of view, so what a central server receives counts as sent.
    if runner.run.regime.server:
        report.bytes_sent += activity.received_bytes
        report.bytes_downloaded += activity.sent_bytes
    else:
        report.bytes_sent += activity.sent_bytes
        report.bytes_downloaded += activity.received_bytes

    # The effort is the number of samples and of weights in the hook's backward passes.
    report.effort.add(activity.effort)
    backward_passes = activity.meter.passes
    if used_client and backward_passes:  # A gossip node has trained in this hook.
        # If the hook has called `client.train`, `train_steps` is the exact number of steps.
        # Otherwise, it is 0 and the hook has its own training loop. `gradient_steps` estimates
        # that loop's steps from its optimizer calls, backward passes and batches.
        report.gradient_steps += activity.train_steps or activity.gradient_steps
    if activity.losses:  # The node has called `server.client.train`.
        # Both arrays have one element. The mask drops the loss if the node is an attacker.
        last_loss = np.array(activity.losses[-1:])
        is_honest = ~is_faulty(runner.run, np.array([id]))
        report.losses.append(last_loss[is_honest])
        _warn_about_training(runner, server, has_state)

    # If nodes mix after every mini-batch, the hook is called once per mini-batch, and `batch`
    # counts these calls from 1. `has_new_optimizer_state` says that the hook has built an optimizer
    # itself, whose momentum has started from nothing. That is expected in the first call, but
    # in a later one it means that the momentum of the previous mini-batch was lost.
    optimizer_started_empty = activity.has_new_optimizer_state
    if optimizer_started_empty and server._step._position.batch > 1:
        runner.context.warnings.add(advice.LOST_MOMENTUM)
    if runner.run.devices is not None:
        _record_delay(runner, server, id, report)


def _warn_about_training(runner: AlgorithmRunner, server: Server, has_state: bool) -> None:
    """Warn if the training in a node's server hook is discarded, or escapes an attack."""
    used_server_model = "model" in vars(server)
    # `server.client.model` is a copy that is discarded after the hook. Its training is lost
    # unless the hook has transferred it to `server.model` or to a state.
    used_client_model = "model" in vars(server.client)
    if used_client_model and not used_server_model and not has_state:
        runner.context.warnings.add(advice.TRAINED_COPY)
    # An attack's `corrupt` falsifies only the change that `client_update` makes.
    attack = runner.run.attack
    if used_server_model and attack and overrides_hook(attack, "corrupt"):
        runner.context.warnings.add(advice.UNATTACKED)


def _record_delay(
    runner: AlgorithmRunner, server: Server, node_id: int, report: StageReport
) -> None:
    """Add the bytes and operations of a server's hook to the inputs of the simulated clock."""
    activity = server._activity
    if "client" not in vars(server):  # Aggregation alone takes no simulated time.
        flops = 0.0
    elif activity.flop_counter:  # `runner.counting_operations` has measured them.
        flops = activity.flop_counter.total
    else:  # Estimate them from the samples that the node has loaded.
        training_flops, _ = runner.context.flops_per_sample
        flops = activity.samples * training_flops
    if activity.sent_bytes or activity.received_bytes or flops:
        party = CENTRAL_SERVER if runner.run.regime.server else node_id
        report.delays.append((party, activity.sent_bytes, activity.received_bytes, flops))

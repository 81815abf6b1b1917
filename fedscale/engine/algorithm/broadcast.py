"""Call a central server's custom `broadcast` hook once for each sampled client.

The hook runs on one worker, whereas the clients train on all of them. Its messages are therefore
encoded as bytes, and sorted into one `Inbox` per worker. A single worker keeps them on its GPU.
"""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime.entries import SERVER
from fedscale.algorithms.runtime.parties import Server
from fedscale.algorithms.runtime.values import Hold
from fedscale.core.steps.step import Step
from fedscale.engine.algorithm.runner import SERVER_ID, AlgorithmRunner, Inbox
from fedscale.engine.algorithm.server_hooks import finish_server_hook
from fedscale.engine.device_store import DeviceStore
from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport

RECENT_MESSAGES = 4
"""The number of earlier clients whose messages are searched for a duplicate of a new message."""


def create_inboxes(
    runner: AlgorithmRunner,
    step: Step,
    cohort: list[np.ndarray],
    store: DeviceStore,
    report: StageReport,
) -> list[Inbox]:
    """Return each worker's inbox.

    Args:
        runner: calls the algorithm's hooks.
        step: the plan of the exchange.
        cohort: for each worker, the IDs of its sampled clients.
        store: its shared values are the server's model and state.
        report: collects the hook's logs and costs.
    """
    block = store.load_defaults([*runner.models.names, SERVER])
    server = runner.server(step, block)
    ids = np.sort(np.concatenate(cohort))
    messages = _create_messages(runner, server, step, ids, store.hold_message)
    with error_context(f"round {step.round}", step.cohort.ids):
        changed = runner.codec.changed_server_tensors("broadcast", server, block)
        hold = store.holder(SERVER_ID)
        changed |= finish_server_hook(runner, "broadcast", server, SERVER_ID, report, hold)
    if changed:
        _refuse_if_cohort_is_secret(runner)

    inboxes = []
    for ids in cohort:
        own_messages = {client: messages[client] for client in ids.tolist() if client in messages}
        inboxes.append(Inbox(own_messages, changed))
    return inboxes


def _create_messages(
    runner: AlgorithmRunner, server: Server, step: Step, ids: np.ndarray, hold: Hold
) -> dict[int, tuple[np.ndarray, int]]:
    """Call `broadcast` for the clients with samples; return each encoded message and size."""
    messages = {}
    recent: list[tuple[np.ndarray, int]] = []  # The latest messages, newest first
    with runner.hooks.session():  # The calls share one setup, such as saving the RNG state.
        for client in ids.tolist():
            if not runner.context.client_stats["samples"][client]:
                continue
            with error_context(f"round {step.round}", [client]):
                message = runner.hooks.call_broadcast(server, client, hold)
            # A message is (encoded bytes, size). If a recent one has the same bytes, reuse that
            # object, so that it is stored and sent to a worker only once.
            equal = (earlier for earlier in recent if np.array_equal(earlier[0], message[0]))
            messages[client] = next(equal, message)
            recent = [messages[client], *recent[: RECENT_MESSAGES - 1]]
    return messages


def _refuse_if_cohort_is_secret(runner: AlgorithmRunner) -> None:
    """Raise an error under central privacy, where `broadcast` must not change the server.

    The hook sees the IDs of the sampled clients, and could leak them through such a change.
    """
    privacy = runner.run.privacy
    # In central privacy, the server adds the noise to the average of the updates. In local
    # privacy, each client adds its own, so the mechanism does not need that average.
    if privacy is not None and privacy._needs_average(runner.run):
        raise runner.hooks.error(
            "broadcast",
            "the server changed, which could reveal the sampled clients that "
            f"{privacy.as_setting} keeps secret; leave the server as it is, or set "
            "privacy.mode=local",
        )

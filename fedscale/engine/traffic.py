"""Count the bytes that clients upload and download in a round.

The byte columns of the results and the simulated clock both use these numbers.

A `block` is a dict of arrays or tensors with a row per client, and `step` is the plan of the round.
A transform, such as compression, may encode the parameters; `Outgoing` then has their new size.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.steps.step import Step
from fedscale.updates._transform import Outgoing, has_server, parameters


class Links(NamedTuple):
    """The receivers of one client's update, if they do not all get the same.

    Attributes:
        has_model: whether each of them gets the model tensors.
        extra_bytes: the size of what is meant for that receiver alone.
    """

    receivers: np.ndarray
    has_model: np.ndarray
    extra_bytes: np.ndarray


@dataclass(frozen=True)
class Traffic:
    """The number of bytes that a group of clients sends and receives in one round.

    Attributes:
        message: for each client, the bytes that it sends to one receiver.
        model: for each client, the bytes that a server sends it.
        sent, downloaded: the group's total bytes in each direction.
        prompts: the bytes of soft prompts that are included in `sent`.
        by_link: for a client with `Links`, the bytes that it sends to each receiver.
    """

    message: np.ndarray
    model: np.ndarray
    sent: float
    prompts: float
    downloaded: float
    by_link: np.ndarray | None = None

    @classmethod
    def of(  # noqa: PLR0917  (a released signature)
        cls,
        run: RunConfig,
        step: Step,
        ids: np.ndarray,
        block: Entries,
        sent: Sequence[str],
        outgoing: Outgoing | None,
        extra: float | np.ndarray,
        model: np.ndarray,
        links: Links | None = None,
    ) -> Traffic:
        """Count the traffic of the clients `ids` in the round `step`.

        Args:
            run, step, ids: the configuration, the round and the clients.
            block: the clients' tensors, by name.
            sent: the names of the tensors that the clients send.
            outgoing: their updates after the transforms; None if no transform was applied.
            extra: the bytes that a message holds besides these tensors.
            model: for each client, the bytes that a server sends it.
            links: the receivers, if there is one client and they do not all get the same.
        """
        # Up to the totals at the end, sizes are in bytes per message, with one value per client.
        parts = run.parts
        messages_sent = step.message_counts.at(ids)  # How often each client sends its message
        parameter_copies = messages_sent  # A transform may send the parameters more often.
        message = blocks.message_bytes(block, sent, parts) + extra
        prompts = blocks.message_bytes(block, {"prompts"} & set(sent), parts)

        if outgoing is not None and outgoing.parameter_bytes is not None:
            # The transform's encoding replaces the parameters, and the prompts get their share.
            encoded = outgoing.parameter_bytes
            values_by_name = {name: math.prod(block[name].shape[1:]) for name in parameters(sent)}
            message = message - blocks.message_bytes(block, values_by_name, parts) + encoded
            prompts = np.full(
                len(ids), encoded * values_by_name.get("prompts", 0) / sum(values_by_name.values())
            )
            if outgoing.audience is not None:
                # The encoded parameters have more receivers than the client has messages. The bytes
                # of the additional copies are spread evenly over the messages.
                parameter_copies = outgoing.audience
                additional_bytes = encoded * (parameter_copies - messages_sent)
                message = message + additional_bytes / np.maximum(messages_sent, 1)

        if links is not None:
            # Every receiver gets `extra`, but only some of them get the model tensors.
            by_link = links.has_model * (message - extra) + extra + links.extra_bytes
            total = float(by_link.sum())
            return cls(
                message=message,
                model=model,
                sent=total,
                prompts=float(links.has_model.sum() * prompts[0]),
                downloaded=total,
                by_link=by_link,
            )

        total = float(messages_sent @ message)
        downloaded = total  # Peers receive what other peers send.
        # `mixing.row` exists if all clients aggregate with the same weights, so that there is one
        # global model. The server sends it to the sampled clients, for which `cohort.at` is 1.
        if has_server(run, step) and step.mixing.row is not None:
            downloaded = float(step.cohort.at(ids) @ model)
        return cls(
            message=message,
            model=model,
            sent=total,
            prompts=float(parameter_copies @ prompts),
            downloaded=downloaded,
        )


def download_bytes(run: RunConfig, step: Step, block: Entries, sent: Sequence[str]) -> np.ndarray:
    """Return the size of the global model that a server sends each client.

    It consists of the tensors that clients upload (`sent`), unless the components that compute on
    the server say otherwise.
    """
    uploaded = set(sent)
    names = []
    for name in block:
        # The aggregation rule and the classifier head each answer True (always sent to clients),
        # False (not sent) or None (sent if it was uploaded).
        verdicts = [part._downloads(step, name) for part in (run.merge, run.head)]
        if True in verdicts or (name in uploaded and False not in verdicts):
            names.append(name)
    return blocks.message_bytes(block, names, run.parts)

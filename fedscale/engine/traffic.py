"""Count the bytes that clients upload and download in a round.

The byte columns of the results and the simulated clock both use these numbers.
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
    """The receivers of one client's update, if the client sends them different things.

    Attributes:
        receivers: their client IDs.
        has_model: for each receiver, whether it gets the model tensors.
        extra_bytes: for each receiver, the size of what is meant for that receiver alone.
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
        """Count the traffic of the clients `ids` in one round.

        Args:
            run, step, ids: the run's configuration, the plan of the round, and the client IDs.
            block: the clients' tensors by name, each with one row per client.
            sent: the names of the tensors that the clients send.
            outgoing: their updates after transforms such as compression; None without transforms.
            extra: the bytes that a message holds besides these tensors.
            model: for each client, the bytes that a server sends it.
            links: the receivers, if there is only one client and it sends them different things.
        """
        parts = run.parts  # These are the run's components, which may declare a tensor's size.

        # The next four arrays have one value per client. The first two count how often it sends its
        # message and its parameters, and the others are the bytes of one message and its prompts.
        messages_sent = step.message_counts.at(ids)
        parameter_copies = messages_sent
        message = blocks.message_bytes(block, sent, parts) + extra
        prompts = blocks.message_bytes(block, {"prompts"} & set(sent), parts)

        # If a transform has encoded the trainable parameters, their encoded size counts instead.
        if outgoing is not None and outgoing.parameter_bytes is not None:
            encoded_bytes = outgoing.parameter_bytes
            numel = {name: math.prod(block[name].shape[1:]) for name in parameters(sent)}
            unencoded_bytes = blocks.message_bytes(block, numel.keys(), parts)
            message = message - unencoded_bytes + encoded_bytes
            # The prompts' share of the encoded bytes is their share of the parameters' elements.
            prompts = np.full(
                len(ids), encoded_bytes * numel.get("prompts", 0) / sum(numel.values())
            )
            if outgoing.audience is not None:
                # In compressed gossip, the encoded parameters go to every peer that may mix with
                # the client later, and `audience` counts these peers. The additional copies are
                # spread over the messages: with 5 peers and 2 messages, each grows by 1.5 copies.
                parameter_copies = outgoing.audience
                additional_bytes = encoded_bytes * (parameter_copies - messages_sent)
                message = message + additional_bytes / np.maximum(messages_sent, 1)

        if links is not None:
            # There is one client, so `message` and `prompts` have a single value. Every receiver
            # gets `extra` and its own items, but only some receivers get the model tensors.
            tensor_bytes = message - extra
            by_link = links.has_model * tensor_bytes + extra + links.extra_bytes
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
        # global model. The server sends it to the sampled clients, for which `cohort.at` is True.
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

    By default, the server sends those tensors of `block` that clients upload, whose names are in
    `sent`. The aggregation rule and the classifier head can override this. For example, a
    closed-form head has clients upload feature statistics and download a classifier instead.
    """
    uploaded = set(sent)
    names = []
    for name in block:
        # `_downloads` returns True to add a tensor, False to drop it, or None to keep the default.
        overrides = [part._downloads(step, name) for part in (run.merge, run.head)]
        is_added = True in overrides
        is_dropped = False in overrides
        if is_added or (name in uploaded and not is_dropped):
            names.append(name)
    return blocks.message_bytes(block, names, run.parts)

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
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.updates.transform import Outgoing, has_server, parameters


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
    def of(
        cls,
        run: RunConfig,
        step: Step,
        ids: np.ndarray,
        block: Entries,
        sent: Sequence[str],
        *,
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
            extra: the bytes that each message holds besides the tensors in `sent`.
            model: for each client, the bytes that a server sends it.
            links: the receivers, if there is only one client and it sends them different things.
        """
        sent_names = sent
        server_message_bytes = model
        components = run.parts  # A component may declare another size for a tensor.
        message_counts = step.message_counts.at(ids)  # per client, such as one per neighbour

        # The size of one message of each client, and of the soft prompts in that message
        plain_message_bytes = blocks.message_bytes(block, sent_names, components) + extra
        plain_prompt_bytes = blocks.message_bytes(block, {"prompts"} & set(sent_names), components)
        if outgoing is None or outgoing.parameter_bytes is None:  # Nothing was compressed.
            message_bytes = plain_message_bytes
            prompt_bytes = plain_prompt_bytes
            prompt_copies = message_counts
        else:
            message_bytes, prompt_bytes, prompt_copies = _compressed_sizes(
                run, block, sent_names, outgoing, plain_message_bytes, message_counts
            )

        if links is not None:
            # There is only one client, so `message_bytes` and `prompt_bytes` have a single value.
            # Its message is split up, because only some receivers get the model's tensors. All of
            # them get the `extra` bytes, and each also gets the items that are meant for it alone.
            tensor_bytes = message_bytes - extra
            bytes_per_receiver = links.has_model * tensor_bytes + extra + links.extra_bytes
            uploaded_bytes = float(bytes_per_receiver.sum())
            return cls(
                message=message_bytes,
                model=server_message_bytes,
                sent=uploaded_bytes,
                prompts=float(links.has_model.sum() * prompt_bytes[0]),
                downloaded=uploaded_bytes,
                by_link=bytes_per_receiver,
            )

        uploaded_bytes = float(message_counts @ message_bytes)
        all_get_same_average = step.mixing.row is not None  # They share one row of weights.
        if has_server(run, step) and all_get_same_average:
            is_sampled = step.cohort.at(ids)  # Only the clients of this round get the model.
            downloaded_bytes = float(is_sampled @ server_message_bytes)
        else:  # Every byte that one client sends is received by another.
            downloaded_bytes = uploaded_bytes
        return cls(
            message=message_bytes,
            model=server_message_bytes,
            sent=uploaded_bytes,
            prompts=float(prompt_copies @ prompt_bytes),
            downloaded=downloaded_bytes,
        )


def _compressed_sizes(
    run: RunConfig,
    block: Entries,
    sent_names: Sequence[str],
    outgoing: Outgoing,
    plain_message_bytes: np.ndarray,
    message_counts: np.ndarray,
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return each client's message size, prompt size and number of sent copies of its prompts.

    The trainable parameters, which include the prompts, count at their compressed size. The other
    tensors, such as buffers, keep the size that they have in `plain_message_bytes`.
    """
    compressed_bytes = outgoing.parameter_bytes  # It is the same for all clients.
    assert compressed_bytes is not None
    parameter_names = parameters(sent_names)
    numel = {name: math.prod(block[name].shape[1:]) for name in parameter_names}
    uncompressed_bytes = blocks.message_bytes(block, numel.keys(), run.parts)
    message_bytes = plain_message_bytes - uncompressed_bytes + compressed_bytes
    # The prompts' share of the compressed bytes is their share of the parameters' elements.
    prompt_bytes = np.full(
        len(message_counts), compressed_bytes * numel.get("prompts", 0) / sum(numel.values())
    )
    if outgoing.audience is None:  # Each message has one copy of the parameters.
        return message_bytes, prompt_bytes, message_counts

    # Compressed gossip sends only the changes of the parameters, so a peer needs them even in a
    # round in which it does not mix with the client. Traffic is the number of messages times their
    # size, so the additional copies are spread over the messages. For example, 5 peers and 2
    # messages leave 3 additional copies, and each message grows by the size of 1.5 copies.
    peer_counts = outgoing.audience
    additional_bytes = compressed_bytes * (peer_counts - message_counts)
    additional_bytes_per_message = additional_bytes / np.maximum(message_counts, 1)
    return message_bytes + additional_bytes_per_message, prompt_bytes, peer_counts


def download_bytes(run: RunConfig, step: Step, block: Entries, sent: Sequence[str]) -> np.ndarray:
    """Return the size of the global model that a server sends each client.

    By default, the server sends those tensors of `block` that clients upload, whose names are in
    `sent`. The aggregation rule and the classifier head can override this. For example, a
    closed-form head has clients upload feature statistics and download a classifier instead.
    """
    uploaded_names = set(sent)
    downloaded_names = []
    for name in block:
        # `_downloads` returns True to add a tensor, False to drop it, or None to keep the default.
        overrides = [part._downloads(step, name) for part in (run.merge, run.head)]
        is_added = True in overrides
        is_dropped = False in overrides
        if is_added or (name in uploaded_names and not is_dropped):
            downloaded_names.append(name)
    return blocks.message_bytes(block, downloaded_names, run.parts)

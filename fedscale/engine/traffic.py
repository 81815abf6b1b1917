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
            extra: the bytes that each message holds besides the tensors in `sent`.
            model: for each client, the bytes that a server sends it.
            links: the receivers, if there is only one client and it sends them different things.
        """
        # `blocks.message_bytes` returns the size of the named tensors for each client. It gets the
        # run's components, because a component may declare another size for a tensor.
        components = run.parts
        sent_names = sent  # In the result, the field `sent` is a number of bytes instead.
        message_bytes = blocks.message_bytes(block, sent_names, components) + extra
        # The soft prompts are the tensor named "prompts". Their size is 0 if it is not sent.
        prompt_bytes = blocks.message_bytes(block, {"prompts"} & set(sent_names), components)

        # This array says how many messages each client sends, such as one per neighbour.
        message_counts = step.message_counts.at(ids)
        # Each message normally has one copy of the trainable parameters, including the prompts.
        parameter_copies = message_counts

        # With compression, the trainable parameters count at their compressed size, which is the
        # same for all clients. The other tensors, such as buffers, keep their size.
        if outgoing is not None and outgoing.parameter_bytes is not None:
            compressed_bytes = outgoing.parameter_bytes
            # `parameters` selects the names of the trainable parameters.
            numel = {name: math.prod(block[name].shape[1:]) for name in parameters(sent_names)}
            uncompressed_bytes = blocks.message_bytes(block, numel.keys(), components)
            message_bytes = message_bytes - uncompressed_bytes + compressed_bytes
            # The prompts' share of the compressed bytes is their share of the parameters' elements.
            prompt_bytes = np.full(
                len(ids), compressed_bytes * numel.get("prompts", 0) / sum(numel.values())
            )
            # Compressed gossip sends only the changes of the parameters, so a peer needs them even
            # in a round in which it does not mix with the client. `audience` then says how many
            # peers get each client's compressed parameters. In other runs, it is None.
            if outgoing.audience is not None:
                parameter_copies = outgoing.audience
                # The total below is the number of messages times their size, so the additional
                # copies are added to that size. For example, 5 peers and 2 messages leave 3
                # additional copies, and each message grows by the size of 1.5 copies.
                additional_bytes = compressed_bytes * (parameter_copies - message_counts)
                message_bytes = message_bytes + additional_bytes / np.maximum(message_counts, 1)

        if links is not None:
            # There is only one client, so `message_bytes` and `prompt_bytes` have a single value.
            # Its message is split up, because only some receivers get the model's tensors. All of
            # them get the `extra` bytes, and each also gets the items that are meant for it alone.
            tensor_bytes = message_bytes - extra
            bytes_per_receiver = links.has_model * tensor_bytes + extra + links.extra_bytes
            uploaded = float(bytes_per_receiver.sum())
            return cls(
                message=message_bytes,
                model=model,
                sent=uploaded,
                prompts=float(links.has_model.sum() * prompt_bytes[0]),
                downloaded=uploaded,
                by_link=bytes_per_receiver,
            )

        uploaded = float(message_counts @ message_bytes)
        # `step.mixing` holds the aggregation weights. It has a single `row` of them if all clients
        # get the same average, which is then the global model.
        downloads_global_model = has_server(run, step) and step.mixing.row is not None
        if downloads_global_model:
            is_sampled = step.cohort.at(ids)  # Only the clients of this round get the model.
            downloaded = float(is_sampled @ model)
        else:
            downloaded = uploaded  # Every byte that one client sends is received by another.
        return cls(
            message=message_bytes,
            model=model,
            sent=uploaded,
            prompts=float(parameter_copies @ prompt_bytes),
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

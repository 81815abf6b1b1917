"""The messages of one gossip step: who sends how many bytes to whom, and when they are downloaded.

A `Step` is the plan of a round, and `ids` holds the sorted IDs of its active clients. A `Workload`
has the bytes that the engine has measured for these clients.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from fedscale.core.steps.step import Step
from fedscale.regimes.timing.fleet import Workload


class Messages(NamedTuple):
    """The messages that clients send to each other in one step, with one element per message.

    Only active clients send, so a sender is given by its position in the array of their IDs. If the
    clients [3, 7] are active, then a message from 7 to 3 has sender position 1 and receiver ID 3.
    """

    sender_positions: np.ndarray
    receiver_ids: np.ndarray
    sizes: np.ndarray
    """The size of each message in bytes."""


def list_messages(step: Step, ids: np.ndarray, work: Workload) -> Messages:
    """Return the messages that the active clients `ids` send to their neighbours in a step."""
    # A mixing weight at (row, column) outside the diagonal means that the client `column` sends a
    # message to the client `row`. The IDs are sorted, so `searchsorted` finds their positions.
    weights = step.mixing.matrix.tocoo()
    is_message = weights.row != weights.col
    sender_positions = np.searchsorted(ids, weights.col)[is_message]
    # A client normally sends the same model to all its neighbours.
    sizes = work.message_bytes[sender_positions]
    messages = Messages(sender_positions, weights.row[is_message], sizes)
    if work.links is None:
        return messages
    return _with_individual_messages(messages, ids, work.links)


def _with_individual_messages(messages: Messages, ids: np.ndarray, links: np.ndarray) -> Messages:
    """Replace the messages of the clients that send something different to each receiver.

    `links` lists all messages of these clients, as rows of (sender ID, receiver ID, bytes).
    """
    sender_positions = np.searchsorted(ids, links[:, 0])
    receiver_ids = links[:, 1].astype(np.int64)
    sizes = links[:, 2]
    is_kept = ~np.isin(messages.sender_positions, sender_positions)  # those of all other senders
    is_added = receiver_ids != ids[sender_positions]  # A message to oneself needs no download.
    return Messages(
        sender_positions=np.r_[messages.sender_positions[is_kept], sender_positions[is_added]],
        receiver_ids=np.r_[messages.receiver_ids[is_kept], receiver_ids[is_added]],
        sizes=np.r_[messages.sizes[is_kept], sizes[is_added]],
    )


def upload_bytes(step: Step, ids: np.ndarray, work: Workload) -> np.ndarray:
    """Return the total size of the messages that each of the active clients `ids` sends."""
    totals: np.ndarray = step.message_counts.at(ids) * work.message_bytes
    if work.links is not None:
        # A sender that appears in `links` uploads the sum of the bytes in its rows instead.
        sender_positions = np.searchsorted(ids, work.links[:, 0])
        sum_by_position = np.bincount(sender_positions, weights=work.links[:, 2])
        totals[sender_positions] = sum_by_position[sender_positions]
    return totals


def download_end_bounds(
    receiver_ids: np.ndarray, sizes: np.ndarray, earliest_starts: np.ndarray, rates: np.ndarray
) -> np.ndarray:
    """Return, for each message, a lower bound on the time at which its receiver has all messages.

    A receiver downloads one message at a time. It therefore cannot finish before a message's
    earliest start plus the time for downloading that message and all later ones. The largest of a
    receiver's bounds is the actual end, because the link stays busy from that message onwards.

    For example, a receiver downloads 1 byte per second, and gets 5 bytes from time 0 and 2 bytes
    from time 6. The bounds are 0 + (5 + 2) = 7 and 6 + 2 = 8, and the downloads end at time 8.

    All arguments have one element per message, sorted by receiver and then in download order.
    """
    # `remaining_bytes` counts a message and all later ones to the same receiver. For example:
    #     receiver_ids       0  0   3   3
    #     sizes              5  2   4   1
    #     cumulative_bytes   5  7  11  12
    #     at_last_message    7  7  12  12
    #     remaining_bytes    7  2   5   1
    cumulative_bytes = sizes.cumsum()
    last_of_receiver = np.searchsorted(receiver_ids, receiver_ids, side="right") - 1
    at_last_message = cumulative_bytes[last_of_receiver]
    remaining_bytes = at_last_message - cumulative_bytes + sizes
    return np.asarray(earliest_starts + remaining_bytes / rates)

"""Tell a model's own tensors from the rest of a client's state.

A client's state maps names to tensors. Trainable parameters have no special prefix. `SENT`
("sent.") marks other state that is communicated, and `KEPT` ("kept.") state that stays on the
client. Two groups of `SENT` entries belong to the model: `BUFFERS`, and the lengths under `ROWS`.
"""

from __future__ import annotations

from fedscale.core.payload import BUFFERS, KEPT, ROWS, SENT


def is_model_entry(name: str) -> bool:
    """Return whether a tensor is a parameter, a buffer or the true length of a padded parameter."""
    return name.startswith((ROWS, BUFFERS)) or not name.startswith((SENT, KEPT))

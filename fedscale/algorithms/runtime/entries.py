"""The names under which the engine stores and sends an `Algorithm`'s values, beside the model.

An entry is a named array with one row per client. Its prefix says how it is treated: "sent."
entries are communicated with the model, and "kept." entries stay where they are.

A nested value, such as the dict `client.state`, is encoded as one row of bytes by the module
`runtime.values`. It is then checkpointed, moved between workers and kept on disk like any other
client state.
"""

UPLOADS = "sent.algorithm."
"""The prefix of the entries that accompany a client's model."""
MASK = f"{UPLOADS}mask"
"""One number for each of the model's tensors, which is 1 if the client sends it.

A client that does not train in a round keeps its mask, so it sends the same tensors as last time.
The initial mask selects the whole model, or nothing if `Algorithm.uploads` leaves the model out.
"""
UPDATE = f"{UPLOADS}update"
"""The dict that `client_update` returns, without "model"; empty if the client did not train."""
STALENESS = f"{UPLOADS}staleness"
"""The number of server updates since an asynchronous client received its message."""
CLIENT = "kept.algorithm.client"
"""The encoded `client.state`."""
SERVER = "kept.algorithm.server"
"""The encoded `server.state`."""
FIXED = "kept.algorithm.fixed"
"""The names of the parameters that `Algorithm.initialize` has frozen, if there are any."""
LOGS = "kept.algorithm.logs"
"""The values that a client logged when it last trained."""
WEIGHTS = "kept.algorithm.weights"
"""A client's current model, in a round in which it exchanges several messages with the server.

It is stored only for an algorithm with its own `broadcast`, whose later messages in the round might
not contain the whole model.
"""
OPTIMIZERS = "kept.moments.algorithm"
"""The state of a client's optimizers, if it lasts longer than a round."""
NODE_OPTIMIZERS = "kept.moments.aggregate"
"""The state of the optimizers that a client creates in `aggregate`, in a run without a server."""

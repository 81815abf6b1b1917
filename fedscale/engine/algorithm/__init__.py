"""The parts of the engine that run an `fs.Algorithm`.

An `Algorithm` is a method in ordinary PyTorch, whose hooks, such as `client_update`, the engine
calls. A round has one or more exchanges, in each of which clients train, send and aggregate.

`runner` creates the clients and servers that the hooks receive, and `initial_state` starts the run.
An exchange then passes through `selection`, `broadcast`, `client_updates` and `custom_aggregation`.
The `live_*` modules replace the last two in gossip rounds with several exchanges, where they keep
each client's tensors (`node`) on the device. The `batched_*` modules run the default
`client_update` for many clients at once.
"""

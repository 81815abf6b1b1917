"""Connect the hooks of an `fs.Algorithm`, such as `client_update`, to the engine.

A hook works with a `Client` or a `Server` (a party), which offers an `nn.Module` and a `state`
dict. The engine instead stores everything in a `Block`: a dict of named arrays, called entries,
with one row per client. Each tensor of the model is an entry. Other values, such as a party's
`state`, are encoded as a row of bytes.

`AlgorithmRunner` creates the parties from blocks (`server` and `client`), and knows which hooks the
algorithm overrides. It calls `check_model` and `eval_model` itself. The other modules of this
package use it to call the remaining hooks.

In gossip, there is no central server. Every client, then called a node, has a `Server` of its own,
and reaches its `Client` from there as `server.client`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedscale.algorithms.runtime import conflicts, declarations, features
from fedscale.algorithms.runtime.activity import Activity
from fedscale.algorithms.runtime.codec import Codec
from fedscale.algorithms.runtime.effort import Effort
from fedscale.algorithms.runtime.entries import CLIENT, FIXED, OPTIMIZERS, SERVER, WEIGHTS
from fedscale.algorithms.runtime.environment import Environment
from fedscale.algorithms.runtime.hooks import HookCaller
from fedscale.algorithms.runtime.loader import samples_of
from fedscale.algorithms.runtime.local_update import LocalUpdate
from fedscale.algorithms.runtime.models import Models
from fedscale.algorithms.runtime.outcomes import OutcomeChecker
from fedscale.algorithms.runtime.parties import Client, Party, Server
from fedscale.algorithms.runtime.values import EMPTY
from fedscale.config import RunConfig
from fedscale.core.columns import RATE
from fedscale.core.part import overrides_hook
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.algorithm.unreached import UnreachedTransforms
from fedscale.engine.context import NO_STEP, RunContext
from fedscale.engine.errors import error_context
from fedscale.engine.evaluation.validation_samples import ClientValidator
from fedscale.engine.hooks.calls import attribute_errors
from fedscale.engine.problems import public_samples
from fedscale.regimes.timing.flops import count_operations
from fedscale.store.checkpoints.state import Block
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.updates.transform import transforms

SERVER_ID = 0
"""The client ID that stands for the server, for example in the seed of a hook's call."""


@dataclass
class Inbox:
    """What the server sends to one worker.

    Attributes:
        messages: by client ID, the encoded message and its size. Duplicates are one object.
        server: the part of the server's model and state that `broadcast` may have changed.
    """

    messages: dict[int, tuple[np.ndarray, int]]
    server: Block


class AlgorithmRunner:
    """Creates the clients and servers with which one worker calls a run's `Algorithm`."""

    def __init__(self, context: RunContext, initial: Block) -> None:
        """Prepare the model template from the run's `initial` weights."""
        run = context.run
        assert run.algorithm is not None
        self.context = context
        self.run = run
        self.algorithm = run.algorithm
        # `models` converts between blocks and state dicts, and creates copies of the model.
        self.models = Models(context.learner, initial)
        self.environment = Environment(
            run=run,
            models=self.models,
            public=samples_of(public_samples(run, context.problem), context, self.models),
            reserved_columns=_reserved_columns(run),
            num_classes=run.task.output_shape(context.problem.dataset)[0],
            train_split=context.unshifted_samples,
            warnings=context.warnings,
            context=context,
            validate=ClientValidator(context, self.models.factory),
        )
        # `outcomes` collects the evidence for warnings about discarded training.
        self.outcomes = OutcomeChecker(run, self.models)
        self.codec = Codec(self.algorithm, self.models)  # It checks and encodes the hooks' values.
        self.hooks = HookCaller(self.environment, self.codec, attribute_errors=attribute_errors)
        # The cost of any training in `initialize` is kept here, and counts towards the first round.
        self.initial_effort = Effort()
        self._inspect_components()
        self._prepare_updates()
        self._inspect_algorithm()

    def _inspect_components(self) -> None:
        """Record which of the run's other components act on the clients' updates."""
        run = self.run
        # Transforms are the privacy, compression and attack components, which alter updates. If the
        # run has any, each update must pass `check_transforms`.
        self.has_transforms = bool(transforms(run))
        # Under privacy, a client always sends its whole model, because its choice of tensors could
        # reveal its data.
        self.protects_whole_message = run.privacy is not None
        # This lists the run's aggregation rule, unless it is the weighted mean, and any server
        # step. A custom `aggregate` must call `super().aggregate()` if the list is not empty.
        self.components_needing_super = conflicts.default_aggregation(run)
        # This is the method's gradient correction with its state, such as SCAFFOLD's.
        self.local_update: LocalUpdate | None = None
        if features.has_local_update(run):
            first_client = self.context.view(np.arange(1), blocks.views(self.models.initial))
            self.local_update = LocalUpdate(run.local, first_client)

    def _prepare_updates(self) -> None:
        """Set the attributes with which the results of `client_update` are stored and checked."""
        # An update is a dict such as {"model": …, "control": …}. The engine moves the model's
        # tensors to entries of their own, and encodes the remaining dict as a row of bytes. Most
        # updates have only a model and thus leave {"model": {}}, so that row is computed only once.
        self.model_only_update, _ = self.codec.encode("client_update", {"model": {}}, label="")
        # A round has one or more exchanges, each a pass of `broadcast`, `client_update` and
        # `aggregate`. `check_transforms` records here which exchanges have updates with a model.
        self.exchanges_with_model: dict[int, bool] = {}
        # This records in the same way in which exchanges `super().aggregate()` has been called.
        self.exchanges_with_super: dict[int, bool] = {}
        # An attack or compression alters the change that `client_update` makes to the model. If an
        # algorithm trains in `aggregate` instead, that change is zero and they have no effect.
        # `unreached` is shown the updates, and raises an error if this lasts for several steps.
        self.unreached = UnreachedTransforms(self.run)

    def _inspect_algorithm(self) -> None:
        """Record which hooks the algorithm overrides, and what its class declares."""
        algorithm = self.algorithm
        algorithm_class: type = type(algorithm)
        self.has_custom_broadcast = overrides_hook(algorithm, "broadcast")
        self.has_custom_aggregate = overrides_hook(algorithm, "aggregate")
        # Some algorithms keep layers on the clients, as FedPer does with its head, and list them in
        # their method `_not_downloaded`. If `has_private_layers` is set, the downloaded bytes leave
        # those layers out. It is not set if a custom `broadcast` decides what the server sends, or
        # if privacy is on.
        names_private_layers = overrides_hook(algorithm, "_not_downloaded")
        self.has_private_layers = names_private_layers and not (
            self.has_custom_broadcast or self.protects_whole_message
        )
        # An algorithm may declare its protocol, as in `protocol = "gossip"`. Only for such an
        # algorithm does the engine check whether `aggregate` ignores the graph's mixing weights.
        self.has_protocol = bool(declarations.protocol(algorithm_class))
        # A hook that certainly never changes the tensors of its message needs no copy of them.
        self.ignores_message = {
            hook: declarations.ignores_message(algorithm_class, hook)
            for hook in ("client_update", "eval_model")
        }

    def server(
        self, step: Step, block: Mapping[str, Any], hook: str = "", node: int | None = None
    ) -> Server:
        """Return a server with the model and state in `block`.

        In gossip, `node` is the ID of the client that owns the server, and `hook` is the name of
        the hook that will run. Both are needed only to create `server.client`, so they do not
        matter for a central server.
        """
        # A party builds its model only if the hook reads it, so it gets a function for the weights.
        weights = partial(self.models.state_dict, block)
        server = Server(self.environment, step, np.asarray(block[SERVER]), weights)
        if node is not None:
            state = np.asarray(block.get(CLIENT, EMPTY))
            create_client = partial(Client, self.environment, step, node, hook, state, weights)
            # A party refuses to have attributes set, so the assignment goes through `vars`.
            vars(server)["_create_client"] = create_client
        return server

    def client(
        self,
        step: Step,
        id: int,
        hook: str,
        block: Mapping[str, Any],
        default_weights: dict[str, Tensor],
        custom_message: np.ndarray | None,
    ) -> tuple[Client, dict[str, Any], dict[str, Tensor]]:
        """Return a client, its message, and the weights with which its model starts.

        Args:
            step, id, hook: the exchange, the client's ID and the name of the hook that will run.
            block: the client's stored entries.
            default_weights: the model that the default `broadcast` sends. It is unused if
                `custom_message` is set.
            custom_message: the message of a custom `broadcast`, or None for the default one.
        """
        if custom_message is None:
            start_weights = default_weights
            delivered = default_weights
            if not self.ignores_message[hook]:  # The hook may change these tensors in place.
                delivered = {key: value.clone() for key, value in default_weights.items()}
            # The engine stores frozen weights separately, but a message has the whole state dict.
            message = {"model": self.models.with_frozen(delivered)}
        else:
            message = self.codec.decode(custom_message)
            received = self.codec.checked_state_dict("broadcast", message.get("model", {}), like={})
            start_weights = {key: value.clone() for key, value in received.items()}
            if step._position.exchange > 1:
                # The entry WEIGHTS has the client's model from the round's previous exchange. It
                # supplies the tensors that the message leaves out.
                start_weights = self.codec.decode(block.get(WEIGHTS, EMPTY)) | start_weights

        # The client calls `start_weights.copy` when the hook first reads `client.model`.
        client = Client(
            self.environment, step, id, hook, state=block[CLIENT], weights=start_weights.copy
        )
        # The next two attributes are set through `vars`, because a party refuses assignments.
        # If the hook replaces some of the message's tensors and then calls `super().client_update`,
        # the client finds the replacements by comparing them with the delivered ones.
        vars(client)["_delivered_tensors"] = dict(message.get("model", {}))
        # The block has the entry OPTIMIZERS only if the run keeps the states of optimizers.
        if hook == "client_update" and OPTIMIZERS in block:
            states = self.codec.decode(block[OPTIMIZERS])
            # With one exchange per round, the states are stored as a list, in the order in which
            # the optimizers were created. Their keys are then their positions in that list.
            vars(client)["_optimizer_states"] = (
                states if type(states) is dict else dict(enumerate(states))
            )
        return client, message, start_weights

    def restore(self, shared: Block) -> None:
        """Restore, from the stored entries, the set of parameters that `initialize` has frozen.

        Every model that this worker builds afterwards has these parameters frozen.
        """
        if FIXED in shared:
            self.environment.fixed.update(self.codec.decode(shared[FIXED]))

    def check_transforms(
        self, step: Step, update: Mapping[Any, Any], tensor_names: list[str]
    ) -> None:
        """Refuse an update that privacy, an attack or compression cannot act on.

        `update` is the dict that `client_update` has returned. `tensor_names` has the names of its
        model tensors, and is empty if it has no model.
        """
        # In the second of a round's three exchanges, `exchange` is 2 and `exchanges` is 3.
        position = step._position
        has_model_by_exchange = self.exchanges_with_model
        has_model_by_exchange[position.exchange] = bool(tensor_names)
        # One exchange with a model is enough for the transforms. An update without a model is
        # therefore checked only once all exchanges of a round have turned out to lack one.
        has_seen_all_exchanges = len(has_model_by_exchange) == position.exchanges
        if tensor_names or (has_seen_all_exchanges and not any(has_model_by_exchange.values())):
            # This raises a ConfigError if, for example, privacy would leave an item such as
            # "control" unprotected, or an attack on prompts finds no prompts.
            conflicts.check_upload(self.run, update, tensor_names)

    def defers_step(self, client: Client, keeps_other_arrays: bool) -> bool:
        """Return whether a client that sent unchanged weights may take its gradient step later.

        If `client_update` returns the weights that it has received, the engine normally warns that
        the model is unchanged. It first calls this method, and omits the warning if the result is
        True. `keeps_other_arrays` says whether the client has stored or sent tensors besides its
        model.
        """
        if keeps_other_arrays:  # These tensors may be a gradient that a later hook applies.
            return True
        # A client without a backward pass may leave all its training to a custom `aggregate`.
        backward_passes = client._activity.meter.passes
        return self.has_custom_aggregate and not backward_passes

    def counting_operations(self, party: Party) -> AbstractContextManager[None]:
        """Return a context that counts a client's or node's FLOPs, if the clock needs them."""
        # `devices` is None unless time is simulated. With `sample_flops`, the user gives the FLOPs.
        devices = self.run.devices
        if devices is None or devices.sample_flops:
            return nullcontext()
        # Whether a gossip node uses `server.client` is known only after its hook has run.
        if isinstance(party, Client) or not self.run.regime.server:
            return _counting_operations(party._activity)
        return nullcontext()

    def check_model(self) -> None:
        """Let the algorithm reject the model, given a server that is then discarded."""
        # A `Step` is the plan of one exchange, and `NO_STEP` stands in for it outside training.
        # The entry SERVER holds the encoded `server.state`, which is still `EMPTY`.
        server = self.server(NO_STEP, self.models.initial | {SERVER: EMPTY})
        self.hooks.call("check_model", server, SERVER_ID)

    def evaluation_step(self, round: int) -> Step:
        """Return the step that hooks see during the evaluation after `round`."""
        cycle = 0
        # Protocols such as SSD-FL group their rounds into equally long cycles. In these protocols,
        # the setting `rounds` counts the cycles, and `total_steps` the communication rounds.
        if self.run.regime.cycles:
            num_cycles = self.run.rounds
            num_rounds = self.run.total_steps
            cycle = math.ceil(round * num_cycles / num_rounds)
        return NO_STEP.replace(round=round, cycle=cycle, train=False)

    def evaluation(
        self, round: int, read: Callable[[int], Block]
    ) -> Callable[[int], tuple[nn.Module, Activity]]:
        """Return a function that calls `eval_model` for a client ID, after the given round.

        That function returns the module to evaluate and the record of what the hook did. `read`
        returns the stored entries of the client with a given ID.
        """
        step = self.evaluation_step(round)
        server: Server | None = None

        def model_of(client_id: int) -> tuple[nn.Module, Activity]:
            nonlocal server
            with error_context(f"round {round}, evaluation", [client_id]):
                block = read(client_id)
                self.restore(block)
                if self.has_custom_broadcast:
                    # A central server is created once and reused, whereas every node has its own.
                    if server is None or not self.run.regime.server:
                        server = self.server(step, block, "broadcast", node=client_id)
                    custom_message, _ = self.hooks.call_broadcast(server, client_id)
                    weights = {}
                else:
                    custom_message = None
                    weights = self.models.state_dict(block)
                client, message, _ = self.client(
                    step,
                    client_id,
                    "eval_model",
                    block=block,
                    default_weights=weights,
                    custom_message=custom_message,
                )
                client._activity.checks_mistakes = True
                module = self.hooks.call("eval_model", client, client_id, message)
                return module, client._activity

        return model_of


def _reserved_columns(run: RunConfig) -> frozenset[str]:
    """Return the names under which an algorithm may not log values."""
    columns = {name for schema in SCHEMAS.values() for name in schema.names}
    for part in run.parts:
        if part is not run.algorithm:
            columns.update(part.columns)
    return frozenset(columns | RunConfig.model_fields.keys()) - {RATE, "scheduler"}


@contextmanager
def _counting_operations(activity: Activity) -> Iterator[None]:
    """Count the FLOPs of the `with` block, and leave the counter in `activity.flop_counter`."""
    with count_operations() as activity.flop_counter:
        yield


def as_notes(logs: Mapping[str, float]) -> dict[str, np.ndarray]:
    """Convert one party's logged values to the form that a `StageReport` holds."""
    return {name: np.array([value]) for name, value in logs.items()}

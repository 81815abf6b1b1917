"""Run the hooks of an `fs.Algorithm` as the engine's stages, one client at a time.

An update's "model" becomes the engine's own tensors, so that transforms, aggregation rules and
protocols treat it like any other model. Everything else travels and is stored as encoded rows.

A hook is a method of the algorithm, such as `client_update`, and a party is the `Client` or
`Server` that it receives. A `Step` is the plan of a round, or of one of its exchanges of messages,
and `NO_STEP` stands in for it outside training. Transforms are the privacy, compression and attack
components that act on updates. `party._activity` records what a hook has done besides returning a
value, such as its losses and logs. In gossip, every client (node) also has a `Server` of its own.

A party creates `model`, `state` and `client` when a hook first reads them, and caches them in
`vars(party)`. The test `"model" in vars(server)` therefore tells whether the hook used the model.

State is stored in a `Block`, a dict of arrays (entries) with one row per client. Besides the
model's tensors, it has these entries, in which `EMPTY` stands for no value:

    CLIENT, SERVER      `client.state` and `server.state`
    MASK                one number per model tensor, which is 1 if the client sends that tensor
    UPDATE, STALENESS   an update's items other than "model", and its age in server updates
    WEIGHTS             a client's model between the exchanges of a round
    OPTIMIZERS, LOGS    a client's optimizer state ("moments") and its latest logged values
    FIXED               the names of the parameters that `initialize` has frozen
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedscale.algorithms._runtime import advice, checks, declarations, features
from fedscale.algorithms._runtime.activity import Activity
from fedscale.algorithms._runtime.effort import Effort
from fedscale.algorithms._runtime.entries import (
    CLIENT,
    FIXED,
    LOGS,
    MASK,
    OPTIMIZERS,
    SERVER,
    STALENESS,
    UPDATE,
    WEIGHTS,
)
from fedscale.algorithms._runtime.hooks import HookCaller
from fedscale.algorithms._runtime.loader import samples_of
from fedscale.algorithms._runtime.models import Models
from fedscale.algorithms._runtime.outcomes import OutcomeChecker
from fedscale.algorithms._runtime.parties import Client, Party, Server, Setting
from fedscale.algorithms._runtime.values import EMPTY
from fedscale.config import RunConfig
from fedscale.engine import hooks
from fedscale.engine._algorithms.unreached import UnreachedTransforms
from fedscale.engine.context import NO_STEP, RunContext
from fedscale.engine.errors import error_context
from fedscale.engine.problems import public_samples
from fedscale.engine.rows import StageReport
from fedscale.part import overrides_hook
from fedscale.records.schemas import SCHEMAS, UNRESERVED_COLUMNS
from fedscale.records.state import Block
from fedscale.steps.step import Step
from fedscale.timing._flops import count_operations
from fedscale.timing.fleet import CENTRAL_SERVER
from fedscale.updates._transform import is_faulty, transforms

RECENT_MESSAGES = 4
"""A message is compared with this many earlier ones, so that a few variants are each sent once."""
_SERVER_ID = 0
"""The client ID that stands for the server, for example in the seed of a hook's call."""


@dataclass
class Inbox:
    """What the server sends to one worker.

    Attributes:
        messages: each client's encoded message and its size. Equal messages are one object.
        server: the part of the server's model and state that `broadcast` may have changed.
    """

    messages: dict[int, tuple[np.ndarray, int]] = field(default_factory=dict)
    server: Block = field(default_factory=dict)


class AlgorithmRunner:
    """Creates the clients and servers with which one worker calls a run's `Algorithm`.

    Attributes:
        initial_effort: the training in `initialize`, which counts towards the first round.
        protects_whole_message: whether a transform, such as privacy, must act on all that is sent.
        has_private_layers: whether the server sends its model without some of the layers.
        ignores_message: by hook, whether it certainly leaves the tensors of its message unchanged.
        model_only_update: the encoded form of an update that has nothing but "model".
        exchanges_with_model: whether the latest update of each exchange had a "model".
    """

    def __init__(self, context: RunContext, initial: Block) -> None:
        """Prepare the model template from the run's `initial` weights."""
        run = context.run
        assert run.algorithm is not None
        self.context = context
        self.run = run
        self.algorithm = run.algorithm
        self.models = Models(context.learner, initial)
        self.setting = Setting(  # what all clients and servers of the run share
            run=run,
            models=self.models,
            public=samples_of(public_samples(run, context.problem), context, self.models),
            reserved=_reserved_columns(run),
            num_classes=run.task.output_shape(context.problem.dataset)[0],
            train=context.unshifted_samples,
            warnings=context.warnings,
            context=context,
        )
        self.outcomes = OutcomeChecker(run, self.models)
        # `self.hooks` calls the algorithm's hooks, and checks, encodes and decodes their values.
        self.hooks = HookCaller(self.setting, hooks)
        self.initial_effort = Effort()

        self.has_transforms = bool(transforms(run))
        self.protects_whole_message = any(
            transform._covers_message for transform in transforms(run)
        )
        # These components, such as a robust rule, act only through `super().aggregate()`.
        self.default_aggregation = checks.default_aggregation(run)
        self.model_only_update = self.hooks.encode("client_update", {"model": {}}, "")[0]
        self.exchanges_with_model: dict[int, bool] = {}
        self.unreached = UnreachedTransforms(run)

        algorithm_class: type = type(run.algorithm)
        self.has_custom_broadcast = overrides_hook(run.algorithm, "broadcast")
        self.has_custom_aggregate = overrides_hook(run.algorithm, "aggregate")
        self.has_private_layers = overrides_hook(run.algorithm, "_not_downloaded") and not (
            self.has_custom_broadcast or self.protects_whole_message
        )
        # An algorithm may declare its protocol, as in `protocol = "gossip"`.
        self.has_protocol = bool(declarations.protocol(algorithm_class))
        self.ignores_message = {
            hook: declarations.ignores_message(algorithm_class, hook)
            for hook in ("client_update", "eval_model")
        }
        # A gossip node's server hooks can train if they use `server.client`.
        self._node_servers_compute = not run.regime.server and (
            features.OWN_CLIENT in declarations.attributes_read(algorithm_class)
        )

    def check_model(self) -> None:
        """Let the algorithm reject the model, given a server that is then discarded."""
        server = self.server(NO_STEP, self.models.initial | {SERVER: EMPTY})
        self.hooks.call("check_model", server, _SERVER_ID)

    def initial_state(self, block: Block) -> Block:
        """Call `initialize`, and return the entries that all clients and the server start with."""
        sends_model = self.algorithm.uploads is None or "model" in self.algorithm.uploads
        entries: Block = {MASK: np.full((1, len(self.models.names)), sends_model, np.float32)}
        entries |= dict.fromkeys((CLIENT, SERVER, LOGS), EMPTY)
        if self.has_custom_aggregate:
            entries |= {UPDATE: EMPTY, STALENESS: np.zeros(1, np.int64)}
        has_empty_clients = not self.context.client_stats["samples"].all()
        if self.has_custom_aggregate and self.run.regime.key == "push_sum" and has_empty_clients:
            raise self.hooks.error(
                "aggregate",
                "push-sum needs an update from every client, but some have no samples; choose a "
                "partition without empty clients",
            )
        server = self.server(NO_STEP, block | entries)
        if overrides_hook(self.algorithm, "initialize"):
            entries |= self._initialize(server, block)
        return entries

    def _initialize(self, server: Server, block: Block) -> Block:
        """Call `initialize`, and return the entries that it has changed."""
        self.setting.fixed.clear()
        trainable = [key for key, value in server.model.named_parameters() if value.requires_grad]
        structure_before = advice.structure(server.model)

        self.hooks.call("initialize", server, _SERVER_ID)

        measured = server._activity.effort
        self.initial_effort = Effort(measured.samples, measured.weights)
        changed = self.hooks.changed_model("initialize", server, block)
        changed |= self.hooks.stored_state("initialize", server, SERVER)
        self.outcomes.add_initial(changed)
        structure_after = advice.structure(server.model)
        self.context.warnings.update(advice.structure_warnings(structure_before, structure_after))

        frozen = [
            key
            for key, value in server.model.named_parameters()
            if key in trainable and not value.requires_grad
        ]
        if frozen and frozen != trainable:  # Freezing everything can only be meant for the server.
            changed[FIXED] = self.hooks.encode("initialize", frozen, "")[0]
        return changed

    def restore(self, shared: Block) -> None:
        """Freeze, in every model from now on, the parameters that `initialize` has frozen."""
        if FIXED in shared:
            self.setting.fixed.update(self.hooks.decode(shared[FIXED]))

    def server(
        self, step: Step, block: Mapping[str, Any], hook: str = "", node: int | None = None
    ) -> Server:
        """Return the server with the state in `block`; in gossip, that of the client `node`."""
        weights = partial(self.models.state_dict, block)
        server = Server(self.setting, step, np.asarray(block[SERVER]), weights)
        if node is not None:
            state = np.asarray(block.get(CLIENT, EMPTY))
            # `server.client` calls this function when a hook first reads it.
            vars(server)["_node"] = partial(Client, self.setting, step, node, hook, state, weights)
        return server

    def check_transforms(self, step: Step, update: Mapping[Any, Any], model: list[str]) -> None:
        """Refuse an update that privacy, an attack or compression cannot act on.

        `model` has the names of its model tensors. Of several exchanges, only one needs any.
        """
        position = step._position  # This is number `exchange` of the round's `exchanges`.
        has_model = self.exchanges_with_model
        has_model[position.exchange] = bool(model)
        # An update without a model is checked only once every exchange has turned out to lack one.
        if model or (len(has_model) == position.exchanges and not any(has_model.values())):
            checks.check_upload(self.run, update, model)

    def defers_step(self, client: Client, keeps_values: bool) -> bool:
        """Return whether a client that sends its weights unchanged may train in another call.

        It may have stored or sent a gradient (`keeps_values`), or compute one in `aggregate`.
        """
        # `meter.passes` is the number of backward passes in this call. If there were none, a custom
        # `aggregate` may do the training instead.
        return keeps_values or (self.has_custom_aggregate and not client._activity.meter.passes)

    def counting_operations(self, party: Party) -> AbstractContextManager[None]:
        """Return a context that counts the operations of a client or node, if time needs them."""
        devices = self.run.devices  # None unless time is simulated; it may state the FLOPs itself.
        if devices is None or devices.sample_flops:
            return nullcontext()
        if isinstance(party, Client) or self._node_servers_compute:
            return _counting_operations(party._activity)
        return nullcontext()

    def finish(self, hook: str, server: Server, id: int, report: StageReport) -> Block:
        """Add a server's logs and costs to `report`; return its and its client's changed state."""
        changed = self.hooks.stored_state(hook, server, SERVER)
        if "client" in vars(server):
            changed |= self.hooks.stored_state(hook, server.client, CLIENT)
        self.record_server(server, id, report, bool(changed))
        return changed

    def record_server(self, server: Server, id: int, report: StageReport, has_state: bool) -> None:
        """Add a server's logs and costs to `report`; `has_state` if the hook stored any."""
        activity = server._activity
        used_client = "client" in vars(server)
        if activity.logs:
            report.notes.append(as_notes(activity.logged()))

        # These are the bytes that the hook has declared with `count_bytes`. The report takes the
        # clients' point of view, so what a central server receives counts as sent.
        if self.run.regime.server:
            report.bytes_sent += activity.received
            report.bytes_downloaded += activity.sent
        else:
            report.bytes_sent += activity.sent
            report.bytes_downloaded += activity.received

        report.effort.add(activity.effort)
        if used_client and activity.meter.passes:
            # A hook that does not call `client.train` may have a training loop of its own.
            report.gradient_steps += activity.train_steps or activity.gradient_steps
        if activity.losses:  # The node has called `server.client.train`.
            # The last loss is reported, unless the node is an attacker.
            is_honest = ~is_faulty(self.run, np.array([id]))
            report.losses.append(np.array(activity.losses[-1:])[is_honest])
            self._warn_about_training(server, has_state)
        # An optimizer that starts afresh after the first mini-batch has lost its momentum.
        if activity.has_new_moments and server._step._position.batch > 1:
            self.context.warnings.add(advice.LOST_MOMENTUM)
        if self.run.devices is not None:
            self._record_delay(server, id, report)

    def _warn_about_training(self, server: Server, has_state: bool) -> None:
        """Warn if the training in a node's server hook is discarded, or escapes an attack."""
        used_server_model = "model" in vars(server)
        if "model" in vars(server.client) and not used_server_model and not has_state:
            self.context.warnings.add(advice.TRAINED_COPY)
        attack = self.run.attack
        if used_server_model and attack and overrides_hook(attack, "corrupt"):
            self.context.warnings.add(advice.UNATTACKED)

    def _record_delay(self, server: Server, node_id: int, report: StageReport) -> None:
        """Add the bytes and operations of a server's hook to the inputs of the simulated clock."""
        activity = server._activity
        flops = 0.0
        if activity.operations:  # `counting_operations` has measured them.
            flops = activity.operations.total
        elif "client" in vars(server):
            training_flops, _ = self.context.flops_per_sample
            flops = activity.samples * training_flops
        if activity.sent or activity.received or flops:
            party = CENTRAL_SERVER if self.run.regime.server else node_id
            report.delays.append((party, activity.sent, activity.received, flops))

    def broadcast(
        self, step: Step, cohort: list[np.ndarray], block: Block, report: StageReport
    ) -> list[Inbox]:
        """Create the message of every client in `cohort`, which has one array per worker."""
        server = self.server(step, block)
        messages = self._create_messages(server, step, np.sort(np.concatenate(cohort)))
        with error_context(f"round {step.round}", step.cohort.ids):
            changed = self.hooks.changed_model("broadcast", server, block)
            changed |= self.finish("broadcast", server, _SERVER_ID, report)
        if changed:
            self._refuse_if_cohort_is_secret()

        inboxes = []
        for ids in cohort:
            own_messages = {
                client: messages[client] for client in ids.tolist() if client in messages
            }
            inboxes.append(Inbox(own_messages, changed))
        return inboxes

    def _create_messages(
        self, server: Server, step: Step, ids: np.ndarray
    ) -> dict[int, tuple[np.ndarray, int]]:
        """Call `broadcast` for the clients with samples; return each encoded message and size."""
        messages = {}
        recent: list[tuple[np.ndarray, int]] = []
        with self.hooks.session():
            for client in ids.tolist():
                if not self.context.client_stats["samples"][client]:
                    continue
                with error_context(f"round {step.round}", [client]):
                    message = self.hooks.message(server, client)
                # Reuse a recent message with the same bytes; each is (encoded bytes, size).
                equal = (earlier for earlier in recent if np.array_equal(earlier[0], message[0]))
                messages[client] = next(equal, message)
                recent = [messages[client], *recent[: RECENT_MESSAGES - 1]]
        return messages

    def _refuse_if_cohort_is_secret(self) -> None:
        """Refuse a change of the server in `broadcast`, which sees the sampled clients' IDs."""
        for transform in transforms(self.run):
            # Privacy covers the whole message, and needs the average unless its noise is local.
            is_central_privacy = transform._covers_message and transform._needs_average(self.run)
            if is_central_privacy:
                raise self.hooks.error(
                    "broadcast",
                    "the server changed, which could reveal the sampled clients that "
                    f"{transform.as_setting} keeps secret; leave the server as it is, or set "
                    "privacy.mode=local",
                )

    def client(
        self,
        step: Step,
        id: int,
        hook: str,
        block: Mapping[str, Any],
        weights: dict[str, Tensor],
        encoded: np.ndarray | None,
    ) -> tuple[Client, dict[str, Any], dict[str, Tensor]]:
        """Return a client, its message, and the weights with which its model starts.

        `encoded` is the message of a custom `broadcast`; otherwise, the message has `weights`.
        """
        if encoded is None:
            delivered = weights
            if not self.ignores_message[hook]:  # The hook may change these tensors in place.
                delivered = {key: value.clone() for key, value in weights.items()}
            message = {"model": self.models.with_frozen(delivered)}
        else:  # The client starts from the "model" of the message instead of from `weights`.
            message = self.hooks.decode(encoded)
            received = self.hooks.weights("broadcast", message, {})
            weights = {key: value.clone() for key, value in received.items()}
            if step._position.exchange > 1:  # The message may leave out what the client has.
                weights = self.hooks.decode(block.get(WEIGHTS, EMPTY)) | weights

        client = Client(self.setting, step, id, hook, state=block[CLIENT], weights=weights.copy)
        # With this copy, the client can tell which tensors a subclass replaces in the message.
        vars(client)["_delivered"] = dict(message.get("model", {}))
        if hook == "client_update" and OPTIMIZERS in block:
            moments = self.hooks.decode(block[OPTIMIZERS])
            if type(moments) is not dict:  # A round with one exchange stores a list.
                moments = dict(enumerate(moments))
            vars(client)["_moments"] = moments
        return client, message, weights

    def evaluation_step(self, round: int) -> Step:
        """Return the step that hooks see during the evaluation after `round`."""
        cycle = 0
        if self.run.regime.cycles:  # `run.rounds` then counts cycles of several steps each.
            cycle = math.ceil(round * self.run.rounds / self.run.total_steps)
        return NO_STEP.replace(round=round, cycle=cycle, train=False)

    def evaluation(
        self, round: int, read: Callable[[int], Block]
    ) -> Callable[[int], tuple[nn.Module, Activity]]:
        """Return a function from a client ID to its `eval_model` and what else that hook did."""
        # `read` returns the stored state of the client with a given ID.
        step = self.evaluation_step(round)
        server: Server | None = None

        def model_of(client_id: int) -> tuple[nn.Module, Activity]:
            nonlocal server
            with error_context(f"round {round}, evaluation", [client_id]):
                block = read(client_id)
                self.restore(block)
                if self.has_custom_broadcast:
                    # A central server serves all clients, whereas every node has its own.
                    if server is None or not self.run.regime.server:
                        server = self.server(step, block, "broadcast", node=client_id)
                    encoded, _ = self.hooks.message(server, client_id)
                    weights = {}
                else:
                    encoded = None
                    weights = self.models.state_dict(block)
                client, message, _ = self.client(
                    step, client_id, "eval_model", block=block, weights=weights, encoded=encoded
                )
                client._activity.is_watched = True  # This enables the more expensive checks.
                module = self.hooks.call("eval_model", client, client_id, message)
                return module, client._activity

        return model_of


def _reserved_columns(run: RunConfig) -> frozenset[str]:
    """Return the names under which an algorithm may not log values."""
    columns = {name for schema in SCHEMAS.values() for name in schema.names}
    for part in run.parts:
        if part is not run.algorithm:
            columns.update(part.columns)
    # Programs for earlier releases may log values under the names of these two slots.
    settings = RunConfig.model_fields.keys() - {"early_stopping", "warm_start"}
    return frozenset(columns | settings) - UNRESERVED_COLUMNS


@contextmanager
def _counting_operations(activity: Activity) -> Iterator[None]:
    with count_operations() as activity.operations:
        yield


def as_notes(logs: Mapping[str, float]) -> dict[str, np.ndarray]:
    """Convert one party's logged values to the form that a `StageReport` holds."""
    return {name: np.array([value]) for name, value in logs.items()}

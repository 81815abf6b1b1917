"""Connect the hooks of an `fs.Algorithm`, such as `client_update`, to the engine.

A hook works with a `Client` or a `Server` (a party), which offers an `nn.Module` and a `state`
dict. The engine instead stores everything in a `Block`: a dict of named arrays, called entries,
with one row per client. Each tensor of the model is an entry. Other values, such as a party's
`state`, are encoded as a row of bytes.

`AlgorithmRunner` creates the parties from blocks, and afterwards collects their changed state, logs
and costs. It calls `check_model`, `initialize`, `broadcast` and `eval_model` itself. The other
modules of this package use it to call the remaining hooks.

In gossip, there is no central server. Every client, then called a node, has a `Server` of its own,
and reaches its `Client` from there as `server.client`.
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
"""The number of earlier clients whose messages are searched for a duplicate of a new message."""
_SERVER_ID = 0
"""The client ID that stands for the server, for example in the seed of a hook's call."""


@dataclass
class Inbox:
    """What the server sends to one worker.

    Attributes:
        messages: by client ID, the encoded message and its size. Duplicates are one object.
        server: the part of the server's model and state that `broadcast` may have changed.
    """

    messages: dict[int, tuple[np.ndarray, int]] = field(default_factory=dict)
    server: Block = field(default_factory=dict)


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
        # `setting` holds what all clients and servers of the run share.
        self.setting = Setting(
            run=run,
            models=self.models,
            public=samples_of(public_samples(run, context.problem), context, self.models),
            reserved=_reserved_columns(run),
            num_classes=run.task.output_shape(context.problem.dataset)[0],
            train=context.unshifted_samples,
            warnings=context.warnings,
            context=context,
        )
        # `outcomes` collects the evidence for warnings about discarded training.
        self.outcomes = OutcomeChecker(run, self.models)
        # `self.hooks` calls the algorithm's hooks, and checks, encodes and decodes their values. It
        # uses the engine's module `hooks` to seed each call and to locate errors.
        self.hooks = HookCaller(self.setting, engine=hooks)
        # The cost of any training in `initialize` is kept here, and counts towards the first round.
        self.initial_effort = Effort()

        # Transforms are the privacy, compression and attack components, which alter updates.
        # Privacy must act on everything that a client sends, and not only on its model.
        self.has_transforms = bool(transforms(run))
        self.protects_whole_message = any(
            transform._covers_message for transform in transforms(run)
        )
        # This lists the components that a custom `aggregate` applies only if it calls
        # `super().aggregate()`, such as a robust aggregation rule.
        self.default_aggregation = checks.default_aggregation(run)
        # An update's model travels in entries of its own, and the rest is encoded. This is that
        # rest for an update with only a model. `encode` returns (row of bytes, message size).
        self.model_only_update = self.hooks.encode("client_update", {"model": {}}, name="")[0]
        # A round has one or more exchanges, each a pass of `broadcast`, `client_update` and
        # `aggregate`. This dict records whether the latest update of each exchange had a model.
        self.exchanges_with_model: dict[int, bool] = {}
        # `unreached` refuses a run whose transforms never affect what the clients learn.
        self.unreached = UnreachedTransforms(run)

        algorithm_class: type = type(run.algorithm)
        self.has_custom_broadcast = overrides_hook(run.algorithm, "broadcast")
        self.has_custom_aggregate = overrides_hook(run.algorithm, "aggregate")
        # In `_not_downloaded`, an algorithm names layers that the server need not send, such as
        # FedPer's head. They do not count as traffic, unless a custom `broadcast` decides what is
        # sent or privacy is on.
        names_private_layers = overrides_hook(run.algorithm, "_not_downloaded")
        self.has_private_layers = names_private_layers and not (
            self.has_custom_broadcast or self.protects_whole_message
        )
        # An algorithm may declare its protocol, as in `protocol = "gossip"`.
        self.has_protocol = bool(declarations.protocol(algorithm_class))
        # A hook that certainly never changes the tensors of its message needs no copy of them.
        self.ignores_message = {
            hook: declarations.ignores_message(algorithm_class, hook)
            for hook in ("client_update", "eval_model")
        }
        # A gossip node can train in a server hook, such as `aggregate`, only through
        # `server.client`. `attributes_read` lists such expressions in the algorithm's code.
        self._node_servers_compute = not run.regime.server and (
            features.OWN_CLIENT in declarations.attributes_read(algorithm_class)
        )

    def check_model(self) -> None:
        """Let the algorithm reject the model, given a server that is then discarded."""
        # A `Step` is the plan of one exchange, and `NO_STEP` stands in for it outside training.
        # The entry SERVER holds the encoded `server.state`, which is still `EMPTY`.
        server = self.server(NO_STEP, self.models.initial | {SERVER: EMPTY})
        self.hooks.call("check_model", server, _SERVER_ID)

    def initial_state(self, block: Block) -> Block:
        """Call `initialize`, and return the entries that all clients and the server start with."""
        # `uploads` declares the keys of the algorithm's updates, and is None if it declares none.
        sends_model = self.algorithm.uploads is None or "model" in self.algorithm.uploads
        # MASK has one number per model tensor, which is 1 if the client sends that tensor.
        entries: Block = {MASK: np.full((1, len(self.models.names)), sends_model, np.float32)}
        # These entries hold `client.state`, `server.state` and a client's latest logged values.
        entries |= dict.fromkeys((CLIENT, SERVER, LOGS), EMPTY)
        if self.has_custom_aggregate:
            # The hook also gets an update's items other than "model", and the update's age.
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
        self.setting.fixed.clear()  # Unfreeze what an earlier call has frozen; see `restore`.
        trainable = [key for key, value in server.model.named_parameters() if value.requires_grad]
        # The engine stores only tensors, so it warns if the hook changes the model's structure,
        # such as the classes and options of its layers.
        structure_before = advice.structure(server.model)

        self.hooks.call("initialize", server, _SERVER_ID)

        # A party's `_activity` records what the hook has done besides returning a value.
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
        # If the hook froze every parameter, it can only have meant the server's own model.
        # Otherwise, the entry FIXED keeps the frozen names, so that all models freeze them.
        if frozen and frozen != trainable:
            changed[FIXED] = self.hooks.encode("initialize", frozen, name="")[0]
        return changed

    def restore(self, shared: Block) -> None:
        """Freeze, in every model from now on, the parameters that `initialize` has frozen."""
        if FIXED in shared:
            self.setting.fixed.update(self.hooks.decode(shared[FIXED]))

    def server(
        self, step: Step, block: Mapping[str, Any], hook: str = "", node: int | None = None
    ) -> Server:
        """Return a server with the model and state in `block`.

        In gossip, `node` is the ID of the client that owns the server, and `hook` is the name of
        the hook that will run. Both are needed only to create `server.client`.
        """
        # A party builds its model only if the hook reads it, so it gets a function for the weights.
        weights = partial(self.models.state_dict, block)
        server = Server(self.setting, step, np.asarray(block[SERVER]), weights)
        if node is not None:
            state = np.asarray(block.get(CLIENT, EMPTY))
            # `server.client` calls this function when a hook first reads it. The assignment goes
            # through `vars`, because a party refuses to have attributes set.
            vars(server)["_node"] = partial(Client, self.setting, step, node, hook, state, weights)
        return server

    def check_transforms(self, step: Step, update: Mapping[Any, Any], model: list[str]) -> None:
        """Refuse an update that privacy, an attack or compression cannot act on.

        `model` has the names of the update's model tensors, and is empty if it has no model.
        """
        position = step._position  # It has the number of this exchange, and the number per round.
        has_model = self.exchanges_with_model
        has_model[position.exchange] = bool(model)
        # One exchange with a model is enough for the transforms. An update without a model is
        # therefore checked only once all exchanges of a round have turned out to lack one.
        if model or (len(has_model) == position.exchanges and not any(has_model.values())):
            checks.check_upload(self.run, update, model)

    def defers_step(self, client: Client, keeps_values: bool) -> bool:
        """Return whether a client that sent unchanged weights may take its gradient step later.

        Unchanged weights usually indicate a mistake, but not in these two cases:

        - The client has stored or sent other tensors (`keeps_values`), which may be a gradient.
        - It has run no backward pass, and has a custom `aggregate` that may do the training.
        """
        return keeps_values or (self.has_custom_aggregate and not client._activity.meter.passes)

    def counting_operations(self, party: Party) -> AbstractContextManager[None]:
        """Return a context that counts a client's or node's FLOPs, if the clock needs them."""
        # `devices` is None unless time is simulated. With `sample_flops`, the user gives the FLOPs.
        devices = self.run.devices
        if devices is None or devices.sample_flops:
            return nullcontext()
        if isinstance(party, Client) or self._node_servers_compute:
            return _counting_operations(party._activity)
        return nullcontext()

    def finish(self, hook: str, server: Server, id: int, report: StageReport) -> Block:
        """After a server's hook, add its logs and costs to `report`; return the changed state.

        The result has the entry SERVER if the hook has changed `server.state`, and the entry CLIENT
        if it has changed `server.client.state`. In gossip, `id` is the node's client ID.
        """
        changed = self.hooks.stored_state(hook, server, SERVER)
        # `client`, like `model`, is a cached property, so `vars` has it only if the hook used it.
        if "client" in vars(server):
            changed |= self.hooks.stored_state(hook, server.client, CLIENT)
        self.record_server(server, id, report, has_state=bool(changed))
        return changed

    def record_server(self, server: Server, id: int, report: StageReport, has_state: bool) -> None:
        """Add the logs and costs of a server's hook to `report`, and warn about likely mistakes.

        `has_state` is whether the hook has stored anything in the server's or its client's state.
        """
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
        if used_client and activity.meter.passes:  # The node has run backward passes.
            # `train_steps` counts the steps of `client.train`. If there are none, the hook has its
            # own training loop, whose steps `gradient_steps` estimates.
            report.gradient_steps += activity.train_steps or activity.gradient_steps
        if activity.losses:  # The node has called `server.client.train`.
            # Both arrays have one element. The mask drops the loss if the node is an attacker.
            last_loss = np.array(activity.losses[-1:])
            is_honest = ~is_faulty(self.run, np.array([id]))
            report.losses.append(last_loss[is_honest])
            self._warn_about_training(server, has_state)
        # If nodes mix after every mini-batch, `batch` numbers those from 1. An optimizer that
        # starts with an empty state (`has_new_moments`) in a later one has lost its momentum.
        if activity.has_new_moments and server._step._position.batch > 1:
            self.context.warnings.add(advice.LOST_MOMENTUM)
        if self.run.devices is not None:
            self._record_delay(server, id, report)

    def _warn_about_training(self, server: Server, has_state: bool) -> None:
        """Warn if the training in a node's server hook is discarded, or escapes an attack."""
        used_server_model = "model" in vars(server)
        # `server.client.model` is a copy that is discarded after the hook. Its training is lost
        # unless the hook has transferred it to `server.model` or to a state.
        used_client_model = "model" in vars(server.client)
        if used_client_model and not used_server_model and not has_state:
            self.context.warnings.add(advice.TRAINED_COPY)
        # An attack's `corrupt` falsifies only the change that `client_update` makes.
        attack = self.run.attack
        if used_server_model and attack and overrides_hook(attack, "corrupt"):
            self.context.warnings.add(advice.UNATTACKED)

    def _record_delay(self, server: Server, node_id: int, report: StageReport) -> None:
        """Add the bytes and operations of a server's hook to the inputs of the simulated clock."""
        activity = server._activity
        flops = 0.0
        if activity.operations:  # `counting_operations` has measured them.
            flops = activity.operations.total
        elif "client" in vars(server):  # Estimate them from the samples that the node has loaded.
            training_flops, _ = self.context.flops_per_sample
            flops = activity.samples * training_flops
        if activity.sent or activity.received or flops:
            party = CENTRAL_SERVER if self.run.regime.server else node_id
            report.delays.append((party, activity.sent, activity.received, flops))

    def broadcast(
        self, step: Step, cohort: list[np.ndarray], block: Block, report: StageReport
    ) -> list[Inbox]:
        """Return each worker's inbox; `cohort` has the IDs of each worker's sampled clients."""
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
        recent: list[tuple[np.ndarray, int]] = []  # The latest messages, newest first
        with self.hooks.session():  # The calls share one setup, such as saving the RNG state.
            for client in ids.tolist():
                if not self.context.client_stats["samples"][client]:
                    continue
                with error_context(f"round {step.round}", [client]):
                    message = self.hooks.message(server, client)
                # A message is (encoded bytes, size). If a recent one has the same bytes, reuse that
                # object, so that it is stored and sent to a worker only once.
                equal = (earlier for earlier in recent if np.array_equal(earlier[0], message[0]))
                messages[client] = next(equal, message)
                recent = [messages[client], *recent[: RECENT_MESSAGES - 1]]
        return messages

    def _refuse_if_cohort_is_secret(self) -> None:
        """Raise an error under central privacy, where `broadcast` must not change the server.

        The hook sees the IDs of the sampled clients, and could leak them through such a change.
        """
        for transform in transforms(self.run):
            # Only privacy covers the whole message. It needs the average of the updates if the
            # server adds the noise, and not if each client does.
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

        Args:
            step, id, hook: the exchange, the client's ID and the name of the hook that will run.
            block: the client's stored entries.
            weights: the model that the default `broadcast` sends. It is unused if `encoded` is set.
            encoded: the message of a custom `broadcast`, or None for the default one.
        """
        if encoded is None:
            start_weights = weights
            delivered = weights
            if not self.ignores_message[hook]:  # The hook may change these tensors in place.
                delivered = {key: value.clone() for key, value in weights.items()}
            # The engine stores frozen weights separately, but a message has the whole state dict.
            message = {"model": self.models.with_frozen(delivered)}
        else:
            message = self.hooks.decode(encoded)
            # `hooks.weights` returns the checked `message["model"]`, or {} if there is none.
            received = self.hooks.weights("broadcast", message, like={})
            start_weights = {key: value.clone() for key, value in received.items()}
            if step._position.exchange > 1:
                # The entry WEIGHTS has the client's model from the round's previous exchange. It
                # supplies the tensors that the message leaves out.
                start_weights = self.hooks.decode(block.get(WEIGHTS, EMPTY)) | start_weights

        # The client calls `start_weights.copy` when the hook first reads `client.model`.
        client = Client(
            self.setting, step, id, hook, state=block[CLIENT], weights=start_weights.copy
        )
        # A subclass may replace tensors in the message before it passes the message to the default
        # hook. That hook finds them by comparing the message with `_delivered`.
        vars(client)["_delivered"] = dict(message.get("model", {}))
        # The entry OPTIMIZERS has the states of the client's optimizers from its previous call, and
        # `client.optimizer()` loads them from the dict `_moments`.
        if hook == "client_update" and OPTIMIZERS in block:
            moments = self.hooks.decode(block[OPTIMIZERS])
            # With one exchange per round, they are stored as a list, in the order of creation.
            if type(moments) is not dict:
                moments = dict(enumerate(moments))
            vars(client)["_moments"] = moments
        return client, message, start_weights

    def evaluation_step(self, round: int) -> Step:
        """Return the step that hooks see during the evaluation after `round`."""
        cycle = 0
        # Protocols such as SSD-FL group their rounds into cycles. `run.rounds` is then the number
        # of cycles, and `run.total_steps` the number of rounds.
        if self.run.regime.cycles:
            cycle = math.ceil(round * self.run.rounds / self.run.total_steps)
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
    # The names of settings are reserved too, except for two under which programs for earlier
    # releases may log values.
    settings = RunConfig.model_fields.keys() - {"early_stopping", "warm_start"}
    return frozenset(columns | settings) - UNRESERVED_COLUMNS


@contextmanager
def _counting_operations(activity: Activity) -> Iterator[None]:
    """Count the FLOPs of the `with` block, and leave the counter in `activity.operations`."""
    with count_operations() as activity.operations:
        yield


def as_notes(logs: Mapping[str, float]) -> dict[str, np.ndarray]:
    """Convert one party's logged values to the form that a `StageReport` holds."""
    return {name: np.array([value]) for name, value in logs.items()}

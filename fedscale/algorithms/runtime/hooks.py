"""Call the hooks of an `Algorithm` reproducibly, and observe how they train.

A hook is a method of the algorithm, such as `client_update`. Its first argument is a party, which
is the `Client` or the `Server`. Three methods of `HookCaller` divide the work of calling one:

- `session` is a context that installs the observers, and restores the global random generators at
  its end. That takes time, so many calls can share one session.
- `call_in_session` seeds the generators and runs the hook. Its caller must open the session and
  get the seed from `seeds_for`, and afterwards call `check_shared_values` and `fetch_numbers`. A
  loop over many clients can do each of these once.
- `call` does all of the above for a single call. `call_select` and `call_broadcast` build on it,
  and also check the results of these two hooks.

A session has three observers, which write to `party._activity`, the record of the current call:

- The `StepObserver` counts optimizer steps.
- The `ConditionWatcher` notes which training settings, such as weight decay, the hook applies.
- The module `backward` counts the samples and weights of backward passes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from fedscale.algorithms.runtime import backward
from fedscale.algorithms.runtime.activity import fetch_numbers
from fedscale.algorithms.runtime.attribute_watcher import STATE_ADVICE, AttributeWatcher
from fedscale.algorithms.runtime.codec import Codec
from fedscale.algorithms.runtime.environment import Environment
from fedscale.algorithms.runtime.features import SettingsConflictError, UnsupportedFeatureError
from fedscale.algorithms.runtime.hook_errors import converting_errors, hook_error, suggest_member
from fedscale.algorithms.runtime.opacus_use import opacus_warnings
from fedscale.algorithms.runtime.parties import Party, Server
from fedscale.algorithms.runtime.run_length import guarding_run_length
from fedscale.algorithms.runtime.step_observer import StepObserver
from fedscale.algorithms.runtime.values import Hold
from fedscale.core.part import ConfigError, Part, overrides_hook
from fedscale.core.seeds import component_stream
from fedscale.models.fast import operators
from fedscale.models.learner import faster_operators
from fedscale.models.seeding import preserve_generators, seed_all_generators

RETURNS: dict[str, tuple[type, str]] = {
    "check_model": (type(None), "raise a ValueError for an unsuitable model, and return nothing"),
    "initialize": (type(None), "change server.model or server.state, and return nothing"),
    "select": (Iterable, "return a list of client IDs out of the candidates"),
    "metrics": (Mapping, 'return a dict, such as {"top5": 0.9}'),
    "broadcast": (Mapping, 'return a dict, such as {"model": server.model.state_dict()}'),
    "client_update": (Mapping, 'return a dict, such as {"model": model.state_dict()}'),
    "aggregate": (type(None), "change server.model or server.state, and return nothing"),
    "eval_model": (nn.Module, "return the torch.nn.Module to evaluate"),
}
"""The type that each hook must return, and the advice if it does not."""


class HookCaller:
    """Calls a run's `Algorithm`. Every error names the hook and a line of its file."""

    def __init__(
        self,
        environment: Environment,
        codec: Codec,
        *,
        attribute_errors: Callable[[Part, str], AbstractContextManager[None]],
    ) -> None:
        """Prepare to call the run's algorithm.

        `attribute_errors` is an argument because this package may not import the engine.

        Args:
            environment: what all parties of the run share, such as its configuration and model.
            codec: encodes the results of `broadcast`.
            attribute_errors: returns a context that adds a hook's name to errors in a user's code.
        """
        self.config: Any = environment.run
        self.algorithm: Any = self.config.algorithm
        self._codec = codec
        self._models = environment.models
        self._attribute_errors = attribute_errors
        self._condition_watcher = environment.conditions
        self._step_observer = StepObserver(environment)
        # During a session, this detects changes to the algorithm object, which all clients share.
        self._attribute_watcher: AttributeWatcher | None = None

    @property
    def is_in_session(self) -> bool:
        """Whether a `session` will restore the global generators."""
        return self._attribute_watcher is not None

    @contextmanager
    def session(self) -> Iterator[None]:
        """Observe the hooks that are called in the `with` block, then restore the generators."""
        if self._attribute_watcher is not None:  # An enclosing session does all this already.
            yield
            return
        self._attribute_watcher = AttributeWatcher(self.algorithm)
        try:
            with (
                preserve_generators(self._models.device),
                register_optimizer_step_pre_hook(self._step_observer.before_step),
                register_optimizer_step_post_hook(self._step_observer.after_step),
                backward.measuring(),
                self._condition_watcher.watching(),
                guarding_run_length(self._condition_watcher),
            ):
                yield
        finally:
            self._attribute_watcher = None
            self._step_observer.party = None

    def seeds_for(self, hook: str, round: int, client_ids: Iterable[int]) -> list[int]:
        """Return the global generators' seed for each client's call of `hook` in `round`."""
        run_seed = self.config.seed
        stream_name = f"<{hook}>"
        return [
            int(component_stream(run_seed, stream_name, round, client_id).integers(2**32))
            for client_id in client_ids
        ]

    def call_in_session(self, hook: str, party: Party, seed: int, *arguments: Any) -> Any:
        """Return `algorithm.<hook>(party, *arguments)`, after checking the type of that result."""
        seed_all_generators(seed, party.device)
        # Direct the three observers to the record of this call.
        activity = party._activity
        self._step_observer.party = party
        self._condition_watcher.effort = activity.effort
        backward.use_meter(activity.meter)

        previous_threads = torch.get_num_threads()
        if previous_threads != self.config.cpus:
            torch.set_num_threads(self.config.cpus)
        try:
            with torch.enable_grad(), operators.replacing(self._faster_operators(hook)):
                result = getattr(self.algorithm, hook)(party, *arguments)
        except UnsupportedFeatureError as error:
            raise self.conflict(hook, str(error)) from None
        except Exception as error:
            suggest_member(error)  # This adds "did you mean …?" to a misspelled attribute.
            # Raising the error again lets both context managers add the hook's name to it.
            with (
                converting_errors(self.algorithm, hook),
                self._attribute_errors(self.algorithm, hook),
            ):
                raise
        finally:
            self._step_observer.party = None
            backward.use_meter(None)
            if previous_threads != self.config.cpus:
                torch.set_num_threads(previous_threads)

        party._environment.warnings.update(opacus_warnings(activity, vars(party).get("model")))
        expected_type, advice = RETURNS[hook]
        if not isinstance(result, expected_type):
            found = "nothing" if result is None else f"a {type(result).__name__}"
            raise self.error(hook, f"the hook returned {found}; {advice}")
        return result

    def _faster_operators(self, hook: str) -> operators.Replacements:
        """Return the replacements for a hook. Only one that trains gains more than they cost."""
        if hook != "client_update":
            return operators.NONE
        learner = self._models.factory.learner
        return faster_operators(learner, self.config.local.batch_size, in_hook=True)

    def call(
        self, hook: str, party: Party, client_id: int, *arguments: Any, waits: bool = True
    ) -> Any:
        """Return `algorithm.<hook>(party, *arguments)`, in a session of its own if none is open.

        The seed depends on the run's seed, the hook, the round and `client_id`. A call that
        concerns no particular client, such as the server's `initialize`, passes the ID 0.
        Without `waits`, the caller reads the losses and logged values from the GPU itself.
        """
        if self._attribute_watcher is None:  # No session is open.
            with self.session():
                return self.call(hook, party, client_id, *arguments, waits=waits)
        # `seed_round` is normally the round number. It also differs between the exchanges of
        # messages within a round, so that a client that trains twice makes new random draws.
        (seed,) = self.seeds_for(hook, party._step.seed_round, [client_id])
        result = self.call_in_session(hook, party, seed, *arguments)
        self.check_shared_values(hook)
        if waits:
            fetch_numbers([party._activity])
        return result

    def check_shared_values(self, hook: str) -> None:
        """Raise a ConfigError if a hook has changed the algorithm or the frozen weights."""
        if self._attribute_watcher is not None and (name := self._attribute_watcher.changed()):
            raise self.error(hook, f"self.{name} changed, but {STATE_ADVICE}")
        try:
            self._models.factory.check_frozen()
        except ValueError as error:
            raise self.error(hook, str(error)) from None

    def call_select(self, server: Server, chooser_id: int, candidates: list[int]) -> np.ndarray:
        """Call `select`, check that it chose distinct candidates, and return their sorted IDs.

        In gossip, every client has its own `Server` object, and `chooser_id` is that client's ID.
        For a central server, it is 0.
        """
        returned_ids = self.call("select", server, chooser_id, list(candidates))
        # The IDs may be tensors or NumPy scalars.
        chosen = [client.item() if hasattr(client, "item") else client for client in returned_ids]
        known = set(candidates)
        invalid = [client for client in chosen if type(client) is not int or client not in known]
        advice = "return distinct IDs out of the candidates"
        if invalid:
            raise self.error("select", f"{invalid[0]!r:.40} is not a candidate; {advice}")
        if len(set(chosen)) < len(chosen):
            raise self.error("select", f"a client is chosen twice; {advice}")
        has_central_server = self.config.regime.server
        if not chosen and has_central_server:
            raise self.error("select", "the hook chose nobody; return at least one candidate")
        return np.array(sorted(chosen), np.int64)

    def call_broadcast(
        self, server: Server, client_id: int, hold: Hold | None = None
    ) -> tuple[np.ndarray, int]:
        """Return the encoded result of `broadcast` for a client, and its size in bytes."""
        hook_arguments = (client_id,)  # The ID is both a part of the seed and the hook's argument.
        message = self.call("broadcast", server, client_id, *hook_arguments)
        # A round may have several exchanges of messages. Only the first one must deliver a model,
        # because the clients keep their models for the later ones.
        if "model" not in message and server.exchange == 1:
            self._require_custom_readers()
        return self._codec.encode("broadcast", message, "message", hold)

    def _require_custom_readers(self) -> None:
        """Raise a ConfigError if a default hook would read a message that has no "model"."""
        readers = ["client_update"]
        if self.algorithm._evaluates_separately:  # Each client is scored with its own model.
            readers.append("eval_model")
        for hook in readers:
            if not overrides_hook(self.algorithm, hook):
                raise self.error(
                    "broadcast",
                    f'the message has no "model", so the default {hook}() would use the initial '
                    f'weights; send {{"model": ...}}, or define {hook}()',
                )

    def error(self, hook: str, text: str) -> ConfigError:
        """Return the error for a mistake in a hook; `text` has the cause and the remedy."""
        return hook_error(self.algorithm, hook, text)

    def conflict(self, hook: str, text: str) -> SettingsConflictError:
        """Return the error for a hook that cannot work with the run's settings."""
        return SettingsConflictError(str(self.error(hook, text)))

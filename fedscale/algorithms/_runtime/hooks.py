"""Call the hooks of an `Algorithm` reproducibly, and check what they return and keep.

A hook is a method of the algorithm, such as `client_update`. Its first argument is a `Party`: the
`Client` or the `Server`. `HookCaller` seeds the global generators, makes the call, and records its
optimizer steps in the party's `_activity`. It also converts results to the engine's forms: messages
and state are packed (checked and measured) and then encoded as a row of bytes, and a model becomes
a `Block`, a dict of arrays with a leading client axis.

A condition is a training setting that all compared methods should follow, such as weight decay or
the learning rate schedule (`SCHEDULE`). A call's `effort` records which ones the hook has applied
or violated, so that the run can warn about those that the algorithm ignores.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from fedscale import seeds
from fedscale.algorithms._runtime import backward, checks, values
from fedscale.algorithms._runtime.activity import fetch_numbers
from fedscale.algorithms._runtime.effort import SCHEDULE
from fedscale.algorithms._runtime.parties import Client, Party, Server, Setting
from fedscale.machine import is_out_of_memory
from fedscale.models._transfers import to_host
from fedscale.part import ConfigError, overrides_hook
from fedscale.records.state import Block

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

    def __init__(self, setting: Setting, engine: Any) -> None:
        """Use the context managers of `engine` to seed the hooks and to locate their errors."""
        self.run: Any = setting.run
        self.algorithm: Any = self.run.algorithm
        self.models = setting.models  # copies the run's model, and checks state dicts against it
        self.conditions = setting.conditions  # observes the conditions that are `active` in the run
        self.engine = engine  # the module `fedscale.engine.hooks`
        self._watcher: checks.AttributeWatcher | None = None  # None outside a session
        self._party: Party | None = None  # the party whose hook is running
        self._had_state = False  # whether the stepping optimizer had state before its step

    def error(self, hook: str, text: str) -> ConfigError:
        """Return the error for a mistake in a hook; `text` has the cause and the remedy."""
        where = checks.source_line(getattr(self.algorithm, hook))
        return ConfigError(f"{self.algorithm.as_setting}, {hook}: {where}: {text}")

    @contextmanager
    def _checking(self, hook: str) -> Iterator[None]:
        """Turn unsupported values and a lack of main memory into errors that name the hook."""
        try:
            yield
        except values.UnsupportedValueError as error:
            raise self.error(hook, str(error)) from None
        except Exception as error:
            # The first test covers main and GPU memory, and the second only GPU memory.
            if is_out_of_memory(error, host=True) and not is_out_of_memory(error):
                raise self.error(hook, f"main memory ran out; {self._memory_advice()}") from error
            raise

    def _memory_advice(self) -> str:
        """Name the algorithm's sizes that exceed their defaults, the largest excess first."""
        fields = type(self.algorithm).model_fields
        excess = {}
        for name, value in vars(self.algorithm).items():
            default = fields[name].default if name in fields else None
            if type(value) is int and type(default) is int and value > default:
                excess[f"algorithm.{name}={value}"] = value / max(1, default)
        settings = " or ".join(sorted(excess, key=excess.__getitem__, reverse=True))
        return f"lower {settings}" if settings else "use smaller tensors, or a smaller model"

    @contextmanager
    def session(self) -> Iterator[None]:
        """Restore the global generators after all calls in the `with` block, not after each one."""
        # A session also observes optimizer steps, backward passes and the use of conditions. Its
        # watcher detects changes to the algorithm's attributes, which all clients share.
        if self._watcher is not None:  # An enclosing session does all this already.
            yield
            return
        self._watcher = checks.AttributeWatcher(self.algorithm)
        try:
            with (
                self.engine._preserve_generators(self.models.device),
                register_optimizer_step_pre_hook(self._note_state),
                register_optimizer_step_post_hook(self._count_step),
                backward.measuring(),
                self.conditions.watching(),
            ):
                yield
        finally:
            self._watcher = self._party = None

    @property
    def is_in_session(self) -> bool:
        """Whether a `session` will restore the global generators."""
        return self._watcher is not None

    def _note_state(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Before any optimizer's step, note whether it has state, such as momentum."""
        self._had_state = any(optimizer.state.values())

    def _count_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """After any optimizer's step, record its effort and the conditions that it has applied."""
        party = self._party
        if party is None:
            return
        activity = party._activity
        groups = optimizer.param_groups
        activity.steps += 1
        stepped = (p for group in groups for p in group["params"] if p.grad is not None)
        activity.meter.count_weights(sum(parameter.numel() for parameter in stepped))
        if optimizer in activity.optimizers.values():  # It was created from the run's settings.
            activity.record_step(self.conditions.active, optimizer)
            return

        # The hook has created this optimizer itself.
        self.conditions.record_own_step(optimizer)
        # State that this step has created shows that the optimizer has started without momentum.
        activity.has_new_moments |= not self._had_state and any(optimizer.state.values())
        # Detect an optimizer that was created with this round's learning rate, but has loaded an
        # earlier one: `load_state_dict` replaces the rate of each group, but not the default.
        created_with = optimizer.defaults.get("lr")
        rate = groups[0].get("lr")
        if activity.steps == 1 and SCHEDULE in self.conditions.active and rate != created_with:
            scheduled_rate = party._rates([""])[""]  # The empty name stands for an ordinary weight.
            was_created_on_schedule = created_with == scheduled_rate
            if was_created_on_schedule and rate is not None and party._is_earlier_rate(rate):
                activity.effort.violated.add(SCHEDULE)

    def call(self, hook: str, party: Party, client: int, *arguments: Any) -> Any:
        """Call a hook with global generators that depend on the seed, round, `client` and hook."""
        if self._watcher is None:
            with self.session():
                return self.call(hook, party, client, *arguments)
        (seed,) = self.seeds(hook, party._step.seed_round, [client])
        result = self.call_among_many(hook, party, seed, *arguments)
        self.check_shared_values(hook)
        fetch_numbers([party._activity])
        return result

    def seeds(self, hook: str, round: int, clients: Iterable[int]) -> list[int]:
        """Return the global generators' seed for each client's call; see `Step.seed_round`."""
        seed = self.run.seed
        name = f"<{hook}>"
        return [
            int(seeds.component_stream(seed, name, round, id).integers(2**32)) for id in clients
        ]

    def call_among_many(self, hook: str, party: Party, seed: int, *arguments: Any) -> Any:
        """Like `call` in a session, but without the steps that many calls can share.

        These are `seeds`, `check_shared_values`, and `fetch_numbers`, which waits for a GPU.
        """
        self.engine._seed_generators(seed, party.device)
        self._party = party
        # Direct the session's observations to this party's record.
        self.conditions.effort = party._activity.effort
        backward.use_meter(party._activity.meter)
        threads = torch.get_num_threads()
        if threads != self.run.cpus:
            torch.set_num_threads(self.run.cpus)
        try:
            with torch.enable_grad():
                result = getattr(self.algorithm, hook)(party, *arguments)
        except Exception as error:
            _suggest_member(error)
            # The error is raised again inside the contexts that add the hook's name to it.
            with self._checking(hook), self.engine.attribute_errors(self.algorithm, hook):
                raise
        finally:
            self._party = None
            backward.use_meter(None)
            if threads != self.run.cpus:
                torch.set_num_threads(threads)
        kind, advice = RETURNS[hook]
        if not isinstance(result, kind):
            found = "nothing" if result is None else f"a {type(result).__name__}"
            raise self.error(hook, f"the hook returned {found}; {advice}")
        return result

    def check_shared_values(self, hook: str) -> None:
        """Raise a ConfigError if a hook has changed the algorithm or the frozen weights."""
        if self._watcher is not None and (name := self._watcher.changed()):
            raise self.error(hook, f"self.{name} changed, but {checks.STATE_ADVICE}")
        try:
            self.models.factory.check_frozen()
        except ValueError as error:
            raise self.error(hook, str(error)) from None

    def choice(self, server: Server, id: int, candidates: list[int]) -> np.ndarray:
        """Return the sorted and checked result of `select`; `id` is the `client` of `call`."""
        found = self.call("select", server, id, list(candidates))
        # The IDs may be tensors or NumPy scalars.
        chosen = [client.item() if hasattr(client, "item") else client for client in found]
        known = set(candidates)
        invalid = [client for client in chosen if type(client) is not int or client not in known]
        advice = "return distinct IDs out of the candidates"
        if invalid:
            raise self.error("select", f"{invalid[0]!r:.40} is not a candidate; {advice}")
        if len(set(chosen)) < len(chosen):
            raise self.error("select", f"a client is chosen twice; {advice}")
        if not chosen and self.run.regime.server:
            raise self.error("select", "the hook chose nobody; return at least one candidate")
        return np.array(sorted(chosen), np.int64)

    def pack(self, hook: str, value: Any, name: str, is_state: bool = False) -> values.Packed:
        """Check a hook's value and measure its size as a message; errors call it `name`."""
        try:
            return values.pack(value, name, self.models.frozen, is_state)
        except Exception:
            with self._checking(hook):
                raise

    def encode_packed(self, hook: str, packed: values.Packed) -> np.ndarray:
        """Return a hook's packed value as a row of bytes."""
        with self._checking(hook):
            return values.encode_packed([packed])[0]

    def encode(self, hook: str, value: Any, name: str) -> tuple[np.ndarray, int]:
        """Return a hook's value as a row of bytes, and its size as a message."""
        packed = self.pack(hook, value, name)
        return self.encode_packed(hook, packed), packed.size

    def decode(self, row: np.ndarray) -> Any:
        """Return a new copy of an encoded value."""
        return values.decode(row, self.models.frozen, self.models.device)

    def message(self, server: Server, client: int) -> tuple[np.ndarray, int]:
        """Return the encoded result of `broadcast`, and its size."""
        # The client's ID both seeds the call and is the hook's argument `client_id`.
        message = self.call("broadcast", server, client, client)
        # In a later exchange of the round, the clients still have their models.
        if "model" not in message and server.exchange == 1:
            self._check_readers()
        return self.encode("broadcast", message, "message")

    def _check_readers(self) -> None:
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

    def weights(self, hook: str, items: Any, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the checked "model" of the message or update `items`.

        `like` has the current shapes of tensors that change in size, such as a set of prompts.
        """
        name = 'message["model"]' if hook == "broadcast" else 'update["model"]'
        try:
            return self.models.checked(items.get("model", {}), name, like)
        except Exception:
            with self._checking(hook):
                raise

    def packed_state(self, hook: str, party: Party) -> values.Packed:
        """Return a party's checked state after a hook."""
        path = "client.state" if isinstance(party, Client) else "server.state"
        if not isinstance(party.state, Mapping):
            raise self.error(hook, f"{path} is a {type(party.state).__name__}; keep it a dict")
        return self.pack(hook, party.state, path, is_state=True)

    def stored_state(self, hook: str, party: Party, name: str) -> Block:
        """Return a party's encoded state under the key `name`, or {} if it has not changed."""
        if "state" not in vars(party):  # The hook never read this cached property.
            return {}
        packed = self.packed_state(hook, party)
        row = self.encode_packed(hook, packed) if party.state else values.EMPTY
        # This is the encoded state from before the hook, which may be padded with zeros.
        stored = party._stored.reshape(-1)
        return {} if np.array_equal(row[0], stored[: row.size]) else {name: row}

    def server_state_dict(self, hook: str, server: Server) -> dict[str, Tensor]:
        """Return the checked state dict of `server.model`."""
        if not isinstance(server.model, nn.Module):
            raise self.error(
                hook, "server.model is not a module; use server.model.load_state_dict()"
            )
        with self._checking(hook):
            return self.models.state_of(server.model, "server.model")

    def server_model(self, hook: str, server: Server) -> Block:
        """Return a copy of the tensors of `server.model` under the engine's names."""
        # `rows` renames the tensors, adds the client axis and pads them as in the initial model.
        rows = self.models.rows(self.server_state_dict(hook, server), self.models.initial)
        return {name: row.numpy() for name, row in to_host(rows).items()}

    def changed_model(self, hook: str, server: Server, before: Mapping[str, Any]) -> Block:
        """Return the tensors of the server's model that differ from those in `before`.

        Raises:
            FloatingPointError: the model is no longer finite.
        """
        was_model_read = "model" in vars(server)  # It is a cached property.
        model = self.server_model(hook, server) if was_model_read else {}
        changed = {
            name: value for name, value in model.items() if not np.array_equal(value, before[name])
        }
        if not all(np.isfinite(value).all() for value in changed.values()):
            raise self.not_finite(hook, server.round)
        return changed

    def not_finite(self, hook: str, round: int) -> FloatingPointError:
        """Return the error for a hook after which the server's model is no longer finite."""
        text = f"server.model is not finite after round {round}; check for division by zero"
        return FloatingPointError(self.error(hook, text))


def _suggest_member(error: Exception) -> None:
    """Add the closest member of a client or server to the error about a misspelled one."""
    if not (isinstance(error, AttributeError) and isinstance(error.obj, Party) and error.name):
        return
    party = "client" if isinstance(error.obj, Client) else "server"
    members = {name: f"{party}.{name}" for name in dir(error.obj) if not name.startswith("_")}
    # In gossip, the server is a node, which reaches its client's members through `server.client`.
    if party == "server" and not error.obj.config.regime.server:
        client_members = (name for name in dir(Client) if not name.startswith("_"))
        members = {name: f"server.client.{name}" for name in (*client_members, "id")} | members
    for name in difflib.get_close_matches(error.name, members, n=1, cutoff=0.75):
        error.args = (f"{party}.{error.name} does not exist; did you mean {members[name]}?",)

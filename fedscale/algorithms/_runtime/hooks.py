"""Call the hooks of an `Algorithm` reproducibly, and check what they return and keep.

A hook is a method of the algorithm, such as `client_update`. Its first argument is a party, which
is the `Client` or the `Server`. The methods of `HookCaller` come in this order:

1. `call` seeds the global random generators and calls a hook, while a `session` observes the
   hook's training. `choice` and `message` call two particular hooks, and check their results.
2. `pack` and the methods after it check a hook's result and the party's state, and convert them to
   the arrays that the engine stores.
3. `error` builds the messages about mistakes in a hook.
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
from fedscale.algorithms._runtime.attribute_watcher import STATE_ADVICE, AttributeWatcher
from fedscale.algorithms._runtime.parties import Client, Party, Server
from fedscale.algorithms._runtime.setting import Setting
from fedscale.algorithms._runtime.step_observer import StepObserver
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
        """Prepare to call the algorithm of `setting.run`.

        Args:
            setting: the environment that all parties of the run share, such as its configuration
                and its model.
            engine: the module `fedscale.engine.hooks`. Its functions seed and restore the global
                generators, and add a hook's name to the errors that the hook raises.
        """
        self.run: Any = setting.run  # This is the run's configuration.
        self.algorithm: Any = self.run.algorithm
        self.engine = engine  # The engine passes this module in, so it is not imported here.
        # `models` copies the run's model, and checks state dicts against it.
        self.models = setting.models
        # A condition is a training option that all compared methods should follow, such as
        # "optimizer.weight_decay". `conditions` observes which of them the hooks apply, so that the
        # run can warn about those that the algorithm ignores.
        self.conditions = setting.conditions
        self._watcher: AttributeWatcher | None = None  # It exists only during a `session`.
        self._step_observer = StepObserver(setting)

    def call(self, hook: str, party: Party, client: int, *arguments: Any) -> Any:
        """Return the result of `algorithm.<hook>(party, *arguments)`, with seeded generators.

        The seed depends on the run's seed, the hook, the round and the client ID `client`. A call
        that concerns no particular client, such as the server's `initialize`, passes the ID 0.
        """
        if self._watcher is None:  # No session is open, so this call gets one of its own.
            with self.session():
                return self.call(hook, party, client, *arguments)
        # `seed_round` is normally the round number. It also differs between the exchanges of
        # messages within a round, so that a client that trains twice makes new random draws.
        (seed,) = self.seeds(hook, party._step.seed_round, [client])
        result = self.call_among_many(hook, party, seed, *arguments)
        self.check_shared_values(hook)
        fetch_numbers([party._activity])  # This reads the losses and logged values from the GPU.
        return result

    @contextmanager
    def session(self) -> Iterator[None]:
        """Observe the hooks that are called in the `with` block, and then restore the generators.

        Every hook runs in a session. Many calls can share one, so that it is set up only once.
        """
        if self._watcher is not None:  # An enclosing session does all this already.
            yield
            return
        # The watcher detects changes to the algorithm's attributes, which all clients share.
        self._watcher = AttributeWatcher(self.algorithm)
        try:
            with (
                self.engine._preserve_generators(self.models.device),
                # PyTorch calls these two methods before and after the step of any optimizer.
                register_optimizer_step_pre_hook(self._step_observer.before_step),
                register_optimizer_step_post_hook(self._step_observer.after_step),
                backward.measuring(),  # This counts the samples and weights of backward passes.
                self.conditions.watching(),  # This notices when a hook reads a condition's value.
            ):
                yield
        finally:
            self._watcher = self._step_observer.party = None

    @property
    def is_in_session(self) -> bool:
        """Whether a `session` will restore the global generators."""
        return self._watcher is not None

    def seeds(self, hook: str, round: int, clients: Iterable[int]) -> list[int]:
        """Return the global generators' seed for each client's call of `hook` in `round`."""
        run_seed = self.run.seed
        name = f"<{hook}>"
        # Here, `seeds` is the module `fedscale.seeds`. Its function `component_stream` returns a
        # NumPy generator that depends only on the four arguments.
        return [
            int(seeds.component_stream(run_seed, name, round, id).integers(2**32)) for id in clients
        ]

    def call_among_many(self, hook: str, party: Party, seed: int, *arguments: Any) -> Any:
        """Call a hook inside a session with the given seed, and check the type of its result.

        The caller is responsible for `seeds`, `check_shared_values` and `fetch_numbers`. It can
        thus do each of these once for many calls, whereas `call` does them every time.
        """
        self.engine._seed_generators(seed, party.device)
        # The session's three observers serve all calls, so they are told where to write for this
        # one. All places are parts of the call's record, `party._activity`.
        self._step_observer.party = party  # It receives the optimizer steps.
        self.conditions.effort = party._activity.effort  # It receives the applied conditions.
        backward.use_meter(party._activity.meter)  # It receives the counts of backward passes.
        previous_threads = torch.get_num_threads()
        if previous_threads != self.run.cpus:
            torch.set_num_threads(self.run.cpus)
        try:
            with torch.enable_grad():
                result = getattr(self.algorithm, hook)(party, *arguments)
        except Exception as error:
            _suggest_member(error)  # This adds "did you mean …?" to a misspelled attribute.
            # Raising the error again lets both context managers convert it. `attribute_errors`
            # attributes an error in the user's code to this hook, by adding the hook's name.
            with self._converting_errors(hook), self.engine.attribute_errors(self.algorithm, hook):
                raise
        finally:
            self._step_observer.party = None
            backward.use_meter(None)
            if previous_threads != self.run.cpus:
                torch.set_num_threads(previous_threads)
        expected_type, advice = RETURNS[hook]
        if not isinstance(result, expected_type):
            found = "nothing" if result is None else f"a {type(result).__name__}"
            raise self.error(hook, f"the hook returned {found}; {advice}")
        return result

    def check_shared_values(self, hook: str) -> None:
        """Raise a ConfigError if a hook has changed the algorithm or the frozen weights."""
        if self._watcher is not None and (name := self._watcher.changed()):
            raise self.error(hook, f"self.{name} changed, but {STATE_ADVICE}")
        try:
            self.models.factory.check_frozen()
        except ValueError as error:
            raise self.error(hook, str(error)) from None

    def choice(self, server: Server, id: int, candidates: list[int]) -> np.ndarray:
        """Call `select`, check that it chose distinct candidates, and return their sorted IDs.

        In gossip, every client has its own `Server` object, and `id` is that client's ID. For a
        central server, `id` is 0.
        """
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
        has_central_server = self.run.regime.server
        if not chosen and has_central_server:
            raise self.error("select", "the hook chose nobody; return at least one candidate")
        return np.array(sorted(chosen), np.int64)

    def message(self, server: Server, client: int) -> tuple[np.ndarray, int]:
        """Call `broadcast` for the client with this ID; return the encoded message and its size."""
        # `call` takes the client's ID for the seed, and then the arguments of the hook. The only
        # argument of `broadcast(server, client_id)` besides the server is that ID again.
        hook_arguments = (client,)
        message = self.call("broadcast", server, client, *hook_arguments)
        # A round may have several exchanges of messages. Only the first one must deliver a model,
        # because the clients keep their models for the later ones.
        if "model" not in message and server.exchange == 1:
            self._require_custom_readers()
        return self.encode("broadcast", message, "message")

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

    # The engine transfers and stores a message, an update or a state as one row of bytes. `encode`
    # creates that row in two stages, `pack` and `encode_packed`, and `decode` reverses both.

    def pack(self, hook: str, value: Any, name: str, is_state: bool = False) -> values.Packed:
        """Check that a hook's value can be sent or stored, and separate its tensors from the rest.

        The result has the value's tensors in a flat list, without copying them, and a description
        of the dicts and lists around them. Its `size` is the number of bytes that sending the value
        would cost, which excludes the frozen weights.

        Args:
            hook: the hook that has produced the value.
            value: tensors, arrays, numbers and strings, possibly in lists, tuples and dicts.
            name: what error messages call the value, such as "message".
            is_state: whether the value is a party's state, whose tensors keep `requires_grad`.
        """
        try:
            return values.pack(value, name, self.models.frozen, is_state)
        except Exception:
            with self._converting_errors(hook):
                raise

    def encode_packed(self, hook: str, packed: values.Packed) -> np.ndarray:
        """Serialize the result of `pack` as a row of bytes, which is an array of shape (1, n)."""
        with self._converting_errors(hook):
            return values.encode_packed([packed])[0]

    def encode(self, hook: str, value: Any, name: str) -> tuple[np.ndarray, int]:
        """Return a hook's value as a row of bytes, and its size as a message."""
        packed = self.pack(hook, value, name)
        return self.encode_packed(hook, packed), packed.size

    def decode(self, row: np.ndarray) -> Any:
        """Return a new copy of an encoded value."""
        return values.decode(row, self.models.frozen, self.models.device)

    def weights(self, hook: str, items: Any, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the state dict `items["model"]` after checking its keys and shapes.

        `items` is the message or update that `hook` has returned. Each tensor must have the shape
        that it has in `like` or, if `like` lacks its key, in the run's initial model. For example,
        if a server has grown its 10 prompts to 12, then `like` has these 12 prompts, and a client's
        update must have 12 too.
        """
        name = 'message["model"]' if hook == "broadcast" else 'update["model"]'
        try:
            return self.models.checked(items.get("model", {}), name, like)
        except Exception:
            with self._converting_errors(hook):
                raise

    def packed_state(self, hook: str, party: Party) -> values.Packed:
        """Return a party's checked state after a hook."""
        path = "client.state" if isinstance(party, Client) else "server.state"
        if not isinstance(party.state, Mapping):
            raise self.error(hook, f"{path} is a {type(party.state).__name__}; keep it a dict")
        return self.pack(hook, party.state, path, is_state=True)

    def stored_state(self, hook: str, party: Party, name: str) -> Block:
        """Return {name: the party's state as a row of bytes}, or {} if the state is unchanged."""
        # `party.state` is a cached property, so it appears in `vars` once the hook has used it.
        if "state" not in vars(party):
            return {}
        packed = self.packed_state(hook, party)
        # `values.EMPTY` is the row of bytes that stands for no state.
        row = self.encode_packed(hook, packed) if party.state else values.EMPTY
        # `party._stored` is the row from before the hook. The engine pads the rows of all clients
        # with zeros to the same width, so a row of 128 bytes may be stored in one of 192. Only
        # its first 128 bytes are then compared. A longer state cannot begin with the same bytes,
        # because every row starts with the length of its content.
        bytes_before = party._stored.reshape(-1)
        is_unchanged = np.array_equal(row[0], bytes_before[: row.size])
        return {} if is_unchanged else {name: row}

    def server_state_dict(self, hook: str, server: Server) -> dict[str, Tensor]:
        """Return the checked state dict of `server.model`."""
        if not isinstance(server.model, nn.Module):
            raise self.error(
                hook, "server.model is not a module; use server.model.load_state_dict()"
            )
        with self._converting_errors(hook):
            return self.models.state_of(server.model, "server.model")

    def server_model(self, hook: str, server: Server) -> Block:
        """Return a copy of `server.model` in the form in which the engine stores models.

        That form is a `Block`: a dict of NumPy arrays whose leading axis indexes the clients. Here
        the axis has length 1.
        """
        # `models.rows` translates the state dict keys to the engine's names, adds the leading axis,
        # and pads the tensors to the shapes of the initial model. `to_host` moves them to the CPU.
        rows = self.models.rows(self.server_state_dict(hook, server), self.models.initial)
        return {name: row.numpy() for name, row in to_host(rows).items()}

    def changed_model(self, hook: str, server: Server, before: Mapping[str, Any]) -> Block:
        """Return the tensors of the server's model that differ from those in `before`.

        Raises:
            FloatingPointError: the model is no longer finite.
        """
        # `server.model` is a cached property, and a hook that never read it cannot have changed it.
        was_model_read = "model" in vars(server)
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

    # Error messages

    def error(self, hook: str, text: str) -> ConfigError:
        """Return the error for a mistake in a hook; `text` has the cause and the remedy."""
        where = checks.source_line(getattr(self.algorithm, hook))
        return ConfigError(f"{self.algorithm.as_setting}, {hook}: {where}: {text}")

    @contextmanager
    def _converting_errors(self, hook: str) -> Iterator[None]:
        """Turn unsupported values and a lack of main memory into errors that name the hook.

        Entering a context manager takes time. Frequently called methods therefore enter this one
        only after an error, and raise that error again inside it:

            try:
                return work()
            except Exception:
                with self._converting_errors(hook):
                    raise
        """
        try:
            yield
        except values.UnsupportedValueError as error:
            raise self.error(hook, str(error)) from None
        except Exception as error:
            # `is_out_of_memory` tests for GPU memory. With `host`, it tests for main memory too.
            lacks_any_memory = is_out_of_memory(error, host=True)
            lacks_gpu_memory = is_out_of_memory(error)
            if lacks_any_memory and not lacks_gpu_memory:
                raise self.error(hook, f"main memory ran out; {self._memory_advice()}") from error
            raise

    def _memory_advice(self) -> str:
        """Advise lowering the algorithm's integer settings that exceed their defaults.

        The setting with the largest ratio to its default is named first.
        """
        fields = type(self.algorithm).model_fields
        ratios = {}
        for name, value in vars(self.algorithm).items():
            default = fields[name].default if name in fields else None
            if type(value) is int and type(default) is int and value > default:
                ratios[f"algorithm.{name}={value}"] = value / max(1, default)
        settings = " or ".join(sorted(ratios, key=lambda setting: ratios[setting], reverse=True))
        return f"lower {settings}" if settings else "use smaller tensors, or a smaller model"


def _suggest_member(error: Exception) -> None:
    """Add the closest member of a client or server to the error about a misspelled one."""
    if not (isinstance(error, AttributeError) and isinstance(error.obj, Party) and error.name):
        return
    party = "client" if isinstance(error.obj, Client) else "server"
    members = {name: f"{party}.{name}" for name in dir(error.obj) if not name.startswith("_")}
    # Without a central server, each client has its own `Server` object, which offers the members of
    # that client as `server.client`.
    if party == "server" and not error.obj.config.regime.server:
        client_members = (name for name in dir(Client) if not name.startswith("_"))
        members = {name: f"server.client.{name}" for name in (*client_members, "id")} | members
    for name in difflib.get_close_matches(error.name, members, n=1, cutoff=0.75):
        error.args = (f"{party}.{error.name} does not exist; did you mean {members[name]}?",)

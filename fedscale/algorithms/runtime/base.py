"""The base class of methods that are written in ordinary PyTorch, one client at a time.

Its public methods are the hooks that a subclass overrides and the engine calls. The private ones
tell the engine what a subclass defines, validate the subclass, and find the built-in algorithms.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Collection
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar

from fedscale import algorithms
from fedscale.algorithms.runtime import checks, conflicts, declarations, sampling
from fedscale.algorithms.runtime.attribute_watcher import STATE_ADVICE
from fedscale.algorithms.runtime.loss_hook import LOSS_HOOK, custom_loss, training_loss
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, RunSettings, overrides_hook

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import DataLoader

    from fedscale.algorithms.runtime.parties import Client, Server, Update


# `Part`, the base class of all of a run's components, is a pydantic model whose fields are the
# component's settings. The metaclass lets a subclass declare one without a type, as in `mu = 0.1`.
class Algorithm(Part, metaclass=declarations.AlgorithmClass):
    """A federated method in ordinary PyTorch. Every hook's default is FedAvg's.

    Its attributes are settings, such as `algorithm.lam`. State belongs in `client.state` and
    `server.state`. Without a server, each client runs `aggregate` on its neighbours' updates.

    Examples:
        >>> import fedscale as fs
        >>> class Decay(fs.Algorithm):
        ...     lam: float = 0.01
        ...
        ...     def client_update(self, client, message):
        ...         def loss(model, x, y):
        ...             penalty = sum(weight.square().sum() for weight in model.parameters())
        ...             return client.loss(model(x), y) + self.lam * penalty
        ...
        ...         client.train(client.model, loss)
        ...         return {"model": client.model.state_dict()}
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> fs.run(fs.preset("fedavg", algorithm=Decay(), rounds=1, **small)).summary["status"]
        'completed'
    """

    # The slot is the prefix of a component's settings, as in `algorithm.lam`.
    slot: ClassVar[str] = "algorithm"
    uploads: ClassVar[tuple[str, ...] | None] = None
    """The keys of an update. If they are declared, a run with privacy, compression or an attack
    that cannot act on them is refused before it starts instead of in its first round."""
    evaluates_global: ClassVar[bool] = False
    """Declares that `server.model` is evaluated, although `broadcast` sends something else."""
    mechanism: ClassVar[str] = ""
    """The group under which `fedscale methods` lists a built-in algorithm."""
    sends: ClassVar[str] = ""
    """What a client uploads, in a few words, for `fedscale methods`."""
    paper: ClassVar[str] = ""
    """The paper that introduced the method."""
    preset: ClassVar[dict[str, Any]] = {}
    """Further default settings of a class that declares `protocol`, such as `graph.name`."""
    protocol: ClassVar[str]
    """The default protocol: "server", "gossip", "push_sum" or "fedbuff". As a method, the class
    starts from the settings of `fedavg`, `dpsgd`, `sgp` or `fedbuff`."""
    exchanges: ClassVar[int]
    """How often `select`, `broadcast`, `client_update` and `aggregate` run in a round; by default
    once. A subclass may also define it as a setting or a property."""

    def check_model(self, server: Server) -> None:
        """Raise a one-line ValueError before the run starts if `server.model` is unsuitable."""

    def initialize(self, server: Server) -> None:
        """Set up `server.state` or change `server.model`, once before round 1."""

    def select(self, server: Server, candidates: list[int]) -> list[int]:
        """Return the `candidates` from which `server` gets an update in the next exchange.

        They are the sampled clients or, in gossip, a node's neighbours, if they have samples.
        """
        return candidates

    def broadcast(self, server: Server, client_id: int) -> dict[str, Any]:
        """Return the message from `server` to the client `client_id`; by default, the model."""
        return {"model": server.model.state_dict()}

    def client_update(self, client: Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train `client`, which has received `message`, and return its update.

        The update's "model" is a complete or partial state dict. Clients without samples are not
        called.
        """
        # The loss is that of `self`, to which the run's algorithm may have delegated this call.
        hook = custom_loss(type(self))
        loss = client._hook_loss(partial(hook, self)) if hook else None
        # `client.model` already has the received weights. A subclass may change the message before
        # it calls this method, so `_model_from` loads such changes and then returns `client.model`.
        client.train(client._model_from(message), loss)
        return {"model": client.model.state_dict()}

    def client_loss(self, client: Client, outputs: Tensor, y: Tensor) -> Tensor:
        """Return `client`'s scalar training loss on one mini-batch; by default `client.loss`.

        `outputs` are the model's logits, and `y` the targets. Evaluation keeps the task's loss.
        Unlike a custom `client_update`, this hook lets clients with small models train together.
        """
        return client.loss(outputs, y)

    def aggregate(self, server: Server, updates: list[Update]) -> None:
        """Change `server.model` or `server.state`, given the round's `updates`.

        The default applies the run's aggregation rule and server optimizer to the "model" items. A
        tensor that a client leaves out counts as equal to the receiver's own.
        """
        # The engine sets `server._aggregate` to the default aggregation while it calls this hook.
        if server._aggregate is None:
            raise ValueError("super().aggregate() can only be called from aggregate()")
        server._aggregate(updates)

    def eval_model(self, client: Client, message: dict[str, Any]) -> nn.Module:
        """Return the module with which `client` is evaluated, given the server's `message`.

        The hook may train, but nothing that it does is kept, and it costs no bytes or simulated
        time.
        """
        return client._model_from(message)

    def metrics(self, client: Client, model: nn.Module, loader: DataLoader[Any]) -> dict[str, Any]:
        """Return further result columns for `model`, with which `client` is evaluated.

        `loader` has the samples of the built-in evaluation. Nothing that the hook does is kept.
        """
        return {}

    def _not_downloaded(self, client: Client) -> Collection[str]:
        """Return the state dict keys of the layers that `client` keeps, such as FedPer's head.

        The engine leaves these tensors out when it counts the bytes that the client downloads.
        """
        return ()

    @property
    def _has_server_hooks(self) -> bool:
        """Whether the class defines `select`, `broadcast` or `aggregate`."""
        is_overridden = overrides_hook(self, "broadcast") or overrides_hook(self, "aggregate")
        return is_overridden or self._selects

    @property
    def _selects(self) -> bool:
        """Whether the class defines the `select` hook."""
        return overrides_hook(self, "select")

    def _hook_with_client(self) -> str:
        """Return a hook that the class defines and that gets a client with its data, or ""."""
        defined = {
            LOSS_HOOK: training_loss(type(self)),
            "client_update": overrides_hook(self, "client_update"),
            "eval_model": overrides_hook(self, "eval_model"),
            "metrics": overrides_hook(self, "metrics"),
        }
        return next((hook for hook, is_defined in defined.items() if is_defined), "")

    @property
    def _evaluates_separately(self) -> bool:
        """Whether each client is scored with its own model, not with the global one."""
        # A client is evaluated with the model in its message, which a custom `broadcast` may vary.
        own_message = overrides_hook(self, "broadcast") and not self.evaluates_global
        return own_message or overrides_hook(self, "eval_model")

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Return the warnings about likely mistakes that the engine stores with the run."""
        texts = []
        # With `personalized`, a subclass declares that each client has its own model. That is not
        # so if the protocol (`regime`) has a server and no hook gives the clients other models. The
        # exception is an aggregation rule (`merge`) that leaves the classifier heads local.
        is_global = self.personalized and run.regime.server and not self._evaluates_separately
        if is_global and run.merge.head == "mixed":  # The heads are aggregated too.
            texts.append(
                "the algorithm is personalized, but the global model is scored; define eval_model()"
            )
        # Client sampling may, for example, leave a client's private layers untrained.
        texts += sampling.sampling_warnings(run)
        # The last warnings are about declarations without an effect, such as an unused `preset`.
        return texts + declarations.warnings(type(self), run)

    def _check_run(self, run: RunSettings) -> None:
        """Reject the run's other components if this algorithm cannot work with them.

        This is separate from the public hook `check`, so that it still runs if that is overridden.
        """
        conflicts.check_run(self, run)

    @classmethod
    def _check_class(cls) -> None:
        """Reject misspelled hooks and hooks with the wrong arguments, when a class is loaded."""
        checks.check_hooks(cls, Algorithm)

    @classmethod
    def _lazy_names(cls) -> list[str]:
        """Return the names of the built-in algorithms, which are those of their modules.

        The modules are imported only on use, because they load PyTorch.
        """
        modules = pkgutil.iter_modules(algorithms.__path__)
        return [module.name for module in modules if not module.ispkg]

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the built-in algorithm with the name `found`, or None if there is none."""
        # The configuration calls this to resolve a value of the setting `algorithm.name`.
        if isinstance(found, str) and found in cls._lazy_names():
            return cls._import(found)
        return None

    @classmethod
    def _import(cls, name: str) -> type[Algorithm]:
        """Import the module `name`, and return its algorithm, whose `key` is the same name."""
        module = import_module(f"{algorithms.__name__}.{name}")
        classes = (member for member in vars(module).values() if isinstance(member, type))
        return next(kind for kind in classes if issubclass(kind, Algorithm) and kind.key == name)

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        loss = vars(cls).get(LOSS_HOOK)
        if loss and is_builtin_class(cls):
            assert "client_update" not in vars(cls), "define client_loss or client_update, not both"
            cls.client_update = _update_with_loss(cls, loss)  # type: ignore[method-assign]

    def __setattr__(self, name: str, value: Any) -> None:
        # All clients share one algorithm object, so a hook must not keep its state in attributes.
        if name.startswith("_") or name in type(self).model_fields:
            return super().__setattr__(name, value)
        raise TypeError(f"self.{name} cannot be set: {STATE_ADVICE}")


def _update_with_loss(owner: type, loss: Callable[..., Tensor]) -> Callable[..., dict[str, Any]]:
    """Return the `client_update` of a built-in method that is written as a `client_loss`.

    Users inherit, borrow and bypass that hook as they do any other built-in method's. It must
    therefore bring its loss along, whichever algorithm calls it.
    """

    def client_update(self: Algorithm, client: Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train with the method's loss, unless a subclass has replaced that loss."""
        if custom_loss(type(self)):
            return Algorithm.client_update(self, client, message)
        client.train(client.model, client._hook_loss(partial(loss, self)))
        return {"model": client.model.state_dict()}

    # Pickles and run IDs refer to a built-in function by its name.
    client_update.__module__ = owner.__module__
    client_update.__qualname__ = f"{owner.__qualname__}.client_update"
    return client_update

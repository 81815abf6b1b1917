"""Reject the components and settings of a run with which its `Algorithm` cannot work.

`check_run` examines the configuration before the run starts. `check_upload` examines the keys of an
update, either as the class declares them or as `client_update` returns them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from fedscale.algorithms.runtime import declarations, features
from fedscale.core.feature_checks import refuse
from fedscale.core.part import ConfigError, Part, RunSettings, Step, overrides_hook
from fedscale.updates.transform import transforms

_UNKNOWN_TENSORS = ["model"]
"""Takes the place of the names of a model's tensors, which are unknown until the run starts."""


def check_run(algorithm: Any, run: RunSettings) -> None:
    """Raise a ValueError that names a component with which the algorithm cannot run."""
    _refuse_first(algorithm, _general_conflicts(algorithm, run))
    if features.has_local_update(run):
        _refuse_first(algorithm, _local_update_conflicts(algorithm, run))
    # An algorithm's code may use optional features, such as `fs.To` for a separate message to each
    # receiver. This call raises an error if the run does not support one of them.
    features.check_features(algorithm, run)
    # A class may declare the keys of its updates, as in `uploads = ("model", "control")`. The
    # updates can then be checked now, instead of in the first round.
    if algorithm.uploads is not None:
        model_tensors = _UNKNOWN_TENSORS if "model" in algorithm.uploads else []
        check_upload(run, algorithm.uploads, model_tensors)
    if algorithm._has_server_hooks:  # The class defines `select`, `broadcast` or `aggregate`.
        _refuse_first(algorithm, _server_conflicts(algorithm, run))
    if overrides_hook(algorithm, "aggregate"):
        _refuse_first(algorithm, _aggregate_conflicts(algorithm, run))
    if algorithm._evaluates_separately:  # Each client is scored with a model of its own.
        _refuse_first(algorithm, _evaluation_conflicts(run))


def _refuse_first(algorithm: Part, conflicts: Iterable[str]) -> None:
    """Raise a ValueError with the algorithm's name and the first message, if there is any."""
    # `refuse` takes a dict that says for each message whether it applies, and here all of them do.
    refuse(algorithm, dict.fromkeys(conflicts, True))


# Each of the following functions yields one error message per conflict. In these messages, a
# component's `as_setting` is the text that selects it, such as "merge.name=mean".


def _general_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts with components that no algorithm can work with."""
    head = run.head  # the model's classifier
    if head.from_statistics:  # It is fitted in closed form.
        yield f"{head.as_setting} computes the classifier itself; use head.name=trained"

    # `merge` is the aggregation rule. It takes the place of local training if the run has none. The
    # rule "ntk" also trains the model during aggregation, with the neural tangent kernel.
    merge = run.merge
    if not run.trains or merge.key == "ntk":
        yield f"{merge.as_setting} does its own training; use merge.name=mean"

    # `regime` is the communication protocol, and `offers` is a set of texts that name its
    # capabilities. Only centralized training pools the clients' data.
    regime = run.regime
    if "pooled data" in regime.offers:
        remedy = features.protocol_remedy(algorithm, ("server", "gossip"))
        yield f"{regime.as_setting} has no clients; {remedy}"


def _local_update_conflicts(algorithm: Any, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts with a method's local update, such as SCAFFOLD's.

    `CorrectedSteps` finds those that show only when `client_update` runs.
    """
    local = run.local
    if local.origin or not local._only_corrects_gradients:
        yield (
            f"only the local updates fedprox, scaffold and feddyn combine with an fs.Algorithm, "
            f"and {local.as_setting} does not; {features.PLAIN_METHOD}"
        )
    if declarations.has_own_loop(type(algorithm)):
        yield features.own_loop_conflict(local)
    sends_no_model = algorithm.uploads is not None and "model" not in algorithm.uploads
    if sends_no_model and overrides_hook(local, "initial"):
        yield (
            f"{local.as_setting} corrects all weights towards one global model, but the clients "
            "upload none; use a method such as fedavg or fedprox"
        )


def _server_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of a custom `select`, `broadcast` or `aggregate`."""
    overridden = [name for name in ("broadcast", "aggregate") if overrides_hook(algorithm, name)]
    hook = f"{overridden[0]}()" if overridden else "select()"  # The messages name one hook.

    # The trained parameters are the prompts, if the run has any, and otherwise the backbone's.
    trained_component = run.prompts or run.backbone
    has_per_client_init = getattr(trained_component, "init", "") == "per_client"
    if has_per_client_init and (run.regime.server or "broadcast" in overridden):
        slot = trained_component.slot  # "prompts" or "backbone"
        yield f"{hook} needs one initial model; set {slot}.init=shared"

    if getattr(run.regime, "average", "") == "none":
        yield f"{hook} needs clients that send updates; remove regime.average=none"

    if _exceeds_state_dict(run.merge):
        yield (
            f"with {run.merge.as_setting}, the clients' models are more than a state dict that "
            f"{hook} could see; use merge.name=mean and merge.head=mixed"
        )


def _exceeds_state_dict(merge: Part) -> bool:
    """Return whether one state dict cannot describe the models under the aggregation rule."""
    # `not_sent` names the layers that stay on the clients, such as FedBN's BatchNorm layers. Its
    # argument is the plan of a round, for which a dummy suffices here.
    dummy_round = Step(round=1, weights=[1.0])
    if merge.not_sent(dummy_round):
        return True
    if merge.key == "pfpt":  # PFPT's probabilistic matching changes the number of prompts.
        return True
    # With `finalize`, the server builds another model after the last round, as in distillation.
    return overrides_hook(merge, "finalize")


def _aggregate_conflicts(algorithm: Part, run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of a custom `aggregate`."""
    regime = run.regime
    # `_delivers_updates` says whether the protocol passes new updates to each aggregation.
    if not regime._delivers_updates(run):
        protocols = ["server", "gossip", "push_sum"]
        if run.devices:  # FedBuff would be refused without simulated devices.
            protocols.insert(0, "fedbuff")
        remedy = features.protocol_remedy(algorithm, protocols)
        yield f"a custom aggregate() does not work with {regime.as_setting}; {remedy}"
    if "training in every round" not in regime.offers:
        yield "a custom aggregate() needs new updates in every round; remove regime.train_rounds"

    # Whether a user's hook calls `super().aggregate(...)` is checked in each round instead.
    if features.is_declared(algorithm, features.OWN_AGGREGATION):
        for part in default_aggregation(run):
            yield (
                f"aggregate() replaces {part.as_setting}; call super().aggregate(server, updates) "
                "in it"
            )

    # Transforms are the components that change updates: privacy, compression and attacks.
    for transform in transforms(run):
        # `_needs_average` returns why a transform needs the default aggregation, or "". With
        # central differential privacy, for example, the hook would see updates without noise.
        if cause := transform._needs_average(run):
            yield f"a custom aggregate() does not work with {transform.as_setting}: {cause}"


def _evaluation_conflicts(run: RunSettings) -> Iterator[str]:
    """Yield the conflicts of an algorithm that scores each client with a model of its own."""
    # Unseen clients never train, so they need a server's message to build that model from.
    if run.data.client_splits.unseen_clients and not run.regime.server:
        yield "without a server, unseen clients receive no message; remove data.unseen_clients"


def default_aggregation(run: RunSettings) -> list[Part]:
    """Return the run's components that only the default `aggregate` applies."""
    parts: list[Part] = []
    if overrides_hook(run.merge, "merge"):  # The aggregation rule is not the weighted mean.
        parts.append(run.merge)
    if run.local is not None and overrides_hook(run.local, "receive"):  # FedDyn's server step
        parts.append(run.local)
    if run.server:  # The run has a server optimizer.
        parts.append(run.server)
    return parts


def check_upload(run: RunSettings, keys: Iterable[Any], tensor_names: list[str]) -> None:
    """Raise a ConfigError if privacy, compression or an attack cannot handle the updates.

    Args:
        run: the run's configuration.
        keys: the keys of the dict that `client_update` returns, such as "model" and "control".
        tensor_names: the names of the model's tensors in that update, or `_UNKNOWN_TENSORS` if the
            run has not started yet.
    """
    for transform in transforms(run):
        # Privacy must act on everything that a client sends.
        if transform is run.privacy and (other_keys := [key for key in keys if key != "model"]):
            raise ConfigError(
                f"{transform.as_setting}: the update's {other_keys[0]!r} would leave the clients "
                'unprotected; remove the privacy settings, or upload only "model" and record '
                "numbers with client.log()"
            )
        # Unknown tensors are assumed to include prompts, so that a valid run is never refused.
        assumed_names = (
            ["model", "prompts"] if tensor_names == _UNKNOWN_TENSORS else list(tensor_names)
        )
        # This raises an error if the tensors lack what the transform acts on, as when an attack on
        # prompts finds none.
        transform._check_message(run, assumed_names)

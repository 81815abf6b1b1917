"""Simulated Byzantine clients: the standard benchmarks for robust aggregation.

An attack overrides one of three public methods of `Attack`, and the engine applies each through a
private method:

- `relabel` falsifies the training labels, in `_change_labels`.
- `corrupt` falsifies a client's own update after local training, in `_on_send`.
- `craft` builds an update from the honest ones just before aggregation, in `_before_merge`.

In a run's settings, `run.merge` is the aggregation rule and `run.regime` the communication
protocol. A `Payload` is a dict of tensors with one row per client.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedscale.core.feature_checks import refuse, require_communication, require_updates
from fedscale.core.lazy import torch
from fedscale.core.part import (
    Clients,
    ConfigError,
    Near,
    Positive,
    Probability,
    RunSettings,
    overrides_hook,
)
from fedscale.core.payload import Payload
from fedscale.core.vectors import checked_vector, flatten, unflatten
from fedscale.updates.faulty import faulty_mask
from fedscale.updates.transform import Hooks, Outgoing, UpdateTransform, parameters

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset, Split

ATTACK_STATE = "kept.attack"
"""Prefix of the payload entries that `Attack.craft` can read and replace.

Entries whose names start with `kept.` persist across rounds and are never communicated.
"""


class Attack(UpdateTransform):
    """Base class of simulated faulty clients. Implement `relabel`, `corrupt` or `craft`.

    Examples:
        >>> import fedscale as fs
        >>> class FreeRider(fs.Attack):
        ...     def corrupt(self, update, rng):
        ...         return 0 * update
        >>> config = fs.preset("fedavg", "offline", attack=FreeRider(fraction=0.25))
        >>> int(config.attack.faulty(config).sum())
        5
    """

    slot: ClassVar[str] = "attack"
    scales: ClassVar[tuple[float, ...]] = ()
    """Values of the attack's `scale` setting over which a robust rule should be judged."""
    _per_receiver: ClassVar[bool] = True
    """Whether peers with equal mixing weights can still get different aggregates."""
    _supports_gpu: ClassVar[bool] = True
    _poisons_samples: ClassVar[bool] = False
    """Whether the attack changes the training set itself, and has a success rate."""

    fraction: Probability = 0.2
    """Share of the clients that are faulty."""
    placement: Literal["random", "last"] = "random"
    """Which clients are faulty: a sample that depends on the seed, or those with the last IDs."""
    on: Literal["all", "prompts"] = "all"
    """Which trained parameters the faulty clients falsify."""
    first_round: Annotated[int, Field(ge=1, le=99_999)] = 1
    """First round of the attack. Before it, the faulty clients behave honestly."""
    last_round: Annotated[int, Field(ge=0, le=99_999)] = 0
    """Last round of the attack; 0 attacks until the run ends."""

    def relabel(self, labels: torch.Tensor, classes: int) -> torch.Tensor:
        """Return the falsified labels that faulty clients train on; by default, the true labels.

        `classes` is the number of classes. An override must be deterministic.
        """
        return labels

    def corrupt(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return what a faulty client sends in place of its own flattened model update."""
        return update

    def craft(
        self, honest: torch.Tensor, senders: list[int], state: Payload, rng: np.random.Generator
    ) -> torch.Tensor:
        """Return the flattened update that all faulty clients send to one client or the server.

        Override this for an omniscient attack, which sees the honest clients' updates.

        Args:
            honest: one row per honest sender: its model minus the receiver's previous model.
            senders: the sorted IDs of the honest senders.
            state: the attack's `kept.attack.*` tensors from `initial`, which persist across rounds.
            rng: a generator for this receiver and round.
        """
        raise NotImplementedError

    @property
    def omniscient(self) -> bool:
        """Whether the attackers see the honest clients' updates before choosing their own."""
        return overrides_hook(self, "craft")

    @property
    def changes_updates(self) -> bool:
        """Whether the attack falsifies model updates, and not only the training data."""
        return self.omniscient or overrides_hook(self, "corrupt")

    def faulty(self, run: RunSettings) -> np.ndarray:
        """Return a read-only boolean mask over all clients that is True for the Byzantine ones."""
        return faulty_mask(run.seed, run.data.clients, self.fraction, self.placement)

    def attacked(self, names: list[str]) -> list[str]:
        """Return the parameter names that the attack falsifies: all, or only the prompts."""
        if self.on == "all":
            return list(names)
        # `on` is "prompts", which is also the name of the one tensor that holds the soft prompts.
        return [name for name in names if name == self.on]

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the attack settings that have no effect in this run.

        `attack.on` selects the parameters to falsify, so an attack that changes only labels ignores
        it.
        """
        return {} if self.changes_updates else {"on": "the attack changes labels"}

    def _warnings(self, run: RunSettings, dataset: object) -> list[str]:
        """Warn if a robust rule meets this attack at its default, possibly harmless, strength."""
        # Only some subclasses have the setting `scale`, and recommend values for it in `scales`.
        scale_field = type(self).model_fields.get("scale")
        if not (self.scales and scale_field):
            return []
        has_default_scale = vars(self)["scale"] == scale_field.default
        # A rule lists its capabilities in `offers`.
        if not (has_default_scale and self.fraction and "robust aggregation" in run.merge.offers):
            return []
        return [
            f"a rule that resists {self.as_setting} at its default strength may fail at another, "
            f"so judge it by its worst result over attack.scale={','.join(map(str, self.scales))}"
        ]

    def _is_active(self, round: int) -> bool:
        has_ended = 0 < self.last_round < round
        return round >= self.first_round and not has_ended

    def _check_rounds(self, run: RunSettings) -> None:
        num_rounds = run.regime.total(run)
        if self.first_round > max(num_rounds, 1):
            raise ValueError(
                f"attack.first_round={self.first_round}: the run ends after round {num_rounds}, so "
                "nobody would attack; start earlier (a warm start also counts from round 1)"
            )
        if 0 < self.last_round < self.first_round:
            raise ValueError(
                f"attack.last_round={self.last_round}: the attack would end before "
                f"attack.first_round={self.first_round}; use a later round, or 0 for no end"
            )

    def check(self, run: RunSettings) -> None:
        """Reject runs in which the attack would have no effect or leave no honest client."""
        self._check_rounds(run)
        num_clients = run.data.clients
        num_faulty = int(faulty_mask(run.seed, num_clients, self.fraction, self.placement).sum())
        if self.fraction and num_faulty in (0, num_clients):
            raise ValueError(
                f"attack.fraction={self.fraction:g}: {num_faulty} of {num_clients} clients would "
                "be faulty; choose a fraction that leaves at least one faulty and one honest client"
            )
        # The two `require_` functions raise an error if the attack cannot act on what clients send.
        if self.changes_updates:
            require_updates(self, run)
        # Poisoned samples also affect a method whose clients send Jacobians instead of models.
        poisons_jacobians = self._poisons_samples and run.merge._sends_jacobians
        if not poisons_jacobians:
            require_communication(self, run)

        has_effect = (
            self.changes_updates or self._poisons_samples or overrides_hook(self, "relabel")
        )
        # A rule that overrides `finalize` trains the final model on the server.
        crafts_for_distillation = self.omniscient and overrides_hook(run.merge, "finalize")
        # `refuse` raises the first message whose condition is true.
        conflicts = {
            "this attack does nothing; implement relabel(), corrupt() or craft()": not has_effect,
            f"this attack targets model averaging, but {run.merge.as_setting} distills the models "
            "instead; use attack.name=sign_flip or label_flip": crafts_for_distillation,
        }
        refuse(self, conflicts)

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        """Raise a ConfigError if the attack can falsify none of the tensors named in `sent`."""
        if self.changes_updates:
            # The base class raises an error if the clients send nothing that they have trained.
            super()._check_message(run, sent)
        if self.on == "prompts" and "prompts" not in sent:
            raise ConfigError(
                "attack.on=prompts: the attack targets soft prompts, but the clients send no "
                "prompts; use attack.on=all to attack all parameters"
            )

    def _change_labels(
        self, run: RunSettings, labels: torch.Tensor, owners: np.ndarray, classes: int, hooks: Hooks
    ) -> None:
        """Falsify the faulty clients' labels in place. `owners` has each sample's client ID."""
        if overrides_hook(self, "relabel"):
            has_faulty_owner = torch.from_numpy(self.faulty(run)[owners])
            # This context adds the attack's name to any exception from custom code.
            with hooks.attribute_errors(self, "relabel"):
                labels[has_faulty_owner] = self.relabel(labels[has_faulty_owner], classes)

    def _targeted_samples(self, dataset: Dataset, split: Split) -> tuple[Split, np.ndarray]:
        """Return `split` with the attacker's inputs and labels, and a mask of the changed samples.

        The success rate of an attack that `_poisons_samples` is the accuracy on these samples.
        """
        raise NotImplementedError

    def _on_send(self, outgoing: Outgoing) -> None:
        """Replace the update of each faulty client that has trained by the result of `corrupt`."""
        # `outgoing` holds the updates of a group of clients, and `step` is the plan of the round.
        clients = outgoing.clients
        is_attack_round = clients.step.train and self._is_active(clients.step.round)
        if not (is_attack_round and self.changes_updates and overrides_hook(self, "corrupt")):
            return
        is_attacker = clients.active & self.faulty(clients.run)[np.asarray(clients.ids)]
        # `parameters` selects the trainable parameters among the names of the tensors sent.
        attacked_names = self.attacked(parameters(outgoing.sent))
        # This function of (update, client ID) calls `corrupt` with that client's generator.
        corrupt_update = self._per_client(outgoing, "corrupt")
        # For each attacker, `replace` passes the flattened update through the function.
        outgoing.replace(self, attacked_names, is_attacker, corrupt_update)

    def _reads_all_updates(self) -> bool:
        """Return whether `_before_merge` needs the separate updates of one receiver at a time."""
        return self.omniscient

    def _before_merge(self, neighbourhood: Near, hooks: Hooks) -> Payload:
        """Replace every Byzantine sender's model by one that is crafted from the honest updates.

        `neighbourhood` describes the aggregation of one receiver, which is a client or the server.
        This method changes the senders' tensors, `neighbourhood.received`, unless the receiver is
        Byzantine or has no honest sender. It returns the attack's state for the next round.
        """
        if not self.omniscient:
            return Payload()
        run = neighbourhood.run
        attacked_names = self.attacked(parameters(list(neighbourhood.received)))
        # `payload` has the receiver's own tensors. `craft` may change this copy of the state.
        stored_state = neighbourhood.payload.only(ATTACK_STATE)
        state = Payload({name: value.clone() for name, value in stored_state.items()})
        if not self._is_active(neighbourhood.step.round):
            return state

        # `weights` has the shape (1, senders), `senders` has their client IDs, and `ids[0]` is the
        # receiver's ID.
        has_weight = neighbourhood.weights[0].numpy() != 0
        is_faulty_sender = self.faulty(run)[neighbourhood.senders.numpy()]
        honest_rows = np.flatnonzero(has_weight & ~is_faulty_sender).tolist()
        attacker_rows = np.flatnonzero(has_weight & is_faulty_sender).tolist()
        # A server is attacked in every training round, and a peer only if it is honest.
        if run.regime.server:
            is_target = neighbourhood.step.train
        else:
            is_target = not self.faulty(run)[neighbourhood.ids[0]]
        has_honest_and_faulty_senders = len(honest_rows) > 0 and len(attacker_rows) > 0
        if not (attacked_names and is_target and has_honest_and_faulty_senders):
            return state

        models = flatten(neighbourhood.received, attacked_names)  # (senders, attacked values)
        # `before` has the receiver's own tensors from before the round.
        previous_model = flatten(neighbourhood.before, attacked_names)[0]
        # `seed_hook` seeds the random generators, including the global ones, while `craft` runs.
        with hooks.attribute_errors(self, "craft"), hooks.seed_hook(self, "craft", neighbourhood):
            rng = neighbourhood.rng(0 if run.regime.server else neighbourhood.ids[0])
            update = self.craft(
                models[honest_rows].sub_(previous_model),
                neighbourhood.senders[honest_rows].tolist(),
                state,
                rng,
            )
            # `checked_vector` raises an error unless `update` has the shape of the model.
            crafted_model = previous_model + checked_vector(update, previous_model)
        if "robust aggregation" not in run.merge.offers and not crafted_model.isfinite().all():
            raise FloatingPointError(
                f"round {neighbourhood.step.round}, client "
                f"{int(neighbourhood.senders[attacker_rows[0]])}: the attack crafted a model that "
                "is not finite (NaN or infinity); weaken the attack, or use a robust aggregation "
                "rule such as merge.name=median"
            )
        models[attacker_rows] = crafted_model
        # `unflatten` splits the rows into named tensors again, which replace the received ones.
        neighbourhood.received = neighbourhood.received | unflatten(
            models, neighbourhood.received, attacked_names
        )
        return state


class SignFlip(Attack):
    """Each faulty client sends the negative of its own update."""

    key: ClassVar[str] = "sign_flip"
    scales: ClassVar[tuple[float, ...]] = (0.1, 1, 10)

    scale: Positive = 1.0
    """Factor on the negated update."""

    def corrupt(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return the faulty client's model update, negated and multiplied by `scale`."""
        return -self.scale * update


class LabelFlip(Attack):
    """Faulty clients train with label y flipped to classes − 1 − y."""

    key: ClassVar[str] = "label_flip"
    needs: ClassVar[Set[str]] = {"classes"}

    def relabel(self, labels: torch.Tensor, classes: int) -> torch.Tensor:
        """Return the flipped labels, in which class y becomes `classes` − 1 − y."""
        return classes - 1 - labels


class GaussianAttack(Attack):
    """Each faulty client sends Gaussian noise as its update (Blanchard et al. 2017)."""

    key: ClassVar[str] = "gaussian"
    scales: ClassVar[tuple[float, ...]] = (0.001, 0.03, 1)

    scale: Positive = 1.0
    """Standard deviation of each value."""

    def corrupt(self, update: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return Gaussian noise with standard deviation `scale` to send instead of the update."""
        return self.scale * torch.from_numpy(rng.standard_normal(len(update), np.float32))


class ALIE(Attack):
    """The "A Little Is Enough" attack (Baruch et al. 2019, arXiv:1902.06156).

    Faulty clients send the mean of the honest updates, shifted by `scale` standard deviations.
    """

    key: ClassVar[str] = "alie"
    scales: ClassVar[tuple[float, ...]] = (0.5, 1.5, 5)

    scale: Annotated[float, Field(ge=-1e30, le=1e30)] = 1.5
    """The shift z, in standard deviations of the honest updates."""

    def craft(
        self, honest: torch.Tensor, senders: list[int], state: Payload, rng: np.random.Generator
    ) -> torch.Tensor:
        """Return the honest updates' mean plus `scale` standard deviations, per coordinate."""
        # With one honest update, Bessel's correction would give NaN, so it is left out.
        return honest.mean(0) + self.scale * honest.std(0, correction=int(len(honest) > 1))


class IPM(Attack):
    """The inner product manipulation attack (Xie et al. 2019, arXiv:1903.03936).

    Faulty clients send a negative multiple of the mean honest update.
    """

    key: ClassVar[str] = "ipm"
    scales: ClassVar[tuple[float, ...]] = (0.1, 0.5, 2, 10)

    scale: Positive = 2.0
    """Factor on the negated mean of the honest updates."""

    def craft(
        self, honest: torch.Tensor, senders: list[int], state: Payload, rng: np.random.Generator
    ) -> torch.Tensor:
        """Return the mean of the honest updates multiplied by −`scale`."""
        return -self.scale * honest.mean(0)


class Mimic(Attack):
    """All faulty clients copy one honest client (Karimireddy et al. 2022, arXiv:2006.09365)."""

    key: ClassVar[str] = "mimic"

    target: Annotated[int, Field(ge=-1)] = -1
    """Position of the copied client among the honest senders, modulo their number. -1 chooses the
    most extreme client along a direction of high variance and keeps it while it keeps sending."""

    def initial(self, clients: Clients) -> Payload:
        """Create the state that remembers which honest client the attackers copy.

        The state holds that client's ID, or −1 until a client has been chosen.
        """
        # `under` prefixes the name, which gives "kept.attack.target".
        return Payload(target=torch.full((len(clients.ids),), -1)).under(ATTACK_STATE)

    def craft(
        self, honest: torch.Tensor, senders: list[int], state: Payload, rng: np.random.Generator
    ) -> torch.Tensor:
        """Return one honest client's update, which all attackers then send.

        Unless `target` selects that client, the attack picks an outlier among the honest senders
        and copies it for as long as it keeps sending.
        """
        if self.target >= 0:
            return honest[self.target % len(honest)]
        # This tensor has one element, the copied client's ID. Writing to it updates the state.
        chosen = state[f"{ATTACK_STATE}.target"]
        if int(chosen) not in senders:
            centered = honest - honest.mean(0)  # (senders, values)
            start = torch.from_numpy(rng.standard_normal(honest.shape[1])).to(honest)  # (values,)
            # For C = `centered`, this is CᵀC · start. It is one step of power iteration, which
            # turns the random vector towards the principal component of the updates.
            direction = (centered @ start) @ centered  # (values,)
            projections = centered @ direction  # (senders,)
            chosen[0] = senders[int(projections.argmax())]
        return honest[senders.index(int(chosen))]

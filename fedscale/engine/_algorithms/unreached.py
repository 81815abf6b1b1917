"""Refuse a transform that never reaches what the clients of an `Algorithm` learn.

A transform, such as an attack or the compression of uploads, acts on the change that
`client_update` makes to the model. A method that takes its gradient step in `aggregate` has no such
change, so it would look perfectly robust.

Two transforms need no such check: compressed gossip acts on the whole model, and privacy itself
refuses these methods.
"""

from __future__ import annotations

from typing import Any

from fedscale.part import ConfigError, overrides_hook
from fedscale.steps.step import Step
from fedscale.updates._transform import Outgoing, parameters

PATIENCE = 2
"""The number of whole steps without an effect after which a run is refused. One is not enough,
because a method may apply each gradient one step later.

A step is a round, or one mini-batch of it if clients mix after each mini-batch.
"""


class UnreachedTransforms:
    """Watches the updates of one worker until the run's transforms have had an effect on one."""

    def __init__(self, run: Any) -> None:
        self.run = run  # the run's configuration
        self.has_effect = False
        self._idle_steps: set[tuple[int, int]] = set()
        """The (round, mini-batch) of each step in which the transforms had nothing to act on."""

    def record(self, step: Step, id: int, is_deferred: bool, outgoing: Outgoing) -> None:
        """Check the update of the client `id` after the transforms.

        `is_deferred` means that the client sent the weights that it had received, and left its
        gradient step to another hook.

        Raises:
            ConfigError: the transforms have found nothing to act on.
        """
        # `outgoing.before` has the tensors before training, and `outgoing.after` those after
        # training and the transforms. `altered` marks the clients that a transform applied to.
        if self.has_effect or not outgoing.altered.any():
            return
        names = parameters(outgoing.sent)
        is_intact = all(outgoing.after[name].equal(outgoing.before[name]) for name in names)
        is_idle = is_deferred and is_intact
        if not is_idle:
            self.has_effect = True
            return
        self._idle_steps.add((step.round, step._position.batch))
        # A run or an attack may end before the patience does. `total_steps` is the run's last
        # round, and `attack_end` is 0, which is no round, unless an attack stops earlier.
        attack_end = self.run.attack.last_round if self.run.attack else 0
        is_final_round = step.round in (self.run.total_steps, attack_end)
        is_last_chance = is_final_round and step._position.is_last  # the round's last exchange
        if len(self._idle_steps) > PATIENCE or is_last_chance:
            raise ConfigError(self._refusal(id))

    def _refusal(self, id: int) -> str:
        """Return the error message, which names the transform that applied to the client `id`."""
        run = self.run
        attack = run.attack
        # An attack changes updates in its `corrupt` hook, and `faulty` marks the attacking clients.
        if attack and overrides_hook(attack, "corrupt") and attack.faulty(run)[id]:
            component = attack
            remedy = "use attack.name=gaussian, alie, ipm or label_flip"
        else:
            component = run.transform or run.compression or attack
            remedy = f"remove the {component.slot} settings"
        return (
            f"{component.as_setting} has no effect on {run.algorithm.as_setting}, because it acts "
            'on the change of "model" in client_update(), which returns the weights that it '
            f"received; take the step in client_update(), or {remedy}"
        )

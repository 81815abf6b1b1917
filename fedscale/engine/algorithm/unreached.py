"""Refuse a run in which an attack or compression has no effect on the clients' updates.

Such a component is called a transform. It acts on the change that an `Algorithm`'s `client_update`
makes to the model. If a method takes its gradient step in `aggregate` instead, that change is zero.
The transform then does nothing, and the method would falsely appear to be perfectly robust.

This check does not concern compressed gossip, which acts on the whole model and not on its change.
Nor does it concern differential privacy, which has a check of its own for these methods.
"""

from __future__ import annotations

from typing import Any

from fedscale.core.part import ConfigError, overrides_hook
from fedscale.core.steps.step import Step
from fedscale.updates.transform import Outgoing, parameters

PATIENCE = 2
"""The number of steps in which the transforms may have no effect before the run is refused.

One step is not enough, because a method may apply each gradient one step later. A step is a round,
or one mini-batch of it if clients mix after each mini-batch.
"""


class UnreachedTransforms:
    """Watches the updates of one worker until the run's transforms have had an effect on one."""

    def __init__(self, run: Any) -> None:
        self.run = run  # the run's configuration
        self.has_effect = False
        """Whether any update has given the transforms something to act on, which ends the check."""
        self._idle_steps: set[tuple[int, int]] = set()
        """The (round, mini-batch) of each step in which the transforms had nothing to act on."""

    def record(self, step: Step, id: int, is_deferred: bool, outgoing: Outgoing) -> None:
        """Check the update of the client `id` after the transforms.

        Args:
            step: the plan of the current round.
            id: the client's ID.
            is_deferred: whether the client sent the weights that it had received, and left its
                gradient step to another hook.
            outgoing: the client's tensors `before` training and `after` the transforms. Its mask
                `altered` says whether any transform applied to this client.

        Raises:
            ConfigError: the transforms have found nothing to act on.
        """
        if self.has_effect or not outgoing.altered.any():
            return
        names = parameters(outgoing.sent)  # the names of the trainable tensors that were sent
        is_unchanged = all(outgoing.after[name].equal(outgoing.before[name]) for name in names)
        is_idle = is_deferred and is_unchanged
        if not is_idle:
            self.has_effect = True
            return
        # `_position.batch` numbers the mini-batches if clients mix after each, and is otherwise 0.
        self._idle_steps.add((step.round, step._position.batch))
        # The current step may have further updates to check, so only the earlier ones count.
        finished_idle_steps = len(self._idle_steps) - 1
        if finished_idle_steps >= PATIENCE or self._is_last_chance(step):
            raise ConfigError(self._refusal(id))

    def _is_last_chance(self, step: Step) -> bool:
        """Return whether the run or its attack ends with this step, so that waiting is useless."""
        # `attack_end` is 0 without an attack that stops early. No round has the number 0.
        attack_end = self.run.attack.last_round if self.run.attack else 0
        is_final_round = step.round in (self.run.total_steps, attack_end)
        # A round may consist of several exchanges of messages, and `is_last` marks the final one.
        return is_final_round and step._position.is_last

    def _refusal(self, id: int) -> str:
        """Return the error message, which names the transform that applied to the client `id`."""
        run = self.run
        attack = run.attack
        # The attack is the cause if it changes updates, which it does in its `corrupt` hook, and if
        # this client is an attacker. `faulty` returns a mask of the attackers over all clients.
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

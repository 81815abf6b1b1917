"""Apply differential privacy, attacks and compression to client updates before they are sent."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from fedscale.config import ConfigError, RunConfig
from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import attribute_errors, seed_hook
from fedscale.engine.messages import sent_entries
from fedscale.heads.sums import STATS
from fedscale.local.clients import Clients
from fedscale.part import Part, has_custom_hook, overrides_hook
from fedscale.payload import BUFFERS, SENT, Payload
from fedscale.records.state import Block
from fedscale.steps.step import Step
from fedscale.updates.attacks import is_faulty
from fedscale.updates.compression import ESTIMATE, RESIDUAL
from fedscale.updates.vectors import checked_vector, flatten, unflatten


def parameters(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the trainable parameters among the tensors that clients send."""
    return sorted(name for name in sent if not name.startswith(SENT))


def statistics(sent: Sequence[str]) -> list[str]:
    """Return the sorted names of the feature statistics, e.g. Gram matrices, that clients send."""
    return sorted(name for name in sent if name.startswith(f"{STATS}."))


def has_server(run: RunConfig, step: Step) -> bool:
    """Return whether clients upload to a server in this round, instead of to their peers."""
    return run.regime.server or step.phase == "server"


def uses_choco(run: RunConfig, step: Step) -> bool:
    """Return whether this round uses CHOCO-SGD, that is, compression without a server."""
    return run.compression is not None and not has_server(run, step)


def compresses(run: RunConfig, step: Step) -> bool:
    """Return whether clients compress the parameters that they send in this round."""
    uploads = run.compression is not None and run.regime.server and step.train
    return uploads or uses_choco(run, step)


def check_message(run: RunConfig, sent: Sequence[str]) -> None:
    """Check that the tensors that clients send suit the privacy, attack and compression settings.

    Raise a ConfigError if one of these features is enabled but applies to none of the tensors named
    in `sent`, or if a tensor would bypass differential privacy.
    """
    for part in (run.privacy, run.attack, run.compression):
        if part is not None and not parameters(sent) and not run.head.from_statistics:
            raise ConfigError(
                f"{part.as_setting}: this setting acts on model updates, but clients send no "
                "trained parameters; share at least one layer, or remove the setting"
            )
    if run.attack is not None and run.attack.on == "prompts" and "prompts" not in sent:
        raise ConfigError(
            "attack.on=prompts: the attack targets soft prompts, but the clients send no prompts; "
            "use attack.on=all to attack all parameters"
        )
    covered = parameters(sent) + statistics(sent) * run.head.from_statistics
    if run.privacy is not None and (leaks := [name for name in sent if name not in covered]):
        remedy = "keep it on the client by naming it kept.* instead of sent.*"
        if leaks[0].startswith(BUFFERS):
            remedy = "keep BatchNorm local with merge.name=fedbn, or use a model without buffers"
        raise ConfigError(
            f"{run.privacy.as_setting}: {leaks[0]} would leave the clients unprotected, because "
            f"differential privacy does not clip this tensor or add noise to it; {remedy}"
        )


def call_on_vector(part: Part, method: str, vector: torch.Tensor, argument: Any) -> torch.Tensor:
    """Apply a component's method, such as clipping or compression, to a flattened model update.

    Return `part.<method>(vector, argument)` after checking that it has the shape of `vector`.
    Custom components receive a copy, so that they cannot modify the original.
    """
    with attribute_errors(part, method):
        result = getattr(part, method)(vector.clone() if part.origin else vector, argument)
        return checked_vector(result, vector)


class Outgoing:
    """Applies differential privacy, attacks and compression to a group of clients' updates.

    Attributes:
        before, after: the clients' tensors before training, and with all changes so far.
        changed: the tensors that privacy, attacks or compression have modified.
    """

    def __init__(
        self, context: RunContext, step: Step, ids: np.ndarray, before: Block, after: Block
    ) -> None:
        self.context, self.run, self.step, self.ids = context, context.run, step, ids
        self.before, self.after = (blocks.views(each, "cpu", len(ids)) for each in (before, after))
        self.me: Clients = context.view(ids, self.after, step)
        self.changed = Payload()

    def transform(self, sent: Sequence[str]) -> Block:
        """Apply differential privacy, attacks and compression to the tensors named in `sent`.

        Return the modified tensors by name, as NumPy arrays with one row per client.
        """
        run, step, names, active = self.run, self.step, parameters(sent), self.me.active
        privacy, attack = run.privacy, run.attack
        if privacy is not None:
            self._protect(sent)
        if not names:
            return blocks.arrays(self.changed)
        altered = np.zeros(len(active), bool)
        if attack is not None and step.train and overrides_hook(attack, "corrupt"):
            altered = active & is_faulty(run, self.ids)
            self._replace(attack, attack.attacked(names), altered, self._hook(attack, "corrupt"))
        if uses_choco(run, step):
            self._update_estimates(names)
        elif compresses(run, step):
            altered = active
            self._compress_upload(names)
        if privacy is not None and privacy.is_central(run):
            # The server clips what it decodes, since the stages above can lengthen an update.
            self._replace(privacy, names, altered, self._mechanism(privacy.clip, {}))
        return blocks.arrays(self.changed)

    def _store(self, entries: Payload) -> None:
        self.changed |= entries
        self.after |= entries

    def _hook(self, part: Part, method: str) -> Callable[[torch.Tensor, int], torch.Tensor]:
        return lambda update, client: call_on_vector(part, method, update, self.me.rng(client))

    def _replace(
        self,
        part: Part,
        names: list[str],
        selected: np.ndarray,
        stage: Callable[[torch.Tensor, int], torch.Tensor],
    ) -> None:
        """Transform the model update of each client in the mask `selected`, e.g. by clipping it.

        `stage(update, client ID)` returns the new update. An update is the flattened change in the
        tensors `names` during this round; feature statistics are transformed directly instead.
        """
        if not names or not selected.any():
            return
        values = flatten(self.after, names)
        with seed_hook(part, names[0], self.me):
            for row in np.flatnonzero(selected).tolist():
                origin = 0 if statistics(names) else _row(self.before, names, row)
                values[row] = origin + stage(values[row] - origin, int(self.ids[row]))
        self._store(unflatten(values, self.after, names))

    def _protect(self, sent: Sequence[str]) -> None:
        run, step, privacy = self.run, self.step, self.run.privacy
        assert privacy is not None
        check_message(run, sent)
        if any(has_custom_hook(part, "not_sent") for part in run.parts):
            first = Step(round=1, weights=step.mixing, active=step.cohort)
            usual = sent_entries(run, self.context.learner, first, self.after)
            if parameters(usual) != parameters(sent):
                raise ConfigError(
                    f"{privacy.as_setting}: the set of personalized layers returned by not_sent "
                    "changes between rounds, so a layer trained without clipping or noise could "
                    "be sent later; keep the same layers local in every round"
                )
        if not privacy.multiplier(run):
            self.context.warnings.add(
                "updates are clipped but get no noise, so there is no privacy guarantee; set "
                "privacy.epsilon or privacy.noise"
            )
        noisy = [] if privacy.is_central(run) else self.ids.tolist()
        rngs = {client: run.rng(privacy, step.round, client) for client in noisy}
        if step.train:
            mechanism = self._mechanism(privacy.clip, rngs)
            self._replace(privacy, parameters(sent), self.me.active, mechanism)
        if step.describe:
            mechanism = self._mechanism(privacy.statistics_clip or privacy.clip, rngs)
            everyone = np.ones(len(self.ids), bool)
            self._replace(privacy, statistics(list(self.after)), everyone, mechanism)

    def _mechanism(
        self, bound: float, rngs: dict[int, np.random.Generator]
    ) -> Callable[[torch.Tensor, int], torch.Tensor]:
        """Return a function that applies differential privacy to one client's flattened update.

        The function clips the update to the norm `bound`. It also adds noise if `rngs` has a random
        generator for that client's ID.
        """
        privacy = self.run.privacy
        assert privacy is not None
        scale = bound * privacy.multiplier(self.run)

        def stage(update: torch.Tensor, client: int) -> torch.Tensor:
            update = call_on_vector(privacy, "clip_update", update, bound)
            if client not in rngs:
                return update
            return update + scale * call_on_vector(privacy, "sample_noise", update, rngs[client])

        return stage

    def _approximate(
        self, values: torch.Tensor, known: Payload, names: list[str], selected: np.ndarray
    ) -> torch.Tensor:
        """Replace the selected clients' flattened models by what receivers would decompress.

        Clients compress only the difference from `known`, a model that the receivers already have.
        Each selected row of `values` becomes known + compress(row − known), in place.

        Return the compression errors.
        """
        compression, errors = self.run.compression, torch.zeros_like(values)
        assert compression is not None
        compress = self._hook(compression, "compress")
        with seed_hook(compression, "compress", self.me):
            for row in np.flatnonzero(selected).tolist():
                difference = values[row] - _row(known, names, row)
                torch.sub(difference, compress(difference, int(self.ids[row])), out=errors[row])
                values[row] -= errors[row]  # Exact if nothing was lost.
        return errors

    def _compress_upload(self, names: list[str]) -> None:
        """Compress each active client's update to the server.

        With error feedback, add the previous compression error first and store the new one.
        """
        values, active = flatten(self.after, names), self.me.active
        residuals = [f"{RESIDUAL}.{name}" for name in names]
        feedback = residuals[0] in self.before
        for row in np.flatnonzero(active & feedback).tolist():
            values[row] += _row(self.before, residuals, row)
        errors = self._approximate(values, self.before, names, active)
        self._store(unflatten(values, self.after, names))
        if feedback:
            self._store_rows(errors, residuals, active)

    def _update_estimates(self, names: list[str]) -> None:
        """Update CHOCO-SGD's public estimate x̂ of each sender's model x: x̂ += compress(x − x̂)."""
        values = flatten(self.after if self.step.order == "adapt" else self.before, names)
        sending = self.step.message_counts.at(self.ids) > 0
        self._approximate(values, self.before.inside(ESTIMATE), names, sending)
        self._store_rows(values, [f"{ESTIMATE}.{name}" for name in names], sending)

    def _store_rows(self, values: torch.Tensor, names: list[str], selected: np.ndarray) -> None:
        for row in np.flatnonzero(~selected).tolist():
            values[row] = _row(self.before, names, row)
        self._store(unflatten(values, self.before, names))


def _row(payload: Payload, names: list[str], row: int) -> torch.Tensor:
    return torch.cat([payload[name][row].reshape(-1) for name in names])

"""Operations on received models: omniscient attacks, CHOCO-SGD's consensus step and DP noise."""

from __future__ import annotations

import numpy as np
import torch

from fedscale.engine.errors import DivergedError
from fedscale.engine.hooks import attribute_errors, seed_hook
from fedscale.engine.outgoing import call_on_vector, parameters, statistics
from fedscale.local.clients import Near
from fedscale.payload import Payload
from fedscale.updates.attacks import ATTACK_STATE, is_faulty
from fedscale.updates.compression import ESTIMATE
from fedscale.updates.vectors import checked_vector, flatten, unflatten


def craft_messages(near: Near) -> Payload:
    """Apply an omniscient attack to the models that one client or the server receives.

    The attack crafts a model from the honest senders' updates, and that model replaces every
    Byzantine sender's model. Nothing changes if the receiver is Byzantine or has no honest sender.
    Return the attack's updated state.
    """
    run, attack = near.run, near.run.attack
    names = attack.attacked(parameters(list(near.received)))
    state = Payload({k: value.clone() for k, value in near.payload.only(ATTACK_STATE).items()})
    has_weight, faulty = near.weights[0].numpy() != 0, is_faulty(run, near.senders.numpy())
    honest, attackers = (
        torch.from_numpy(np.flatnonzero(has_weight & x)) for x in (~faulty, faulty)
    )
    targeted = near.step.train if run.regime.server else not attack.faulty(run)[near.ids[0]]
    if not (names and targeted and len(honest) and len(attackers)):
        return state
    models, origin = flatten(near.received, names), flatten(near.before, names)[0]
    with attribute_errors(attack, "craft"), seed_hook(attack, "craft", near):
        rng = near.rng(0 if run.regime.server else near.ids[0])
        update = attack.craft(
            models[honest].sub_(origin), near.senders[honest].tolist(), state, rng
        )
        model = origin + checked_vector(update, origin)
    if "robust aggregation" not in run.merge.offers and not model.isfinite().all():
        client = int(near.senders[attackers[0]])
        raise DivergedError(
            f"round {near.step.round}, client {client}: the attack crafted a model that is not "
            "finite (NaN or infinity); weaken the attack, or use a robust aggregation rule such "
            "as merge.name=median"
        )
    models[attackers] = model
    near.received = near.received | unflatten(models, near.received, names)
    return state


def choco_step(near: Near, merged: Payload) -> Payload:
    """Return the parameters after CHOCO-SGD's consensus step, x + γ (merge(x̂) − x̂).

    x is a client's model, x̂ its compressed estimate, and γ the consensus step size. `merged` holds
    the aggregate of the neighbourhood's estimates.
    """
    compression, result = near.run.compression, Payload()
    gamma = compression.gamma or compression.default_gamma
    models = near.payload if near.step.order == "adapt" else near.before
    others = near.senders != torch.tensor(near.ids)[:, None]
    alone = ~((near.weights != 0) & others).any(dim=1)
    for name in near.received.trained:
        estimate = near.payload[f"{ESTIMATE}.{name}"]
        result[name] = estimate.lerp(merged[name], gamma) + (models[name] - estimate)
        result[name][alone] = models[name][alone]
    return result


def add_server_noise(near: Near, means: Payload) -> Payload:
    """Apply central differential privacy to the averaged parameters and feature statistics.

    The mean update becomes (sum of updates + noise) / expected number of sampled clients.
    """
    run, step, privacy, result = near.run, near.step, near.run.privacy, Payload()
    expected, rng = privacy.sampling_rate(run) * run.data.clients, run.rng(privacy, step.round)
    releases = (
        (parameters(list(means)) * step.train, privacy.clip),
        (statistics(list(means)) * step.describe, privacy.statistics_clip or privacy.clip),
    )
    with seed_hook(privacy, "sample_noise", near):
        for names, bound in releases:
            if names:
                origin = 0 if statistics(names) else flatten(near.before, names)
                total = (flatten(means, names) - origin) * len(step.cohort.ids)
                noise = call_on_vector(privacy, "sample_noise", total[0], rng)
                total += bound * privacy.multiplier(run) * noise
                result |= unflatten(origin + total / expected, means, names)
    return result

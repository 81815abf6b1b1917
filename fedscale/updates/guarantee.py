"""Refuse a run that the privacy accounting does not cover, with an error that names the cause.

`require_guarantee` checks the run's settings and components. Custom code cannot be checked in that
way, so it gets placeholders (`Hidden`) instead of the clients' data, which fail when they are
read. `require_public_schedule` does this for code that plans rounds, and `hide_client_data` for
code that aggregates.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

from fedscale.core.feature_checks import custom_hooks, require_updates
from fedscale.core.part import ConfigError, RunSettings, overrides_hook
from fedscale.heads.sums import Ridge
from fedscale.updates.placeholder import Hidden

_DRAWS = "sample_noise", "sample_cohort"
"""The methods of `Privacy` that draw the noise and each round's clients."""
MECHANISM = *_DRAWS, "sampling_rate", "multiplier", "is_central"
"""The methods of `Privacy` that must be the built-in ones for the built-in accounting to hold."""
SCHEDULE = "steps", "_cohort_step", "groups"
"""The methods of a communication protocol that receive statistics of the clients' data."""


def require_guarantee(privacy: Any, run: RunSettings) -> None:
    """Raise a ValueError that names the setting or method which the accounting does not cover."""
    # Clients must send updates of a fixed size. With `trained=False`, these need not be trained
    # parameters, so a method that sends only statistics of the clients' features is accepted too.
    require_updates(privacy, run, trained=False)
    # Each of the following functions yields error messages, and the first is reported.
    # A component's `as_setting` is its name in messages, such as "regime.name=server".
    conflicts = chain(_mechanism_conflicts(privacy, run), _leaks(run))
    if conflict := next(conflicts, ""):
        raise ValueError(f"{privacy.as_setting}: {conflict}")
    server_adds_noise = privacy.is_central(run)  # Otherwise, each client adds its own noise.
    if server_adds_noise and (conflict := next(_central_conflicts(run), "")):
        raise ValueError(f"{privacy.as_setting}: {conflict}; {local_remedy(privacy)}")


def local_remedy(privacy: Any) -> str:
    """Return the advice to let each client add its own noise, which adaptive clipping cannot."""
    other_mechanism = "privacy.name=gaussian " if privacy.key == "adaptive" else ""
    return f"set {other_mechanism}privacy.mode=local"


def _mechanism_conflicts(privacy: Any, run: RunSettings) -> Iterator[str]:
    """Yield the ways in which a user's subclass of `Privacy` breaks the accounting."""
    custom_methods = custom_hooks(privacy, *MECHANISM, "spent")

    # `spent` does the accounting: it returns the privacy budget that has been used so far.
    if custom_methods and "spent" not in custom_methods:
        name = custom_methods[0]
        yield (
            f"a custom {name}() needs its own accounting; implement spent() and set "
            f"privacy.noise, or remove {name}()"
        )

    # The built-in `multiplier` derives the amount of noise from `privacy.epsilon`, if that is set.
    # Its formula assumes the built-in distributions of the noise and of the sampled clients.
    has_custom_draws = any(method in custom_methods for method in _DRAWS)
    if privacy.epsilon and has_custom_draws and "multiplier" not in custom_methods:
        yield (
            "privacy.epsilon calibrates the noise of the built-in mechanism only; set privacy.noise"
        )

    if "sample_cohort" in custom_methods and not privacy.is_central(run):
        yield "sample_cohort() is called only if a server adds the noise; remove that method"


def _leaks(run: Any) -> Iterator[str]:
    """Yield the ways in which data would leave a client without noise in this run."""
    # In a survey, the communication protocol collects statistics of the clients, for example to
    # cluster them as SSD-FL does. The message suggests SSD-FL's two baselines, sdfl and pdfl.
    protocol = run.regime
    if protocol.needs_survey(run) or protocol.survey_each_step:
        yield (
            f"{protocol.as_setting} collects unprotected gradients or samples in its survey of the "
            "clients; use regime.name=sdfl or pdfl without diagnostics"
        )

    # A classifier head may be fitted in closed form from statistics of the clients' features. Only
    # the statistics of the ridge head are protected.
    if run.head.from_statistics and not isinstance(run.head, Ridge):
        yield (
            f"the feature statistics of {run.head.as_setting} would be sent without privacy "
            "protection; use head.name=ridge"
        )

    # A component's `finalize` method builds a final model on the server after the last round, for
    # example by distilling the clients' models. `run.serves` is true if the run has such a step.
    for component in run.parts:
        if run.serves and overrides_hook(component, "finalize"):
            prefix = component.slot  # The component's settings start with this, such as "merge".
            yield (
                f"the privacy guarantee does not cover the distillation of {component.as_setting}; "
                f"choose a {prefix}.name without finalize()"
            )

    if run.devices is not None:
        yield from _timing_leaks(run)
    if run.trains:
        yield from _local_rule_leaks(run.local)


def _timing_leaks(run: Any) -> Iterator[str]:
    """Yield the ways in which the simulated training times would reveal the sample counts."""
    devices = run.devices  # This component simulates the clients' hardware.
    if devices.drops_clients:  # A round may end without its slowest clients.
        yield (
            "which clients finish in time would reveal their private sample counts; remove "
            "devices.deadline and devices.over_selection"
        )
    has_time_budget = devices.budget and "budget" not in devices.ignored_settings(run)
    if has_time_budget:
        yield (
            "the number of rounds that fit into devices.budget would reveal the clients' private "
            "sample counts; remove devices.budget and set rounds"
        )


def _local_rule_leaks(rule: Any) -> Iterator[str]:
    """Yield the ways in which the local update rule escapes the accounting."""
    remedy = "use local.name=train or fedprox"
    if overrides_hook(rule, "receive"):  # This hook runs after aggregation.
        yield f"{rule.as_setting} changes the model after the noise is added; {remedy}"
    # A rule may declare its own conflict, such as "sends unprotected control variates".
    if rule._privacy_conflict:
        yield f"{rule.as_setting} {rule._privacy_conflict}; {remedy}"


def _central_conflicts(run: RunSettings) -> Iterator[str]:
    """Yield the reasons why a server's noise would not protect the clients in this run."""
    yield from _sampling_conflicts(run.regime)
    # `run.merge` is the aggregation rule, whose own `merge` method would replace the plain sum.
    if overrides_hook(run.merge, "merge"):
        yield f"the server's noise covers a sum, not the result of {run.merge.as_setting}"
    if run.attack is not None and run.attack._reads_all_updates():
        yield f"{run.attack.as_setting} reads honest updates before the server adds noise"


def _sampling_conflicts(protocol: Any) -> Iterator[str]:
    """Yield the reasons why the privacy mechanism cannot draw each round's clients."""
    problem = "does not use the Poisson sampling that central privacy needs"
    # Each of these methods plans rounds or samples clients, so a user's version of it could choose
    # other clients than the mechanism does.
    if custom := custom_hooks(protocol, "steps", "_cohort_step", "sample_cohort"):
        yield f"the custom {custom[0]}() of {protocol.as_setting} {problem}"
    # A protocol that accepts cohorts can plan a round for clients that are chosen elsewhere.
    if not protocol._accepts_cohorts():
        yield f"{protocol.as_setting} {problem}"


def _plan_all_rounds(run: RunSettings, placeholders: dict[str, Any]) -> None:
    """Let the protocol plan the whole run, with `placeholders` as client statistics.

    The plans are discarded. Planning only shows whether the protocol reads a placeholder.
    """
    protocol = run.regime
    # `groups` returns clusters of clients, or None if the protocol forms none. Each of the
    # protocol's methods gets its own copy of the dict, which it could modify.
    clusters = protocol.groups(run, dict(placeholders))
    client_stats = dict(placeholders)
    if clusters:
        # `places` returns the index of each client's cluster.
        client_stats["cluster"] = clusters.places(run.data.clients)
    rounds = range(protocol.total(run))
    # `steps` computes one plan per round, lazily and from round 1. `zip` stops it after the run's
    # last round.
    plans = protocol.steps(run, client_stats, 1)
    for _ in zip(rounds, plans, strict=False):
        pass


def require_public_schedule(run: RunSettings, classes: int) -> None:
    """Plan all rounds of a custom protocol; raise a ConfigError if it reads the clients' data."""
    protocol = run.regime
    num_clients = run.data.clients
    if run.privacy is None or not custom_hooks(protocol, *SCHEDULE):
        return
    # A protocol normally gets each client's number of samples and its count of each label.
    shapes = {"samples": (num_clients,), "labels": (num_clients, classes)}
    placeholders: dict[str, Any] = {
        key: Hidden(f'client_stats["{key}"]', shape) for key, shape in shapes.items()
    }
    # All errors can be ignored here. A placeholder sets its `was_read` before it raises its error,
    # and any other error recurs in the run itself, which reports it with its location.
    with suppress(Exception):
        _plan_all_rounds(run, placeholders)
    read_names = [placeholder.name for placeholder in placeholders.values() if placeholder.was_read]
    if read_names:
        raise ConfigError(
            f"{run.privacy.as_setting}: {protocol.as_setting} reads {read_names[0]}, so its "
            "schedule or weights would reveal client data; treat all run.data.clients clients alike"
        )


def hide_client_data(neighbourhood: Any) -> None:
    """Make aggregation hooks fail if they read the clients' samples or statistics.

    `neighbourhood` is the argument of those hooks, and is changed in place.
    """
    neighbourhood.client_stats = {
        key: Hidden(f'neighbourhood.client_stats["{key}"]', values.shape)
        for key, values in neighbourhood.client_stats.items()
    }
    # These attributes hold the clients' sample indices and the size of the largest client.
    for name in ("rows", "partition", "max_samples"):
        setattr(neighbourhood, name, Hidden(f"neighbourhood.{name}"))
    # `neighbourhood.data` is a wrapper that preprocesses samples for the model, and its attribute
    # `stored` is a dataclass with those samples. The wrapper is built again, around a copy of that
    # dataclass in which the inputs, the labels and their indices are placeholders.
    hidden = Hidden("neighbourhood.data")
    hidden_samples = replace(neighbourhood.data.stored, inputs=hidden, labels=hidden, rows=hidden)
    wrapper_class = type(neighbourhood.data)
    neighbourhood.data = wrapper_class(hidden_samples, neighbourhood.model)

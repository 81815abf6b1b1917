"""Refuse a run that the privacy accounting does not cover, with an error that names the cause.

`require_guarantee` checks the run's settings and components. Custom code cannot be checked in that
way, so it gets placeholders (`_Hidden`) instead of the clients' data, which fail when they are
read. `require_public_schedule` does this for code that plans rounds, and `hide_client_data` for
code that aggregates.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

from fedscale.heads.sums import Ridge
from fedscale.part import ConfigError, RunSettings, overrides_hook
from fedscale.updates.checks import custom_hooks, refuse, require_updates

_DRAWS = "sample_noise", "sample_cohort"
"""The methods of `Privacy` that draw the noise and each round's clients."""
MECHANISM = *_DRAWS, "sampling_rate", "multiplier", "is_central"
"""The methods of `Privacy` that must be the built-in ones for the built-in accounting to hold."""
SCHEDULE = "steps", "_cohort_step", "groups"
"""The methods of a communication protocol that receive statistics of the clients' data."""

_Conflicts = dict[str, object]
"""Maps the error message of each possible conflict to a value that is true if the run has it."""


def require_guarantee(privacy: Any, run: RunSettings) -> None:
    """Raise a ValueError that names the setting or method which the accounting does not cover."""
    # Clients must send updates of a fixed size. `trained=False` also accepts feature statistics.
    require_updates(privacy, run, trained=False)
    # `refuse` raises a ValueError with the message of the first conflict that the run has.
    refuse(privacy, _mechanism_conflicts(privacy, run))
    refuse(privacy, _leaks(run))
    if privacy.is_central(run):  # A trusted server adds the noise, instead of each client.
        causes = _central_conflicts(run).items()
        refuse(privacy, {f"{cause}; set privacy.mode=local": holds for cause, holds in causes})


def _mechanism_conflicts(privacy: Any, run: RunSettings) -> _Conflicts:
    """Return the ways in which a user's subclass of `Privacy` can break the accounting."""
    conflicts: _Conflicts = {}
    # `custom_hooks` returns those of the named methods that the user's class defines.
    custom = custom_hooks(privacy, *MECHANISM, "spent")

    # `spent` does the accounting: it returns the privacy budget that has been used so far.
    if "spent" not in custom:
        for name in custom:
            conflicts[
                f"a custom {name}() needs its own accounting; implement spent() and set "
                f"privacy.noise, or remove {name}()"
            ] = True

    # The built-in `multiplier` derives the amount of noise from `privacy.epsilon`, if that is set.
    has_custom_draws = set(custom) & set(_DRAWS)
    is_miscalibrated = privacy.epsilon and has_custom_draws and "multiplier" not in custom
    conflicts[
        "privacy.epsilon calibrates the noise of the built-in mechanism only; set privacy.noise"
    ] = is_miscalibrated

    has_unused_sampler = "sample_cohort" in custom and not privacy.is_central(run)
    message = "sample_cohort() is called only if a server adds the noise; remove that method"
    conflicts[message] = has_unused_sampler
    return conflicts


def _leaks(run: Any) -> _Conflicts:
    """Return the ways in which data can leave a client without noise."""
    leaks: _Conflicts = {}

    # In a survey, the protocol collects statistics of the clients, for example to cluster them.
    # A component's `as_setting` is its name in messages, such as "regime.name=server".
    protocol = run.regime
    has_survey = protocol.needs_survey(run) or protocol.survey_each_step
    leaks[
        f"{protocol.as_setting} collects unprotected gradients or samples in its survey of the "
        "clients; use regime.name=sdfl or pdfl without diagnostics"
    ] = has_survey

    # A classifier head may be fitted in closed form from statistics of the clients' features. Only
    # the statistics of the ridge head are protected.
    sends_plain_statistics = run.head.from_statistics and not isinstance(run.head, Ridge)
    leaks[
        f"the feature statistics of {run.head.as_setting} would be sent without privacy "
        "protection; use head.name=ridge"
    ] = sends_plain_statistics

    # `run.serves` means that the server trains a final model, which the `finalize` method of a
    # component does. A component's `slot` is the prefix of its settings, such as "merge".
    for component in run.parts:
        trains_final_model = run.serves and overrides_hook(component, "finalize")
        leaks[
            f"the privacy guarantee does not cover the distillation of {component.as_setting}; "
            f"choose a {component.slot}.name without finalize()"
        ] = trains_final_model

    if run.devices is not None:
        leaks |= _timing_leaks(run)
    if run.trains:
        leaks |= _local_rule_leaks(run.local)
    return leaks


def _timing_leaks(run: Any) -> _Conflicts:
    """Return the ways in which the simulated training times can reveal the sample counts."""
    devices = run.devices  # This component simulates the clients' hardware.
    drops_slow_clients = devices.drops_clients
    has_time_budget = devices.budget and "budget" not in devices.ignored_settings(run)
    return {
        "which clients finish in time would reveal their private sample counts; remove "
        "devices.deadline and devices.over_selection": drops_slow_clients,
        "the number of rounds that fit into devices.budget would reveal the clients' private "
        "sample counts; remove devices.budget and set rounds": has_time_budget,
    }


def _local_rule_leaks(rule: Any) -> _Conflicts:
    """Return the way, if any, in which the local update rule escapes the accounting."""
    remedy = "use local.name=train or fedprox"
    if overrides_hook(rule, "receive"):  # This hook runs after aggregation.
        return {f"{rule.as_setting} changes the model after the noise is added; {remedy}": True}
    # A rule may declare its own conflict, such as "sends unprotected control variates".
    if rule._privacy_conflict:
        return {f"{rule.as_setting} {rule._privacy_conflict}; {remedy}": True}
    return {}


def _central_conflicts(run: RunSettings) -> _Conflicts:
    """Return the reasons why a server's noise would not protect the clients."""
    conflicts: _Conflicts = {}

    # The privacy mechanism must draw each round's clients. The protocol must allow that
    # (`_accepts_cohorts`), and must have no custom method that could choose other clients.
    protocol = run.regime
    custom = custom_hooks(protocol, "steps", "_cohort_step", "sample_cohort")
    chooses_own_clients = custom or not protocol._accepts_cohorts()
    chooser = protocol.as_setting
    if custom:
        chooser = f"the custom {custom[0]}() of {chooser}"
    message = f"{chooser} does not use the Poisson sampling that central privacy needs"
    conflicts[message] = chooses_own_clients

    # `run.merge` is the aggregation rule, whose own `merge` method would replace the plain sum.
    replaces_sum = overrides_hook(run.merge, "merge")
    message = f"the server's noise covers a sum, not the result of {run.merge.as_setting}"
    conflicts[message] = replaces_sum

    if run.attack is not None:
        message = f"{run.attack.as_setting} reads honest updates before the server adds noise"
        conflicts[message] = run.attack._reads_all_updates()
    return conflicts


class _Hidden:
    """A placeholder for private values that reveals only their shape, and fails on other uses.

    Attributes:
        name: what the error message calls the values.
        shape: the shape of the values, or () to hide the shape too.
        remedy: the advice in the error message.
        was_read: whether a use has failed, which shows even if the caller caught the error.
    """

    def __init__(
        self, name: str, shape: tuple[int, ...] = (), remedy: str = "treat all clients alike"
    ) -> None:
        self.name = name
        self.shape = shape
        self.remedy = remedy
        self.was_read = False

    def __len__(self) -> int:
        return self.shape[0] if self.shape else self._read()

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice) and not self.shape:
            return self  # A slice of a placeholder without a shape reveals nothing.
        return self._read()

    def _read(self, *args: Any, **options: Any) -> NoReturn:
        self.was_read = True
        raise ConfigError(
            f"{self.name}: privacy does not cover these values, so using them would leak client "
            f"data; {self.remedy}, or disable privacy"
        )


# Every other way of reading a placeholder fails too: `__getattr__`, `__add__` and the other special
# methods that are listed here all become `_read`.
_USES = "getattr array iter bool int float index neg eq ne lt le gt ge"
_OPERATORS = "add radd sub rsub mul rmul truediv rtruediv floordiv mod pow matmul rmatmul"
for _name in f"{_USES} {_OPERATORS}".split():
    setattr(_Hidden, f"__{_name}__", _Hidden._read)


def require_public_schedule(run: RunSettings, classes: int) -> None:
    """Plan all rounds of a custom protocol; raise a ConfigError if it reads the clients' data."""
    protocol = run.regime
    num_clients = run.data.clients
    if run.privacy is None or not custom_hooks(protocol, *SCHEDULE):
        return
    # A protocol normally gets each client's number of samples and its count of each label.
    shapes = {"samples": (num_clients,), "labels": (num_clients, classes)}
    hidden: dict[str, Any] = {
        key: _Hidden(f'client_stats["{key}"]', shape) for key, shape in shapes.items()
    }
    # Reading a placeholder sets its `was_read` and raises an error. Any other error is reported by
    # the run itself, with its location.
    with suppress(Exception):
        # `groups` clusters the clients, if the protocol does so. It gets a copy of the dict.
        clusters = protocol.groups(run, dict(hidden))
        client_stats = dict(hidden)
        if clusters:
            client_stats["cluster"] = clusters.places(num_clients)  # each client's cluster index
        rounds = range(protocol.total(run))
        plans = protocol.steps(run, client_stats, 1)  # This yields a plan per round from round 1.
        # The plans are computed up to the run's length, only to see if they read a placeholder.
        for _ in zip(rounds, plans, strict=False):
            pass
    read_names = [placeholder.name for placeholder in hidden.values() if placeholder.was_read]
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
        key: _Hidden(f'neighbourhood.client_stats["{key}"]', values.shape)
        for key, values in neighbourhood.client_stats.items()
    }
    # These attributes hold the clients' sample indices and the size of the largest client.
    for name in ("rows", "partition", "max_samples"):
        setattr(neighbourhood, name, _Hidden(f"neighbourhood.{name}"))
    # `data` is a wrapper that preprocesses the samples in `data.stored` for the model. It is
    # replaced by a wrapper of the same class around placeholders.
    hidden = _Hidden("neighbourhood.data")
    samples = replace(neighbourhood.data.stored, inputs=hidden, labels=hidden, rows=hidden)
    wrapper_class = type(neighbourhood.data)
    neighbourhood.data = wrapper_class(samples, neighbourhood.model)

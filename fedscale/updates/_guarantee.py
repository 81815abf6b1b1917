"""Decide whether the privacy accounting covers a run, and refuse the run by name if it does not.

Components declare what they do. Subclasses inherit a declaration, unless they override a method on
which it rests. Custom code that plans or aggregates rounds gets no access to the clients' data.

`run.regime` is the communication protocol, `run.merge` the aggregation rule, `run.local` the local
update rule, and `run.head` the classifier, which `from_statistics` is fitted in closed form.
`refuse` takes a mapping from error messages to conditions, and raises the first message whose
condition is true. `custom_hooks` returns those of the named methods that the user's class defines.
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
"""The methods of `Privacy` whose built-in behaviour the built-in `spent` assumes."""
SCHEDULE = "steps", "_cohort_step", "groups"
"""The methods of a protocol that receive statistics of the clients' data."""


def require_guarantee(privacy: Any, run: RunSettings) -> None:
    """Raise a ValueError that names the setting or method which the accounting does not cover."""
    require_updates(privacy, run, trained=False)
    refuse(privacy, _mechanism_conflicts(privacy, run))
    refuse(privacy, _leaks(run))
    if privacy.is_central(run):
        causes = _central_conflicts(run).items()
        refuse(privacy, {f"{cause}; set privacy.mode=local": holds for cause, holds in causes})


def _mechanism_conflicts(privacy: Any, run: RunSettings) -> dict[str, object]:
    """Map each way in which custom hooks can break the accounting to whether it applies."""
    custom = custom_hooks(privacy, *MECHANISM, "spent")
    # `spent` returns the privacy budget used so far, so a custom one accounts for the other hooks.
    unaccounted = [] if "spent" in custom else custom
    conflicts: dict[str, object] = {
        f"a custom {name}() needs its own accounting; implement spent() and set privacy.noise, or "
        f"remove {name}()": True
        for name in unaccounted
    }
    has_custom_draws = set(custom) & set(_DRAWS)
    return conflicts | {
        "privacy.epsilon calibrates the noise of the built-in mechanism only; set privacy.noise": (
            privacy.epsilon and has_custom_draws and "multiplier" not in custom
        ),
        "sample_cohort() is called only if a server adds the noise; remove that method": (
            "sample_cohort" in custom and not privacy.is_central(run)
        ),
    }


def _leaks(run: Any) -> dict[str, object]:
    """Map each way in which data can leave a client without noise to whether it applies."""
    regime = run.regime
    devices = run.devices  # The simulated hardware of the clients, or None
    # In a survey, the protocol collects statistics of the clients, for example to cluster them.
    leaks: dict[str, object] = {
        f"{regime.as_setting} collects unprotected gradients or samples in its survey of the "
        "clients; use regime.name=sdfl or pdfl without diagnostics": (
            regime.needs_survey(run) or regime.survey_each_step
        ),
        f"the feature statistics of {run.head.as_setting} would be sent without privacy "
        "protection; use head.name=ridge": (
            run.head.from_statistics and not isinstance(run.head, Ridge)
        ),
    }
    # `run.serves` means that a component's `finalize` trains a final model on the server.
    for part in run.parts:
        message = (
            f"the privacy guarantee does not cover the distillation of {part.as_setting}; choose a "
            f"{part.slot}.name without finalize()"
        )
        leaks[message] = run.serves and overrides_hook(part, "finalize")
    if devices is not None:
        leaks |= {
            "which clients finish in time would reveal their private sample counts; remove "
            "devices.deadline and devices.over_selection": devices.drops_clients,
            "the number of rounds that fit into devices.budget would reveal the clients' private "
            "sample counts; remove devices.budget and set rounds": (
                devices.budget and "budget" not in devices.ignored_settings(run)
            ),
        }
    if run.trains:
        cause = run.local._privacy_conflict  # The end of a sentence, or "" for no conflict
        if overrides_hook(run.local, "receive"):
            cause = "changes the model after the noise is added"
        leaks[f"{run.local.as_setting} {cause}; use local.name=train or fedprox"] = bool(cause)
    return leaks


def _central_conflicts(run: RunSettings) -> dict[str, object]:
    """Map each reason why a server's noise would not protect the clients to whether it applies."""
    regime = run.regime
    # The privacy mechanism must draw each round's clients, so the protocol may not choose them.
    custom = custom_hooks(regime, "steps", "_cohort_step", "sample_cohort")
    sampler = f"the custom {custom[0]}() of " if custom else ""
    conflicts: dict[str, object] = {
        f"{sampler}{regime.as_setting} does not use the Poisson sampling that central privacy "
        "needs": custom or not regime._accepts_cohorts(),
        f"the server's noise covers a sum, not the result of {run.merge.as_setting}": (
            overrides_hook(run.merge, "merge")
        ),
    }
    if run.attack is not None:
        cause = f"{run.attack.as_setting} reads honest updates before the server adds noise"
        conflicts[cause] = run.attack._reads_all_updates()
    return conflicts


class _Hidden:
    """A placeholder for private values that reveals only their shape, and fails on other uses."""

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
        # A slice of a placeholder without a shape reveals nothing, and stays hidden.
        return self if isinstance(index, slice) and not self.shape else self._read()

    def _read(self, *args: Any, **options: Any) -> NoReturn:
        self.was_read = True
        raise ConfigError(
            f"{self.name}: privacy does not cover these values, so using them would leak client "
            f"data; {self.remedy}, or disable privacy"
        )


# Every other way of reading a placeholder fails too.
_USES = "getattr array iter bool int float index neg eq ne lt le gt ge"
_OPERATORS = "add radd sub rsub mul rmul truediv rtruediv floordiv mod pow matmul rmatmul"
for _name in f"{_USES} {_OPERATORS}".split():
    setattr(_Hidden, f"__{_name}__", _Hidden._read)


def require_public_schedule(run: RunSettings, classes: int) -> None:
    """Plan all rounds of a custom protocol; raise a ConfigError if it reads the clients' data."""
    regime = run.regime
    clients = run.data.clients
    if run.privacy is None or not custom_hooks(regime, *SCHEDULE):
        return
    shapes = {"samples": (clients,), "labels": (clients, classes)}
    hidden: dict[str, Any] = {
        key: _Hidden(f'client_stats["{key}"]', shape) for key, shape in shapes.items()
    }
    with suppress(Exception):  # The run itself reports other errors, with their location.
        # `groups` clusters the clients, if the protocol does so, and `places` gives their clusters.
        groups = regime.groups(run, {**hidden})
        client_stats = hidden | ({"cluster": groups.places(clients)} if groups else {})
        # `steps` yields a plan per round from round 1, and the range limits it to the run's length.
        # The plans are discarded: only whether they read a placeholder matters.
        for _ in zip(range(regime.total(run)), regime.steps(run, client_stats, 1), strict=False):
            pass
    if read := [value.name for value in hidden.values() if value.was_read]:
        raise ConfigError(
            f"{run.privacy.as_setting}: {regime.as_setting} reads {read[0]}, so its schedule or "
            "weights would reveal client data; treat all run.data.clients clients alike"
        )


def hide_client_data(neighbourhood: Any) -> None:
    """Make aggregation hooks fail if they read the clients' samples or statistics.

    `neighbourhood` is the argument of those hooks, and is changed in place.
    """
    neighbourhood.client_stats = {
        key: _Hidden(f'neighbourhood.client_stats["{key}"]', values.shape)
        for key, values in neighbourhood.client_stats.items()
    }
    for name in ("rows", "partition", "max_samples"):
        setattr(neighbourhood, name, _Hidden(f"neighbourhood.{name}"))
    # Rebuild `data`, which is made of the `stored` samples and the model, around placeholders.
    hidden = _Hidden("neighbourhood.data")
    samples = replace(neighbourhood.data.stored, inputs=hidden, labels=hidden, rows=hidden)
    neighbourhood.data = type(neighbourhood.data)(samples, neighbourhood.model)

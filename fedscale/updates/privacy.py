"""Client-level differential privacy with the Gaussian mechanism.

Each client's update is clipped after local training. In central DP, a trusted server then adds the
noise to the average. In local DP, every client adds noise to its own update.

`Privacy` has the settings and the accounting, followed by the methods that the engine calls before
a run, on the sending clients and on the receivers. `Mechanism` clips and noises one vector.

Clients can release two things, which are clipped and noised separately: their model updates, and
feature statistics such as Gram matrices, from which some methods fit the classifier in closed form.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal, cast

import numpy as np
from pydantic import Field

from fedscale.core import privacy_key
from fedscale.core.feature_checks import custom_hooks
from fedscale.core.lazy import torch
from fedscale.core.part import ConfigError, Near, NotNegative, Positive, RunSettings, Step
from fedscale.core.payload import Payload
from fedscale.core.steps.mixing import SparseVector
from fedscale.core.vectors import flatten, unflatten
from fedscale.data import stored_runs
from fedscale.regimes.base import cohort_size
from fedscale.regimes.server import Server
from fedscale.updates import accounting
from fedscale.updates.guarantee import (
    hide_client_data,
    local_remedy,
    require_guarantee,
    require_public_schedule,
)
from fedscale.updates.leaks import require_fixed_personalized_layers, require_protected_message
from fedscale.updates.mechanism import Mechanism, clip_to_norm, draw_noise, l2_norm
from fedscale.updates.public_datasets import is_public
from fedscale.updates.training_rounds import count_releases, most_trainings, release_bounds
from fedscale.updates.transform import Hooks, Outgoing, UpdateTransform, parameters, statistics

# These are the texts of warnings.
TOO_MUCH_NOISE = (
    "the privacy noise of this run is larger than all its updates together, so the model may learn "
    "little; use more clients per round, a smaller model or a larger privacy.epsilon"
)
CLIP_TOO_LARGE = (
    "the updates are so much shorter than privacy.clip that the noise swamps them; lower "
    "privacy.clip, or set privacy.name=adaptive with a server"
)


class Privacy(UpdateTransform):
    """Clip each client's update and add Gaussian noise (McMahan et al. 2018, arXiv:1710.06963).

    Subclasses can override `clip_update`, whose result is still held to the L2 bound. A subclass
    that changes the noise or the sampling must do its own accounting in `spent`.

    Examples:
        >>> import fedscale as fs
        >>> config = fs.preset("fedavg", **{"privacy.epsilon": 8})
        >>> isinstance(config.privacy, fs.Privacy), config.privacy.sampling_rate(config) < 1
        (True, True)
    """

    slot: ClassVar[str] = "privacy"  # the prefix of the settings, as in `privacy.clip`
    columns: ClassVar[tuple[str, ...]] = ("privacy_epsilon",)  # the columns added to the results
    derived: ClassVar[tuple[str, ...]] = ("sha256",)
    _supports_gpu: ClassVar[bool] = True
    _is_sample_level: ClassVar[bool] = False
    """Whether local training uses DP-SGD, which protects single samples instead of clients."""
    _protected: ClassVar[tuple[str, ...]] = ()
    """The names of tensors that a subclass adds to the clients' messages and protects itself.

    Adaptive clipping, for example, adds each client's report of whether its update was clipped.
    """

    clip: Positive = 1.0
    """Largest L2 norm of a client's update."""
    statistics_clip: NotNegative = 0.0
    """Largest L2 norm of a client's feature statistics (AFL, FedOPAL); 0 uses `clip`."""
    noise: Annotated[NotNegative, Field(le=1e6)] = 0.0
    """Noise multiplier: the standard deviation divided by the clip norm. Set this or `epsilon`."""
    epsilon: Annotated[NotNegative, Field(le=1e6)] = 0.0
    """Privacy budget ε of the whole run, from which the noise is calibrated; 0 uses `noise`."""
    delta: Annotated[float, Field(ge=accounting.MIN_DELTA, lt=1)] = 1e-5
    """The δ of the (ε, δ) guarantee. Choose it well below 1 / clients."""
    mode: Literal["auto", "local"] = "auto"
    """Who adds the noise. `auto`: the server if there is one. `local`: every client."""
    randomness: Literal["auto", "key", "seed"] = "auto"
    """What determines the noise and the secret sampling: your privacy `key`, or the run's `seed`,
    with which anyone can reproduce them. `auto` is `seed` only on built-in datasets."""
    sha256: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    """Hash of the privacy key if the run uses it, computed automatically."""

    def clip_update(self, update: torch.Tensor, bound: float) -> torch.Tensor:
        """Scale one client's flattened update down so that its L2 norm is at most `bound`."""
        return clip_to_norm(update, l2_norm(update), bound)

    def sample_noise(self, like: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
        """Return standard Gaussian noise for the flattened update `like`.

        The caller scales the noise by the noise multiplier times the clipping norm. Draw it from
        `rng` or a global generator, because a generator with a short seed could be guessed.
        """
        return torch.from_numpy(rng.standard_normal(len(like), np.float32))

    def spent(self, run: RunSettings, round: int) -> float:
        """Return the privacy budget ε spent by the end of `round`, or NaN if no noise is added."""
        if not (noise_multiplier := self.multiplier(run)):
            return math.nan
        sampling_rate = self.sampling_rate(run)
        num_releases = self._max_releases(run, round)  # how often noisy results have left a client
        return accounting.spent_epsilon(noise_multiplier, sampling_rate, num_releases, self.delta)

    def multiplier(self, run: RunSettings) -> float:
        """Return the noise multiplier: the noise's standard deviation divided by the clip norm.

        If a target privacy budget `epsilon` is set, the multiplier is calibrated to meet it.
        """
        if not self.epsilon:
            return self.noise
        sampling_rate = self.sampling_rate(run)
        total_rounds = run.regime.total(run)
        num_releases = self._max_releases(run, total_rounds)
        return accounting.calibrate_noise(self.epsilon, sampling_rate, num_releases, self.delta)

    def is_central(self, run: RunSettings) -> bool:
        """Return whether a trusted server adds the noise (central DP) instead of each client."""
        return bool(run.regime.server) and self.mode == "auto"

    def sampling_rate(self, run: RunSettings) -> float:
        """Return the client sampling probability that privacy accounting assumes.

        Local differential privacy is not amplified by sampling, so it uses a probability of 1.
        """
        if not self.is_central(run):
            return 1.0
        server = cast(Server, run.regime)
        # The user gives the cohort's size either as the number `clients_per_round`, or as the
        # fraction `participation`. In the second case, `clients_per_round` is 0.
        rate_from_count = server.clients_per_round / run.data.clients
        if rate_from_count:
            return float(rate_from_count)
        return float(server.participation)

    def sample_cohort(self, run: RunSettings, round: int) -> SparseVector:
        """Sample each client independently for a round and return a mask of those selected.

        Privacy accounting assumes this Poisson sampling. It may select no client at all.
        """
        rng = run.stream("participation", round)
        num_clients = run.data.clients
        num_sampled = rng.binomial(num_clients, self.sampling_rate(run))
        ids = np.sort(rng.choice(num_clients, num_sampled, replace=False))
        # The mask has the length `num_clients`, and is True at the positions `ids`.
        return SparseVector(num_clients, ids, np.ones(num_sampled, bool))

    def search_space(self, run: RunSettings) -> dict[str, object]:
        """Return ranges for the clip norms. Feature statistics are much longer than updates."""
        update_range = f"{self.clip / 100:.3g}..{self.clip * 10:.3g}:log"
        statistics_range = f"{self.clip / 10:.3g}..{self.clip * 1e4:.3g}:log"
        # Clients send feature statistics only if the classifier head is computed from them.
        if not run.head.from_statistics:
            return {"clip": update_range}
        if not run.trains:  # Clients send only statistics, which `clip` bounds by default.
            return {"clip": statistics_range}
        return {"clip": update_range, "statistics_clip": statistics_range}

    @property
    def default_statistics_clip(self) -> float:
        """The clip norm of feature statistics when `statistics_clip` is left at 0."""
        return self.clip

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the clipping norms that have no effect in this run.

        For example, `statistics_clip` is unused if clients send no feature statistics.
        """
        if not run.head.from_statistics:
            return {"statistics_clip": "clients send no feature statistics"}
        # Without training, `clip` is needed only as the default of `statistics_clip`.
        if self.statistics_clip and not run.trains:
            return {"clip": "clients send only feature statistics"}
        return {}

    def _max_releases(self, run: RunSettings, round: int) -> int:
        """Return the number of releases for which a client is charged by the end of `round`."""
        return count_releases(run, round)

    def _expected_cohort(self, run: RunSettings) -> float:
        """Return the expected number of clients that Poisson sampling selects in a round."""
        return float(self.sampling_rate(run) * run.data.clients)

    def _bound(self, state: Payload) -> float:
        """Return this round's clip norm, which adaptive clipping reads from the run's `state`."""
        return self.clip

    def _statistics_bound(self) -> float:
        """Return the clip norm of feature statistics."""
        return self.statistics_clip or self.default_statistics_clip

    def _update_multiplier(self, run: RunSettings) -> float:
        """Return the noise multiplier of updates, which adaptive clipping increases."""
        return self.multiplier(run)

    @property
    def _may_add_noise(self) -> bool:
        """Whether the settings ask for noise, or a subclass chooses the amount itself."""
        return bool(self.noise or self.epsilon or custom_hooks(self, "multiplier", "spent"))

    @property
    def _is_noise_stated(self) -> bool:
        """Whether the user has set a budget, or a noise multiplier, which may be 0."""
        return bool(self.epsilon) or "noise" in self.model_fields_set

    def _protects_own_data(self, run: RunSettings) -> bool:
        """Return whether the run's samples are secret, unlike those of a built-in dataset."""
        if not self._may_add_noise:
            return False
        return bool(self.sha256) or self.randomness == "key" or not is_public(run.data)

    def _for_run(self, run: RunSettings) -> Privacy:
        """Return the mechanism with the settings that follow from the rest of the run."""
        without_key = self._with_derived(sha256="")
        if self.randomness == "seed":
            return without_key
        if stored_runs.is_restoring.get():  # A stored run keeps the noise that it had.
            was_seeded = not self.sha256 and self._protects_own_data(run)
            return self.model_copy(update={"randomness": "seed"}) if was_seeded else self
        if not without_key._protects_own_data(run):
            return without_key
        sha256 = self.sha256 or privacy_key.fingerprint(privacy_key.load())
        return self._with_derived(sha256=sha256)

    def _with_derived(self, **settings: str) -> Privacy:
        """Return the mechanism with these values, which do not count as set by the user."""
        if settings.items() <= vars(self).items():
            return self
        copied = self.model_copy()
        vars(copied).update(settings)
        return copied

    # The following methods check that the guarantee holds for a run.

    def _check_run(self, run: RunSettings) -> None:
        """Reject settings that would void the guarantee, also if a subclass replaces `check`."""
        if self.noise and self.epsilon:
            raise ValueError(
                f"privacy.epsilon={self.epsilon:g}: the privacy budget is already determined by "
                f"privacy.noise={self.noise:g}; set only one of the two"
            )
        if 0 < self.epsilon < accounting.MIN_EPSILON:
            raise ValueError(
                f"privacy.epsilon={self.epsilon:g}: the privacy accountant cannot certify such a "
                f"small budget; set privacy.epsilon to at least {accounting.MIN_EPSILON}"
            )
        for part in cast(Any, run).parts:
            if part is not self and "privacy_epsilon" in part.columns:
                raise ValueError(
                    f"{part.as_setting}: the column privacy_epsilon belongs to {self.as_setting}; "
                    "log your value under another name"
                )
        self._require_guarantee(run)

    def _require_guarantee(self, run: RunSettings) -> None:
        """Reject the protocols and components that the accounting does not cover."""
        # Clients may exchange (mix) their models after every mini-batch, instead of once per round.
        # `_batches_per_round` returns the number of such mini-batches, or 0 if clients mix once per
        # round. Its second argument is the size of the largest client. That size is not known yet,
        # but any positive number tells the two cases apart.
        mixes_after_each_batch = run.trains and run.regime._batches_per_round(run, 1) > 0
        if mixes_after_each_batch:
            raise ValueError(
                "regime.mix_after=batch: privacy accounts for one message per round; remove the "
                "privacy settings or regime.mix_after"
            )
        require_guarantee(self, run)

    def _check_learner(self, learner: Any) -> None:
        """Raise a ConfigError if the guarantee does not hold for the model of `learner`."""

    def _warnings(self, run: RunSettings, dataset: Any) -> list[str]:
        """Return the warnings to show once the dataset is loaded, before round 1."""
        self._require_noise(run)
        # This raises an error if a custom protocol reads the clients' data to plan its rounds.
        require_public_schedule(run, dataset.num_classes)
        # `as_setting` names this component in messages, as in "privacy.name=gaussian".
        text = f"privacy_epsilon comes from the spent() of {self.as_setting} and is not verified"
        return [text] if custom_hooks(self, "spent") else []

    def _require_noise(self, run: RunSettings) -> None:
        """Raise a ConfigError if the run adds no noise, unless the user has asked for that.

        A configuration without noise is valid, because a sweep or `replace` may add the budget.
        """
        if self._is_noise_stated or self.multiplier(run):
            return
        raise ConfigError(
            f"{self.as_setting}: the run would add no noise, and so have no privacy guarantee; set "
            "privacy.epsilon or privacy.noise above 0, or privacy.noise=0 to clip without noise"
        )

    def _check_message(self, run: RunSettings, sent: Sequence[str]) -> None:
        """Raise a ConfigError if a tensor named in `sent` would bypass clipping and noise."""
        super()._check_message(run, sent)
        require_protected_message(self, run, sent, also_protected=self._protected)

    def _needs_average(self, run: RunSettings) -> str:
        """Return the reason why this run needs the default averaging, or "" if it does not.

        If there is a reason, an algorithm with its own `aggregate` method is rejected. The reason
        becomes a part of the error message, in which "it" is that method.
        """
        if self.is_central(run):
            return f"it would see the updates before the server adds noise; {local_remedy(self)}"
        return ""

    # The following methods act on the sending clients, after local training.

    def _on_send(self, outgoing: Outgoing) -> None:
        """Clip each client's update and, without a trusted server, add the client's noise.

        `outgoing` holds the tensors of a group of `clients`, both `before` and `after` training,
        and the names of those that are `sent`.
        """
        clients = outgoing.clients
        run: Any = clients.run
        self._check_message(run, outgoing.sent)
        require_fixed_personalized_layers(self, outgoing)
        step = clients.step  # the plan of this round
        # Each client that adds noise itself gets a random generator. In central DP, none does.
        noisy_clients = [] if self.is_central(run) else clients.ids
        noise_rngs = {client: clients._noise_rng(self, client) for client in noisy_clients}
        if step.train:
            self._protect_updates(outgoing, noise_rngs)
        if step.describe:  # This flag says that clients compute feature statistics in this round.
            self._protect_statistics(outgoing, noise_rngs)
        # Every component that changes a client's message marks the client in `outgoing.altered`.
        # The marks are cleared now that the updates are clipped. An attack or compression may then
        # set new marks, and `_on_arrival` clips the updates of only those clients again.
        outgoing.altered = np.zeros(len(clients.ids), bool)

    def _protect_updates(
        self, outgoing: Outgoing, noise_rngs: dict[int, np.random.Generator]
    ) -> None:
        """Clip the sampled clients' model updates, and add noise for those in `noise_rngs`."""
        clients = outgoing.clients
        clip_norm = self._bound(outgoing.before)
        multiplier = self._update_multiplier(clients.run)
        mechanism = Mechanism(self, outgoing, clip_norm, multiplier, noise_rngs)
        # `replace` flattens the change in the named tensors for each client in the mask
        # `clients.active`, and replaces that update with `mechanism.protect(update, client ID)`.
        outgoing.replace(self, parameters(outgoing.sent), clients.active, mechanism.protect)

        norms = np.zeros(len(clients.ids))  # A client that was not sampled has the norm 0.
        if mechanism.norms:
            # `replace` has visited the active clients in order, so their norms are in that order.
            norms[clients.active] = torch.stack(list(mechanism.norms.values())).tolist()
        self._observe(outgoing, norms)
        if self._noise_to_signal(outgoing) > 1:
            outgoing.warnings.add(TOO_MUCH_NOISE)

    def _protect_statistics(
        self, outgoing: Outgoing, noise_rngs: dict[int, np.random.Generator]
    ) -> None:
        """Clip every client's feature statistics, and add noise for those in `noise_rngs`."""
        clients = outgoing.clients
        clip_norm = self._statistics_bound()
        mechanism = Mechanism(self, outgoing, clip_norm, self.multiplier(clients.run), noise_rngs)
        everyone = np.ones(len(clients.ids), bool)
        outgoing.replace(self, statistics(list(outgoing.after)), everyone, mechanism.protect)

    def _noise_to_signal(self, outgoing: Outgoing) -> float:
        """Return the norm of the run's summed noise over the largest possible sum of its updates.

        The model has d parameters and trains for T rounds, with the clip norm C and the noise
        multiplier z. Each coordinate of a round's mean update gets noise of variance (z·C)² / v,
        where v is the reduction by averaging. The sum of all rounds' noise thus has a norm of about
        z·C·√(d·T / v). The mean updates sum to at most C·T, so the ratio is z·√(d / (v·T)).
        """
        run = outgoing.clients.run
        # Each tensor has one row per client, so the first rows together are one model.
        parameter_count = sum(outgoing.after[name][0].numel() for name in parameters(outgoing.sent))
        if self.is_central(run):  # The server divides one draw of noise by the number of clients.
            variance_reduction = self._expected_cohort(run) ** 2
        else:  # The clients' independent draws are averaged.
            variance_reduction = cohort_size(run)
        training_rounds, _ = release_bounds(run, run.regime.total(run))
        return self._update_multiplier(run) * math.sqrt(
            parameter_count / (variance_reduction * max(1, training_rounds))
        )

    def _observe(self, outgoing: Outgoing, norms: np.ndarray) -> None:
        """Warn if all updates of round 1 are so short that the noise swamps them.

        `norms` has the norms before clipping of one group of clients. The engine may divide a round
        into several groups, and this method is then called once for each of them.
        """
        if outgoing.clients.step.round != 1:
            return
        # `outgoing.cache` carries the largest norm so far from one group to the next.
        largest_norm = max(outgoing.cache.get("largest update", 0.0), norms.max())
        outgoing.cache["largest update"] = largest_norm
        # Each group repeats the decision with the largest norm so far, so that the last decision
        # covers all clients. A group with longer updates thus withdraws an earlier group's warning.
        if self._is_clip_too_large(largest_norm, self._noise_to_signal(outgoing)):
            outgoing.warnings.add(CLIP_TOO_LARGE)
        else:
            outgoing.warnings.discard(CLIP_TOO_LARGE)

    def _is_clip_too_large(self, largest_norm: float, noise_to_signal: float) -> bool:
        """Return whether the noise exceeds all updates, but would not with a smaller clip norm.

        With `noise_to_signal` = 0.1, for example, the noise is a tenth as long as an update that
        reaches the clip norm. It then exceeds every update that is shorter than 0.1 · `clip`.
        """
        if noise_to_signal > 1:  # No clip norm would help, and `TOO_MUCH_NOISE` is shown instead.
            return False
        noise_norm = noise_to_signal * self.clip
        return bool(0 < largest_norm < noise_norm)

    # The following methods act on the receivers, in this order. "Merge" means aggregation.

    def _on_arrival(self, outgoing: Outgoing) -> None:
        """On a trusted server, clip again the updates that have changed since `_on_send`.

        An attack or compression may have made these updates longer than the clip norm.
        """
        if not self.is_central(outgoing.clients.run):
            return
        clip_norm = self._bound(outgoing.before)
        clipping_only = Mechanism(self, outgoing, clip_norm, multiplier=0, rngs={})
        outgoing.replace(self, parameters(outgoing.sent), outgoing.altered, clipping_only.protect)

    def _before_merge(self, neighbourhood: Near, hooks: Hooks) -> Payload:
        """Make aggregation hooks fail if they read the clients' samples or statistics.

        `neighbourhood` is the argument from which these hooks get the round's models and data.
        """
        hide_client_data(neighbourhood)
        return Payload()  # This stage adds no tensors to the clients' state.

    def _after_merge(self, neighbourhood: Near, merged: Payload, hooks: Hooks) -> Payload:
        """Add a trusted server's noise to the averaged parameters and feature statistics.

        `merged` holds the averages, and `neighbourhood.before` the tensors from before training.
        The result holds the noisy tensors that replace those in `merged`.

        The accounting assumes that the noise is added to the sum of the clients' updates, and that
        this sum is divided by a fixed number. Suppose that n clients were sampled, m were expected,
        and the model was `origin` before the round. The new model is then computed as follows:

            total = n · (average − origin) + noise
            new model = origin + total / m

        Feature statistics are not differences from earlier values, so their `origin` is 0.
        """
        run = neighbourhood.run
        step = neighbourhood.step
        noisy_tensors = Payload()
        if not self.is_central(run):
            return noisy_tensors
        num_expected = self._expected_cohort(run)
        rng = neighbourhood._noise_rng(self)
        update_std = self._bound(neighbourhood.before) * self._update_multiplier(run)
        statistics_std = self._statistics_bound() * self.multiplier(run)

        def release(names: list[str], origin: torch.Tensor | int, noise_std: float) -> Payload:
            # `flatten` joins the named tensors into a matrix with one row per receiver, and
            # `unflatten` reverses that. All rows get the same vector of noise.
            num_sampled = len(step.cohort.ids)
            total = (flatten(merged, names) - origin) * num_sampled
            noise = draw_noise(self, hooks, total[0], rng)
            total += noise_std * noise
            return unflatten(origin + total / num_expected, merged, names)

        # `seed_hook` seeds the global random generators, which a custom `sample_noise` may use.
        with hooks.seed_hook(self, "sample_noise", neighbourhood):
            # A round may have no training, or no computation of statistics (`step.describe`).
            if step.train and (names := parameters(list(merged))):
                noisy_tensors |= release(names, flatten(neighbourhood.before, names), update_std)
            if step.describe and (names := statistics(list(merged))):
                noisy_tensors |= release(names, origin=0, noise_std=statistics_std)
        return noisy_tensors

    def _round_columns(self, run: RunSettings, step: Step, hooks: Hooks) -> dict[str, float]:
        """Return the budget that has been spent so far, for the round's row of the results."""
        with hooks.attribute_errors(self, "spent"):  # An error's message then names the method.
            return {"privacy_epsilon": self.spent(run, step.round)}


class GaussianPrivacy(Privacy):
    """The Gaussian mechanism on clipped client updates, with Rényi accounting."""

    key: ClassVar[str] = "gaussian"

    calibration: Literal["all_rounds", "sampled_rounds"] = "sampled_rounds"
    """The rounds over which the clients' own noise spends `epsilon`: those of the client that is
    sampled most often, or all, which adds needless noise."""

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the unused clipping norms, and `calibration` where it makes no difference."""
        ignored = super().ignored_settings(run)
        if not self._can_count_sampled_rounds(run):
            ignored["calibration"] = (
                "it needs a privacy.epsilon, and clients that a built-in protocol samples and that "
                "add their own noise to their updates"
            )
        return ignored

    def _can_count_sampled_rounds(self, run: RunSettings) -> bool:
        """Return whether a budget is spent on updates in rounds that are known in advance."""
        if not self.epsilon or self.is_central(run) or run.head.from_statistics:
            return False
        is_built_in = not (self.origin or run.regime.origin)
        return is_built_in and cohort_size(run) < run.data.clients

    def _max_releases(self, run: RunSettings, round: int) -> int:
        if self.calibration == "sampled_rounds" and self._can_count_sampled_rounds(run):
            return most_trainings(run, round)
        return super()._max_releases(run, round)

    def _for_run(self, run: RunSettings) -> Privacy:
        """Choose the default calibration too. A run in which it has no effect keeps its ID."""
        privacy = super()._for_run(run)
        if "calibration" in self.model_fields_set:
            return privacy
        calibration = "sampled_rounds" if self._can_count_sampled_rounds(run) else "all_rounds"
        return privacy._with_derived(calibration=calibration)

"""The base class of aggregation rules.

A rule is a component (`Part`) in the configuration slot `merge`. `Near` holds the models that a
group of receivers has received, and a `Payload` is a dict of tensors with a row per client.
`run.regime` is the communication protocol; one with `cycles`, such as SSD-FL, groups its rounds.
"""

from __future__ import annotations

from typing import ClassVar, Literal

from fedscale.core.part import Near, Part, RunSettings, Step
from fedscale.core.payload import Payload
from fedscale.models.prompt_advice import how_to_get_prompts


class Merge(Part):
    """An aggregation rule, which combines the models that a server or a client receives.

    Subclasses override `merge`. Tensors that it does not return get the weighted mean.

    Examples:
        >>> import fedscale as fs
        >>> class Median(fs.Merge):
        ...     cohort_aware = True
        ...
        ...     def merge(self, neighbourhood):
        ...         return neighbourhood.each(lambda values: values.quantile(0.5, 0))
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 12}
        >>> fs.run(fs.preset("fedavg", merge=Median(), rounds=1, **small)).summary["status"]
        'completed'
    """

    slot: ClassVar[str] = "merge"

    has_diagnostics: ClassVar[bool] = False
    """Whether the rule logs additional columns with `diagnostics=true`."""
    _sends_jacobians: ClassVar[bool] = False
    """Whether clients exchange Jacobians and labels, which no transform of updates can act on."""
    _resizes_prompts: ClassVar[bool] = False
    """Whether aggregation changes the number of prompts."""

    head: Literal["mixed", "local"] = "mixed"
    """Whether classifier heads are aggregated (`mixed`) or personalized (`local`)."""

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not send.

        With `merge.head=local`, each client keeps its classifier head private.
        """
        return ("head.",) if self.head == "local" else ()

    def _downloads(self, step: Step, name: str) -> bool | None:
        """Return whether a server sends clients the tensor `name`; None means if they upload it."""
        return None

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the client models that each receiver (a client or the server) gets.

        The models are in `neighbourhood.received`. Return named tensors with one row per receiver.

        Tensors that are not returned get the weighted mean.
        """
        return Payload()


def require_prompts(part: Merge, run: RunSettings, server: bool = False) -> None:
    """Check that a run has prompts and a protocol that a prompt aggregation rule supports.

    Args:
        part: the aggregation rule.
        run: the run configuration.
        server: whether the rule supports a server as well as gossip.

    Raises:
        ValueError: the run has no prompts or an unsupported protocol.
    """
    if run.prompts is None:
        raise ValueError(
            f"{part.as_setting}: this rule aggregates prompts, but {run.backbone.display_name} has "
            f"none; {how_to_get_prompts(run.backbone)}, or choose a method that averages whole "
            "models, such as fedavg or dpsgd"
        )
    if not run.prompts.count:
        raise ValueError(
            f"prompts.count=0: {part.as_setting} aggregates prompts, but the model has none; set "
            "prompts.count to at least 1, or use merge.name=mean"
        )
    if (run.regime.server and not server) or run.regime.cycles:
        supported_protocols = "gossip or server" if server else "gossip"
        raise ValueError(
            f"{part.as_setting}: this aggregation rule needs regime.name={supported_protocols}; "
            f"with regime.name={run.regime.display_name}, use merge.name=mean"
        )


def require_stateless_training(part: Merge, run: RunSettings) -> None:
    """Reject training that keeps state between rounds, such as optimizer momentum.

    Aggregation rules that change the number of prompts call this check, because the stored state
    would no longer match the prompts.

    Raises:
        ValueError: the optimizer or the local update keeps state between rounds.
    """
    stateful_setting = "optimizer.carry=True" if run.optimizer.carry else ""
    # A local update creates its state by overriding `initial`.
    if run.local is not None and type(run.local).initial is not Part.initial:
        stateful_setting = run.local.as_setting
    if stateful_setting:
        raise ValueError(
            f"{stateful_setting}: this setting keeps state for each prompt between rounds, but "
            f"{part.as_setting} changes the number of prompts; remove one of the two settings"
        )

"""FedBN (Li et al. 2021, arXiv:2102.07623): BatchNorm layers are personalized."""

from __future__ import annotations

from typing import ClassVar

from fedscale.core.payload import BATCH_NORM
from fedscale.core.steps.step import Step
from fedscale.merge.base import Merge


class FedBN(Merge):
    """Average everything except the parameters and running statistics of BatchNorm layers.

    Deviations: clients are weighted as in FedAvg. The authors' code weights them equally, as
    `regime.average=uniform` does.
    """

    key: ClassVar[str] = "fedbn"
    personalized: ClassVar[bool] = True

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name patterns of tensors that stay local, including all BatchNorm layers."""
        return (*super().not_sent(step), BATCH_NORM)

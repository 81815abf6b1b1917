"""The batchwise prompt selection of PFPT (Weng et al. 2024) and L2P (Wang et al. 2022).

The base class `Pool` gives each client a pool of prompts, from which every image selects the
`count` most similar ones. This subclass only sets the option `batchwise` of the `PromptLearner`,
the dataclass that computes the clients' gradients.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar

from fedscale.core.part import RunSettings
from fedscale.models.base import Pool
from fedscale.models.problem import Problem


class BatchPool(Pool):
    """A prompt pool: each training batch uses the `count` prompts that most of its images select.

    In evaluation, each image selects its own prompts, so that no prediction depends on other
    test images.
    """

    key: ClassVar[str] = "batch_pool"

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the prompt settings that must match for two runs to reuse a cached model."""
        return *super().learner_key(run), "batchwise"

    def learner(
        self, run: RunSettings, problem: Problem, module: Any, precision: str, device: str
    ) -> Any:
        """Create the `Learner` that trains the pool and a linear head on the frozen `module`."""
        return replace(super().learner(run, problem, module, precision, device), batchwise=True)

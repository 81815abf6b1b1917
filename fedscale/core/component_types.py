"""The types of the components that a hook reaches through `run`, for editors and type checkers.

`RunSettings` cannot name the real classes: their hooks take a `RunSettings`, so all their modules
would form one import cycle with `part.py`. Each class here instead declares the members of its
namesake that other components commonly use, and the namesake documents them. A member that is not
declared has the type `Any`. tests/project/test_layers.py compares each class with its namesake.

A component is a replaceable part of a run, such as its data or its aggregation rule, and a hook is
a method of a component that the engine calls. `run` is the run's configuration, whose type is
`RunSettings`: `run.local`, for example, has the type `Local` below. `fs` is `fedscale`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    import networkx as nx
    import numpy as np
    import torch
    from torch import Tensor

    from fedscale.core.part import Part, RunSettings
    from fedscale.core.payload import Outputs, Payload

    # With a base of unknown type, a class may have further members and is accepted in place of
    # its namesake.
    _Incomplete: Any = object

    class Component(Part, _Incomplete):
        """A component of any kind."""

    class Data(Component):
        """See `fs.Data`."""

        name: str
        clients: int
        train_size: int
        test_size: int
        validation: float
        local_test: float
        unseen_clients: int
        public: str

    class Task(Component):
        """See `fs.Task`."""

        target_type: str
        measures: str

        def outputs(self, data: Any) -> int: ...
        def output_shape(self, data: Any) -> tuple[int, ...]: ...
        def targets(self, split: Any, data: Any) -> np.ndarray: ...
        def losses(self, outputs: Tensor, labels: Tensor) -> Tensor: ...
        def scores(self, outputs: Tensor, labels: Tensor) -> Tensor: ...
        def targets_per_sample(self, labels: Tensor) -> Tensor | None: ...

    class Backbone(Component):
        """See `fs.Backbone`."""

        frozen: bool
        images_only: bool
        texts: bool
        predicts_tokens: bool

    class Prompts(Component):
        """See `fs.Prompts`."""

        count: int
        held: int
        init: Literal["shared", "per_client"]
        start: Literal["noise", "patches"]
        head_init: Literal["zeros", "uniform"]
        selects: tuple[int, float]

    class LoRA(Component):
        """See `fedscale.models.lora.LoRA`."""

        alpha: float
        dropout: float
        target_modules: str
        freeze_a: bool

    class Local(Component):
        """See `fs.Local`."""

        lr: float
        prompt_lr: float
        decay: float
        epochs: int
        batch_size: int
        steps: int
        lr_schedule: Literal["constant", "cosine", "step"]
        warmup_rounds: int
        random_crop: int
        random_flip: bool
        drop_last: bool

        def rate(self, name: str, round: int) -> float: ...

    class Optimizer(Component):
        """See `fs.Optimizer`."""

        carry: bool
        weight_decay: float
        max_grad_norm: float

    class Merge(Component):
        """See `fs.Merge`."""

        head: Literal["mixed", "local"]

    class Graph(Component):
        """See `fs.Graph`."""

        resample: bool
        link_drop: float

        def network(self, run: RunSettings, round: int = 0) -> nx.Graph: ...

    class Regime(Component):
        """See `fs.Regime`."""

        server: bool
        cycles: bool

        def total(self, run: RunSettings) -> int: ...

    class ServerOptimizer(Component):
        """See `fs.ServerOptimizer`."""

        lr: float

    class Head(Component):
        """See `fs.Head`."""

        normalise: bool
        from_statistics: bool

    class Devices(Component):
        """See `fs.Devices`."""

        sample_flops: float
        budget: float
        deadline: float

    class Privacy(Component):
        """See `fs.Privacy`."""

        clip: float
        noise: float
        sha256: str
        epsilon: float
        delta: float
        _is_sample_level: bool

        def is_central(self, run: RunSettings) -> bool: ...
        def sampling_rate(self, run: RunSettings) -> float: ...

    class Attack(Component):
        """See `fs.Attack`."""

        fraction: float
        first_round: int
        last_round: int

        def faulty(self, run: RunSettings) -> np.ndarray: ...

    class Compression(Component):
        """See `fs.Compression`."""

        error_feedback: bool
        gamma: float

    class Learner(_Incomplete):
        """See `fedscale.models.learner.Learner`."""

        device: torch.device
        dtype: torch.dtype
        width: int

        def inputs(self, samples: np.ndarray, /) -> Tensor: ...
        def logits(self, payload: Payload, inputs: Tensor) -> Tensor: ...
        def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs: ...
        def gradients(
            self,
            payload: Payload,
            inputs: Tensor,
            labels: Tensor,
            counts: Sequence[int],
            *,
            pad: int | None = None,
            chunk: int | None = None,
        ) -> tuple[Payload, Tensor]: ...

"""A worker's model, data and settings for one run, and access to them for groups of clients.

`RunContext` loads and caches the training samples of the worker's clients, and splits the clients
into groups that fit in memory (`chunks`). Its method `view` bundles one group's models and data
into the `Clients` object that the components' hooks receive.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch

from fedscale.config import RunConfig
from fedscale.core.part import Part
from fedscale.core.payload import ClientStats, Payload
from fedscale.core.steps.step import Step
from fedscale.data.catalogue import Split
from fedscale.data.partition.client_splits import ClientPartition
from fedscale.data.partition.partitioning import Partition
from fedscale.engine import blocks, devices, scheduling
from fedscale.engine.hooks import calls
from fedscale.engine.problems import Problem, precomputes_features, shifted_problem
from fedscale.engine.rounds.messages import sent_entries
from fedscale.engine.secret_seed import secret_seed
from fedscale.engine.stored_features import load_features
from fedscale.engine.warm_start.loading import StartingWeights
from fedscale.engine.warm_start.privacy_history import PrivacyHistory
from fedscale.local.clients import Clients
from fedscale.local.cohort import CohortData
from fedscale.local.ondemand import OnDemand, load_inputs
from fedscale.local.prefetching import Prefetcher
from fedscale.models.learner import Learner
from fedscale.models.side_effects import StateWatcher
from fedscale.regimes.base import cohort_size
from fedscale.regimes.timing.flops import flops_per_sample
from fedscale.store.checkpoints.state import Block
from fedscale.updates.transform import active_transforms, transforms

CACHED_SAMPLES = 2**17
"""With client sampling, a worker preprocesses its data in advance only up to this many samples."""
NO_STEP = Step(round=0, weights=np.eye(1))
"""The placeholder step that hooks see before round 1 and during evaluation."""


@dataclass
class RunContext:
    """The configuration, model and data that a worker uses throughout one run.

    Attributes:
        problem: the dataset and the pretrained weights.
        learner: computes the model's outputs and gradients.
        clients: the clients whose private state this worker stores.
        partition: the indices of the training samples of every client that trains in the run.
        client_stats: statistics of all clients, such as their sample and label counts.
        dense: whether all of the worker's clients are processed at once instead of in small groups.
        side_effects: detects state that custom components keep outside of checkpoints.
        held_out_samples: the inputs and targets of each evaluated client's held-out samples.
        initial_model: the parameters and buffers with which client 0 starts.
        cache: values that other modules compute once per run, such as the validation inputs.
        max_clients: the largest size of a group of clients, once the GPU has run out of memory.
        unshifted_samples: the training set before label noise and other distribution shifts.
        prefetcher: reads the batches of a dataset with random transforms ahead.
    """

    run: RunConfig
    problem: Problem
    learner: Learner
    device: str
    clients: range
    partition: Partition
    client_stats: ClientStats
    dense: bool = False
    side_effects: StateWatcher = field(default_factory=StateWatcher)
    warnings: set[str] = field(default_factory=set)
    held_out_samples: dict[int, tuple[Any, torch.Tensor]] = field(default_factory=dict)
    initial_model: Block = field(default_factory=dict)
    cache: dict[str, Any] = field(default_factory=dict)
    max_clients: int | None = None
    prefetcher: Prefetcher = field(default_factory=Prefetcher)
    _batch_orders: dict[int, Any] = field(default_factory=dict)
    """Each client's current order of samples, which `batching.current_batch` caches."""

    def __post_init__(self) -> None:
        self.unshifted_samples = self.problem.dataset.train
        self._unshifted_problem = self.problem
        # Transforms are the components that act on updates or data: privacy, compression and
        # attacks. An attack may be active in only some rounds; these are the transforms of round 1.
        self._active_transforms = active_transforms(self.run, 1)
        # `shifted_problem` returns the problem with the training set that the clients see. It
        # applies their distribution shifts, such as label noise, and any attack that poisons
        # samples in round 1. An attack that only falsifies labels is applied later, in `_labels`.
        self.problem = shifted_problem(self.run, self.problem, self.partition)

    def _enter_round(self, round: int) -> None:
        """Switch to the training data of `round`, which changes when an attack begins or ends.

        The worker calls this method before it trains in that round.
        """
        active = active_transforms(self.run, round)
        if active == self._active_transforms:
            return
        self._active_transforms = active
        # A `cached_property` stores its value in the instance's dictionary. Removing these two
        # values makes the properties compute them again from the new training set.
        vars(self).pop("cached_data", None)
        vars(self).pop("_targets", None)
        self.problem = shifted_problem(self.run, self._unshifted_problem, self.partition, round)
        _ = self.cached_data  # Preprocess now, so that it does not count as training time.

    @cached_property
    def _starting_weights(self) -> StartingWeights | None:
        """The saved weights that replace the initial model in a warm start; otherwise None."""
        if not self.problem.saved_weights:
            return None
        return StartingWeights(self.run, self._unshifted_problem, self.partition, self.learner)

    @cached_property
    def _privacy_history(self) -> PrivacyHistory:
        """What the trainings before a warm start mean for this run's privacy."""
        return PrivacyHistory(self.run, self.problem.saved_weights)

    @cached_property
    def _fresh_seed(self) -> int | None:
        """The seed that replaces the run's in all draws on which privacy rests, if there is one."""
        secret = secret_seed(self.run, self._unshifted_problem)
        return self._privacy_history.fresh_seed if secret is None else secret

    @property
    def ids(self) -> np.ndarray:
        """The IDs of this worker's clients."""
        return np.arange(self.clients.start, self.clients.stop)

    @property
    def is_alone(self) -> bool:
        """Whether this is the run's only worker."""
        return len(self.clients) == self.run.data.clients

    @cached_property
    def memory_scale(self) -> float:
        """This worker's GPU memory relative to that of a reference GPU, and 1 on a CPU."""
        return devices.memory_scale(self.device)

    def chunks(self, ids: np.ndarray, row_bytes: int) -> list[np.ndarray]:
        """Split clients into groups that fit in memory, given `row_bytes` of state per client."""
        # A learner may state how many clients a group should have at least, memory permitting.
        min_clients = getattr(self.learner, "min_clients", None)
        # `chunk_size` returns how many clients fit into a fixed memory budget. On a GPU with half
        # the reference memory, each client counts as twice its size, which halves the groups.
        counted_bytes = int(row_bytes / self.memory_scale)
        group_size = scheduling.chunk_size(counted_bytes, self.device, min_clients)
        if self.dense:
            group_size = len(self.clients)
        elif self.max_clients:
            group_size = min(group_size, self.max_clients)
        return scheduling.chunks(ids, group_size)

    def device_for(self, parts: Iterable[Part | None], size: int) -> str:
        """Return the device on which the components `parts` process `size` bytes of updates.

        It is the worker's GPU if all of them support it, and if the updates take no more memory
        than a group of clients may. Custom code always receives updates on the CPU.
        """
        # Only a custom component has an `origin`.
        supported = all(part._supports_gpu and not part.origin for part in parts if part)
        budget = scheduling.CHUNK_BYTES["cuda"] * self.memory_scale
        return self.device if supported and size <= budget else "cpu"

    @cached_property
    def update_device(self) -> str:
        """The device on which the clients' updates pass through the transforms and are summed."""
        model_bytes = sum(value.nbytes for value in self.initial_model.values())
        return self.device_for(transforms(self.run), model_bytes)

    @cached_property
    def _num_weights(self) -> int:
        """The number of trainable weights in the run's model."""
        return sum(rows[0].size for rows in blocks.trained(self.initial_model).values())

    @cached_property
    def _has_custom_hooks(self) -> bool:
        """Whether a custom component receives `Clients` during a round."""
        # `own_parts` are the run's custom components, and `slot` is a component's kind. A custom
        # algorithm, model or dataset does not receive `Clients` during a round.
        return any(
            part.slot not in ("algorithm", "backbone", "data") for part in self.run.own_parts
        )

    @cached_property
    def _max_samples(self) -> int:
        """The number of training samples of the largest client in the run."""
        return int(self.partition.sizes.max(initial=0))

    @cached_property
    def _targets(self) -> np.ndarray:
        """The target of each sample in the training set, such as its class."""
        return self.run.task.targets(self.problem.dataset.train, self.problem.dataset)

    @cached_property
    def cached_data(self) -> CohortData | None:
        """The preprocessed training samples of this worker's clients, or None if not cached."""
        run = self.run
        # Slicing a `Partition` gives the `Partition` of the selected clients. Its attribute
        # `indices` concatenates their indices into the training set.
        own_partition = self.partition[self.clients.start : self.clients.stop]
        # `offers` is the set of the properties of the communication protocol, `regime`. The
        # property "all clients" means that every client participates in every round.
        uses_all_clients = "all clients" in run.regime.offers
        # Data of any size is cached if every round uses all of it, or if preprocessing is expensive
        # because it extracts features with a frozen backbone.
        cache_any_size = uses_all_clients or precomputes_features(run)
        # With client sampling, a round uses few of the samples, so only small data is cached. On a
        # CPU, even that pays off only if an average client is sampled more than once in the run.
        cache_if_small = self.device != "cpu" or cohort_size(run) * run.rounds > run.data.clients
        if cache_any_size or (cache_if_small and len(own_partition.indices) <= CACHED_SAMPLES):
            return self._load(self.ids, own_partition, preprocess=True)
        return None

    def inputs(self, split: Split, rows: np.ndarray) -> torch.Tensor | OnDemand:
        """Return the preprocessed model inputs for the sample indices `rows` of a data split.

        The inputs are computed now if they fit in memory, and otherwise on each access.
        """
        features = load_features(self.run, self.learner, split, rows)
        if features is not None:
            return features
        share = devices.reserved_share(self.device)  # this worker's fraction of its GPU
        # Only one cache can have the spare memory, and training reads its inputs most often.
        is_for_training = split is self.problem.dataset.train
        spare_bytes = devices.spare_bytes(self.device) if is_for_training else 0.0
        # `learner.inputs` is the function that preprocesses samples.
        return load_inputs(split, rows, self.learner.inputs, share, self.warnings.add, spare_bytes)

    @cached_property
    def flops_per_sample(self) -> tuple[float, float]:
        """The operations per sample in training and in feature extraction, for simulated time."""
        model = blocks.tensors(self.initial_model, self.device)
        return flops_per_sample(self.run, self.learner, self.problem.dataset, model)

    def sent_entries(self, step: Step, entries: Iterable[str]) -> list[str]:
        """Select, from the tensor names in `entries`, those that clients send in this round."""
        return sent_entries(self.run, self.learner, step, entries)

    def _labels(self, ids: np.ndarray, group_partition: Partition) -> torch.Tensor:
        """Return the training labels of the clients `ids`, which an attack may have changed.

        `group_partition` has the indices into the training set for each of these clients.
        """
        labels = torch.as_tensor(self._targets[group_partition.indices])
        # The IDs from `data.clients` on belong to unseen clients, which never train and are only
        # evaluated. The IDs are sorted, so the last one tells whether the group has such a client.
        # The labels of such a group are not attacked.
        has_unseen_client = len(ids) > 0 and ids[-1] >= self.run.data.clients
        if not len(ids) or has_unseen_client:
            return labels
        for transform in self._active_transforms:
            client_of_sample = np.repeat(ids, group_partition.sizes)
            num_classes = self.problem.dataset.num_classes
            # An attack such as label flipping changes the attackers' `labels` in place. It uses the
            # module `hooks` to add its own name to any error from custom code.
            transform._change_labels(self.run, labels, client_of_sample, num_classes, calls)
        return labels

    def _load(self, ids: np.ndarray, group_partition: Partition, preprocess: bool) -> CohortData:
        """Load the training samples of the clients `ids`, one client after another.

        `group_partition` has each client's indices into the training set, such as [7, 2] and [5].
        The result holds the samples 7, 2 and 5 in `inputs` and `labels`. Its `rows` has each
        client's positions in these two, which are [0, 1] and [2].

        With `preprocess`, the inputs are computed now if they fit in memory. Otherwise, they are
        computed on each access.
        """
        indices = group_partition.indices
        # If no client has data, one unused sample gives the inputs their shape.
        indices_to_load = indices if len(indices) else np.zeros(1, dtype=np.int64)
        train = self.problem.dataset.train
        if preprocess:
            inputs = self.inputs(train, indices_to_load)
        else:
            inputs = OnDemand(train, indices_to_load, self.learner.inputs)
        return CohortData(
            inputs=inputs,
            labels=self._labels(ids, group_partition).to(self.device),
            # `offsets` holds the boundaries between the clients, which stay the same.
            rows=Partition(np.arange(len(indices)), group_partition.offsets),
        )

    def _partition_with(self, client: int) -> Partition:
        """Return a partition of the training set that has an entry for `client`."""
        if client < len(self.partition):
            return self.partition
        # The client is unseen, which means that it is evaluated but participates in no round. In a
        # run with such clients, `partition` is a `ClientPartition`. Its attribute `training` has
        # the training samples of all clients, first of the ordinary and then of the unseen ones.
        return cast(ClientPartition, self.partition).training

    # The hooks of an `Algorithm` receive a single `Client`, which gets its data from the next two
    # methods. The hooks of other components receive a group of clients, which `view` builds.

    def _rows_of(self, client: int) -> np.ndarray:
        """Return a client's indices into the training set."""
        return self._partition_with(client)[client]

    def _cached_samples(self, client: int) -> tuple[Any, torch.Tensor, np.ndarray] | None:
        """Return the cached inputs, the cached labels, and a client's positions in these two.

        Return None if the client's samples are not cached.
        """
        cached = self.cached_data
        if cached is None or client not in self.clients:
            return None
        # The cache numbers this worker's clients from 0.
        return cached.inputs, cached.labels, cached.rows[client - self.clients.start]

    def view(
        self, ids: np.ndarray, payload: Payload, step: Step = NO_STEP, uses_data: bool = False
    ) -> Clients:
        """Bundle the models and data of clients `ids` into the `clients` argument of hooks.

        The IDs must be sorted, and `payload` holds the clients' parameters and state. Unless
        `uses_data` is set, samples that are not cached are preprocessed only on access.
        """
        first_id = int(ids[0])
        last_id = int(ids[-1])
        span = range(first_id, last_id + 1)
        is_consecutive = len(span) == len(ids)

        # 1. Select the group's entries of the partition. Indexing it with `ids` copies the sample
        # indices, whereas a slice shares their memory. Copying is too slow if a round is split into
        # many exchanges of messages, such as one per mini-batch. Such a run uses a slice, unless a
        # custom hook could modify the shared indices.
        has_several_exchanges = step._position.is_split
        is_sliced = has_several_exchanges and is_consecutive and not self._has_custom_hooks
        selection = slice(first_id, last_id + 1) if is_sliced else ids
        group_partition = self._partition_with(last_id)[selection]

        # 2. Take the group's samples from the cache if it has them, and load them otherwise. The
        # first read of `cached_data` fills the cache, which is expensive. The property is therefore
        # read only if the samples are needed, or if its value is already stored in the instance.
        is_cache_filled = "cached_data" in vars(self)
        cached = self.cached_data if uses_data or is_cache_filled else None
        are_own_clients = first_id in self.clients and last_id in self.clients
        if cached is not None and are_own_clients:
            # The cache numbers this worker's clients from 0. If the worker has the clients 10 to
            # 19, for example, `cached.rows[2]` has the positions of the samples of client 12.
            start = self.clients.start
            cache_selection = (
                slice(first_id - start, last_id + 1 - start) if is_sliced else ids - start
            )
            # `cached.rows` is already a `Partition`, so `of` only narrows its declared type.
            positions = Partition.of(cached.rows)[cache_selection]
            data = CohortData(cached.inputs, cached.labels, positions)
        else:
            data = self._load(ids, group_partition, preprocess=uses_data)

        # 3. Bundle the samples with everything else that a hook may read.
        is_whole_worker = is_consecutive and span == self.clients
        return Clients(
            run=self.run,
            # `part` is the component whose hook is running, and the engine sets it before each
            # hook. Until then, the run's classifier head serves as a placeholder.
            part=self.run.head,
            step=step,
            ids=span if is_consecutive else ids.tolist(),
            payload=payload,
            client_stats=self.client_stats,
            model=self.learner,
            data=data,  # the model inputs and labels
            dataset=self.problem.dataset,  # the whole dataset, without preprocessing
            rows=group_partition,  # the indices into its training set for the group's clients
            partition=self.partition,  # the same indices for all clients that train in the run
            max_samples=self._max_samples,
            noticed=self.side_effects,  # It detects state that a hook keeps outside of checkpoints.
            # `chunked` tells the hooks that they see only a subset of the worker's clients.
            chunked=not (self.dense or is_whole_worker),
            _batch_orders=self._batch_orders,
            _prefetcher=self.prefetcher,
            _warnings=self.warnings,
            _fresh_seed=self._fresh_seed,
        )

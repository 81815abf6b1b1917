"""The trainable parameters of a language model: LoRA matrices or the full weights.

This module names and initializes these parameters and merges LoRA matrices into a model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedscale.core import seeds
from fedscale.core.payload import BUFFERS, Payload
from fedscale.models.full.adapters import Adapter
from fedscale.models.language.frozen_linear import weight_matrix
from fedscale.models.language.layers import adapted_layers, linear_layers
from fedscale.models.lora import LoRA


class LoRAParameters:
    """Names and initializes the LoRA matrices of a language model.

    A layer whose weight W has the shape (outputs, inputs) gets the matrices A (rank, inputs) and B
    (outputs, rank), so that B·A has the shape of W. They are kept in a `Payload`, a dict of tensors
    with a leading client axis, under names such as `lora.model.PATH.weight.a` and
    `lora.model.PATH.weight.b`, where PATH is the layer's module path.

    An embedding's weight is (vocabulary, width), so its A is (rank, width) and its B is
    (vocabulary, rank). PEFT names them the other way round and stores them transposed.

    Attributes:
        prefixes: for each adapted layer's path, the name of its matrices without `.a` or `.b`.
        embeddings: the paths of the adapted embeddings.
        initial: the initial trainable tensors of one client, including an encoder's head.
        frozen: the A matrices if they are not trained. Every worker derives them from the seed.
    """

    def __init__(
        self, skeleton: Any, options: LoRA, rank: int, classes: int, seed: int, device: torch.device
    ) -> None:
        """Initialize the LoRA matrices as PEFT does, and a linear classifier if `classes` > 0.

        `skeleton` is the `transformers` model, built without weights.
        """
        self.options = options
        self.rank = rank
        self.prefixes: dict[str, str] = {}
        self.initial = Payload()
        self.frozen = Payload()
        layers = adapted_layers(skeleton, options)  # the layers that `options` selects, by path
        self.embeddings = {path for path in layers if isinstance(layers[path], nn.Embedding)}
        # `linear_layers` are those that LoRA adapts by default. The only others that can be
        # selected are the LM head and the embeddings.
        self._head_and_embeddings = layers.keys() - linear_layers(skeleton).keys()

        # The LM head and the embeddings draw from a separate random stream (2 instead of 1), so
        # that adapting them does not change the other layers' matrices.
        default_rng = seeds.stream(seed, "weights", 1, 0)
        head_and_embedding_rng = seeds.stream(seed, "weights", 2, 0)

        def uniform(rows: int, columns: int, rng: np.random.Generator) -> Tensor:
            bound = columns**-0.5  # as in `nn.Linear`
            values = rng.uniform(-bound, bound, (1, rows, columns))
            return torch.from_numpy(values.astype(np.float32)).to(device)

        a_matrices = self.frozen if options.freeze_a else self.initial
        for path, layer in layers.items():
            prefix = f"lora.model.{path}.weight"
            # GPT-2's Conv1D stores its weight as (inputs, outputs), which `.T` marks in the name.
            if not isinstance(layer, nn.Linear | nn.Embedding):
                prefix += ".T"
            self.prefixes[path] = prefix
            outputs, inputs = weight_matrix(layer).shape
            rng = head_and_embedding_rng if path in self._head_and_embeddings else default_rng
            a_matrices[f"{prefix}.a"] = uniform(rank, inputs, rng)
            # An embedding's A is overwritten with values from N(0, 1). The uniform draw above must
            # still happen, because skipping it would change the stream's later draws.
            if path in self.embeddings:
                normal = head_and_embedding_rng.standard_normal((1, rank, inputs), np.float32)
                a_matrices[f"{prefix}.a"] = torch.from_numpy(normal).to(device)
            self.initial[f"{prefix}.b"] = torch.zeros(1, outputs, rank, device=device)
        if classes:
            self.initial["head.weight"] = uniform(classes, skeleton.config.hidden_size, default_rng)
            self.initial["head.bias"] = torch.zeros(1, classes, device=device)

    def adapters(self, entries: Mapping[str, Tensor], training: bool = False) -> dict[str, Adapter]:
        """Return the LoRA `Adapter` of each adapted layer, keyed by the layer's module path.

        `entries` holds the clients' stacked A and B matrices by name. LoRA dropout is active only
        if `training` is true.
        """
        entries = {**self.frozen, **entries}
        return {
            path: Adapter(
                a=entries[f"{prefix}.a"],
                b=entries[f"{prefix}.b"],
                # Aggregation with `merge.name=products` leaves a full-size update of the frozen
                # weight, the residual. It is stored as a buffer, with "alike" in its name if all
                # clients have the same one. Other runs have neither name, which gives None.
                residual=entries.get(
                    f"{BUFFERS}.{prefix}", entries.get(f"{BUFFERS}.alike.{prefix}")
                ),
                scale=self.options.scale(self.rank),
                dropout=self.options.dropout if training else 0.0,
            )
            for path, prefix in self.prefixes.items()
        }

    def merge_into(self, model: Any, payload: Payload) -> None:
        """Add a single client's adapters to the weights of a model."""
        head = model.get_output_embeddings()
        embedding = model.get_input_embeddings()
        tied = head is not None and head.weight is embedding.weight
        adapted = {model.get_submodule(path) for path in self.prefixes}
        if tied and (head in adapted or embedding in adapted):
            # An adapter changes only one of the two layers, so they can no longer share a weight.
            head.weight = nn.Parameter(head.weight.clone(), requires_grad=False)
            model.config.tie_word_embeddings = False
        for path, stacked in self.adapters(payload).items():
            # This is a view of the weight as (outputs, inputs), so `copy_` changes the model.
            weight = weight_matrix(model.get_submodule(path))
            adapter = Adapter(
                a=stacked.a[0],  # Indexing with 0 removes the client axis.
                b=stacked.b[0],
                residual=None if stacked.residual is None else stacked.residual[0],
                scale=stacked.scale,
                dropout=0,
            )
            weight.copy_(adapter.merge_into(weight))

    def complete_saved(self, payload: Payload) -> None:
        """Add missing LoRA matrices to a saved model, and convert their layout, in place."""
        # A saved model may not adapt the LM head and the embeddings. These layers get their
        # initial matrices, which change nothing because B is zero.
        for path in self._head_and_embeddings:
            for factor in ("a", "b"):
                name = f"{self.prefixes[path]}.{factor}"
                if name in self.initial:
                    payload.setdefault(name, self.initial[name])

        # For a layer that stores its weight transposed, a saved model may have the update in that
        # layout too, under a name without `.T`. These tensors are renamed and transposed.
        for prefix in self.prefixes.values():
            if not prefix.endswith(".T"):
                continue
            old_prefix = prefix.removesuffix(".T")
            new_names = {
                # The factors swap, because (B·A)ᵀ = Aᵀ·Bᵀ.
                f"{old_prefix}.a": f"{prefix}.b",
                f"{old_prefix}.b": f"{prefix}.a",
                # The residual has one of these two names, as in `adapters`.
                f"{BUFFERS}.{old_prefix}": f"{BUFFERS}.{prefix}",
                f"{BUFFERS}.alike.{old_prefix}": f"{BUFFERS}.alike.{prefix}",
            }
            for name in new_names.keys() & payload.keys():
                payload[new_names[name]] = payload.pop(name).mT


def full_model_entries(skeleton: Any) -> dict[str, str]:
    """Return the key under which clients store each parameter in full fine-tuning.

    The result maps each key to the parameter's path in the learner's wrapper module, which holds
    the language model as its attribute `model`. For example, it maps `head.weight` to
    `model.lm_head.weight`. For a parameter outside the LM head, it maps `body.model.NAME` to
    `model.NAME`. `skeleton` is the language model, built without weights.
    """
    head = skeleton.get_output_embeddings()
    entries = {}
    for name, _ in skeleton.named_parameters():
        path, _, attribute = name.rpartition(".")
        is_head = skeleton.get_submodule(path) is head
        key = f"head.{attribute}" if is_head else f"body.model.{name}"
        entries[key] = f"model.{name}"
    return entries

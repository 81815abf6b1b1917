"""Fine-tunes a language model for many clients, with LoRA, soft prompts or all weights.

The sequences of a step are sorted by length and grouped into forward passes, which may contain
several clients. Logits are computed in chunks, and only for the tokens that have a loss.

The model is either causal, and predicts the next token with its LM head, or a text encoder, which
gets a linear classification head.

The clients' parameters come in a `Payload`, which maps names to tensors with one row per client.
`gradients` and `evaluate` both work in three stages:

1. `_plan` divides the sequences into forward passes.
2. `_params_of` takes the rows of a pass's clients from the payload. They are called `params`.
3. The shared model runs with these parameters. In training, `_backpropagate` runs the forward and
   the backward pass. In evaluation, `_score` returns each sequence's loss and accuracy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.func import functional_call

from fedscale.core.containers.slicing import batch_slices
from fedscale.core.part import RunSettings, has_custom_hook
from fedscale.core.payload import BUFFERS, DRAWS, PROMPT_COUNTS, Outputs, Payload
from fedscale.models.client_axis import count_clients, stack_outputs, zero_gradients
from fedscale.models.full.dropout import preserve_rng_state
from fedscale.models.full.unwrapping import check_shapes_match
from fedscale.models.inherited import InheritedWeights, entry_names
from fedscale.models.language import frozen_linear, full, inference, layers, library
from fedscale.models.language.chat import ChatFormat
from fedscale.models.language.cross_entropy import backpropagate_cross_entropy
from fedscale.models.language.modules import LanguageModules
from fedscale.models.language.network import LanguageNetwork
from fedscale.models.language.parameters import LoRAParameters, full_model_entries
from fedscale.models.language.prompted import sample_prompts
from fedscale.models.learner import Learner
from fedscale.models.lora import LoRA
from fedscale.models.memory import pass_size, retry_with_smaller_passes
from fedscale.models.own_losses import OwnLosses
from fedscale.models.passes import UNLIMITED_AHEAD, parallel_map, to_device
from fedscale.models.problem import Problem
from fedscale.tasks.base import NO_LABEL

PASS_VALUES = {"cpu": 5 * 2**20, "cuda": 2**26}
"""The limit on tokens × width × layers in one forward pass. Each unit of this product needs about
70 bytes of activations."""
MAX_LOGITS = {"cpu": 2**24, "cuda": 2**26}
"""Maximum number of logits per chunk. A training step needs 4 to 16 bytes for each."""
MIN_CHUNK_TOKENS = 64
"""The fewest tokens per chunk, which keeps the LM head efficient for very large vocabularies."""
MAX_PADDING = 1 / 8
"""The fraction of a full forward pass that may be padding. An extra pass costs about as much."""


class ForwardPass(NamedTuple):
    """A group of token sequences that the model processes in one forward pass.

    `rows` holds the sequences' indices in the batch and `length` their padded length. The sequences
    are divided equally, in order, among the entries of `clients`, in which a client may repeat.
    With six rows and the clients [2, 2, 5], the first four belong to client 2 and the last two to
    client 5.
    """

    rows: np.ndarray
    clients: np.ndarray
    length: int


class LanguageLearner(Learner):
    """Computes per-client gradients and metrics for causal LMs and LoRA-tuned text encoders.

    The frozen weights are loaded on first use, so planning a run does not need them.
    """

    _backbone: Any
    """The `Language` component, whose module imports this one. Its setting `train` says what the
    clients train: "lora", "prompts" or "all"."""
    device: torch.device
    width: int
    """The number of features that `outputs` returns per sequence."""
    sharing = 1
    """How many clients share a forward pass in the base class's `evaluate`, which is used for
    encoders and custom tasks."""
    min_clients = 4
    """The engine trains at least this many clients together, if they fit in memory.

    Their sequences already fill several forward passes, so a larger group would only need more
    memory for optimizer state.
    """

    def __init__(self, run: RunSettings, problem: Problem, precision: str, device: str) -> None:
        self._backbone = run.backbone
        self.task = run.task
        self.device = torch.device(device)
        # The description of the pretrained model says where its files are on this machine.
        self._model_spec = library.localize(self._backbone.model, problem.model_files)
        self.weights = problem.weights  # Pretrained weights by name; empty if the files hold them
        self.precision = precision
        # In the generation task, these are the test prompts with their reference answers.
        self.questions = getattr(problem.dataset.test, "questions", ())
        # An encoder gets a linear head with this many outputs. A causal model keeps its LM head.
        self.classes = 0 if self._model_spec.causal else run.task.outputs(problem.dataset)

        skeleton = library.build_skeleton(self._backbone.model)  # the model without weights
        # In full fine-tuning, this maps each name in the payload to the path of its parameter in
        # `shared_model`. Otherwise it is empty.
        self._trained_paths = full_model_entries(skeleton) if self._backbone.train == "all" else {}
        self._trains_all_weights = bool(self._trained_paths)
        # `ahead` limits how many passes may run in parallel threads; 0 runs them serially. Full
        # fine-tuning swaps the shared model's weights, so its passes cannot overlap.
        self.ahead = 0 if self._trains_all_weights else UNLIMITED_AHEAD
        self.lora = None
        if self._backbone.train == "lora":
            self.lora = LoRAParameters(
                skeleton,
                run.lora or LoRA(),
                self._backbone.rank,
                self.classes,
                run.seed,
                self.device,
            )

        self._inherited_names: frozenset[str] = frozenset()
        if self.lora and problem._inherited and problem._inherited.tensors:
            self._freeze_inherited(problem._inherited, skeleton)

        config = skeleton.config.get_text_config()
        self.width = config.hidden_size
        if self._model_spec.causal:
            self.width = _features_per_sequence(skeleton, problem)
        self._set_memory_limits(config, device)

    def _freeze_inherited(self, inherited: InheritedWeights, skeleton: Any) -> None:
        """Put a fully fine-tuned model in place of the pretrained one."""
        tensors = dict(inherited.tensors)
        head = inherited.head if self._model_spec.causal else {}
        for name, value in head.items():
            tensors[full_model_entries(skeleton)[name]] = value
        self.weights = {path.removeprefix("model."): value for path, value in tensors.items()}
        self._inherited_names = entry_names(tensors).union(head)

    @property
    def _frozen_entries(self) -> frozenset[str]:
        return self._inherited_names

    def fixed(self) -> dict[str, Tensor]:
        """Return the frozen weights if they come from a warm start, and not from pretraining."""
        if not self._inherited_names:
            return {}
        return {f"model.{name}": torch.tensor(value) for name, value in self.weights.items()}

    def _set_memory_limits(self, config: Any, device: str) -> None:
        """Limit the tokens per forward pass, and the tokens whose logits are computed at a time."""
        hardware = "cpu" if device == "cpu" else "cuda"
        self.pass_tokens = PASS_VALUES[hardware] // (config.hidden_size * config.num_hidden_layers)
        self.chunk_tokens = max(MIN_CHUNK_TOKENS, MAX_LOGITS[hardware] // config.vocab_size)
        # A task with a custom loss or score needs all logits of a pass at once. The logits then
        # cannot be chunked, so a whole pass must be as small as a chunk.
        is_custom_task = any(has_custom_hook(self.task, hook) for hook in ("losses", "scores"))
        self.chunks_logits = self._model_spec.causal and not is_custom_task
        if self._model_spec.causal and is_custom_task:
            self.pass_tokens = min(self.pass_tokens, self.chunk_tokens)

    @cached_property
    def shared_model(self) -> LanguageNetwork:
        """The worker's copy of the pretrained model."""
        model = self._load_model()
        if not self._trains_all_weights:
            frozen_linear.accelerate(model)
        if self._backbone.gradient_checkpointing:
            layers.enable_checkpointing(model)
        # `lora.prefixes` is keyed by the paths of the layers that get LoRA adapters.
        return LanguageNetwork(
            model, self._model_spec.causal, self.lora.prefixes if self.lora else {}
        )

    def _load_model(self) -> Any:
        precision = "float32" if self._trains_all_weights else self.precision
        return self._backbone.load_model(self._model_spec, self.weights, precision).to(self.device)

    @property
    def random(self) -> bool:  # type: ignore[override]
        """Whether training draws random numbers, which it does only for dropout."""
        if self._backbone.train == "prompts":  # Prompt tuning runs the model in eval mode.
            return False
        return self.shared_model.has_dropout or bool(self.lora and self.lora.options.dropout)

    def inputs(self, tokens: np.ndarray) -> Tensor:
        """Convert an array of token IDs to a tensor on the model's device."""
        _ = self.shared_model  # Load it now, so that this does not count as training time.
        return torch.tensor(tokens, dtype=torch.int64, device=self.device)

    def initial(
        self,
        clients: Sequence[int],
        *,
        count: int = 0,
        init: Literal["shared", "per_client"] = "shared",
        seed: int = 0,
        **_: Any,
    ) -> Payload:
        """Return the clients' initial LoRA adapters, full model weights or soft prompts.

        `count`, `init` and `seed` are used only to initialize soft prompts.
        """
        # LoRA matrices and full weights start equal for all clients, so one row is repeated.
        if self.lora:
            params: Mapping[str, Tensor] = self.lora.initial
        elif self._trains_all_weights:
            params = {
                name: self.shared_model.get_parameter(path)[None]
                for name, path in self._trained_paths.items()
            }
        else:
            prompts = sample_prompts(self.shared_model.model, clients, count, init, seed)
            return Payload({"prompts": prompts})
        return Payload({name: torch.cat([value] * len(clients)) for name, value in params.items()})

    def gradients(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        counts: Sequence[int],
        *,
        pad: int | None = None,
        chunk: int | None = None,
    ) -> tuple[Payload, Tensor]:
        """Return each client's gradients and loss; a causal model's loss is a mean over tokens."""
        # `inputs` and `labels` concatenate the clients' mini-batches, whose sizes are `counts`.
        # `chunk` is an optional limit on the sequences per forward pass, and is unrelated to the
        # chunks of logits. `pad` belongs to the interface `Learner`, and has no effect here.
        uses_dropout = self.random
        self.shared_model.train(uses_dropout)  # Without dropout, the model stays in eval mode.
        owners = np.repeat(np.arange(len(counts)), counts)  # the client of each sequence
        # A client's loss is a weighted sum of its sequences' mean losses. For example, sequences
        # with 30 and 10 target tokens have the weights ¾ and ¼.
        targets_by_client = self._sample_weights(labels).split([*counts])
        loss_weights = torch.cat(
            [targets / targets.sum().clamp(min=1) for targets in targets_by_client]
        )
        grads = zero_gradients(payload)
        losses = torch.zeros(len(inputs), device=self.device)

        def run(planned: ForwardPass) -> tuple[ForwardPass, Payload, Tensor]:
            """Backpropagate one pass; return it, its leaf tensors and its sequences' losses."""
            params = self._params_of(payload, planned.clients)
            rows = to_device(planned.rows, self.device)
            # Each pass has its own leaf tensors, so that passes can run in parallel threads.
            leaves = Payload({name: params[name].detach().requires_grad_() for name in grads})
            # The seed matters only with dropout, in which case the pass has a single client.
            client = planned.clients[0]
            position_in_batch = planned.rows[0] - sum(counts[:client])
            self._seed_dropout(payload, client, offset=position_in_batch)
            tokens = inputs[rows, : planned.length]
            # `_backpropagate` fills each leaf's `grad`.
            backpropagate = partial(
                self._backpropagate, params | leaves, tokens, labels[rows], loss_weights[rows]
            )
            pass_losses = self._call_with_weights(leaves, backpropagate)
            return planned, leaves, pass_losses

        # Dropout draws from PyTorch's global generator. For reproducible masks, each pass then has
        # only one client, and the passes run serially.
        plan = self._plan(payload, inputs, owners, chunk, one_client_per_pass=uses_dropout)
        ahead = 0 if uses_dropout else self.ahead
        with preserve_rng_state(self.device, uses_dropout):
            # `parallel_map` calls `run` on a thread pool, and yields the results in order.
            for planned, leaves, loss in parallel_map(run, plan, self.device, ahead):
                index = to_device(planned.clients, self.device)
                losses[to_device(planned.rows, self.device)] = loss
                # A leaf has one row per entry of `planned.clients`, and `index_add_` adds each row
                # to its client's gradient. Popping a leaf lets its memory be freed early.
                for name in grads:
                    if (grad := leaves.pop(name).grad) is not None:
                        grads[name].index_add_(0, index, grad)
        # The entry `DRAWS` holds each client's dropout seed. The next step must get new masks.
        if DRAWS in payload:
            payload[DRAWS] += 1
        weighted_losses = (losses * loss_weights).split([*counts])
        return grads, torch.stack([client_losses.sum() for client_losses in weighted_losses])

    @torch.no_grad()
    def evaluate(
        self,
        payload: Payload,
        inputs: Tensor,
        labels: Tensor,
        *,
        chunk: int | None = None,
        keep: Tensor | None = None,
        _own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Evaluate every client's model on one shared batch of token sequences.

        Return each sample's score, such as token accuracy, with shape (clients, batch), and each
        client's mean loss. `payload` holds the clients' stacked parameters.
        """
        self.shared_model.eval()
        # The base class scores the complete logits. It also writes them to the optional output
        # tensor `keep`, which is not filled if the logits are computed in chunks.
        if not self.chunks_logits:
            return super().evaluate(
                payload, inputs, labels, chunk=chunk, keep=keep, _own_losses=_own_losses
            )
        num_clients = count_clients(payload)
        labels = labels.to(self.device)
        results = torch.zeros(2, num_clients, len(labels))  # losses and accuracies

        def run(planned: ForwardPass) -> tuple[ForwardPass, Tensor]:
            params = self._params_of(payload, planned.clients)
            rows = to_device(planned.rows, self.device)
            score = partial(self._score, params, inputs[rows, : planned.length], labels[rows])
            return planned, torch.stack(self._call_with_weights(params, score))

        def run_all() -> None:
            # All clients get the same batch. The passes are therefore planned as if client 0 owned
            # all sequences, and then repeated for each client.
            owners = np.zeros(len(inputs), int)
            plan = list(self._plan(payload, inputs, owners, chunk))
            passes = (
                planned._replace(clients=np.array([client]))
                for client in range(num_clients)
                for planned in plan
            )
            for planned, pass_results in parallel_map(run, passes, self.device, self.ahead):
                results[:, int(planned.clients[0]), planned.rows] = pass_results.cpu()

        retry_with_smaller_passes(run_all, self.device)  # It retries if a GPU runs out of memory.
        losses, accuracies = results
        if _own_losses:
            _own_losses.select(losses.numpy())
        target_counts = self._sample_weights(labels).cpu()
        return accuracies, (losses * target_counts).sum(1) / target_counts.sum()

    def outputs(self, payload: Payload, inputs: Tensor, training: bool = False) -> Outputs:
        """Run each client's model on its own batch; return the logits and final hidden features.

        `inputs` holds token IDs with shape (clients, batch, sequence length).
        """
        uses_dropout = training and self.random
        if self.shared_model.training != uses_dropout:
            self.shared_model.train(uses_dropout)

        def run(client: int) -> Outputs:
            params = self._params_of(payload, np.array([client]))
            self._seed_dropout(payload, client)
            outputs: Outputs = self._call_with_weights(
                params, lambda: self._outputs(params, inputs[client])
            )
            return outputs

        with preserve_rng_state(self.device, uses_dropout):
            client_outputs = [run(client) for client in range(len(inputs))]
        return stack_outputs(client_outputs)

    @torch.no_grad()
    def logits(self, payload: Payload, inputs: Tensor) -> Tensor:
        """Run every client's model on one shared batch of token IDs and return the logits.

        `payload` holds the clients' stacked parameters. The result is (clients, batch, outputs).
        A causal model's outputs are the logits of all input tokens, flattened to one axis.
        """
        num_clients = count_clients(payload)
        return self.outputs(payload, inputs.expand(num_clients, *inputs.shape)).logits

    def scored_at_once(self, payload: Payload, inputs: Tensor) -> int:
        """Return the evaluation batch size for this device."""
        # Every sequence may have the full length, so the limit on tokens is divided by that.
        # `pass_size` adapts a limit to the memory of this GPU, and leaves it unchanged on a CPU.
        return max(1, pass_size(self.pass_tokens, self.device) // inputs.shape[1])

    def answer(self, payload: Payload, client: int, max_new_tokens: int) -> list[str]:
        """Generate answers to the test prompts with one client's model, using greedy decoding."""
        params = self._params_of(payload, np.array([client]))
        model = self.shared_model.eval().model
        prompts = _active_prompts(params)
        chat = ChatFormat.choose(library.load_tokenizer(self._model_spec), self._backbone.template)
        generate = partial(
            inference.generate_answers,
            self._model_spec,
            model,
            None if prompts is None else prompts[0],
            chat,
            [question.ids for question in self.questions],
            max_new_tokens=max_new_tokens,
        )
        # Within this context, the shared model applies the client's LoRA adapters.
        with layers.PassState(self._adapters(params)).activate():
            return [*self._call_with_weights(params, generate)]

    def fix(self, fixed: Mapping[str, Tensor], payload: Payload) -> None:
        """Restore the fixed (frozen) weights when a saved model is loaded for inference.

        `fixed` holds these weights, if they were saved, as after a warm start. `payload` holds one
        client's trained parameters. LoRA matrices among them are checked against the architecture,
        and fully fine-tuned weights replace the pretrained ones.
        """
        if self.lora:
            self.lora.complete_saved(payload)
            expected = self.lora.initial
            saved = {name: value for name, value in payload.items() if name in expected}
            check_shapes_match(expected, saved)
            # `self.weights` is used when the model is loaded. Its names are those of the
            # `transformers` model, without the prefix "model." that the wrapping module adds.
            weights = {name.removeprefix("model."): value.numpy() for name, value in fixed.items()}
            self.weights = weights or self.weights
        elif self._trains_all_weights:
            self.weights = {
                path.removeprefix("model."): payload[name][0].cpu().numpy()
                for name, path in self._trained_paths.items()
            }

    @torch.no_grad()
    def one(self, payload: Payload) -> torch.nn.Module | None:
        """Return one client's model as a standalone `nn.Module`, or None for prompt tuning.

        `payload` holds only that client. Its LoRA adapters are merged into the weights.
        """
        if self._backbone.train == "prompts":
            return None
        # Merging in bfloat16 would round small updates away.
        model = self._backbone.load_model(self._model_spec, self.weights, "float32")
        module = (
            full.CausalLM(model) if self._model_spec.causal else full.Encoder(model, self.classes)
        )
        module.to(self.device).requires_grad_(requires_grad=False)
        if self.lora:
            self.lora.merge_into(model, payload)
        # Copy the tensors that were trained directly: an encoder's head, whose payload names are
        # also its parameter paths, and all weights in full fine-tuning.
        head_paths = {name: name for name in payload if name.startswith("head.")}
        for name, path in (head_paths | self._trained_paths).items():
            module.get_parameter(path).copy_(payload[name][0])
        return module.eval()

    def _module_factory(self, entries: Mapping[str, Tensor]) -> LanguageModules:
        """Return the factory with which `Learner.modules` builds a client's `nn.Module`."""
        return LanguageModules(self, entries)

    # The stages of `gradients` and `evaluate`, in the order of the module's docstring.

    def _plan(
        self,
        payload: Payload,
        inputs: Tensor,
        owners: np.ndarray,
        max_sequences: int | None,
        one_client_per_pass: bool = False,
    ) -> Iterator[ForwardPass]:
        """Yield forward passes that group sequences of similar length, to reduce padding.

        `owners` gives each sequence's client. If `max_sequences` is None, the limit on tokens
        decides the size of a pass.
        """
        # Clients also need separate passes if each has its own full weights, or if an adapted layer
        # does not get its inputs in the order of the samples (`mixes_samples`).
        one_client_per_pass |= self._trains_all_weights or self.shared_model.mixes_samples
        # The same holds if the payload has entries for their own buffers or numbers of prompts.
        one_client_per_pass |= any(name.startswith((BUFFERS, PROMPT_COUNTS)) for name in payload)
        lengths = (inputs >= 0).sum(1).cpu().numpy()  # Padding tokens have negative IDs.
        prompt_count = payload["prompts"].shape[1] if "prompts" in payload else 0
        # `pending` has the sequences that are not yet in a pass, longest first. With one client per
        # pass, it is sorted by client first, because `lexsort` sorts by its last key first.
        pending = np.lexsort((-lengths, owners) if one_client_per_pass else (-lengths,))
        token_limit = pass_size(self.pass_tokens, self.device)
        while len(pending):
            # A pass takes sequences from the start of `pending`, and pads them to the first one's
            # length. It ends at the size limit, at the next client if it may have only one, or when
            # there would be too much padding. Each of these cuts keeps a prefix of `pending`.
            length = int(lengths[pending[0]])
            max_rows = max_sequences or max(1, token_limit // (length + prompt_count))
            rows = pending[:max_rows]
            if one_client_per_pass:
                rows = rows[owners[rows] == owners[rows[0]]]
            total_padding = np.cumsum(length - lengths[rows])
            rows = rows[total_padding <= MAX_PADDING * token_limit]

            # Batched LoRA cuts a pass into equally large groups of rows, and applies one client's
            # adapters to each group. A client with more rows gets several groups. For example, if
            # the sorted rows have the owners [2, 2, 2, 2, 5, 5], the largest possible group size is
            # gcd(4, 2) = 2, and the three groups belong to the clients [2, 2, 5].
            rows = rows[np.argsort(owners[rows], kind="stable")]
            _, rows_per_client = np.unique(owners[rows], return_counts=True)
            group_size = np.gcd.reduce(rows_per_client)
            first_row_of_each_group = rows[::group_size]
            yield ForwardPass(rows, owners[first_row_of_each_group], length)
            pending = pending[len(rows) :]

    def _params_of(self, payload: Payload, clients: np.ndarray) -> Payload:
        """Return the given clients' parameters from `payload`, which stacks those of all clients.

        For consecutive clients, the tensors are views instead of copies.
        """
        payload = Payload(payload)
        if (np.diff(clients) == 1).all():  # This is also true for a single client.
            return payload.at(slice(int(clients[0]), int(clients[-1]) + 1))
        # `clients` has several entries. `_plan` allows that only if the payload has no buffers or
        # prompt counts, so the trainable tensors are all that the model needs.
        index = to_device(clients, self.device)
        return Payload(
            {name: value.index_select(0, index) for name, value in payload.trained.items()}
        )

    def _seed_dropout(self, payload: Payload, client: int, offset: int = 0) -> None:
        """Seed PyTorch's random generator so that a client's dropout masks are reproducible.

        `offset` is the position of a pass's first sequence in the client's mini-batch. It gives
        each pass over that mini-batch different masks.
        """
        if self.shared_model.training:
            # The payload entry `DRAWS` holds each client's dropout seed.
            client_seed = int(payload[DRAWS][client]) if DRAWS in payload else 0
            seed_sequence = np.random.SeedSequence([client_seed, offset])
            torch.manual_seed(int(seed_sequence.generate_state(1)[0]))

    def _call_with_weights(self, params: Payload, work: Callable[[], Any]) -> Any:
        """Call the function `work`, which runs the shared model, and return its result.

        In full fine-tuning, one client's weights (`params`) replace the model's during the call.
        """
        if not self._trains_all_weights:
            return work()
        weights = {path: params[name].squeeze(0) for name, path in self._trained_paths.items()}
        with torch.autocast(self.device.type, torch.bfloat16, self.precision == "bfloat16"):
            # `functional_call` substitutes weights only while a module's `forward` runs. The shared
            # model is therefore a wrapper whose `forward(work)` simply returns `work()`.
            return functional_call(self.shared_model, weights, (work,))

    def _backpropagate(
        self, params: Payload, tokens: Tensor, labels: Tensor, loss_weights: Tensor
    ) -> Tensor:
        """Run the forward and backward pass with `params`, and return each sequence's mean loss.

        The gradients are those of the sum of these losses, weighted by `loss_weights`.
        """
        if self._model_spec.causal:
            labels = labels[:, : tokens.shape[1] - 1]  # One label per input token of this pass
        if not self.chunks_logits:  # For an encoder or a custom task, the task computes the losses.
            losses = self.task.losses(self._outputs(params, tokens).logits, labels)
            losses.backward(loss_weights)
            return losses.detach()

        # As in `_score`, `hidden` has one row per token with a label, and is processed in chunks.
        sequences, positions = (labels != NO_LABEL).nonzero().unbind(1)
        token_counts = self._sample_weights(labels).clamp(min=1)
        hidden = self._hidden_states(params, tokens)[sequences, positions]
        # Each chunk is backpropagated only through the LM head, into `head_input.grad`. After the
        # loop, a single backward pass carries that gradient through the transformer.
        head_input = hidden.detach().requires_grad_()
        token_losses = torch.zeros(labels.shape, device=self.device)
        chunk_size = pass_size(self.chunk_tokens, self.device)
        for chunk in batch_slices(len(hidden), chunk_size):
            token_index = sequences[chunk], positions[chunk]
            logits = self.shared_model.token_logits(head_input[chunk], self._adapters(params))
            # `backpropagate_cross_entropy` overwrites the logits. If the model rescales them, for
            # example with tanh, autograd may still need their values, so they are copied.
            if self.shared_model.rescales_logits:
                logits = logits.clone()
            # A sequence's weight is divided equally among its tokens.
            token_weights = (loss_weights / token_counts)[sequences[chunk]]
            token_losses[token_index] = backpropagate_cross_entropy(
                logits, labels[token_index], token_weights
            )
            del logits  # free this chunk before the next one is allocated
        if head_input.grad is not None and hidden.requires_grad:
            hidden.backward(head_input.grad)
        return token_losses.sum(1) / token_counts

    def _score(self, params: Payload, tokens: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Evaluate a causal model with `params`; return each sequence's mean loss and accuracy.

        The logits are computed for one chunk of tokens at a time, and only for tokens with a label.
        """
        labels = labels[:, : tokens.shape[1] - 1]  # One label per input token of this pass
        # Row i of `hidden` belongs to the token at `positions[i]` in the sequence `sequences[i]`.
        sequences, positions = (labels != NO_LABEL).nonzero().unbind(1)
        token_counts = self._sample_weights(labels).clamp(min=1)
        hidden = self._hidden_states(params, tokens)[sequences, positions]
        losses, correct = torch.zeros(2, *labels.shape, device=self.device)  # One value per token
        chunk_size = pass_size(self.chunk_tokens, self.device)
        for chunk in batch_slices(len(hidden), chunk_size):
            token_index = sequences[chunk], positions[chunk]
            logits = self.shared_model.token_logits(hidden[chunk], self._adapters(params))
            losses[token_index] = F.cross_entropy(logits, labels[token_index], reduction="none")
            correct[token_index] = (logits.argmax(1) == labels[token_index]).float()
            del logits  # free this chunk before the next one is allocated
        return losses.sum(1) / token_counts, correct.sum(1) / token_counts

    def _outputs(self, params: Payload, tokens: Tensor) -> Outputs:
        """Return the logits and the final hidden states, each flattened to one row per sequence."""
        hidden = self._hidden_states(params, tokens)
        if self._model_spec.causal:
            logits = self.shared_model.token_logits(hidden.flatten(0, 1), self._adapters(params))
            logits = logits.view(len(tokens), -1)  # (batch, (length − 1) · vocabulary)
        else:  # Each client applies its own linear head to its equal share of the sequences.
            weight = params["head.weight"]  # (clients, classes, width)
            bias = params["head.bias"][:, None]  # (clients, 1, classes)
            hidden_by_client = hidden.unflatten(0, (len(weight), -1))  # (clients, share, width)
            logits = (hidden_by_client @ weight.mT + bias).flatten(0, 1)  # (batch, classes)
        return Outputs(logits, hidden.flatten(1).float())

    def _hidden_states(self, params: Payload, tokens: Tensor) -> Tensor:
        """Return the head's input: (batch, length − 1, width), or (batch, width) for an encoder."""
        if self._model_spec.causal:
            tokens = tokens[:, :-1]  # the last token is only a target
        prompts = _active_prompts(params)
        return self.shared_model.hidden_states(tokens, self._adapters(params), prompts)

    def _adapters(self, params: Payload) -> dict[str, Any]:
        """Return the LoRA adapters in `params` by the path of their layer; empty without LoRA."""
        return self.lora.adapters(params, self.shared_model.training) if self.lora else {}

    def _sample_weights(self, labels: Tensor) -> Tensor:
        """Return each sequence's number of target tokens, or ones for classification."""
        target_counts = self.task.targets_per_sample(labels)
        if target_counts is None:
            return torch.ones(len(labels), device=labels.device)
        return target_counts.float()


def _features_per_sequence(causal_model: Any, problem: Problem) -> int:
    """Return the size of the concatenated hidden states of all input tokens of a sequence."""
    # Every dataset calls its sample arrays `images`, even if they hold token IDs.
    sequence_length: int = problem.dataset.train.images[0].shape[1]
    input_tokens = sequence_length - 1  # The last token is only a target.
    features_per_token: int = causal_model.get_output_embeddings().weight.shape[1]
    return input_tokens * features_per_token


def _active_prompts(params: Payload) -> Tensor | None:
    """Return the soft prompts among a client's parameters, or None if there are no prompts.

    Padding, which is added when clients have different numbers of prompts, is removed.
    """
    prompts = params.get("prompts")
    if prompts is None or not prompts.shape[1]:
        return None
    if PROMPT_COUNTS in params:  # This entry holds each client's number of prompts without padding.
        return prompts[:, : int(params[PROMPT_COUNTS][0])]
    return prompts

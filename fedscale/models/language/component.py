"""The backbone component for Hugging Face language models.

A backbone describes the model: its fields are the settings `backbone.*`. The engine asks it to
check the run's configuration, tokenize the dataset (`read`), load the weights, and create the
learner, which trains many clients at once.

Two things decide between the cases below. The model is either causal or an encoder, and the
inherited setting `train` says what clients train: soft "prompts", "lora", the "head" or "all".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field
from rich import filesize

from fedscale.core import machine
from fedscale.core.part import RunSettings
from fedscale.data.custom.table import name_key
from fedscale.data.custom.text.conversations import CHAT_COLUMNS, example_columns
from fedscale.models.errors import WeightsUnavailableError
from fedscale.models.language import library
from fedscale.models.language.chat import ChatFormat, instruction_dataset, read_conversation
from fedscale.models.lora import LoRA
from fedscale.models.pretrained.named import HuggingFaceBackbone
from fedscale.models.pretrained.specs import LanguageModelSpec, Weights
from fedscale.models.problem import ModelFiles, Problem
from fedscale.tasks.causal_lm import Tokens

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset
    from fedscale.models.learner import Learner


class Language(HuggingFaceBackbone):
    """A pretrained encoder for text classification, or a causal model for next-token prediction."""

    images_only: ClassVar[bool] = False
    texts: ClassVar[bool] = True

    length: Annotated[int, Field(ge=2, le=1_000_000)] = 128
    """Sequence length in tokens. Longer examples are truncated; causal models split plain text."""
    template: Literal["auto", "chat", "plain", "none"] = "auto"
    """How instruction data is rendered: with the model's `chat` template, with `plain` headings, or
    concatenated (`none`). `auto` uses the chat template if the model has one."""
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass of LoRA or prompt tuning, to save memory."""

    # Prompt tuning asks every backbone for a patch size, which only vision models have.
    patch: ClassVar[int] = 1

    @property
    def model(self) -> LanguageModelSpec:
        """The model's configuration and the location of its weights."""
        # Each model has a generated subclass, whose `source` is a tuple with only this description.
        source: LanguageModelSpec = self.source[0]
        return source

    @property
    def predicts_tokens(self) -> bool:
        """Whether this is a causal language model."""
        return self.model.causal

    @property
    def correction(self) -> str:
        """A tag hashed into the run ID so that results from before a bug fix are not reused.

        It names the fix that affects this model and training mode, or is "" if none does.
        """
        if self.model.causal:
            return "per-token metrics, BOS, whole examples"
        # `settings` is the model's configuration, in which "rope_" marks rotary embeddings.
        if self.train == "prompts" and any("rope_" in key for key in self.model.settings):
            return "rotary frequencies in float32"
        return "adapters as in PEFT" if self.train == "lora" else ""

    @property
    def _has_plain_path(self) -> bool:
        """Whether each client can train an ordinary module, as `fast_paths=false` requires."""
        return not self.shares_weights

    @property
    def shares_weights(self) -> bool:
        """Whether all clients on a worker use one loaded copy of the pretrained model.

        This is False only for encoders with full or head-only fine-tuning.
        """
        return self.model.causal or self.train in ("lora", "prompts")

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Add `template`, which applies only to causal models trained on instruction data."""
        ignored = super().ignored_settings(run)
        metadata = run.data.dataset_metadata
        # `example_columns` returns the table columns that hold instruction data or text pairs, and
        # [] for plain text. Without metadata, the dataset is unknown and may be instruction data.
        if self.model.causal and (not metadata or example_columns(metadata.preprocessing)):
            return ignored
        return ignored | {"template": "it applies to causal models on instruction data"}

    def check(self, run: RunSettings) -> None:
        """Reject a task, sequence length, dataset or prompt type that the model cannot use."""
        super().check(run)
        metadata = run.data.dataset_metadata
        is_next_token_task = isinstance(run.task, Tokens)
        if self.model.causal != is_next_token_task:
            model_type = "a causal language model" if self.model.causal else "a text encoder"
            suitable_task = "causal_lm" if self.model.causal else "classification"
            raise ValueError(
                f"{run.task.as_setting}: {self.display_name} is {model_type}; "
                f"use task.name={suitable_task}"
            )
        self._check_length(run)
        if metadata and not metadata.labelled and not self.model.causal:
            raise ValueError(
                f"data.name={run.data.name}: the texts have no labels; set data.label=NAME, "
                "or use a causal model with task.name=causal_lm"
            )
        self._check_prompts(run)
        if self.model.causal and self.train == "head":
            raise ValueError(
                "backbone.train=head: a causal language model has no separate classifier to "
                "train; set backbone.train to prompts, lora or all"
            )
        if self.gradient_checkpointing and self.train not in ("lora", "prompts"):
            raise ValueError(
                "backbone.gradient_checkpointing=True: checkpointing is not available with "
                f"backbone.train={self.train}; turn it off, or set backbone.train to lora or "
                "prompts"
            )

    def _check_length(self, run: RunSettings) -> None:
        """Raise a ValueError if the text, prompts and generated tokens exceed the context."""
        num_prompts = run.prompts.held if run.prompts else 0  # Each soft prompt takes one token.
        new_tokens = getattr(run.task, "max_new_tokens", 0)
        context_length = self.model.longest
        max_length = context_length - (num_prompts + new_tokens)
        is_unlimited = context_length <= 0
        if is_unlimited or self.length <= max_length:
            return

        other_tokens_text = ""
        setting_names = ["backbone.length"]
        if num_prompts:
            other_tokens_text += f", including {num_prompts} prompts"
            setting_names.append("prompts.count")
        if new_tokens:
            other_tokens_text += f", with task.max_new_tokens={new_tokens}"
            setting_names.append("task.max_new_tokens")
        if max_length >= 2:  # 2 is the smallest valid `backbone.length`.
            remedy = f"use a length from 2 to {max_length}"
        else:
            remedy = f"lower {' + '.join(setting_names)} to a total of at most {context_length}"
        raise ValueError(
            f"backbone.length={self.length}: {self.display_name} accepts at most "
            f"{context_length:,} tokens{other_tokens_text}; {remedy}"
        )

    def _check_prompts(self, run: RunSettings) -> None:
        """Reject the prompt settings that do not apply to this model."""
        # `run.prompts` is None without prompt tuning, and its `key` is the setting `prompts.name`.
        if run.prompts and run.prompts.key != "all":
            raise ValueError(
                f"{run.prompts.as_setting}: this prompt type needs a vision model; with a language "
                "model, use prompts.name=all, which is standard prompt tuning"
            )
        if run.prompts and run.prompts.start != "noise":
            raise ValueError(
                f"prompts.start={run.prompts.start}: this initialization needs a vision model; "
                "use prompts.start=noise, which samples token embeddings"
            )
        if self.model.causal and run.prompts and run.prompts.head_init != "zeros":
            raise ValueError(
                f"prompts.head_init={run.prompts.head_init}: a causal language model has no "
                "separate classifier head to initialize; use prompts.head_init=zeros"
            )

    def check_data(self, run: RunSettings, problem: Problem) -> None:
        """Check that the model has the LoRA target modules and supports gradient checkpointing.

        Each check applies only if the run uses that feature. No weights are loaded.
        """
        from fedscale.models.language import layers

        # The skeleton is the model on the meta device: it has all layers, but no weights.
        skeleton = library.build_skeleton(self.model)
        if self.train == "lora":
            layers.check_lora(skeleton, run.lora or LoRA(), self.rank)
        if self.gradient_checkpointing and not layers.transformer_blocks(skeleton):
            raise ValueError(
                f"backbone.gradient_checkpointing=True: {self.display_name} does not support "
                "gradient checkpointing; remove the setting"
            )

    def reading_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the cache key under which runs share a tokenized dataset and loaded weights.

        The key includes settings such as the sequence length and the chat template.
        """
        # If the dataset itself says which client has each text, such as its author, `read`
        # concatenates (packs) each client's texts.
        packed = self.model.causal and run.data._keeps_natural_clients
        # The task generates an answer for this many test examples.
        num_answers = getattr(run.task, "answers", 0)
        return self.length, self.template, packed, num_answers, self.shares_weights

    def read(self, run: RunSettings, data: Dataset) -> tuple[Dataset, str]:
        """Tokenize a text dataset; return the result and a summary message for the user."""
        from fedscale.data.custom import cached
        from fedscale.models.language import tokenization

        # A split keeps its inputs in `images`, even if they are texts.
        tokenization.check_sizes(data.train.images[0])
        tokenizer = library.load_tokenizer(self.model)
        causal = self.model.causal
        vocabulary = library.build_skeleton(self.model).config.get_text_config().vocab_size

        # Examples with named parts are text pairs for an encoder, and instruction data otherwise.
        if example_columns(data.preprocessing):
            if not causal:
                return tokenization.pair_dataset(data, tokenizer, self.length)
            chat = self._chat_format(data)
            num_answers = getattr(run.task, "answers", 0)
            return instruction_dataset(data, chat, vocabulary, self.length, num_answers)

        # The remaining case is plain text. With `marked`, the tokenizer adds an encoder's special
        # tokens, such as [CLS] and [SEP].
        tokens = tokenization.tokenize_dataset(
            data, tokenizer, marked=not causal, cache=cached.root() / "tokens"
        )
        if not causal:
            return tokenization.classification_dataset(data, tokens, tokenizer, self.length)
        return tokenization.next_token_dataset(
            data,
            tokens,
            end=tokenization.separator_id(tokenizer),
            vocabulary=vocabulary,
            length=self.length,
            pack=run.data._keeps_natural_clients,
            bos=tokenization.bos_ids(tokenizer),
        )

    def _chat_format(self, data: Dataset) -> ChatFormat:
        """Return the template that renders this instruction dataset as text."""
        columns = example_columns(data.preprocessing)
        # A single column, or a last one with a name that is known for chats, holds whole
        # conversations. Otherwise, the columns hold instructions and their responses.
        is_chat = len(columns) == 1 or name_key(columns[-1]) in CHAT_COLUMNS
        return ChatFormat.choose(library.load_tokenizer(self.model), self.template, is_chat)

    def render_example(self, data: Dataset) -> str:
        """Return the first training conversation, formatted as model input, for display.

        The tokens that contribute to the loss are enclosed in ⟦ and ⟧.
        """
        return self._chat_format(data).show(read_conversation(data.train, 0), self.length)

    def respond(self, network: Any, prompts: Any, messages: Sequence[Any], **how: Any) -> str:
        """Generate the assistant's reply to `messages`, using the chat template from training."""
        from fedscale.models.language import inference

        chat = ChatFormat.choose(library.load_tokenizer(self.model), self.template)
        ids = [chat.encode_prompt(messages)]
        # `network.model` is the `transformers` model, and `prompts` has the soft prompts, if any.
        return inference.generate_answers(self.model, network.model, prompts, chat, ids, **how)[0]

    def encoded(self, texts: Sequence[str]) -> np.ndarray:
        """Tokenize texts for inference, truncating them to `length` tokens."""
        from fedscale.models.language import inference

        return inference.encode_texts(self.model, texts, self.length)

    def written(self, network: Any, prompts: Any, text: str, **how: Any) -> str:
        """Return `text` and its continuation; `how` is passed to transformers' `generate`."""
        if not self.model.causal:  # The base class raises the error that it cannot generate text.
            return super().written(network, prompts, text)
        from fedscale.models.language import inference

        return inference.generate_text(self.model, network.model, prompts, text, **how)

    def learner_key(self, run: RunSettings) -> tuple[Any, ...]:
        """Return the key under which a worker caches the loaded model for later runs.

        It includes the sequence length and whether gradient checkpointing is on.
        """
        # `_training_class` is `Frozen` for prompt tuning, and otherwise `ModuleBackbone`.
        base_key = self._training_class.learner_key(self, run)
        return *base_key, self.length, self.gradient_checkpointing

    def loaded_weight_bytes(self, run: RunSettings) -> int:
        """Estimate the bytes of memory that one worker needs for the pretrained weights.

        A parameter takes 2 bytes if it is frozen in bfloat16, and otherwise 4. `precision=auto` is
        resolved for this machine.
        """
        import torch

        from fedscale.models.prompted.fast import has_native_bfloat16

        uses_bfloat16 = run.precision == "bfloat16"
        if run.precision == "auto":
            uses_bfloat16 = has_native_bfloat16() or torch.cuda.is_available()
        is_frozen = self.train in ("lora", "prompts")
        bytes_per_parameter = 2 if uses_bfloat16 and is_frozen else 4
        return int(library.build_skeleton(self.model).num_parameters()) * bytes_per_parameter

    def fetch_model_files(self, run: RunSettings) -> ModelFiles | None:
        """Check that the model fits in memory, then download and verify its files."""
        needed_bytes = self.loaded_weight_bytes(run)
        available_bytes = machine.total_memory()
        if needed_bytes > available_bytes:
            bfloat16_bytes = self.loaded_weight_bytes(
                run.model_copy(update={"precision": "bfloat16"})
            )
            precision_hint = ", or set precision=bfloat16" if bfloat16_bytes < needed_bytes else ""
            raise WeightsUnavailableError(
                f"{self.as_setting}: the weights need {filesize.decimal(needed_bytes)} of memory, "
                f"but this machine has {filesize.decimal(available_bytes)}; choose a smaller "
                f"model{precision_hint}"
            )
        # In this case, each worker loads the model from these files. In all others, the workers get
        # the weights from `arrays`.
        if self.shares_weights and self.weights == "pretrained":
            return library.fetch_files(self.model, self.sha256)
        return None

    def arrays(self) -> Weights:
        """Load the model's weights as NumPy arrays, to be sent to the workers.

        Return an empty dictionary if each worker loads the pretrained files itself.
        """
        if self.shares_weights and self.weights == "pretrained":
            return {}
        self.unchanged()  # Raises an error if the weights file has changed.
        return library.load_weights(self.model, self.weights, self.sha256)

    def load_model(self, source: LanguageModelSpec, weights: Weights, precision: str) -> Any:
        """Load the `transformers` model with all parameters frozen.

        Use the arrays in `weights` if there are any. Otherwise, load the pretrained files, or
        initialize randomly if `backbone.weights=random`.
        """
        if weights or self.weights == "random":
            return library.build(source, weights, precision)
        return library.load_pretrained(source, precision)

    def build(self, shape: tuple[int, ...], classes: int, weights: Weights) -> Any:
        """Build a trainable module that maps token IDs to logits."""
        from fedscale.models.language import full

        if self.shares_weights:
            model = self.load_model(self.model, weights, "float32")
        else:  # `weights` has all of the encoder's weights, or none for a random initialization.
            model = library.build(self.model, weights)
        model.requires_grad_()  # Both functions return a frozen model.
        return full.CausalLM(model) if self.model.causal else full.Encoder(model, classes)

    def learner(self, run: RunSettings, problem: Problem, precision: str, device: str) -> Learner:
        """Create the `Learner`, which trains and evaluates this model for many clients at once."""
        from fedscale.models.language import layers, prompted
        from fedscale.models.language.learner import LanguageLearner
        from fedscale.models.prompted.learner import PromptLearner
        from fedscale.models.prompted.promptless import Promptless

        if not self.shares_weights:  # The encoder is trained like any other `nn.Module`.
            return self._training_class.learner(self, run, problem, precision, device)
        if self.model.causal or self.train == "lora":
            return LanguageLearner(run, problem, precision, device)
        # The remaining case is prompt tuning of an encoder. `localize` returns the model's
        # description with the path of its files on this worker's machine.
        local_spec = library.localize(self.model, problem.model_files)
        model = self.load_model(local_spec, problem.weights, precision)
        if self.gradient_checkpointing:
            layers.enable_checkpointing(model)
        encoder: Any = prompted.PromptedLanguageModel(model, precision=precision, device=device)
        learner_class: Any
        num_prompts = run.prompts.held
        if num_prompts:
            learner_class = prompted.Classifier
        else:
            # Without prompts, only a classifier on the encoder's features is trained. `Promptless`
            # computes these features once and caches them.
            learner_class = PromptLearner
            encoder = Promptless(encoder)
        return learner_class(encoder, normalise=run.head.normalise, task=run.task)

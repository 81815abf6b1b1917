"""Formats conversations with a chat template and masks non-response tokens from the loss.

`ChatFormat` converts one conversation to token IDs. `instruction_dataset` applies it to all
conversations of a dataset, and selects the test questions for which answers are generated.
"""

from __future__ import annotations

import json
import logging
import os
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.text.conversations import Message
from fedscale.models.language import tokenization
from fedscale.models.language.template_date import with_fixed_date
from fedscale.models.language.tokenization import Question, SequenceSplit
from fedscale.tasks.causal_lm import TOKEN_FLAG

log = logging.getLogger(__name__)

HEADINGS = {"system": "", "user": "User:\n", "assistant": "Assistant:\n"}
"""What precedes each role's text with `backbone.template=plain`."""
_PROGRESS_SECONDS = 10
"""The time between progress messages during tokenization."""
_MAX_MESSAGES = 2000
"""The limit of a conversation's length. Locating its responses takes quadratic time."""


@dataclass(frozen=True)
class ChatFormat:
    """Converts conversations to token IDs for instruction tuning.

    `template` is "chat" for the tokenizer's chat template, "plain" for `User:` and `Assistant:`
    headings, or "none" to concatenate the messages.
    """

    tokenizer: Any
    template: str

    @staticmethod
    def choose(tokenizer: Any, template: str, is_chat: bool = False) -> ChatFormat:
        """Return the conversation format for a `template` setting.

        "auto" selects "chat" if the tokenizer has a chat template or the data are chats, and
        otherwise "plain".

        Raises:
            ValueError: a chat template is needed, but the tokenizer has none.
        """
        if template == "auto":
            template = "chat" if tokenizer.chat_template or is_chat else "plain"
        if template == "chat" and not tokenizer.chat_template:
            raise ValueError(
                "the model has no chat template; use an instruction-tuned model, or set "
                "backbone.template=plain"
            )
        if not tokenizer.is_fast:
            raise ValueError(
                "the tokenizer does not report character offsets, which are needed to train only "
                "on responses; choose a model with a fast tokenizer (tokenizer.json)"
            )
        return ChatFormat(tokenizer, template)

    def render(self, messages: Sequence[Message], prompt: bool = False) -> str:
        """Format a list of chat messages as the text that the model reads.

        With `prompt=True`, the text ends where the assistant's next response would begin.
        """
        if self.template == "chat":
            return self._apply_chat_template(messages, prompt)
        has_headings = self.template == "plain"
        # `bos_ids` is empty unless the tokenizer starts each sequence with a BOS token.
        text = str(self.tokenizer.bos_token) if tokenization.bos_ids(self.tokenizer) else ""
        # `separator_id` is the ID of the EOS token, or of a substitute if there is none.
        eos = self.tokenizer.decode([tokenization.separator_id(self.tokenizer)])
        for message in messages:
            if has_headings:
                text += HEADINGS[message["role"]]
            text += message["content"]
            if message["role"] == "assistant":
                text += eos
            elif has_headings:
                text += "\n\n"
        if has_headings and prompt:
            text += HEADINGS["assistant"]
        return text

    def _apply_chat_template(self, messages: Sequence[Message], prompt: bool) -> str:
        from jinja2 import TemplateError

        # A conversation must always give the same text. Jinja's `random` and `lipsum` use Python's
        # global generator, so it is seeded temporarily. The date that templates see is fixed too.
        state = random.getstate()
        random.seed(0)
        try:
            template = with_fixed_date(self.tokenizer.get_chat_template())
            text = self.tokenizer.apply_chat_template(
                messages, tokenize=False, add_generation_prompt=prompt, chat_template=template
            )
            return str(text)
        except TemplateError as error:
            raise ValueError(
                f"the chat template rejects a conversation ({' '.join(str(error).split())}); "
                "correct the data, or set backbone.template=plain"
            ) from None
        finally:
            random.setstate(state)

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        """Return the token IDs from which the model generates the next response."""
        text = self.render(messages, prompt=True)
        return list(self.tokenizer(text, add_special_tokens=False).input_ids)

    def encode(self, messages: Sequence[Message]) -> np.ndarray:
        """Tokenize a conversation and mark the tokens that the loss ignores.

        Only the assistant's responses contribute to the loss. All other token IDs are marked by
        adding the large constant `TOKEN_FLAG`.
        """
        if not messages:
            return np.zeros(0, np.int64)
        if len(messages) > _MAX_MESSAGES:
            raise ValueError(
                f"a conversation has {len(messages):,} messages, but the limit is "
                f"{_MAX_MESSAGES:,}; split it into several examples"
            )
        text = self.render(messages)
        encoding = self.tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)
        # Token i covers the characters from `starts[i]` up to `ends[i]` in `text`.
        starts, ends = np.array(encoding["offset_mapping"]).reshape(-1, 2).T
        has_loss = np.zeros(len(starts), bool)
        for turn, message in enumerate(messages):
            if turn > 0 and _is_response(message):  # An opening message answers no prompt.
                response_start, response_end = self._locate_response(text, messages[: turn + 1])
                overlaps_response = (ends > response_start) & (starts < response_end)
                has_loss |= overlaps_response
        has_loss[:1] = False  # No position predicts the first token.
        is_ignored = ~has_loss
        return np.array(encoding["input_ids"], np.int64) + TOKEN_FLAG * is_ignored

    def _locate_response(self, text: str, messages: Sequence[Message]) -> tuple[int, int]:
        """Return the start and end offsets in `text` of the assistant response `messages[-1]`.

        `text` is the formatted conversation. The range includes the end-of-turn marker.
        """
        up_to_response = self.render(messages[:-1], prompt=True)
        through_response = self.render(messages)
        prompt_end = _common_prefix_length(up_to_response, text)
        if text.startswith(through_response):
            return prompt_end, len(through_response)

        # Some templates render a turn differently when it is the last one. `through_response` is
        # then not a prefix of `text`, so the response is searched for after its prompt.
        content = messages[-1]["content"].strip()
        content_start = text.find(content, prompt_end)
        if content_start < 0:
            raise ValueError(
                "the chat template rewrites earlier responses in a conversation, so the tokens to "
                "train on cannot be identified; set backbone.template=plain"
            )
        content_end = content_start + len(content)
        # The end-of-turn marker is what follows the content in `through_response`. It is included
        # as far as `text` continues in the same way. `split` does not accept "" as a separator.
        end_of_turn = through_response.split(content or None)[-1]
        return content_start, content_end + _common_prefix_length(end_of_turn, text[content_end:])

    @property
    def stop_ids(self) -> list[int]:
        """The special tokens that end a response."""
        # The last special token of an example response is the template's end-of-turn marker.
        tokens = self.encode([{"role": role, "content": "a"} for role in ("user", "assistant")])
        # The prompt's tokens carry `TOKEN_FLAG`, so only the response's are found in `added`.
        added = self.tokenizer.added_tokens_decoder
        markers = [token for token in tokens.tolist() if token in added and added[token].special]
        return [tokenization.separator_id(self.tokenizer), *markers[-1:]]

    def show(self, messages: Sequence[Message], length: int) -> str:
        """Format a conversation for display, with ⟦ and ⟧ around the tokens that are trained on.

        Only the first `length` tokens are shown.
        """
        tokens = self.encode(messages)
        text = ""
        for masked, ids in groupby(tokens[:length].tolist(), lambda token: token >= TOKEN_FLAG):
            part = self.tokenizer.decode([token % TOKEN_FLAG for token in ids])
            text += part if masked else f"⟦{part}⟧"
        if len(tokens) > length:
            text += f" … ({len(tokens) - length:,} tokens truncated)"
        return text


def _is_response(message: Message) -> bool:
    return message["role"] == "assistant" and bool(message["content"].strip())


def _common_prefix_length(*texts: str) -> int:
    return len(os.path.commonprefix(texts))  # noqa: RUF071


def instruction_dataset(
    data: Dataset, chat: ChatFormat, vocabulary: int, length: int, answers: int = 0
) -> tuple[Dataset, str]:
    """Tokenize each conversation into one sequence for instruction tuning.

    Return the tokenized dataset and a message for the user about truncated examples.

    Args:
        data: the dataset of conversations.
        chat: the format in which they are rendered.
        vocabulary: the number of logits per token.
        length: the maximum sequence length.
        answers: the number of test questions to select for generation.

    Raises:
        ValueError: no response of a split begins within `length` tokens.
    """
    train, train_counts = _tokenize_split(data.train, "training", chat, length)
    test, test_counts = _tokenize_split(data.test, "test", chat, length)
    # `images[0]` holds the samples of any kind of dataset, which here are the token sequences.
    tokenization.check_known_tokens(train.images[0], chat.tokenizer)
    test = replace(test, questions=_select_questions(data.test, chat, length, answers))
    truncation = _truncation_note(np.array(train_counts + test_counts), length)
    note = f"the loss covers responses only (backbone.template={chat.template}); {truncation}"
    return replace(data, train=train, test=test, vocabulary=vocabulary), note


def _tokenize_split(
    split: Split, split_name: str, chat: ChatFormat, length: int
) -> tuple[SequenceSplit, list[tuple[int, int]]]:
    """Tokenize the conversations of one split, and truncate them to at most `length` tokens.

    Return the tokenized split, and each example's number of response tokens before and after the
    truncation. An example that has no response token left is not included in the split.
    """
    sequences = []
    sources = []  # the index of each sequence's example
    response_counts = []
    last_message = time.monotonic()
    for index in range(len(split)):
        if time.monotonic() - last_message > _PROGRESS_SECONDS:
            log.warning("tokenized %s of %s examples", f"{index:,}", f"{len(split):,}")
            last_message = time.monotonic()
        tokens = chat.encode(read_conversation(split, index))
        response_positions = np.flatnonzero(tokens < TOKEN_FLAG)
        kept_positions = response_positions[response_positions < length]
        response_counts.append((len(response_positions), len(kept_positions)))
        if len(kept_positions):
            # The sequence ends at the last kept response token, because later tokens have no loss.
            sequences.append(tokens[: kept_positions[-1] + 1])
            sources.append(index)
    if not sequences:
        raise ValueError(
            f"no {split_name} example has a response within its first {length} tokens; "
            "raise backbone.length, and check that the examples have responses"
        )
    padded_length = max(map(len, sequences))
    return SequenceSplit.of(split, sequences, sources, padded_length), response_counts


def read_conversation(split: Split, index: int) -> list[Message]:
    """Return the chat messages of the example at `index` in a training or test split."""
    # `images` holds the samples of any kind of dataset; here, each is a conversation as JSON.
    # Splits may share that storage, and `rows` then has the positions of their samples.
    texts: Any = split.images[0]
    return [*json.loads(texts[index if split.rows is None else split.rows[index]])]


def _select_questions(split: Split, chat: ChatFormat, length: int, count: int) -> list[Question]:
    """Sample up to `count` test prompts, with reference answers, to evaluate text generation.

    The random seed is fixed. Prompts have at most `length` tokens; answers are not truncated.
    """
    questions: list[Question] = []
    for index in np.random.default_rng(0).permutation(len(split)):
        if len(questions) == count:
            break
        messages = read_conversation(split, int(index))
        # A conversation gives at most one question: its latest response whose prompt fits.
        for turn in range(len(messages) - 1, 0, -1):
            if not _is_response(messages[turn]):
                continue
            ids = chat.encode_prompt(messages[:turn])
            if len(ids) <= length:
                prompt = messages[turn - 1]["content"]
                client = -1 if split.clients is None else int(split.clients[index])
                questions.append(Question(ids, prompt, messages[turn]["content"], client))
                break
    return questions


def _truncation_note(response_counts: np.ndarray, length: int) -> str:
    """Describe the truncation, given each example's number of response tokens before and after."""
    total, kept = response_counts.T
    note = (
        f"backbone.length={length} truncates {(kept < total).sum():,} of {len(total):,} examples "
        f"and removes {1 - kept.sum() / total.sum():.0%} of the response tokens"
    )
    if lost := ((kept == 0) & (total > 0)).sum():
        note += f"; {lost:,} examples lose their whole response and are skipped"
    if unanswered := (total == 0).sum():
        note += f"; {unanswered:,} examples lack a prompt or a response and are skipped"
    return note
